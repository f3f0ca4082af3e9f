"""Run a command, and kill every process that it leaves behind.

    python -m testkit.supervisor COMMAND...

`scripts/test.sh` runs pytest this way. A worker that crashes cannot stop its nodes, browsers and
shells, and some of them have sessions of their own. On Linux, this process adopts all such orphans.
On other systems it only runs the command.
"""

import ctypes
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

PR_SET_CHILD_SUBREAPER: Final = 36
CHECK_INTERVAL_S: Final = 2.0


class Child(NamedTuple):
    """A child process. `has_failed` is true if it has exited with an error and is not reaped."""

    pid: int
    has_failed: bool


def children(parent: int) -> list[Child]:
    """Return the children of a process."""
    found = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # The process has ended.
            # These fields follow the command's name. See proc_pid_stat(5).
            state, parent_pid, *_, exit_status = path.read_bytes().rpartition(b")")[2].split()[:50]
            if int(parent_pid) == parent:
                found.append(Child(int(path.parent.name), state == b"Z" and exit_status != b"0"))
    return found


def kill_orphans(command_pid: int | None) -> None:
    """Kill all descendants of this process, except for the command and its descendants."""
    while orphans := [pid for pid, _ in children(os.getpid()) if pid != command_pid]:
        for pid in orphans:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)  # Its children now belong to this process.


def wait_for_command(command_pid: int, signals: set[signal.Signals]) -> int:
    """Reap orphans and pass on blocked signals until the command ends. Return its exit code."""
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == command_pid:
            return os.waitstatus_to_exitcode(status)
        if pid:
            continue
        received = signal.sigtimedwait(signals, CHECK_INTERVAL_S)
        if received is None:
            # A fork of a crashed worker keeps the worker's pipe open, so pytest would wait forever.
            if any(child.has_failed for child in children(command_pid)):
                kill_orphans(command_pid)
        elif received.si_signo != signal.SIGCHLD and received.si_pid:
            # A signal without a sender comes from the terminal, which sends it to the command too.
            os.kill(command_pid, received.si_signo)


def main(command: list[str]) -> NoReturn:
    """Run the command, and exit with its exit code."""
    if sys.platform != "linux":
        os.execvp(command[0], command)  # noqa: S606 - the caller's own command
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    signals = {signal.SIGCHLD, signal.SIGINT, signal.SIGTERM, signal.SIGHUP}
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    command_pid = os.posix_spawnp(command[0], command, os.environ, setsigmask=previous_mask)
    try:
        exit_code = wait_for_command(command_pid, signals)
    finally:
        kill_orphans(None)
    sys.exit(exit_code if exit_code >= 0 else 128 - exit_code)


if __name__ == "__main__":
    main(sys.argv[1:])
