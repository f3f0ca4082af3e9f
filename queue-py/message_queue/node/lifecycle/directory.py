"""The queue's part of the lifecycle's decision: what a node reports, and what counts as proof."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from message_queue.config import Config
from message_queue.core.messages import RING_PARTITION, Membership, is_valid_ring
from message_queue.core.placement.membership import nodes
from message_queue.core.placement.proof import find_unproven, required_partitions
from message_queue.core.replication import PartitionState
from message_queue.vendor.nodekit.lifecycle.facts import Condition, Report
from message_queue.vendor.nodekit.lifecycle.lifecycle import Lifecycle

SERVICE: Final = "message_queue"
ACCEPT_COMMAND: Final = "`message-queue doctor --accept_data_loss`"


class Holdings(msgspec.Struct, frozen=True):
    """A node's `Report.detail`.

    Attributes:
        position: The node's position in the ring, or -1 if it has none yet.
        ring: The latest ring that the node knows, if any.
        complete: The partitions of which the node has lost nothing.
        lineage: The lineage of the ring's partition, or 0. It identifies the cluster of a directory
            that has no cluster ID.
        is_corrupt: Whether the node has not opened its log, which has corrupt records but lacks no
            file. Undoing a mistake cannot bring such records back.
    """

    position: int = -1
    ring: Membership | None = None
    complete: frozenset[int] = frozenset()
    lineage: int = 0
    is_corrupt: bool = False

    @classmethod
    def from_states(
        cls, position: int, ring: Membership | None, states: Mapping[int, PartitionState]
    ) -> Holdings:
        """Describe the stored states of a node."""
        complete = frozenset(partition for partition, state in states.items() if state.is_complete)
        lineage = states[RING_PARTITION].lineage if RING_PARTITION in states else 0
        return cls(position, ring, complete, lineage)


_decoder: Final = msgspec.msgpack.Decoder(Holdings)


def read_holdings(reports: Sequence[Report]) -> Iterator[tuple[Report, Holdings]]:
    """Yield each report with its holdings. An invalid report proves nothing, and is skipped."""
    for report in reports:
        with suppress(msgspec.DecodeError):
            holdings = _decoder.decode(report.detail)
            if holdings.ring is None or is_valid_ring(holdings.ring):
                yield report, holdings


class NodeDirectory:
    """A node's `Lifecycle`, together with the queue's rule for a repair.

    Attributes:
        holdings: Returns what the directory holds now.
        on_unproven: Receives the partitions that the running peers cannot restore, whenever the
            lifecycle has needed a proof.
    """

    def __init__(self, config: Config) -> None:
        self.holdings: Callable[[], Holdings] = Holdings
        self.on_unproven: Callable[[frozenset[int]], None] = lambda _: None
        self.lifecycle = Lifecycle(
            config.data_dir,
            SERVICE,
            config.node_id,
            find_missing_proof=self._find_missing_proof,
            may_bootstrap=not config.join,
            require_prepared=config.require_prepared_dir,
        )
        self.lifecycle.detail = lambda: msgspec.msgpack.encode(self.holdings())

    def _find_missing_proof(self, reports: Sequence[Report]) -> str | None:
        lifecycle, own, peers = self.lifecycle, self.holdings(), list(read_holdings(reports))
        has_cluster_id = lifecycle.record.cluster_id or any(each.cluster_id for each in reports)
        is_copying = lifecycle.condition in (Condition.EMPTY, Condition.INCOMPLETE)
        # Until a bootstrap or an upgrade has finished, only the rules of elections apply.
        if is_copying and not has_cluster_id:
            self.on_unproven(frozenset())
            return None
        rings = [each.ring for each in (own, *(each for _, each in peers)) if each.ring is not None]
        if not rings:
            return "Start the nodes in --join"
        ring = max(rings, key=lambda ring: ring.version)
        positions = {member.id: position for position, member in nodes(ring).items()}
        position = own.position if own.position >= 0 else positions.get(lifecycle.record.member, -1)
        sources = [holdings for report, holdings in peers if report.condition.is_current]
        unproven = find_unproven(ring, position, {each.position: each.complete for each in sources})
        self.on_unproven(frozenset(unproven))
        if own.lineage and any(each.lineage not in (0, own.lineage) for each in sources):
            return (
                "It belongs to another cluster than the directories of its peers. Restart the node "
                "with its own directory, or with an empty one if that is lost"
            )
        needed = set(unproven)
        if is_copying:
            # A joining node copies from owners, so it can proceed while another member is down.
            required = () if position == ring.joining else required_partitions(ring, position)
            needed = needed.intersection(required) - own.complete
        if not needed:
            return None
        absent = sorted({node for partition in needed for node in unproven[partition]})
        addresses = ", ".join(nodes(ring)[node].addr for node in absent)
        cause = (
            f"A repair needs the nodes at {addresses} to be running with intact data"
            if absent
            else "No other node has a copy"
        )
        return (
            f"{cause}. Put this node's latest directory or its missing files back. If they are "
            f"lost and no repair is possible, stop the node and run {ACCEPT_COMMAND}"
        )
