"""Run an application on all four services through the manuals' procedures and through faults.

The exit code is 1 if a check fails, and 2 if this machine cannot run the rehearsal.
"""

import argparse
import os
import shutil
import subprocess
import sys
from typing import Final, NoReturn

from testkit.cluster import namespaces_unavailable
from testkit.cluster.disks import disk_faults_unavailable
from testkit.cluster.wall_clocks import find_libfaketime
from testkit.fault_table.workloads import ROOT
from testkit.preload import add_preload_option
from testkit.rehearsal import plan
from testkit.rehearsal.run import rehearse

PROGRAMS: Final = ("git", "haproxy", "openssl", "prometheus", "setsid", "unshare")
SEARCH_PATH: Final = os.pathsep.join((os.environ.get("PATH", ""), "/usr/sbin", "/sbin"))
ISOLATED: Final = "REHEARSAL_IS_ISOLATED"


def find_missing_requirement() -> str | None:
    """Return why this machine cannot run the rehearsal, or None if it can."""
    missing = [name for name in PROGRAMS if shutil.which(name, path=SEARCH_PATH) is None]
    if find_libfaketime() is None:
        missing.append("faketime")
    if missing:
        return f"install these programs first: {', '.join(missing)}"
    return namespaces_unavailable() or disk_faults_unavailable()


def restart_in_isolation() -> NoReturn:
    """Run this command again in its own PID and mount namespaces.

    The kernel then removes all of the run's processes and mounts, however the run ends. The
    environment is reduced, so that the user's own URLs and credentials reach no process.
    """
    env = {
        name: os.environ[name]
        for name in ("HOME", "TMPDIR", "LD_LIBRARY_PATH")
        if name in os.environ
    }
    env |= {"PATH": SEARCH_PATH, "PYTHONPATH": str(ROOT), "TZ": "UTC", ISOLATED: "1"}
    command = ["unshare", "--pid", "--mount-proc", "--kill-child"]
    # The first process of a PID namespace must reap orphans and pass signals on.
    command += [sys.executable, "-m", "testkit.supervisor"]
    command += [sys.executable, "-m", "testkit.rehearsal", *sys.argv[1:]]
    os.execvpe(command[0], command, env)  # noqa: S606 - this same program


def main() -> int:
    """Run the rehearsal, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m testkit.rehearsal", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="chooses the steps (default: 1)")
    parser.add_argument(
        "--minutes", type=float, default=20, help="time after which no step begins (default: 20)"
    )
    parser.add_argument(
        "--steps",
        nargs="+",
        choices=plan.STEPS,
        metavar="STEP",
        help="run these steps after the upgrades, instead of random ones: %(choices)s",
    )
    add_preload_option(parser)
    arguments = parser.parse_args()
    if ISOLATED not in os.environ:
        if reason := find_missing_requirement():
            parser.error(reason)
        restart_in_isolation()
    # libfaketime names its shared memory after the PID, which is not unique among concurrent runs.
    subprocess.run(["mount", "-t", "tmpfs", "rehearsal", "/dev/shm"], check=True)  # noqa: S108 - a private mount
    chosen_steps = [plan.STEPS[name] for name in arguments.steps or ()]
    steps = chosen_steps or plan.draw_steps(arguments.seed)
    return 0 if rehearse(arguments.seed, arguments.minutes, steps, arguments.preload) else 1


if __name__ == "__main__":
    sys.exit(main())
