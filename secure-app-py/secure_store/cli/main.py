"""The `secure-store` executable: client commands, node commands and admin commands."""

from __future__ import annotations

import sys

import click

from secure_store.cli import admin, remote
from secure_store.cli.cluster import members, quorums
from secure_store.cli.data import run, secrets, transfer
from secure_store.cli.program import client_options, exit_on_error, main, run_or_exit
from secure_store.cli.remote import ConnectionOptions
from secure_store.vendor.nodekit.cli import commands
from secure_store.vendor.nodekit.system import process

__all__ = ["main"]

for _command in (*secrets.COMMANDS, run.run, transfer.import_, transfer.export, *admin.COMMANDS):
    main.add_command(_command)
main.add_command(members.members)


@main.command(short_help="Show whether each node is ready.")
@commands.safe_to_stop_option
@commands.as_json
@client_options
def status(safe_to_stop: str | None, as_json: bool, connection: ConnectionOptions) -> None:
    """Show whether each node is ready, and its problems. Exit with 0 if all are ready.

    Only --safe_to_stop sends a token, and its NODE can also be `witness`. Without that option, the
    nodes' certificates are verified only if --cert, --ca or --pin is given.
    """
    if safe_to_stop is not None:
        members = run_or_exit(
            connection,
            lambda client: quorums.fetch_members(client, remote.resolve_urls(connection)),
        )
        commands.report_safe_to_stop(safe_to_stop, members, quorums.find_quorums, as_json=as_json)
    has_trust_option = connection.cert or connection.ca or connection.pin
    with exit_on_error():
        trust = remote.resolve_trust(connection) if has_trust_option else None
        tls = None if trust is None else trust.context()
    commands.report_status(connection.url, tls, as_json=as_json)


@main.command(
    cls=commands.RawArgumentsCommand,
    add_help_option=False,
    short_help="Run a witness for automatic failover.",
)
@click.pass_context
def witness(context: click.Context) -> None:
    """Run a witness. It is a server, so it parses its own flags, as `serve` does."""
    from secure_store.witness import server  # No other command pays for the server's imports.

    process.program = f"{context.find_root().command_path} witness"
    sys.exit(server.main(context.args))
