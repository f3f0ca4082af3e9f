"""The `members list` command. A pair's members are set by its flags."""

from collections.abc import Mapping, Sequence
from typing import Any

import click

from secure_store.cli import remote
from secure_store.cli.program import client_options, run_or_exit
from secure_store.vendor.nodekit.cli import commands
from secure_store.vendor.nodekit.cli.members.adapter import (
    COMMON_COLUMNS,
    Member,
    MemberState,
    print_members,
    strip_scheme,
)
from secure_store.vendor.nodekit.config.command_line import StrictGroup
lazy from secure_store.cli.cluster import quorums

_STATUS_COLUMNS = ("role", "epoch", "in_step")


@click.group(cls=StrictGroup, short_help="List the nodes and the witness.")
def members() -> None:
    """List the nodes and the witness."""


@members.command("list")
@commands.as_json
@client_options
def list_members(as_json: bool, connection: remote.ConnectionOptions) -> None:
    """List the members with their addresses and states."""
    rows = run_or_exit(
        connection, lambda client: quorums.fetch_members(client, remote.resolve_urls(connection))
    )
    statuses = [row["report"] for row in rows if "report" in row]
    rows.sort(key=lambda row: (row["id"] == quorums.WITNESS, row["id"]))
    print_members(
        [_describe(row, statuses) for row in rows],
        (*COMMON_COLUMNS, *_STATUS_COLUMNS),
        as_json=as_json,
    )


def _describe(row: Mapping[str, Any], statuses: Sequence[Mapping[str, Any]]) -> Member:
    status = row.get("report", {})
    details = {name: status.get(name) for name in _STATUS_COLUMNS}
    if row["id"] == quorums.WITNESS:
        details["role"] = "witness"
        is_connected = any(each.get("witness", {}).get("reachable") for each in statuses)
    else:
        is_linked = any(each["link"] in ("live", "following") for each in statuses)
        is_connected = is_linked or details["role"] == "primary"
    state = MemberState.JOINING if details["role"] == "unjoined" else MemberState.MEMBER
    return Member(row["id"], strip_scheme(row["url"]), state, is_connected, details)
