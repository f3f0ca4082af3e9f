"""`main.py`: a node if the first word is a flag, else one of the operator's commands.

Exit codes of a command: 0 done (or: the answer is yes), 1 refused, failed (or: no), 2 a mistake in
using it; `audit verify` has its own, `token revoke` and `key rotate` say 3 for "not everywhere
yet".
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from secure_store.vendor.nodekit.system import process

if TYPE_CHECKING:
    from secure_store.cli.terminal import Parser


def parser() -> Parser:
    # Here, because a node need not wait for the commands' imports, nor a command for the node's.
    from secure_store.cli import access, audit, doctor, keys, quarantine
    from secure_store.cli.terminal import Parser

    node = process.program if process.program.endswith(".py") else f"{process.program} serve"
    p = Parser(
        prog=process.program,
        description=f"The operator's commands. (A node: {node} --id nodeA --addr 127.0.0.1:8000, "
        f"see {node} --help.)",
    )
    commands = p.add_subparsers(dest="command", required=True, parser_class=Parser)
    for room in (keys, access, audit, doctor, quarantine):
        room.add(commands)
    return p


def main(argv: Sequence[str]) -> int:
    """Returns the exit code."""
    if not argv or not argv[0][:1].isalpha():  # (a flag, also with a word processor's dash)
        from secure_store import server

        return server.main(argv)
    code = 0
    try:
        try:
            code = process.exit_code(lambda: run(argv))
        finally:  # also where --help ends it
            sys.stdout.flush()
    except BrokenPipeError:  # whoever read the output has seen enough (`| head`)
        _write_no_more()
        return 1
    except OSError as e:
        _write_no_more()
        print(f"{process.program}: error: cannot write the output: {e.strerror}", file=sys.stderr)  # noqa: T201
        return code or 1
    return code


def _write_no_more() -> None:
    """Python would try it again at its end."""
    with suppress(OSError):  # no real output, in a test
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def run(argv: Sequence[str]) -> int:
    """Carry out one command; raises ConfigError for a mistake in it."""
    from secure_store.cli.terminal import Failed, warn

    words = list(argv)
    if words[0] == "key" and len(words) == 2 and words[1] not in ("make", "rotate", "-h", "--help"):
        words.insert(1, "make")  # `main.py key FILE`
    args = parser().parse_args(words)
    try:
        code: int = args.run(args)
    except Failed as e:
        warn(str(e))
        return 1
    return code
