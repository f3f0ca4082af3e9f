"""Membership: who decides about a partition, where the ring wants it, and how it gets there.

Two questions are kept apart. *Where shall a partition be?* says the ring, a versioned configuration
(`ReplicaPlacement`). *Who may decide about it?* says the partition's own latest seal, which names
its replicas (`Quorum`). So safety never depends on who knows which ring.

```
 leader: learners copy ──▶ they are up to date ──▶ transfer (a planned one: nothing in flight,
          in the background                       leases passed on) to the best of the new replicas
                                                            │
 successor: pre-vote, vote, seal with (new, before) ◀───────┘
            a majority of the old ones sealed, of the new ones too ──▶ serve, ``LeaveJoint``
            asked by one that is no replica any more ──▶ ``Release``: it drops what it holds
```

The leader of a partition is the only one who begins this. If it dies, or the successor does, the
next leader is elected by whomever the latest seal names, and begins again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from message_queue.core.messages import (
    RING_PARTITION,
    Member,
    Membership,
    Release,
    ReleaseRequest,
    ReplicaStatus,
    RingUpdate,
    leader_of,
)
from message_queue.core.placement.membership import (
    Declined,
    admit,
    before,
    changing,
    departed,
    dismiss,
    finish,
    named,
    nodes,
)
from message_queue.core.replication.effects import (
    Effects,
    NotLeader,
    ReplicationConfig,
    SetDraft,
    Step,
)
from message_queue.core.replication.heartbeats import Peer
from message_queue.core.replication.state import PartitionState
from message_queue.core.replication.validation import plausible_ring

if TYPE_CHECKING:
    from message_queue.core.replication.leader import Leadership
    from message_queue.core.replication.replica import Replica

LEARNING_AT_ONCE = 4
"""Partitions of one leader that are copied at the same time."""
NEARLY = 512
"""A learner that lacks no more records than this is as good as there: the seal brings the rest."""
RELEASE_MS = 1_000
TRANSFERS_AT_ONCE = 8
RING_KEY = "ring"
_decoder = msgspec.msgpack.Decoder(Membership)
_encoder = msgspec.msgpack.Encoder()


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
            found = sorted([marks[n] for n in self.replicas], reverse=True)
            return found[len(found) // 2]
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


class Rebalancing:
    """Takes what this node leads to where the ring wants it: leadership to the best replica that is
    back, and partitions to other replicas, a few at a time."""

    def __init__(self, step: Step, replicas: dict[int, Replica]) -> None:
        self._step = step
        self._replicas = replicas
        self._leaders_due_ms = step.now_ms + step.config.prefer_ms
        self._release_due_ms = 0

    def tick(self, routes: dict[int, tuple[int, int]]) -> None:
        """``routes``: who leads what, as heard in heartbeats (partition -> epoch, when)."""
        step = self._step
        due = step.now_ms >= self._leaders_due_ms
        if due:
            self._leaders_due_ms = step.now_ms + step.config.patience_ms // 2
        if step.leaving:
            return
        if due:
            self._give_back()
        self._move()
        if step.now_ms >= self._release_due_ms:
            self._release_due_ms = step.now_ms + RELEASE_MS
            self._ask_for_release(routes)

    def _give_back(self) -> None:
        """Hands partitions to better placed replicas that are back and up to date."""
        step, given = self._step, 0
        for replica in self._replicas.values():
            leadership = replica.leadership
            if leadership is None or not leadership.serving or leadership.transfer_to is not None:
                continue
            replicas = step.placement.ranked(replica.partition, leadership.quorum.replicas)
            for node in replicas[: replicas.index(step.me)]:
                follower = leadership.followers[node]
                if (
                    step.is_up(node)
                    and step.now_ms - step.peers[node].alive_since_ms >= step.config.prefer_ms
                    and follower.match >= leadership.committed
                ):
                    replica.transfer(node)
                    given += 1
                    break
            if given >= TRANSFERS_AT_ONCE:
                return

    def _move(self) -> None:
        learning = 0
        for replica in self._replicas.values():
            leadership = replica.leadership
            if leadership is None or not leadership.in_place or leadership.transfer_to is not None:
                continue
            target = self._step.placement.preference[replica.partition]
            present = leadership.quorum.replicas
            if set(target) == set(present):
                if len(leadership.followers) >= len(present):
                    leadership.learn(())
                continue
            learners = [node for node in target if node not in present]
            if not all(self._step.is_up(node) for node in learners):
                continue
            if learning >= LEARNING_AT_ONCE and leadership.followers.keys().isdisjoint(learners):
                continue
            learning += 1
            leadership.learn(learners)
            self._hand_over(replica, leadership, target)

    def _hand_over(self, replica: Replica, leadership: Leadership, target: tuple[int, ...]) -> None:
        """If a majority of the new replicas, and each new one, has (nearly) everything: to the best
        of them."""
        step, followers = self._step, leadership.followers
        near = max(leadership.committed - NEARLY, 0)
        there = [
            node
            for node in target
            if node == step.me
            or (node in followers and followers[node].match >= near and step.is_up(node))
        ]
        learned = all(node in there for node in target if node not in leadership.quorum.replicas)
        if learned and len(there) > len(target) // 2:
            step.note("moving", replica.partition, leadership.epoch, f"to {target}")
            replica.transfer(there[0], target)

    def _ask_for_release(self, routes: dict[int, tuple[int, int]]) -> None:
        """Asks leaders whether what is held here and wanted elsewhere is still needed."""
        step = self._step
        for partition, replica in self._replicas.items():
            if (
                replica.leadership is None
                and replica.election is None
                and step.me not in step.placement.preference[partition]
                and replica.state.status is ReplicaStatus.VOTER
                and partition in routes
            ):
                leader = leader_of(routes[partition][0])
                if leader in step.peers:
                    step.send(leader, ReleaseRequest(partition, replica.state.sealed))

    def release(self, replica: Replica, sender: int) -> None:
        """A node asks whether it is needed. Not if the present replicas decide alone, and the ring
        does not want it either."""
        leadership, placement = replica.leadership, self._step.placement
        partition = replica.partition
        if (
            leadership is not None
            and leadership.in_place
            and leadership.transfer_to is None
            and sender not in leadership.followers
            and sender not in placement.preference[partition]
        ):
            version, replicas = placement.ring.version, leadership.quorum.replicas
            self._step.send(sender, Release(partition, leadership.epoch, version, replicas))


class Join(Struct, frozen=True):
    """Make that address a member. ``id``: if the node itself asks."""

    addr: str
    id: str = ""


class Leave(Struct, frozen=True):
    """Make that member hand over all it has, and be none."""

    addr: str


class Changed(Struct, frozen=True):
    """The ring is (or, when that version is in force, will be) as asked."""

    version: int
    effects: Effects


ChangeOutcome = Changed | Declined | NotLeader


class RingChanges:
    """The ring's own partition: its leader takes changes in, one at a time, and ends them.

    ``RING_PARTITION`` is replicated on all members like any partition, so a change is committed by
    a majority of the members before it, and survives what messages survive. Everybody else hears of
    a committed ring by gossip: heartbeats carry its version, and who knows a later one sends it.

    Invariant: ``placement.ring`` is committed, and its version only grows.
    """

    def __init__(
        self,
        step: Step,
        replicas: dict[int, Replica],
        leader: Callable[[int], int | None],
    ) -> None:
        """``leader``: partition -> the node that leads it, as known here."""
        self._step = step
        self._replicas = replicas
        self._leader = leader
        self._pending: tuple[int, int, Membership] | None = None
        """(epoch, seq, ring) proposed and not committed."""

    # -- what clients ask ------------------------------------------------------------------------

    def change(self, asked: Join | Leave, heard: Mapping[int, Member]) -> Declined | Membership:
        """The ring that was asked for; the present one if it is so already. Proposed, not yet
        committed. The caller checked that this node leads the ring's partition. ``heard``: nodes as
        they announce themselves."""
        step, placement = self._step, self._step.placement
        ring = named(placement.ring, heard)
        if isinstance(asked, Join):
            wanted = admit(ring, asked.addr, asked.id)
        else:
            wanted = dismiss(ring, asked.addr)
        if isinstance(wanted, Declined) or wanted is ring:
            return wanted
        if self._pending is not None:
            return Declined(409, "Another ring change is in progress")
        if not changing(ring):
            if any(self._leader(partition) is None for partition in placement.preference):
                return Declined(503, "Not every partition has an owner")
            up = [n for n, _ in wanted.members if n == step.me or step.is_up(n)]
            if wanted.leaving is not None and not placement.viable(wanted, up):
                return Declined(409, "Too few of the remaining nodes are up")
        self._propose(wanted)
        return wanted

    def _propose(self, ring: Membership) -> None:
        leadership = self._replicas[RING_PARTITION].leadership
        if leadership is not None:
            seq = leadership.propose((SetDraft(RING_KEY, _encoder.encode(ring)),))
            self._pending = (leadership.epoch, seq, ring)

    # -- what becomes of it ----------------------------------------------------------------------

    def tick(self) -> None:
        """This node may act for the ring's partition: ends a change that is done."""
        placement = self._step.placement
        version = placement.ring.version
        if (
            self._pending is None
            and changing(placement.ring)
            and all(placement.in_place.get(p) == version for p in placement.preference)
        ):
            self._propose(finish(placement.ring))

    def after(self, fx: Effects) -> None:
        """Looks at what a step did to the ring's partition."""
        for done in fx.committed:
            if done.partition == RING_PARTITION and self._pending is not None:
                epoch, seq, ring = self._pending
                if epoch == done.epoch and seq <= done.upto:
                    self._pending = None
                    self.adopt(ring)
        if any(lost.partition == RING_PARTITION for lost in fx.lost):
            self._pending = None
        if any(gained.partition == RING_PARTITION for gained in fx.gained):
            self._pending = None
            # What a leader begins with is on a majority: it is committed.
            stored = self._replicas[RING_PARTITION].state.records.settings.get(RING_KEY)
            if stored is not None and stored.value:
                self._restore(stored.value)

    def _restore(self, stored: bytes) -> None:
        """A ring that came with somebody's seal: believed if it can be one."""
        try:
            ring = _decoder.decode(stored)
        except msgspec.MsgspecError as e:
            self._step.note("implausible", RING_PARTITION, 0, f"stored ring: {e}")
            return
        if plausible_ring(ring):
            self.adopt(ring)
        else:
            self._step.note("implausible", RING_PARTITION, ring.version, "stored ring")

    def adopt(self, ring: Membership) -> None:
        """A committed ring, from wherever."""
        step, placement, peers = self._step, self._step.placement, self._step.peers
        if ring.version <= placement.ring.version:
            return
        everybody = nodes(ring)
        for node in [n for n in peers if n not in everybody]:
            step.send(node, RingUpdate(ring))  # its last word: it has left
            del peers[node]
        for node in everybody:
            if node != step.me and node not in peers:
                peers[node] = Peer()
        placement.adopt(ring)
        step.fx.ring = ring
        if changing(ring):
            kind = "joins" if ring.joining is not None else "leaves"
            position = ring.joining if ring.leaving is None else ring.leaving[0]
            detail = f"node {position} {kind}, {len(placement.moved)} partitions move"
            step.note("ring_change_started", RING_PARTITION, ring.version, detail)
        else:
            step.note("ring_change_finished", RING_PARTITION, ring.version)
        if departed(ring, step.me):
            step.leaving = True
            step.note("departed", RING_PARTITION, ring.version)
