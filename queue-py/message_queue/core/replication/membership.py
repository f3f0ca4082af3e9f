"""Membership changes: moving partitions between nodes, and nodes that join or leave the ring.

The ring determines where a partition should be (`ReplicaPlacement`). The partition's latest seal
determines which nodes vote for it (`Quorum`). Because the two are separate, safety never depends on
which ring version a node knows.

A partition moves in these steps:

1. The leader adds the new replicas as learners, which copy the partition in the background.
2. When they are up to date, the leader stops serving, waits until nothing is in flight, and
   transfers leadership and the consumer leases to the preferred new replica.
3. The successor is elected with a seal that names both the new and the old replicas.
4. When a majority of each set has the seal, the successor starts serving and appends `LeaveJoint`.
5. A former replica sends a `ReleaseRequest` and drops its copy when it receives a `Release`.

Only the partition's leader starts a move. If the leader or the successor fails, the replicas named
by the latest seal elect a new leader, which starts again.

After step 4, the new replicas decide alone, because any majority of the old ones reveals them to a
candidate in its votes. A seal that never reached a majority of the old replicas was never served,
and may be overruled. This is joint consensus (Ongaro and Ousterhout 2014, §6) with the sealing of
Stoppable Paxos (Lamport et al. 2008). A released replica keeps only its epoch and the list of
current replicas.
"""

from collections.abc import Callable, Container, Mapping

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
    is_valid_ring,
    leader_of,
)
from message_queue.core.operations import ChangeRing
from message_queue.core.placement.membership import (
    ChangeRejected,
    admit,
    dismiss,
    finish,
    has_departed,
    is_changing,
    nodes,
    with_announced,
)
from message_queue.core.replication.leader import Leadership
from message_queue.core.replication.replica import Replica
from message_queue.core.replication.step import Effects, Peer, SetDraft, Step

MAX_CONCURRENT_MOVES = 4
"""The number of one leader's partitions that learners may copy at the same time."""
MAX_LEARNER_LAG = 512
"""A learner that lacks at most this many records is ready. The next seal supplies the rest."""
RELEASE_INTERVAL_MS = 1_000
MAX_TRANSFERS_PER_ROUND = 8
PUTS_PER_TRANSFER = 2_000
"""A partition counts as one more transfer for each such number of held puts.

Its clients wait while the successor restores it, and so also for the others of the same round.
"""
RESTORED_PUTS_PER_MS = 50
"""The pace of a slow successor. The next round waits until it would have finished."""
RING_KEY = "ring"
_decoder = msgspec.msgpack.Decoder(Membership)


class Rebalancer:
    """A leader's logic for moving its partitions to the nodes that the ring assigns.

    It returns leadership to preferred replicas that have come back, and moves partitions to their
    assigned replicas, a few at a time.
    """

    def __init__(self, step: Step, replicas: dict[int, Replica]) -> None:
        self._step = step
        self._replicas = replicas
        self._leaders_due_ms = step.now_ms + step.config.prefer_ms
        """When to check next whether a preferred replica should take over a partition."""
        self._release_due_ms = 0
        """When to request again the release of copies that this node no longer needs."""

    def tick(self, routes: dict[int, tuple[int, int]], busy: Container[int]) -> None:
        """Start any transfers, moves and release requests that are due.

        `routes` maps each partition to its last announced leader's epoch and the time of that
        announcement. The partitions in `busy` are not handed over yet.
        """
        step = self._step
        transfers_due = step.now_ms >= self._leaders_due_ms
        if transfers_due:
            self._leaders_due_ms = step.now_ms + step.config.election_timeout_ms // 2
        if step.shutting_down:
            return
        if transfers_due:
            self._transfer_to_preferred(busy)
        self._move_partitions(busy)
        if step.now_ms >= self._release_due_ms:
            self._release_due_ms = step.now_ms + RELEASE_INTERVAL_MS
            self._request_releases(routes)

    def _transfer_to_preferred(self, busy: Container[int]) -> None:
        """Transfer leadership to preferred replicas that are reachable and up to date."""
        step, transfers = self._step, 0
        # A node that is still copying other partitions would be slow to restore this one.
        copying = {
            node
            for replica in self._replicas.values()
            if replica.leadership is not None
            for node, follower in replica.leadership.followers.items()
            if follower.match < 0
        }
        for replica in self._replicas.values():
            leadership = replica.leadership
            if leadership is None or not leadership.serving or leadership.transfer_to is not None:
                continue
            if replica.partition in busy:
                continue
            replicas = step.placement.ranked(replica.partition, leadership.quorum.replicas)
            for node in replicas[: replicas.index(step.me)]:
                follower = leadership.followers[node]
                if (
                    step.is_up(node)
                    and node not in copying
                    and not step.disk_of(node).is_impaired
                    and step.now_ms - step.peers[node].alive_since_ms >= step.config.prefer_ms
                    and follower.match >= leadership.committed
                ):
                    replica.transfer(node)
                    puts = len(replica.state.held)
                    transfers += 1 + puts // PUTS_PER_TRANSFER
                    self._leaders_due_ms += min(puts // RESTORED_PUTS_PER_MS, step.config.prefer_ms)
                    break
            if transfers >= MAX_TRANSFERS_PER_ROUND:
                return

    def _move_partitions(self, busy: Container[int]) -> None:
        """Add learners to partitions that must move, and hand over those that are ready."""
        active_moves = 0
        for replica in self._replicas.values():
            leadership = replica.leadership
            if leadership is None or not leadership.in_place or leadership.transfer_to is not None:
                continue
            target = self._step.placement.preference[replica.partition]
            current = leadership.quorum.replicas
            if set(target) == set(current):
                if len(leadership.followers) >= len(current):
                    leadership.set_learners(())
                continue
            learners = [node for node in target if node not in current]
            if not all(self._step.is_up(node) for node in learners):
                continue
            if active_moves >= MAX_CONCURRENT_MOVES and leadership.followers.keys().isdisjoint(
                learners
            ):
                continue
            active_moves += 1
            leadership.set_learners(learners)
            if replica.partition not in busy:
                self._hand_over(replica, leadership, target)

    def _hand_over(self, replica: Replica, leadership: Leadership, target: tuple[int, ...]) -> None:
        """Transfer leadership to the first caught-up node in `target`, if the move is ready.

        It is ready when all learners, and a majority of `target`, have nearly every record.
        """
        step, followers = self._step, leadership.followers
        min_match = max(leadership.committed - MAX_LEARNER_LAG, 0)
        caught_up = [
            node
            for node in target
            if node == step.me
            or (node in followers and followers[node].match >= min_match and step.is_up(node))
        ]
        learners_ready = all(
            node in caught_up for node in target if node not in leadership.quorum.replicas
        )
        if learners_ready and len(caught_up) > len(target) // 2:
            step.emit("moving", replica.partition, leadership.epoch, f"to {target}")
            successor = min(caught_up, key=lambda node: step.disk_of(node).is_impaired)
            replica.transfer(successor, target)

    def _request_releases(self, routes: dict[int, tuple[int, int]]) -> None:
        """Ask the leaders for permission to drop partitions that the ring assigns elsewhere."""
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

    def on_release_request(self, replica: Replica, sender: int) -> None:
        """Release a former replica if neither the current quorum nor the ring needs it."""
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


class ChangeAccepted(Struct, frozen=True):
    """An accepted ring change, which takes effect when `version` is committed."""

    version: int
    effects: Effects


type ChangeOutcome = ChangeAccepted | ChangeRejected | None


class RingCoordinator:
    """The coordinator of ring changes, which is active on the leader of `RING_PARTITION`.

    That partition is replicated on all members, so a change is committed by a majority of the
    previous members and is as durable as a message. Other nodes learn the committed ring by gossip:
    heartbeats carry the version, and a node with a later version sends its ring.

    Only one change runs at a time. `placement.ring` is always committed, and its version only
    grows.

    A change can start only if every partition has a leader. A leave also requires that every
    partition keeps a reachable majority. Any later coordinator can continue a change.
    """

    def __init__(
        self,
        step: Step,
        replicas: dict[int, Replica],
        leader: Callable[[int], int | None],
    ) -> None:
        """Create the coordinator. `leader` returns the known leader of a partition, or None."""
        self._step = step
        self._replicas = replicas
        self._leader = leader
        self.pending: tuple[int, int, Membership] | None = None
        """The (epoch, seq, ring) of a change that is proposed but not yet committed, or None."""

    # Requests

    def change(
        self, request: ChangeRing, announced: Mapping[int, Member]
    ) -> ChangeRejected | Membership:
        """Propose a ring change and return the new ring, which is not yet committed.

        If the ring already satisfies the request, return it unchanged. The caller must have checked
        that this node leads `RING_PARTITION`. `announced` holds the addresses and IDs that the
        nodes have announced.
        """
        step, placement = self._step, self._step.placement
        ring = with_announced(placement.ring, announced)
        if request.join:
            new_ring = admit(ring, request.addr, request.id)
        else:
            new_ring = dismiss(ring, request.addr)
        if isinstance(new_ring, ChangeRejected) or new_ring is ring:
            return new_ring
        if self.pending is not None:
            return ChangeRejected.CHANGE_IN_PROGRESS
        if not is_changing(ring):
            if any(self._leader(partition) is None for partition in placement.preference):
                return ChangeRejected.OWNER_MISSING
            up_nodes = [node for node, _ in new_ring.members if node == step.me or step.is_up(node)]
            if new_ring.leaving is not None and not placement.is_viable(new_ring, up_nodes):
                return ChangeRejected.TOO_FEW_UP
        self._propose(new_ring)
        return new_ring

    def _propose(self, ring: Membership) -> None:
        leadership = self._replicas[RING_PARTITION].leadership
        if leadership is not None:
            seq = leadership.propose((SetDraft(RING_KEY, msgspec.msgpack.encode(ring)),))
            self.pending = (leadership.epoch, seq, ring)

    # Committing and finishing changes

    def tick(self) -> None:
        """Finish the current change if all partitions are in place.

        Call this only while serving.
        """
        placement = self._step.placement
        version = placement.ring.version
        if (
            self.pending is None
            and is_changing(placement.ring)
            and all(
                placement.in_place.get(partition) == version for partition in placement.preference
            )
        ):
            self._propose(finish(placement.ring))

    def on_effects(self, effects: Effects) -> None:
        """React to a step's commits and leadership changes in `RING_PARTITION`."""
        for commit in effects.committed:
            if commit.partition == RING_PARTITION and self.pending is not None:
                epoch, seq, ring = self.pending
                if epoch == commit.epoch and seq <= commit.upto:
                    self.pending = None
                    self.adopt(ring)
        if any(lost.partition == RING_PARTITION for lost in effects.lost):
            self.pending = None
        if any(acquired.partition == RING_PARTITION for acquired in effects.acquired):
            self.pending = None
            # A new leader's state is on a majority, so the ring in it is committed.
            stored = self._replicas[RING_PARTITION].state.records.settings.get(RING_KEY)
            if stored is not None and stored.value:
                self._restore(stored.value)

    def _restore(self, stored: bytes) -> None:
        """Adopt the ring stored in the partition's settings, if it is valid."""
        try:
            ring = _decoder.decode(stored)
        except msgspec.MsgspecError as error:
            self._step.emit("implausible", RING_PARTITION, 0, f"stored ring: {error}")
            return
        if is_valid_ring(ring):
            self.adopt(ring)
        else:
            self._step.emit("implausible", RING_PARTITION, ring.version, "stored ring")

    def adopt(self, ring: Membership) -> None:
        """Switch to a committed ring if it is newer, and update the set of peers."""
        step, placement, peers = self._step, self._step.placement, self._step.peers
        if ring.version <= placement.ring.version:
            return
        participants = nodes(ring)
        for node in [node for node in peers if node not in participants]:
            step.send(node, RingUpdate(ring))  # This final message tells the node that it has left.
            del peers[node]
        for node in participants:
            if node != step.me and node not in peers:
                peers[node] = Peer()
        placement.adopt(ring)
        step.effects.ring = ring
        if is_changing(ring):
            kind = "joins" if ring.joining is not None else "leaves"
            position = ring.joining if ring.leaving is None else ring.leaving[0]
            detail = f"node {position} {kind}, {len(placement.moved)} partitions move"
            step.emit("ring_change_started", RING_PARTITION, ring.version, detail)
        else:
            step.emit("ring_change_finished", RING_PARTITION, ring.version)
        if has_departed(ring, step.me):
            step.shutting_down = True
            step.emit("departed", RING_PARTITION, ring.version)
