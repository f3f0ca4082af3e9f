"""Tests for counting delivery attempts.

An attempt is work that began and then failed. A consumer that does not prefetch begins work on
delivery. A prefetching client reports the start of work with `Extend.begun`.
"""

from __future__ import annotations

from message_queue.core.delivery.in_flight import decode_leases, encode_leases, flatten_entries
from message_queue.core.delivery.invariants import check
from message_queue.core.delivery.message import (
    MAX_LEASE_MS,
    MessageEntry,
    Receipt,
    Settings,
    Verdict,
)
from message_queue.core.delivery.partition_queues import PartitionQueues

EPOCH = 3
LEASE = 100


class Bench:
    """A queue with `max_deliveries=3` that holds one message."""

    def __init__(self) -> None:
        self.sut = PartitionQueues(EPOCH)
        self.sut.configure("q", Settings(max_deliveries=3, dead_letter="d"), 0)
        self.sut.put(MessageEntry(lsn=1, queue="q", body=b"1", body_bytes=1, enqueued_ms=0), 0)
        self.now = 0

    def take(self, *, prefetch: bool = True) -> MessageEntry:
        [entry] = flatten_entries(self.sut.take("q", 1, LEASE, self.now, prefetch))
        check(self.sut)
        return entry

    def lapse(self) -> None:
        self.now += LEASE
        self.sut.tick(self.now)
        check(self.sut)

    def begin(self, entry: MessageEntry) -> Verdict:
        receipt = Receipt(entry.epoch, entry.attempt)
        return self.sut.extend(1, receipt, LEASE, self.now, begun=True)

    @property
    def dead(self) -> bool:
        return bool(self.sut.drain()[1])


def test_what_waited_at_a_client_that_vanished_was_not_attempted() -> None:
    bench = Bench()
    for _ in range(10):
        assert bench.take().counted_attempts == 1
        bench.lapse()
    assert not bench.dead


def test_work_that_had_begun_when_its_client_vanished_was_an_attempt() -> None:
    bench = Bench()
    for attempt in (1, 2, 3):
        entry = bench.take()
        assert (entry.counted_attempts, entry.suspect) == (attempt, attempt == 3), (
            "the last attempt is flagged"
        )
        assert bench.begin(entry) is Verdict.DONE
        assert not bench.dead
        bench.lapse()
    assert bench.dead


def test_work_can_begin_under_the_longest_lease_until_that_is_over() -> None:
    bench = Bench()
    entry = bench.take()
    receipt = Receipt(entry.epoch, entry.attempt)
    assert bench.sut.extend(1, receipt, MAX_LEASE_MS, 1, begun=True) is Verdict.DONE
    assert entry.due_ms == MAX_LEASE_MS
    assert bench.sut.extend(1, receipt, 1, MAX_LEASE_MS, begun=True) is Verdict.TOO_LONG


def test_who_does_not_fetch_ahead_has_begun() -> None:
    bench = Bench()
    for attempt in (1, 2, 3):
        assert bench.take(prefetch=False).counted_attempts == attempt
        bench.lapse()
    assert bench.dead


def test_a_message_that_is_given_back_as_failed_is_no_suspect() -> None:
    bench = Bench()
    for _ in range(2):
        bench.begin(bench.take())
        bench.lapse()
    assert bench.take().suspect
    bench.sut.configure("q", Settings(max_deliveries=4, dead_letter="d"), 0)
    bench.sut.nack(1, None, 0, bench.now)
    assert not bench.take().suspect


def test_a_lease_that_is_taken_up_again_can_be_released_or_end_again() -> None:
    bench = Bench()
    for last in ("release", "lapse"):
        entry = bench.take()
        receipt = Receipt(entry.epoch, entry.attempt)
        bench.lapse()
        assert bench.sut.extend(1, receipt, LEASE, bench.now) is Verdict.DONE
        check(bench.sut)
        if last == "release":
            bench.sut.release(1, receipt, bench.now)
        else:
            bench.lapse()
        check(bench.sut)
        assert entry.counted_attempts == 0


def test_what_was_given_back_cannot_be_taken_up_again() -> None:
    """The extension may still be in flight on another connection when the message is returned."""
    bench = Bench()
    for given_back in (bench.sut.release, lambda lsn, its, now: bench.sut.nack(lsn, its, 0, now)):
        entry = bench.take()
        receipt = Receipt(entry.epoch, entry.attempt)
        given_back(1, receipt, bench.now)
        assert bench.sut.extend(1, receipt, LEASE, bench.now) is Verdict.NOT_LEASED
        assert bench.sut.counts("q").ready == 1


def test_a_successor_counts_as_its_predecessor_would() -> None:
    for begun, seen in ((False, 1), (True, 2)):
        bench = Bench()
        entry = bench.take()
        if begun:
            bench.begin(entry)
        leases = decode_leases(encode_leases(bench.sut.delivered.values(), bench.sut.in_flight))
        later = Bench()
        later.sut = PartitionQueues(EPOCH + 1)
        later.sut.put(MessageEntry(lsn=1, queue="q", body=b"1", body_bytes=1, enqueued_ms=0), 0)
        for lease in leases:
            later.sut.restore_lease(lease, 0)
        later.lapse()
        assert later.take().counted_attempts == seen


def test_a_successor_that_knows_no_lease_lets_its_holder_go_on() -> None:
    later = Bench()
    later.now = 1
    assert later.sut.extend(1, Receipt(EPOCH - 1, 2), LEASE, later.now) is Verdict.DONE
    check(later.sut)
    assert later.sut.counts("q").in_flight == 1
    later.lapse()
    assert later.take().attempt == 3
    for forged in (None, Receipt(EPOCH, 1), Receipt(-1, -1)):
        assert Bench().sut.extend(1, forged, LEASE, 0) in (Verdict.NOT_LEASED, Verdict.OVERTAKEN)
