"""The subcommands that list and change the members of a cluster."""

from __future__ import annotations

from functools import partial
from typing import Any

import click

from lock_manager.cli.program import Connection, check_utf8, connection_options, min_token_option
from lock_manager.vendor.nodekit.cli import commands, terminal

_MEMBER_COLUMNS = ("id", "position", "role", "raft_addr", "http_addr", "applied_index")
_UNAVAILABLE_ROLES = ("unreachable", "rejected", "disconnected")


def _fetch_members(connection: Connection) -> list[dict[str, Any]]:
    """Return one row for each member, preferably from the leader's configuration."""
    nodes = connection.request("GET", "/nodes")["nodes"]
    statuses = {node["status"]["id"]: node["status"] for node in nodes if "status" in node}
    newest_status = max(
        statuses.values(), key=lambda status: (status["term"], status["state"] == "LEADER")
    )
    if not newest_status["peers"]:
        if len(connection.urls) > 1:
            return _fetch_members(connection._replace(urls=connection.urls[1:]))
        commands.fail(
            f"{newest_status['id']} is not a member of a cluster, and cannot reach one. Pass the "
            "URL of another node.",
            commands.EXIT_UNAVAILABLE,
        )
    rows = []
    for peer in newest_status["peers"]:
        status = statuses.get(peer["id"])
        rows.append(
            {
                "id": peer["id"],
                "position": peer["position"],
                "role": _role(peer, status),
                "voter": peer["voter"],
                "raft_addr": peer.get("raft_addr"),
                "http_addr": peer["http_addr"],
                "applied_index": status and status["applied_index"],
            }
        )
    return rows


def _role(peer: dict[str, Any], status: dict[str, Any] | None) -> str:
    """Return a member's role. A response over HTTP does not prove that it can vote."""
    if status is None:
        return "unreachable"
    if not peer["connected"]:
        return "rejected" if peer["voter"] and not status["last_index"] else "disconnected"
    return str(status["state"]).lower() if peer["voter"] else "learner"


@click.group(short_help="List, add and remove the members of the cluster.")
def members() -> None:
    """List, add and remove the members of the cluster."""


@members.command("list")
@connection_options
@commands.as_json
def list_members(connection: Connection, as_json: bool) -> None:
    """List the members with their roles and addresses.

    A learner is a new or repaired member that is still catching up, and does not vote yet. A
    rejected node has lost its data, and its repair has not begun. A disconnected node is running,
    but has no connection to the leader.
    """
    terminal.print_table(_MEMBER_COLUMNS, _fetch_members(connection), always_json=as_json)


@members.command("add")
@connection_options
@click.argument("node_id", metavar="ID", callback=check_utf8)
@click.option("--raft_addr", required=True, metavar="HOST:PORT", help="Its address for nodes.")
@click.option("--http_addr", required=True, metavar="HOST:PORT", help="Its address for clients.")
def add_member(connection: Connection, node_id: str, raft_addr: str, http_addr: str) -> None:
    """Add the node ID to the cluster.

    Start the node with --join, and list it in --peers at the position that this command prints. It
    starts to vote once it has caught up.
    """
    body = {"action": "add", "id": node_id, "raft_addr": raft_addr, "http_addr": http_addr}
    position = connection.request("POST", "/admin/members", body=body)["position"]
    terminal.echo(f"added {terminal.escape(node_id)} at position {position}")


@members.command("remove")
@connection_options
@click.argument("node_id", metavar="ID", callback=check_utf8)
@click.option(
    "--force", is_flag=True, help="Remove the node even if the cluster then lacks a majority."
)
def remove_member(connection: Connection, node_id: str, force: bool) -> None:
    """Remove the node ID from the cluster. If the node is running, it exits."""
    # The leader checks this too, unless it runs an earlier release.
    voters = [row for row in _fetch_members(connection) if row["voter"]]
    remaining = [row for row in voters if row["id"] != node_id]
    unreachable = [str(row["id"]) for row in remaining if row["role"] in _UNAVAILABLE_ROLES]
    if len(remaining) < len(voters) and 2 * len(unreachable) >= len(remaining) > 0 and not force:
        commands.fail(
            f"removing {node_id} would leave the cluster without a majority, because of these "
            f"unavailable nodes: {', '.join(unreachable)}. Start or remove them first, or pass "
            "--force.",
            1,
        )
    # An earlier release rejects the field `force`, so send it only if the leader requires it.
    send = partial(connection.request, "POST", "/admin/members")
    body = {"action": "remove", "id": node_id}
    if not send(body=body, tolerate=lambda error: force and error.body.get("status") == "majority"):
        send(body={**body, "force": True})
    terminal.echo(f"removed {terminal.escape(node_id)}")


@click.command(short_help="Transfer the leadership of the cluster to another node.")
@connection_options
@click.argument("target", metavar="[ID]", required=False, callback=check_utf8)
def transfer(connection: Connection, target: str | None) -> None:
    """Make the node ID the cluster's leader. The default is the most up-to-date follower."""
    leader_id = target
    if not any(
        row["id"] == target and row["role"] == "leader" for row in _fetch_members(connection)
    ):
        body = {"target": target}
        leader_id = connection.request("POST", "/admin/transfer", body=body)["leader_id"]
    terminal.echo(f"{terminal.escape(str(leader_id))} is the leader")


@click.command(short_help="Recover from the permanent loss of a majority of the nodes.")
@connection_options
@click.argument("lost", metavar="LOST_ID...", nargs=-1, required=True)
@min_token_option
@click.confirmation_option(
    "--yes",
    prompt="Will these nodes never come back with their disks?",
    help="Do not prompt for confirmation.",
)
def recover(connection: Connection, lost: tuple[str, ...], min_fencing_token: int | None) -> None:
    """Drop permanently lost nodes, and make the node at --url the leader of the others.

    Choose the surviving node with the highest last_index in /status. Recent grants may be lost, so
    the fencing tokens are raised above all that were issued before.

    If a dropped node came back with its disk, there would be two clusters.
    """
    if len(connection.urls) > 1:
        raise click.UsageError("--url must name exactly one node, the most up-to-date survivor.")
    body = {"lost": lost, "min_fencing_token": min_fencing_token}
    result = connection.request("POST", "/admin/recover", body=body, wait_s=60.0)
    terminal.echo(
        f"recovered with {terminal.escape(', '.join(result['members']))}; "
        f"fencing tokens continue at {result['min_fencing_token']}"
    )
