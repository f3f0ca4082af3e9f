"""Start a secure store node or a witness, or run any subcommand of `secure-store`.

`python main.py --help` lists the node's flags. `python main.py token --help` shows the help of one
subcommand.
"""

import os
import signal
import sys
from pathlib import Path

REQUIREMENTS = Path(__file__).resolve().parent / "requirements.txt"


def exit_immediately(*_: object) -> None:
    """Handle a stop signal that arrives before the server installs its own handlers.

    No request has been accepted yet, so there is nothing to clean up. This does not raise
    `SystemExit`, because the import machinery ignores exceptions raised inside its callbacks.
    """
    os._exit(0)


if __name__ == "__main__":
    try:
        import secure_store  # noqa: F401 - checks the version of Python
    except ImportError as error:
        sys.exit(f'{error} --with-requirements "{REQUIREMENTS}"')

    # Only a server needs these handlers. Other commands keep the default signal behavior.
    if not sys.argv[1:] or sys.argv[1].startswith("-") or sys.argv[1] in ("serve", "witness"):
        for signum in (signal.SIGTERM, signal.SIGINT):
            signal.signal(signum, exit_immediately)
        if sys.platform != "win32" and signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:
            # Log rotation sends SIGHUP, but no log file is open yet.
            signal.signal(signal.SIGHUP, lambda *_: None)

    # Importing takes a few tenths of a second, so the handlers are installed first.
    try:
        from secure_store.vendor.nodekit.system import process

        sys.exit(process.run_script("secure_store"))
    except ModuleNotFoundError as error:
        install = f'python -m pip install -r "{REQUIREMENTS}"'
        sys.exit(f"The package {error.name} is missing, so run: {install}")
