"""The subcommands that show the holders of locks and release their locks."""

from collections.abc import Iterable, Mapping
from contextlib import aclosing
from typing import Any
lazy import asyncio
lazy from urllib.parse import quote

import click

from lock_manager.cli.program import Connection, check_utf8, connection_options, fail_with
from lock_manager.vendor.nodekit.cli import commands
from lock_manager.vendor.nodekit.config.command_line import StrictCommand
lazy from lock_manager.client import Holder, LockError
lazy from lock_manager.vendor.nodekit.cli import terminal
lazy from lock_manager.vendor.nodekit.client import admin_client


def describe_holders(holders: Iterable[Mapping[str, Any]]) -> str:
    """Describe the holders in a response, and how long released holds remain in effect."""
    return ", ".join(
        f"{holder['client_id']} (released; minimum hold ends in "
        f"{holder['expires_in_ms'] / 1000:.1f} s)"
        if holder.get("released")
        else str(holder["client_id"])
        for holder in holders
    )


@click.command(cls=StrictCommand, short_help="List the locks with their holders and waiters.")
@connection_options
@commands.as_json
def locks(connection: Connection, as_json: bool) -> None:
    """List the locks in use, with their holders and the number of waiters."""
    rows = commands.run_or_exit(
        admin_client.list_all(connection.urls, "locks", connection.token, commands.tls_context())
    )
    if not as_json:
        for lock in rows:
            lock["holders"] = describe_holders(lock["holders"])
            lock["waiters"] = len(lock["waiters"])
    terminal.print_table(("lock_name", "holders", "waiters"), rows, always_json=as_json)


@click.command(
    cls=StrictCommand, short_help="Print the leader of an election, or the holder of a lock."
)
@connection_options
@click.argument("name", callback=check_utf8)
@click.option(
    "--watch",
    is_flag=True,
    help="Keep running, and print a line after each change. An empty line means no leader.",
)
@commands.as_json
def leader(connection: Connection, name: str, watch: bool, as_json: bool) -> None:
    """Print the value of the leader of the election NAME, or its client ID if it has no value.

    The exit code is 1 if there is no leader. --watch continues through failures of the nodes.
    """

    async def print_leaders() -> None:
        client = connection.create_client()
        async with client, aclosing(client.observe(name)) as leaders:
            async for holder in leaders:
                if holder is None and not watch:
                    commands.fail(f"{name} has no leader", 1)
                _print_leader(holder, as_json)
                if not watch:
                    return

    try:
        asyncio.run(print_leaders())
    except LockError as error:
        fail_with(f"read the leader of {name!r}", error)


def _print_leader(holder: Holder | None, as_json: bool) -> None:
    if holder is None:
        terminal.print_value(None if as_json else "", always_json=as_json)
    elif as_json:
        fields = ("client_id", "value", "fencing_token")
        terminal.print_value({field: getattr(holder, field) for field in fields}, always_json=True)
    else:
        terminal.print_value(holder.value or holder.client_id)


@click.command(cls=StrictCommand, short_help="Release a lock.")
@connection_options
@click.argument("name", callback=check_utf8)
@click.option("--client_id", metavar="ID", callback=check_utf8, help="Release this client's hold.")
@click.option(
    "--fencing_token",
    type=click.IntRange(1),
    metavar="NUMBER",
    help="Release the hold with this token. A newer hold is never released by mistake.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Take the lock from all holders, or from --client_id, and end any minimum hold time. "
    "This requires the admin permission.",
)
@click.option(
    "--reason",
    metavar="TEXT",
    callback=check_utf8,
    help="The reason that the leader logs for --force.",
)
def release(
    connection: Connection,
    name: str,
    client_id: str | None,
    fencing_token: int | None,
    force: bool,
    reason: str | None,
) -> None:
    """Release the lock NAME. Select the hold with --client_id, --fencing_token or --force.

    A job under `run` or `elect` is killed. Other holders continue until they next renew their
    lease. The exit code is 1 if there is no such hold.
    """
    if force and fencing_token is not None:
        raise click.UsageError("--force cannot be combined with --fencing_token.")
    if reason is not None and not force:
        raise click.UsageError("Only --force logs a reason. Remove --reason to release one hold.")
    if force:
        reason = "lock-manager release --force" if reason is None else reason
        body = {"lock_name": name, "client_id": client_id, "reason": reason}
        if not connection.request("POST", "/admin/force_release", body=body)["count"]:
            commands.fail(f"{name} is not held{f' by {client_id}' if client_id else ''}", 1)
    else:
        request = {
            "lock_name": name,
            "client_id": client_id or _find_holder(connection, name, fencing_token),
            "fencing_token": fencing_token,
            "revoke": True,  # The holder's keepalives then report the loss.
        }
        connection.request("POST", "/release", body=request)
    terminal.echo(f"released {terminal.escape(name)}")


def _find_holder(connection: Connection, name: str, fencing_token: int | None) -> str:
    """Return the client that holds a lock with this token. If there is none, print why and exit."""
    if not name:
        raise click.BadParameter("must not be empty", param_hint="NAME")
    holders = connection.request("GET", f"/locks/{quote(name, safe='')}")["holders"]
    if not holders:
        commands.fail(f"{name} is not held", 1)
    if fencing_token is None:
        raise click.UsageError(
            terminal.escape(f"{name} is held by {describe_holders(holders)}. ")
            + "Pass --client_id, --fencing_token or --force to select the hold."
        )
    clients_by_token = {holder["fencing_token"]: holder["client_id"] for holder in holders}
    if fencing_token not in clients_by_token:
        commands.fail(f"{name} is not held with fencing token {fencing_token}", 1)
    return str(clients_by_token[fencing_token])
