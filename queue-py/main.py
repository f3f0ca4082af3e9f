"""Start one node, or run a subcommand such as `doctor`. See `python main.py --help`."""

import os
import signal
import sys
from pathlib import Path

REQUIREMENTS = Path(__file__).resolve().parent / "requirements.txt"


def exit_immediately(*_: object) -> None:
    """Handle a stop signal that arrives before the server has installed its own handlers.

    The node has not accepted a request yet, so there is nothing to flush. This uses `os._exit`
    because a `SystemExit` raised inside one of the import system's callbacks would be swallowed.
    """
    os._exit(0)


if __name__ == "__main__":
    try:
        import message_queue  # noqa: F401 - checks the version of Python
    except ImportError as error:
        sys.exit(f'{error} --with-requirements "{REQUIREMENTS}"')

    # A subcommand keeps the default handlers, so that an interrupted one does not report success.
    if not (sys.argv[1:] and sys.argv[1][:1].isalpha()):
        for signal_number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(signal_number, exit_immediately)

    # The import takes a few tenths of a second, so install the signal handlers first.
    try:
        from message_queue.vendor.nodekit.system.process import run_script

        sys.exit(run_script("message_queue"))
    except ModuleNotFoundError as error:
        install = f'python -m pip install -r "{REQUIREMENTS}"'
        sys.exit(f"The package {error.name} is missing, so run: {install}")
