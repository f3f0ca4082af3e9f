"""Heartbeats, which renew leader leases and spread routes, cluster time and the ring version.

Each pair of nodes exchanges one heartbeat per interval, however many partitions they lead.

A follower that renews a lease votes for no other node for `lease_ms` on its own monotonic clock.
The leader measures the lease from when it sent the heartbeat, and stops slightly earlier. Without a
lease, it neither delivers nor accepts messages. A successor can therefore be elected only after the
old leader has stopped serving.

Contacting a majority for every delivery would allow faster failovers, but deliveries are frequent
and failovers are rare. The time to replace a leader depends on how it failed:

* A silent leader is replaced after the election timeout, which is longer than a lease.
* A leader that has disconnected is replaced when its lease ends.
* A leader that has restarted is replaced immediately.

A restarted follower waits for one lease period unless the old leader reports that it no longer
leads. To avoid that wait after a power failure, a node connects back to a restarted peer
immediately, sends it a heartbeat, and resends its election requests on the new link.
"""

from message_queue.core.messages import (
    EpochRecord,
    Heartbeat,
    HeartbeatReply,
    ReplicaStatus,
    RingUpdate,
    leader_of,
)
from message_queue.core.replication.replica import Replica
from message_queue.core.replication.step import Peer, Step

RING_RESEND_ROUNDS = 5
"""How often, in heartbeat rounds, the ring is sent to a peer that is silent or outdated.

A peer that does not know this node sends it no heartbeats, so it cannot reveal its ring version.
"""


class Heartbeats:
    """The sending and receiving sides of the heartbeat exchange."""

    def __init__(self, step: Step, replicas: dict[int, Replica]) -> None:
        self._step = step
        self._replicas = replicas
        self._due_ms = 0
        """When the next round is due. 0 means at the next tick."""
        self.routes: dict[int, tuple[int, int]] = {}
        """The routing table, which determines where requests are forwarded.

        It maps a partition to the epoch of its last announced leader and the time of that
        announcement.
        """

    def tick(self) -> None:
        """Send a round of heartbeats if one is due."""
        now_ms, interval_ms = self._step.now_ms, self._step.config.heartbeat_ms
        if now_ms >= self._due_ms:
            self._due_ms = now_ms - now_ms % interval_ms + interval_ms  # As the node's ticks do.
            self.send(tuple(self._step.peers))

    def send_soon(self) -> None:
        """Make the next tick send a round, because there is a change to announce."""
        self._due_ms = 0

    # Sending

    def send(self, nodes: tuple[int, ...]) -> None:
        """Send one round of heartbeats to `nodes`.

        This is also called immediately for a peer that has just connected. The leases that it
        granted to an earlier incarnation of this node end when it receives the heartbeat.
        """
        step = self._step
        leading: list[tuple[int, int]] = []
        campaigning: list[tuple[int, int]] = []
        not_in_place: list[int] = []
        for partition, replica in self._replicas.items():
            leadership, election = replica.leadership, replica.election
            if leadership is not None:
                leading.append((partition, leadership.epoch))
                assigned = step.placement.preference[partition]
                if not leadership.in_place or set(leadership.quorum.replicas) != set(assigned):
                    not_in_place.append(partition)
            elif election is not None and election.epoch:
                # A candidate must keep the leases that came with its votes alive.
                (leading if election.elected else campaigning).append((partition, election.epoch))
                if election.elected:
                    not_in_place.append(partition)
        leads, candidacies, moving = tuple(leading), tuple(campaigning), tuple(not_in_place)
        version = step.placement.ring.version
        self._record_in_place(leads, moving, version)
        step.beat += 1
        relays = self._responsive_routes()
        for node in nodes:
            peer = step.peers[node]
            heartbeat = Heartbeat(
                step.beat,
                peer.incarnation,
                step.clock.ms,
                leads,
                candidacies,
                version,
                moving,
                step.clock.uncapped_ms,
                tuple([partition for partition, leader in relays if leader != node]),
                disk=step.disk,
            )
            peer.record_heartbeat(step.beat, leads + candidacies, step.now_ms)
            step.send(node, heartbeat)
            has_ring = peer.ring >= version and step.seen_within(
                node, step.config.election_timeout_ms
            )
            if version > 1 and not has_ring and step.beat % RING_RESEND_ROUNDS == 0:
                step.send(node, RingUpdate(step.placement.ring))

    def _responsive_routes(self) -> list[tuple[int, int]]:
        """Return (partition, leader) for each route whose leader has just been in contact."""
        step = self._step
        now_ms, within_ms = step.now_ms, step.config.lease_ms
        responsive = {
            node for node, peer in step.peers.items() if peer.has_replied(now_ms, within_ms)
        }
        return [
            (partition, leader)
            for partition, (epoch, seen_ms) in self.routes.items()
            if now_ms - seen_ms <= within_ms and (leader := leader_of(epoch)) in responsive
        ]

    def _record_in_place(
        self, leads: tuple[tuple[int, int], ...], moving: tuple[int, ...], version: int
    ) -> None:
        """Record which of a leader's partitions are on the replicas that the ring assigns.

        A partition stays in place until the next ring version, even if its leader changes.
        """
        placement = self._step.placement
        if version != placement.ring.version:
            return
        for partition, _ in leads:
            if partition not in moving and placement.in_place.get(partition) != version:
                placement.in_place[partition] = version
                if partition in placement.moved:
                    moved_count, total = placement.progress()
                    self._step.emit("ring_moved", partition, version, f"{moved_count}/{total}")

    def _sync_clock_and_ring(self, sender: int, message: Heartbeat | HeartbeatReply) -> None:
        """Record a peer's cluster time, and send it the ring if its version is older."""
        step = self._step
        step.clock.observe(message.cluster_ms)
        step.peers[sender].uncapped_ms = message.uncapped_ms or message.cluster_ms
        if 0 < message.ring < step.placement.ring.version:
            step.send(sender, RingUpdate(step.placement.ring))

    # The follower's side

    def on_heartbeat(self, sender: int, message: Heartbeat) -> None:
        """Renew the sender's leases where possible, and reply with those that are refused."""
        step, peer = self._step, self._step.peers[sender]
        if message.beat <= peer.beat:
            return
        self._update_peer(peer, sender, message)
        refused: list[tuple[int, int, int]] = []
        for partition, epoch in message.leads:
            known_epoch, seen_ms = self.routes.get(partition, (0, 0))
            if known_epoch <= epoch or step.now_ms - seen_ms > step.config.election_timeout_ms:
                self.routes[partition] = (epoch, step.now_ms)
            replica = self._replicas.get(partition)
            if replica is None:
                continue
            replica.seen_epoch = max(replica.seen_epoch, epoch)
            # The reply renews every lease that it does not list. A deposed leader may still contact
            # a former replica. That replica must refuse explicitly, or it would count toward the
            # leader's majority.
            if not self._is_participant(replica, epoch) or not self._renew(
                replica, epoch, message.beat
            ):
                refused.append((partition, epoch, replica.state.current_epoch))
        for partition, epoch in message.candidacies:
            replica = self._replicas.get(partition)
            # A candidate's lease starts with the vote, so renew it only if this node voted.
            if replica is not None and (
                replica.lease_epoch != epoch or not self._renew(replica, epoch, message.beat)
            ):
                refused.append((partition, epoch, replica.state.current_epoch))
        # End the leases that the sender no longer claims. Only a heartbeat that was sent after this
        # node started is recent enough to prove that the sender has stepped down.
        if peer.knows_my_incarnation:
            claimed = dict(message.leads + message.candidacies)
            for partition, replica in self._replicas.items():
                epoch = replica.lease_epoch
                if epoch and leader_of(epoch) == sender and claimed.get(partition) != epoch:
                    replica.on_leader_stepped_down(message.beat)
        reply = HeartbeatReply(
            message.beat,
            peer.incarnation,
            step.clock.ms,
            tuple(refused),
            step.placement.ring.version,
            step.clock.uncapped_ms,
        )
        step.send(sender, reply)
        for partition, _ in message.leads:
            if partition in self._replicas:
                self._replicas[partition].abandon_old_epochs()

    def _update_peer(self, peer: Peer, sender: int, message: Heartbeat) -> None:
        """Record what a heartbeat reveals about its sender and the sender's view of this node.

        An incarnation is a number that increases each time a node starts.
        """
        step, config = self._step, self._step.config
        peer.beat = message.beat
        peer.knows_my_incarnation = message.peer_incarnation == config.incarnation
        if config.fresh and 0 < message.peer_incarnation < config.incarnation:
            self._record_disk_loss()
        if message.peer_incarnation > config.incarnation and not peer.ignores_me:
            # Incarnations derive from both the disk and the wall clock, so this happens only if the
            # disk was lost and the clock also went back.
            peer.ignores_me = True
            detail = (
                f"node {sender} knows a later incarnation of this node: correct the clock and "
                "restart"
            )
            step.emit("outlived", 0, message.peer_incarnation, detail)
        peer.ring = message.ring
        peer.relays, peer.disk = message.relays, message.disk
        self._sync_clock_and_ring(sender, message)
        self._record_in_place(message.leads, message.moving, message.ring)

    def _record_disk_loss(self) -> None:
        """Mark empty partitions as lost, because a peer knows an earlier incarnation."""
        step = self._step
        for partition, replica in self._replicas.items():
            state = replica.state
            if state.status is ReplicaStatus.EMPTY:
                epoch, ring = state.current_epoch, step.placement.ring.version
                step.persist(EpochRecord(partition, epoch, ring, True), state)
                step.emit("disk_lost", partition, epoch)

    def _is_participant(self, replica: Replica, epoch: int) -> bool:
        """Return whether this node is a replica of the partition, or is about to become one."""
        state = replica.state
        return (
            state.status is ReplicaStatus.VOTER and state.sealed == epoch
        ) or self._step.me in self._step.placement.quorum(state).nodes

    def _renew(self, replica: Replica, epoch: int, beat: int) -> bool:
        """Renew the lease of an epoch's leader. Return False if the renewal must be refused."""
        step, state = self._step, replica.state
        if epoch < state.current_epoch:
            return False
        replica.reset_election_timer()
        if epoch > state.current_epoch:
            # The leader was elected without this node. Its epoch must be durable before a lease is
            # granted, so only a later heartbeat can be confirmed.
            ring = step.placement.ring.version
            replica.persist_epoch(EpochRecord(state.partition, epoch, ring, True))
            return False
        if replica.epoch_batch > step.durable_batch:
            return False
        if state.status is not ReplicaStatus.VOTER and replica.unanimous_vote_epoch != epoch:
            return False
        replica.grant_lease(epoch, beat)
        return True

    # The leader's side

    def on_reply(self, sender: int, message: HeartbeatReply) -> None:
        """Extend the leases that a peer renewed, measured from when the heartbeat was sent."""
        step, peer = self._step, self._step.peers[sender]
        self._sync_clock_and_ring(sender, message)
        pending = peer.pending_heartbeats.pop(message.beat, None)
        if message.peer_incarnation != step.config.incarnation:
            return
        peer.last_reply_ms = step.now_ms
        if pending is None:
            return
        sent_ms, claimed = pending
        step.latency.on_round_trip(sender, step.now_ms - sent_ms)
        refused = {partition: current_epoch for partition, _, current_epoch in message.refused}
        for partition, epoch in claimed:
            leadership = self._replicas[partition].leadership
            if leadership is None or leadership.epoch != epoch:
                continue
            follower = leadership.followers.get(sender)
            if follower is None:
                continue
            if partition in refused:
                leadership.on_refusal(sender, refused[partition])
            else:
                follower.renewed_ms = max(follower.renewed_ms, sent_ms)
                leadership.update_lease()
