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

from collections.abc import Callable, Mapping

import msgspec
from msgspec import Struct

from message_queue.core.messages import (
    RING_PARTITION,
    Member,
    Membership,
    Release,
    ReleaseRequest,
    ReplicaStatus,
    RingUpdate,
    leader_of,
    plausible_ring,
)
from message_queue.core.placement.membership import (
    Declined,
    admit,
    changing,
    departed,
    dismiss,
    finish,
    named,
    nodes,
)
from message_queue.core.replication.leader import Leadership
from message_queue.core.replication.replica import Replica
from message_queue.core.replication.step import Effects, NotLeader, Peer, SetDraft, Step

LEARNING_AT_ONCE = 4
"""Partitions of one leader that are copied at the same time."""
NEARLY = 512
"""A learner that lacks no more records than this is as good as there: the seal brings the rest."""
RELEASE_MS = 1_000
TRANSFERS_AT_ONCE = 8
RING_KEY = "ring"
_decoder = msgspec.msgpack.Decoder(Membership)
_encoder = msgspec.msgpack.Encoder()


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
        self.pending: tuple[int, int, Membership] | None = None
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
        if self.pending is not None:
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
            self.pending = (leadership.epoch, seq, ring)

    # -- what becomes of it ----------------------------------------------------------------------

    def tick(self) -> None:
        """This node may act for the ring's partition: ends a change that is done."""
        placement = self._step.placement
        version = placement.ring.version
        if (
            self.pending is None
            and changing(placement.ring)
            and all(placement.in_place.get(p) == version for p in placement.preference)
        ):
            self._propose(finish(placement.ring))

    def after(self, fx: Effects) -> None:
        """Looks at what a step did to the ring's partition."""
        for done in fx.committed:
            if done.partition == RING_PARTITION and self.pending is not None:
                epoch, seq, ring = self.pending
                if epoch == done.epoch and seq <= done.upto:
                    self.pending = None
                    self.adopt(ring)
        if any(lost.partition == RING_PARTITION for lost in fx.lost):
            self.pending = None
        if any(gained.partition == RING_PARTITION for gained in fx.gained):
            self.pending = None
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
