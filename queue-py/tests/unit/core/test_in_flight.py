"""Tests for in-flight batches: partial acks, single-message operations, expiry and failover.

An in-flight batch represents consecutive messages that were leased together. Messages are
identified by their log sequence number (LSN). `drain()` returns the pending (grants, removals).
"""

from array import array
from unittest import mock

from message_queue.core.delivery import shared_leases
from message_queue.core.delivery.in_flight import (
    InFlightBatch,
    receipts_of,
)
from message_queue.core.delivery.message import (
    MessageMeta,
    Receipt,
    RemovalReason,
    Settings,
    State,
    Verdict,
)
from message_queue.core.delivery.partition_queues import PartitionQueues
from message_queue.core.delivery.queue_table import QUEUE_BYTES
from message_queue.core.delivery.shared_leases import MAX_LEASES, SharedLeases, decode_leases
from message_queue.core.operations import Consume
from queue_support.delivery_helpers import all_timers, flatten_entries
from queue_support.delivery_invariants import check

EPOCH = 3
"""The leader's epoch. The receipt "3.1" therefore identifies a first delivery."""
COUNT = 20
DONE, SETTLING, OVERTAKEN = Verdict.DONE, Verdict.SETTLING, Verdict.OVERTAKEN


def body(lsn: int) -> bytes:
    return b"body %d" % lsn


def make_queues(epoch: int = EPOCH, first: int = 1, **settings: int) -> PartitionQueues:
    """Return queues with twenty messages in one backlog run."""
    queues = PartitionQueues(epoch)
    if settings:
        queues.configure("q", Settings(dead_letter="d", **settings), 0)
    bodies = [body(lsn) for lsn in range(first, first + COUNT)]
    queues.put_run(first, MessageMeta("q", 0, 7), bodies, True, 0)
    check(queues)
    return queues


def take(queues: PartitionQueues, now: int = 0, limit: int = COUNT) -> list[int]:
    taken = flatten_entries(queues.dispatcher.take(Consume("q", limit, visibility_ms=100), now))
    check(queues)
    assert all(entry.body == body(entry.lsn) for entry in taken)
    return [entry.lsn for entry in taken]


def test_browsing_in_flight_messages_changes_nothing() -> None:
    queues = make_queues()
    queues.dispatcher.take(Consume("q", COUNT - 5, visibility_ms=100), 0)
    queues.leases.settle_span(1, 3, "3.1")
    in_flight_states = frozenset({State.LEASED, State.SETTLING})
    browsed = flatten_entries(queues.table.browse_held("q", in_flight_states, 100))
    assert [entry.lsn for entry in browsed] == list(range(1, COUNT - 4))
    assert queues.table.browse_held("q", frozenset({State.DELAYED}), 100) == []
    assert queues.table.browse_held("another", in_flight_states, 100) == []
    assert (queues.table.counts("q").in_flight, queues.table.by_name["q"].activity.arrived) == (
        COUNT - 5,
        COUNT,
    )
    check(queues)


def test_batch_has_one_lease_and_is_acked_at_once() -> None:
    queues = make_queues()
    (batch,) = queues.dispatcher.take(Consume("q", COUNT, visibility_ms=100), 0)
    assert isinstance(batch, InFlightBatch)
    assert not queues.table.entries
    assert len(all_timers(queues.table.timers)) == 1
    assert queues.leases.settle_span(1, COUNT, "3.1") == [(1, COUNT, DONE)]
    assert queues.leases.settle_span(1, COUNT, "3.1") == [(1, COUNT, SETTLING)]
    check(queues)
    queues.remove_all([(1, COUNT)], 0)
    check(queues)
    assert (queues.table.held, queues.table.memory_bytes, queues.table.counts("q").bytes) == (
        0,
        QUEUE_BYTES,
        0,
    )


def test_partial_ack_leaves_the_rest_leased() -> None:
    queues = make_queues()
    take(queues)
    assert queues.leases.settle_span(5, 8, "3.1") == [(5, 8, DONE)]
    check(queues)
    queues.remove_all([(5, 8)], 0)
    check(queues)
    assert take(queues, now=99) == []
    queues.tick(100)
    assert take(queues, now=100) == [1, 2, 3, 4, *range(9, COUNT + 1)]
    assert queues.leases.settle_span(9, 9, "3.1") == [(9, 9, OVERTAKEN)]


def test_wrong_receipt_acks_nothing() -> None:
    for text in ("3.2", "3.0", "4.1", "x", "2.1"):
        queues = make_queues()
        take(queues)
        assert queues.leases.settle_span(1, COUNT, text) == [(1, COUNT, OVERTAKEN)], text
        assert queues.leases.nack(4, Receipt(2, 1), 0, 0) is OVERTAKEN
        check(queues)


def test_settling_batch_is_not_redelivered_on_expiry() -> None:
    queues = make_queues()
    take(queues)
    queues.leases.settle_span(1, 10, None)
    queues.tick(1_000)
    check(queues)
    assert take(queues, now=1_000) == list(range(11, COUNT + 1))


def test_nack_or_extend_takes_one_message_out_of_batch() -> None:
    queues = make_queues()
    take(queues)
    assert queues.leases.nack(7, Receipt(EPOCH, 1), 0, 0) is DONE
    check(queues)
    assert queues.leases.extend(9, Receipt(EPOCH, 1), 500, 0) is DONE
    check(queues)
    assert take(queues, limit=1) == [7]
    queues.tick(100)
    # The new lease of message 7 expires together with the batch. Only message 9 has a longer lease.
    assert take(queues, now=100) == [*range(1, 7), 7, 8, *range(10, COUNT + 1)]
    queues.tick(500)
    assert take(queues, now=500, limit=30) == [*range(1, COUNT + 1)]


def test_released_batch_is_not_an_attempt_and_its_receipt_is_stale() -> None:
    queues = make_queues(max_deliveries=1)
    spans = receipts_of(queues.dispatcher.take(Consume("q", COUNT, visibility_ms=100), 0))
    queues.leases.settle_span(3, 4, None)
    queues.leases.release_all(spans, 0)
    check(queues)
    redelivered = flatten_entries(queues.dispatcher.take(Consume("q", COUNT, visibility_ms=100), 0))
    assert [entry.lsn for entry in redelivered] == [1, 2, *range(5, COUNT + 1)]
    assert {entry.counted_attempts for entry in redelivered} == {1}
    assert [verdict for *_, verdict in queues.leases.settle_span(1, 2, "3.1")] == [OVERTAKEN] * 2
    assert not queues.drain()[1]


def test_rejected_ack_restores_the_lease() -> None:
    queues = make_queues()
    take(queues)
    queues.leases.settle_span(1, 10, None)
    queues.leases.settle_span(11, 15, None)
    queues.leases.unsettle_all([(1, 10)], 50)
    check(queues)
    assert queues.table.counts("q").in_flight == COUNT
    queues.leases.unsettle_all([(11, 15)], 100)
    check(queues)
    assert take(queues, now=100) == [11, 12, 13, 14, 15]
    queues.tick(100)
    assert take(queues, now=100) == [*range(1, 11), *range(16, COUNT + 1)]


def test_waiter_receives_whole_expired_batch() -> None:
    queues = make_queues()
    take(queues)
    queues.dispatcher.wait(7, Consume("q", COUNT, visibility_ms=100))
    queues.tick(100)
    (grant,) = queues.drain()[0]
    assert [entry.lsn for entry in flatten_entries(grant.entries)] == list(range(1, COUNT + 1))


def test_batch_is_dead_lettered_after_last_attempt() -> None:
    queues = make_queues(max_deliveries=1)
    take(queues)
    queues.tick(100)
    removals = queues.drain()[1]
    assert [(removal.entry.lsn, removal.reason) for removal in removals] == [
        (lsn, RemovalReason.EXHAUSTED) for lsn in range(1, COUNT + 1)
    ]
    check(queues)


def test_purge_removes_leased_batches() -> None:
    queues = make_queues()
    take(queues)
    spans, purged_backlog, _ = queues.purges.take_slice("q", COUNT, 1000)
    assert (spans, purged_backlog) == ([(1, COUNT)], None)
    queues.tick(100)
    assert take(queues, now=100) == []
    queues.remove_all([(1, COUNT)], 100)
    assert queues.table.held == 0


def test_time_jump_does_not_shorten_batch_lease() -> None:
    queues = make_queues()
    take(queues)
    queues.leases.postpone(1_000)
    queues.tick(1_099)
    assert take(queues, now=1_099) == []
    queues.tick(1_100)
    assert take(queues, now=1_100) == list(range(1, COUNT + 1))


def test_successor_honors_batch_lease_and_receipt() -> None:
    queues = make_queues()
    take(queues)
    queues.leases.settle_span(1, 4, None)  # This ack is uncommitted when the leader fails.
    leases = decode_leases(queues.table.shared_leases.encode(queues.table.in_flight))
    assert [(lease.lsn, lease.count) for lease in leases] == [(1, 4), (5, 16)]
    successor = make_queues(EPOCH + 1)
    for lease in leases:
        successor.leases.restore(lease, 10)
        check(successor)
    # The messages that were being acked have no running lease, so they are redelivered.
    assert take(successor, now=10) == [1, 2, 3, 4]
    assert successor.leases.settle_span(6, 8, "3.1") == [(6, 8, DONE)]
    successor.tick(100)
    assert take(successor, now=100, limit=30) == [5, *range(9, COUNT + 1)]


def test_successor_honors_lease_of_partly_missing_batch() -> None:
    queues = make_queues()
    take(queues)
    leases = decode_leases(SharedLeases().encode(queues.table.in_flight))
    successor = make_queues(EPOCH + 1, first=8)
    successor.leases.restore(leases[0], 10)
    check(successor)
    assert take(successor, now=10, limit=30) == list(range(21, 28))


def test_only_changed_leases_are_encoded_again() -> None:
    queues = make_queues()
    table, receipt = queues.table, Receipt(EPOCH, 1)
    take(queues)
    for lsn in range(1, COUNT):
        queues.leases.nack(lsn, receipt, 60_000, 0, has_failed=False)
    table.shared_leases.encode(table.in_flight)
    queues.leases.extend(COUNT, receipt, 500, 0)
    with mock.patch.object(shared_leases, "Lease", wraps=shared_leases.Lease) as build_lease:
        encoded = table.shared_leases.encode(table.in_flight)
    assert build_lease.call_count == 1
    ends_ms = [(lease.due_ms, lease.delayed_until_ms) for lease in decode_leases(encoded)]
    assert ends_ms == [(500, 0)] + [(0, 60_000)] * (COUNT - 1)


def test_shared_leases_are_limited() -> None:
    sizes = array("I", [0]) * 1000
    batches = [
        InFlightBatch(1024 * n + 1, 1000, "q", 0, 0, sizes, 0, EPOCH, 0, 9) for n in range(30)
    ]
    leases = decode_leases(SharedLeases().encode(batches))
    assert sum(lease.count for lease in leases) == MAX_LEASES
    lease_of_1025_messages = b"\x91\x97\x01\x03\x01\x09\x00\x00\xcd\x04\x01"
    assert decode_leases(lease_of_1025_messages) == []


def test_late_or_duplicate_read_ahead_is_not_cached() -> None:
    queues = make_queues()
    meta, bodies = MessageMeta("q", 0, 7), [body(lsn) for lsn in range(1, COUNT + 1)]
    memory_before = queues.table.memory_bytes
    assert not queues.table.cache_bodies("q", 1, meta, bodies), "already cached"
    assert take(queues, limit=16) == list(range(1, 17))
    assert not queues.table.cache_bodies("q", 1, meta, bodies[:16]), "already delivered"
    assert not queues.table.cache_bodies("q", 15, meta, bodies[14:18]), "partly delivered"
    assert not queues.table.cache_bodies("other", 17, meta, bodies[16:])
    check(queues)
    assert take(queues) == [17, 18, 19, 20]
    queues.remove_all([(1, COUNT)], 0)
    assert memory_before > queues.table.memory_bytes == QUEUE_BYTES
