"""Example-based tests for `RecordSet`. See also `tests/property/test_sequence_sets.py`.

A put stores a message, which is held until an ack removes it. The context lists every record that
was ever stored.
"""

from message_queue.core.messages import Ack, Put
from message_queue.core.replication.state import RecordSet

EPOCH = 1025
PUT, ACK = Put(1, b"", b""), Ack(2, ((EPOCH, 1, 1),))


def test_put_repeated_after_ack_stays_removed() -> None:
    records = RecordSet()
    records.apply(EPOCH, PUT)
    assert records.apply(EPOCH, ACK) == ((EPOCH, 1, 1),)
    records.apply(EPOCH, PUT)
    assert not records.held


def test_put_that_arrives_after_its_ack_is_not_held() -> None:
    records = RecordSet()
    assert records.apply(EPOCH, ACK) == ()
    records.apply(EPOCH, PUT)
    assert not records.held
    assert records.context.has(EPOCH, 1)
