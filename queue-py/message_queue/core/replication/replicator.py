"""The entry point of the replication core, which dispatches events to a node's replicas.

Apart from the queries, every public method is a step. It takes an event and `now_ms`, updates the
state and returns `Effects`. `now_ms` is the node's monotonic clock in milliseconds, never wall
time. Nothing in this module blocks, reads a clock or uses unseeded randomness.
"""

from collections.abc import Container, Mapping, Sequence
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
    DiskState,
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
    is_valid_message,
    last_seq,
    leader_of,
)
from message_queue.core.operations import ChangeRing
from message_queue.core.placement.membership import ChangeRejected, is_changing, nodes
from message_queue.core.replication.clock import MIN_JUMP_MS, ClusterClock
from message_queue.core.replication.disks import find_blocking_disk
from message_queue.core.replication.heartbeats import Heartbeats
from message_queue.core.replication.membership import (
    ChangeAccepted,
    ChangeOutcome,
    Rebalancer,
    RingCoordinator,
)
from message_queue.core.replication.reachability import Reachability
from message_queue.core.replication.replica import Replica
from message_queue.core.replication.state import PartitionState
from message_queue.core.replication.step import (
    Draft,
    Effects,
    OwnWrite,
    Peer,
    ReadRequest,
    ReplicaPlacement,
    ReplicationConfig,
    Step,
)
from message_queue.core.sequence_sets import Spans, join_spans
from message_queue.vendor.nodekit.invariants import InvariantViolation

CLOCK_RECORD_INTERVAL_MS = 1_000
NO_ANNOUNCEMENTS: Final[Mapping[int, Member]] = MappingProxyType({})


class Replicator:
    """The replication state machine for all partitions of one node."""

    def __init__(
        self,
        config: ReplicationConfig,
        states: dict[int, PartitionState],
        restored_ms: int,
        now_ms: int,
    ) -> None:
        """Restore the core from what storage replayed.

        Args:
            config: The node's identity, ring and timing parameters.
            states: The stored state of each partition. Partitions without records may be omitted.
            restored_ms: The highest stored cluster time, or 0.
            now_ms: The current monotonic time.
        """
        self.config = config
        placement = ReplicaPlacement(config)
        self.peers = {node: Peer() for node in nodes(placement.ring) if node != config.node}
        self._clock = ClusterClock(restored_ms, now_ms, config.downtime_ms)
        self._clock_stored_ms = restored_ms
        self._step = Step(config, placement, self.peers, self._clock, now_ms)
        self.replicas = {
            partition: Replica(self._step, states.setdefault(partition, PartitionState(partition)))
            for partition in placement.preference
        }
        """One replica for every partition, because the ring may assign any of them to this node."""
        self._heartbeats = Heartbeats(self._step, self.replicas)
        self._rebalancer = Rebalancer(self._step, self.replicas)
        self._ring_coordinator = RingCoordinator(self._step, self.replicas, self.leader)
        self.reachability = Reachability(self._step)

    # Queries

    def may_serve(self, partition: int, now_ms: int) -> bool:
        """Return whether this node leads the partition and holds a valid lease from a majority."""
        replica = self.replicas.get(partition)
        leadership = None if replica is None else replica.leadership
        return (
            leadership is not None
            and leadership.serving
            and leadership.transfer_to is None
            and now_ms < leadership.lease_until_ms
        )

    def leader(self, partition: int) -> int | None:
        """Return the position of the partition's known leader, which may be this node, or None."""
        replica = self.replicas.get(partition)
        if replica is not None and replica.leadership is not None:
            return self.config.node if replica.leadership.serving else None
        epoch, seen_ms = self._heartbeats.routes.get(partition, (0, 0))
        if not epoch or self._step.now_ms - seen_ms > self.config.election_timeout_ms:
            return None
        return leader_of(epoch)

    def epoch(self, partition: int) -> int:
        """Return the epoch of the partition's last known leader, or 0."""
        replica = self.replicas.get(partition)
        if replica is not None and replica.leadership is not None:
            return replica.leadership.epoch
        return self._heartbeats.routes.get(partition, (0, 0))[0]

    def is_committed(self, append: Append) -> bool:
        """Return whether this node still leads an append's epoch and has committed the append."""
        leadership = self.replicas[append.partition].leadership
        return (
            leadership is not None
            and leadership.epoch == append.epoch
            and leadership.committed >= last_seq(append.entries[-1])
        )

    def blocking_disk(self, partition: int) -> DiskState | None:
        """Return the state of a disk that keeps a partition from storing new messages, if any."""
        if not self._step.has_impaired_disk:
            return None
        quorum = self._step.placement.quorum(self.replicas[partition].state)
        return find_blocking_disk(self._step, quorum)

    def find_lagging(self) -> list[int]:
        """Return the nodes that are known to lack the seal or a part of one of their partitions."""
        lagging: set[int] = set()
        for replica in self.replicas.values():
            if replica.catch_up is not None:
                lagging.add(self.config.node)
            if (leadership := replica.leadership) is not None:
                lagging.update(
                    node for node, each in leadership.followers.items() if each.match < 0
                )
        return sorted(lagging)

    def leading(self) -> tuple[int, ...]:
        """Return the partitions that this node leads or is a candidate for."""
        return tuple(
            partition
            for partition, replica in self.replicas.items()
            if replica.leadership or replica.election
        )

    def state(self, partition: int) -> PartitionState:
        """Return this node's stored state of a partition. The caller must not modify it."""
        return self.replicas[partition].state

    def nodes(self, partition: int) -> tuple[int, ...]:
        """Return a partition's replicas, with the preferred leader first.

        They come from the local seal if there is one. During a ring change, a node that is not a
        replica uses the ring instead, because its seal may be outdated.
        """
        state, placement = self.replicas[partition].state, self._step.placement
        quorum = placement.quorum(state)
        if state.sealed and (self._step.me in quorum.nodes or not is_changing(placement.ring)):
            return quorum.replicas
        return placement.preference[partition]

    @property
    def ring(self) -> Membership:
        """The latest ring that is known to be committed."""
        return self._step.placement.ring

    @property
    def progress(self) -> tuple[int, int]:
        """The progress of the current ring change, as (partitions moved, total)."""
        return self._step.placement.progress()

    def cluster_ms(self, now_ms: int) -> int:
        """Return the current cluster time (see `clock`)."""
        clock = self._clock
        if now_ms > clock.last_ms:
            clock.advance(now_ms)
        return clock.ms

    # Steps

    def tick(self, now_ms: int, busy: Container[int] = ()) -> Effects:
        """Run all timers.

        Call this about every 50 ms. Its cost does not depend on the stored data. `busy` holds the
        partitions with a long operation in progress, whose planned handovers must wait.
        """
        effects = self._begin(now_ms)
        self._heartbeats.tick()
        self.reachability.tick()
        self._react_to_disks()
        for replica in self.replicas.values():
            replica.tick()
        self._rebalancer.tick(self._heartbeats.routes, busy)
        if self.may_serve(RING_PARTITION, now_ms):
            self._ring_coordinator.tick()
        self._persist_clock()
        return self._end(effects)

    def receive_all(
        self, sender: int, incarnation: int, messages: Sequence[PeerMessage], now_ms: int
    ) -> Effects:
        """Handle all messages of one frame from an authenticated peer.

        `incarnation` is a number that increases each time the sender starts. The step persists one
        batch and sends at most one `AppendReply` per partition. Invalid and outdated messages are
        ignored.
        """
        effects = self._begin(now_ms)
        peer = self.peers.get(sender)
        if peer is None:
            self._receive_from_unknown_node(sender, messages)
            return self._end(effects)
        if incarnation < peer.incarnation:
            return effects
        if incarnation > peer.incarnation:
            self._on_peer_restarted(sender, peer, incarnation)
        if (
            peer.last_seen_ms is None
            or now_ms - peer.last_seen_ms > self.config.election_timeout_ms
        ):
            peer.alive_since_ms = now_ms
        peer.last_seen_ms = now_ms
        replicas = self.replicas
        for message in messages:
            # Under load, almost all messages are appends and replies. Replies need no checks.
            if type(message) is AppendReply and message.partition in replicas:
                replicas[message.partition].on_append_reply(sender, message)
                continue
            if sender not in self.peers:
                break  # One of the messages reported that the sender has left the ring.
            if not is_valid_message(sender, message):
                self._step.emit("implausible", 0, 0, f"{type(message).__name__} from {sender}")
            elif type(message) is Append and message.partition in replicas:
                replicas[message.partition].on_append(sender, message)
            else:
                self._dispatch(sender, message)
        return self._end(effects)

    def on_peer_connected(self, peer: int, now_ms: int) -> Effects:
        """Resend whatever may have been lost while the connection to a peer was down."""
        effects = self._begin(now_ms)
        if peer in self.peers:
            self.reachability.on_peer_connected(peer)
            self._heartbeats.send((peer,))
        for replica in self.replicas.values():
            replica.on_peer_connected(peer)
        return self._end(effects)

    def on_peer_disconnected(self, peer: int, now_ms: int) -> Effects:
        """Schedule elections for the partitions of a peer whose connection broke."""
        effects = self._begin(now_ms)
        self._step.latency.forget_peer(peer)
        self._on_peer_lost(peer)
        return self._end(effects)

    def propose_all(
        self, batches: Sequence[tuple[int, tuple[Draft, ...]]], now_ms: int
    ) -> tuple[list[int], Effects]:
        """Replicate one batch for each of several partitions, in a single step.

        Each batch is atomic. Its drafts get consecutive sequence numbers in the current epoch, and
        a run gets one for each body. The new puts count as held immediately, but must not be
        delivered before they are `Committed`.

        Returns:
            The first sequence number of each batch, and the effects. The number is 0 if this node
            does not serve the partition, in which case the batch had no effect.
        """
        step = self._step
        effects = self._begin(now_ms)
        spare = step.spare if now_ms <= step.spare_until_ms else ()
        firsts: list[int] = []
        for partition, drafts in batches:
            leadership = (
                self.replicas[partition].leadership if self.may_serve(partition, now_ms) else None
            )
            firsts.append(0 if leadership is None else leadership.propose(drafts))
            if spare and leadership is not None and not leadership.can_commit_without(spare):
                spare = ()
        effects.spare = spare
        return firsts, self._end(effects)

    def on_durable(self, batch: int, now_ms: int) -> Effects:
        """Record that batches up to `batch` are synced, and run the deferred actions."""
        effects = self._begin(now_ms)
        if batch > self._step.batch:
            raise InvariantViolation(
                f"a durable batch has been written, but batch {batch} of {self._step.batch} is "
                "reported as durable"
            )
        if batch > self._step.durable_batch:
            self._step.durable_batch = batch
            self._step.latency.on_durable(batch, self._step.now_ms)
        return self._end(effects)

    def on_bodies_read(
        self, read: ReadRequest, found: tuple[Copy, ...], unreadable: Spans, now_ms: int
    ) -> Effects:
        """Send the result of a `ReadRequest` to the peer that needs it.

        `found` holds as many of the requested puts as fit into `max_bytes`, but at least one.
        `unreadable` holds those that failed their checksum, which are withdrawn.
        """
        effects = self._begin(now_ms)
        missing = join_spans(sorted((*read.missing, *unreadable)))
        if found or missing:
            self._step.send(read.to, Copies(read.partition, read.for_epoch, found, missing))
        if unreadable:
            self.replicas[read.partition].withdraw(unreadable)
        return self._end(effects)

    def on_damage(self, partition: int, lost: Spans, now_ms: int) -> Effects:
        """Withdraw records that failed their checksum, so that they are fetched again."""
        effects = self._begin(now_ms)
        if partition in self.replicas:
            self.replicas[partition].withdraw(lost)
        return self._end(effects)

    def withdraw_all(self, now_ms: int) -> Effects:
        """Give up all votes, because the node has confirmed records that its disk lacks."""
        effects = self._begin(now_ms)
        for replica in self.replicas.values():
            replica.withdraw(())
        return self._end(effects)

    def set_unproven(self, partitions: frozenset[int]) -> None:
        """Name the partitions that the running peers cannot restore (see `awaits_proof`)."""
        self._step.unproven = partitions
        for partition in partitions:
            if self.replicas[partition].awaits_proof:
                self.replicas[partition].election = None

    def on_disk_changed(self, disk: DiskState, now_ms: int) -> Effects:
        """Announce a new state of this node's disk, and hand partitions over if it is impaired."""
        effects = self._begin(now_ms)
        self._step.disk = disk
        self._heartbeats.send(tuple(self.peers))
        self._react_to_disks()
        return self._end(effects)

    def share_leases(self, partition: int, leases: bytes) -> Effects:
        """Send the consumer leases to the followers.

        Call this once per heartbeat interval if the leases have changed.
        """
        effects = self._step.effects = Effects()
        replica = self.replicas.get(partition)
        leadership = None if replica is None else replica.leadership
        if leadership is not None and leadership.serving:
            leadership.consumer_leases = leases
            for peer in leadership.followers:
                self._step.send(peer, ConsumerLeases(partition, leadership.epoch, leases))
        return effects

    def on_paused(self, partition: int, leases: bytes | None, now_ms: int) -> Effects:
        """Respond to `Effects.pausing` with the final consumer leases.

        Pass None if they have not changed since the last `share_leases`.
        """
        effects = self._begin(now_ms)
        self.replicas[partition].on_paused(leases)
        return self._end(effects)

    def transfer_all(self, now_ms: int) -> Effects:
        """Start handing over all partitions before shutdown.

        The handover is complete when `leading()` is empty. The caller waits at most 2 seconds for
        that.
        """
        effects = self._begin(now_ms)
        self._step.shutting_down = True
        for replica in self.replicas.values():
            replica.transfer_away()
        return self._end(effects)

    def change_ring(
        self, request: ChangeRing, now_ms: int, announced: Mapping[int, Member] = NO_ANNOUNCEMENTS
    ) -> ChangeOutcome:
        """Propose a join or a leave. Return None if this node does not lead the ring's partition.

        The change takes effect when `ring.version` reaches the version in `ChangeAccepted`. It is
        finished when the ring no longer names a joining or leaving node. `announced` holds the
        addresses and IDs that the nodes have announced.
        """
        if not self.may_serve(RING_PARTITION, now_ms):
            return None
        effects = self._begin(now_ms)
        result = self._ring_coordinator.change(request, announced)
        if isinstance(result, ChangeRejected):
            return result
        return ChangeAccepted(result.version, self._end(effects))

    # Internals

    def _begin(self, now_ms: int) -> Effects:
        """Start a step: advance the clocks and return the step's empty effects."""
        step, clock = self._step, self._clock
        if now_ms > step.now_ms:
            step.now_ms = now_ms
            clock.advance(now_ms)
        if clock.missed_ms > MIN_JUMP_MS:
            others = [peer.uncapped_ms for peer in self.peers.values() if peer.uncapped_ms]
            clock.apply_missed_time(others, (len(self.peers) + 1) // 2 + 1)
        effects = step.effects = Effects()
        return effects

    def _end(self, effects: Effects) -> Effects:
        """Finish a step: run the deferred actions that are due and complete the effects."""
        step = self._step
        if step.deferred and step.deferred[0][0] <= step.durable_batch:
            self._run_deferred()
        if (
            effects.acquired
            or effects.lost
            or (effects.committed and self._ring_coordinator.pending)
        ):
            self._ring_coordinator.on_effects(effects)
        if effects.acquired:
            self._heartbeats.send_soon()  # Peers need the new route for forwarding.
        if self._clock.jumped_ms:
            effects.jumped_ms = self._clock.take_jump()
        return effects

    def _run_deferred(self) -> None:
        """Run the deferred actions whose batches are durable.

        Of several `AppendReply` messages for the same peer and partition, only the last is sent.
        """
        step = self._step
        deferred, send = step.deferred, step.effects.send
        reply_indexes: dict[tuple[int, int], int] = {}
        while deferred and deferred[0][0] <= step.durable_batch:
            item = deferred.popleft()[1]
            if type(item) is OwnWrite:
                self.replicas[item.partition].on_own_write(item.epoch, item.upto)
                continue
            if type(item.message) is AppendReply:
                index = reply_indexes.setdefault((item.to, item.message.partition), len(send))
                if index < len(send):
                    send[index] = item.to, item.message
                    continue
            send.append((item.to, item.message))

    def _react_to_disks(self) -> None:
        step = self._step
        had_impaired_disk = step.has_impaired_disk
        disks = (step.disk, *[peer.disk for peer in self.peers.values()])
        step.has_impaired_disk = max(disks).is_impaired
        if had_impaired_disk or step.has_impaired_disk:
            for replica in self.replicas.values():
                replica.react_to_disks()

    def _persist_clock(self) -> None:
        """Write cluster time to the log once per second while any message is held."""
        if self._clock.ms - self._clock_stored_ms >= CLOCK_RECORD_INTERVAL_MS:
            self._clock_stored_ms = self._clock.ms
            if any(replica.state.held for replica in self.replicas.values()):
                self._step.persist(ClockRecord(self._clock.ms))

    # Peers

    def _receive_from_unknown_node(self, sender: int, messages: Sequence[PeerMessage]) -> None:
        """Accept only ring updates from a node that is not a known peer.

        All known peers may have been replaced while this node was down or before it lost its disk.
        """
        for message in messages:
            if (
                isinstance(message, RingUpdate)
                and is_valid_message(sender, message)
                and sender in nodes(message.ring)
            ):
                self._adopt(message.ring)

    def _adopt(self, ring: Membership) -> None:
        if RING_PARTITION in self.replicas:
            self._ring_coordinator.adopt(ring)

    def _on_peer_lost(self, node: int) -> None:
        for replica in self.replicas.values():
            if replica.lease_epoch and leader_of(replica.lease_epoch) == node:
                replica.on_leader_disconnected()

    def _on_peer_restarted(self, sender: int, peer: Peer, incarnation: int) -> None:
        """Handle a new incarnation of a peer by ending the leases that its previous one held."""
        is_first_contact = peer.incarnation == 0
        peer.reset(incarnation)
        self._heartbeats.send((sender,))
        if is_first_contact:
            return
        for replica in self.replicas.values():
            if replica.lease_epoch and leader_of(replica.lease_epoch) == sender:
                replica.lease_until_ms = 0
        self._on_peer_lost(sender)

    def _dispatch(self, sender: int, message: PeerMessage) -> None:
        if type(message) is Heartbeat:
            old_disk = self.peers[sender].disk
            self._heartbeats.on_heartbeat(sender, message)
            if message.disk is not old_disk:
                self._react_to_disks()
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
                replica.on_recovery_request(sender, message)
            case RecoveryReply():
                replica.on_recovery_reply(sender, message)
            case ConsumerLeases(_, epoch, leases):
                replica.on_consumer_leases(epoch, leases)
            case TransferLeadership():
                replica.on_transfer(message)
            case ReleaseRequest():
                self._rebalancer.on_release_request(replica, sender)
            case Release():
                replica.on_release(message)
            case _:
                assert_never(message)
