"""The queue's side of the `members` commands, and the subcommands `join` and `leave`."""

import time
from collections.abc import Sequence

import click

from message_queue.cli.program import call, connection_options, main
from message_queue.vendor.nodekit.cli import commands
from message_queue.vendor.nodekit.cli.members import group
from message_queue.vendor.nodekit.cli.members.adapter import (
    COMMON_COLUMNS,
    Adapter,
    Member,
    Membership,
    MemberState,
    NotMemberError,
)
lazy from message_queue.vendor.nodekit.cli import progress, terminal
lazy from message_queue.vendor.nodekit.client.admin_client import RejectedError
lazy from message_queue.vendor.nodekit.client.credentials import Token

POLL_INTERVAL_S = 0.2
_ADD_HELP = """
To cancel a join, remove the node. To cancel the join of a cluster's second node, that node must
run, if necessary with an empty directory, because two replicas have no majority without it.
"""
_REMOVE_HELP = """
To cancel a removal, run `join` with the node's address.

An initial node that is lost need not be removed. It can start with an empty directory at a new
address, if you update --peers on every node.
"""


class QueueMembers(Adapter):
    """The nodes of the ring."""

    columns = (*COMMON_COLUMNS, "position", "owned")
    add_help = _ADD_HELP
    remove_help = _REMOVE_HELP

    async def read_membership(self) -> Membership:
        """Return the ring's nodes, and how many partitions have moved."""
        nodes = (await self.get("/nodes"))["nodes"]
        responder = nodes[0]
        if responder["status"]["left"]:
            raise NotMemberError(responder["id"])
        running = {node["status"]["position"] for node in nodes if "status" in node}
        ring = await self.get("/ring")
        members = [
            Member(
                node["id"],
                node["addr"],
                MemberState(node["state"]),
                node["position"] in running,
                {"position": node["position"], "owned": node["owned"]},
            )
            for node in ring["nodes"]
        ]
        activity = ""
        if change := ring["change"]:
            activity = f"moving partitions: {change['moved']} of {change['partitions']}"
            if absent := [member.name for member in members if not member.connected]:
                activity += f" (not connected: {', '.join(absent)})"
        return Membership(members, responder["url"].partition(":")[0], activity)

    async def remove(self, members: Sequence[Member], *, is_lost: bool) -> Sequence[Member]:
        """Start one node's leave. A disconnected one goes first, because it would block others."""
        member = min(members, key=lambda each: (each.state is MemberState.MEMBER, each.connected))
        await self.request("POST", "/admin/leave", body={"addr": member.addr})
        return (member,)

    def is_transient(self, error: RejectedError) -> bool:
        """Return whether another change is in progress, or has removed the node already."""
        return error.body.get("error") in ("Another ring change is in progress", "No such node")


group.add_to(main, QueueMembers)


def _add_ring_change_command(name: str, help: str) -> None:
    @main.command(
        name, help=f"{help} Wait until its partitions have moved, then print the members."
    )
    @connection_options
    @commands.as_json
    @click.argument("addr")
    def change(url: tuple[str, ...], token: Token | None, as_json: bool, addr: str) -> None:
        response = call(url, token, "POST", f"/admin/{name}", body={"addr": addr})
        with progress.bar("Moving partitions") as update_progress:
            while True:
                ring = call(url, token, "GET", "/ring")
                if ring["change"] is not None:
                    update_progress(ring["change"]["moved"], ring["change"]["partitions"])
                elif ring["version"] >= response.get("version", 0):
                    break
                time.sleep(POLL_INTERVAL_S)
        terminal.print_table(("position", "addr", "owned"), ring["nodes"], always_json=as_json)


_add_ring_change_command(
    "join",
    "Add the node at ADDR to the ring. Unlike `members add`, this adds the address even if no node "
    "is running there.",
)
_add_ring_change_command("leave", "Remove the node at ADDR from the ring.")
