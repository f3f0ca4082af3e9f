"""Start one queue node. Run `python main.py --help` to list the flags."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

MIN_PYTHON = (3, 11)
REQUIREMENTS = Path(__file__).resolve().parent / "requirements.txt"


def exit_immediately(*_: object) -> None:
    """Handle a stop signal that arrives before the server has installed its own handlers.

    The node has not accepted a request yet, so there is nothing to flush. This uses `os._exit`
    because a `SystemExit` raised inside one of the import system's callbacks would be swallowed.
    """
    os._exit(0)


if __name__ == "__main__":
    if sys.version_info < MIN_PYTHON:
        sys.exit(f"Python 3.11 or newer is needed, but this is Python {sys.version.split()[0]}.")

    for signal_number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signal_number, exit_immediately)

    # The import takes a few tenths of a second, so install the signal handlers first.
    try:
        from message_queue.server import main

        sys.exit(main(sys.argv[1:]))
    except ModuleNotFoundError as error:
        install = f'python -m pip install -r "{REQUIREMENTS}"'
        sys.exit(f"The package {error.name} is missing, so run: {install}")
