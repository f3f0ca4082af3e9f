"""Helpers for the script's own process and for the background processes that it starts."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from nodekit_modules import files, process_control


def echo(text: str) -> None:
    """Print a line and flush it, without ever failing.

    If the reader closes the pipe, as in `start.sh | head -3`, further output is discarded and the
    script continues. Characters that the output encoding lacks are escaped. That happens on
    Windows, where redirected output uses a legacy code page.
    """
    encoding = sys.stdout.encoding or "utf-8"
    try:
        print(text.encode(encoding, "backslashreplace").decode(encoding), flush=True)
    except OSError:  # EPIPE, or EINVAL on Windows.
        devnull = os.open(os.devnull, os.O_WRONLY)
        os.dup2(devnull, sys.stdout.fileno())
        os.close(devnull)


@contextmanager
def exclusive_lock(path: Path, waiting_message: str) -> Iterator[None]:
    """Hold a lock on the file `path`. Print `waiting_message` if another process has it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("ab") as probe:
        if not files.try_lock(probe):
            sys.stderr.write(f"{waiting_message}\n")
    with files.locking(path):
        yield


def start_detached(argv: list[str], cwd: Path, log: Path) -> subprocess.Popen[bytes]:
    """Start a process that outlives this script and its terminal. Append its output to `log`."""
    env = {**os.environ, "PYTHONUNBUFFERED": "1", "PYTHONIOENCODING": "utf-8"}
    with log.open("ab") as log_file:
        return subprocess.Popen(
            argv,
            cwd=cwd,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=log_file,
            stderr=log_file,
            start_new_session=True,  # Ignored on Windows, which gets its own console instead.
            creationflags=process_control.OWN_CONSOLE,
        )
