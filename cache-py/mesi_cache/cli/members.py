"""The cache's side of the `members` commands."""

import os
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from mesi_cache.vendor.nodekit.cli.members.adapter import (
    COMMON_COLUMNS,
    Adapter,
    Member,
    Membership,
    MemberState,
    NotMemberError,
    strip_scheme,
)
from mesi_cache.vendor.nodekit.config.errors import ConfigError
lazy from mesi_cache.vendor.nodekit.client.admin_client import RejectedError
lazy from mesi_cache.vendor.nodekit.config.cluster_secret import ClusterSecret
lazy from mesi_cache.vendor.nodekit.formats import encoding

REMOVAL_WAIT_S = 10.0  # The members verify their keys and agree on a view before they respond.

_ADD_HELP = """
The cache admits a node only while all members are running and no client waits for earlier leases to
expire. A join pauses clients briefly. The node's --store must be of the same kind as the members',
with the same database number, prefix or path. Keys have no backups while a member joins or leaves,
or with fewer than three members.

No change begins until all members have verified and repaired their stored keys. If a member has
found damage while another one is down, restart the damaged member so that it can repair itself.
Without backups, a change waits until the members have deleted the keys of the previous handover.
"""
_REMOVE_HELP = """
With --lost, a cache without backups loses the node's keys, or with an external backing store only
the writes of its last second. New versions start far above the old ones, so a delayed /cas cannot
overwrite new data. If you declare half or more of the members lost, the others cannot confirm that
they have the latest writes. A remaining node that had been cut off before the loss then serves its
older values.

--lost also unblocks a change that waits for the node, which /members lists in `change.waits_for`.
If the node was joining, the join is canceled, and no value is lost unless an old member is lost
too. If it was leaving, the values that it had not handed over are lost. If it is any other member,
the change continues without it, and the values whose home it was are lost. An external store keeps
what it has received.
"""


def _load_secret(_: click.Context, __: click.Parameter, path: str | None) -> ClusterSecret | None:
    if path is None:
        text = encoding.strip(os.environ.get("CLUSTER_SECRET", ""))
        return ClusterSecret(text.encode()) if text else None
    try:
        return ClusterSecret(Path(path).expanduser())
    except ConfigError as error:
        raise click.BadParameter(str(error)) from None


def _encode_secret(secret: ClusterSecret) -> bytes:
    return "".join(f"{name}: {text}\r\n" for name, text in secret.headers().items()).encode()


class CacheMembers(Adapter):
    """The member list of the cache."""

    columns = (*COMMON_COLUMNS, "backup")
    add_help = _ADD_HELP
    remove_help = _REMOVE_HELP
    remove_options = (
        click.Option(
            ["--cluster_secret_file", "secret"],
            envvar="MESI_CACHE_CLUSTER_SECRET_FILE",
            show_envvar=True,
            callback=_load_secret,
            metavar="FILE",
            help="File with the cluster secret, if the nodes have one.  [default: $CLUSTER_SECRET]",
        ),
    )

    _lost_addrs: Collection[str] = ()  # Of the members that this command has declared lost.

    async def read_membership(self) -> Membership:
        """Return the members, including those that are handing over their keys."""
        responder = (await self.get("/status"))["id"]
        body = await self.get("/members")
        change = body["change"] or {"joining": (), "leaving": (), "leaving_members": ()}
        is_listed = any(row["id"] == responder for row in body["members"])
        if not (body["version"] and (is_listed or body["change"])):
            raise NotMemberError(responder)
        states = dict.fromkeys(change["joining"], MemberState.JOINING)
        states |= dict.fromkeys(change["leaving"], MemberState.LEAVING)
        # Until the node has switched to the new list, it reports only the URL of a joining member.
        rows = {url: {"id": None, "connected": False} for url in states}
        rows |= {row["url"]: row for row in (*change["leaving_members"], *body["members"])}
        members = [
            _describe(url, rows[url], states.get(url, MemberState.MEMBER)) for url in sorted(rows)
        ]
        # An empty node at a lost member's address can join between two polls. Omit that node, or
        # `members remove` would wait for it to leave.
        members = [
            each for each in members if not (each.connected and each.addr in self._lost_addrs)
        ]
        return Membership(members, min(rows).partition(":")[0], _describe_activity(body))

    async def remove(self, members: Sequence[Member], *, is_lost: bool) -> Sequence[Member]:
        """Remove one running member, or all lost members, each of which would block a change."""
        batch, secret = members if is_lost else members[:1], self.options["secret"]
        await self.request(
            "POST",
            "/admin/leave",
            body={"addr": ",".join(member.addr for member in batch), "lost": is_lost},
            raw_headers=_encode_secret(secret) if secret else b"",
            wait_s=REMOVAL_WAIT_S,
        )
        self._lost_addrs = [member.addr for member in batch if is_lost]
        return batch

    def is_transient(self, error: RejectedError) -> bool:
        """Return whether another change is in progress, or has removed the member already."""
        return error.body.get("error") in ("Another change is in progress", "No such member")

    def describe_rejection(self, error: RejectedError) -> str:
        """Name this command's options instead of the request's fields."""
        if absent := error.body.get("absent"):
            return (
                f"these members are down: {', '.join(map(strip_scheme, absent))}. Start them, or "
                "pass --lost and name all of them"
            )
        if error.body.get("error") == "Cluster secret required":
            return f"{error}: pass the nodes' secret as --cluster_secret_file or $CLUSTER_SECRET"
        return str(error)


def _describe(url: str, row: Mapping[str, Any], state: MemberState) -> Member:
    return Member(
        row["id"], strip_scheme(url), state, row["connected"], {"backup": row.get("state")}
    )


def _describe_activity(body: Mapping[str, Any]) -> str:
    if change := body["change"]:
        sources = ", ".join(map(strip_scheme, change["waits_for"]))
        return f"handing over keys, waiting for {sources}" if sources else "handing over keys"
    state = body["backups"]["state"]
    return "" if state in ("in_sync", "off") else f"creating the backups (their state is {state})"
