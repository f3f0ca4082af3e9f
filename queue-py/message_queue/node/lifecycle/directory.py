"""The queue's part of the lifecycle's decision: what a node reports, and what counts as proof."""

from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from pathlib import Path
from typing import Final

import msgspec

from message_queue.config import Config
from message_queue.core.messages import RING_PARTITION, Membership, is_valid_ring
from message_queue.core.placement.membership import nodes
from message_queue.core.placement.proof import find_unproven, required_partitions
from message_queue.core.replication import PartitionState
from message_queue.vendor.nodekit.lifecycle.directory import DirectoryFacts
from message_queue.vendor.nodekit.lifecycle.facts import Condition, Report
from message_queue.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from message_queue.vendor.nodekit.system import remedies

SERVICE: Final = "message_queue"
_RESTORE: Final = (
    "Put this node's latest files back. If they are lost and no repair is possible, stop the node "
    "and run {accept_command}"
)


class Obstacle(Enum):
    """The queue's own reasons why a node cannot copy its data. A value is a message's template."""

    NO_RING = "Start the nodes in --join"
    OTHER_LINEAGE = (
        "It belongs to another cluster than the directories of its peers. Restart the node with "
        "its own directory, or with an empty one if that is lost"
    )
    PEERS_MISSING = "A repair needs the nodes at {peers} to run with intact data. " + _RESTORE
    ONLY_COPY = "No other node has a copy. " + _RESTORE
    # The new directory has already stored the wrong flags, so the next three remedies delete it.
    NOT_A_MEMBER = (
        "The running cluster does not list {config.node_id}, and its stored member list applies "
        "instead of --peers. To add this node, stop it, delete {config.data_dir}, and start it "
        "with --join={peers} instead of --peers"
    )
    OTHER_FLAGS = (
        "The cluster was first started with other flags. Stop this node, delete {config.data_dir}, "
        "and start it with {peers}"
    )
    REJECTED = (
        "The node at {peers}. Stop this node, delete {config.data_dir}, and start it with the "
        "--id, --peers and other flags of the member that it replaces"
    )


def format_accept_command(directory: Path) -> str:
    """Return the command with which an operator accepts the loss of a directory's data."""
    return remedies.command("doctor", "--data_dir", directory, "--accept_data_loss")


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


class NodeDirectory(DirectoryFacts):
    """The queue's rule for a repair, which `ClosedDirectory` and `OpenDirectory` share."""

    def __init__(self, config: Config, lifecycle: Lifecycle) -> None:
        self.lifecycle = lifecycle
        self._config = config
        self._blocking_peers = ""
        """The description of the peers that the message of the latest `Obstacle` names."""

    @abstractmethod
    def holdings(self) -> Holdings:
        """Return what the directory holds now."""

    def _on_unproven(self, partitions: frozenset[int]) -> None:
        """Take the partitions that the running peers cannot restore, after each attempted proof."""

    def may_bootstrap(self) -> bool:
        """Return whether the node is an initial member."""
        return not self._config.join

    def detail(self) -> bytes:
        """Return the encoded holdings."""
        return msgspec.msgpack.encode(self.holdings())

    def explain(self, reason: Enum) -> str:
        """Return the message for an `Obstacle`."""
        return str(reason.value).format(
            config=self._config,
            peers=self._blocking_peers,
            accept_command=format_accept_command(self._config.data_dir),
        )

    def find_missing_proof(self, reports: Sequence[Report]) -> Obstacle | None:
        """Return why the running peers cannot restore this node's partitions, or None."""
        lifecycle, own, peers = self.lifecycle, self.holdings(), list(read_holdings(reports))
        has_cluster_id = lifecycle.record.cluster_id or any(each.cluster_id for each in reports)
        is_copying = lifecycle.condition in (Condition.EMPTY, Condition.INCOMPLETE)
        # Until a bootstrap or an upgrade has finished, only the rules of elections apply.
        if is_copying and not has_cluster_id:
            self._on_unproven(frozenset())
            return None
        rings = [each.ring for each in (own, *(each for _, each in peers)) if each.ring is not None]
        if not rings:
            return Obstacle.NO_RING
        ring = max(rings, key=lambda ring: ring.version)
        positions = {member.id: position for position, member in nodes(ring).items()}
        position = own.position if own.position >= 0 else positions.get(lifecycle.record.member, -1)
        sources = [holdings for report, holdings in peers if report.condition.is_current]
        unproven = find_unproven(ring, position, {each.position: each.complete for each in sources})
        self._on_unproven(frozenset(unproven))
        if own.lineage and any(each.lineage not in (0, own.lineage) for each in sources):
            return Obstacle.OTHER_LINEAGE
        needed = set(unproven)
        if is_copying:
            # A joining node copies from owners, so it can proceed while another member is down.
            required = () if position == ring.joining else required_partitions(ring, position)
            needed = needed.intersection(required) - own.complete
        if not needed:
            return None
        absent = sorted({node for partition in needed for node in unproven[partition]})
        self._blocking_peers = ", ".join(nodes(ring)[node].addr for node in absent)
        return Obstacle.PEERS_MISSING if absent else Obstacle.ONLY_COPY
