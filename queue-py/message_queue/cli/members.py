"""The queue's side of the `members` commands."""

from __future__ import annotations

from collections.abc import Sequence

from message_queue.cli.program import main
from message_queue.vendor.nodekit.cli.members import group
from message_queue.vendor.nodekit.cli.members.adapter import (
    COMMON_COLUMNS,
    Adapter,
    Member,
    Membership,
    MemberState,
    NotMemberError,
)
from message_queue.vendor.nodekit.client.admin_client import RejectedError


class QueueMembers(Adapter):
    """The nodes of the ring."""

    columns = (*COMMON_COLUMNS, "position", "owned")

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
        await self.request("POST", "/admin/leave", body={"addr": member.addr}, idempotent=True)
        return (member,)

    def is_transient(self, error: RejectedError) -> bool:
        """Return whether another change is in progress, or has removed the node already."""
        return error.body.get("error") in ("Another ring change is in progress", "No such node")


group.add_to(main, QueueMembers)
