"""Start one cache node. Run `python main.py --help` for the list of flags."""

from __future__ import annotations

import os
import signal
import sys


def exit_immediately(*_: object) -> None:
    """Handle a signal that arrives before the server has installed its own handlers.

    The node has accepted no requests yet, so there is nothing to flush. `os._exit` is used because
    a `SystemExit` raised inside one of the import system's callbacks would be swallowed.
    """
    os._exit(0)


if __name__ == "__main__":
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signal_number, exit_immediately)

    # This import takes a few tenths of a second, so the handlers above are installed first.
    from mesi_cache.server import main

    sys.exit(main(sys.argv[1:]))
