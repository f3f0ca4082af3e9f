"""Keep one scheduler active among many machines.

Start this script on every machine. The process that wins the election runs the jobs while the
others wait. If that process crashes or loses its connection, another one takes over within seconds.
To produce a job once for each period, see periodic_job.py.

Usage:

    python one_scheduler.py            # run a scheduler
    python one_scheduler.py --follow   # print which one is active
"""

import os
import socket
import sys

from lock_manager.blocking import LeaseLost, LockClient, Misconfigured, Unavailable

ELECTION = "scheduler"
PROCESS = f"{socket.gethostname()} {os.getpid()}"
INTERVAL_S = 0.5


def run_due_jobs(fencing_token: int) -> None:
    """Run the jobs that are due. Replace this function with your own code.

    Each new scheduler receives a higher fencing token. The system that stores job results should
    reject a token lower than the highest one it has seen. That discards late writes from a
    scheduler that has not yet noticed that it was replaced.
    """
    print(f"{PROCESS} is running jobs with fencing token {fencing_token}", flush=True)


def main() -> None:
    """Campaign for the leadership forever, and run jobs while this process leads."""
    with LockClient() as client:  # The URLs come from LOCK_MANAGER_URL.
        while True:
            try:
                with client.campaign(ELECTION, PROCESS, ttl=2) as leadership:
                    while not leadership.lost:
                        run_due_jobs(leadership.fencing_token)
                        leadership.wait_lost(timeout=INTERVAL_S)
            except Misconfigured:
                raise  # A wrong URL or certificate does not fix itself.
            except (LeaseLost, Unavailable) as error:
                print(f"no longer the active scheduler: {error}", flush=True)


def follow() -> None:
    """Print the active scheduler whenever it changes."""
    with LockClient() as client:
        for leader in client.observe(ELECTION):
            print(f"active scheduler: {leader.value if leader else 'none'}", flush=True)


if __name__ == "__main__":
    try:
        if sys.argv[1:] == ["--follow"]:
            follow()
        else:
            main()
    except KeyboardInterrupt:
        pass
