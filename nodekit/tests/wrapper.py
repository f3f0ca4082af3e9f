"""A minimal wrapper like `lock-manager run`, for the tests of process handling.

Usage: `python -m nodekit.tests.wrapper COMMAND...`

If the variable LEASE_S is set, the job has a lease of that duration. The lease is extended for as
long as the wrapper runs, until a file named `disconnected` appears in the working directory.
"""

import os
import sys
import time

from nodekit.cli import subprocesses

EXIT_LEASE_LOST = 70
lease_s = float(os.environ.get("LEASE_S", "0"))
renewed_s = time.monotonic()


def remaining_s() -> float:
    global renewed_s
    if not os.path.exists("disconnected"):
        renewed_s = time.monotonic()
    return renewed_s + lease_s - time.monotonic()


async def main(runner: subprocesses.CommandRunner) -> int:
    try:
        return await runner.run(
            sys.argv[1:],
            {"WRAPPER": str(os.getpid())},
            grace_s=float(os.environ.get("GRACE_S", "600")),
            lease=subprocesses.Lease(remaining_s, lease_s / 2) if lease_s else None,
            wait_for_descendants=True,
        )
    except subprocesses.LeaseExpiring:
        return EXIT_LEASE_LOST


if __name__ == "__main__":
    subprocesses.exit_with(subprocesses.run(main))
