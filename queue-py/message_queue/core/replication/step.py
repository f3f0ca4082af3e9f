"""The interface between the replication core and the node: configuration, proposals and effects.

Each call into the core is a step that returns `Effects`. The node must carry them out in this
order:

1. Append `persist` to the log. The log is sequential, so earlier records become durable first. When
   everything up to `batch` is durable, call `Replicator.on_durable(batch)`. One call may cover many
   batches (group commit).
2. Send the messages in `send`. They need not wait for step 1, because none of them depends on a
   record that this step persists. The core holds back replies that do, such as votes, and returns
   them from `on_durable`. Messages to a `spare` peer may be delayed briefly.
3. Fetch the bodies in `reads` from storage and pass them to `Replicator.on_bodies_read`.
4. Handle `committed`, then `lost`, then `acquired`: respond to clients, stop delivery, start
   delivery.
5. For each partition in `pausing`, which is about to be handed over and no longer delivers, pass
   all current consumer leases to `Replicator.on_paused`.
6. If `ring` is set, store the new ring and connect to its members.
7. Remove the LSNs in `forget` from the index. Their disk space may be reclaimed only after a
   checkpoint is durable (see `PartitionState.checkpoint`).

The core is never notified of a failed write or fsync. Storage either retries until the data is
durable or halts the node.

The rest of the module holds what all roles share: `Quorum`, `ReplicaPlacement`, `Peer` and `Step`.
"""

from collections import deque
from collections.abc import Callable, Collection, Mapping
from typing import Final, final

from msgspec import Struct
from msgspec.structs import replace

from message_queue.core.messages import (
    DiskState,
    LogRecord,
    Member,
    Membership,
    PeerMessage,
)
from message_queue.core.placement.membership import (
    before_change,
    is_changing,
    nodes,
    placement,
)
from message_queue.core.replication.clock import ClusterClock
from message_queue.core.replication.latency import Latency
from message_queue.core.replication.state import PartitionState
from message_queue.core.sequence_sets import Spans
from message_queue.vendor.nodekit.invariants import InvariantViolation

NEVER_MS: Final = 1 << 40
UINT64_MASK: Final = (1 << 64) - 1


MAX_PENDING_HEARTBEATS = 64


class ReplicationConfig(Struct, frozen=True):
    """A node's identity, ring and timing parameters.

    `membership` is the last ring that the node knew, and `place` maps a ring to the replicas of
    each partition. Tests that need no ring changes can pass fixed replicas in `preference` instead,
    with the preferred leader first.
    """

    node: int  # This node's position.
    nodes: int  # The size of the cluster. It is used only if `membership` is None.
    incarnation: int  # Nonzero, greater at every start, and durable before the core starts.
    preference: tuple[tuple[int, ...], ...] = ()
    membership: Membership | None = None
    place: Callable[[Membership], dict[int, tuple[int, ...]]] = placement
    fresh: bool = False  # The store was empty at startup: a new node or a lost disk.
    seed: int = 0  # Seeds the election jitter and the partitions' lineages.
    wall_ms: int = 0  # Wall clock at startup, which is the initial time of a new cluster.
    downtime_ms: int = 0  # An estimate of how long this node was stopped.
    heartbeat_ms: int = 200
    lease_ms: int = 600  # After renewing a lease, a follower votes for no other node for this long.
    election_timeout_ms: int = 900  # A silent but connected leader is replaced after this.
    timeout_ms: int = 300  # Unanswered requests are resent after this.
    slowdown: int = 1  # Scales the head starts in elections, which must exceed a round trip.
    prefer_ms: int = 1_500  # A preferred leader must be up this long before it takes over.
    # A new cluster bootstraps when all nodes are up. After this time a majority suffices, which is
    # safe only if no disk is lost before the remaining nodes start.
    majority_bootstrap_ms: int = NEVER_MS
    window_bytes: int = 1 << 20  # Recent entries kept per partition for resending.
    confirms_pause: bool = False  # Whether the node handles `Effects.pausing`.
    copy_bytes: int = 1 << 20  # The size limit of one `Copies` message.

    @property
    def drift_ms(self) -> int:
        """The margin by which a leader ends its lease early, to allow for 10% clock drift."""
        return self.lease_ms // 10


# Proposals


@final
class RunDraft(Struct, frozen=True):
    """Proposed consecutive puts that share a meta, and have no sequence numbers yet."""

    meta: bytes
    bodies: tuple[bytes, ...]


@final
class AckDraft(Struct, frozen=True):
    """A proposal to remove puts permanently. LSNs that are not held are ignored."""

    targets: Spans


class SetDraft(Struct, frozen=True):
    """A proposed setting. An empty value removes the key."""

    key: str
    value: bytes


type Draft = RunDraft | AckDraft | SetDraft


# Effects


class ReadRequest(Struct, frozen=True):
    """A request to read puts from storage for a peer that is copying a partition."""

    to: int
    partition: int
    for_epoch: int
    wanted: Spans
    max_bytes: int
    missing: Spans = ()
    """The other puts that the peer has requested, which this node does not hold."""


class _EpochNotice(Struct, frozen=True):
    """The first fields of each notice about one epoch of a partition."""

    partition: int
    epoch: int


class Committed(_EpochNotice, frozen=True):
    """A notice that records 1 to `upto` of an epoch are durable on a majority.

    The node can now respond to their clients and deliver their messages.
    """

    upto: int


class LeadershipAcquired(_EpochNotice, frozen=True):
    """A notice that this node now leads a partition.

    The node must rebuild the delivery machine from the held puts and settings in `PartitionState`.
    All of them are durable on a majority.

    `leases` is the last `ConsumerLeases` payload received from the previous leader, or empty.
    """

    leases: bytes


class LeadershipLost(_EpochNotice, frozen=True):
    """A notice that this node no longer leads an epoch.

    Uncommitted proposals have an unknown outcome (`"definite": false`). If `clean` is set, no
    proposal was in flight.
    """

    clean: bool


class CoreEvent(Struct, frozen=True):
    """An event that the node reports in its log, on /events or in its metrics."""

    name: str  # For example "takeover_started", "owner_elected" or "sealed".
    partition: int
    epoch: int
    detail: str


class Effects(Struct):
    """The actions that one step requires. The module docstring specifies their order."""

    jumped_ms: int = 0  # Cluster time jumped by this much, so consumer leases must be postponed.
    batch: int = 0  # The number to pass to `Replicator.on_durable`, or 0 if `persist` is empty.
    persist: list[LogRecord] = []
    send: list[tuple[int, PeerMessage]] = []
    spare: Collection[int] = ()  # Peers that the last commit did not need.
    reads: list[ReadRequest] = []
    committed: list[Committed] = []
    lost: list[LeadershipLost] = []
    acquired: list[LeadershipAcquired] = []
    pausing: list[int] = []
    ring: Membership | None = None
    forget: list[tuple[int, Spans]] = []
    events: list[CoreEvent] = []


# State that all roles share


class Quorum(Struct, frozen=True):
    """The replicas that vote in a partition's elections and commits.

    A seal names the replicas. When a partition moves, the seal also names `old_replicas`.
    Elections, lease renewals and commits then need a majority of both sets, until the seal is known
    to be on both majorities (`LeaveJoint`). After that, only the new set votes.

    This rules out two leaders. A candidate that knows only the old set needs a majority of it, so
    it reaches a node that has the new seal and learns that the new set must agree too. This is
    joint consensus (Ongaro and Ousterhout 2014, §6) with seals in place of log entries. The old set
    is sealed as in Stoppable Paxos (Lamport et al. 2008).
    """

    replicas: tuple[int, ...]
    """The current replicas, with the preferred leader first. It is never empty."""
    old_replicas: tuple[int, ...] = ()
    """The previous replicas during a joint quorum, and otherwise empty."""

    @property
    def groups(self) -> tuple[tuple[int, ...], ...]:
        """The replica sets that each need a majority."""
        return (self.replicas, self.old_replicas) if self.old_replicas else (self.replicas,)

    @property
    def nodes(self) -> tuple[int, ...]:
        """All nodes of both sets, with the current replicas first."""
        return self.replicas + tuple(
            node for node in self.old_replicas if node not in self.replicas
        )

    def others(self, me: int) -> tuple[int, ...]:
        """Return all nodes except `me`."""
        return tuple(node for node in self.nodes if node != me)

    def has_majority(self, agreed: Collection[int]) -> bool:
        """Return whether `agreed` contains a majority of each group."""
        return all(sum(node in agreed for node in group) > len(group) // 2 for group in self.groups)

    def is_unanimous(self, agreed: Collection[int]) -> bool:
        """Return whether `agreed` contains every node."""
        return all(node in agreed for node in self.nodes)

    def is_blocked_by(self, refused: Collection[int]) -> bool:
        """Return whether some group cannot reach a majority without the nodes in `refused`."""
        return any(
            len(group) - sum(node in refused for node in group) <= len(group) // 2
            for group in self.groups
        )

    def majority_seq(self, stored_seqs: Mapping[int, int]) -> int:
        """Return the highest seq that a majority of each group has stored.

        `stored_seqs` has the last seq on the disk of each node, or -1. Other nodes than those of
        the groups do not count.
        """
        if not self.old_replicas:
            return sorted(map(stored_seqs.__getitem__, self.replicas))[
                (len(self.replicas) - 1) // 2
            ]
        return min(
            sorted((stored_seqs[node] for node in group), reverse=True)[len(group) // 2]
            for group in self.groups
        )

    @property
    def required_confirmers(self) -> int:
        """The number of replicas that must confirm the epoch before a recovering replica counts.

        That many confirmers overlap with the voters of every past election.
        """
        return len(self.replicas) - len(self.replicas) // 2


class ReplicaPlacement:
    """The current ring and the replicas that it assigns to each partition."""

    def __init__(self, config: ReplicationConfig) -> None:
        self._config = config
        self.ring: Membership
        """The latest ring that is known to be committed. Its version only grows."""
        self.preference: dict[int, tuple[int, ...]]
        """The assigned replicas of each partition, with the preferred leader first."""
        self.moved: frozenset[int]
        """The partitions that the current ring change assigns to different replicas."""
        self.in_place: dict[int, int] = {}
        """For each partition, the ring version under which it has reached its assigned replicas."""
        ring = config.membership or Membership(
            1,
            config.nodes,
            1,
            3,
            tuple((node, Member("")) for node in range(config.nodes)),
            next_position=config.nodes,
        )
        self._initial_placement = self._place(ring)
        # Reconstruct the initial placement. It depends only on the positions, so a placeholder can
        # stand in for initial members that have left.
        founders = {
            position: member for position, member in nodes(ring).items() if position < ring.founders
        }
        if ring.version > 1 and founders:
            placeholder = next(iter(founders.values()))
            all_founders = tuple(
                (position, founders.get(position, placeholder)) for position in range(ring.founders)
            )
            self._initial_placement = self._place(replace(ring, members=all_founders))
        self.adopt(ring)

    def _place(self, ring: Membership) -> dict[int, tuple[int, ...]]:
        config = self._config
        return dict(enumerate(config.preference)) if config.preference else config.place(ring)

    def adopt(self, ring: Membership) -> None:
        """Switch to a new ring and compute which partitions must move."""
        self.ring = ring
        self.preference = self._place(ring)
        self.moved = frozenset()
        if is_changing(ring):
            old_preference = self._place(before_change(ring))
            self.moved = frozenset(
                partition
                for partition, replicas in self.preference.items()
                if set(replicas) != set(old_preference[partition])
            )

    def is_viable(self, ring: Membership, up: Collection[int]) -> bool:
        """Return whether every partition would have a majority of nodes in `up` under `ring`."""
        replica_sets = self._place(ring).values()
        return all(
            sum(node in up for node in replicas) > len(replicas) // 2 for replicas in replica_sets
        )

    def version(self, state: PartitionState) -> int:
        """Return the ring version to use when running for a partition or sealing it.

        This is the latest version that the node knows or has voted under. The two can differ: a
        candidate may lose its disk after it announced a version but before it shared that ring.
        Replicas reject any version below their own, so without this rule no leader could be elected
        to recover the ring.
        """
        return max(self.ring.version, state.ring)

    def quorum(self, state: PartitionState) -> Quorum:
        """Return the quorum of a partition according to this node's latest seal."""
        if not state.sealed:
            return Quorum(self.preference[state.partition])
        return self.sealed_quorum(state.partition, state.replicas, state.old_replicas)

    def sealed_quorum(
        self, partition: int, replicas: tuple[int, ...], old_replicas: tuple[int, ...] = ()
    ) -> Quorum:
        """Return the quorum that a seal names, or the initial quorum if it names none."""
        if not replicas:
            return Quorum(self._initial_placement[partition])
        return Quorum(self.ranked(partition, replicas), old_replicas)

    def ranked(self, partition: int, replicas: tuple[int, ...]) -> tuple[int, ...]:
        """Sort replicas by the ring's preference, with nodes that the ring does not assign last."""
        preferred = self.preference[partition]
        if replicas == preferred:
            return replicas
        rank = {node: index for index, node in enumerate(preferred)}
        return tuple(sorted(replicas, key=lambda node: (rank.get(node, len(rank)), node)))

    def rank(self, state: PartitionState, node: int) -> int:
        """Return a node's index among the replicas, or the number of replicas if it is not one."""
        replicas = self.quorum(state).replicas
        return replicas.index(node) if node in replicas else len(replicas)

    def progress(self) -> tuple[int, int]:
        """Return how many partitions the current ring change has moved, and the total to move."""
        version = self.ring.version
        return sum(self.in_place.get(partition) == version for partition in self.moved), len(
            self.moved
        )


class Peer(Struct, eq=False):
    """This node's knowledge of another node."""

    incarnation: int = 0
    """The peer's current incarnation, or 0 before its first message.

    It only grows. Messages from earlier incarnations are ignored.
    """
    beat: int = 0
    """The round number of the peer's latest heartbeat, or 0. Earlier rounds are ignored."""
    uncapped_ms: int = 0
    """The last `ClusterClock.uncapped_ms` that the peer reported, or 0 if it is unknown."""
    last_seen_ms: int | None = None
    """When the peer's current incarnation last sent any message, or None if it has not."""
    last_reply_ms: int | None = None
    """When the peer last replied to a heartbeat, which proves that both directions work."""
    disk: DiskState = DiskState.HEALTHY
    """The state of the peer's disk, according to its last heartbeat."""
    relays: tuple[int, ...] = ()
    """The partitions for which the peer offered to relay requests in its last heartbeat."""
    alive_since_ms: int = 0
    """Since when the peer has sent messages without a gap longer than an election timeout."""
    knows_my_incarnation: bool = False
    """Whether the peer's last heartbeat named this node's incarnation, which proves that it was
    sent after this node started.
    """
    ring: int = 0
    """The ring version in the peer's last heartbeat, or 0 if it is unknown."""
    ignores_me: bool = False
    """Whether the peer knows a later incarnation of this node and therefore ignores this one.
    """
    pending_heartbeats: dict[int, tuple[int, tuple[tuple[int, int], ...]]] = {}
    """Unanswered heartbeats by round: the send time and the (partition, epoch) pairs."""

    def has_replied(self, now_ms: int, within_ms: int) -> bool:
        """Return whether the peer replied to a heartbeat within the last `within_ms`."""
        return self.last_reply_ms is not None and now_ms - self.last_reply_ms <= within_ms

    def reset(self, incarnation: int) -> None:
        """Forget what the peer reported before it restarted."""
        self.incarnation = incarnation
        self.beat = 0
        self.knows_my_incarnation = False
        self.ring = 0
        self.relays = ()
        self.last_seen_ms = None

    def record_heartbeat(self, beat: int, leases: tuple[tuple[int, int], ...], now_ms: int) -> None:
        """Remember a heartbeat that asks the peer to renew these (partition, epoch) leases."""
        self.pending_heartbeats[beat] = (now_ms, leases)
        if len(self.pending_heartbeats) > MAX_PENDING_HEARTBEATS:
            del self.pending_heartbeats[next(iter(self.pending_heartbeats))]


class DeferredReply(Struct, frozen=True, gc=False):
    """A reply that must wait until the records it refers to are durable."""

    to: int
    message: PeerMessage


@final
class OwnWrite(_EpochNotice, frozen=True):
    """A local write that counts toward a majority once it is durable.

    `upto` is -1 for this node's own vote, 0 for its seal, and otherwise the last sequence number
    written.
    """

    upto: int


class Step:
    """The context of the current step: its time, its effects so far, and the shared state.

    This class enforces the rule that a record is durable before any message refers to it. All
    records passed to `persist` in one step form one batch. `defer` holds an action back until the
    newest batch, and therefore every earlier one, is durable.
    """

    def __init__(
        self,
        config: ReplicationConfig,
        placement: ReplicaPlacement,
        peers: dict[int, Peer],
        clock: ClusterClock,
        now_ms: int,
    ) -> None:
        self.config = config
        self.me = config.node
        self.placement = placement
        self.peers = peers
        """The other nodes of the ring, including one that is leaving, by position."""
        self.clock = clock
        self.latency = Latency(max_round_trip_ms=config.lease_ms)
        self.started_ms = now_ms
        """The monotonic time at which the core was created."""
        self.now_ms = now_ms
        """The monotonic time of the current step. It never decreases."""
        self.effects = Effects()
        """The effects of the current step. Every step starts with a new object."""
        self.batch = 0
        """The number of the newest batch, or 0. Each step that persists records adds 1."""
        self.durable_batch = 0
        """All batches up to this number are durable. It only grows and never exceeds `batch`."""
        self.beat = 0
        """The number of heartbeat rounds sent."""
        self.spare: tuple[int, ...] = ()
        """The followers that the last commit of any partition did not need."""
        self.copying_until_ms = -1
        """Until this time, pages count as arriving, so an unanswered `Pull` is probably queued."""
        self.spare_until_ms = -1
        """Until this time, the node counts as busy, so messages to `spare` may be delayed."""
        self.disk = DiskState.HEALTHY
        """The state of this node's disk."""
        self.has_impaired_disk = False
        """Whether this node or any peer has an impaired disk. It spares the checks otherwise."""
        self.unproven: frozenset[int] = frozenset()
        """The partitions of which the running peers may lack confirmed records."""
        self.shutting_down = False
        """Whether the node is handing over its partitions and must not run in elections."""
        self.deferred: deque[tuple[int, DeferredReply | OwnWrite]] = deque()
        """Deferred actions, each with the batch number that it waits for, in ascending order."""
        self._random_state = config.seed & UINT64_MASK

    def persist(self, record: LogRecord, state: PartitionState | None = None) -> None:
        """Add a record to this step's batch, and apply it to `state` if one is given."""
        effects = self.effects
        if not effects.batch:
            self.batch += 1
            effects.batch = self.batch
            self.latency.on_batch_started(self.batch, self.now_ms)
        effects.persist.append(record)
        if state is not None:
            old_epoch, old_sealed = state.current_epoch, state.sealed
            removed = state.apply(record)
            if state.current_epoch < old_epoch or not (
                old_sealed <= state.sealed <= state.current_epoch
            ):
                raise InvariantViolation(
                    "epochs never fall and a seal never exceeds the current epoch, but partition "
                    f"{state.partition} went from epoch {old_epoch} with seal {old_sealed} to "
                    f"epoch {state.current_epoch} with seal {state.sealed}"
                )
            if removed:
                effects.forget.append((state.partition, removed))

    def send(self, to: int, message: PeerMessage) -> None:
        """Queue a message that does not need to wait for the disk."""
        self.effects.send.append((to, message))

    def defer(self, item: DeferredReply | OwnWrite) -> None:
        """Hold back an action until everything persisted so far is durable."""
        self.deferred.append((self.batch, item))

    def emit(self, name: str, partition: int, epoch: int, detail: str = "") -> None:
        """Report an event for operators."""
        self.effects.events.append(CoreEvent(name, partition, epoch, detail))

    def seen_within(self, node: int, within_ms: int) -> bool:
        """Return whether `node` is a peer that sent a message within the last `within_ms`."""
        peer = self.peers.get(node)
        return (
            peer is not None
            and peer.last_seen_ms is not None
            and self.now_ms - peer.last_seen_ms <= within_ms
        )

    def is_up(self, node: int) -> bool:
        """Return whether a peer sent a message within the last lease period."""
        return self.seen_within(node, self.config.lease_ms)

    def disk_of(self, node: int) -> DiskState:
        """Return the last known state of a node's disk."""
        peer = self.peers.get(node)
        if peer is not None:
            return peer.disk
        return self.disk if node == self.me else DiskState.HEALTHY

    def random_bits(self) -> int:
        """Return 64 random bits from the seeded splitmix64 generator (Steele, Lea, Flood 2014)."""
        self._random_state = (self._random_state + 0x9E3779B97F4A7C15) & UINT64_MASK
        z = self._random_state
        z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & UINT64_MASK
        z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & UINT64_MASK
        return z ^ (z >> 31)

    def random_below(self, limit: int) -> int:
        """Return an approximately uniform random integer from 0 to `limit` - 1."""
        return self.random_bits() % limit
