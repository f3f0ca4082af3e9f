"""The `secure-store` executable: client commands, node commands and admin commands."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import click

from secure_store.cli import remote, run, script, secrets, transfer
from secure_store.cli.program import connection_options, exit_on_error, main
from secure_store.vendor.nodekit.cli import commands, terminal
from secure_store.vendor.nodekit.client import admin_client
from secure_store.vendor.nodekit.system import process

__all__ = ["main"]

for _command in (*secrets.COMMANDS, run.run, transfer.import_, transfer.export):
    main.add_command(_command)


@main.command(short_help="Show whether each node is ready.")
@commands.as_json
@connection_options
def status(as_json: bool, **connection: Any) -> None:
    """Show whether each node is ready and, if not, the reason. Exit with 0 if all are ready.

    No token is sent. The nodes' certificates are verified only if --cert, --ca or --pin is given.
    """
    options = remote.ConnectionOptions(**connection)
    with exit_on_error():
        trust = remote.resolve_trust(options) if options.cert or options.ca or options.pin else None

    async def query_nodes() -> list[str | None]:
        queries = (
            admin_client.not_ready_reason(url, None if trust is None else trust.context())
            for url in options.url
        )
        return await asyncio.gather(*queries)

    reasons = commands.run_or_exit(query_nodes())
    rows = [
        {"url": url, "ready": reason is None, "reason": reason}
        for url, reason in zip(options.url, reasons, strict=True)
    ]
    terminal.print_table(("url", "ready", "reason"), rows, always_json=as_json)
    sys.exit(1 if any(reasons) else 0)


# Admin commands. They are registered as stubs that delegate to `script.main`, so that they behave
# exactly as under `main.py` and the client commands need not import them.


_ADMIN_COMMANDS = (
    ("approle", "Manage AppRoles, with which machines log in."),
    ("audit", "Verify or archive an audit log."),
    ("backup", "Create or verify a backup."),
    ("cert", "Generate a self-signed certificate and its key."),
    ("doctor", "Check a node's stored data and configuration."),
    ("init", "Prepare the files for a new pair."),
    ("key", "Generate a master key, or rotate keys."),
    ("login", "Log in with an AppRole, and print the new token."),
    ("policy", "Show, change and test policies."),
    ("promote", "Make a replica the primary."),
    ("quarantine", "Show the writes that were lost in a forced promotion."),
    ("restore", "Restore a data directory from a backup."),
    ("token", "Create, list, renew and revoke tokens."),
    ("witness", "Run a witness for automatic failover."),
)


def _add_admin_command(name: str, help: str) -> None:
    @main.command(name, cls=commands.RawArgumentsCommand, add_help_option=False, short_help=help)
    @click.pass_context
    def delegate(context: click.Context) -> None:
        process.program = context.find_root().command_path
        sys.exit(script.main([name, *context.args]))


for _name, _help in _ADMIN_COMMANDS:
    _add_admin_command(_name, _help)
