"""The lock table, which tracks holders and wait queues.

Commands, replies and request IDs are handled one level up, in `machine`. Holds, weights,
conversions and lock delays are defined in `state`.

Every operation that frees capacity marks the lock as dirty. `next_grantable` later scans the dirty
locks for waiters that fit. The cost of an operation depends only on the locks, clients and waiters
that it touches, not on the size of the table.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Container, Iterable

from lock_manager.core.locks.commands import HoldOptions, LockRequest
from lock_manager.core.locks.lock_rows import PreservedState, build_lock_row
from lock_manager.core.locks.replies import Granted
from lock_manager.core.locks.state import (
    Client,
    Hold,
    Lock,
    Waiter,
    WaitQueueEntry,
    placeholder_id,
    weight_of,
)
from lock_manager.core.locks.timers import TimerHeap

# How long an undelivered grant, or a waiter queued under a previous leader, is kept so that its
# client can retry (guarantee 9).
GRACE_MS = 10_000
MAX_TOKENS_PER_HOLD = 16  # The limit on `Hold.grants`, which gains an entry with each upgrade.


class LockTable:
    """All locks, clients and waiters, with the timers for leases and lock delays."""

    def __init__(self) -> None:
        self.now_ms = 0  # The cluster time of the last applied batch. It never decreases.
        self.last_token = 0  # The last fencing token that was issued. It never decreases.
        # The tokens up to this number date from before the last restore or recovery.
        self.token_floor = 0
        self.locks: dict[str, Lock] = {}  # By name. Idle locks are deleted.
        self.clients: dict[str, Client] = {}  # The same holds and waiters, by client ID.
        self.waiters: dict[int, Waiter] = {}  # By waiter ID.
        # The waiters that list a hold in `holding`, by its lock name and token, and by waiter ID.
        self.keepers: dict[tuple[str, int], dict[int, Waiter]] = {}
        self.expirations: TimerHeap[Hold] = TimerHeap()  # For leases and undelivered grants.
        self.delays: TimerHeap[Lock] = TimerHeap()  # The locks that are in a lock delay.
        # Receives a copy of each lock or lease before it changes. None except during a snapshot.
        self.preserved: PreservedState | None = None
        # The names of the locks that have a watch. This is local to the node, and not replicated.
        self.watched_locks: Container[str] = ()
        # The watched locks whose holders may have changed, as an ordered set. `Watches` empties it.
        self.changed_locks: dict[str, None] = {}
        # The names of the locks whose waiters may have become grantable.
        self._dirty: deque[str] = deque()

    # Lookups

    def get_or_create_client(self, client_id: str) -> Client:
        """Return the record of a client, creating it if necessary."""
        client = self.clients.get(client_id)
        if client is None:
            client = self.clients[client_id] = Client(client_id)
        return client

    def remove_client_if_idle(self, client_id: str) -> None:
        """Delete the record of a client if it is empty."""
        client = self.clients.get(client_id)
        if client is not None and client.is_idle:
            del self.clients[client_id]

    def hold_of(self, lock_name: str, client_id: str) -> Hold | None:
        """Return a client's hold on a lock, or `None`."""
        lock = self.locks.get(lock_name)
        return None if lock is None else lock.hold_of(client_id)

    def waiter_of(self, client_id: str, lock_name: str) -> Waiter | None:
        """Return a client's waiter for a lock, or `None`."""
        client = self.clients.get(client_id)
        return client.waits.get(lock_name) if client is not None and client.waits else None

    def _preserve(self, lock: Lock) -> None:
        """Copy a lock for the snapshot in progress, if there is one.

        Call this before every change to a lock, its holds or its queues.
        """
        if self.preserved is not None and lock not in self.preserved.locks:
            self.preserved.locks[lock] = build_lock_row(lock, self.preserved.leases)

    # Deciding what can be granted

    def fits_now(self, client_id: str, request: LockRequest) -> bool:
        """Return whether a new request fits alongside the holders and the waiters ahead of it."""
        lock = self.locks.get(request.lock_name)
        if lock is None:
            return True
        hold = lock.hold_of(client_id)
        added_weight = weight_of(request) - (hold.weight if hold else 0)
        if hold and added_weight <= 0:
            return True
        if lock.free_from_ms:
            return False
        free_capacity = lock.capacity - lock.load - added_weight
        entries_ahead = iter((lock.conversions or {}).values()) if hold else lock.queue_entries()
        for entry in entries_ahead:
            if free_capacity < 0:
                break
            free_capacity -= lock.added_weight(entry)
        return free_capacity >= 0

    @property
    def is_clean(self) -> bool:
        """Whether no lock is marked as dirty."""
        return not self._dirty

    def next_grantable(self) -> Waiter | None:
        """Return the next waiter that can be granted its locks, or `None`.

        The caller must grant or dequeue the waiter before calling this again. Dirty locks that turn
        out to be idle are deleted along the way.
        """
        while self._dirty:
            lock = self.locks.get(self._dirty[0])
            waiter = None if lock is None else self.first_grantable(lock)
            if waiter is not None:
                return waiter
            name = self._dirty.popleft()
            if lock is not None and lock.is_idle:
                self.delays.cancel(lock)
                del self.locks[name]
        return None

    def first_grantable(self, lock: Lock) -> Waiter | None:
        """Return the first waiter for `lock` that fits in all the locks that it requested."""
        return self._first_fitting(lock, self._fits_other_locks)

    @staticmethod
    def _first_fitting(lock: Lock, accepts: Callable[[Lock, Waiter], bool]) -> Waiter | None:
        """Return the first accepted waiter that fits beside the holders and the waiters ahead."""
        free_capacity = lock.capacity - lock.load
        for entry in (lock.conversions or {}).values():
            added_weight = lock.added_weight(entry)
            fits = added_weight == 0 or (added_weight <= free_capacity and not lock.free_from_ms)
            if fits and accepts(lock, entry.waiter):
                return entry.waiter
            free_capacity -= added_weight
        for entry in (lock.queue or {}).values():
            if free_capacity <= 0 or lock.free_from_ms:
                break
            if entry.weight <= free_capacity and accepts(lock, entry.waiter):
                return entry.waiter
            free_capacity -= entry.weight
        return None

    def _fits_other_locks(self, lock: Lock, waiter: Waiter) -> bool:
        return len(waiter.lock_requests) == 1 or all(
            self._first_fitting(self.locks[request.lock_name], lambda _, each: each is waiter)
            is not None
            for request in waiter.lock_requests
            if request.lock_name != lock.name
        )

    # Holds

    def grant(
        self,
        client_id: str,
        lock_requests: tuple[LockRequest, ...],
        ttl_ms: int,
        *,
        deliveries: int,
        options: HoldOptions | None,
        request_count: int,
    ) -> tuple[Granted, ...]:
        """Grant all the requested locks to a client.

        New holds and upgrades share one new fencing token. Unchanged and downgraded holds keep
        their tokens, unless they date from before a restore or a recovery.

        `deliveries` is the number of responses that will carry the grant. With 0, a new hold is
        removed after `GRACE_MS`, unless a retry claims it first.

        `request_count` is the number of requests to add to `Hold.grants`.
        """
        client = self.get_or_create_client(client_id)
        needs_new_token = False
        for request in lock_requests:
            hold = self.hold_of(request.lock_name, client_id)
            needs_new_token = (
                needs_new_token or hold is None or self._needs_new_token(hold, weight_of(request))
            )
        if needs_new_token:
            self.last_token += 1
        return tuple(
            [
                self._grant_one(client, request, ttl_ms, deliveries, options, request_count)
                for request in lock_requests
            ]
        )

    def _needs_new_token(self, hold: Hold, weight: int) -> bool:
        """Return whether an existing hold gets a new token if it is granted again with `weight`.

        A hold that survived a restore or a recovery may have ended in the part of the history that
        was lost. Resources may then have seen higher tokens for this lock.
        """
        return weight > hold.weight or hold.token <= self.token_floor

    def raise_tokens(self, token_floor: int) -> None:
        """Make all later tokens higher than `token_floor` and than all existing tokens."""
        self.token_floor = self.last_token = max(self.last_token, token_floor)

    def grant_unused(self, client_id: str, request: LockRequest, ttl_ms: int) -> Granted:
        """Grant a single lock that is not in the table. This is a fast path for `grant`."""
        self.last_token = token = self.last_token + 1
        name, weight = request.lock_name, weight_of(request)
        hold = Hold(name, client_id, weight, token, token, deliveries=1)
        self.locks[name] = Lock(name, request.limit, weight, hold)
        self.get_or_create_client(client_id).add(hold)
        if ttl_ms:
            hold.ttl_ms = ttl_ms
            hold.expires_ms = self.now_ms + ttl_ms
            self.schedule(hold)
        if name in self.watched_locks:
            self.changed_locks[name] = None
        return Granted(name, request.lock_type, token, token, request.permits, request.limit)

    def _grant_one(
        self,
        client: Client,
        request: LockRequest,
        ttl_ms: int = 0,
        deliveries: int = 0,
        options: HoldOptions | None = None,
        request_count: int = 0,
    ) -> Granted:
        lock = self._get_or_create_lock(request)
        self._preserve(lock)
        hold = lock.hold_of(client.client_id)
        weight = weight_of(request)
        grants = {} if hold is None else hold.copy_grants()
        if hold is None:
            hold = Hold(
                lock.name,
                client.client_id,
                weight,
                self.last_token,
                self.last_token,
                deliveries=deliveries,
            )
            lock.add(hold)
            client.add(hold)
            if not deliveries:
                hold.reap_ms = self.now_ms + GRACE_MS
        else:
            lock.load += weight - hold.weight
            if weight < hold.weight:
                self._dirty.append(lock.name)
            if self._needs_new_token(hold, weight):
                hold.token = self.last_token
            hold.weight = weight
            self.claim(hold, deliveries)
        if request_count and (grants or request_count > 1):
            hold.grants = _add_requests(grants, hold, request_count)
        if ttl_ms:
            hold.ttl_ms = ttl_ms
            hold.expires_ms = self.now_ms + ttl_ms
        if hold.ttl_ms or hold.reap_ms:
            self.schedule(hold)
        if options is not None:
            hold.value = options.value or hold.value
            if options.min_hold_ms:
                hold.keep_until_ms = max(hold.keep_until_ms, self.now_ms + options.min_hold_ms)
        if lock.name in self.watched_locks:
            self.changed_locks[lock.name] = None
        return Granted(
            lock.name,
            request.lock_type,
            hold.token,
            hold.first_token,
            request.permits,
            request.limit,
        )

    def withdraw_grant(self, hold: Hold, token: int) -> bool:
        """Remove one request that was granted `token`, unless it is the hold's only request.

        Once all requests with the current token are withdrawn, the hold returns to the previous
        token and its weight. The weight never grows, because other clients may hold the difference.

        Suppose that request 1 takes a shared lock with token 7, and requests 2 and 3 both upgrade
        it, with token 8. Withdrawing request 2 only lowers a count. Withdrawing request 3 as well
        makes the hold shared again, with token 7. Storing request IDs instead of counts would make
        a hold grow with each renewal.

        Returns:
            Whether other requests keep the hold. If not, the caller must drop it.
        """
        grants, lock = hold.copy_grants(), self.locks[hold.lock_name]
        weight, count = grants.pop(token, (0, 0))
        if count > 1:
            grants[token] = weight, count - 1
        if not grants:
            return False
        weight = min(hold.weight, grants[max(grants)][0])
        request = LockRequest(lock.name, lock.type_of(weight), weight, lock.limit)
        self._grant_one(self.clients[hold.client_id], request)
        # The token is the timer's sort key, and the heap does not notice a lower key by itself.
        hold.grants, hold.token, hold.timer_ms = grants, max(grants), 0
        self.schedule(hold)
        return True

    def insert(self, hold: Hold, limit: int) -> None:
        """Add a hold that already has a token. The caller must ensure that it fits."""
        lock = self._get_or_create_lock(LockRequest(hold.lock_name, limit=limit))
        self._preserve(lock)
        lock.add(hold)
        self.get_or_create_client(hold.client_id).add(hold)
        self.schedule(hold)
        if lock.name in self.watched_locks:
            self.changed_locks[lock.name] = None

    def reserve(self, hold: Hold, limit: int) -> None:
        """Add the reservation that replaces `hold` until its minimum hold time ends."""
        reservation = Hold(
            hold.lock_name,
            placeholder_id(hold.client_id, hold.token),
            hold.weight,
            hold.token,
            hold.first_token,
            ttl_ms=hold.keep_until_ms - self.now_ms,
            expires_ms=hold.keep_until_ms,
            value=hold.value,
            is_reservation=True,
        )
        self.insert(reservation, limit)

    def claim(self, hold: Hold, count: int = 1) -> None:
        """Record `count` more responses that deliver this hold, and cancel its pending removal."""
        self._preserve(self.locks[hold.lock_name])
        hold.deliveries += count
        if hold.deliveries and hold.reap_ms:
            hold.reap_ms = 0
            self.schedule(hold)

    def mark_undelivered(self, hold: Hold) -> None:
        """Record that one response with this grant was never sent.

        If none was sent, schedule the hold for removal after `GRACE_MS`.
        """
        if hold.deliveries:
            self._preserve(self.locks[hold.lock_name])
            hold.deliveries -= 1
            if not hold.deliveries:
                hold.reap_ms = self.now_ms + GRACE_MS
                self.schedule(hold)

    def is_overdue(self, hold: Hold) -> bool:
        """Return whether the hold's deadline has passed, although it has not been removed yet."""
        return 0 < hold.due_ms <= self.now_ms

    def renew(self, holds: Iterable[Hold], ttl_ms: int) -> int:
        """Renew the leases of the given holds, and return how many have a lease.

        If `ttl_ms` is 0, each lease keeps its own duration. All leases of a client are renewed in
        one step, however many there are, so the loop avoids function calls where it can.

        Renewing 300,000 leases takes 50 ms, or 170 ms during a snapshot. Splitting the step would
        need a partially renewed state, which is not worth the complexity for so unusual a client.
        """
        now_ms, preserved = self.now_ms, self.preserved
        renewed_count = 0
        for hold in holds:
            if not hold.ttl_ms:
                continue
            renewed_count += 1
            if preserved is not None and hold not in preserved.leases:
                preserved.leases[hold] = (hold.ttl_ms, hold.expires_ms)
            if ttl_ms:
                hold.ttl_ms = ttl_ms
            hold.expires_ms = expires_ms = now_ms + hold.ttl_ms
            if hold.reap_ms or not hold.timer_ms or expires_ms < hold.timer_ms:
                self.schedule(hold)
            else:  # The existing heap entry fires early and is rescheduled then.
                hold.due_ms = expires_ms
        return renewed_count

    def schedule(self, hold: Hold) -> None:
        """Update the hold's timer after a change to `expires_ms` or `reap_ms`."""
        expires_ms, reap_ms = hold.expires_ms, hold.reap_ms
        hold.due_ms = min(expires_ms, reap_ms) if expires_ms and reap_ms else expires_ms or reap_ms
        self.expirations.schedule(hold)

    def drop(self, hold: Hold, delay_ms: int = 0) -> None:
        """Remove a hold. The lock cannot be granted again for `delay_ms`."""
        lock = self.locks[hold.lock_name]
        self._preserve(lock)
        lock.remove(hold)
        if lock.name in self.watched_locks:
            self.changed_locks[lock.name] = None
        client = self.clients[hold.client_id]
        client.remove(hold)
        if client.is_idle:
            del self.clients[hold.client_id]
        if hold.due_ms:
            self.expirations.cancel(hold)
        if delay_ms:
            lock.free_from_ms = lock.due_ms = self.now_ms + delay_ms
            self.delays.schedule(lock)
        if lock.is_idle and not lock.due_ms:
            del self.locks[lock.name]  # Delete it now instead of marking it dirty.
        else:
            self._dirty.append(lock.name)

    def end_delay(self, lock: Lock) -> None:
        """End a lock delay, so that waiters can be granted the lock."""
        self._preserve(lock)
        lock.free_from_ms = lock.due_ms = 0
        self._dirty.append(lock.name)

    def _get_or_create_lock(self, request: LockRequest) -> Lock:
        lock = self.locks.get(request.lock_name)
        if lock is None:
            lock = self.locks[request.lock_name] = Lock(request.lock_name, request.limit)
        elif lock.limit != request.limit:
            # The lock has no holders or waiters, only a lock delay, so its limit may change.
            self._preserve(lock)
            lock.limit = request.limit
        return lock

    # Queues

    def enqueue(self, waiter: Waiter) -> None:
        """Add a waiter to the queue of each lock that it requested."""
        client = self.get_or_create_client(waiter.client_id)
        if client.waits is None:
            client.waits = {}
        self.waiters[waiter.waiter_id] = waiter
        for request in waiter.lock_requests:
            lock = self._get_or_create_lock(request)
            self._preserve(lock)
            entry = WaitQueueEntry(waiter, weight_of(request))
            if lock.hold_of(waiter.client_id) is None:
                lock.queue = lock.queue if lock.queue is not None else OrderedDict()
                lock.queue[waiter.waiter_id] = entry
            else:
                lock.conversions = (
                    lock.conversions if lock.conversions is not None else OrderedDict()
                )
                lock.conversions[waiter.waiter_id] = entry
            client.waits[request.lock_name] = waiter
        self.index_holding(waiter)

    def index_holding(self, waiter: Waiter) -> None:
        """Record which holds a new waiter keeps. `dequeue` reverses this."""
        if waiter.holding is not None:
            self.clients[waiter.client_id].caller_wait_count += len(waiter.lock_requests)
            for key in waiter.holding.items():
                self.keepers.setdefault(key, {})[waiter.waiter_id] = waiter

    def dequeue(self, waiter: Waiter) -> None:
        """Remove a waiter from all its queues."""
        client = self.clients[waiter.client_id]
        waits = client.waits or {}
        del self.waiters[waiter.waiter_id]
        if waiter.holding is not None:
            client.caller_wait_count -= len(waiter.lock_requests)
            for key in waiter.holding.items():
                del self.keepers[key][waiter.waiter_id]
                if not self.keepers[key]:
                    del self.keepers[key]
        for request in waiter.lock_requests:
            lock = self.locks[request.lock_name]
            self._preserve(lock)
            if lock.queue is not None and waiter.waiter_id in lock.queue:
                del lock.queue[waiter.waiter_id]
                if not lock.queue:
                    lock.queue = None
            elif lock.conversions is not None:
                del lock.conversions[waiter.waiter_id]
                if not lock.conversions:
                    lock.conversions = None
            del waits[request.lock_name]
            self._dirty.append(lock.name)
        if not waits:
            client.waits = None
            self.remove_client_if_idle(waiter.client_id)


def _add_requests(
    grants: dict[int, tuple[int, int]], hold: Hold, count: int
) -> dict[int, tuple[int, int]]:
    """Add requests that were just granted `hold` to a copy of its `grants`, and return the copy."""
    grants[hold.token] = hold.weight, count + grants.get(hold.token, (0, 0))[1]
    if len(grants) > MAX_TOKENS_PER_HOLD:
        # The requests of the oldest token cannot be withdrawn anymore, but still keep the hold.
        oldest, successor = sorted(grants)[:2]
        grants[successor] = grants[successor][0], grants[successor][1] + grants.pop(oldest)[1]
    return grants
