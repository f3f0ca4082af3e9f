"""Start one node. Run `python main.py --help` to list the flags."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

MIN_PYTHON = (3, 11)
REQUIREMENTS = Path(__file__).resolve().parents[1] / "requirements.txt"


def exit_immediately(*_: object) -> None:
    """Exit on a signal that arrives before the server has installed its own handlers.

    Nothing needs to be saved at that point. `SystemExit` is not used because it would be swallowed
    if it were raised inside one of the import system's callbacks.
    """
    os._exit(0)


if __name__ == "__main__":
    if sys.version_info < MIN_PYTHON:
        sys.exit(f"Python 3.11 or newer is needed, but this is Python {sys.version.split()[0]}.")

    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, exit_immediately)

    # Importing takes a few tenths of a second, so the signal handlers are installed first.
    try:
        from lock_manager.server import main

        sys.exit(main(sys.argv[1:]))
    except ModuleNotFoundError as error:
        install = f'python -m pip install -r "{REQUIREMENTS}"'
        sys.exit(f"The package {error.name} is missing, so run: {install}")
