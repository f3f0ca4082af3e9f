"""Tests that only current replicas renew a leader's lease."""

from __future__ import annotations

from message_queue.core.messages import (
    MAX_NODES,
    AppendRecord,
    EpochRecord,
    Heartbeat,
    HeartbeatReply,
    LeaveJoint,
    LogRecord,
    ReleaseRecord,
    SealRecord,
    Summary,
)
from message_queue.core.replication import PartitionState, ReplicationConfig, Replicator

P = 0
ME = 0
OLD, NEW = 5 * MAX_NODES + 1, 7 * MAX_NODES + 2
"""The epochs before and after the partition moved away from this node."""


def answer(*records: LogRecord) -> HeartbeatReply:
    """Return the reply of node 0, which the ring no longer assigns, to the old leader."""
    state = PartitionState(P)
    for record in records:
        state.apply(record)
    config = ReplicationConfig(node=ME, nodes=4, incarnation=10, preference=((1, 2, 3),), seed=1)
    core = Replicator(config, {P: state}, 0, 1_000)
    core.tick(5_000)  # Let any earlier lease expire.
    beat = Heartbeat(1, 10, 1, ((P, OLD),), (), 1, ())
    (said,) = [
        message
        for to, message in core.receive_all(1, 5, (beat,), 5_001).send
        if to == 1 and isinstance(message, HeartbeatReply)
    ]
    return said


def seal(epoch: int, replicas: tuple[int, ...], before: tuple[int, ...] = ()) -> SealRecord:
    return SealRecord(P, epoch, 1, Summary(epoch, 77, (), (), (), replicas, before))


def test_a_replica_that_was_replaced_does_not_renew_the_leader_that_it_had() -> None:
    """The old leader was isolated during the move and must not count this node as a renewal."""
    handed_over = seal(NEW, (1, 2, 3), (0, 1, 2))
    settled = AppendRecord(P, NEW, (LeaveJoint(1),))
    assert answer(EpochRecord(P, NEW, 1), handed_over, settled).refused == ((P, OLD, NEW),)


def test_nor_one_that_was_dismissed_or_has_lost_its_disk() -> None:
    assert answer(ReleaseRecord(P, NEW, 1, (1, 2, 3))).refused == ((P, OLD, NEW),)
    assert answer().refused == ((P, OLD, 0),)


def test_a_replica_renews_what_it_has_sealed() -> None:
    assert answer(EpochRecord(P, OLD, 1), seal(OLD, (0, 1, 2))).refused == ()
