"""Tests for the individual delivery rules. The property tests combine them.

Messages are identified by their log sequence number (LSN), and waiting consumers by a token.
`drain()` returns the pending (grants, removals).
"""

from typing import Any

from message_queue.core.delivery.message import (
    MAX_LEASE_MS,
    MessageEntry,
    Receipt,
    Settings,
    Verdict,
)
from message_queue.core.delivery.partition_queues import PartitionQueues
from message_queue.core.operations import Consume
from queue_support.delivery_helpers import all_timers, flatten_entries, receipt_of
from queue_support.delivery_invariants import check

EPOCH = 3


def make_queues(*lsns: int, **fields: Any) -> PartitionQueues:
    queues = PartitionQueues(EPOCH)
    for lsn in lsns:
        put(queues, lsn, **fields)
    return queues


def put(queues: PartitionQueues, lsn: int, now: int = 0, **fields: Any) -> None:
    entry = MessageEntry(lsn=lsn, queue="q", body=b"1", body_bytes=1, enqueued_ms=now, **fields)
    queues.put(entry, now)
    check(queues)


def take(queues: PartitionQueues, limit: int = 10, lease_ms: int = 100, now: int = 0) -> list[int]:
    lsns = [
        entry.lsn
        for entry in flatten_entries(
            queues.dispatcher.take(Consume("q", limit, visibility_ms=lease_ms), now)
        )
    ]
    check(queues)
    return lsns


def drain_grants(queues: PartitionQueues) -> dict[int, list[int]]:
    """Return the LSNs granted to each waiting consumer, by token."""
    grants, removals = queues.drain()
    assert not removals
    check(queues)
    return {
        grant.token: [entry.lsn for entry in flatten_entries(grant.entries)] for grant in grants
    }


def test_group_is_blocked_while_head_is_in_flight() -> None:
    queues = make_queues(1, group="g")
    assert take(queues) == [1]
    put(queues, 2, group="g")
    put(queues, 3)
    assert take(queues) == [3]
    assert queues.leases.settle(1, None) is Verdict.DONE
    assert take(queues) == [], "the ack is not stored yet"
    queues.remove_all([(1, 1)], 0)
    assert take(queues) == [2]


def test_group_is_blocked_by_delayed_or_nacked_head() -> None:
    queues = make_queues(1, group="g", ready_at_ms=50)
    put(queues, 2, group="g")
    assert take(queues) == []
    queues.tick(50)
    assert take(queues, now=50) == [1]
    queues.leases.nack(1, receipt_of(queues, 1), 30, 60)
    assert take(queues, now=60) == []
    queues.tick(90)
    assert take(queues, now=90) == [1]
    queues.remove_all([(1, 1)], 90)
    assert take(queues, now=90) == [2]


def test_waiters_are_served_in_order() -> None:
    queues = make_queues()
    queues.dispatcher.wait(7, Consume("q", 2, visibility_ms=100))
    queues.dispatcher.wait(8, Consume("q", 2, visibility_ms=100))
    put(queues, 1)
    assert drain_grants(queues) == {7: [1]}
    queues.dispatcher.cancel(8)
    put(queues, 2)
    assert drain_grants(queues) == {}
    assert take(queues) == [2]


def test_new_consumer_does_not_overtake_waiter() -> None:
    queues = make_queues()
    queues.dispatcher.wait(7, Consume("q", 1, visibility_ms=100))
    assert take(queues) == []
    put(queues, 1, ready_at_ms=10)
    assert drain_grants(queues) == {}
    queues.tick(10)
    assert drain_grants(queues) == {7: [1]}


def test_waiters_are_served_only_after_resume() -> None:
    queues = make_queues()
    queues.dispatcher.wait(7, Consume("q", 1, visibility_ms=100))
    queues.dispatcher.wait(8, Consume("q", 1, visibility_ms=100))
    queues.dispatcher.paused = True
    put(queues, 1)
    put(queues, 2)
    assert drain_grants(queues) == {}
    queues.dispatcher.resume(0)
    assert drain_grants(queues) == {7: [1], 8: [2]}


def test_expired_lease_keeps_order_and_wakes_waiter() -> None:
    queues = make_queues(1, 2)
    assert take(queues, 1) == [1]
    queues.tick(100)
    assert take(queues, now=100) == [1, 2]
    queues.dispatcher.wait(7, Consume("q", 10, visibility_ms=100))
    queues.tick(200)
    assert drain_grants(queues) == {7: [1]}
    assert [queues.table.entries[lsn].attempt for lsn in (1, 2)] == [3, 1]


def test_released_delivery_is_not_an_attempt() -> None:
    queues = make_queues(1)
    take(queues)
    queues.leases.release(1, Receipt(EPOCH, 1), 0)
    check(queues)
    assert queues.table.entries[1].counted_attempts == 0
    take(queues)
    queues.leases.release(1, Receipt(EPOCH, 99), 0)
    assert take(queues) == [], "a receipt of another delivery releases nothing"


def test_lease_is_limited_to_twelve_hours() -> None:
    queues = make_queues(1)
    take(queues, lease_ms=1000)
    assert queues.leases.extend(1, Receipt(EPOCH, 1), MAX_LEASE_MS, 0) is Verdict.DONE
    assert queues.leases.extend(1, Receipt(EPOCH, 1), MAX_LEASE_MS, 1) is Verdict.TOO_LONG
    assert queues.leases.extend(1, Receipt(EPOCH, 1), 0, 1) is Verdict.DONE
    assert take(queues, now=1) == [1], "extending by 0 returns the message"


def test_time_jump_ends_delays_but_not_leases() -> None:
    queues = make_queues(1, 2)
    assert take(queues, limit=1, lease_ms=100) == [1]
    put(queues, 3, ready_at_ms=500)
    queues.leases.postpone(1_000)  # Cluster time jumps from 0 to 1000.
    queues.tick(1_099)
    assert take(queues, now=1_099) == [2, 3]
    queues.tick(1_100)
    assert take(queues, now=1_100) == [1]


def test_expired_lease_can_be_resumed_before_redelivery() -> None:
    queues = make_queues(1)
    take(queues, lease_ms=10)
    queues.tick(20)
    assert queues.leases.extend(1, Receipt(EPOCH, 1), 100, 20) is Verdict.DONE
    assert take(queues, now=20) == []
    assert queues.leases.settle(1, Receipt(EPOCH, 1)) is Verdict.DONE


def test_new_retention_applies_to_existing_messages() -> None:
    queues = make_queues(1)
    queues.configure("q", Settings(retention_ms=100), 50)
    queues.tick(99)
    assert queues.drain()[1] == []
    queues.tick(100)
    [removal] = queues.drain()[1]
    assert removal.entry.lsn == 1


def test_delivery_continues_without_dead_letter_queue() -> None:
    queues = make_queues(1)
    queues.configure("q", Settings(max_deliveries=1, dead_letter=None), 0)
    for delivery in range(5):
        assert take(queues, lease_ms=10, now=delivery * 10) == [1]
        queues.tick(delivery * 10 + 10)


def test_acked_messages_leave_no_state_behind() -> None:
    queues = make_queues()
    for lsn in range(1, 5_001):
        queues.put(MessageEntry(lsn=lsn, queue="q", body=b"1", body_bytes=1, enqueued_ms=0), 0)
        [entry] = flatten_entries(queues.dispatcher.take(Consume("q", 1, visibility_ms=30_000), 0))
        queues.leases.settle(entry.lsn, None)
        queues.remove_all([(entry.lsn, entry.lsn)], 0)
    check(queues)
    assert queues.table.length("q") == 0
    assert len(all_timers(queues.table.timers)) <= 1_100, "stale timers are trimmed"
    assert queues.table.delivered == {}
    assert queues.table.resident_bytes == 0
