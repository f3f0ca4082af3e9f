"""The records of the lock state machine: locks, holds, waiters, tickets and clients.

A hold is one client's ownership of one lock. A lock delay is a period after a lease expires during
which the lock is not granted again.

A hold that ends before its minimum hold time is replaced by a reservation. This is a hold with the
same weight whose lease ends with the minimum hold time. It belongs to a placeholder client, so no
real client can renew, convert or release it, and it never takes part in a deadlock.

All lock types use one model. A lock has a capacity, and each hold or request has a weight:

* A plain lock has the capacity `FULL_WEIGHT`. An exclusive request weighs `FULL_WEIGHT`, and a
  shared request weighs 1.
* A semaphore's capacity is its limit. A request weighs as much as its permits.

Holders are compatible if their total weight fits within the capacity. A waiter is granted the lock
if it fits together with the holders and with every waiter ahead of it. This gives FIFO order,
grants adjacent shared requests together, and prevents a shared request from overtaking an exclusive
one. A conversion (an upgrade or downgrade) counts only the weight that it adds to the client's
hold, and is queued ahead of all other waiters.

A small semaphore request therefore never overtakes a large one. This lowers throughput but prevents
starvation.

Records never form reference cycles, so they are excluded from garbage collection with `gc=False`.
With a million locks, a collection would otherwise stall the node.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from itertools import chain

import msgspec

from lock_manager.core.locks.commands import HoldOptions, LockRequest, LockType
from lock_manager.core.locks.replies import HolderView

FULL_WEIGHT = 1 << 40
_PLACEHOLDER_SEPARATOR = "\0"  # The API rejects client IDs that contain this character.


def placeholder_id(client_id: str, token: int) -> str:
    """Return the client ID of the reservation that replaces a client's hold."""
    return f"{client_id}{_PLACEHOLDER_SEPARATOR}{token}"


def original_id(placeholder: str) -> str:
    """Return the client ID from which a placeholder ID was built."""
    return placeholder.rpartition(_PLACEHOLDER_SEPARATOR)[0]


class Hold(msgspec.Struct, gc=False, eq=False):
    """One client's ownership of one lock. All times are in cluster time.

    The hold keeps its first token, so that a retry is still recognized after an upgrade.

    A reservation is an ordinary hold, so queues, semaphores and timers need no special case for a
    minimum hold time. If the hold stayed with its client instead, that client could acquire the
    lock again, and a long-running worker would run the same scheduled job twice.
    """

    lock_name: str
    client_id: str
    weight: int  # Its part of the lock's load. It is always positive.
    token: int  # The current fencing token. It never exceeds the table's `last_token`.
    first_token: int  # The token with which the hold began. Conversions do not change it.
    ttl_ms: int = 0  # The duration by which a keepalive renews the lease, or 0 without a lease.
    expires_ms: int = 0  # When the lease ends. It is 0 if and only if `ttl_ms` is 0.
    # The number of responses that may have delivered this grant to the client. If it drops to 0,
    # the hold is removed ("reaped") at `reap_ms`, unless a retry claims it first.
    deliveries: int = 1
    reap_ms: int = 0  # It is 0 if and only if `deliveries` is positive.
    value: str = ""  # The text that the client has attached, such as a leader's address.
    keep_until_ms: int = 0  # When the minimum hold time ends, or 0 if there is none.
    is_reservation: bool = False  # If true, `client_id` is a placeholder and there is a lease.
    # For each token of this hold, the weight that was last granted with it, and the number of its
    # requests that have not been withdrawn. The highest key is `token`. None stands for a single
    # request. Snapshots in progress share the dict, so it is replaced instead of modified.
    grants: dict[int, tuple[int, int]] | None = None
    due_ms: int = 0  # The earlier of `expires_ms` and `reap_ms`, or 0 if neither is set.
    timer_ms: int = 0  # Maintained by TimerHeap.

    @property
    def owner(self) -> str:
        """The client that acquired the lock, even if this is a reservation."""
        return original_id(self.client_id) if self.is_reservation else self.client_id

    @property
    def order(self) -> tuple[int, str]:
        """The sort key among holds that expire at the same time."""
        return (self.token, self.lock_name)

    def copy_grants(self) -> dict[int, tuple[int, int]]:
        """Return a copy of `grants`, which has one entry if that field is None."""
        return dict(self.grants or {self.token: (self.weight, 1)})


class Waiter(msgspec.Struct, gc=False, eq=False):
    """A client's position in the queues of one or more locks.

    Several identical requests from the client can share one waiter.
    """

    waiter_id: int  # The ID of its first ticket.
    client_id: str
    lock_requests: tuple[LockRequest, ...]  # They are granted together or not at all.
    since_ms: int  # The cluster time at which it joined the queues.
    ttl_ms: int  # The lease that the grant will have, or 0 for none.
    tickets: dict[int, None]  # The IDs of its tickets, as an ordered set.
    options: HoldOptions | None = None  # None if it has neither a value nor a minimum hold time.
    # The tokens of the holds that stay held while it waits, by lock name. With None, all holds of
    # its client do. It is always None for a conversion.
    holding: dict[str, int] | None = None


class Ticket(msgspec.Struct, gc=False, eq=False):
    """One waiting request. It ends when it is granted, times out or is canceled."""

    ticket_id: int
    waiter_id: int  # The waiter whose `tickets` contain this one.
    request_key: str  # Its key in the reply cache. Empty if the request has no ID.
    due_ms: int  # The cluster time at which the wait times out.
    # The last epoch in which its client was connected. It never exceeds the machine's epoch.
    epoch: int
    timer_ms: int = 0  # Maintained by TimerHeap.

    @property
    def order(self) -> tuple[int, str]:
        """The sort key among tickets that time out at the same time."""
        return (self.ticket_id, "")


class WaitQueueEntry(msgspec.Struct, gc=False, eq=False):
    """A waiter's entry in the queue of one lock."""

    waiter: Waiter
    weight: int


class Lock(msgspec.Struct, gc=False, eq=False):
    """A lock, which exists only while it has a holder, a waiter or a lock delay.

    Invariant: `load` is the total weight of the holders and does not exceed `capacity`.

    `holders` is a single `Hold` if there is one holder. With more, it is a dict by client ID, in
    grant order. Most locks have one holder, and a dict would take more memory than the rest of the
    lock.
    """

    name: str
    limit: int  # 0 for a plain lock.
    load: int = 0
    holders: Hold | dict[str, Hold] | None = None
    # Both queues are keyed by waiter ID. Conversions are served first.
    conversions: OrderedDict[int, WaitQueueEntry] | None = None
    queue: OrderedDict[int, WaitQueueEntry] | None = None
    free_from_ms: int = 0  # When the lock delay ends, or 0 if there is none.
    # The fields that TimerHeap uses for the lock delay.
    due_ms: int = 0
    timer_ms: int = 0

    @property
    def order(self) -> tuple[int, str]:
        """The sort key among locks whose delays end at the same time."""
        return (0, self.name)

    @property
    def capacity(self) -> int:
        """The maximum total weight of the holders."""
        return self.limit or FULL_WEIGHT

    def hold_of(self, client_id: str) -> Hold | None:
        """Return the client's hold on this lock, or `None`."""
        holders = self.holders
        if holders is None:
            return None
        if isinstance(holders, Hold):
            return holders if holders.client_id == client_id else None
        return holders.get(client_id)

    def iter_holds(self) -> Iterator[Hold]:
        """Iterate over the holds in grant order."""
        return _iter_holds(self.holders)

    def add(self, hold: Hold) -> None:
        """Add a hold and increase the load."""
        holders = self.holders
        if holders is None:
            self.holders = hold
        elif isinstance(holders, Hold):
            self.holders = {holders.client_id: holders, hold.client_id: hold}
        else:
            holders[hold.client_id] = hold
        self.load += hold.weight

    def remove(self, hold: Hold) -> None:
        """Remove a hold and decrease the load."""
        holders = self.holders
        if isinstance(holders, dict):
            del holders[hold.client_id]
            if len(holders) == 1:
                self.holders = next(iter(holders.values()))
        else:
            self.holders = None
        self.load -= hold.weight

    def queue_entries(self) -> Iterator[WaitQueueEntry]:
        """Iterate over the queue entries in the order in which they are served."""
        if self.conversions:
            return chain(self.conversions.values(), self.queue.values() if self.queue else ())
        return iter(self.queue.values()) if self.queue else iter(())

    @property
    def has_waiters(self) -> bool:
        """Whether any request or conversion is waiting."""
        return bool(self.queue or self.conversions)

    @property
    def is_idle(self) -> bool:
        """Whether the lock is unused and can be deleted."""
        return not (self.holders or self.has_waiters or self.free_from_ms)

    def type_of(self, weight: int) -> LockType:
        """Return the lock type that a weight represents on this lock."""
        if self.limit:
            return LockType.SEMAPHORE
        return LockType.EXCLUSIVE if weight == FULL_WEIGHT else LockType.SHARED

    def added_weight(self, entry: WaitQueueEntry) -> int:
        """Return how much an entry would add to the load.

        A conversion replaces an existing hold.
        """
        hold = self.hold_of(entry.waiter.client_id)
        return entry.weight if hold is None else max(0, entry.weight - hold.weight)


class Client(msgspec.Struct, gc=False, eq=False):
    """An index of one client's holds, waits and lost holds. It is deleted when it is empty."""

    client_id: str
    holds: Hold | dict[str, Hold] | None = None  # One hold, or a dict by lock name.
    waits: dict[str, Waiter] | None = None  # By lock name.
    # Lock name -> the time until which keepalives report the loss.
    lost: dict[str, int] | None = None
    caller_wait_count: int = 0  # The number of entries in `waits` whose waiter has `holding`.

    def iter_holds(self) -> Iterator[Hold]:
        """Iterate over the client's holds."""
        return _iter_holds(self.holds)

    def add(self, hold: Hold) -> None:
        """Add a hold to the index."""
        holds = self.holds
        if holds is None:
            self.holds = hold
        elif isinstance(holds, Hold):
            self.holds = {holds.lock_name: holds, hold.lock_name: hold}
        else:
            holds[hold.lock_name] = hold

    def remove(self, hold: Hold) -> None:
        """Remove a hold from the index."""
        holds = self.holds
        if isinstance(holds, dict):
            del holds[hold.lock_name]
            if not holds:
                self.holds = None
        else:
            self.holds = None

    @property
    def is_idle(self) -> bool:
        """Whether the record is empty and can be deleted."""
        return not (self.holds or self.waits or self.lost)


def holder_views(lock: Lock, holds: Iterable[Hold], now_ms: int) -> Iterator[HolderView]:
    """Yield the client-facing view of each of the given holds on `lock`."""
    for hold in holds:
        yield HolderView(
            hold.owner,
            lock.type_of(hold.weight),
            hold.token,
            max(0, hold.expires_ms - now_ms) if hold.ttl_ms else None,
            hold.weight if lock.limit else 0,
            hold.value,
            hold.is_reservation,
        )


def weight_of(request: LockRequest) -> int:
    """Return the share of a lock's capacity that a request needs."""
    lock_type = request.lock_type
    if lock_type is LockType.EXCLUSIVE:
        return FULL_WEIGHT
    return 1 if lock_type is LockType.SHARED else request.permits


def _iter_holds(holds: Hold | dict[str, Hold] | None) -> Iterator[Hold]:
    """Iterate over a collection that stores a single hold without a dictionary."""
    if holds is None:
        return iter(())
    return iter((holds,) if isinstance(holds, Hold) else holds.values())
