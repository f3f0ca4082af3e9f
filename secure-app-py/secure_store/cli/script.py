"""The entry point of `main.py`: start a node, or run an admin command.

If the first argument is a flag, the process runs a node. Otherwise the argument names a command.

Commands exit with 0 on success, 1 on failure and 2 on a usage error. `policy check` exits with 1
if access is denied. `token revoke` and `key rotate` exit with 3 if the change has not taken effect
everywhere yet. `audit verify` has its own exit codes.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress

from secure_store.vendor.nodekit.system import process


def main(argv: Sequence[str]) -> int:
    """Run a node or an admin command, and return the exit code."""
    # The imports are local so that neither a node nor a command pays for the other's imports.
    if not argv or not argv[0][:1].isalpha():  # A flag may also start with a typographic dash.
        from secure_store import server

        return server.main(argv)

    if argv[0] == "witness":
        from secure_store.witness import server as witness_server

        process.program += " witness"
        return witness_server.main(argv[1:])

    from secure_store.cli import admin

    code = 0
    try:
        try:
            code = process.run_main(lambda: admin.run(argv))
        finally:
            sys.stdout.flush()
    except BrokenPipeError:  # The reader closed the pipe, as `head` does.
        _discard_stdout()
        return 1
    except OSError as e:
        _discard_stdout()
        print(f"{process.program}: error: cannot write the output: {e.strerror}", file=sys.stderr)  # noqa: T201
        return code or 1
    return code


def _discard_stdout() -> None:
    """Redirect stdout to the null device, so that the flush at exit does not fail again."""
    with suppress(OSError):  # Under test, stdout may have no file descriptor.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
