"""Incremental JSON encoding of long lists.

Encoding a large response in one call would block the event loop long enough for the leader to lose
leadership. Each function here is therefore a generator of small chunks, and the caller lets the
event loop run between them.

The state machine may change between chunks. The lists of a lock's holders and waiters are copied
together, but two locks in one response may reflect different moments.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from itertools import islice

import msgspec

from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.state import FULL_WEIGHT, Lock, holder_views
from lock_manager.core.locks.views import Edge, waiter_views
from lock_manager.vendor.nodekit.http.chunking import join_chunks as in_steps

ROWS = 200
NAMES = 5_000
_encode = msgspec.json.Encoder().encode


def locks(machine: LockMachine, now_ms: int, most: int, after: str) -> Iterator[bytes]:
    """Encode up to `limit` held or awaited locks, sorted by name and starting after `after`."""
    page = yield from _names(machine, most + 1, after)
    shown = 0
    yield b'{"locks":['
    for name in page[:most]:
        lock = machine.table.locks.get(name)
        if lock is not None and (lock.holders or lock.has_waiters):
            yield b"," if shown else b""
            yield from _lock(lock, now_ms)
            shown += 1
    yield b"]"
    if len(page) > most:
        yield b',"truncated":true,"next":' + _encode(page[most - 1])
    yield b"}"


def _names(machine: LockMachine, most: int, after: str) -> Generator[bytes, None, list[str]]:
    """Return the first `limit` names after `after`, yielding an empty chunk after each step."""
    names = list(machine.table.locks)
    first: list[str] = []
    for start in range(0, len(names), NAMES):
        found = [name for name in names[start : start + NAMES] if name > after]
        if len(first) == most:
            last = first[-1]
            found = [name for name in found if name < last]
        if found:
            found.sort()
            first += found
            first.sort()  # Fast, because it merges two sorted runs.
            del first[most:]
        yield b""
    return first


def one(machine: LockMachine, now_ms: int, lock_name: str) -> Iterator[bytes]:
    """Encode one lock. An unused name is shown as a free lock."""
    lock = machine.table.locks.get(lock_name)
    yield from _lock(lock or Lock(lock_name, 0), now_ms)


def _lock(lock: Lock, now_ms: int) -> Iterator[bytes]:
    """Encode a lock with all its holders and waiters, in the format of `LockView`."""
    holds, places = list(lock.iter_holds()), list(lock.queue_entries())
    yield b'{"lock_name":' + _encode(lock.name) + b',"holders":['
    yield from _rows(holder_views(lock, holds, now_ms))
    yield b'],"waiters":['
    yield from _rows(waiter_views(lock, places, now_ms))
    yield b'],"limit":%d}' % lock.limit if lock.limit else b"]}"


def wait_graph(machine: LockMachine, most: int) -> Iterator[bytes]:
    """Encode up to `limit` edges of the wait-for graph."""
    edges = _edges(machine)
    yield b'{"edges":['
    yield from _rows(islice(edges, most))
    yield b"]}" if next(edges, None) is None else b'],"truncated":true}'


def _edges(machine: LockMachine) -> Iterator[Edge]:
    waiters = list(machine.table.waiters.values())
    for name in dict.fromkeys(ask.lock_name for waiter in waiters for ask in waiter.lock_requests):
        lock = machine.table.locks.get(name)
        if lock is not None:
            yield from _edges_of(lock)


def _edges_of(lock: Lock) -> Iterator[Edge]:
    """Yield an edge from each blocked waiter to each holder or earlier waiter that blocks it.

    On a plain lock, shared holders and waiters block only exclusive requests.
    """
    everybody = [(hold.client_id, hold.weight) for hold in lock.iter_holds()]
    exclusive = [one for one in everybody if one[1] == FULL_WEIGHT]
    room = lock.capacity - lock.load
    for place in list(lock.queue_entries()):
        added, me = lock.added_weight(place), place.waiter.client_id
        if added > max(room, 0):
            in_the_way = everybody if lock.limit or place.weight == FULL_WEIGHT else exclusive
            for client_id, _ in in_the_way:
                if client_id != me:
                    yield Edge(me, client_id, lock.name)
        room -= added
        everybody.append((me, place.weight))
        if place.weight == FULL_WEIGHT:
            exclusive.append((me, place.weight))


def _rows(rows: Iterable[msgspec.Struct]) -> Iterator[bytes]:
    """Encode the elements of a JSON array, without the brackets."""
    rows = iter(rows)
    comma = b""
    while some := list(islice(rows, ROWS)):
        yield comma + _encode(some)[1:-1]
        comma = b","
