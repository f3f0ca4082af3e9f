"""Heartbeats, which renew leader leases and spread routes, cluster time and the ring version.

Each pair of nodes exchanges one heartbeat per interval, however many partitions they lead.

A follower that renews a lease votes for no other node for `lease_ms` on its own monotonic clock.
The leader measures the lease from when it sent the heartbeat, and stops slightly earlier. Without a
lease, it neither delivers nor accepts messages. A successor can therefore be elected only after the
old leader has stopped serving.
"""

from __future__ import annotations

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

RING_EVERY = 5
"""How often, in heartbeat rounds, the ring is sent to a peer that is silent or outdated.

A peer that does not know this node sends it no heartbeats, so it cannot reveal its ring version.
"""


class Heartbeats:
    """The sending and receiving sides of the heartbeat exchange."""

    def __init__(self, step: Step, replicas: dict[int, Replica]) -> None:
        self._step = step
        self._replicas = replicas
        self._due_ms = 0
        self.routes: dict[int, tuple[int, int]] = {}
        """Maps a partition to the epoch of its last announced leader and the time of that
        announcement.

        It is used for forwarding.
        """

    def tick(self) -> None:
        """Send a round of heartbeats if one is due."""
        if self._step.now_ms >= self._due_ms:
            self._due_ms = self._step.now_ms + self._step.config.heartbeat_ms
            self.send(tuple(self._step.peers))

    def soon(self) -> None:
        """Make the next tick send a round, because there is a change to announce."""
        self._due_ms = 0

    # -- sending ---------------------------------------------------------------------------------

    def send(self, nodes: tuple[int, ...]) -> None:
        """Send one round of heartbeats to `nodes`.

        This is also called immediately for a peer that has just connected. The leases that it
        granted to an earlier incarnation of this node end when it receives the heartbeat.
        """
        step = self._step
        leading: list[tuple[int, int]] = []
        standing: list[tuple[int, int]] = []
        away: list[int] = []
        for partition, replica in self._replicas.items():
            leadership, election = replica.leadership, replica.election
            if leadership is not None:
                leading.append((partition, leadership.epoch))
                wanted = step.placement.preference[partition]
                if not leadership.in_place or set(leadership.quorum.replicas) != set(wanted):
                    away.append(partition)
            elif election is not None and election.epoch:
                # A candidate must keep the leases that came with its votes alive.
                (leading if election.elected else standing).append((partition, election.epoch))
                if election.elected:
                    away.append(partition)
        leads, stands, moving = tuple(leading), tuple(standing), tuple(away)
        version = step.placement.ring.version
        self._placed(leads, moving, version)
        step.beat += 1
        for node in nodes:
            peer = step.peers[node]
            beat = Heartbeat(
                step.beat,
                peer.incarnation,
                step.clock.ms,
                leads,
                stands,
                version,
                moving,
                step.clock.full_ms,
            )
            peer.sent(step.beat, leads + stands, step.now_ms)
            step.send(node, beat)
            knows = peer.ring >= version and step.heard(node, step.config.patience_ms)
            if version > 1 and not knows and step.beat % RING_EVERY == 0:
                step.send(node, RingUpdate(step.placement.ring))

    def _placed(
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
                    done, total = placement.progress()
                    self._step.note("ring_moved", partition, version, f"{done}/{total}")

    def _tell_ring(self, peer: int, version: int) -> None:
        """Send the ring to a peer whose version is older."""
        ring = self._step.placement.ring
        if 0 < version < ring.version:
            self._step.send(peer, RingUpdate(ring))

    # -- the follower's side ---------------------------------------------------------------------

    def on_heartbeat(self, sender: int, message: Heartbeat) -> None:
        """Renew the sender's leases, except where this node has a higher epoch or is not a replica."""
        step, peer = self._step, self._step.peers[sender]
        if message.beat <= peer.beat:
            return
        self._know(peer, sender, message)
        refused: list[tuple[int, int, int]] = []
        for partition, epoch in message.leads:
            known, heard_ms = self.routes.get(partition, (0, 0))
            if known <= epoch or step.now_ms - heard_ms > step.config.patience_ms:
                self.routes[partition] = (epoch, step.now_ms)
            replica = self._replicas.get(partition)
            if replica is None:
                continue
            replica.seen_epoch = max(replica.seen_epoch, epoch)
            # The reply renews every partition that it does not list. A deposed leader may still
            # contact a former replica, so that replica must refuse explicitly, or it would count
            # toward the leader's majority.
            if not self._concerned(replica, epoch) or not self._renew(replica, epoch, message.beat):
                refused.append((partition, epoch, replica.state.current_epoch))
        for partition, epoch in message.stands:
            replica = self._replicas.get(partition)
            # A candidate's lease starts with the vote, so renew it only if this node voted.
            if replica is not None and (
                replica.lease_epoch != epoch or not self._renew(replica, epoch, message.beat)
            ):
                refused.append((partition, epoch, replica.state.current_epoch))
        if peer.hears_me:
            named = dict(message.leads + message.stands)
            for partition, replica in self._replicas.items():
                epoch = replica.lease_epoch
                if epoch and leader_of(epoch) == sender and named.get(partition) != epoch:
                    replica.leader_stepped_back(message.beat)
        reply = HeartbeatReply(
            message.beat,
            peer.incarnation,
            step.clock.ms,
            tuple(refused),
            step.placement.ring.version,
            step.clock.full_ms,
        )
        step.send(sender, reply)
        for partition, _ in message.leads:
            if partition in self._replicas:
                self._replicas[partition].follow()

    def _know(self, peer: Peer, sender: int, message: Heartbeat) -> None:
        """Record what a heartbeat reveals about its sender and the sender's view of this node."""
        step, config = self._step, self._step.config
        peer.beat = message.beat
        peer.hears_me = message.heard == config.incarnation
        if config.fresh and 0 < message.heard < config.incarnation:
            self._not_a_founder()
        if message.heard > config.incarnation and not peer.outlived:
            # Incarnations derive from both the disk and the wall clock, so this happens only if the
            # disk was lost and the clock also went back.
            peer.outlived = True
            detail = (
                f"node {sender} knows a later incarnation of this node: correct the clock and "
                "restart"
            )
            step.note("outlived", 0, message.heard, detail)
        step.clock.hear(message.cluster_ms)
        peer.full_ms = message.full_ms or message.cluster_ms
        peer.ring = message.ring
        self._tell_ring(sender, message.ring)
        self._placed(message.leads, message.moving, message.ring)

    def _not_a_founder(self) -> None:
        """Mark all empty partitions as lost, because a peer knows an earlier incarnation of this
        node.
        """
        step = self._step
        for partition, replica in self._replicas.items():
            state = replica.state
            if state.status is ReplicaStatus.EMPTY:
                epoch, ring = state.current_epoch, step.placement.ring.version
                step.persist(EpochRecord(partition, epoch, ring, True), state)
                step.note("disk_lost", partition, epoch)

    def _concerned(self, replica: Replica, epoch: int) -> bool:
        """Return whether this node is a replica or a learner of the partition, and may renew
        leases.
        """
        state = replica.state
        return (
            state.status is ReplicaStatus.VOTER and state.sealed == epoch
        ) or self._step.me in self._step.placement.quorum(state).nodes

    def _renew(self, replica: Replica, epoch: int, beat: int) -> bool:
        """Renew the lease of an epoch's leader. Return False if the renewal must be refused."""
        step, state = self._step, replica.state
        if epoch < state.current_epoch:
            return False
        replica.reset_timer()
        if epoch > state.current_epoch:
            # The leader was elected without this node. Its epoch must be durable before a lease is
            # granted, so only a later heartbeat can be confirmed.
            ring = step.placement.ring.version
            step.persist(EpochRecord(state.partition, epoch, ring, True), state)
            replica.epoch_batch = step.batch
            return False
        if replica.epoch_batch > step.durable:
            return False
        if state.status is not ReplicaStatus.VOTER and replica.agreed_epoch != epoch:
            return False
        replica.grant(epoch, beat)
        return True

    # -- the leader's side -----------------------------------------------------------------------

    def on_reply(self, sender: int, message: HeartbeatReply) -> None:
        """Extend the leases that a peer renewed, measured from when the heartbeat was sent."""
        step, peer = self._step, self._step.peers[sender]
        step.clock.hear(message.cluster_ms)
        peer.full_ms = message.full_ms or message.cluster_ms
        self._tell_ring(sender, message.ring)
        sent_ms, named = peer.beats.pop(message.beat, (0, ()))
        if message.heard != step.config.incarnation:
            return
        refused = {partition: current_epoch for partition, _, current_epoch in message.refused}
        for partition, epoch in named:
            leadership = self._replicas[partition].leadership
            if leadership is None or leadership.epoch != epoch:
                continue
            follower = leadership.followers.get(sender)
            if follower is None:
                continue
            if partition in refused:
                leadership.refused(sender, refused[partition])
            else:
                follower.renewed_ms = max(follower.renewed_ms, sent_ms)
                leadership.renewed()
