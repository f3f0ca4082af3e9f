#!/usr/bin/env python3
"""Run a Windows program under Wine, and exit with its exit code. Run install.sh first.

    .ci/windows/run.py python scripts/environment.py .run/windows queue-py/requirements.txt
    .ci/windows/run.py .run/windows/Scripts/python.exe -m pytest queue-py/tests/unit

`python` is the interpreter that install.sh has installed. The program gets no input. It runs in
the copy of the working tree that install.sh has made, so run that script again after an edit.

Wine gives a program no usable handle for a regular file, so the output passes through pipes. The
nodes that a program starts keep those pipes open, so this script does not wait for their end.

Wine differs from Windows in ways that matter to tests. A node needs several seconds to start, files
have no access lists, and a connection to a closed port is refused at once instead of after 2 s.
Wine also loses some wakeups of an event loop (see testkit/wine_wakeups.py).
"""

import os
import signal
import subprocess
import sys
from io import BufferedReader
from pathlib import Path
from threading import Thread
from typing import BinaryIO

HOME = Path(__file__).resolve().parents[2] / ".run/wine"
LINUX_VARIABLES = ("PYTHONHOME", "PYTHONPATH", "PYTHONDONTWRITEBYTECODE")
LAST_OUTPUT_TIMEOUT_S = 0.5


def forward(source: BufferedReader, destination: BinaryIO) -> None:
    """Copy output as soon as it arrives."""
    while data := source.read1():
        destination.write(data)
        destination.flush()


def run(program: str, *arguments: str) -> int:
    """Run the program until it exits, or until this process receives SIGINT or SIGTERM."""
    if program == "python":
        program = str(HOME / "python/python.exe")
    environment = {name: value for name, value in os.environ.items() if name not in LINUX_VARIABLES}
    child = subprocess.Popen(  # noqa: S603 - the caller's own command
        ["wine", program, *arguments],  # noqa: S607 - Debian's Wine is on the PATH
        cwd=HOME / "checkout",
        env={"WINEDEBUG": "-all", **environment, "WINEPREFIX": str(HOME / "prefix")},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    child.stdin.close()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: child.kill())
    pipes = ((child.stdout, sys.stdout.buffer), (child.stderr, sys.stderr.buffer))
    threads = [Thread(target=forward, args=pipe, daemon=True) for pipe in pipes]
    for thread in threads:
        thread.start()
    exit_code = child.wait()
    for thread in threads:
        thread.join(LAST_OUTPUT_TIMEOUT_S)
    return exit_code


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    if not (HOME / "checkout").is_dir():
        sys.exit("Python for Windows is not installed. Run .ci/windows/install.sh first.")
    # A normal exit would wait for the lock of a pipe that a thread is still reading.
    os._exit(run(*sys.argv[1:]) & 0xFF)
