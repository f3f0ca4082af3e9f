"""The proof that a member may give up its data, because the running members have all of its keys.

The proof is a view in which the member holds no key and all homes are running, reported by a member
that has a lease in it. The member cannot become a holder again without copying the keys first.

Each of those homes must also have sent a report, because this member may be the only one to know
that a home runs on an old copy.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

import msgspec

from mesi_cache.config import Config
from mesi_cache.core.replication.controller import Replication
from mesi_cache.core.replication.view import MIN_MEMBERS
from mesi_cache.storage.integrity.damage import EPHEMERAL_DISKS, START_NEW_CLUSTER, describe_remedy
from mesi_cache.vendor.nodekit.lifecycle.facts import Condition, Report

_EMPTIED = (Condition.EMPTY, Condition.INCOMPLETE)


class Holders(msgspec.Struct, frozen=True):
    """The cache's `Report.detail`.

    Attributes:
        name: The sender's member name. The report itself has its `--id`.
        has_backups: Whether the sender's latest view has backups.
        homes: Running, undamaged members that together have every key. Empty if none are known.
        is_waiting: Whether the sender keeps its links open, but serves none of its keys.
        lists_joined_member: Whether the sender is held, and lists a peer that has used `--join`.
        is_catching_up: Whether the sender takes part in its view, but holds no key in it.
    """

    name: str = ""
    has_backups: bool = False
    homes: tuple[str, ...] = ()
    is_waiting: bool = False
    lists_joined_member: bool = False
    is_catching_up: bool = False

    @classmethod
    def of(
        cls,
        name: str,
        replication: Replication,
        now_ms: float,
        *,
        is_waiting: bool,
        lists_joined_member: bool,
    ) -> Holders:
        """Describe the view of a running member."""
        view = replication.view
        is_complete = (
            replication.is_running
            and view.has_backups
            and now_ms < replication.lease_until_ms
            and {*view.homes} <= {*view.running}
            and not replication.damaged_homes(now_ms)
        )
        homes = view.homes if is_complete else ()
        is_catching_up = replication.is_in_view and name not in view.homes
        return cls(name, view.has_backups, homes, is_waiting, lists_joined_member, is_catching_up)

    @classmethod
    def from_report(cls, report: Report) -> Holders:
        """Decode a peer's detail. An invalid one proves nothing."""
        try:
            return msgspec.msgpack.decode(report.detail, type=cls)
        except msgspec.DecodeError:
            return cls()


class Proof:
    """The rule for a repair. The gate and the guard supply its local facts.

    Attributes:
        own: Returns what this member knows itself.
        condition: Returns the condition of this member's directory.
        members: Returns the names of the members, or none while they are not known.
        is_waived: Takes the peers' reports, and returns whether the repair needs no further proof.
    """

    def __init__(self, config: Config, *, is_embedded: bool) -> None:
        self._config = config
        self._is_embedded = is_embedded
        self.own: Callable[[], Holders] = Holders
        self.condition: Callable[[], Condition] = lambda: Condition.UNREADABLE
        self.members: Callable[[], Collection[str]] = tuple
        self.is_waived: Callable[[Sequence[Report]], bool] = lambda _: False

    def exists(self, peers: Sequence[Report]) -> bool:
        """Return whether this member or one of `peers` knows that other members have all keys."""
        own = self.own()
        witnesses = [Holders.from_report(peer) for peer in peers if peer.condition.is_current]
        home_sets = [{*each.homes} for each in (own, *witnesses) if each.homes]
        # A lost disk can change this member's name, but no running peer has its former one.
        current_peers = {witness.name for witness in witnesses} - {own.name}
        return any(homes <= current_peers for homes in home_sets)

    def find_missing(self, peers: Sequence[Report]) -> str | None:
        """Implement nodekit's `FindMissingProof`."""
        if self.exists(peers) or self.is_waived(peers):
            return None
        return self.describe_cluster_wait(peers) or describe_remedy(self._config.data_dir)

    def describe_cluster_wait(self, peers: Sequence[Report]) -> str | None:
        """Return the remedy if a directory was emptied before another member had copied its keys.

        Some keys are then unavailable until an operator acts. Members that still have other keys
        wait too, so that a cache whose directories were emptied in turn is never half up.
        """
        own, condition, members = self.own(), self.condition(), self.members()
        nodes = [(own, condition), *((Holders.from_report(peer), peer.condition) for peer in peers)]
        lacking_count = sum(node.is_catching_up or each in _EMPTIED for node, each in nodes)
        # A node that had joined returns with a new name, and waits until its old one is removed.
        is_emptied_waiting = any(
            each in _EMPTIED and (node.is_waiting or node.name not in members)
            for node, each in nodes
        )
        is_affected = bool(members) and (own.has_backups or condition is not Condition.INTACT)
        has_all_keys = any(node.homes for node, _ in nodes)
        if lacking_count < 2 or has_all_keys or not (is_emptied_waiting and is_affected):
            return None
        return (
            "Several members lack their data, so all nodes wait. Check --data_dir, put the "
            "original files back, and start the other members. If no copy is left, "
            f"{START_NEW_CLUSTER}. {EPHEMERAL_DISKS}"
        )

    def may_continue_empty(self, peers: Sequence[Report]) -> bool:
        """Return whether the node may replace an empty or outdated directory without any copy.

        With memory or an origin as the store, the values are not in the directory. An embedded node
        has no operator, and without backups it has nothing to wait for.
        """
        config = self._config
        if config.store == "memory" or config.has_origin:
            return True
        witnesses = [
            Holders.from_report(peer) for peer in peers if peer.condition is Condition.INTACT
        ]
        if witnesses:
            return self._is_embedded and not any(
                each.has_backups for each in (self.own(), *witnesses)
            )
        return self._is_embedded and (config.copies == 1 or len(config.members) < MIN_MEMBERS)
