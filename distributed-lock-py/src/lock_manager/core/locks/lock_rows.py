"""The form in which a snapshot stores locks and holds.

The lock table also builds these rows, to preserve a lock that changes during a snapshot.
"""

from collections.abc import Mapping

import msgspec

from lock_manager.core.locks.state import Hold, Lock


class HoldRow(msgspec.Struct, frozen=True, array_like=True, gc=False, omit_defaults=True):
    """The stored fields of a `Hold`."""

    client_id: str
    weight: int
    token: int
    first_token: int
    ttl_ms: int
    expires_ms: int
    deliveries: int
    reap_ms: int
    value: str = ""
    keep_until_ms: int = 0
    is_reservation: bool = False
    grants: dict[int, tuple[int, int]] | None = None


class LockRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The stored fields of a `Lock`."""

    name: str
    limit: int
    free_from_ms: int
    holds: list[HoldRow]
    conversions: list[int]  # This list and `queue` both contain waiter IDs.
    queue: list[int]


class PreservedState(msgspec.Struct):
    """The earlier state of the locks and leases that have changed since a snapshot began."""

    locks: dict[Lock, LockRow] = {}  # Copies of locks made just before their first change.
    # The `(ttl_ms, expires_ms)` of holds before their first renewal. Leases are preserved
    # separately because one keepalive can renew a very large number of them, and copying all
    # those locks would take most of a second.
    leases: dict[Hold, tuple[int, int]] = {}


def build_lock_row(lock: Lock, leases: Mapping[Hold, tuple[int, int]]) -> LockRow:
    """Build the row for a lock, using the earlier `(ttl_ms, expires_ms)` of holds in `leases`."""
    holds = [
        HoldRow(
            hold.client_id,
            hold.weight,
            hold.token,
            hold.first_token,
            *(leases.get(hold) or (hold.ttl_ms, hold.expires_ms)),
            hold.deliveries,
            hold.reap_ms,
            hold.value,
            hold.keep_until_ms,
            hold.is_reservation,
            hold.grants,
        )
        for hold in lock.iter_holds()
    ]
    conversions, queue = list(lock.conversions or ()), list(lock.queue or ())
    return LockRow(lock.name, lock.limit, lock.free_from_ms, holds, conversions, queue)
