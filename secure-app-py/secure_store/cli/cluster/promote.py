"""The `promote` command."""

import click

from secure_store.cli.parsing import Command
from secure_store.cli.remote import (
    ConnectionOptions,
    connection_options,
    resolve_single_url,
    run_admin_request,
)
from secure_store.vendor.nodekit.cli.terminal import echo


@click.command(
    "promote",
    cls=Command,
    examples=[
        "main.py promote --url https://127.0.0.1:8001",
        "main.py promote --url https://10.0.0.2:8000 --cert b.crt --force",
    ],
)
@click.option("--force", is_flag=True, help="Promote without the old primary's consent.")
@connection_options(single_node=True)
def promote_command(connection: ConnectionOptions, force: bool) -> None:
    """Make a replica the primary.

    The replica at --url rejects the promotion (exit code 1) if it may be missing writes that the
    old primary acknowledged. Use --force only after you have stopped the old primary. When that
    node returns, it quarantines the writes that the new primary does not have.
    """
    url = resolve_single_url(connection)
    result = run_admin_request(
        connection, lambda client: client.ask(url, "POST", "/admin/promote", {"force": force})
    )
    forced = ", forced" if result["forced"] else ""
    echo(f"{url} is the primary: epoch {result['epoch']}, from record {result['seq']}{forced}")
