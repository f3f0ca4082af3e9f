"""Start one node. Run `python main.py --help` to list the flags."""

from __future__ import annotations

import os
import signal
import sys


def exit_immediately(*_: object) -> None:
    """Exit on a signal that arrives before the server has installed its own handlers.

    Nothing needs to be saved at that point. `SystemExit` is not used because it would be swallowed
    if it were raised inside one of the import system's callbacks.
    """
    os._exit(0)


if __name__ == "__main__":
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, exit_immediately)

    # Importing takes a few tenths of a second, so the signal handlers are installed first.
    from lock_manager.server import main

    sys.exit(main(sys.argv[1:]))
