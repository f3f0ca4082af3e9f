"""The summary of locks for the dashboard, with the most contended locks first.

The response is encoded incrementally, like those in `listing`.
"""

from collections import Counter
from collections.abc import Iterator
from heapq import nsmallest
from itertools import batched, islice

import msgspec

from lock_manager.api.listing import NAMES_PER_STEP
from lock_manager.core.locks.commands import LockType
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.state import Lock, holder_views
from lock_manager.core.locks.views import WaiterView, waiter_views

MAX_CLIENTS_SHOWN = 5  # How many holders and how many waiters are listed for each lock.


class HolderSummary(msgspec.Struct, omit_defaults=True):
    """A holder of a lock.

    Attributes:
        client_id: The client that acquired the lock. Example: "job-7f3a"
        lock_type: The mode in which the lock is held.
        fencing_token: The token of the hold. Example: 42
        expires_in_ms: The time until the lease expires. Omitted without a lease. Example: 8200
        ttl_ms: The duration of the lease. Omitted without a lease. Example: 10000
        permits: The permits that it holds. Present only for a semaphore. Example: 1
        value: The value that the client attached, if any. Example: "10.0.0.5:80"
        min_hold_ms: What remains of the minimum hold time, if any. Example: 58000
        released: Present and true if the client no longer holds the lock, and only its minimum hold
            time keeps the lock unavailable.
    """

    client_id: str
    lock_type: LockType
    fencing_token: int
    expires_in_ms: int | None = None
    ttl_ms: int | None = None
    permits: int = 0
    value: str = ""
    min_hold_ms: int = 0
    released: bool = False


class LockSummary(msgspec.Struct, omit_defaults=True):
    """A lock with its first few holders and waiters.

    Attributes:
        lock_name: The name of the lock. Example: "jobs"
        holders: The first five holders.
        held_by: The number of all holders. Example: 1
        waiters: The first five waiters.
        waited_for_by: The number of all waiters. Example: 1
        limit: The total number of permits. Present only for a semaphore. Example: 3
    """

    lock_name: str
    holders: list[HolderSummary]
    held_by: int
    waiters: list[WaiterView]
    waited_for_by: int
    limit: int = 0


class Overview(msgspec.Struct):
    """The response of `GET /overview`.

    Attributes:
        locks: The matching locks with the most waiters.
        matching: The number of all locks that match the search. Example: 1
    """

    locks: list[LockSummary]
    matching: int


def encode_overview(machine: LockMachine, now_ms: int, limit: int, search: str) -> Iterator[bytes]:
    """Encode up to `limit` locks whose name, holder or waiter contains `search`.

    While scanning, yield empty chunks so that the event loop can run.
    """
    table, search = machine.table, search.casefold()
    waiter_counts: Counter[str] = Counter()
    for waiters in batched(list(table.waiters.values()), NAMES_PER_STEP, strict=False):
        waiter_counts.update(
            request.lock_name for waiter in waiters for request in waiter.lock_requests
        )
        yield b""
    locks_of_matching_clients: set[str] = set()
    for clients in batched(
        list(table.clients.values()) if search else [], NAMES_PER_STEP, strict=False
    ):
        for client in clients:
            if search in client.client_id.casefold():
                locks_of_matching_clients.update(hold.lock_name for hold in client.iter_holds())
                locks_of_matching_clients.update(client.waits or ())
        yield b""
    top_names: list[str] = []
    match_count = 0
    for batch in batched(list(table.locks), NAMES_PER_STEP, strict=False):
        names = [
            name
            for name in batch
            if not search or search in name.casefold() or name in locks_of_matching_clients
        ]
        match_count += len(names)
        top_names = nsmallest(
            limit, top_names + names, key=lambda name: (-waiter_counts[name], name)
        )
        yield b""
    yield b'{"locks":['
    separator = b""
    for name in top_names:
        lock = table.locks.get(name)
        if lock is not None:  # The lock may have been deleted since the search.
            yield separator + msgspec.json.encode(_summarize(lock, now_ms))
            separator = b","
    yield b'],"matching":%d}' % match_count


def _summarize(lock: Lock, now_ms: int) -> LockSummary:
    holders = lock.holders
    holds = list(islice(lock.iter_holds(), MAX_CLIENTS_SHOWN))
    return LockSummary(
        lock.name,
        [
            HolderSummary(
                view.client_id,
                view.lock_type,
                view.fencing_token,
                view.expires_in_ms,
                hold.ttl_ms or None,
                view.permits,
                view.value,
                max(0, (hold.expires_ms if view.released else hold.keep_until_ms) - now_ms),
                view.released,
            )
            for hold, view in zip(holds, holder_views(lock, holds, now_ms), strict=True)
        ],
        len(holders) if isinstance(holders, dict) else len(holds),
        list(waiter_views(lock, islice(lock.queue_entries(), MAX_CLIENTS_SHOWN), now_ms)),
        len(lock.queue or ()) + len(lock.conversions or ()),
        lock.limit,
    )
