"""Start a secure store node or a witness, or run an admin command.

`python main.py --help` lists the node's flags. `python main.py token --help` shows the help of one
admin command.
"""

from __future__ import annotations

import os
import signal
import sys


def exit_immediately(*_: object) -> None:
    """Handle a stop signal that arrives before the server installs its own handlers.

    No request has been accepted yet, so there is nothing to clean up. This does not raise
    `SystemExit`, because the import machinery ignores exceptions raised inside its callbacks.
    """
    os._exit(0)


if __name__ == "__main__":
    # Only a server needs these handlers. Admin commands keep the default signal behavior.
    if not sys.argv[1:] or sys.argv[1].startswith("-") or sys.argv[1] == "witness":
        for signum in (signal.SIGTERM, signal.SIGINT):
            signal.signal(signum, exit_immediately)
        if sys.platform != "win32" and signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:
            # Log rotation sends SIGHUP, but no log file is open yet.
            signal.signal(signal.SIGHUP, lambda *_: None)

    # Importing takes a few tenths of a second, so the handlers are installed first.
    from secure_store.cli.script import main

    sys.exit(main(sys.argv[1:]))
