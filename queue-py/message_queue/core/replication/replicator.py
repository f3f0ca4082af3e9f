"""All partitions of a node: receives what happens, and hands it to whom it concerns.

Every public method but the questions is a step: it takes what happened and ``now_ms`` (the node's
*monotonic* clock in ms, never wall time), changes the state, and returns ``Effects``. Nothing here
blocks, reads a clock or draws a random number.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Final, assert_never

from message_queue.core.messages import (
    RING_PARTITION,
    Append,
    AppendReply,
    ClockRecord,
    ConsumerLeases,
    Copies,
    Copy,
    Heartbeat,
    HeartbeatReply,
    Member,
    Membership,
    PeerMessage,
    PreVote,
    PreVoteReply,
    Pull,
    RecoveryReply,
    RecoveryRequest,
    Refusal,
    Release,
    ReleaseRequest,
    RequestVote,
    RingUpdate,
    Seal,
    TransferLeadership,
    Vote,
    leader_of,
    plausible,
)
from message_queue.core.placement.membership import Declined, changing, nodes
from message_queue.core.replication.clock import JUMP_MS, ClusterClock
from message_queue.core.replication.heartbeats import Heartbeats
from message_queue.core.replication.membership import (
    Changed,
    ChangeOutcome,
    Join,
    Leave,
    Rebalancing,
    RingChanges,
)
from message_queue.core.replication.replica import Replica
from message_queue.core.replication.state import PartitionState
from message_queue.core.replication.step import (
    Accepted,
    Draft,
    Effects,
    NotLeader,
    OwnWrite,
    Peer,
    Read,
    ReplicaPlacement,
    ReplicationConfig,
    Step,
)
from message_queue.core.sequence_sets import Spans

CLOCK_RECORD_MS = 1_000
NOBODY: Final[Mapping[int, Member]] = MappingProxyType({})


class Replicator:
    """One node's part in all the partitions that it replicates."""

    def __init__(
        self,
        config: ReplicationConfig,
        states: dict[int, PartitionState],
        restored_ms: int,
        now_ms: int,
    ) -> None:
        """``states``: what storage replayed (a partition without records may be left out);
        ``restored_ms``: the highest ``ClockRecord``, 0 if none."""
        self.config = config
        placement = ReplicaPlacement(config)
        self.peers = {node: Peer() for node in nodes(placement.ring) if node != config.node}
        self._clock = ClusterClock(restored_ms, now_ms, config.stopped_ms)
        self._clock_kept_ms = restored_ms
        self._step = Step(config, placement, self.peers, self._clock, now_ms)
        self.replicas = {
            partition: Replica(self._step, states.setdefault(partition, PartitionState(partition)))
            for partition in placement.preference
        }
        """Of all partitions: a node may be asked to replicate any."""
        self._heartbeats = Heartbeats(self._step, self.replicas)
        self._rebalancing = Rebalancing(self._step, self.replicas)
        self._ring_changes = RingChanges(self._step, self.replicas, self.leader)

    # -- questions -------------------------------------------------------------------------------

    def may_serve(self, partition: int, now_ms: int) -> bool:
        """This node leads the partition and a majority renewed its lease: it may deliver messages
        now.
        """
        replica = self.replicas.get(partition)
        leadership = None if replica is None else replica.leadership
        return (
            leadership is not None
            and leadership.serving
            and leadership.transfer_to is None
            and now_ms < leadership.lease_until_ms
        )

    def leader(self, partition: int) -> int | None:
        """The leader's position as known here (possibly this node), or None."""
        replica = self.replicas.get(partition)
        if replica is not None and replica.leadership is not None:
            return self.config.node if replica.leadership.serving else None
        epoch, heard_ms = self._heartbeats.routes.get(partition, (0, 0))
        if not epoch or self._step.now_ms - heard_ms > self.config.patience_ms:
            return None
        return leader_of(epoch)

    def epoch(self, partition: int) -> int:
        """The epoch of the leader as last known here; 0: none yet."""
        replica = self.replicas.get(partition)
        if replica is not None and replica.leadership is not None:
            return replica.leadership.epoch
        return self._heartbeats.routes.get(partition, (0, 0))[0]

    def leading(self) -> tuple[int, ...]:
        """Partitions that this node leads or stands for."""
        return tuple(p for p, r in self.replicas.items() if r.leadership or r.election)

    def state(self, partition: int) -> PartitionState:
        """What this node holds of a partition (``held``, ``settings``, ``checkpoint()``): read
        only.
        """
        return self.replicas[partition].state

    def nodes(self, partition: int) -> tuple[int, ...]:
        """Who replicates a partition, best leader first: what its seal says if it is here, else
        what the ring wants."""
        state, placement = self.replicas[partition].state, self._step.placement
        quorum = placement.quorum(state)
        if state.sealed and (self._step.me in quorum.nodes or not changing(placement.ring)):
            return quorum.replicas
        return placement.preference[partition]

    @property
    def ring(self) -> Membership:
        """The latest that is known to be committed."""
        return self._step.placement.ring

    @property
    def progress(self) -> tuple[int, int]:
        """Of the ring change under way: partitions moved, and to be moved."""
        return self._step.placement.progress()

    def cluster_ms(self, now_ms: int) -> int:
        """Cluster time: never goes back, runs on monotonic clocks, bounded over gaps."""
        clock = self._clock
        if now_ms > clock.last_ms:
            clock.advance(now_ms)
        return clock.ms

    # -- steps -----------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> Effects:
        """Time passes. Call every 50 ms or so; cost is independent of what is stored."""
        fx = self._begin(now_ms)
        self._heartbeats.tick()
        for replica in self.replicas.values():
            replica.tick()
        self._rebalancing.tick(self._heartbeats.routes)
        if self.may_serve(RING_PARTITION, now_ms):
            self._ring_changes.tick()
        self._keep_clock()
        return self._end(fx)

    def receive_all(
        self, sender: int, incarnation: int, messages: Sequence[PeerMessage], now_ms: int
    ) -> Effects:
        """A peer's frame in one step: one batch to persist, one reply a partition. Hostile or
        outdated messages change nothing. The sender is authentic."""
        fx = self._begin(now_ms)
        peer = self.peers.get(sender)
        if peer is None:
            self._from_a_stranger(sender, messages)
            return self._end(fx)
        if incarnation < peer.incarnation:
            return fx
        if incarnation > peer.incarnation:
            self._reborn(sender, peer, incarnation)
        if peer.heard_ms is None or now_ms - peer.heard_ms > self.config.patience_ms:
            peer.alive_since_ms = now_ms
        peer.heard_ms = now_ms
        for message in messages:
            if sender not in self.peers:
                break  # it has left, as one of these said
            if plausible(sender, message):
                self._dispatch(sender, message)
            else:
                self._step.note("implausible", 0, 0, f"{type(message).__name__} from {sender}")
        return self._end(fx)

    def peer_connected(self, peer: int, now_ms: int) -> Effects:
        """This node's link to the peer stands: what was lost meanwhile is sent again."""
        fx = self._begin(now_ms)
        if peer in self.peers:
            self._heartbeats.send((peer,))
        for replica in self.replicas.values():
            replica.connected(peer)
        return self._end(fx)

    def peer_disconnected(self, peer: int, now_ms: int) -> Effects:
        """A connection to or from the peer broke: elect as soon as leases allow."""
        fx = self._begin(now_ms)
        self._leader_gone(peer)
        return self._end(fx)

    def propose(
        self, partition: int, drafts: tuple[Draft, ...], now_ms: int
    ) -> Accepted | NotLeader:
        """Replicates drafts as one atomic batch. Gather what waits per partition and call once per
        loop iteration. Held puts of own proposals count as held at once; deliver them at
        ``Committed``.
        """
        replica = self.replicas.get(partition)
        leadership = None if replica is None else replica.leadership
        if leadership is None or not self.may_serve(partition, now_ms):
            return self._not_leader(partition)
        fx = self._begin(now_ms)
        first = leadership.propose(drafts)
        return Accepted(leadership.epoch, first, self._end(fx))

    def durable(self, batch: int, now_ms: int) -> Effects:
        """Everything persisted up to this batch number is on disk (fsynced)."""
        fx = self._begin(now_ms)
        if batch > self._step.durable:
            self._step.durable = batch
        return self._end(fx)

    def bodies_read(
        self, read: Read, found: tuple[Copy, ...], unreadable: Spans, now_ms: int
    ) -> Effects:
        """Storage's answer to a ``Read``: from the start of ``wanted`` as many puts as fit into
        ``max_bytes`` (at least one), and those on the way that failed their checksum.
        """
        fx = self._begin(now_ms)
        if found or unreadable:
            copies = Copies(read.partition, read.for_epoch, found, unreadable)
            self._step.send(read.to, copies)
        if unreadable:
            self.replicas[read.partition].withdraw(unreadable)
        return self._end(fx)

    def damaged(self, partition: int, lost: Spans, now_ms: int) -> Effects:
        """Storage found records of these LSNs unreadable (checksum). They are withdrawn and fetched
        again.
        """
        fx = self._begin(now_ms)
        if partition in self.replicas:
            self.replicas[partition].withdraw(lost)
        return self._end(fx)

    def share_leases(self, partition: int, leases: bytes) -> Effects:
        """The delivery machine's leases, passed to the other replicas. Call at heartbeat pace, when
        changed.
        """
        fx = self._step.fx = Effects()
        replica = self.replicas.get(partition)
        leadership = None if replica is None else replica.leadership
        if leadership is not None and leadership.serving:
            leadership.leases = leases
            for peer in leadership.followers:
                self._step.send(peer, ConsumerLeases(partition, leadership.epoch, leases))
        return fx

    def paused(self, partition: int, leases: bytes | None, now_ms: int) -> Effects:
        """The answer to ``Effects.pausing``: the leases, None if unchanged since the last
        ``share_leases``."""
        fx = self._begin(now_ms)
        self.replicas[partition].paused(leases)
        return self._end(fx)

    def transfer_all(self, now_ms: int) -> Effects:
        """SIGTERM: hand everything over. Done when ``leading()`` is empty (or 2 s have passed)."""
        fx = self._begin(now_ms)
        self._step.leaving = True
        for replica in self.replicas.values():
            replica.transfer_away()
        return self._end(fx)

    def change_ring(
        self, asked: Join | Leave, now_ms: int, heard: Mapping[int, Member] = NOBODY
    ) -> ChangeOutcome:
        """Take a change of the ring in. It is in force when ``ring.version`` has reached that of
        ``Changed``, and over when it names nobody who joins or leaves. ``heard``: nodes as they
        announced themselves."""
        if not self.may_serve(RING_PARTITION, now_ms):
            return self._not_leader(RING_PARTITION)
        fx = self._begin(now_ms)
        answer = self._ring_changes.change(asked, heard)
        if isinstance(answer, Declined):
            return answer
        return Changed(answer.version, self._end(fx))

    # -- inside a step ---------------------------------------------------------------------------

    def _not_leader(self, partition: int) -> NotLeader:
        leader = self.leader(partition)
        return NotLeader(None if leader == self.config.node else leader)

    def _begin(self, now_ms: int) -> Effects:
        step, clock = self._step, self._clock
        if now_ms > step.now_ms:
            step.now_ms = now_ms
            clock.advance(now_ms)
        if clock.missed_ms > JUMP_MS:
            others = [peer.full_ms for peer in self.peers.values() if peer.full_ms]
            clock.agree(others, (len(self.peers) + 1) // 2 + 1)
        fx = step.fx = Effects()
        return fx

    def _end(self, fx: Effects) -> Effects:
        step = self._step
        if step.waiting and step.waiting[0][0] <= step.durable:
            self._release()
        if fx.gained or fx.lost or (fx.committed and self._ring_changes.pending):
            self._ring_changes.after(fx)
        if fx.gained:
            self._heartbeats.soon()  # others forward to the new leader
        if self._clock.jumped_ms:
            fx.jumped_ms = self._clock.take_jump()
        return fx

    def _release(self) -> None:
        """Does what waited for the disk. Replies about how far a partition is stored are thinned
        out to the last one each."""
        step = self._step
        waiting, send = step.waiting, step.fx.send
        stored: dict[tuple[int, int], int] = {}
        while waiting and waiting[0][0] <= step.durable:
            item = waiting.popleft()[1]
            if type(item) is OwnWrite:
                self.replicas[item.partition].own_durable(item.epoch, item.upto)
                continue
            if type(item.message) is AppendReply:
                at = stored.setdefault((item.to, item.message.partition), len(send))
                if at < len(send):
                    send[at] = item.to, item.message
                    continue
            send.append((item.to, item.message))

    def _keep_clock(self) -> None:
        """Cluster time goes to the log once a second while anything depends on it."""
        if self._clock.ms - self._clock_kept_ms >= CLOCK_RECORD_MS:
            self._clock_kept_ms = self._clock.ms
            if any(replica.state.held for replica in self.replicas.values()):
                self._step.persist(ClockRecord(self._clock.ms))

    # -- peers -----------------------------------------------------------------------------------

    def _from_a_stranger(self, sender: int, messages: Sequence[PeerMessage]) -> None:
        """Only what it says about the ring: all whom this node knew may have been replaced while it
        was away, or before its disk was lost."""
        for message in messages:
            if (
                isinstance(message, RingUpdate)
                and plausible(sender, message)
                and sender in nodes(message.ring)
            ):
                self._adopt(message.ring)

    def _adopt(self, ring: Membership) -> None:
        if RING_PARTITION in self.replicas:
            self._ring_changes.adopt(ring)

    def _leader_gone(self, node: int) -> None:
        for replica in self.replicas.values():
            if replica.lease_epoch and leader_of(replica.lease_epoch) == node:
                replica.leader_gone()

    def _reborn(self, sender: int, peer: Peer, incarnation: int) -> None:
        """The peer restarted. What its earlier life led is free."""
        first = peer.incarnation == 0
        peer.reborn(incarnation)
        self._heartbeats.send((sender,))
        if first:
            return
        for replica in self.replicas.values():
            if replica.lease_epoch and leader_of(replica.lease_epoch) == sender:
                replica.lease_until_ms = 0
        self._leader_gone(sender)

    def _dispatch(self, sender: int, message: PeerMessage) -> None:
        if type(message) is Heartbeat:
            self._heartbeats.on_heartbeat(sender, message)
            return
        if type(message) is HeartbeatReply:
            self._heartbeats.on_reply(sender, message)
            return
        if type(message) is RingUpdate:
            self._adopt(message.ring)
            return
        replica = self.replicas.get(message.partition)
        if replica is None:
            return
        match message:
            case AppendReply():
                replica.on_append_reply(sender, message)
            case Append():
                replica.on_append(sender, message)
            case PreVote():
                replica.on_pre_vote(sender, message)
            case PreVoteReply():
                replica.on_pre_vote_reply(sender, message)
            case RequestVote():
                replica.on_request_vote(sender, message)
            case Vote():
                replica.on_vote(sender, message)
            case Seal():
                replica.on_seal(sender, message)
            case Refusal():
                replica.on_refusal(sender, message)
            case Pull():
                replica.on_pull(sender, message)
            case Copies():
                replica.on_copies(sender, message)
            case RecoveryRequest():
                replica.on_recovery(sender, message)
            case RecoveryReply():
                replica.on_recovery_reply(sender, message)
            case ConsumerLeases(_, epoch, leases):
                replica.on_leases(epoch, leases)
            case TransferLeadership():
                replica.on_transfer(message)
            case ReleaseRequest():
                self._rebalancing.release(replica, sender)
            case Release():
                replica.on_release(message)
            case _:
                assert_never(message)
