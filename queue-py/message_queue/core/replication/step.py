"""The boundary of the replication core: what a step is given, and what it asks of the node. The
order of the fields of `Effects` is the contract.

    1. ``persist`` is handed to the log, in order. The log is one sequence: what was handed over
       earlier is durable earlier. When everything up to a ``batch`` is durable,
       ``Replicator.durable(batch)`` is called; one call may cover many batches (group commit).
    2. ``send`` may leave at once, in parallel with 1: no message in it speaks of anything that this
       step persists. Replies that do (a vote, "stored") are kept by the core and come out of
       ``durable``. What goes to a ``spare`` peer may be held back for some milliseconds.
    3. ``reads``: bodies to fetch from storage; they come back by ``Replicator.bodies_read``.
    4. ``committed`` before ``lost`` before ``gained``: first answer, then stop, then start.
    5. ``pausing``: these partitions are about to be handed over, and nothing is delivered any more:
       tell the leases as they stand (``Replicator.paused``), however many they are.
    6. ``ring``: another ring is in force; keep it, and dial whom it names.
    7. ``forget``: these LSNs are dead. The log may drop them from its index at once; they are safe
       to reclaim from disk only after a checkpoint is durable (see ``PartitionState.checkpoint``).

A failed write or fsync ends the node: the core is never told that something was not durable.

Below the boundary is what every role works with: quorums, the ring in force, the peers, and `Step`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping
from typing import Final, final

from msgspec import Struct
from msgspec.structs import replace

from message_queue.core.messages import (
    LogRecord,
    Member,
    Membership,
    PeerMessage,
)
from message_queue.core.placement.membership import (
    before,
    changing,
    nodes,
    placement,
)
from message_queue.core.replication.clock import ClusterClock
from message_queue.core.replication.state import PartitionState
from message_queue.core.sequence_sets import Spans

NEVER_MS: Final = 1 << 40
WORD: Final = (1 << 64) - 1


BEATS_KEPT = 64


class ReplicationConfig(Struct, frozen=True):
    """Where this node stands. ``membership``: the ring as last known here, and ``place`` what it
    means. (With ``preference``, p's replicas, best leader first, there is no ring to change: for
    tests of what does not depend on it.)
    """

    node: int
    nodes: int
    incarnation: int  # strictly greater at every boot, durable before the core starts; never 0
    preference: tuple[tuple[int, ...], ...] = ()
    membership: Membership | None = None
    place: Callable[[Membership], dict[int, tuple[int, ...]]] = placement
    fresh: bool = False  # the store was empty at this start: a new node, or one that lost its disk
    seed: int = 0  # chance: jitter of elections, origins
    wall_ms: int = 0  # the wall clock at start: where cluster time begins in a new cluster
    stopped_ms: int = 0  # for how long this node was stopped, as far as it knows
    heartbeat_ms: int = 200
    lease_ms: int = 600  # a replica that renewed a leader votes for nobody else for this long
    patience_ms: int = 900  # a silent leader without a broken connection is replaced after this
    timeout_ms: int = 300  # what is unanswered for so long is sent again
    slowdown: int = 1  # times the head starts in elections, which must outlast a round trip
    prefer_ms: int = 1_500  # a better leader must be back for this long before it is given its own
    # a new cluster forms when all nodes are there; after this long a majority does, which is safe
    # only if no disk is lost before the others have come
    founding_ms: int = NEVER_MS
    window_bytes: int = 1 << 20  # per partition, kept for replicas that missed something
    pauses: bool = False  # the node answers ``Effects.pausing`` with the leases
    copy_bytes: int = 1 << 20  # one message of copies at most

    @property
    def drift_ms(self) -> int:
        """A leader ends its lease this much before its replicas do: clocks may differ by 10 %."""
        return self.lease_ms // 10


# --- proposals ------------------------------------------------------------------------------------


@final
class PutDraft(Struct, frozen=True):
    """A put without its seq."""

    meta: bytes
    body: bytes


@final
class RunDraft(Struct, frozen=True):
    """Puts that share a meta, one after the other."""

    meta: bytes
    bodies: tuple[bytes, ...]


@final
class AckDraft(Struct, frozen=True):
    """LSNs to be forgotten for ever. LSNs that are not held are passed over."""

    targets: Spans


class SetDraft(Struct, frozen=True):
    """A setting; an empty value removes the key."""

    key: str
    value: bytes


Draft = PutDraft | RunDraft | AckDraft | SetDraft


class Accepted(Struct, frozen=True):
    """The drafts got the seqs from ``first`` on (a run as many as it has bodies) of ``epoch``; they
    are done when ``Committed.upto`` reaches the last.
    """

    epoch: int
    first: int
    effects: Effects


class NotLeader(Struct, frozen=True):
    """Nothing was proposed (definite). ``leader``: where to forward to; None: nobody known now."""

    leader: int | None


# --- effects --------------------------------------------------------------------------------------


class Read(Struct, frozen=True):
    """Fetch these puts for a peer that copies a partition; answer with what is readable."""

    to: int
    partition: int
    for_epoch: int
    wanted: Spans
    max_bytes: int


class Committed(Struct, frozen=True):
    """Records 1..upto of this epoch are durable on a majority: answer their clients, deliver their
    puts.
    """

    partition: int
    epoch: int
    upto: int


class Gained(Struct, frozen=True):
    """This node leads the partition from now on. Everything held by it is durable on a majority.

    Rebuild the delivery machine from ``held`` and ``settings`` (``PartitionState``); ``leases`` are
    the last ``ConsumerLeases`` of the previous leader that got here, or empty.
    """

    partition: int
    epoch: int
    leases: bytes


class Lost(Struct, frozen=True):
    """This node no longer leads the epoch. Proposals not yet committed are of unknown outcome
    (``"definite": false``), except with ``clean``: then none was in flight."""

    partition: int
    epoch: int
    clean: bool


class Note(Struct, frozen=True):
    """Something an operator may want to read: a line in the log, an event on /events, a counter."""

    name: str  # e.g. "takeover_started", "owner_elected", "owner_lost", "sealed", "copied"
    partition: int
    epoch: int
    detail: str


class Effects(Struct):
    """One step's consequences. See the module's docstring for what must precede what."""

    jumped_ms: int = 0  # cluster time jumped ahead: leases granted here go on for as long as ever
    batch: int = 0  # > 0 when ``persist`` is not empty: the number to report to ``durable``
    persist: list[LogRecord] = []
    send: list[tuple[int, PeerMessage]] = []
    spare: Collection[int] = ()  # a majority is there without these
    reads: list[Read] = []
    committed: list[Committed] = []
    lost: list[Lost] = []
    gained: list[Gained] = []
    pausing: list[int] = []
    ring: Membership | None = None
    forget: list[tuple[int, Spans]] = []
    notes: list[Note] = []


# --- inside a step --------------------------------------------------------------------------------


class Quorum(Struct, frozen=True):
    """``replicas`` decide; together with ``before``, while those hand over.

    A seal names the replicas. One that hands over from others names those too: then a majority of
    *both* is needed, to elect, to renew and to commit, until the seal itself is known to be on both
    majorities (``LeaveJoint``). Why two leaders can't be: whoever knows only the old set needs a
    majority of it, meets one that has the new seal, and learns that the new set must agree (joint
    consensus, Ongaro and Ousterhout 2014, §6, with seals for log entries; the sealing of the old
    set is that of Stoppable Paxos, Lamport et al. 2008). The new set therefore decides alone from
    then on.
    """

    replicas: tuple[int, ...]
    before: tuple[int, ...] = ()

    @property
    def groups(self) -> tuple[tuple[int, ...], ...]:
        """Each must agree by majority."""
        return (self.replicas, self.before) if self.before else (self.replicas,)

    @property
    def nodes(self) -> tuple[int, ...]:
        """All of them, the replicas first."""
        return self.replicas + tuple(node for node in self.before if node not in self.replicas)

    def others(self, me: int) -> tuple[int, ...]:
        """All but one."""
        return tuple(node for node in self.nodes if node != me)

    def enough(self, agreed: Collection[int]) -> bool:
        """A majority of each group is among them."""
        return all(sum(n in agreed for n in g) > len(g) // 2 for g in self.groups)

    def everybody(self, agreed: Collection[int]) -> bool:
        return all(node in agreed for node in self.nodes)

    def hopeless(self, refused: Collection[int]) -> bool:
        """Some group can't reach a majority without these."""
        return any(len(g) - sum(n in refused for n in g) <= len(g) // 2 for g in self.groups)

    def reached(self, marks: Mapping[int, int]) -> int:
        """The highest mark that a majority of each group has reached."""
        if not self.before:
            return sorted(map(marks.__getitem__, self.replicas))[(len(self.replicas) - 1) // 2]
        return min(sorted((marks[n] for n in g), reverse=True)[len(g) // 2] for g in self.groups)

    @property
    def witnesses(self) -> int:
        """So many of the replicas that one of them took part in every election so far."""
        return len(self.replicas) - len(self.replicas) // 2


class ReplicaPlacement:
    """The ring in force, and where it wants each partition."""

    def __init__(self, config: ReplicationConfig) -> None:
        self._config = config
        self.ring: Membership
        """The latest that is known to be committed."""
        self.preference: dict[int, tuple[int, ...]]
        """Its replicas for each partition, best leader first."""
        self.moved: frozenset[int]
        """Partitions that the change under way takes to other replicas."""
        self.in_place: dict[int, int] = {}
        """Partition -> the version of the ring for which its leader said that it is in place."""
        first = config.membership or Membership(
            1,
            config.nodes,
            1,
            3,
            tuple((n, Member("")) for n in range(config.nodes)),
            next_position=config.nodes,
        )
        self._founders = self._placed(first)
        founders = {p: member for p, member in nodes(first).items() if p < first.founders}
        if first.version > 1 and founders:
            known = next(iter(founders.values()))
            every = tuple((p, founders.get(p, known)) for p in range(first.founders))
            self._founders = self._placed(replace(first, members=every))
        self.adopt(first)

    def _placed(self, ring: Membership) -> dict[int, tuple[int, ...]]:
        config = self._config
        return dict(enumerate(config.preference)) if config.preference else config.place(ring)

    def adopt(self, ring: Membership) -> None:
        """Another ring is in force: it says where partitions shall go."""
        self.ring = ring
        self.preference = self._placed(ring)
        self.moved = frozenset()
        if changing(ring):
            old = self._placed(before(ring))
            self.moved = frozenset(p for p, n in self.preference.items() if set(n) != set(old[p]))

    def viable(self, ring: Membership, up: Collection[int]) -> bool:
        """With that ring, each partition would have a majority that is up."""
        placed = self._placed(ring).values()
        return all(sum(node in up for node in r) > len(r) // 2 for r in placed)

    def version(self, state: PartitionState) -> int:
        """The version under which this node stands for a partition and seals it: the latest that it
        knows, or has voted under. Who told it of that one may have lost it with its disk before
        telling anybody what is in it; only a leader of the ring's partition can find it again, and
        replicas accept no version below their own."""
        return max(self.ring.version, state.ring)

    def quorum(self, state: PartitionState) -> Quorum:
        """Who decides about a partition, as this node knows from its seal."""
        if not state.sealed:
            return Quorum(self.preference[state.partition])
        return self.named(state.partition, state.replicas, state.before)

    def named(
        self, partition: int, replicas: tuple[int, ...], before: tuple[int, ...] = ()
    ) -> Quorum:
        """Who decides if a seal names these. If it names nobody, it is the founders' own."""
        if not replicas:
            return Quorum(self._founders[partition])
        return Quorum(self.ranked(partition, replicas), before)

    def ranked(self, partition: int, replicas: tuple[int, ...]) -> tuple[int, ...]:
        """Replicas in the ring's order: best leader first, those that it does not want last."""
        wanted = self.preference[partition]
        if replicas == wanted:
            return replicas
        rank = {node: i for i, node in enumerate(wanted)}
        return tuple(sorted(replicas, key=lambda node: (rank.get(node, len(rank)), node)))

    def rank(self, state: PartitionState, node: int) -> int:
        """A node's place among the replicas; beyond the last if it is none."""
        replicas = self.quorum(state).replicas
        return replicas.index(node) if node in replicas else len(replicas)

    def progress(self) -> tuple[int, int]:
        """How many partitions the change under way has moved, and how many it has to."""
        version = self.ring.version
        return sum(self.in_place.get(p) == version for p in self.moved), len(self.moved)


class Peer:
    """Another node, as this one sees it."""

    def __init__(self) -> None:
        self.incarnation = 0
        """Its present life; messages of an earlier one are void."""
        self.beat = 0
        """Its latest heartbeat."""
        self.full_ms = 0
        """Its cluster time, had it never stood still; as it said last."""
        self.heard_ms: int | None = None
        self.alive_since_ms = 0
        self.hears_me = False
        """Its last heartbeat named this life of this node: it was sent after this node's start."""
        self.ring = 0
        """The version of its ring, as its last heartbeat said."""
        self.outlived = False
        """It knows a later life of this node, and does not listen to this one."""
        self.beats: dict[int, tuple[int, tuple[tuple[int, int], ...]]] = {}
        """Own heartbeats on their way to it: when sent, and for which (partition, epoch)."""

    def alive(self, now_ms: int, within_ms: int) -> bool:
        return self.heard_ms is not None and now_ms - self.heard_ms <= within_ms

    def reborn(self, incarnation: int) -> None:
        """It restarted: what it said before says nothing about now."""
        self.incarnation = incarnation
        self.beat = 0
        self.hears_me = False
        self.ring = 0
        self.heard_ms = None

    def sent(self, beat: int, named: tuple[tuple[int, int], ...], now_ms: int) -> None:
        """A heartbeat that names these (partition, epoch) was sent."""
        self.beats[beat] = (now_ms, named)
        if len(self.beats) > BEATS_KEPT:
            del self.beats[next(iter(self.beats))]


class DeferredReply(Struct, frozen=True):
    """A message that speaks of something that may not be durable yet."""

    to: int
    message: PeerMessage


@final
class OwnWrite(Struct, frozen=True):
    """This node's own vote (``upto`` -1), seal (0) or records up to ``upto`` count when they are
    durable."""

    partition: int
    epoch: int
    upto: int


class Step:
    """The step under way: its time, its effects so far, and what every part of the core looks at.

    Here alone is decided what is "durable before told". Everything handed to ``persist`` in a step
    belongs to that step's batch; ``later`` keeps something back until the newest batch, and with it
    all that it may speak of, is durable.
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
        self.clock = clock
        self.born_ms = now_ms
        self.now_ms = now_ms
        self.fx = Effects()
        self.batch = 0
        self.durable = 0
        self.beat = 0
        """Rounds of heartbeats sent."""
        self.leaving = False
        """This node hands over all that it leads, and stands for nothing."""
        self.waiting: deque[tuple[int, DeferredReply | OwnWrite]] = deque()
        """Each with the batch that it waits for."""
        self._chance = config.seed & WORD

    def persist(self, record: LogRecord, state: PartitionState | None = None) -> None:
        """Hands a record to the log, and applies it to the state that replaying it would change."""
        fx = self.fx
        if not fx.batch:
            self.batch += 1
            fx.batch = self.batch
        fx.persist.append(record)
        if state is not None:
            gone = state.apply(record)
            if gone:
                fx.forget.append((state.partition, gone))

    def send(self, to: int, message: PeerMessage) -> None:
        self.fx.send.append((to, message))

    def later(self, item: DeferredReply | OwnWrite) -> None:
        """To be done when all that was persisted so far is durable."""
        self.waiting.append((self.batch, item))

    def note(self, name: str, partition: int, epoch: int, detail: str = "") -> None:
        self.fx.notes.append(Note(name, partition, epoch, detail))

    def heard(self, node: int, within_ms: int) -> bool:
        """Whether anything came from that peer lately."""
        peer = self.peers.get(node)
        return peer is not None and peer.alive(self.now_ms, within_ms)

    def is_up(self, node: int) -> bool:
        return self.heard(node, self.config.lease_ms)

    def word(self) -> int:
        """64 bits of chance: splitmix64 (Steele, Lea, Flood 2014), seeded by the configuration."""
        self._chance = (self._chance + 0x9E3779B97F4A7C15) & WORD
        z = self._chance
        z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & WORD
        z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & WORD
        return z ^ (z >> 31)

    def below(self, limit: int) -> int:
        """By chance, 0..limit-1, evenly enough."""
        return self.word() % limit
