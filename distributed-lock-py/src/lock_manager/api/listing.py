"""Incremental JSON encoding of long lists.

Encoding a large response in one call would block the event loop long enough for the leader to lose
leadership. Each function here is therefore a generator of small chunks, and the caller lets the
event loop run between them.

The state machine may change between chunks. The lists of a lock's holders and waiters are copied
together, but two locks in one response may reflect different moments.

`/locks` is sorted by name so that it can be paginated. Each page scans all names, which takes
100 ms for a million locks.
"""

from collections.abc import Generator, Iterable, Iterator
from itertools import batched, islice

import msgspec

from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.state import FULL_WEIGHT, Lock, holder_views
from lock_manager.core.locks.views import Edge, waiter_views

# The work done between two yields to the event loop: rows encoded, or lock names scanned.
ROWS_PER_CHUNK = 200
NAMES_PER_STEP = 5_000


def encode_locks(machine: LockMachine, now_ms: int, limit: int, after: str) -> Iterator[bytes]:
    """Encode up to `limit` held or awaited locks, sorted by name and starting after `after`."""
    # Look up one extra name to find out whether another page follows.
    page = yield from _find_names(machine, limit + 1, after)
    count = 0
    yield b'{"locks":['
    for name in page[:limit]:
        lock = machine.table.locks.get(name)
        if lock is not None and (lock.holders or lock.has_waiters):
            yield b"," if count else b""
            yield from _encode_lock(lock, now_ms)
            count += 1
    yield b"]"
    if len(page) > limit:
        yield b',"truncated":true,"next":' + msgspec.json.encode(page[limit - 1])
    yield b"}"


def _find_names(machine: LockMachine, limit: int, after: str) -> Generator[bytes, None, list[str]]:
    """Return the first `limit` lock names that sort after `after`.

    Yield an empty chunk after each step of the scan, so that the event loop can run.
    """
    names = list(machine.table.locks)
    first_names: list[str] = []
    for batch in batched(names, NAMES_PER_STEP, strict=False):
        candidates = [name for name in batch if name > after]
        if len(first_names) == limit:
            cutoff_name = first_names[-1]
            candidates = [name for name in candidates if name < cutoff_name]
        if candidates:
            candidates.sort()
            first_names += candidates
            first_names.sort()  # Fast, because it merges two sorted runs.
            del first_names[limit:]
        yield b""
    return first_names


def encode_lock(machine: LockMachine, now_ms: int, lock_name: str) -> Iterator[bytes]:
    """Encode one lock. An unused name is shown as a free lock."""
    lock = machine.table.locks.get(lock_name)
    yield from _encode_lock(lock or Lock(lock_name, 0), now_ms)  # Limit 0: not a semaphore.


def _encode_lock(lock: Lock, now_ms: int) -> Iterator[bytes]:
    """Encode a lock with all its holders and waiters, in the format of `LockView`."""
    holds, entries = list(lock.iter_holds()), list(lock.queue_entries())
    yield b'{"lock_name":' + msgspec.json.encode(lock.name) + b',"holders":['
    yield from _encode_rows(holder_views(lock, holds, now_ms))
    yield b'],"waiters":['
    yield from _encode_rows(waiter_views(lock, entries, now_ms))
    yield b'],"limit":%d}' % lock.limit if lock.limit else b"]}"


def encode_wait_graph(machine: LockMachine, limit: int) -> Iterator[bytes]:
    """Encode up to `limit` edges of the wait-for graph."""
    edges = _iter_edges(machine)
    yield b'{"edges":['
    yield from _encode_rows(islice(edges, limit))
    yield b"]}" if next(edges, None) is None else b'],"truncated":true}'


def _iter_edges(machine: LockMachine) -> Iterator[Edge]:
    """Yield the edges of the wait-for graph for every lock that has a waiter."""
    waiters = list(machine.table.waiters.values())
    for name in dict.fromkeys(
        request.lock_name for waiter in waiters for request in waiter.lock_requests
    ):
        lock = machine.table.locks.get(name)
        if lock is not None:
            yield from _iter_lock_edges(lock)


def _iter_lock_edges(lock: Lock) -> Iterator[Edge]:
    """Yield an edge from each blocked waiter to each holder or earlier waiter that blocks it.

    A weight is the share of the lock's capacity that a holder or a waiter needs. An exclusive
    request has `FULL_WEIGHT`. Unless the lock is a semaphore, shared holders and waiters block only
    exclusive requests.
    """
    # The (client ID, weight) of each holder and of each waiter that was already visited.
    ahead = [(hold.client_id, hold.weight) for hold in lock.iter_holds()]
    # A reservation is shown under the name of the client that it replaces.
    owners = {hold.client_id: hold.owner for hold in lock.iter_holds() if hold.is_reservation}
    exclusive_ahead = [(client_id, weight) for client_id, weight in ahead if weight == FULL_WEIGHT]
    free_capacity = lock.capacity - lock.load
    for entry in list(lock.queue_entries()):
        added_weight, waiting_client = lock.added_weight(entry), entry.waiter.client_id
        if added_weight > max(free_capacity, 0):
            blockers = ahead if lock.limit or entry.weight == FULL_WEIGHT else exclusive_ahead
            for client_id, _ in blockers:
                if client_id != waiting_client:
                    yield Edge(waiting_client, owners.get(client_id, client_id), lock.name)
        free_capacity -= added_weight
        ahead.append((waiting_client, entry.weight))
        if entry.weight == FULL_WEIGHT:
            exclusive_ahead.append((waiting_client, entry.weight))


def _encode_rows(rows: Iterable[msgspec.Struct]) -> Iterator[bytes]:
    """Encode the elements of a JSON array, without the brackets."""
    for index, chunk in enumerate(batched(rows, ROWS_PER_CHUNK, strict=False)):
        yield (b"," if index else b"") + msgspec.json.encode(chunk)[1:-1]
