"""The lock manager's facts in a directory report, and the rules that use them (guarantee 10).

The shared lifecycle uses the store ID as the directory ID, and the number of commits as the
directory's position. Discarding a damaged or outdated store is safe only if the other nodes have
all committed entries. The *proof* of that is a leader that has a majority without the node.

With that proof, the node sets its store aside and creates an empty one with a new ID. Damage and a
lost disk are then the same case, and a forgotten vote belongs to a store that no longer exists.
Repairing single entries would copy less, but could not restore a lost vote.
"""

from collections.abc import Collection, Mapping
from enum import Enum

import msgspec


class Rollback(Enum):
    """The reasons why a leader cannot use a member's store, with their descriptions."""

    EARLIER_LOG = "it contains a log from before this node was added"
    OTHER_STORE = "the leader expects the directory {expected}"
    LACKS_ENTRIES = "it lacks entries that it acknowledged"


class LogReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node's description of its log. Only a leader sets the fields from `stores` on.

    Attributes:
        term: The node's current term.
        last_entry: The term and the index of its last entry.
        token_floor: If its store was salvaged, a number above every token that it has lost.
        positions: The position of each member in its configuration, by name.
        stores: The store ID of each member, by name. It is "" if no store has connected yet.
        voter_count: The number of voters.
        active_voters: The voters that are accepting entries, including the leader.
        rolled_back: The members that lack entries which they have acknowledged.
    """

    term: int = 0
    last_entry: tuple[int, int] = (0, 0)
    token_floor: int = 0
    positions: Mapping[str, int] = {}
    stores: Mapping[str, str] = {}
    voter_count: int = 0
    active_voters: tuple[str, ...] = ()
    rolled_back: tuple[str, ...] = ()

    def proves_data_of(self, member: str) -> bool:
        """Return whether this leader has a majority, and so all commits, without the member."""
        return 2 * len(set(self.active_voters) - {member}) > self.voter_count

    def find_rollback(
        self, member: str, store_id: str, term: int, *, is_of_this_cluster: bool
    ) -> Rollback | None:
        """Return why this leader cannot use a member's nonempty store, if that is so.

        Args:
            member: The member's name.
            store_id: The ID of its store.
            term: The store's term. A leader of an earlier term may have been replaced.
            is_of_this_cluster: Whether the member has the same cluster ID as the leader.
        """
        expected = self.stores.get(member)
        if expected == "" and not is_of_this_cluster:
            return Rollback.EARLIER_LOG
        if not expected or self.term < term:
            return None
        if expected != store_id:
            return Rollback.OTHER_STORE
        return Rollback.LACKS_ENTRIES if member in self.rolled_back else None


def may_link_after_salvage(
    me: LogReport, peer: str, reports: Mapping[str, LogReport], other_members: Collection[str]
) -> bool:
    """Return whether a node with a salvaged store may exchange messages with a peer.

    The store may lack committed entries, so its vote could elect a leader that discards them on
    other nodes. The node therefore waits for all members, and helps to elect only the longest log.
    """
    if peer in reports and reports[peer].voter_count:
        return True
    if not reports.keys() >= {peer, *other_members}:
        return False
    longest = max(report.last_entry for report in reports.values())
    return max(me.last_entry, reports[peer].last_entry) >= longest
