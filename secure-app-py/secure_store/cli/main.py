"""The subcommands of `secure-store` and `main.py`: client, node and admin commands.

Scripts rely on the admin commands' one-line errors and exit codes (`failures.py`), which follow a
node's conventions. The client commands follow those of the other services' commands.
"""

import sys
from collections.abc import Callable
from typing import Any

import click

from secure_store.cli import remote
from secure_store.cli.client import run, secrets, transfer
from secure_store.cli.cluster import members
from secure_store.cli.program import client_options, exit_on_error, main, run_or_exit
from secure_store.cli.remote import ConnectionOptions
from secure_store.vendor.nodekit.cli import commands
lazy from secure_store.cli.access.approles import approle_group
lazy from secure_store.cli.access.login import login_command
lazy from secure_store.cli.access.policies import policy_group
lazy from secure_store.cli.access.tokens import token_group
lazy from secure_store.cli.cluster import quorums
lazy from secure_store.cli.cluster.init import init_command
lazy from secure_store.cli.cluster.promote import promote_command
lazy from secure_store.cli.maintenance.audit import audit_group
lazy from secure_store.cli.maintenance.backup import backup_command, restore_command
lazy from secure_store.cli.maintenance.doctor import doctor_command
lazy from secure_store.cli.maintenance.keys import cert_command, key_group
lazy from secure_store.cli.maintenance.quarantine import quarantine_command
lazy from secure_store.vendor.nodekit.system import process
lazy from secure_store.witness import server

__all__ = ["main"]


class LazyCommand(click.Command):
    """An entry of a command group that imports the real command only when it is used.

    Listing the group's commands imports none of them.

    Args:
        name: The name of the command.
        load: A function that returns the real command from a lazy import.
        short_help: The summary in the group's help.
    """

    def __init__(self, name: str, load: Callable[[], click.Command], short_help: str) -> None:
        super().__init__(name, short_help=short_help)
        self.load = load

    def make_context(
        self,
        info_name: str | None,
        args: list[str],
        parent: click.Context | None = None,
        **extra: Any,
    ) -> click.Context:
        """Return the real command's context, through which the group then invokes that command."""
        if parent is not None:
            process.program = parent.find_root().command_path  # For messages and examples.
        return self.load().make_context(info_name, args, parent, **extra)


ADMIN_COMMANDS = (
    LazyCommand("approle", lambda: approle_group, "Manage AppRoles, with which machines log in."),
    LazyCommand("audit", lambda: audit_group, "Verify or archive an audit log."),
    LazyCommand("backup", lambda: backup_command, "Create or verify a backup."),
    LazyCommand("cert", lambda: cert_command, "Generate a self-signed certificate and its key."),
    LazyCommand(
        "doctor",
        lambda: doctor_command,
        "Check a node's stored data and configuration.",
    ),
    LazyCommand("init", lambda: init_command, "Prepare the files for a new pair."),
    LazyCommand("key", lambda: key_group, "Generate a master key, or rotate keys."),
    LazyCommand(
        "login",
        lambda: login_command,
        "Log in with an AppRole or a JWT, and print the new token.",
    ),
    LazyCommand("policy", lambda: policy_group, "Show, change and test policies."),
    LazyCommand("promote", lambda: promote_command, "Make a replica the primary."),
    LazyCommand(
        "quarantine",
        lambda: quarantine_command,
        "Show the writes that were lost in a forced promotion.",
    ),
    LazyCommand("restore", lambda: restore_command, "Restore a data directory from a backup."),
    LazyCommand("token", lambda: token_group, "Create, list, renew and revoke tokens."),
)


for _command in (*secrets.COMMANDS, run.run, transfer.import_, transfer.export, *ADMIN_COMMANDS):
    main.add_command(_command)
main.add_command(members.members)


@main.command(short_help="Show whether each node is ready.")
@commands.safe_to_stop_option
@commands.as_json
@client_options
def status(safe_to_stop: str | None, as_json: bool, connection: ConnectionOptions) -> None:
    """Show whether each node is ready, and its problems. Exit with 0 if all are ready.

    Nodes of different clusters are an error too. Only --safe_to_stop sends a token, and its NODE
    can also be `witness`. Without that option, the nodes' certificates are verified only if --cert,
    --ca or --pin is given.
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
    process.program = f"{context.find_root().command_path} witness"
    sys.exit(server.main(context.args))
