"""Invariants of the delivery state, which tests and simulations check after each step."""

from copy import copy

from message_queue.core.delivery.message import State
from message_queue.core.delivery.partition_queues import PartitionQueues
from message_queue.core.delivery.queue_state import QueueState
from message_queue.core.delivery.shared_leases import SharedLeases, decode_leases
from message_queue.core.ids import pack_lsn
from message_queue.core.sequence_sets import CHUNK_BITS
from queue_support.delivery_helpers import all_timers, backlog_lsns, cached_lsns
from queue_support.lsn_sets import list_lsns


def check(queues: PartitionQueues) -> None:
    """Raise AssertionError for the first invariant that does not hold. O(messages)."""
    table = queues.table
    timers: dict[int, int] = {}
    for due_ms, lsn in all_timers(table.timers):
        timers[lsn] = min(due_ms, timers.get(lsn, due_ms))
    for lsn, entry in table.entries.items():
        # Every entry is stored under its own LSN and is still held.
        assert entry.lsn == lsn
        assert entry.state is not State.GONE
        # A delay or a lease has a timer that fires no later than its end.
        if entry.state in (State.DELAYED, State.LEASED):
            assert timers.get(lsn, entry.due_ms + 1) <= entry.due_ms, (
                "a delayed or leased message has no timer"
            )
        # No receipt comes from a future epoch.
        assert 0 <= entry.epoch <= table.epoch
        assert 0 <= entry.unseen <= entry.attempt
    delivered = {lsn for lsn, entry in table.entries.items() if entry.attempt}
    leased = {lsn for lsn, entry in table.entries.items() if entry.state is State.LEASED}
    assert delivered | leased <= set(table.delivered) <= set(table.entries), (
        "`delivered` is inconsistent with the entries"
    )
    cached, fresh = copy(table.shared_leases), SharedLeases()  # Encoding changes the object.
    vars(cached).update({name: copy(value) for name, value in vars(cached).items()})
    for entry in table.delivered.values():
        fresh.update(entry)
    assert set(decode_leases(cached.encode(()))) == set(decode_leases(fresh.encode(()))), (
        "a change of an entry is missing from the shared leases"
    )
    in_batches: set[int] = set()
    for batch in table.in_flight:
        lsns = set(range(batch.first, batch.last + 1))
        # A message is in only one place.
        assert not lsns & (in_batches | set(table.entries)), (
            "a message is in a batch and also elsewhere"
        )
        assert batch.first >> CHUNK_BITS == batch.last >> CHUNK_BITS
        assert len(batch.sizes) == batch.count > 0
        assert batch.body_bytes == sum(batch.sizes)
        assert batch.bodies is None or [len(body) for body in batch.bodies] == list(batch.sizes)
        assert 0 < batch.epoch <= table.epoch
        if not batch.settling:
            assert timers.get(batch.first, batch.due_ms + 1) <= batch.due_ms, (
                "a leased batch has no timer"
            )
        in_batches |= lsns
    assert len(in_batches) == table.in_flight.messages
    assert table.in_flight.count == sum(1 for _ in table.in_flight)
    all_waiting = {pack_lsn(*lsn) for lsn in list_lsns(queues.purges.uncommitted)}
    for queue in table.by_name.values():
        waiting = set(backlog_lsns(queue.backlog))
        assert not waiting & (set(table.entries) | in_batches), (
            "a message is both active and in the backlog"
        )
        all_waiting |= waiting
        _check_queue(queues, queue, waiting)
    resident = [entry.body_bytes for entry in table.entries.values() if entry.body is not None]
    resident += [batch.body_bytes for batch in table.in_flight if batch.bodies is not None]
    assert table.resident_bytes == sum(resident), "resident_bytes is wrong"
    # Exactly the idle queues can be forgotten.
    assert table._idle == {
        name: queue
        for name, queue in table.by_name.items()
        if not (queue.held or queue.waiters or queue.configured or queue.purges)
    }
    # A pending retention check never outlives its queue or the queue's retention.
    for name in queues.retention.due_ms:
        assert table.settings(name).retention_ms is not None
    # Every cached body belongs to a message that is waiting or being purged.
    assert set(cached_lsns(table.waiting_batches)) <= all_waiting, "a body outlives its message"


def _check_queue(queues: PartitionQueues, queue: QueueState, waiting: set[int]) -> None:
    table = queues.table
    entries = [entry for entry in table.entries.values() if entry.queue == queue.name]
    batches = [batch for batch in table.in_flight if batch.queue == queue.name]
    actual_counts = [0] * len(State)
    for entry in entries:
        actual_counts[entry.state] += 1
    for batch in batches:
        actual_counts[batch.state] += batch.count
    assert actual_counts == queue.counts, (
        f"{queue.name}: counts are {queue.counts}, expected {actual_counts}"
    )
    sizes = [entry.body_bytes for entry in entries] + [batch.body_bytes for batch in batches]
    assert queue.bytes == sum(sizes)
    assert len(waiting) == queue.backlog.count
    index_entries = [table.waiting_batches.entry(lsn) for lsn in waiting]
    sizes = [index_entry.body_bytes for index_entry in index_entries if index_entry is not None]
    assert len(sizes) < len(waiting) or sum(sizes) == queue.backlog.bytes, "wrong backlog size"
    # No consumer waits while a message is available.
    ready = queue.ready.peek() is not None
    available = ready or bool(waiting)
    suspended = queues.dispatcher.paused or queues.dispatcher.is_clearing(queue.name)
    assert suspended or not (available and queue.waiters), (
        "a consumer waits although a message is ready"
    )
    assert ready == bool(actual_counts[State.READY]), (
        "the ready list disagrees with the READY count"
    )
    # Only the first message of a group is offered, and only while the group has no consumer.
    for name, group in queue.groups.items():
        if group.head is None:
            continue
        group_entries = [entry for entry in entries if entry.group == name]
        assert group.head in group_entries
        assert group.head.lsn == min(entry.lsn for entry in group_entries), (
            "a group's head is not its first member"
        )
        offered = [entry for entry in group_entries if entry.state is State.READY]
        assert offered in ([], [group.head])
        states = {entry.state for entry in group_entries}
        assert not {State.READY, State.LEASED} <= states, "a group can get a second consumer"
        assert group.head.state is not State.BEHIND or states & {State.LEASED, State.SETTLING}, (
            "a group is locked without a consumer"
        )
