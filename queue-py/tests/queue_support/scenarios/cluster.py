"""A manually driven cluster of replication cores, with their logs and the frames in flight.

Nothing happens unless a step in `steps.py` causes it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Any

import msgspec

from message_queue.core.invariants import CommitHistory, check_leaders, check_node, check_state
from message_queue.core.messages import (
    RING_PARTITION,
    AppendRecord,
    ClockRecord,
    Copy,
    CopyRecord,
    Frame,
    LogRecord,
    Membership,
    PeerMessage,
    Put,
    WithdrawRecord,
    expand_runs,
    frame_decoder,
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

P = 0
COPIES = 3
QUIET_ROUNDS = 200
STEP_MS = 25


class ScenarioError(Exception):
    """A step could not be carried out, or an expectation was not met."""


class Node:
    """One node's log, how much of it is synced, and its core while it is running."""

    def __init__(self) -> None:
        self.log: list[LogRecord | None] = []  # None marks an unreadable record.
        self.synced = 0
        self.holding = False
        self.life = 0
        self.core: Replicator | None = None
        self.ring: Membership | None = None
        self.bodies: dict[tuple[int, int], bytes] = {}
        self.batches: list[tuple[int, int]] = []  # (batch, log length at its end)


class Cluster:
    """A few nodes that replicate partition 0."""

    def __init__(self, config: dict[str, Any]) -> None:
        self.n = int(config.get("nodes", 3))
        self.founders = int(config.get("founders", self.n))
        self.ring = bool(config.get("ring", self.founders < self.n))
        self.copies = int(config.get("copies", COPIES))
        self.rings: dict[int, Membership] = {}
        self.founding_ms = int(config.get("founding_ms", NEVER_MS if self.ring else 3_000))
        self.now_ms = 1_000
        self.nodes = [Node() for _ in range(self.n)]
        self.links: dict[tuple[int, int], deque[Frame]] = {
            (a, b): deque() for a in range(self.n) for b in range(self.n) if a != b
        }
        self.cuts: set[tuple[int, int]] = set()
        self.ledger = CommitHistory()
        self.lsns: dict[str, tuple[int, int]] = {}
        self.pending: dict[str, tuple[int, int, int]] = {}  # Operation -> (node, epoch, seq)
        self.outcome: dict[str, str] = {}
        self.marks: dict[int, int] = {}
        for i in range(self.founders):
            self.restart(i)

    def run(self, i: int, fx: Effects) -> None:
        """Carry out the effects of one step of node `i`."""
        node = self.nodes[i]
        assert node.core is not None
        for record in fx.persist:
            node.log.append(record)
            self._keep(node, record)
            if (
                isinstance(record, AppendRecord)
                and record.partition == P
                and leader_of(record.epoch) == i
            ):
                self.ledger.proposed(P, record.epoch, record.entries)
        if fx.batch:
            node.batches.append((fx.batch, len(node.log)))
        frames: dict[int, list[PeerMessage]] = {}
        for to, message in fx.send:
            frames.setdefault(to, []).append(message)
        for to, messages in frames.items():
            if (i, to) not in self.cuts and self.nodes[to].core is not None:
                frame = Frame(i, node.life, tuple(messages))
                encoded = msgspec.msgpack.encode(frame)
                self.links[i, to].append(frame_decoder.decode(encoded))
        for done in fx.committed:
            if done.partition == P:
                self._committed(i, done.epoch, done.upto)
        for lost in fx.lost:
            if lost.partition != P:
                continue
            for what, (owner, epoch, _) in list(self.pending.items()):
                if owner == i and epoch == lost.epoch:
                    self.outcome[what] = "unknown"
                    del self.pending[what]
        if fx.ring is not None:
            self._adopted(i, fx.ring)
        for gained in fx.acquired:
            if gained.partition != P:
                continue
            self.marks[gained.epoch] = 0
            if node.core.may_serve(P, self.now_ms):
                self.ledger.check_new_leader(P, node.core.state(P))
        for read in fx.reads:
            found = [
                Copy(e, s, b"", node.bodies[e, s])
                for e, first, last in read.wanted
                for s in range(first, last + 1)
                if (e, s) in node.bodies
            ]
            self.run(i, node.core.bodies_read(read, tuple(found), (), self.now_ms))
        if node.batches and not node.holding:
            self.sync(i)

    def _adopted(self, i: int, ring: Membership) -> None:
        """Record that node `i` adopted a ring, and start a joining node that it admits."""
        known = self.rings.setdefault(ring.version, ring)
        if known != ring:
            raise ScenarioError(f"two rings of version {ring.version}")
        self.nodes[i].ring = ring
        new = ring.joining
        if new is not None and new < self.n and not self.nodes[new].life:
            self.nodes[new].ring = ring
            self.restart(new)

    def _keep(self, node: Node, record: LogRecord) -> None:
        match record:
            case AppendRecord(partition, epoch, entries) if partition == P:
                for entry in expand_runs(entries):
                    if isinstance(entry, Put):
                        node.bodies[epoch, entry.seq] = entry.body
            case CopyRecord(partition, _, copies) if partition == P:
                for copy in copies:
                    node.bodies[copy.epoch, copy.seq] = copy.body
            case _:
                pass

    def _committed(self, i: int, epoch: int, upto: int) -> None:
        first = self.marks[epoch] + 1
        self.marks[epoch] = upto
        durable = {k: [replay(n.log[: n.synced])] for k, n in enumerate(self.nodes)}
        core = self.nodes[i].core
        leader = core.replicas[P].leadership if core is not None else None
        groups = leader.quorum.groups if self.ring and leader is not None else (range(self.n),)
        self.ledger.committed(P, epoch, first, upto, durable, groups)
        for what, (owner, of, seq) in list(self.pending.items()):
            if owner == i and of == epoch and seq <= upto:
                self.outcome[what] = "ok"
                del self.pending[what]

    def check(self) -> None:
        """Check the invariants. This runs after every step."""
        for i, node in enumerate(self.nodes):
            if node.core is not None:
                check_node(node.core)
                state = node.core.state(P)
                check_state(state)
                bare = [lsn for lsn in state.held.lsns() if lsn not in node.bodies]
                assert not bare, f"node {i} holds {bare} without their bodies"
                if node.core.may_serve(P, self.now_ms):
                    self.ledger.check_held(P, node.core.state(P))
                assert node.synced <= len(node.log), f"node {i}: synced beyond its log"
        check_leaders((n.core, self.now_ms) for n in self.nodes if n.core is not None)

    def sync(self, i: int) -> None:
        """Make everything that node `i` has written durable."""
        node = self.nodes[i]
        if node.core is not None and node.batches:
            batch, node.synced = node.batches[-1]
            node.batches.clear()
            self.run(i, node.core.durable(batch, self.now_ms))

    def restart(self, i: int) -> None:
        """Start node `i` from its log and connect it to the running nodes."""
        node = self.nodes[i]
        node.life += 1
        damaged = None in node.log
        node.bodies.clear()
        for record in node.log:
            if record is not None:
                self._keep(node, record)
        if damaged:
            state = replay(node.log)
            lost = tuple((e, s, s) for e, s in state.bodies().lsns() if (e, s) not in node.bodies)
            node.log.append(WithdrawRecord(P, lost))
            node.synced = len(node.log)
        states = {P: replay(node.log)}
        if self.ring:
            states[RING_PARTITION] = replay(node.log, RING_PARTITION)
        clock_ms = max((r.cluster_ms for r in node.log if isinstance(r, ClockRecord)), default=0)
        node.core = Replicator(
            ReplicationConfig(
                node=i,
                nodes=self.n,
                incarnation=node.life,
                preference=() if self.ring else (tuple(range(self.n)),),
                membership=(node.ring or self._founding()) if self.ring else None,
                place=self._place,
                fresh=not node.log,
                seed=1000 + i,
                wall_ms=10**12,
                majority_bootstrap_ms=self.founding_ms,
            ),
            states,
            clock_ms,
            self.now_ms,
        )
        for j, other in enumerate(self.nodes):
            if j != i and other.core is not None:
                known = j in node.core.peers, i in other.core.peers
                if known[1]:
                    self.run(j, other.core.peer_connected(i, self.now_ms))
                if known[0]:
                    self.run(i, node.core.peer_connected(j, self.now_ms))

    def _founding(self) -> Membership:
        return initial_ring(tuple(str(i) for i in range(self.founders)), 1, self.copies)

    def _place(self, ring: Membership) -> dict[int, tuple[int, ...]]:
        """Place the partition on the last members, so that a joining node replaces the first."""
        members = tuple(position for position, _ in ring.members)
        return {P: members[-self.copies :], RING_PARTITION: members}


def replay(log: Iterable[LogRecord | None], partition: int = P) -> PartitionState:
    """Rebuild a partition's state from a log, skipping unreadable records."""
    state = PartitionState(partition)
    for record in log:
        if record is not None and (
            isinstance(record, ClockRecord) or record.partition == partition
        ):
            state.apply(record)
    return state
