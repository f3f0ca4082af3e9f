"""Start one queue node. Run `python main.py --help` to list the flags."""

from __future__ import annotations

import os
import signal
import sys


def exit_immediately(*_: object) -> None:
    """Handle a stop signal that arrives before the server has installed its own handlers.

    The node has not accepted a request yet, so there is nothing to flush. This uses `os._exit`
    because a `SystemExit` raised inside one of the import system's callbacks would be swallowed.
    """
    os._exit(0)


if __name__ == "__main__":
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signal_number, exit_immediately)

    # The import takes a few tenths of a second, so install the signal handlers first.
    from message_queue.server import main

    sys.exit(main(sys.argv[1:]))
