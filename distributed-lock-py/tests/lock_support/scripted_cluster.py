"""A single-threaded cluster of Raft cores in which a script controls every message and tick.

Each core is driven as in `node/node.py`, except that writes complete instantly. `settle` drains a
node until it has no more effects, so everything is persisted at the end of each step.
"""

import random
from collections import deque

import msgspec

from lock_manager.core.raft import (
    Configuration,
    EntryKind,
    HardState,
    LogEntry,
    Member,
    Message,
    Notification,
    RaftConfig,
    RaftCore,
    RestoredState,
    Snapshot,
)
from lock_support.raft_invariants import DiskImage, RaftChecker, check_logs_match

# The limit for one call to stabilize(). A cluster that exceeds it is assumed to be in a loop.
MAX_DELIVERIES = 100_000


class ClusterSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The `config` object of a scenario."""

    nodes: list[int]
    election_ticks: int = 10
    heartbeat_ticks: int = 1
    pre_vote: bool = True
    check_quorum: bool = True
    seed: int = 0
    max_message_entries: int = 1024


class InitialState(msgspec.Struct, frozen=True, kw_only=True):
    """A node's entry in a scenario's `init` object: its stored state and commit index."""

    term: int = 0
    vote: int | None = None
    log_terms: list[int] = []
    commit: int = 0
    snapshot_index: int = 0
    snapshot_term: int = 0


class ScriptedNode:
    """A core with its disk, its clock and the list of payloads that it has applied.

    One tick is one millisecond.
    """

    def __init__(self, node_id: int, disk: DiskImage) -> None:
        self.node_id = node_id
        self.disk = disk
        self.clock = 0
        self.running = False
        self.applied: list[bytes] = []
        self.core: RaftCore


class ScriptedCluster:
    """A set of nodes and the messages in flight between them."""

    def __init__(self, settings: ClusterSettings, init: dict[int, InitialState]) -> None:
        self.settings = settings
        self.members = Configuration(tuple(Member(node_id=node) for node in settings.nodes))
        self.checker = RaftChecker(contents=False)
        self.links: dict[tuple[int, int], deque[Message]] = {}
        self.cuts: set[frozenset[int]] = set()
        self.isolated: set[int] = set()
        self.reads: dict[int, int | None] = {}
        self.notifications: list[tuple[int, Notification]] = []  # (node ID, notification)
        self.nodes: dict[int, ScriptedNode] = {}
        for node_id in (*settings.nodes, *sorted(set(init) - set(settings.nodes))):
            state = init.get(node_id, InitialState())
            self.nodes[node_id] = ScriptedNode(node_id, self._initial_disk(state))
            self._boot(node_id, self._bootstrap(node_id), commit=state.commit)

    def _bootstrap(self, node_id: int) -> Configuration:
        """Return the configuration in a node's flags, which is empty for a node that is joining."""
        return self.members if node_id in self.settings.nodes else Configuration()

    def _initial_disk(self, state: InitialState) -> DiskImage:
        snapshot = Snapshot()
        if state.snapshot_index:
            snapshot = Snapshot(state.snapshot_index, state.snapshot_term, self.members, b"\x90")
        entries = tuple(
            LogEntry(index, term, EntryKind.COMMAND, b"")
            for index, term in enumerate(state.log_terms, state.snapshot_index + 1)
        )
        # A node's term is at least the term of its last entry.
        term = max(state.term, state.snapshot_term, *state.log_terms, 0)
        hard_state = HardState(term, state.vote if term == state.term else None)
        return DiskImage(RestoredState(hard_state=hard_state, snapshot=snapshot, entries=entries))

    def _boot(self, node_id: int, bootstrap: Configuration, commit: int = 0) -> None:
        node = self.nodes[node_id]
        settings = self.settings
        config = RaftConfig(
            node_id=node_id,
            bootstrap=bootstrap,
            election_timeout_ms=settings.election_ticks,
            heartbeat_ms=settings.heartbeat_ticks,
            pre_vote=settings.pre_vote,
            check_quorum=settings.check_quorum,
            # A follower that has a live leader denies votes to other nodes. A broken connection
            # ends that, but with this setting only a timeout starts an election.
            reset_campaign_ms=None,
            eager_commit=True,  # After stabilize(), every node knows the commit index.
            max_read_rounds=1_000,
            max_message_entries=settings.max_message_entries,
            explain=True,
        )
        rng = random.Random(f"{settings.seed}/{node_id}/{node.clock}")
        node.core = RaftCore(config, node.disk.restored, rng.randrange, node.clock)
        if commit > node.core.commit_index:
            if commit > node.core.last_index:
                raise ValueError(f"node {node_id}: commit {commit} lies beyond its log")
            node.core.state.commit_index = node.core.state.delivered_index = commit
            node.core.state.follower_state.matched_index = commit
        node.applied = []
        node.running = True
        self.checker.on_start(node_id, node.disk)
        self.settle(node_id)

    # Driving the cluster

    def settle(self, node_id: int) -> None:
        """Carry out a node's effects in the required order until there are none left."""
        node = self.nodes[node_id]
        core = node.core
        while core.has_effects:
            effects = core.drain()
            self.checker.on_drain(node_id, core, effects)
            for message in effects.messages:
                self._post(message)
            if effects.restore is not None:
                node.applied = msgspec.msgpack.decode(effects.restore.data, type=list[bytes])
            node.applied.extend(
                entry.payload for entry in effects.committed if entry.kind is EntryKind.COMMAND
            )
            self.notifications += [
                (node_id, notification) for notification in effects.notifications
            ]
            for ready in effects.reads_ready:
                self.reads[ready.read_id] = ready.index
            if effects.persist is not None:
                self.checker.on_write(node_id, effects.persist)
                core.persisted(effects.persist.seq, node.clock)

    def check(self) -> None:
        """Check the invariants that concern the current state of the whole cluster."""
        self.checker.check_durable()
        check_logs_match({node_id: node.core for node_id, node in self.nodes.items()})

    def _connected(self, first: int, second: int) -> bool:
        return frozenset((first, second)) not in self.cuts

    def _post(self, message: Message) -> None:
        receiver = self.nodes.get(message.to)
        if receiver is None or not receiver.running:
            return
        if self._connected(message.sender, message.to):
            self.links.setdefault((message.sender, message.to), deque()).append(message)

    def link(self, source: int, target: int) -> deque[Message]:
        """Return the queue of messages in flight from `source` to `target`."""
        return self.links.setdefault((source, target), deque())

    def deliver_message(self, message: Message) -> None:
        """Deliver a message immediately, even if its link is cut."""
        receiver = self.nodes.get(message.to)
        if receiver is None or not receiver.running:
            return
        receiver.core.step(message, receiver.clock)
        self.settle(message.to)

    def deliver(self, source: int, target: int) -> None:
        """Deliver the messages that are currently in flight on a link, oldest first."""
        for _ in range(len(self.link(source, target))):
            if self.link(source, target):
                self.deliver_message(self.link(source, target).popleft())

    def stabilize(self) -> None:
        """Deliver messages, including any that they trigger, until none is in flight."""
        deliveries = 0
        while busy_links := sorted(link for link, queue in self.links.items() if queue):
            for link in busy_links:
                deliveries += len(self.links[link])
                self.deliver(*link)
            if deliveries > MAX_DELIVERIES:
                raise ValueError(f"the cluster did not stabilize after {MAX_DELIVERIES} deliveries")

    def tick(self, node_id: int, ticks: int) -> None:
        node = self.nodes[node_id]
        for _ in range(ticks):
            node.clock += 1
            if node.running:
                node.core.tick(node.clock)
                self.settle(node_id)

    # Faults

    def disconnect(self, first: int, other: int) -> None:
        """Drop the messages between two nodes and report the broken connection, as TCP would."""
        for source, target in ((first, other), (other, first)):
            self.link(source, target).clear()
            self._report_disconnect(source, target)

    def _report_disconnect(self, node_id: int, peer_id: int) -> None:
        """Notify a node that its connection to a peer broke.

        A follower that lost its connection to the leader may vote for other nodes again. A leader
        marks the peer as disconnected but does not resend, because its earlier messages may still
        have arrived.
        """
        node = self.nodes.get(node_id)
        if node is None or not node.running or node_id == peer_id:
            return
        leader_state = node.core.state.leader_state
        if leader_state is not None and peer_id in leader_state.peers:
            leader_state.peers[peer_id].disconnected = True
        elif node.core.leader_id == peer_id:
            node.core.peer_disconnected(peer_id, node.clock)
            self.settle(node_id)

    def cut(self, first: int, other: int) -> None:
        self.cuts.add(frozenset((first, other)))
        self.disconnect(first, other)

    def heal(self, first: int, other: int) -> None:
        self.cuts.discard(frozenset((first, other)))

    def isolate(self, node_id: int) -> None:
        self.isolated.add(node_id)  # This also applies to nodes that are added later.
        for other in sorted(self.nodes):
            if other != node_id:
                self.cut(node_id, other)

    def heal_all(self) -> None:
        self.cuts.clear()
        self.isolated.clear()

    def crash(self, node_id: int) -> None:
        """Kill a node, keeping its disk and dropping the messages in flight to it.

        Messages that it has already sent stay in flight.
        """
        node = self.nodes[node_id]
        node.running = False
        for source, target in list(self.links):
            if target == node_id:
                self.links[source, target].clear()
        for other in sorted(self.nodes):
            self._report_disconnect(other, node_id)

    def restart(self, node_id: int) -> None:
        node = self.nodes[node_id]
        if node.running:
            return
        self._boot(node_id, self._bootstrap(node_id))

    def compact(self, node_id: int) -> None:
        """Take a snapshot at the applied index and discard the log up to that index."""
        node = self.nodes[node_id]
        data = msgspec.msgpack.encode(node.applied)
        node.core.snapshot_taken(node.core.state.delivered_index, data)
        self.settle(node_id)

    def add(self, leader: int, member: int) -> None:
        """Start a node with an empty disk if it does not exist, and have the leader add it."""
        if member not in self.nodes:
            self.nodes[member] = ScriptedNode(member, DiskImage())
            self.cuts |= {frozenset((member, other)) for other in self.isolated}
            self._boot(member, Configuration())
        node = self.nodes[leader]
        if node.running:
            node.core.add(Member(node_id=member))
            self.settle(leader)
