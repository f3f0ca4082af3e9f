"""Keep one scheduler active among many machines.

Start this script on every machine. The process that holds the lock runs the jobs while the others
wait. If that process crashes or loses its connection, another one takes over within seconds.

Usage:

    python one_scheduler.py
"""

from __future__ import annotations

import os
import socket
import time

from lock_manager.blocking import LeaseLost, LockClient, LockTimeout, Unavailable

INTERVAL_S = 0.5


def run_due_jobs(fencing_token: int) -> None:
    """Run the jobs that are due. Replace this function with your own code.

    Each new scheduler receives a higher fencing token. The system that stores job results should
    reject a token lower than the highest one it has seen. That discards late writes from a
    scheduler that has not yet noticed that it was replaced.
    """
    process = f"{socket.gethostname()} {os.getpid()}"
    print(f"{process} is running jobs with fencing token {fencing_token}", flush=True)


def main() -> None:
    """Compete for the scheduler lock forever, and run jobs while holding it."""
    urls = os.environ.get("LOCK_MANAGER_URL", "http://127.0.0.1:8000").split(",")
    with LockClient(urls) as client:
        while True:
            try:
                with client.lock("scheduler", wait_ms=60_000, ttl_ms=2_000) as lock:
                    while not lock.lost:
                        run_due_jobs(lock.fencing_token)
                        time.sleep(INTERVAL_S)
            except LockTimeout:
                pass  # Another process is the active scheduler, so keep waiting.
            except (LeaseLost, Unavailable) as error:
                print(f"no longer the active scheduler: {error}", flush=True)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        pass
