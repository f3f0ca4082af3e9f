"""Tests for counting delivery attempts.

An attempt is work that began and then failed. A consumer that does not prefetch begins work on
delivery. A prefetching client reports the start of work with `Extend.begun`. A message is suspect
if its last lease expired and one more failure would dead-letter it.
"""

from message_queue.core.delivery.message import (
    MAX_LEASE_MS,
    MessageEntry,
    Receipt,
    Settings,
    Verdict,
)
from message_queue.core.delivery.partition_queues import PartitionQueues
from message_queue.core.delivery.shared_leases import decode_leases
from message_queue.core.operations import Consume
from queue_support.delivery_helpers import flatten_entries, receipt_of
from queue_support.delivery_invariants import check

EPOCH = 3
LEASE_MS = 100


class Harness:
    """A queue with `max_deliveries=3` that holds one message."""

    def __init__(self) -> None:
        self.queues = PartitionQueues(EPOCH)
        self.queues.configure("q", Settings(max_deliveries=3, dead_letter="d"), 0)
        self.queues.put(MessageEntry(lsn=1, queue="q", body=b"1", body_bytes=1, enqueued_ms=0), 0)
        self.now = 0

    def take(self, *, prefetch: bool = True) -> MessageEntry:
        [entry] = flatten_entries(
            self.queues.dispatcher.take(
                Consume("q", 1, visibility_ms=LEASE_MS, prefetch=prefetch), self.now
            )
        )
        check(self.queues)
        return entry

    def expire_lease(self) -> None:
        self.now += LEASE_MS
        self.queues.tick(self.now)
        check(self.queues)

    def begin_work(self, entry: MessageEntry) -> Verdict:
        receipt = Receipt(entry.epoch, entry.attempt)
        return self.queues.leases.extend(1, receipt, LEASE_MS, self.now, begun=True)

    @property
    def is_dead_lettered(self) -> bool:
        return bool(self.queues.drain()[1])


def test_expired_prefetch_is_not_an_attempt() -> None:
    harness = Harness()
    for _ in range(10):
        assert harness.take().counted_attempts == 1
        harness.expire_lease()
    assert not harness.is_dead_lettered


def test_expired_lease_counts_once_work_has_begun() -> None:
    harness = Harness()
    for attempt in (1, 2, 3):
        entry = harness.take()
        assert (entry.counted_attempts, entry.suspect) == (attempt, attempt == 3), (
            "the last attempt is flagged"
        )
        assert harness.begin_work(entry) is Verdict.DONE
        assert not harness.is_dead_lettered
        harness.expire_lease()
    assert harness.is_dead_lettered


def test_work_can_begin_under_maximum_lease() -> None:
    harness = Harness()
    entry = harness.take()
    receipt = Receipt(entry.epoch, entry.attempt)
    assert harness.queues.leases.extend(1, receipt, MAX_LEASE_MS, 1, begun=True) is Verdict.DONE
    assert entry.due_ms == MAX_LEASE_MS
    assert harness.queues.leases.extend(1, receipt, 1, MAX_LEASE_MS, begun=True) is Verdict.TOO_LONG


def test_delivery_without_prefetch_is_an_attempt() -> None:
    harness = Harness()
    for attempt in (1, 2, 3):
        assert harness.take(prefetch=False).counted_attempts == attempt
        harness.expire_lease()
    assert harness.is_dead_lettered


def test_nack_clears_suspect_flag() -> None:
    harness = Harness()
    for _ in range(2):
        harness.begin_work(harness.take())
        harness.expire_lease()
    assert harness.take().suspect
    harness.queues.configure("q", Settings(max_deliveries=4, dead_letter="d"), 0)
    harness.queues.leases.nack(1, receipt_of(harness.queues, 1), 0, harness.now)
    assert not harness.take().suspect


def test_resumed_lease_can_be_released_or_expire() -> None:
    harness = Harness()
    for ending in ("release", "expire"):
        entry = harness.take()
        receipt = Receipt(entry.epoch, entry.attempt)
        harness.expire_lease()
        assert harness.queues.leases.extend(1, receipt, LEASE_MS, harness.now) is Verdict.DONE
        check(harness.queues)
        if ending == "release":
            harness.queues.leases.release(1, receipt, harness.now)
        else:
            harness.expire_lease()
        check(harness.queues)
        assert entry.counted_attempts == 0


def test_returned_message_cannot_be_extended() -> None:
    """The extension may still be in flight on another connection when the message is returned."""
    harness = Harness()
    for return_message in (
        harness.queues.leases.release,
        lambda lsn, returned_receipt, now: harness.queues.leases.nack(
            lsn, returned_receipt, 0, now
        ),
    ):
        entry = harness.take()
        receipt = Receipt(entry.epoch, entry.attempt)
        return_message(1, receipt, harness.now)
        assert harness.queues.leases.extend(1, receipt, LEASE_MS, harness.now) is Verdict.NOT_LEASED
        assert harness.queues.table.counts("q").ready == 1


def test_successor_counts_attempts_like_previous_leader() -> None:
    for begun, expected_attempt in ((False, 1), (True, 2)):
        harness = Harness()
        entry = harness.take()
        if begun:
            harness.begin_work(entry)
        leases = decode_leases(
            harness.queues.table.shared_leases.encode(harness.queues.table.in_flight)
        )
        successor = Harness()
        successor.queues = PartitionQueues(EPOCH + 1)
        successor.queues.put(
            MessageEntry(lsn=1, queue="q", body=b"1", body_bytes=1, enqueued_ms=0), 0
        )
        for lease in leases:
            successor.queues.leases.restore(lease, 0)
        successor.expire_lease()
        assert successor.take().counted_attempts == expected_attempt


def test_successor_accepts_extension_of_unknown_lease() -> None:
    successor = Harness()
    successor.now = 1
    assert (
        successor.queues.leases.extend(1, Receipt(EPOCH - 1, 2), LEASE_MS, successor.now)
        is Verdict.DONE
    )
    check(successor.queues)
    assert successor.queues.table.counts("q").in_flight == 1
    successor.expire_lease()
    assert successor.take().attempt == 3
    for forged in (Receipt(EPOCH, 1), Receipt(-1, -1)):
        assert Harness().queues.leases.extend(1, forged, LEASE_MS, 0) in (
            Verdict.NOT_LEASED,
            Verdict.OVERTAKEN,
        )
