"""Start one node, or run a subcommand such as `doctor`. See `python main.py --help`."""

import os
import signal
import sys
from pathlib import Path

REQUIREMENTS = Path(__file__).resolve().parents[1] / "requirements.txt"


def exit_immediately(*_: object) -> None:
    """Exit on a signal that arrives before the server has installed its own handlers.

    Nothing needs to be saved at that point. `SystemExit` is not used because it would be swallowed
    if it were raised inside one of the import system's callbacks.
    """
    os._exit(0)


if __name__ == "__main__":
    try:
        import lock_manager  # noqa: F401 - checks the version of Python
    except ImportError as error:
        sys.exit(f'{error} --with-requirements "{REQUIREMENTS}"')

    # A subcommand keeps the default handlers, so that an interrupted one does not report success.
    if not (sys.argv[1:] and sys.argv[1][:1].isalpha()):
        for signum in (signal.SIGTERM, signal.SIGINT):
            signal.signal(signum, exit_immediately)

    # Importing takes a few tenths of a second, so the signal handlers are installed first.
    try:
        from lock_manager.vendor.nodekit.system.process import run_script

        sys.exit(run_script("lock_manager"))
    except ModuleNotFoundError as error:
        install = f'python -m pip install -r "{REQUIREMENTS}"'
        sys.exit(f"The package {error.name} is missing, so run: {install}")
