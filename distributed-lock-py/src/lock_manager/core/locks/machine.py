"""The replicated lock state machine.

Applying the same batches in the same order produces the same state and replies on every node.

`LockMachine.apply` is the only method that changes the state. It first advances cluster time to the
batch's timestamp. It times out waiters before it expires leases, so that no waiter is granted a
lock after its `wait_ms`. It then runs the commands. After each command, it grants locks to any
waiters that now fit, so a handoff needs neither a second log entry nor polling.

Guarantee numbers refer to docs/guarantees.md.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable
from typing import assert_never

from lock_manager.core.locks.commands import (
    Acquire,
    Batch,
    Cancel,
    Command,
    ForceRelease,
    Keepalive,
    LeaderStarted,
    Release,
    ReleaseAll,
    Undelivered,
    why_malformed,
)
from lock_manager.core.locks.deadlock import find_cycle
from lock_manager.core.locks.dedup import RETAIN_MS, Remembered, Requests, request_key
from lock_manager.core.locks.replies import (
    Acquired,
    AlreadyWaiting,
    Deadlock,
    Done,
    Expired,
    Granted,
    Held,
    KindMismatch,
    LeaseLost,
    Malformed,
    NotHeld,
    Outcomes,
    Queued,
    Released,
    ReleasedMany,
    Renewed,
    Reply,
    RequestReused,
    Resolution,
    TimedOut,
    TooManyRequests,
)
from lock_manager.core.locks.state import Hold, Ticket, Waiter, shown, weight_of
from lock_manager.core.locks.table import GRACE_MS, LockTable
from lock_manager.core.locks.timers import MANY, Timers

# Limits on the work done for one log entry. Expiring a lease takes about 7 µs. The excess is left
# to later entries, so that a mass expiry does not block the event loop.
ENDS_AT_ONCE = 1_000
FORGET_AT_ONCE = 20_000


class LockMachine:
    """The state of all locks, waiting requests and cached replies."""

    def __init__(self) -> None:
        self.applied_index = 0
        self.table = LockTable()
        self.requests = Requests()
        self.next_ticket = 1
        self.epoch = 0  # The number of leaders so far.
        # All waiting requests, ordered by the epoch in which their client was last connected.
        self.tickets: OrderedDict[int, Ticket] = OrderedDict()
        self.deadlines: Timers[Ticket] = Timers()
        # (time, epoch): at that time, tickets from earlier epochs are canceled.
        self.sweeps: deque[tuple[int, int]] = deque()
        # (expiry time, client, lock) for each lost hold that keepalives report, oldest first.
        self.lost: deque[tuple[int, str, str]] = deque()
        self._out = Outcomes([], [], [])
        # These two values come from the batch that is being applied.
        self._lock_delay_ms = 0
        self._rules = 0

    @property
    def now_ms(self) -> int:
        """The cluster time of the last applied batch."""
        return self.table.now_ms

    def next_due_ms(self) -> int | None:
        """Return the earliest cluster time at which a deadline may expire, or `None`.

        An idle leader proposes an empty batch at that time.
        """
        dues = (
            self.deadlines.next_ms(),
            self.table.ends.next_ms(),
            self.table.delays.next_ms(),
            self.sweeps[0][0] if self.sweeps and self.tickets else None,
        )
        return min((due for due in dues if due is not None), default=None)

    def apply(self, index: int, batch: Batch) -> Outcomes:
        """Apply the log entry at `index`.

        Each entry must be applied exactly once, in order. No batch makes this method raise.
        """
        self._out = out = Outcomes([], [], [])
        self._lock_delay_ms = batch.lock_delay_ms
        self._rules = batch.rules
        self._advance(batch.at_ms)
        for command in batch.commands:
            if self._lagging:
                self._end_what_is_over(command)
            out.answers.append(self._dispatch(command))
            if not self.table.is_tidy:
                self._let_in()
        self.applied_index = index
        return out

    def _dispatch(self, command: Command) -> Reply | Queued:
        match command:
            case Acquire():
                return self._acquire(command)
            case Release():
                return self._release(command)
            case ReleaseAll():
                return self._release_all(command)
            case Keepalive():
                return self._keepalive(command)
            case Cancel():
                return self._cancel(command)
            case Undelivered():
                return self._undelivered(command)
            case ForceRelease():
                return self._force_release(command)
            case LeaderStarted():
                return self._leader_started()
            case _:
                assert_never(command)

    # Time

    @property
    def _lagging(self) -> bool:
        """Whether some holds are overdue because too many expired at once.

        A command that touches such a hold expires it first, so clients never observe it.
        """
        due = self.table.ends.next_ms()
        return due is not None and due <= self.now_ms

    def _advance(self, at_ms: int) -> None:
        table = self.table
        if at_ms > table.now_ms:
            table.now_ms = at_ms
        elif not self._lagging:
            return
        now = table.now_ms
        self.requests.forget_until(now, FORGET_AT_ONCE)
        self._forget_lost(now, FORGET_AT_ONCE)
        for ticket in self.deadlines.take_due(now):
            waiter = table.waiters[ticket.waiter_id]
            self._end_ticket(ticket, TimedOut(waiter.asks[0].lock_name))
        while self.sweeps and self.sweeps[0][0] <= now:
            self._give_up_before(self.sweeps.popleft()[1])
        for hold in table.ends.take_due(now, ENDS_AT_ONCE):
            self._end(hold)
        for lock in table.delays.take_due(now, MANY if self._rules >= 1 else ENDS_AT_ONCE):
            table.end_delay(lock)
        self._let_in()

    def _end(self, hold: Hold) -> None:
        """End a hold whose lease has expired, or whose undelivered grant was not claimed in time."""
        reaped = not 0 < hold.expires_ms <= self.now_ms
        self._out.expired.append(Expired(hold.lock_name, hold.client_id, hold.token, reaped))
        if reaped:
            self._drop(hold)
        else:
            self._lose(hold, self._lock_delay_ms)

    def _end_what_is_over(self, command: Command) -> None:
        """Expire the overdue holds of the command's client and of the locks that it names."""
        match command:
            case Acquire(client_id=client_id, asks=asks):
                self._end_over((client_id,), [ask.lock_name for ask in asks])
            case Release(client_id=client_id, lock_name=lock_name):
                self._end_over((client_id,), (lock_name,))
            case ReleaseAll(client_id=client_id) | Keepalive(client_id=client_id):
                self._end_over((client_id,))
            case ForceRelease(lock_name=lock_name):
                self._end_over((), (lock_name,))
            case Cancel() | Undelivered() | LeaderStarted():
                pass
            case _:
                assert_never(command)

    def _end_over(self, clients: Iterable[str], locks: Iterable[str] = ()) -> bool:
        """Expire the overdue holds of these clients and locks, and return whether there were any."""
        table = self.table
        ended = False
        for one in (*map(table.clients.get, clients), *map(table.locks.get, locks)):
            over = [] if one is None else [hold for hold in one.each_hold() if table.is_over(hold)]
            for hold in sorted(over, key=lambda hold: (hold.due_ms, hold.order)):
                self._end(hold)
                ended = True
        return ended

    def _give_up_before(self, epoch: int) -> None:
        while self.tickets:
            ticket = next(iter(self.tickets.values()))
            if ticket.epoch >= epoch:
                return
            self._end_ticket(ticket, None)

    def _lose(self, hold: Hold, delay_ms: int = 0) -> None:
        """End a hold that its client did not release, and record the loss for its keepalives."""
        until = self.table.now_ms + RETAIN_MS
        client = self.table.client(hold.client_id)
        if client.lost is None:
            client.lost = {}
        client.lost[hold.lock_name] = until
        self.lost.append((until, hold.client_id, hold.lock_name))
        self._drop(hold, delay_ms)

    def _forget_lost(self, now_ms: int, most: int) -> None:
        while self.lost and self.lost[0][0] <= now_ms and most:
            until, client_id, lock_name = self.lost.popleft()
            client = self.table.clients.get(client_id)
            if client is not None and client.lost and client.lost.get(lock_name) == until:
                # Stale records do not count toward the limit. Snapshots omit them, so counting them
                # would make a restored node diverge.
                most -= 1
                del client.lost[lock_name]
                if not client.lost:
                    client.lost = None
                    self.table.tidy_client(client_id)

    # Acquiring

    def _acquire(self, command: Acquire) -> Reply | Queued:
        key = request_key(command.client_id, command.request_id)
        if key:
            known = self.requests.get(key)
            if known is not None:
                return self._again(command, known)
            if self.requests.full:
                return TooManyRequests()
        problem = why_malformed(command.asks)
        if problem:
            return Malformed(problem)
        client = self.table.clients.get(command.client_id)
        if client is not None and client.lost:
            client.lost = None
            self.table.tidy_client(command.client_id)
        answer = self._decide(command, key)
        if key:
            if isinstance(answer, Queued):
                self.requests.waits(key, command.fingerprint, answer.ticket)
            else:
                self.requests.answered(key, command.fingerprint, answer, self.now_ms)
        return answer

    def _decide(self, command: Acquire, key: str) -> Reply | Queued:
        table, client_id, asks = self.table, command.client_id, command.asks
        # The common case: one free lock.
        if len(asks) == 1 and asks[0].lock_name not in table.locks:
            granted_one = table.grant_free(client_id, asks[0], command.ttl_ms)
            token = granted_one.fencing_token
            return Acquired(client_id, (granted_one,), token, command.ttl_ms or None)
        kept = 0
        for ask in asks:
            lock = table.locks.get(ask.lock_name)
            if lock is None:
                continue
            if lock.limit != ask.limit and (lock.holders or lock.waited_for):
                return KindMismatch(ask.lock_name, lock.limit)
            hold = lock.hold_of(client_id)
            kept += hold is not None and hold.weight == weight_of(ask)
        if kept < len(asks):
            for ask in asks:
                waiter = table.waiter_of(client_id, ask.lock_name)
                if waiter is not None:
                    return self._wait_too(command, key, waiter, ask.lock_name)
            if not all(table.fits_now(client_id, ask) for ask in asks):
                return self._wait(command, key)
        # The locks are free or already held by this client. In the latter case, the client gets the
        # same tokens again and its lease is renewed.
        granted = table.grant(client_id, asks, command.ttl_ms, told=1)
        return self._acquired(client_id, granted)

    def _acquired(self, client_id: str, granted: tuple[Granted, ...]) -> Acquired:
        expires = [
            hold.expires_ms - self.now_ms
            for hold in (self.table.hold_of(g.lock_name, client_id) for g in granted)
            if hold is not None and hold.ttl_ms
        ]
        token = max([g.fencing_token for g in granted])
        return Acquired(client_id, granted, token, min(expires) if expires else None)

    def _wait(self, command: Acquire, key: str) -> Reply | Queued:
        table = self.table
        if not command.wait_ms:
            return self._held(command)
        waiter = Waiter(
            self.next_ticket,
            command.client_id,
            command.asks,
            self.now_ms,
            command.ttl_ms,
            {},
        )
        table.enqueue(waiter)
        while cycle := find_cycle(table, command.client_id):
            if not (self._lagging and self._end_over(cycle)):
                table.dequeue(waiter)
                return Deadlock(cycle)
        return self._issue_ticket(waiter, key, command.wait_ms)

    def _wait_too(
        self, command: Acquire, key: str, waiter: Waiter, lock_name: str
    ) -> Reply | Queued:
        """Attach a request to the client's existing queue entry for the same locks (guarantee 6)."""
        if not command.wait_ms:
            return self._held(command)
        if waiter.asks != command.asks:
            return AlreadyWaiting(lock_name)
        return self._issue_ticket(waiter, key, command.wait_ms)

    def _issue_ticket(self, waiter: Waiter, key: str, wait_ms: int) -> Queued:
        number = self.next_ticket
        self.next_ticket += 1
        ticket = Ticket(number, waiter.waiter_id, key, self.now_ms + wait_ms, self.epoch)
        waiter.tickets[number] = None
        self.tickets[number] = ticket
        self.deadlines.watch(ticket)
        return Queued(number)

    def _held(self, command: Acquire) -> Held:
        table = self.table
        for ask in command.asks:
            if not table.fits_now(command.client_id, ask):
                lock = table.locks[ask.lock_name]
                return Held(ask.lock_name, tuple(shown(lock, lock.each_hold(), self.now_ms)))
        # All the locks are available, but the client is already waiting for one of them.
        return Held(command.asks[0].lock_name)

    def _again(self, command: Acquire, known: Remembered) -> Reply | Queued:
        """Handle a retried acquire without executing it again (guarantee 5)."""
        if known.fingerprint != command.fingerprint:
            return RequestReused(command.request_id)
        if known.reply is None:
            ticket = self.tickets[known.ticket]
            ticket.epoch = self.epoch
            self.tickets.move_to_end(known.ticket)
            return Queued(known.ticket)
        reply = known.reply
        if not isinstance(reply, Acquired):
            return reply
        holds = [self.table.hold_of(g.lock_name, reply.client_id) for g in reply.locks]
        lost = tuple(
            granted.lock_name
            for granted, hold in zip(reply.locks, holds, strict=True)
            if hold is None or hold.origin != granted.origin
        )
        if lost:
            return LeaseLost(lost)
        for hold in holds:
            if hold is not None:
                self.table.claim(hold)
        return self._acquired(reply.client_id, reply.locks)

    # Waiting

    def _let_in(self) -> None:
        while (waiter := self.table.take_grantable()) is not None:
            if self._rules >= 1 and self._lagging and self._end_over((waiter.client_id,)):
                continue  # Check again: expiring a hold also ends a conversion that depends on it.
            tickets = [self.tickets[number] for number in waiter.tickets]
            heard = any(ticket.epoch == self.epoch for ticket in tickets)
            self.table.dequeue(waiter)
            granted = self.table.grant(
                waiter.client_id, waiter.asks, waiter.ttl_ms, told=1 if heard else 0
            )
            self._resolve(tickets, self._acquired(waiter.client_id, granted))

    def _resolve(self, tickets: list[Ticket], reply: Reply) -> None:
        for ticket in tickets:
            self._drop_ticket(ticket)
            if ticket.request_key:
                self.requests.resolved(ticket.request_key, reply, self.now_ms)
        self._out.resolutions.append(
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
                self.requests.withdrawn(ticket.request_key)
        if not waiter.tickets:
            self.table.dequeue(waiter)

    def _drop_ticket(self, ticket: Ticket) -> None:
        del self.tickets[ticket.ticket_id]
        self.deadlines.forget(ticket)

    def _drop(self, hold: Hold, delay_ms: int = 0) -> None:
        """Remove a hold, and fail any pending conversion of it with `LeaseLost`."""
        waiter = self.table.waiter_of(hold.client_id, hold.lock_name)
        if waiter is not None:
            self.table.dequeue(waiter)
            tickets = [self.tickets[number] for number in waiter.tickets]
            self._resolve(tickets, LeaseLost((hold.lock_name,)))
        self.table.drop(hold, delay_ms)

    # Other commands

    def _release(self, command: Release) -> Reply:
        key = request_key(command.client_id, command.request_id)
        if key:
            known = self.requests.get(key)
            if known is not None:
                if known.fingerprint != command.fingerprint or known.reply is None:
                    return RequestReused(command.request_id)
                return known.reply
            if self.requests.full:
                return TooManyRequests()
        hold = self.table.hold_of(command.lock_name, command.client_id)
        reply: Reply
        if hold is None or command.fencing_token not in (0, hold.token):
            reply = NotHeld(command.lock_name, command.client_id)
        else:
            self._drop(hold)
            reply = Released(command.lock_name, command.client_id)
        if key:
            self.requests.answered(key, command.fingerprint, reply, self.now_ms)
        return reply

    def _release_all(self, command: ReleaseAll) -> Reply:
        client = self.table.clients.get(command.client_id)
        # Sort the holds, because snapshots do not preserve the order of the client's index.
        holds = sorted(client.each_hold(), key=lambda hold: hold.order) if client else []
        for hold in holds:
            self._drop(hold)
        return ReleasedMany(len(holds))

    def _keepalive(self, command: Keepalive) -> Reply:
        """Renew a client's leases.

        Time advances before commands run, so an expired lease cannot be renewed (guarantee 8).
        """
        if command.fencing_tokens:
            return self._keep_named(command)
        client = self.table.clients.get(command.client_id)
        if client is None:
            return Renewed(0)
        renewed = self.table.renew(client.each_hold(), command.ttl_ms)
        return Renewed(renewed, tuple(client.lost or ()))

    def _keep_named(self, command: Keepalive) -> Reply:
        """Renew the holds listed by fencing token, and report those that no longer exist.

        Comparing tokens detects a loss however old it is, even if the client has acquired the same
        lock again since.
        """
        kept: list[Hold] = []
        lost: list[str] = []
        for lock_name, token in command.fencing_tokens.items():
            hold = self.table.hold_of(lock_name, command.client_id)
            if hold is None or not hold.origin <= token <= hold.token:
                lost.append(lock_name)
                continue
            kept.append(hold)
            if not hold.told:
                self.table.claim(hold)  # The client knows the token, so the grant did arrive.
        return Renewed(self.table.renew(kept, command.ttl_ms), tuple(lost))

    def _cancel(self, command: Cancel) -> Reply:
        ticket = self.tickets.get(command.ticket)
        if ticket is not None:
            self._end_ticket(ticket, None)
        return Done()

    def _undelivered(self, command: Undelivered) -> Reply:
        for lock_name, token in command.fencing_tokens.items():
            hold = self.table.hold_of(lock_name, command.client_id)
            if hold is not None and hold.token == token:
                self.table.disclaim(hold)
        return Done()

    def _force_release(self, command: ForceRelease) -> Reply:
        lock = self.table.locks.get(command.lock_name)
        holds = list(lock.each_hold()) if lock is not None else []
        chosen = [h for h in holds if command.client_id in ("", h.client_id)]
        for hold in chosen:
            self._lose(hold)
        return ReleasedMany(len(chosen))

    def _leader_started(self) -> Reply:
        self.epoch += 1
        if self.tickets:
            self.sweeps.append((self.now_ms + GRACE_MS, self.epoch))
        return Done()
