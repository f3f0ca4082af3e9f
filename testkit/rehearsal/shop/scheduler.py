"""An elected scheduler, as in recipes/one_scheduler.py, whose results the database fences."""

import time

from lock_manager.blocking import LeaseLost, Misconfigured, Unavailable

from . import LEASE_S, database
from .clients import locks

JOB_S = 0.4
JOBS_PER_TERM = 25  # The leader then resigns, so that elections also happen during procedures.


def lead() -> None:
    """Wait for the leadership, and run jobs for one term."""
    with locks.campaign("scheduler", ttl=LEASE_S) as leadership:
        database.raise_fence(leadership.fencing_token)
        for _ in range(JOBS_PER_TERM):
            start_s = time.monotonic()
            if leadership.remaining < LEASE_S / 4:  # The job might outlast the lease.
                return
            time.sleep(JOB_S)
            database.record_job(leadership.fencing_token, start_s)


def main() -> None:
    """Campaign forever."""
    while True:
        try:
            lead()
        except Misconfigured:
            raise
        except (LeaseLost, Unavailable) as error:
            print(f"{time.strftime('%X')} no longer the active scheduler: {error}")


if __name__ == "__main__":
    main()
