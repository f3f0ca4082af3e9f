"""The entry point of `main.py`: start a node or a witness, or run an admin command.

If the first argument is a flag, the process runs a node. Otherwise the argument names a command.
The imports are local, so that neither a server nor a command pays for the other's imports.
"""

from __future__ import annotations

from collections.abc import Sequence

from secure_store.vendor.nodekit.system import process


def main(argv: Sequence[str]) -> int:
    """Run a node, a witness or an admin command, and return the exit code."""
    if not argv or not argv[0][:1].isalpha():  # A flag may also start with a typographic dash.
        from secure_store import server

        return server.main(argv)
    if argv[0] == "witness":
        return run_witness(process.program, argv[1:])
    return _run_admin_command(argv)


def run_witness(program: str, flags: Sequence[str]) -> int:
    """Run a witness, and return the exit code. Its error messages start with `program`."""
    from secure_store.witness import server

    process.program = f"{program} witness"
    return server.main(flags)


def _run_admin_command(argv: Sequence[str]) -> int:
    from secure_store.cli import admin
    from secure_store.cli.parsing import Group

    settings = {"help_option_names": ["-h", "--help"], "max_content_width": 100}
    group = Group(commands=admin.COMMANDS, context_settings=settings)
    # `Group.main()` is bypassed, because it would expand wildcards in the arguments on Windows.
    try:
        with group.make_context(process.program, list(argv)) as context:
            group.invoke(context)
    except SystemExit as e:
        return int(e.code or 0)
