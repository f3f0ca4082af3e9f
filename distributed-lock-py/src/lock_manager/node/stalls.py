"""Detection of locks whose waiters make no progress, for the metric `stalled_seconds`.

A lock is stalled while clients keep waiting behind the same hold. They need not be the same
clients, because the requests of a web application time out and are replaced by new ones.

The wait queues are sampled, so commands cost nothing extra and uncontended locks are never visited.
Followers take samples too, so the durations survive a change of leader.
"""

from heapq import nlargest
from itertools import islice
from typing import NamedTuple

from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.state import Lock, Waiter

SAMPLE_INTERVAL_S = 1.0
MAX_SAMPLED_LOCKS = 1_000  # A sample covers the locks with the oldest waiters.
MAX_GAP_MS = 120_000  # A stall ends if the lock has had no waiter for this long.
MIN_STANDBY_WAIT_MS = 84_600_000  # 23.5 hours. See `_is_standby`.
# Each reported name becomes a Prometheus series. One wait of the default 10 s creates none.
MIN_REPORTED_MS = 15_000
MAX_REPORTED_LOCKS = 5


class _Stall(NamedTuple):
    token: int  # The result of `_blocking_token`, which is never 0.
    first_ms: int  # The cluster times of the first and the last sample that found a waiter.
    last_ms: int


class StallDetector:
    """A record of how long each contended lock has had waiters behind the same hold."""

    def __init__(self) -> None:
        self._stalls: dict[str, _Stall] = {}  # By lock name.

    def sample(self, machine: LockMachine, now_ms: int) -> None:
        """Forget the stalls that have ended, and start or extend those that have a waiter."""
        locks = machine.table.locks
        self._stalls = {
            name: stall
            for name, stall in self._stalls.items()
            if _is_held_as_before(machine, name, stall) and now_ms - stall.last_ms <= MAX_GAP_MS
        }
        contended_names = {
            request.lock_name: None
            for waiter in machine.table.waiters.values()
            for request in waiter.lock_requests
        }
        names = (
            name
            for name in contended_names
            if not all(_is_standby(machine, entry.waiter) for entry in locks[name].queue_entries())
        )
        for name in islice(names, MAX_SAMPLED_LOCKS):
            if token := _blocking_token(locks[name]):
                first_ms = self._stalls[name].first_ms if name in self._stalls else now_ms
                self._stalls[name] = _Stall(token, first_ms, now_ms)

    def longest(self, machine: LockMachine) -> dict[str, int]:
        """Return the durations of the longest stalls in seconds, by lock name."""
        durations = (
            (stall.last_ms - stall.first_ms, name)
            for name, stall in self._stalls.items()
            if _is_held_as_before(machine, name, stall)  # It may have ended since the last sample.
        )
        return {
            name: duration_ms // 1000
            for duration_ms, name in nlargest(MAX_REPORTED_LOCKS, durations)
            if duration_ms >= MIN_REPORTED_MS
        }


def _is_held_as_before(machine: LockMachine, name: str, stall: _Stall) -> bool:
    lock = machine.table.locks.get(name)
    return lock is not None and _blocking_token(lock) == stall.token


def _is_standby(machine: LockMachine, waiter: Waiter) -> bool:
    """Return whether a waiter looks like a candidate, which expects the holder to stay.

    An election is an ordinary lock. Its candidates publish a value, or request the longest wait of
    24 hours. The Python client requests at most 23 hours for any other lock. A separate field would
    need a new log format, and would make the standbys of older clients look stalled.
    """
    wait_ms = machine.tickets[next(iter(waiter.tickets))].due_ms - waiter.since_ms
    return wait_ms >= MIN_STANDBY_WAIT_MS or bool(waiter.options and waiter.options.value)


def _blocking_token(lock: Lock) -> int:
    """Return a fencing token that changes when the waiters advance, or 0 if there is no holder.

    A semaphore advances with every grant, so its newest hold counts. For a plain lock, the oldest
    hold counts, because one hung reader blocks all writers while other readers come and go.
    """
    holds = (
        reversed(lock.holders.values())
        if lock.limit and isinstance(lock.holders, dict)
        else lock.iter_holds()
    )
    return next((hold.token for hold in holds if not hold.is_reservation), 0)
