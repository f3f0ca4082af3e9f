"""A manually driven cluster of replication cores, with their logs and the frames in flight.

Nothing happens unless a step in `steps.py` causes it.
"""

from collections import deque
from collections.abc import Iterable
from typing import Any

import msgspec

from message_queue.core.messages import (
    RING_PARTITION,
    AppendRecord,
    ClockRecord,
    Copy,
    CopyRecord,
    LogRecord,
    Membership,
    PeerMessage,
    Put,
    WithdrawRecord,
    leader_of,
)
from message_queue.core.placement.membership import initial_ring
from message_queue.core.replication import (
    NEVER_MS,
    Effects,
    PartitionState,
    ReplicationConfig,
    Replicator,
)
from queue_support.lsn_sets import list_lsns
from queue_support.peer_frame import Frame
from queue_support.replication_invariants import (
    CommitHistory,
    check_leaders,
    check_node,
    check_state,
    expand_runs,
)

PARTITION = 0
COPIES = 3
MAX_SETTLE_ROUNDS = 200
STEP_MS = 25


class ScenarioError(Exception):
    """A step could not be carried out, or an expectation was not met."""


class ScenarioNode:
    """One node's log, how much of it is synced, and its core while it is running."""

    def __init__(self) -> None:
        self.log: list[LogRecord | None] = []  # None marks an unreadable record.
        self.synced = 0
        self.sync_held = False
        self.incarnation = 0
        self.core: Replicator | None = None
        self.ring: Membership | None = None
        self.bodies: dict[tuple[int, int], bytes] = {}
        self.batches: list[tuple[int, int]] = []  # (batch, log length at its end)


class Cluster:
    """A few nodes that replicate partition 0."""

    def __init__(self, config: dict[str, Any]) -> None:
        self.node_count = int(config.get("nodes", 3))
        self.initial_nodes = int(config.get("founders", self.node_count))
        self.uses_ring = bool(config.get("ring", self.initial_nodes < self.node_count))
        self.copies = int(config.get("copies", COPIES))
        self.auto_heartbeats = bool(config.get("auto_heartbeats", False))
        self.rings: dict[int, Membership] = {}
        self.majority_bootstrap_ms = int(
            config.get("founding_ms", NEVER_MS if self.uses_ring else 3_000)
        )
        self.now_ms = 1_000
        self.nodes = [ScenarioNode() for _ in range(self.node_count)]
        self.links: dict[tuple[int, int], deque[Frame]] = {
            (sender, receiver): deque()
            for sender in range(self.node_count)
            for receiver in range(self.node_count)
            if sender != receiver
        }
        self.cuts: set[tuple[int, int]] = set()
        self.commits = CommitHistory()
        self.lsns: dict[str, tuple[int, int]] = {}
        # The (node, epoch, last seq) of each operation.
        self.pending: dict[str, tuple[int, int, int]] = {}
        self.outcomes: dict[str, str] = {}
        self.committed_seqs: dict[int, int] = {}
        for i in range(self.initial_nodes):
            self.restart(i)

    def run(self, i: int, effects: Effects) -> None:
        """Carry out the effects of one step of node `i`."""
        node = self.nodes[i]
        assert node.core is not None
        for record in effects.persist:
            node.log.append(record)
            self._store_bodies(node, record)
            if (
                isinstance(record, AppendRecord)
                and record.partition == PARTITION
                and leader_of(record.epoch) == i
            ):
                self.commits.record_proposal(PARTITION, record.epoch, record.entries)
        if effects.batch:
            node.batches.append((effects.batch, len(node.log)))
        frames: dict[int, list[PeerMessage]] = {}
        for to, message in effects.send:
            frames.setdefault(to, []).append(message)
        for to, messages in frames.items():
            if (i, to) not in self.cuts and self.nodes[to].core is not None:
                frame = Frame(i, node.incarnation, tuple(messages))
                encoded = msgspec.msgpack.encode(frame)
                self.links[i, to].append(msgspec.msgpack.decode(encoded, type=Frame))
        for commit in effects.committed:
            if commit.partition == PARTITION:
                self._on_committed(i, commit.epoch, commit.upto)
        for lost in effects.lost:
            if lost.partition != PARTITION:
                continue
            for operation, (leader_node, epoch, _) in list(self.pending.items()):
                if leader_node == i and epoch == lost.epoch:
                    self.outcomes[operation] = "unknown"
                    del self.pending[operation]
        if effects.ring is not None:
            self._on_ring_adopted(i, effects.ring)
        for acquired in effects.acquired:
            if acquired.partition != PARTITION:
                continue
            self.committed_seqs[acquired.epoch] = 0
            if node.core.may_serve(PARTITION, self.now_ms):
                self.commits.check_new_leader(PARTITION, node.core.state(PARTITION))
        for read in effects.reads:
            found = [
                Copy(put_epoch, seq, b"", node.bodies[put_epoch, seq])
                for put_epoch, first, last in read.wanted
                for seq in range(first, last + 1)
                if (put_epoch, seq) in node.bodies
            ]
            self.run(i, node.core.on_bodies_read(read, tuple(found), (), self.now_ms))
        if node.batches and not node.sync_held:
            self.sync(i)

    def _on_ring_adopted(self, i: int, ring: Membership) -> None:
        """Record that node `i` adopted a ring, and start a joining node that it admits."""
        known = self.rings.setdefault(ring.version, ring)
        if known != ring:
            raise ScenarioError(f"two rings of version {ring.version}")
        self.nodes[i].ring = ring
        joiner = ring.joining
        if joiner is not None and joiner < self.node_count and not self.nodes[joiner].incarnation:
            self.nodes[joiner].ring = ring
            self.restart(joiner)

    def _store_bodies(self, node: ScenarioNode, record: LogRecord) -> None:
        match record:
            case AppendRecord(partition, epoch, entries) if partition == PARTITION:
                for entry in expand_runs(entries):
                    if isinstance(entry, Put):
                        node.bodies[epoch, entry.seq] = entry.body
            case CopyRecord(partition, _, copies) if partition == PARTITION:
                for copy in copies:
                    node.bodies[copy.epoch, copy.seq] = copy.body
            case _:
                pass

    def _on_committed(self, i: int, epoch: int, upto: int) -> None:
        first = self.committed_seqs[epoch] + 1
        self.committed_seqs[epoch] = upto
        durable = {
            index: [replay(node.log[: node.synced])] for index, node in enumerate(self.nodes)
        }
        core = self.nodes[i].core
        leader = core.replicas[PARTITION].leadership if core is not None else None
        groups = (
            leader.quorum.groups
            if self.uses_ring and leader is not None
            else (range(self.node_count),)
        )
        self.commits.record_commit(PARTITION, epoch, first, upto, durable, groups)
        for operation, (leader_node, pending_epoch, seq) in list(self.pending.items()):
            if leader_node == i and pending_epoch == epoch and seq <= upto:
                self.outcomes[operation] = "ok"
                del self.pending[operation]

    def check(self) -> None:
        """Check the invariants. This runs after every step."""
        for i, node in enumerate(self.nodes):
            if node.core is not None:
                check_node(node.core)
                state = node.core.state(PARTITION)
                check_state(state)
                missing = [lsn for lsn in list_lsns(state.held) if lsn not in node.bodies]
                assert not missing, f"node {i} holds {missing} without their bodies"
                if node.core.may_serve(PARTITION, self.now_ms):
                    self.commits.check_held(PARTITION, node.core.state(PARTITION))
                assert node.synced <= len(node.log), f"node {i}: synced beyond its log"
        check_leaders((n.core, self.now_ms) for n in self.nodes if n.core is not None)

    def sync(self, i: int) -> None:
        """Make everything that node `i` has written durable."""
        node = self.nodes[i]
        if node.core is not None and node.batches:
            batch, node.synced = node.batches[-1]
            node.batches.clear()
            self.run(i, node.core.on_durable(batch, self.now_ms))

    def restart(self, i: int) -> None:
        """Start node `i` from its log and connect it to the running nodes."""
        node = self.nodes[i]
        node.incarnation += 1
        damaged = None in node.log
        node.bodies.clear()
        for record in node.log:
            if record is not None:
                self._store_bodies(node, record)
        if damaged:
            state = replay(node.log)
            lost = tuple(
                (epoch, seq, seq)
                for epoch, seq in list_lsns(state.bodies())
                if (epoch, seq) not in node.bodies
            )
            node.log.append(WithdrawRecord(PARTITION, lost))
            node.synced = len(node.log)
        states = {PARTITION: replay(node.log)}
        if self.uses_ring:
            states[RING_PARTITION] = replay(node.log, RING_PARTITION)
        clock_ms = max(
            (record.cluster_ms for record in node.log if isinstance(record, ClockRecord)), default=0
        )
        node.core = Replicator(
            ReplicationConfig(
                node=i,
                nodes=self.node_count,
                incarnation=node.incarnation,
                preference=() if self.uses_ring else (tuple(range(self.node_count)),),
                membership=(node.ring or self._initial_ring()) if self.uses_ring else None,
                place=self._place,
                fresh=not node.log,
                seed=1000 + i,
                wall_ms=10**12,
                majority_bootstrap_ms=self.majority_bootstrap_ms,
            ),
            states,
            clock_ms,
            self.now_ms,
        )
        for j, other in enumerate(self.nodes):
            if j != i and other.core is not None:
                knows_other, is_known_to_other = j in node.core.peers, i in other.core.peers
                if is_known_to_other:
                    self.run(j, other.core.on_peer_connected(i, self.now_ms))
                if knows_other:
                    self.run(i, node.core.on_peer_connected(j, self.now_ms))

    def _initial_ring(self) -> Membership:
        return initial_ring(tuple(str(i) for i in range(self.initial_nodes)), 1, self.copies)

    def _place(self, ring: Membership) -> dict[int, tuple[int, ...]]:
        """Place the partition on the last members, so that a joining node replaces the first."""
        members = tuple(position for position, _ in ring.members)
        return {PARTITION: members[-self.copies :], RING_PARTITION: members}


def replay(log: Iterable[LogRecord | None], partition: int = PARTITION) -> PartitionState:
    """Rebuild a partition's state from a log, skipping unreadable records."""
    state = PartitionState(partition)
    for record in log:
        if record is not None and (
            isinstance(record, ClockRecord) or record.partition == partition
        ):
            state.apply(record)
    return state
