"""Produce one job for each period, however many hosts run this scheduler.

Usage: python periodic_job.py [SECONDS]    # on every host; the default period is one hour

A host that starts late produces the current period's job. A period is skipped if all hosts, the
lock manager or the queue are down for all of it. The hosts' clocks must differ by less than a
period. The queue can deliver a job twice, so its worker should record the `period` in the body.
"""

import logging
import sys
import time

from lock_manager.blocking import LockClient, LockError, LockHeld
from message_queue.blocking import QueueClient, QueueError

PERIOD_S = int(sys.argv[1]) if sys.argv[1:] else 3600


def schedule(period: int, locks: LockClient, queue: QueueClient) -> None:
    """Produce a period's job, or raise `LockHeld` if it exists or is being produced."""
    name = f"digest/{period}"
    with locks.lock(name, wait=0):
        # If this host fails, another repeats the call. The queue remembers the key for 5 minutes.
        queue.produce("digests", {"period": period}, idempotency_key=name)
    # Mark the period as done. With `min_hold` on the first lock, a failure would skip the period.
    with locks.lock(name, wait=0, min_hold=2 * PERIOD_S):
        print("scheduled", name, flush=True)


if __name__ == "__main__":
    with LockClient() as locks, QueueClient() as queue:
        while True:
            try:
                schedule(int(time.time() // PERIOD_S) * PERIOD_S, locks, queue)
            except LockHeld:
                pass
            except (LockError, QueueError) as error:
                logging.getLogger("scheduler").warning("will try again: %s", error)
            time.sleep(min(PERIOD_S / 10, 10))
