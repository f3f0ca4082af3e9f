"""Send a job to a worker, and wait for its result in the cache.

Usage: python job_results.py work    # a worker
       python job_results.py 2 3     # prints 5

The cache can evict a result before it expires, so keep results that must last in your database.
"""

import logging
import signal
import sys
import time
import uuid

from mesi_cache.blocking import CacheClient
from message_queue.blocking import QueueClient


def work(queue: QueueClient, cache: CacheClient) -> None:
    """Run jobs until SIGTERM. A job is acknowledged only after its result has been stored."""
    signal.signal(signal.SIGTERM, lambda *_: queue.stop_consuming())
    for message in queue.consume("sums"):
        try:
            with message:
                cache.set(f"result/{message.body['key']}", sum(message.body["numbers"]), ttl=3600)
        except Exception:
            logging.getLogger("worker").exception("attempt %d failed", message.attempt)


def call(queue: QueueClient, cache: CacheClient, numbers: list[int], wait_s: float = 60) -> object:
    """Produce a job and return its result, or raise `TimeoutError`."""
    key = uuid.uuid4().hex  # A redrive or a restore changes a message's ID, but not its body.
    queue.produce("sums", {"key": key, "numbers": numbers})
    deadline = time.monotonic() + wait_s
    while (result := cache.get(f"result/{key}")) is None:
        if time.monotonic() > deadline:
            raise TimeoutError(f"job {key} is not done, has failed, or its result was evicted")
        time.sleep(0.2)
    return result


if __name__ == "__main__":
    # With `miss_on_outage`, polling continues during an outage. A failed `set` still raises.
    with QueueClient() as queue, CacheClient(miss_on_outage=True) as cache:
        if sys.argv[1:] == ["work"]:
            work(queue, cache)
        else:
            print(call(queue, cache, list(map(int, sys.argv[1:]))))
