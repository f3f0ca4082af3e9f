"""Read-only views of the lock state machine, for the GET endpoints."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from lock_manager.core.locks.commands import LockType
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import HolderView
from lock_manager.core.locks.state import Lock, Place, shown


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


def lock(machine: LockMachine, lock_name: str, now_ms: int) -> LockView:
    """Return a view of one lock at cluster time `now_ms`.

    An unused name is shown as a free lock.
    """
    found = machine.table.locks.get(lock_name)
    if found is None:
        return LockView(lock_name, [], [])
    holders = list(shown(found, found.each_hold(), now_ms))
    return LockView(lock_name, holders, list(waiting(found, found.places(), now_ms)), found.limit)


def validate(machine: LockMachine, lock_name: str, fencing_token: int) -> bool:
    """Return whether the token belongs to a current hold on the lock."""
    table = machine.table
    found = table.locks.get(lock_name)
    return found is not None and any(
        hold.token == fencing_token and not table.is_over(hold) for hold in found.each_hold()
    )


def waiting(lock: Lock, places: Iterable[Place], now_ms: int) -> Iterator[WaiterView]:
    """Yield the client-facing view of each queue entry.

    `entries` must start at the queue's head.
    """
    for position, place in enumerate(places, 1):
        yield WaiterView(
            place.waiter.client_id,
            lock.type_of(place.weight),
            position,
            max(0, now_ms - place.waiter.since_ms),
            place.weight if lock.limit else 0,
        )
