"""What every role works with: quorums, the ring in force, the peers, and the step under way."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping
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
)
from message_queue.core.replication.clock import ClusterClock
from message_queue.core.replication.effects import (
    Effects,
    Note,
    ReplicationConfig,
)
from message_queue.core.replication.state import PartitionState

WORD: Final = (1 << 64) - 1


BEATS_KEPT = 64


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
            1, config.nodes, 1, 3, tuple((n, Member("")) for n in range(config.nodes)),
            next_position=config.nodes,
        )  # fmt: skip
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
