"""Tests for receipts: each identifies one delivery, and forged ones are rejected.

A receipt has the form "epoch.attempt", where the epoch is the term of the leader that issued it.
"""

from message_queue.core.delivery.message import (
    MessageEntry,
    Receipt,
    Settings,
    Verdict,
    parse_receipt,
)
from message_queue.core.delivery.partition_queues import PartitionQueues
from message_queue.core.delivery.shared_leases import decode_leases
from message_queue.core.operations import Consume
from queue_support.delivery_helpers import receipt_of
from queue_support.delivery_invariants import check

EPOCH = 3


def make_queues() -> PartitionQueues:
    queues = PartitionQueues(EPOCH)
    queues.put(MessageEntry(lsn=1, queue="q", body=b"1", body_bytes=1, enqueued_ms=0), 0)
    return queues


def take(queues: PartitionQueues, now: int = 0) -> tuple[Receipt, int]:
    """Lease the message, and return its receipt and the attempt number that the consumer sees."""
    (entry,) = queues.dispatcher.take(Consume("q", 1, visibility_ms=100), now)
    assert isinstance(entry, MessageEntry)
    check(queues)
    return Receipt(entry.epoch, entry.attempt), entry.counted_attempts


def test_receipt_of_released_delivery_is_not_reused() -> None:
    queues = make_queues()
    first, attempt = take(queues)
    assert queues.leases.release(1, first, 0) is Verdict.DONE
    second, second_attempt = take(queues)
    assert (attempt, second_attempt) == (1, 1), "a released delivery is not an attempt"
    assert first < second
    # The first consumer's receipt is now stale for every operation, including a retried release.
    assert queues.leases.release(1, first, 0) is Verdict.OVERTAKEN
    assert queues.leases.nack(1, first, 0, 0) is Verdict.OVERTAKEN
    assert queues.leases.extend(1, first, 100, 0) is Verdict.OVERTAKEN
    assert queues.leases.settle_span(1, 1, f"{first.epoch}.{first.attempt}") == [
        (1, 1, Verdict.OVERTAKEN)
    ]
    assert queues.leases.settle_span(1, 1, f"{second.epoch}.{second.attempt}") == [
        (1, 1, Verdict.DONE)
    ]


def test_release_does_not_count_toward_max_deliveries() -> None:
    queues = make_queues()
    queues.configure("q", Settings(max_deliveries=2, dead_letter="d"), 0)
    for _ in range(5):
        queues.leases.release(1, take(queues)[0], 0)
    queues.leases.nack(1, receipt_of(queues, 1), 0, 0)
    assert take(queues)[1] == 1
    queues.leases.nack(1, receipt_of(queues, 1), 0, 0)
    assert take(queues)[1] == 2
    assert not queues.drain()[1]
    queues.leases.nack(1, receipt_of(queues, 1), 0, 0)
    assert len(queues.drain()[1]) == 1


def test_successor_knows_released_deliveries() -> None:
    queues = make_queues()
    queues.leases.release(1, take(queues)[0], 0)
    receipt, _ = take(queues)
    (lease,) = decode_leases(queues.table.shared_leases.encode(queues.table.in_flight))
    successor = PartitionQueues(EPOCH + 1)
    successor.put(MessageEntry(lsn=1, queue="q", body=b"1", body_bytes=1, enqueued_ms=0), 0)
    successor.leases.restore(lease, 0)
    entry = successor.table.entries[1]
    assert (Receipt(entry.epoch, entry.attempt), entry.counted_attempts) == (receipt, 1)
    check(successor)


def test_exhausted_attempts_are_shared_with_next_leader() -> None:
    queues = make_queues()
    queues.leases.exhaust(1, 5)
    check(queues)
    assert list(queues.table.delivered) == [1]


def test_forged_receipt_is_rejected() -> None:
    for text in ("3.2", "3.99", "4.1", "9999999999999999.1", "3", "x", "", "3.1.1", "-3.1", "٣.1"):
        queues = make_queues()
        take(queues)
        assert queues.leases.settle_span(1, 1, text) == [(1, 1, Verdict.OVERTAKEN)], text
        assert queues.leases.nack(1, parse_receipt(text), 0, 0) is Verdict.OVERTAKEN, text
        assert queues.leases.extend(1, parse_receipt(text), 50, 0) is Verdict.OVERTAKEN, text


def test_previous_leaders_receipt_is_valid_without_its_lease() -> None:
    queues = make_queues()
    assert queues.leases.settle_span(1, 1, "2.7") == [(1, 1, Verdict.DONE)]
    queues = make_queues()
    assert queues.leases.settle_span(1, 1, "3.1") == [(1, 1, Verdict.OVERTAKEN)], (
        "the message was not delivered in this epoch"
    )
