"""Tests for the puts that a replica remembers after it has lost their bodies."""

from message_queue.core.messages import Ack
from message_queue.core.replication import PartitionState
from message_queue.core.sequence_sets import SequenceSet
from message_queue.storage.records import decode

STORED_CHECKPOINT = bytes.fromhex("00990701400002974000909090909090c391934000c40102")


def test_stored_checkpoint_keeps_withdrawn_puts() -> None:
    state = PartitionState(1)
    state.apply(decode(STORED_CHECKPOINT))
    assert state.withdrawn.spans() == ((64, 1, 1),)
    assert not state.bodies()


def test_acked_put_is_not_restored() -> None:
    records = PartitionState(1).records
    records.apply(64, Ack(3, ((64, 1, 1),)))
    records.restore(SequenceSet([(64, 1, 2)]))
    assert records.held.spans() == ((64, 2, 2),)
