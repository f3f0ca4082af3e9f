"""Heartbeats: leases, routes, cluster time, signs of life. One exchange per pair of nodes, whatever
they lead.

A follower that renewed a leader votes for nobody else for ``lease_ms`` of its own monotonic clock;
the leader counts from when it *sent* the heartbeat, and stops a little earlier. Without the lease
it hands nothing out and takes nothing in: its successor cannot exist before that.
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
"""Beats. A peer that does not know this node can't ask for the ring, and is not heard."""


class Heartbeats:
    """Both sides of the exchange."""

    def __init__(self, step: Step, replicas: dict[int, Replica]) -> None:
        self._step = step
        self._replicas = replicas
        self._due_ms = 0
        self.routes: dict[int, tuple[int, int]] = {}
        """Partition -> (epoch, when heard) of the node that says it leads it, for forwarding."""

    def tick(self) -> None:
        if self._step.now_ms >= self._due_ms:
            self._due_ms = self._step.now_ms + self._step.config.heartbeat_ms
            self.send(tuple(self._step.peers))

    def soon(self) -> None:
        """There is news in the next round: it comes with the next tick."""
        self._due_ms = 0

    # -- sending ---------------------------------------------------------------------------------

    def send(self, nodes: tuple[int, ...]) -> None:
        """One round, for these peers. One that has just come is greeted out of turn: the leases
        that it gave to an earlier life of this node end when it hears this one."""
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
                # Their leases run too.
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
        """A leader says which of its partitions are where that ring wants them. What is in place
        stays there until the next ring, whoever leads it."""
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
        """If what it knows is older."""
        ring = self._step.placement.ring
        if 0 < version < ring.version:
            self._step.send(peer, RingUpdate(ring))

    # -- the follower's side ---------------------------------------------------------------------

    def on_heartbeat(self, sender: int, message: Heartbeat) -> None:
        """A peer's round: renew what it leads, unless there is a higher epoch."""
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
            # Silence is consent. Who decides about a partition no more may still be asked by a
            # leader that does not know it, was deposed, and must not take it for its majority.
            if not self._concerned(replica, epoch) or not self._renew(replica, epoch, message.beat):
                refused.append((partition, epoch, replica.state.current_epoch))
        for partition, epoch in message.stands:
            replica = self._replicas.get(partition)
            # A candidate's lease began with the vote; what was not granted then is not granted now.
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
        """What a heartbeat says about its sender, and about how it sees this node."""
        step, config = self._step, self._step.config
        peer.beat = message.beat
        peer.hears_me = message.heard == config.incarnation
        if config.fresh and 0 < message.heard < config.incarnation:
            self._not_a_founder()
        if message.heard > config.incarnation and not peer.outlived:
            # Its disk is lost *and* its clock went back: incarnations come from both.
            peer.outlived = True
            detail = f"node {sender} hears only a later life of this node: set the clock, restart"
            step.note("outlived", 0, message.heard, detail)
        step.clock.hear(message.cluster_ms)
        peer.full_ms = message.full_ms or message.cluster_ms
        peer.ring = message.ring
        self._tell_ring(sender, message.ring)
        self._placed(message.leads, message.moving, message.ring)

    def _not_a_founder(self) -> None:
        """A peer knows an earlier life of this node, whose disk is empty: it lost it."""
        step = self._step
        for partition, replica in self._replicas.items():
            state = replica.state
            if state.status is ReplicaStatus.EMPTY:
                epoch, ring = state.current_epoch, step.placement.ring.version
                step.persist(EpochRecord(partition, epoch, ring, True), state)
                step.note("disk_lost", partition, epoch)

    def _concerned(self, replica: Replica, epoch: int) -> bool:
        """This node is a replica, or is learning to be one. Others take note and renew nothing."""
        state = replica.state
        return (
            state.status is ReplicaStatus.VOTER and state.sealed == epoch
        ) or self._step.me in self._step.placement.quorum(state).nodes

    def _renew(self, replica: Replica, epoch: int, beat: int) -> bool:
        """Lengthens the lease of a leader that this node voted for, or begins to follow it."""
        step, state = self._step, replica.state
        if epoch < state.current_epoch:
            return False
        replica.reset_timer()
        if epoch > state.current_epoch:
            # Elected without this node. Its epoch is to be durable first, like any other, so the
            # lease is renewed at a later heartbeat.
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
        """A peer renewed the leases of a round, counted from when the round was sent."""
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
