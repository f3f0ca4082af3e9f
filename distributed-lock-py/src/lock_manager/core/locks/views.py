"""Read-only views of the lock state machine, for the GET endpoints."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from lock_manager.core.locks.commands import LockType
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import HolderView
from lock_manager.core.locks.state import Lock, WaitQueueEntry, holder_views


class WaiterView(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A waiter as shown to clients."""

    client_id: str
    lock_type: LockType
    position: int  # The first waiter has position 1.
    waiting_ms: int
    permits: int = 0


class LockView(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A lock with its holders and waiters, as shown to clients."""

    lock_name: str
    holders: list[HolderView]
    waiters: list[WaiterView]
    limit: int = 0  # Set only for a semaphore.


class Edge(msgspec.Struct, frozen=True, gc=False):
    """An edge of the wait-for graph: `blocker` holds `lock_name` or is queued ahead of `waiter`."""

    waiter: str
    blocker: str
    lock_name: str


def lock_view(machine: LockMachine, lock_name: str, now_ms: int) -> LockView:
    """Return a view of one lock at cluster time `now_ms`.

    An unused name is shown as a free lock.
    """
    lock = machine.table.locks.get(lock_name)
    if lock is None:
        return LockView(lock_name, [], [])
    holders = list(holder_views(lock, lock.iter_holds(), now_ms))
    return LockView(
        lock_name, holders, list(waiter_views(lock, lock.queue_entries(), now_ms)), lock.limit
    )


def validate(machine: LockMachine, lock_name: str, fencing_token: int) -> bool:
    """Return whether a current holder of the lock has this fencing token."""
    table = machine.table
    lock = table.locks.get(lock_name)
    return lock is not None and any(
        hold.token == fencing_token and not table.is_overdue(hold) for hold in lock.iter_holds()
    )


def waiter_views(
    lock: Lock, entries: Iterable[WaitQueueEntry], now_ms: int
) -> Iterator[WaiterView]:
    """Yield the client-facing view of each queue entry.

    `entries` must start at the queue's head.
    """
    for position, entry in enumerate(entries, 1):
        yield WaiterView(
            entry.waiter.client_id,
            lock.type_of(entry.weight),
            position,
            max(0, now_ms - entry.waiter.since_ms),
            entry.weight if lock.limit else 0,
        )
