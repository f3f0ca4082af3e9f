"""Start at most LIMIT jobs in each window of time, among all workers together.

Usage: python rate_limit.py [LIMIT SECONDS]    # a worker; the default is 10 jobs in 60 seconds
       message-queue send calls hello

A postponed job keeps its attempts. While the cache is unavailable, every job is postponed. If the
cache evicts or loses a counter, that window admits up to LIMIT more jobs. The windows follow the
hosts' clocks, and two windows' jobs can start close together around their boundary.
"""

import logging
import signal
import sys
import time

from mesi_cache.blocking import CacheClient, CacheUnavailable
from message_queue.blocking import QueueClient

LIMIT, WINDOW_S = map(int, sys.argv[1:] or (10, 60))


def reserve_slot(cache: CacheClient) -> float:
    """Return 0 if a job may start now, or else the number of seconds to postpone it."""
    window_end = (int(time.time() // WINDOW_S) + 1) * WINDOW_S
    try:
        count = cache.incr(f"rate/calls/{window_end}", ttl=2 * WINDOW_S)
    except CacheUnavailable as error:
        logging.getLogger("worker").warning("postponing a job: %s", error)
        return 5  # Return 0 instead if running jobs matters more than the limit.
    remaining_s = window_end - time.time()  # A slot is void if a slow call outlasted its window.
    return 0 if count <= LIMIT and remaining_s > 0 else max(remaining_s, 0.1)


if __name__ == "__main__":
    with QueueClient() as queue, CacheClient() as cache:
        signal.signal(signal.SIGTERM, lambda *_: queue.stop_consuming())
        for message in queue.consume("calls"):
            try:
                with message:
                    if delay_s := reserve_slot(cache):
                        message.give_back(delay=delay_s)
                    else:
                        print(f"{time.time():.3f} calling", message.body, flush=True)  # Your job.
            except Exception:
                logging.getLogger("worker").exception("attempt %d failed", message.attempt)
