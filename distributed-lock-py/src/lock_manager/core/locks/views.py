"""Read-only views of the lock state machine, for the GET endpoints."""

import hashlib
from collections.abc import Iterable, Iterator
from itertools import islice

import msgspec

from lock_manager.core.locks.commands import LockType
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import HolderView
from lock_manager.core.locks.state import Lock, WaitQueueEntry, holder_views

MAX_WATCHED_HOLDERS = 500


class WaiterView(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A waiter as shown to clients.

    Attributes:
        client_id: The waiting client. Example: "job-c41e"
        lock_type: The mode that it has requested.
        position: Its place in the queue, starting at 1. Example: 1
        waiting_ms: How long it has been waiting. Example: 1500
        permits: The permits that it has requested. Present only for a semaphore. Example: 1
    """

    client_id: str
    lock_type: LockType
    position: int
    waiting_ms: int
    permits: int = 0


class LockView(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A lock with its holders and waiters, as shown to clients.

    Attributes:
        lock_name: The name of the lock. Example: "jobs"
        holders: The holders, in grant order.
        waiters: The waiters, in queue order.
        limit: The total number of permits. Present only for a semaphore. Example: 3
    """

    lock_name: str
    holders: list[HolderView]
    waiters: list[WaiterView]
    limit: int = 0


class HoldersView(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The current holders of a lock.

    Attributes:
        lock_name: The name of the lock. Example: "jobs"
        version: An opaque text that changes with the holders, their tokens and their values.
            Example: "9f2c41d07be3a6558c01d4e7"
        holders: The first 500 holders, in grant order. Released holds are not listed.
        truncated: Present and true if there are more holders.
    """

    lock_name: str
    version: str
    holders: list[HolderView]
    truncated: bool = False


class Edge(msgspec.Struct, frozen=True, gc=False):
    """An edge of the wait-for graph.

    Attributes:
        waiter: The waiting client. Example: "job-c41e"
        blocker: A client that holds the lock or is queued ahead of the waiter. Example: "job-7f3a"
        lock_name: The name of the lock. Example: "jobs"
    """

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


def holders_view(machine: LockMachine, lock_name: str, now_ms: int) -> HoldersView:
    """Return the clients that hold a lock at cluster time `now_ms`, without any reservations.

    The version is a hash of the result, so it needs no replicated state. It has the same meaning on
    every node, and also for a lock that is not in the table (guarantee 12).
    """
    table = machine.table
    lock = table.locks.get(lock_name) or Lock(lock_name, 0)
    active_holds = (
        hold for hold in lock.iter_holds() if not (hold.is_reservation or table.is_overdue(hold))
    )
    holds = list(islice(active_holds, MAX_WATCHED_HOLDERS))
    is_truncated = next(active_holds, None) is not None
    state = [(hold.client_id, hold.token, hold.weight, hold.value) for hold in holds]
    digest = hashlib.blake2b(msgspec.msgpack.encode((state, is_truncated)), digest_size=12)
    holders = list(holder_views(lock, holds, now_ms))
    return HoldersView(lock_name, digest.hexdigest(), holders, is_truncated)


def validate(machine: LockMachine, lock_name: str, fencing_token: int) -> bool:
    """Return whether a current holder of the lock has this fencing token."""
    table = machine.table
    lock = table.locks.get(lock_name)
    return lock is not None and any(
        hold.token == fencing_token and not (hold.is_reservation or table.is_overdue(hold))
        for hold in lock.iter_holds()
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
