"""The lock manager's side of the `members` commands."""

from collections.abc import Mapping, Sequence
from typing import Any

import click

from lock_manager.vendor.nodekit.cli import commands
from lock_manager.vendor.nodekit.cli.members.adapter import (
    Adapter,
    Member,
    Membership,
    MemberState,
    NotMemberError,
)
lazy from lock_manager.vendor.nodekit.client.admin_client import RejectedError

_UNAVAILABLE_ROLES = ("unreachable", "rejected", "disconnected")
_TRANSIENT_REASONS = ("in_progress", "not_ready", "transferring")

_REMOVE_HELP = """
The cluster refuses the removal if the remaining nodes that can vote now would not be a majority,
unless you pass --force.

A removed node exits by itself. If it was repaired since its last start, it first waits a minute, in
case you add it again.
"""


class LockMembers(Adapter):
    """The members in the Raft configuration, preferably in that of the leader."""

    # Scripts may read this released table by position. `role` implies `state` and `connected`.
    columns = ("id", "position", "role", "raft_addr", "http_addr", "applied_index")
    remove_help = _REMOVE_HELP
    add_options = (
        click.Option(
            ["--raft_addr"],
            metavar="HOST:PORT",
            help="With --http_addr, add the ID NODE now, and print its position in --peers.",
        ),
        click.Option(["--http_addr"], metavar="HOST:PORT", help="The node's address for clients."),
    )
    remove_options = (
        click.Option(
            ["--force"],
            is_flag=True,
            help="Remove the node even if the cluster then lacks a majority.",
        ),
    )

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._members: list[Member] = []
        # For each term and configuration, the last index of the log in which it was first seen.
        # `/status` shows a configuration before it is committed, and does not show its index.
        self._last_indexes: dict[object, int] = {}

    async def read_membership(self) -> Membership:
        """Return the members according to the node with the highest term."""
        nodes = (await self.get("/nodes"))["nodes"]
        statuses = {node["status"]["id"]: node["status"] for node in nodes if "status" in node}
        newest = max(statuses.values(), key=lambda each: (each["term"], each["state"] == "LEADER"))
        if not newest["peers"]:
            raise NotMemberError(newest["id"])
        self._members = [_describe(peer, statuses.get(peer["id"])) for peer in newest["peers"]]
        scheme = nodes[0]["url"].partition(":")[0]
        return Membership(self._members, scheme, self._describe_activity(newest))

    def _describe_activity(self, status: Mapping[str, Any]) -> str:
        if status["state"] != "LEADER":
            return "waiting for a leader"
        key = status["term"], *((peer["position"], peer["voter"]) for peer in status["peers"])
        if status["commit_index"] < self._last_indexes.setdefault(key, status["last_index"]):
            return "waiting for a majority to store the member list"
        return ""

    def describe_progress(self, member: Member) -> str:
        """Return how much of the log a learner has applied."""
        total = max(each.details["applied_index"] or 0 for each in self._members)
        return (
            f"{member.name} is copying the log: entry {member.details['applied_index']} of {total}"
        )

    def addresses(self, member: Member) -> Sequence[str]:
        """Return a member's HTTP address and its Raft address."""
        return member.addr, member.details["raft_addr"]

    async def register(self, node: str) -> Mapping[str, Any] | None:
        """Add a node whose two addresses are given, for a start with the Boolean `--join`."""
        if all(value is None for value in self.options.values()):
            return None
        if None in self.options.values():
            raise click.UsageError("--raft_addr and --http_addr must be given together.")
        body = {"action": "add", "id": node, **self.options}
        try:
            return dict(await self.request("POST", "/admin/members", body=body))
        except RejectedError as error:
            commands.fail(f"request rejected: {error}", 1)

    async def remove(self, members: Sequence[Member], *, is_lost: bool) -> Sequence[Member]:
        """Remove one member. A disconnected one goes first, which preserves the majority."""
        member = min(members, key=lambda each: each.connected)
        body = {"action": "remove", "id": member.id, "force": self.options["force"]}
        await self.request("POST", "/admin/members", body=body)
        return (member,)

    def is_transient(self, error: RejectedError) -> bool:
        """Return whether another change is in progress, or has removed the member already."""
        return (
            error.body.get("reason") in _TRANSIENT_REASONS
            or error.body.get("error") == "Not a member"
        )


def _describe(peer: dict[str, Any], status: dict[str, Any] | None) -> Member:
    role = _role(peer, status)
    details = {
        "position": peer["position"],
        "role": role,
        "voter": peer["voter"],
        "raft_addr": peer["raft_addr"],
        "http_addr": peer["http_addr"],
        "applied_index": status and status["applied_index"],
    }
    state = MemberState.MEMBER if peer["voter"] else MemberState.JOINING
    return Member(peer["id"], peer["http_addr"], state, role not in _UNAVAILABLE_ROLES, details)


def _role(peer: dict[str, Any], status: dict[str, Any] | None) -> str:
    """Return a member's role. A response over HTTP does not prove that it can vote."""
    if status is None:
        return "unreachable"
    if not peer["connected"]:
        return "rejected" if peer["voter"] and not status["last_index"] else "disconnected"
    return str(status["state"]).lower() if peer["voter"] else "learner"
