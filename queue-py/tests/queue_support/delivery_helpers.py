"""Shortcuts for tests of the delivery machine."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from message_queue.core.delivery.backlog import IndexChunk
from message_queue.core.delivery.in_flight import InFlightBatch, Leased, batch_entries
from message_queue.core.delivery.machine import PartitionMachine
from message_queue.core.delivery.message import MessageEntry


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
