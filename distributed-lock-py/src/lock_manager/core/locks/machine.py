"""The replicated lock state machine.

Applying the same batches in the same order produces the same state and replies on every node.

`LockMachine.apply` is the only method that changes the state. It first advances cluster time to the
batch's timestamp. It times out waiters before it expires leases, so that no waiter is granted a
lock after its `wait_ms`. It then runs the commands. After each command, it grants locks to any
waiters that now fit, so a handoff needs neither a second log entry nor polling.

Each waiting request has a ticket. A leader change breaks the connections of all waiting clients, so
it starts a new epoch. A client that retries moves its ticket to the new epoch, and the remaining
tickets are canceled after a grace period.

A hold is one client's ownership of one lock, and a waiter is a client's place in the queues. Both
are defined in `state`. Guarantee numbers refer to docs/guarantees.md.
"""

from collections import OrderedDict, deque
from collections.abc import Iterable
from typing import assert_never

from lock_manager.core.locks import restore
from lock_manager.core.locks.commands import (
    BASE_RULES_VERSION,
    COMMAND_RULES,
    DATA_LOSS_RULES,
    GRANT_COUNT_RULES,
    RULES_VERSION,
    SESSION_RULES,
    Acquire,
    AcquireWithOptions,
    Batch,
    CallerAcquire,
    Cancel,
    Command,
    EnableSessions,
    ForceRelease,
    HoldOptions,
    Keepalive,
    LeaderStarted,
    RaiseTokens,
    Release,
    ReleaseAll,
    Restore,
    Revoke,
    Undelivered,
    Withdraw,
    validation_error,
)
from lock_manager.core.locks.data_loss import DataLoss
from lock_manager.core.locks.deadlock import find_cycle
from lock_manager.core.locks.dedup import RETAIN_MS, CachedReply, ReplyCache, request_key
from lock_manager.core.locks.replies import (
    Acquired,
    AlreadyWaiting,
    Deadlock,
    Done,
    Expired,
    Granted,
    KindMismatch,
    LeaseLost,
    LockBusy,
    Malformed,
    NotEmpty,
    NotHeld,
    Outcomes,
    Queued,
    Released,
    ReleasedMany,
    Renewed,
    Reply,
    RequestReused,
    Resolution,
    Restored,
    RestoreInProgress,
    Superseded,
    TimedOut,
    TooManyRequests,
    WithdrawDone,
    Withdrawn,
)
from lock_manager.core.locks.state import Hold, Ticket, Waiter, holder_views, weight_of
from lock_manager.core.locks.table import GRACE_MS, LockTable
from lock_manager.core.locks.timers import NO_LIMIT, TimerHeap
from lock_manager.vendor.nodekit.sessions import SupersededError, is_retry, parse_key

# Limits on the work done for one log entry. Expiring a lease takes about 7 µs. The excess is left
# to later entries, so that a mass expiry does not block the event loop.
MAX_EXPIRATIONS_PER_BATCH = 1_000
MAX_EVICTIONS_PER_BATCH = 20_000
_CLIENT_COMMANDS = (Acquire, Release, ReleaseAll, Keepalive, ForceRelease, Withdraw)
_CachedCommand = Acquire | Release | Withdraw
type _Admission = str | CachedReply | Superseded | TooManyRequests  # See `LockMachine._admit`.


class LockMachine:
    """The state of all locks, waiting requests and cached replies."""

    def __init__(self) -> None:
        self.applied_index = 0  # The last log entry that the state includes.
        self.table = LockTable()
        self.reply_cache = ReplyCache()
        self.next_ticket = 1  # The ID of the next waiting request. IDs are never reused.
        self.epoch = 0  # The number of leaders so far.
        # All waiting requests, ordered by the epoch in which their client was last connected.
        self.tickets: OrderedDict[int, Ticket] = OrderedDict()
        self.deadlines: TimerHeap[Ticket] = TimerHeap()  # The same tickets, by their timeout.
        # (time, epoch): at that time, tickets from earlier epochs are canceled.
        self.sweeps: deque[tuple[int, int]] = deque()
        # (expiry time, client, lock) for each lost hold that keepalives report, oldest first.
        self.lost_holds: deque[tuple[int, str, str]] = deque()
        self.data_loss: DataLoss | None = None  # Set for a while after a restore or a recovery.
        self.partial_backup_id = ""  # The backup that is partly loaded, if any.
        # The rules version that a node needs to read the log and the snapshots.
        self.required_rules = BASE_RULES_VERSION
        self._outcomes = Outcomes([], [], [])
        # These two values come from the batch that is being applied.
        self._lock_delay_ms = 0
        self._rules_version = 0

    @property
    def now_ms(self) -> int:
        """The cluster time of the last applied batch."""
        return self.table.now_ms

    def next_due_ms(self) -> int | None:
        """Return the earliest cluster time at which a deadline may expire, or `None`.

        An idle leader proposes an empty batch at that time.
        """
        earliest_ms = self.sweeps[0][0] if self.sweeps and self.tickets else None
        for timers in (self.deadlines, self.table.expirations, self.table.delays):
            due_ms = timers.next_ms()
            if due_ms is not None and (earliest_ms is None or due_ms < earliest_ms):
                earliest_ms = due_ms
        return earliest_ms

    def would_queue_behind_waiters(self, command: Command) -> bool:
        """Return whether a command is an acquire that would now join an existing queue."""
        if self.tickets and isinstance(command, Acquire) and command.wait_ms:
            for request in command.lock_requests:
                lock = self.table.locks.get(request.lock_name)
                if lock is not None and lock.has_waiters:
                    return not self.table.fits_now(command.client_id, request)
        return False

    def apply(self, index: int, batch: Batch) -> Outcomes:
        """Apply the log entry at `index`.

        Each entry must be applied exactly once, in order. No batch makes this method raise.
        """
        self._outcomes = outcomes = Outcomes([], [], [])
        self._lock_delay_ms = batch.lock_delay_ms
        self._rules_version = batch.rules
        if batch.commands and type(batch.commands[0]) is RaiseTokens:
            # Advancing the time may grant locks to waiters, whose tokens must be raised too.
            self.table.raise_tokens(batch.commands[0].token_floor)
        self._advance_time(batch.at_ms)
        # Time stands still during a batch, so no command can make a hold overdue.
        had_overdue_holds = self._has_overdue_holds
        for command in batch.commands:
            if had_overdue_holds and self._has_overdue_holds:
                self._expire_holds_for_command(command)
            outcomes.replies.append(self._dispatch(command))
            if not self.table.is_clean:
                self._grant_to_waiters()
        self.applied_index = index
        return outcomes

    def _require_rules(self, rules: int) -> None:
        self.required_rules = max(self.required_rules, rules)

    def _dispatch(self, command: Command) -> Reply | Queued:
        if self.partial_backup_id and isinstance(command, _CLIENT_COMMANDS):
            return RestoreInProgress()
        match command:
            case Acquire():
                return self._acquire(command)
            case Release():
                return self._release(command)
            case ReleaseAll():
                return self._release_all(command)
            case Keepalive():
                return self._keepalive(command)
            case Withdraw():
                return self._withdraw(command)
            case Cancel():
                return self._cancel(command)
            case Undelivered():
                return self._on_undelivered(command)
            case ForceRelease():
                return self._force_release(command)
            case LeaderStarted():
                return self._on_leader_started()
            case EnableSessions():
                self._require_rules(COMMAND_RULES[type(command)])
                return Done()
            case RaiseTokens():
                return self._raise_tokens(command)
            case Restore():
                return self._restore(command)
            case _:
                assert_never(command)

    # Time

    @property
    def _has_overdue_holds(self) -> bool:
        """Whether some holds are overdue because too many expired at once.

        A command that touches such a hold expires it first, so clients never observe it.

        Expiring 300,000 leases takes 2 to 3 s, which delays only the waiters for those locks.
        """
        due_ms = self.table.expirations.next_ms()
        return due_ms is not None and due_ms <= self.now_ms

    def _advance_time(self, at_ms: int) -> None:
        table = self.table
        if at_ms > table.now_ms:
            table.now_ms = at_ms
        elif not self._has_overdue_holds:
            return
        now_ms = table.now_ms
        self.reply_cache.evict_expired(now_ms, MAX_EVICTIONS_PER_BATCH)
        self._evict_lost_records(now_ms, MAX_EVICTIONS_PER_BATCH)
        if self.data_loss is not None and self.data_loss.until_ms <= now_ms:
            self.data_loss = None
        for ticket in self.deadlines.take_due(now_ms):
            waiter = table.waiters[ticket.waiter_id]
            self._end_ticket(ticket, TimedOut(waiter.lock_requests[0].lock_name))
        while self.sweeps and self.sweeps[0][0] <= now_ms:
            self._cancel_tickets_before(self.sweeps.popleft()[1])
        for hold in table.expirations.take_due(now_ms, MAX_EXPIRATIONS_PER_BATCH):
            self._expire(hold)
        # The first release (rules version 0) also limited how many lock delays end in one batch.
        # Its log entries must replay with that limit.
        max_delays = NO_LIMIT if self._rules_version >= 1 else MAX_EXPIRATIONS_PER_BATCH
        for lock in table.delays.take_due(now_ms, max_delays):
            table.end_delay(lock)
        self._grant_to_waiters()

    def _expire(self, hold: Hold) -> None:
        """End a reservation, an expired lease, or an undelivered grant that was never claimed."""
        if hold.is_reservation:
            self.table.drop(hold)
            return
        reaped = not 0 < hold.expires_ms <= self.now_ms
        self._outcomes.expired.append(Expired(hold.lock_name, hold.client_id, hold.token, reaped))
        if reaped:
            self._drop_hold(hold)  # The client never started its work, so nothing is reserved.
        else:
            self._reserve_if_early(hold)
            self._revoke(hold, self._lock_delay_ms)

    def _expire_holds_for_command(self, command: Command) -> None:
        """Expire the overdue holds of the command's client and of the locks that it names."""
        match command:
            case Acquire(client_id=client_id, lock_requests=lock_requests):
                self._expire_overdue((client_id,), [request.lock_name for request in lock_requests])
            case Release(client_id=client_id, lock_name=lock_name):
                self._expire_overdue((client_id,), (lock_name,))
            case ReleaseAll() | Keepalive() | Withdraw():
                self._expire_overdue((command.client_id,))
            case ForceRelease(lock_name=lock_name):
                self._expire_overdue((), (lock_name,))
            case (
                Cancel()
                | Undelivered()
                | LeaderStarted()
                | EnableSessions()
                | RaiseTokens()
                | Restore()
            ):
                pass
            case _:
                assert_never(command)

    def _expire_overdue(self, clients: Iterable[str], locks: Iterable[str] = ()) -> bool:
        """Expire the overdue holds of these clients and locks. Return whether there were any."""
        table = self.table
        expired_any = False
        for owner in (*map(table.clients.get, clients), *map(table.locks.get, locks)):
            overdue_holds = (
                []
                if owner is None
                else [hold for hold in owner.iter_holds() if table.is_overdue(hold)]
            )
            for hold in sorted(overdue_holds, key=lambda hold: (hold.due_ms, hold.order)):
                self._expire(hold)
                expired_any = True
        return expired_any

    def _cancel_tickets_before(self, epoch: int) -> None:
        while self.tickets:
            ticket = next(iter(self.tickets.values()))
            if ticket.epoch >= epoch:
                return
            self._end_ticket(ticket, None)

    def _revoke(self, hold: Hold, delay_ms: int = 0) -> None:
        """End a hold that its client did not release, and record the loss for its keepalives."""
        until_ms = self.table.now_ms + RETAIN_MS
        client = self.table.get_or_create_client(hold.client_id)
        if client.lost is None:
            client.lost = {}
        client.lost[hold.lock_name] = until_ms
        self.lost_holds.append((until_ms, hold.client_id, hold.lock_name))
        self._drop_hold(hold, delay_ms)

    def _reserve_if_early(self, hold: Hold) -> None:
        """Enforce the minimum hold time of a hold that is about to end (guarantee 11)."""
        table = self.table
        if hold.keep_until_ms > table.now_ms:
            table.reserve(hold, table.locks[hold.lock_name].limit)

    def _evict_lost_records(self, now_ms: int, limit: int) -> None:
        while self.lost_holds and self.lost_holds[0][0] <= now_ms and limit:
            until_ms, client_id, lock_name = self.lost_holds.popleft()
            client = self.table.clients.get(client_id)
            if client is not None and client.lost and client.lost.get(lock_name) == until_ms:
                # Stale records do not count toward the limit. Snapshots omit them, so counting them
                # would make a restored node diverge.
                limit -= 1
                del client.lost[lock_name]
                if not client.lost:
                    client.lost = None
                    self.table.remove_client_if_idle(client_id)

    # Retries

    def _admit(self, command: _CachedCommand) -> _Admission:
        """Look up a command's request ID (guarantee 5).

        Returns:
            For a new request, the key under which to cache its reply, which is empty if it has no
            ID. For a retry, the cached entry. Otherwise, the reply that rejects the request.
        """
        cache, request_id = self.reply_cache, command.request_id
        if not request_id:
            return ""
        # This also finds a numbered request whose first copy preceded `EnableSessions`.
        if (cached := cache.get_without_session(command.client_id, request_id)) is not None:
            return cached
        if self.required_rules >= SESSION_RULES and (numbered := parse_key(request_id)):
            return self._admit_numbered(command, numbered[0], numbered[1])
        if cache.is_full and not self._may_exceed_limit(command):
            return TooManyRequests()
        return request_key(command.client_id, request_id)

    def _admit_numbered(self, command: _CachedCommand, session_id: str, number: int) -> _Admission:
        cache = self.reply_cache
        if (latest := cache.sessions.get(session_id)) is not None:
            try:
                if is_retry(number, latest.number):
                    return cache.get(session_id) or session_id
            except SupersededError:
                return Superseded()
            if latest.is_waiting and (abandoned := cache.get(session_id)):
                self._end_ticket(self.tickets[abandoned.ticket], Superseded())
                self._grant_to_waiters()
        elif cache.has_max_sessions and not self._may_exceed_limit(command):
            return TooManyRequests()
        cache.sessions.advance(session_id, number, self.table.now_ms)
        return session_id

    def _may_exceed_limit(self, command: _CachedCommand) -> bool:
        """Return whether a command frees a lock, which a full reply cache must not prevent."""
        if self.required_rules < SESSION_RULES or not isinstance(command, Release):
            return False
        hold = self.table.hold_of(command.lock_name, command.client_id)
        return hold is not None and command.fencing_token in (0, hold.token)

    # Acquiring

    def _acquire(self, command: Acquire) -> Reply | Queued:
        options = None
        if isinstance(command, (AcquireWithOptions, CallerAcquire)):
            options = command.options
            if self.required_rules < RULES_VERSION:
                self._require_rules(COMMAND_RULES[type(command)])
        admission = self._admit(command)
        if isinstance(admission, CachedReply):
            return self._replay_acquire(command, admission)
        if not isinstance(admission, str):
            return admission
        cache_key = admission
        problem = validation_error(command.lock_requests)
        if problem:
            return Malformed(problem)
        client = self.table.clients.get(command.client_id)
        if client is not None and client.lost:
            # Keepalives report only the losses since the client's last acquire.
            client.lost = None
            self.table.remove_client_if_idle(command.client_id)
        if self.data_loss is not None:
            self.data_loss.clear_client(command.client_id)
        result = self._grant_or_wait(command, options, cache_key)
        if cache_key:
            if isinstance(result, Queued):
                self.reply_cache.add_waiting(
                    cache_key, command.fingerprint, result.ticket, self.now_ms
                )
            else:
                self.reply_cache.add_reply(
                    cache_key, command.fingerprint, result, self.table.now_ms
                )
        return result

    def _grant_or_wait(
        self, command: Acquire, options: HoldOptions | None, cache_key: str
    ) -> Reply | Queued:
        table, client_id, lock_requests = self.table, command.client_id, command.lock_requests
        # The common case: one free lock.
        if (
            len(lock_requests) == 1
            and lock_requests[0].lock_name not in table.locks
            and options is None
        ):
            grant = table.grant_unused(client_id, lock_requests[0], command.ttl_ms)
            token = grant.fencing_token
            return Acquired(client_id, (grant,), token, command.ttl_ms or None)
        already_held_count = 0
        for request in lock_requests:
            lock = table.locks.get(request.lock_name)
            if lock is None:
                continue
            if lock.limit != request.limit and (lock.holders or lock.has_waiters):
                return KindMismatch(request.lock_name, lock.limit)
            hold = lock.hold_of(client_id)
            already_held_count += hold is not None and hold.weight == weight_of(request)
        if already_held_count < len(lock_requests):
            for request in lock_requests:
                waiter = table.waiter_of(client_id, request.lock_name)
                if waiter is not None:
                    return self._join_waiter(command, options, cache_key, waiter, request.lock_name)
            if not all(table.fits_now(client_id, request) for request in lock_requests):
                return self._wait(command, options, cache_key)
        # The locks are free or already held by this client. In the latter case, the client gets the
        # same tokens again and its lease is renewed.
        granted = table.grant(
            client_id,
            lock_requests,
            command.ttl_ms,
            deliveries=1,
            options=options,
            request_count=1 if self.required_rules >= GRANT_COUNT_RULES else 0,
        )
        return self._acquired_reply(client_id, granted)

    def _acquired_reply(self, client_id: str, granted: tuple[Granted, ...]) -> Acquired:
        remaining_lease_ms = [
            hold.expires_ms - self.now_ms
            for hold in (self.table.hold_of(grant.lock_name, client_id) for grant in granted)
            if hold is not None and hold.ttl_ms
        ]
        token = max([grant.fencing_token for grant in granted])
        return Acquired(
            client_id, granted, token, min(remaining_lease_ms) if remaining_lease_ms else None
        )

    def _wait(
        self, command: Acquire, options: HoldOptions | None, cache_key: str
    ) -> Reply | Queued:
        """Queue a request that cannot be granted now, unless it must not wait or would deadlock."""
        table = self.table
        if not command.wait_ms:
            return self._busy_reply(command)
        waiter = Waiter(
            self.next_ticket,
            command.client_id,
            command.lock_requests,
            self.now_ms,
            command.ttl_ms,
            {},
            options,
            self._holding_of(command),
        )
        table.enqueue(waiter)
        # A cycle may depend on overdue holds. If so, expire them and search again.
        while cycle := find_cycle(table, waiter):
            if not (self._has_overdue_holds and self._expire_overdue(cycle)):
                table.dequeue(waiter)
                return Deadlock(cycle)
        return self._issue_ticket(waiter, cache_key, command.wait_ms)

    def _holding_of(self, command: Acquire) -> dict[str, int] | None:
        """Return `Waiter.holding` for a request that has to wait."""
        table = self.table
        if not isinstance(command, CallerAcquire) or any(
            table.hold_of(request.lock_name, command.client_id) for request in command.lock_requests
        ):
            return None
        # A token that is issued later could close a cycle without a new wait.
        return {name: token for name, token in command.holding.items() if token <= table.last_token}

    def _join_waiter(
        self,
        command: Acquire,
        options: HoldOptions | None,
        cache_key: str,
        waiter: Waiter,
        lock_name: str,
    ) -> Reply | Queued:
        """Attach a request to the client's existing waiter for the same locks (guarantee 6)."""
        if not command.wait_ms:
            return self._busy_reply(command)
        if waiter.lock_requests != command.lock_requests or waiter.options != options:
            return AlreadyWaiting(lock_name)
        return self._issue_ticket(waiter, cache_key, command.wait_ms)

    def _issue_ticket(self, waiter: Waiter, cache_key: str, wait_ms: int) -> Queued:
        ticket_id = self.next_ticket
        self.next_ticket += 1
        ticket = Ticket(ticket_id, waiter.waiter_id, cache_key, self.now_ms + wait_ms, self.epoch)
        waiter.tickets[ticket_id] = None
        self.tickets[ticket_id] = ticket
        self.deadlines.schedule(ticket)
        return Queued(ticket_id)

    def _busy_reply(self, command: Acquire) -> LockBusy:
        table = self.table
        for request in command.lock_requests:
            if not table.fits_now(command.client_id, request):
                lock = table.locks[request.lock_name]
                return LockBusy(
                    request.lock_name, tuple(holder_views(lock, lock.iter_holds(), self.now_ms))
                )
        # All the locks are available, but the client is already waiting for one of them.
        return LockBusy(command.lock_requests[0].lock_name)

    def _replay_acquire(self, command: Acquire, cached: CachedReply) -> Reply | Queued:
        """Handle a retried acquire without executing it again (guarantee 5)."""
        if isinstance(cached.reply, Withdrawn):
            return cached.reply
        if cached.fingerprint != command.fingerprint:
            return RequestReused(command.request_id)
        if cached.reply is None:
            # The request is still waiting. The retry shows that its client is connected, so move
            # the ticket to the current epoch.
            ticket = self.tickets[cached.ticket]
            ticket.epoch = self.epoch
            self.tickets.move_to_end(cached.ticket)
            return Queued(cached.ticket)
        reply = cached.reply
        if not isinstance(reply, Acquired):
            return reply
        holds = [self.table.hold_of(grant.lock_name, reply.client_id) for grant in reply.locks]
        lost_names = tuple(
            granted.lock_name
            for granted, hold in zip(reply.locks, holds, strict=True)
            if hold is None or hold.first_token != granted.first_token
        )
        if lost_names:
            return LeaseLost(lost_names)
        for hold in holds:
            if hold is not None:
                self.table.claim(hold)
        return self._acquired_reply(reply.client_id, reply.locks)

    # Waiting

    def _grant_to_waiters(self) -> None:
        """Grant locks to every waiter that now fits."""
        while (waiter := self.table.next_grantable()) is not None:
            if (
                self._rules_version >= 1
                and self._has_overdue_holds
                and self._expire_overdue((waiter.client_id,))
            ):
                continue  # Check again: expiring a hold also ends a conversion that depends on it.
            tickets = [self.tickets[ticket_id] for ticket_id in waiter.tickets]
            is_connected = any(ticket.epoch == self.epoch for ticket in tickets)
            self.table.dequeue(waiter)
            granted = self.table.grant(
                waiter.client_id,
                waiter.lock_requests,
                waiter.ttl_ms,
                deliveries=1 if is_connected else 0,
                options=waiter.options,
                request_count=len(tickets) if self.required_rules >= GRANT_COUNT_RULES else 0,
            )
            self._resolve(tickets, self._acquired_reply(waiter.client_id, granted))

    def _resolve(self, tickets: list[Ticket], reply: Reply) -> None:
        """Complete waiting requests with `reply`, and cache the reply for their retries."""
        for ticket in tickets:
            self._drop_ticket(ticket)
            if ticket.request_key:
                self.reply_cache.resolve(ticket.request_key, reply, self.now_ms)
        self._outcomes.resolutions.append(
            Resolution(tuple([ticket.ticket_id for ticket in tickets]), reply)
        )

    def _end_ticket(self, ticket: Ticket, reply: Reply | None) -> None:
        """End one waiting request, and dequeue its waiter if it has no other requests.

        If `reply` is `None`, the request is also removed from the reply cache (guarantee 9).
        """
        waiter = self.table.waiters[ticket.waiter_id]
        del waiter.tickets[ticket.ticket_id]
        if reply is not None:
            self._resolve([ticket], reply)
        else:
            self._drop_ticket(ticket)
            if ticket.request_key:
                self.reply_cache.discard(ticket.request_key, self.now_ms)
        if not waiter.tickets:
            self.table.dequeue(waiter)

    def _drop_ticket(self, ticket: Ticket) -> None:
        del self.tickets[ticket.ticket_id]
        self.deadlines.cancel(ticket)

    def _drop_hold(self, hold: Hold, delay_ms: int = 0) -> None:
        """Remove a hold, and fail any waiting upgrade or downgrade of it with `LeaseLost`."""
        waiter = self.table.waiter_of(hold.client_id, hold.lock_name)
        if waiter is not None:
            self.table.dequeue(waiter)
            tickets = [self.tickets[ticket_id] for ticket_id in waiter.tickets]
            self._resolve(tickets, LeaseLost((hold.lock_name,)))
        self.table.drop(hold, delay_ms)

    # Other commands

    def _release(self, command: Release) -> Reply:
        is_revoked = type(command) is Revoke
        if is_revoked:
            self._require_rules(COMMAND_RULES[Revoke])
        admission = self._admit(command)
        if isinstance(admission, CachedReply):
            if admission.fingerprint != command.fingerprint or admission.reply is None:
                return RequestReused(command.request_id)
            return admission.reply
        if not isinstance(admission, str):
            return admission
        cache_key = admission
        hold = self.table.hold_of(command.lock_name, command.client_id)
        reply: Reply
        if hold is None or command.fencing_token not in (0, hold.token):
            reply = NotHeld(command.lock_name, command.client_id)
        else:
            self._reserve_if_early(hold)
            if is_revoked:
                self._revoke(hold)
            else:
                self._drop_hold(hold)
                if self.data_loss is not None:
                    self.data_loss.clear_client(command.client_id)
            reply = Released(command.lock_name, command.client_id)
        if cache_key:
            self.reply_cache.add_reply(cache_key, command.fingerprint, reply, self.table.now_ms)
        return reply

    def _release_all(self, command: ReleaseAll) -> Reply:
        client = self.table.clients.get(command.client_id)
        # Sort the holds, because snapshots do not preserve the order of the client's index.
        holds = sorted(client.iter_holds(), key=lambda hold: hold.order) if client else []
        for hold in holds:
            self._reserve_if_early(hold)
            self._drop_hold(hold)
        if self.data_loss is not None:
            self.data_loss.clear_client(command.client_id)
        return ReleasedMany(len(holds))

    def _keepalive(self, command: Keepalive) -> Reply:
        """Renew a client's leases.

        Time advances before commands run, so an expired lease cannot be renewed (guarantee 8).
        """
        if command.fencing_tokens:
            return self._renew_listed(command)
        client = self.table.clients.get(command.client_id)
        if client is None:
            if self.data_loss and command.client_id not in self.data_loss.cleared_clients:
                return LeaseLost(())  # The names of the locks are unknown.
            return Renewed(0)
        renewed_count = self.table.renew(client.iter_holds(), command.ttl_ms)
        return Renewed(renewed_count, tuple(client.lost or ()))

    def _renew_listed(self, command: Keepalive) -> Reply:
        """Renew the holds listed by fencing token, and report those that no longer exist.

        Comparing tokens detects a loss however old it is, even if the client has acquired the same
        lock again since.
        """
        holds: list[Hold] = []
        lost_names: list[str] = []
        for lock_name, token in command.fencing_tokens.items():
            hold = self.table.hold_of(lock_name, command.client_id)
            if hold is None or not hold.first_token <= token <= hold.token:
                lost_names.append(lock_name)
                continue
            holds.append(hold)
            if not hold.deliveries:
                self.table.claim(hold)  # The client knows the token, so the grant did arrive.
        return Renewed(self.table.renew(holds, command.ttl_ms), tuple(lost_names))

    def _withdraw(self, command: Withdraw) -> Reply:
        """Undo an acquire. Its ID stays in the reply cache, so a delayed copy has no effect.

        Before `EnableGrantCounts`, this releases every hold that the request was granted, even if
        other requests were granted it too.
        """
        self._require_rules(COMMAND_RULES[Withdraw])
        admission = self._admit(command)
        if isinstance(admission, str):
            if admission:
                self.reply_cache.add_reply(admission, b"", Withdrawn(), self.now_ms)
            return WithdrawDone(found=False)
        if not isinstance(admission, CachedReply):
            return admission
        cached, releases, has_remaining_hold = admission, [], False
        if cached.reply is None:
            self._end_ticket(self.tickets[cached.ticket], Withdrawn())
        elif isinstance(cached.reply, Acquired):
            for grant in cached.reply.locks:
                hold = self.table.hold_of(grant.lock_name, command.client_id)
                if hold is None or hold.first_token != grant.first_token:
                    continue
                if self.required_rules >= GRANT_COUNT_RULES and self.table.withdraw_grant(
                    hold, grant.fencing_token
                ):
                    has_remaining_hold = True
                else:
                    self._reserve_if_early(hold)
                    self._drop_hold(hold)
                    releases.append(Released(hold.lock_name, hold.client_id))
        if has_remaining_hold:  # A repeated withdrawal must not remove another request from it.
            self.reply_cache.replace_reply(
                command.client_id, command.request_id, Withdrawn(), self.now_ms
            )
        return WithdrawDone(bool(cached.fingerprint), tuple(releases))

    def _cancel(self, command: Cancel) -> Reply:
        ticket = self.tickets.get(command.ticket)
        if ticket is not None:
            self._end_ticket(ticket, None)
        return Done()

    def _on_undelivered(self, command: Undelivered) -> Reply:
        for lock_name, token in command.fencing_tokens.items():
            hold = self.table.hold_of(lock_name, command.client_id)
            if hold is not None and hold.token == token:
                self.table.mark_undelivered(hold)
        return Done()

    def _force_release(self, command: ForceRelease) -> Reply:
        lock = self.table.locks.get(command.lock_name)
        holds = list(lock.iter_holds()) if lock is not None else []
        # An empty client ID selects all holders.
        revoked_holds = [hold for hold in holds if command.client_id in ("", hold.owner)]
        for hold in revoked_holds:
            if hold.is_reservation:
                self.table.drop(hold)
            else:
                self._revoke(hold)
        return ReleasedMany(len(revoked_holds))

    def _on_leader_started(self) -> Reply:
        """Start a new epoch, and schedule the cancellation of tickets that do not move to it."""
        self.epoch += 1
        if self.tickets:
            self.sweeps.append((self.now_ms + GRACE_MS, self.epoch))
        return Done()

    # Restore and recovery

    def _raise_tokens(self, command: RaiseTokens) -> Reply:
        self._require_rules(COMMAND_RULES[RaiseTokens])
        if command.token_floor > self.table.token_floor:
            self.table.raise_tokens(command.token_floor)
        self._record_data_loss()
        return Done()

    def _record_data_loss(self) -> None:
        if self._rules_version >= DATA_LOSS_RULES:
            self._require_rules(DATA_LOSS_RULES)
            self.data_loss = DataLoss.starting_at(self.now_ms)

    def _restore(self, command: Restore) -> Reply:
        """Load one part of a backup into a cluster whose locks are not in use."""
        self._require_rules(COMMAND_RULES[Restore])
        table = self.table
        # No client has an empty ID, so these keys cannot collide with those of clients.
        cache_key = request_key("", command.request_id)
        backup_id = command.backup_id.encode()
        if cache_key and (cached := self.reply_cache.get(cache_key)) is not None:
            if cached.fingerprint != backup_id or cached.reply is None:
                return RequestReused(command.request_id)
            return cached.reply
        if cache_key and self.reply_cache.is_full:
            return TooManyRequests()
        if command.backup_id != self.partial_backup_id and (table.locks or self.partial_backup_id):
            return NotEmpty(len(table.locks))
        problem = restore.load_holds(table, command)
        if problem:
            return Malformed(problem)
        table.raise_tokens(command.token_floor)
        self._record_data_loss()
        self.partial_backup_id = "" if command.is_last else command.backup_id
        reply = Restored(table.last_token + 1)
        if cache_key:
            self.reply_cache.add_reply(cache_key, backup_id, reply, self.now_ms)
        return reply
