"""The summary of locks for the dashboard, with the most contended locks first.

The response is encoded incrementally, like those in `listing`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from heapq import nsmallest
from itertools import islice
from typing import TypeVar

import msgspec

from lock_manager.api.listing import NAMES
from lock_manager.core.locks.commands import LockType
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.state import Lock, holder_views
from lock_manager.core.locks.views import WaiterView, waiter_views

PEOPLE = 5  # How many holders and how many waiters are listed for each lock.
T = TypeVar("T")
_encode = msgspec.json.Encoder().encode


class HolderInBrief(msgspec.Struct, omit_defaults=True):
    """A holder of a lock. `expires_in_ms` and `ttl_ms` are omitted if it has no lease."""

    client_id: str
    lock_type: LockType
    fencing_token: int
    expires_in_ms: int | None = None
    ttl_ms: int | None = None
    permits: int = 0


class LockInBrief(msgspec.Struct, omit_defaults=True):
    """A lock with its first few holders and waiters, and the total number of each."""

    lock_name: str
    holders: list[HolderInBrief]
    held_by: int
    waiters: list[WaiterView]
    waited_for_by: int
    limit: int = 0


class Overview(msgspec.Struct):
    """The response of `GET /overview`. `matching` counts all locks that match the search."""

    locks: list[LockInBrief]
    matching: int


def overview(machine: LockMachine, now_ms: int, most: int, sought: str) -> Iterator[bytes]:
    """Encode up to `limit` locks whose name, holder or waiter contains `search`."""
    table, sought = machine.table, sought.casefold()
    waited: Counter[str] = Counter()
    for waiters in _some(list(table.waiters.values())):
        waited.update(ask.lock_name for waiter in waiters for ask in waiter.lock_requests)
        yield b""
    of_clients: set[str] = set()
    for clients in _some(list(table.clients.values()) if sought else []):
        for client in clients:
            if sought in client.client_id.casefold():
                of_clients.update(hold.lock_name for hold in client.iter_holds())
                of_clients.update(client.waits or ())
        yield b""
    first: list[str] = []
    matching = 0
    for names in _some(list(table.locks)):
        if sought:
            names = [name for name in names if sought in name.casefold() or name in of_clients]
        matching += len(names)
        first = nsmallest(most, first + names, key=lambda name: (-waited[name], name))
        yield b""
    yield b'{"locks":['
    comma = b""
    for name in first:
        lock = table.locks.get(name)
        if lock is not None:  # The lock may have been deleted since the search.
            yield comma + _encode(_brief(lock, now_ms))
            comma = b","
    yield b'],"matching":%d}' % matching


def _some(things: list[T]) -> Iterator[list[T]]:
    """Split a list into slices that are small enough to scan in one step."""
    return (things[at : at + NAMES] for at in range(0, len(things), NAMES))


def _brief(lock: Lock, now_ms: int) -> LockInBrief:
    holders = lock.holders
    holds = list(islice(lock.iter_holds(), PEOPLE))
    return LockInBrief(
        lock.name,
        [
            HolderInBrief(
                seen.client_id,
                seen.lock_type,
                seen.fencing_token,
                seen.expires_in_ms,
                hold.ttl_ms or None,
                seen.permits,
            )
            for hold, seen in zip(holds, holder_views(lock, holds, now_ms), strict=True)
        ],
        len(holders) if isinstance(holders, dict) else len(holds),
        list(waiter_views(lock, islice(lock.queue_entries(), PEOPLE), now_ms)),
        len(lock.queue or ()) + len(lock.conversions or ()),
        lock.limit,
    )
