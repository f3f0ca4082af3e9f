"""Tests that only current replicas renew a leader's lease.

An epoch is one leader's term, and a seal is the state that starts it. Each item of
`HeartbeatReply.refused` is (partition, requested epoch, current epoch).
"""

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

PARTITION = 0
ME = 0
OLD_EPOCH, NEW_EPOCH = 5 * MAX_NODES + 1, 7 * MAX_NODES + 2
"""The epochs before and after the partition moved away from this node."""


def reply_to_old_leader(*records: LogRecord) -> HeartbeatReply:
    """Return the reply of node 0, which the ring no longer assigns, to the old leader."""
    state = PartitionState(PARTITION)
    for record in records:
        state.apply(record)
    config = ReplicationConfig(node=ME, nodes=4, incarnation=10, preference=((1, 2, 3),), seed=1)
    core = Replicator(config, {PARTITION: state}, 0, 1_000)
    core.tick(5_000)  # Let any earlier lease expire.
    heartbeat = Heartbeat(1, 10, 1, ((PARTITION, OLD_EPOCH),), (), 1, ())
    (reply,) = [
        message
        for to, message in core.receive_all(1, 5, (heartbeat,), 5_001).send
        if to == 1 and isinstance(message, HeartbeatReply)
    ]
    return reply


def seal(epoch: int, replicas: tuple[int, ...], old_replicas: tuple[int, ...] = ()) -> SealRecord:
    return SealRecord(PARTITION, epoch, 1, Summary(epoch, 77, (), (), (), replicas, old_replicas))


def test_replaced_replica_refuses_renewal() -> None:
    """The old leader was isolated during the move and must not count this node as a renewal."""
    joint_seal = seal(NEW_EPOCH, (1, 2, 3), (0, 1, 2))
    left_joint = AppendRecord(PARTITION, NEW_EPOCH, (LeaveJoint(1),))
    assert reply_to_old_leader(
        EpochRecord(PARTITION, NEW_EPOCH, 1), joint_seal, left_joint
    ).refused == ((PARTITION, OLD_EPOCH, NEW_EPOCH),)


def test_released_or_wiped_replica_refuses_renewal() -> None:
    assert reply_to_old_leader(ReleaseRecord(PARTITION, NEW_EPOCH, 1, (1, 2, 3))).refused == (
        (PARTITION, OLD_EPOCH, NEW_EPOCH),
    )
    assert reply_to_old_leader().refused == ((PARTITION, OLD_EPOCH, 0),)


def test_current_replica_renews_lease() -> None:
    assert (
        reply_to_old_leader(
            EpochRecord(PARTITION, OLD_EPOCH, 1), seal(OLD_EPOCH, (0, 1, 2))
        ).refused
        == ()
    )
