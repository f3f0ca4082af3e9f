"""Start one node. Run `python main.py --help` to list the flags."""

from __future__ import annotations

import os
import signal
import sys


def stop_at_once(*_: object) -> None:
    """Exit on a signal that arrives before the server has installed its own handlers.

    Nothing needs to be saved at that point. `SystemExit` is not used because it would be swallowed
    if it were raised inside one of the import system's callbacks.
    """
    os._exit(0)


if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, stop_at_once)

    # Importing takes a few tenths of a second, so the signal handlers are installed first.
    from lock_manager.server import main

    sys.exit(main(sys.argv[1:]))
