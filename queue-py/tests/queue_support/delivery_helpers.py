"""Shortcuts for tests of the delivery machine."""

from collections.abc import Iterable, Mapping

from message_queue.core.delivery.backlog import Backlog, WaitingBatches
from message_queue.core.delivery.in_flight import InFlightBatch, Leased, Timers, batch_entries
from message_queue.core.delivery.index import IndexChunk
from message_queue.core.delivery.machine import PartitionMachine
from message_queue.core.delivery.message import PRIORITIES, MessageEntry, Receipt
from message_queue.core.delivery.partition_queues import PartitionQueues


def flatten_entries(leased: Iterable[Leased]) -> list[MessageEntry]:
    """Flatten leased items into one entry per message."""
    return [
        entry
        for item in leased
        for entry in (batch_entries(item) if type(item) is InFlightBatch else (item,))
    ]


def restore(
    machine: PartitionMachine,
    held: Iterable[tuple[int, bytes, int]],
    settings: Mapping[str, bytes],
    leases: bytes,
    now_ms: int,
) -> list[str]:
    """Rebuild a machine without an index, and describe each record that is unreadable.

    `held` has the (LSN, meta, body size) of each held put, in LSN order.
    """
    unreadable = machine.restore_settings(settings, now_ms)
    for put in held:
        unreadable += machine.restore_chunk(IndexChunk(put[0] & ~1023, (), [put], 0), now_ms)
    machine.restore_leases(leases, now_ms)
    return unreadable


def backlog_lsns(backlog: Backlog) -> list[int]:
    """Return the LSN of every waiting message."""
    spans = [span for level in range(PRIORITIES) for span in backlog.after(level, 0, backlog.count)]
    return [lsn for first, last in spans for lsn in range(first, last + 1)]


def cached_lsns(batches: WaitingBatches) -> list[int]:
    """Return the LSN of every cached body."""
    return [
        lsn
        for block in batches._blocks.values()
        for batch in block
        for lsn, body in enumerate(batch.bodies, batch.first)
        if body is not None
    ]


def all_timers(timers: Timers) -> list[tuple[int, int]]:
    """Return all timers, including stale ones."""
    return list(timers._heap)


def receipt_of(queues: PartitionQueues, lsn: int) -> Receipt:
    """Return the receipt of a message's latest delivery."""
    entry = queues.table.get_entry(lsn)
    assert entry is not None
    return Receipt(entry.epoch, entry.attempt)
