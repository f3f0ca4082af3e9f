"""A simple reference model of the lock service, using plain lists and loops.

The model was written from docs/guarantees.md, not from the state machine's code. A property test
sends the same commands to both and compares the results. The model predicts everything except the
values of tokens and tickets, and which of several deadlock cycles is reported.

A conversion changes the type or the permits of a lock that the client already holds. The epoch
counts leader changes. A lock delay keeps a lock unavailable for a while after a lease on it
expires. A reservation takes the place of a hold that ended before its minimum hold time.

All times are in milliseconds. A `ttl` of 0 means that no lease duration is specified.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

RETAIN_MS = 600_000  # How long replies and lost holds are remembered (guarantee 5).
GRACE_MS = 10_000  # How long a disconnected client has to retry (guarantee 9).

type Reply = tuple[Any, ...]
"""A reply, whose first element is its kind, such as `"acquired"` or `"queued"`."""


class Caller(NamedTuple):
    """A request that lists its caller's holds or, with number 0, all other requests of a client."""

    client: str
    number: int = 0


class LockSpec(NamedTuple):
    """One lock in a request. `permits` and `limit` are 0 unless it is a semaphore."""

    lock: str
    type: str
    permits: int
    limit: int


class Options(NamedTuple):
    """The value and the minimum hold time of a request."""

    value: str = ""
    min_hold: int = 0


class Claim(NamedTuple):
    """The share of one lock that a client holds or has requested."""

    client: str
    type: str
    permits: int
    keepers: frozenset[Caller] = frozenset()  # The callers that must finish before it is freed.


@dataclass(eq=False)
class Token:
    """One fencing token of a hold, with the type and the permits that were last granted with it."""

    type: str = ""
    permits: int = 0
    request_ids: list[str] = field(default_factory=list)  # Its requests that are not withdrawn.
    listed_by: frozenset[Caller] = frozenset()  # The callers that have listed it.
    predates_recovery: bool = False


@dataclass
class Holding:
    """One client's hold on one lock."""

    lock: str
    client: str
    type: str
    permits: int
    limit: int
    grant_id: int  # A serial number that conversions do not change.
    deliveries: int = 1  # How many responses with this grant may have reached the client.
    ttl: int = 0
    expires: int = 0  # When the lease ends, or 0 if there is none.
    reap: int = 0  # When an undelivered grant is reclaimed, or 0 if it was delivered.
    value: str = ""
    keep_until: int = 0  # When the minimum hold time ends.
    reserved_by: str = ""  # For a reservation, the former holder. `client` is then a unique name.
    tokens: list[Token] = field(default_factory=lambda: [Token()])  # The last one is current.

    @property
    def listed_by(self) -> frozenset[Caller]:
        return frozenset().union(*(token.listed_by for token in self.tokens))

    def matches(self, spec: LockSpec) -> bool:
        """Return whether this hold is exactly what `spec` requests."""
        return (self.type, self.permits) == (spec.type, spec.permits)


@dataclass
class Ticket:
    """One waiting request. `epoch` is the epoch in which the client last sent it."""

    number: int
    request_id: str
    deadline: int
    epoch: int


@dataclass
class Wait:
    """A client's position in the queues of one or more locks."""

    client: str
    specs: tuple[LockSpec, ...]
    ttl: int
    options: Options
    converts: set[str]  # The locks that the client already held when it started to wait.
    caller: Caller
    tickets: list[Ticket] = field(default_factory=list)

    def includes(self, lock: str) -> bool:
        return any(spec.lock == lock for spec in self.specs)

    def spec_for(self, lock: str) -> LockSpec:
        return next(spec for spec in self.specs if spec.lock == lock)


@dataclass
class CachedReply:
    """A request that has an ID. `reply` and `expires` are `None` while it is waiting."""

    body: Any
    reply: Reply | None = None
    expires: int | None = None


def are_compatible(claims: list[Claim], limit: int) -> bool:
    """Return whether the claims on one lock can be held together.

    `limit` is 0 unless the lock is a semaphore. If a client has several claims, only its largest
    claim counts.
    """
    clients = {claim.client for claim in claims}
    if limit:
        permits = [
            max(claim.permits for claim in claims if claim.client == client) for client in clients
        ]
        return sum(permits) <= limit
    return len(clients) == 1 or all(claim.type != "exclusive" for claim in claims)


class ReferenceModel:
    """The reference implementation of the lock state machine."""

    def __init__(self) -> None:
        self.now = 0
        self.epoch = 0
        self.grant_count = 0
        self.caller_count = 0
        self.holdings: list[Holding] = []  # In grant order.
        self.waits: list[Wait] = []  # In arrival order.
        self.delays: dict[str, int] = {}  # lock -> end of its lock delay
        self.lost: dict[tuple[str, str], int] = {}  # (client, lock) -> end of the loss report
        self.data_loss_until = 0  # Until then, unknown clients may have lost a lock.
        self.cleared_clients: set[str] = set()  # They have acquired or released a lock since.
        self.cached_replies: dict[tuple[str, str], CachedReply] = {}  # By (client, request ID).
        # Pairs of (time, epoch). When the time is reached, tickets from earlier epochs are
        # canceled.
        self.sweeps: list[tuple[int, int]] = []
        self.resolved: list[tuple[int, Reply]] = []  # (ticket number, reply)
        self.ended: list[tuple[str, str, bool]] = []  # (lock, client, reaped)

    # Lookups

    def find_holding(self, lock: str, client: str) -> Holding | None:
        return next(
            (hold for hold in self.holdings if (hold.lock, hold.client) == (lock, client)), None
        )

    def queue(self, lock: str) -> list[Wait]:
        """Return the waits for a lock in the order in which they are served."""
        waits = [wait for wait in self.waits if wait.includes(lock)]
        conversions = [wait for wait in waits if lock in wait.converts]
        return conversions + [wait for wait in waits if lock not in wait.converts]

    def claims_ahead(self, wait: Wait, lock: str, excluded: Collection[Caller] = ()) -> list[Claim]:
        """Return the claims of a lock's holders and of the waits that precede `wait`."""
        waiting = {each.caller for each in self.waits}
        claims = [
            Claim(
                hold.client,
                hold.type,
                hold.permits,
                hold.listed_by & waiting | {Caller(hold.client)},
            )
            for hold in self.holdings
            if hold.lock == lock
        ]
        for earlier in self.queue(lock):
            if earlier is wait:
                break
            spec = earlier.spec_for(lock)
            keepers = frozenset({earlier.caller, Caller(earlier.client)})
            claims.append(Claim(earlier.client, spec.type, spec.permits, keepers))
        return [claim for claim in claims if claim.keepers.difference(excluded)]

    def is_satisfied(self, wait: Wait, spec: LockSpec, excluded: Collection[Caller] = ()) -> bool:
        """Return whether one lock of a wait is available if the `excluded` callers are ignored."""
        if self.is_covered_by_hold(wait.client, spec):
            return True
        claims = self.claims_ahead(wait, spec.lock, excluded)
        return are_compatible([*claims, Claim(wait.client, spec.type, spec.permits)], spec.limit)

    def is_covered_by_hold(self, client: str, spec: LockSpec) -> bool:
        """Return whether the client already holds at least what `spec` requests."""
        hold = self.find_holding(spec.lock, client)
        if hold is None:
            return False
        if spec.limit:
            return hold.permits >= spec.permits
        return hold.type in ("exclusive", spec.type)

    def is_grantable(self, wait: Wait) -> bool:
        """Return whether every lock of a wait is available and not blocked by a lock delay."""
        return all(
            self.is_covered_by_hold(wait.client, spec)
            or (self.is_satisfied(wait, spec) and spec.lock not in self.delays)
            for spec in wait.specs
        )

    # Deadlocks

    def deadlocked_callers(self) -> set[Caller]:
        """Return the callers that remain after removing every caller that can make progress."""
        excluded: set[Caller] = set()
        all_callers = {Caller(item.client) for item in (*self.holdings, *self.waits)}
        all_callers |= {wait.caller for wait in self.waits}
        while True:
            unblocked = {
                caller
                for caller in all_callers - excluded
                if all(
                    self.is_satisfied(wait, spec, excluded)
                    for wait in self.waits
                    if wait.caller == caller
                    for spec in wait.specs
                )
            }
            if not unblocked:
                return all_callers - excluded
            excluded |= unblocked

    def waits_for(self, waiter: Caller, blocker: Caller) -> bool:
        """Return whether a hold or an earlier request of `blocker` blocks `waiter`."""
        for wait in self.waits:
            if wait.caller != waiter:
                continue
            for spec in wait.specs:
                if self.is_satisfied(wait, spec):
                    continue
                own_claim = Claim(waiter.client, spec.type, spec.permits)
                for claim in self.claims_ahead(wait, spec.lock):
                    conflicts = spec.limit or not are_compatible([claim, own_claim], 0)
                    if blocker in claim.keepers and claim.client != wait.client and conflicts:
                        return True
        return False

    # Acquiring

    def acquire(
        self,
        client: str,
        specs: tuple[LockSpec, ...],
        wait_ms: int,
        ttl: int,
        options: Options,
        request_id: str,
        ticket_number: int,
        holding: list[Holding] | None,
    ) -> Reply:
        """Run an acquire command. `ticket_number` is used if the request has to wait."""
        body = (specs, wait_ms, ttl, options)
        if request_id and (client, request_id) in self.cached_replies:
            return self.retry_acquire(client, request_id, body)
        self.lost = {key: until for key, until in self.lost.items() if key[0] != client}
        self.cleared_clients.add(client)
        ticket = Ticket(ticket_number, request_id, self.now + wait_ms, self.epoch)
        reply = self.grant_or_queue(
            client, specs, ttl, options, request_id, ticket if wait_ms else None, holding
        )
        if request_id and reply[0] == "queued":
            self.cached_replies[client, request_id] = CachedReply(body)
        elif request_id:
            self.cached_replies[client, request_id] = CachedReply(body, reply, self.now + RETAIN_MS)
        self.grant_to_waiters()
        return reply

    def retry_acquire(self, client: str, request_id: str, body: Any) -> Reply:
        """Return the reply to an acquire whose request ID is in the cache."""
        cached = self.cached_replies[client, request_id]
        if cached.reply == ("withdrawn",):
            return cached.reply
        if cached.body != body:
            return ("reused",)
        if cached.reply is None:
            ticket = next(
                ticket
                for wait in self.waits
                for ticket in wait.tickets
                if (wait.client, ticket.request_id) == (client, request_id)
            )
            ticket.epoch = self.epoch
            return ("queued", ticket.number)
        if cached.reply[0] != "acquired":
            return cached.reply
        holds = []
        for lock, grant_id in cached.reply[1]:
            hold = self.find_holding(lock, client)
            if hold is None or hold.grant_id != grant_id:
                return ("lost",)
            holds.append(hold)
        for hold in holds:
            hold.deliveries += 1
            hold.reap = 0
        return cached.reply

    def grant_or_queue(
        self,
        client: str,
        specs: tuple[LockSpec, ...],
        ttl: int,
        options: Options,
        request_id: str,
        ticket: Ticket | None,
        holding: list[Holding] | None,
    ) -> Reply:
        """Handle a new acquire. `ticket` is `None` if the request must not wait."""
        for spec in specs:
            limits = [hold.limit for hold in self.holdings if hold.lock == spec.lock]
            limits += [wait.spec_for(spec.lock).limit for wait in self.queue(spec.lock)]
            if limits and limits[0] != spec.limit:
                return ("mismatch", spec.lock)
        holds = {spec: self.find_holding(spec.lock, client) for spec in specs}
        if all(hold is not None and hold.matches(spec) for spec, hold in holds.items()):
            return self.grant(client, specs, ttl, options, [request_id], deliveries=1)

        own_waits = [
            wait
            for spec in specs
            for wait in self.waits
            if wait.client == client and wait.includes(spec.lock)
        ]
        if own_waits:
            if ticket is None:
                return ("held",)
            if (own_waits[0].specs, own_waits[0].options) != (specs, options):
                return ("waiting",)
            own_waits[0].tickets.append(ticket)
            return ("queued", ticket.number)

        converts = {spec.lock for spec, hold in holds.items() if hold is not None}
        caller = Caller(client)
        if holding is not None and not converts:
            self.caller_count += 1
            caller = Caller(client, self.caller_count)
            for hold in holding:
                hold.tokens[-1].listed_by |= {caller}
        wait = Wait(client, specs, ttl, options, converts, caller)
        self.waits.append(wait)
        if self.is_grantable(wait):
            self.waits.remove(wait)
            return self.grant(client, specs, ttl, options, [request_id], deliveries=1)
        if ticket is None:
            self.waits.remove(wait)
            return ("held",)
        deadlocked = self.deadlocked_callers()
        if caller in deadlocked:
            edges = {
                (waiter.client, blocker.client)
                for waiter in deadlocked
                for blocker in deadlocked
                if self.waits_for(waiter, blocker)
            }
            self.waits.remove(wait)
            return ("deadlock", edges)
        wait.tickets.append(ticket)
        return ("queued", ticket.number)

    def grant(
        self,
        client: str,
        specs: tuple[LockSpec, ...],
        ttl: int,
        options: Options,
        request_ids: list[str],
        deliveries: int,
    ) -> Reply:
        """Create or convert the client's holds."""
        grant_ids = []
        for lock, lock_type, permits, limit in specs:
            hold = self.find_holding(lock, client)
            if hold is None:
                self.grant_count += 1
                hold = Holding(
                    lock, client, lock_type, permits, limit, self.grant_count, deliveries
                )
                hold.reap = 0 if deliveries else self.now + GRACE_MS
                self.holdings.append(hold)
            else:
                spec = LockSpec(lock, lock_type, permits, limit)
                if hold.tokens[-1].predates_recovery or not self.is_covered_by_hold(client, spec):
                    hold.tokens.append(Token())
                hold.type, hold.permits = lock_type, permits
                hold.deliveries += deliveries
                hold.reap = 0 if hold.deliveries else hold.reap
            token = hold.tokens[-1]
            token.type, token.permits = lock_type, permits
            token.request_ids += request_ids
            if ttl:
                hold.ttl, hold.expires = ttl, self.now + ttl
            hold.value = options.value or hold.value
            hold.keep_until = max(hold.keep_until, self.now + options.min_hold)
            grant_ids.append((lock, hold.grant_id))
        return ("acquired", tuple(grant_ids))

    def grant_to_waiters(self) -> None:
        while grantable := [wait for wait in self.waits if self.is_grantable(wait)]:
            wait = grantable[0]
            self.waits.remove(wait)
            is_connected = any(ticket.epoch == self.epoch for ticket in wait.tickets)
            request_ids = [ticket.request_id for ticket in wait.tickets]
            reply = self.grant(
                wait.client, wait.specs, wait.ttl, wait.options, request_ids, int(is_connected)
            )
            for ticket in wait.tickets:
                self.resolve(wait, ticket, reply)

    def resolve(self, wait: Wait, ticket: Ticket, reply: Reply) -> None:
        """Record the reply to a request that was waiting."""
        self.resolved.append((ticket.number, reply))
        if ticket.request_id:
            cached = self.cached_replies[wait.client, ticket.request_id]
            cached.reply, cached.expires = reply, self.now + RETAIN_MS

    # Releasing

    def drop(self, hold: Holding) -> None:
        """Remove a hold, and fail any request that is waiting to convert it."""
        for wait in list(self.waits):
            if wait.client == hold.client and wait.includes(hold.lock):
                self.waits.remove(wait)
                for ticket in wait.tickets:
                    self.resolve(wait, ticket, ("lost",))
        self.holdings.remove(hold)

    def reserve(self, hold: Holding) -> None:
        """Keep the share of an ending hold unavailable until its minimum hold time has passed."""
        if hold.keep_until > self.now:
            self.holdings.append(
                replace(
                    hold,
                    client=f"reservation {hold.grant_id}",
                    reserved_by=hold.client,
                    tokens=[],
                    deliveries=1,
                    reap=0,
                    ttl=hold.keep_until - self.now,
                    expires=hold.keep_until,
                )
            )

    def revoke(self, hold: Holding) -> None:
        """Remove a hold that its client did not release, and record the loss."""
        if not hold.reserved_by:
            self.lost[hold.client, hold.lock] = self.now + RETAIN_MS
        self.drop(hold)

    def release(
        self, client: str, lock: str, token: int, is_current: bool, request_id: str, revoke: bool
    ) -> Reply:
        """Release a lock.

        `is_current` is whether `token` matches the hold. Token 0 skips that check.
        """
        body = ("release", lock, token, revoke)
        if request_id and (client, request_id) in self.cached_replies:
            cached = self.cached_replies[client, request_id]
            return cached.reply if cached.body == body and cached.reply else ("reused",)
        hold = self.find_holding(lock, client)
        reply: Reply = ("not held",)
        if hold is not None and (is_current or not token):
            self.reserve(hold)
            if revoke:
                self.revoke(hold)
            else:
                self.drop(hold)
                self.cleared_clients.add(client)
            reply = ("released",)
        if request_id:
            self.cached_replies[client, request_id] = CachedReply(body, reply, self.now + RETAIN_MS)
        self.grant_to_waiters()
        return reply

    def release_all(self, client: str) -> Reply:
        self.cleared_clients.add(client)
        holds = [hold for hold in self.holdings if hold.client == client]
        for hold in holds:
            self.reserve(hold)
            self.drop(hold)
        self.grant_to_waiters()
        return ("released many", len(holds))

    def force_release(self, lock: str, client: str) -> Reply:
        """Revoke the hold of `client` on a lock, or every hold on the lock if `client` is empty."""
        holds = [
            hold
            for hold in self.holdings
            if hold.lock == lock and client in ("", hold.reserved_by or hold.client)
        ]
        for hold in holds:
            self.revoke(hold)
        self.grant_to_waiters()
        return ("released many", len(holds))

    # Leases

    def renew(self, holds: list[Holding], ttl: int) -> int:
        """Renew the holds that have a lease, and return how many were renewed."""
        leased_holds = [hold for hold in holds if hold.ttl]
        for hold in leased_holds:
            hold.ttl = ttl or hold.ttl
            hold.expires = self.now + hold.ttl
        return len(leased_holds)

    def keepalive(self, client: str, ttl: int) -> Reply:
        holds = [hold for hold in self.holdings if hold.client == client]
        lost = {lock for owner, lock in self.lost if owner == client}
        is_known = holds or lost or any(wait.client == client for wait in self.waits)
        if not is_known and self.now < self.data_loss_until and client not in self.cleared_clients:
            return ("lost",)
        return ("renewed", self.renew(holds, ttl), lost)

    def keepalive_listed(self, client: str, ttl: int, listed: dict[str, bool]) -> Reply:
        """Renew listed holds. `listed` maps each lock name to whether its token is current."""
        holds = [hold for hold in self.holdings if hold.client == client and listed.get(hold.lock)]
        for hold in holds:
            if not hold.deliveries:
                hold.deliveries, hold.reap = 1, 0
        lost = set(listed) - {hold.lock for hold in holds}
        return ("renewed", self.renew(holds, ttl), lost)

    # Disconnections, leader changes and time

    def undelivered(self, client: str, locks: list[str]) -> None:
        """Record an unsent grant response. Start the grace period if no delivery remains."""
        for lock in locks:
            hold = self.find_holding(lock, client)
            if hold is not None and hold.deliveries:
                hold.deliveries -= 1
                hold.reap = 0 if hold.deliveries else self.now + GRACE_MS

    def end_tickets(self, should_end: Callable[[Ticket], bool], reply: Reply | None) -> None:
        """Remove the tickets that match `should_end`, and resolve them with `reply`.

        If `reply` is `None`, remove their requests from the reply cache instead.
        """
        for wait in list(self.waits):
            for ticket in list(filter(should_end, wait.tickets)):
                wait.tickets.remove(ticket)
                if reply:
                    self.resolve(wait, ticket, reply)
                elif ticket.request_id:
                    del self.cached_replies[wait.client, ticket.request_id]
            if not wait.tickets:
                self.waits.remove(wait)

    def cancel(self, number: int) -> None:
        self.end_tickets(lambda ticket: ticket.number == number, None)
        self.grant_to_waiters()

    def withdraw(self, client: str, request_id: str) -> Reply:
        unknown = CachedReply(None, ("withdrawn",), self.now + RETAIN_MS)
        cached = self.cached_replies.setdefault((client, request_id), unknown)
        if cached.reply is None:
            tickets = [
                each for wait in self.waits if wait.client == client for each in wait.tickets
            ]
            self.end_tickets(
                lambda each: each in tickets and each.request_id == request_id, ("withdrawn",)
            )
        elif cached.reply[0] == "acquired":
            granted = cached.reply[1]
            for hold in list(self.holdings):
                if hold.client == client and (hold.lock, hold.grant_id) in granted:
                    self.undo_grant(hold, request_id)
                    if hold.tokens:
                        cached.reply, cached.expires = ("withdrawn",), self.now + RETAIN_MS
        self.grant_to_waiters()
        return ("withdraw done", cached.body is not None)

    def undo_grant(self, hold: Holding, request_id: str) -> None:
        """Leave what the other requests of a hold were granted, but never more than it has now."""
        # An ID can be used again after it has expired, so search for its latest use.
        token = next(token for token in reversed(hold.tokens) if request_id in token.request_ids)
        token.request_ids.remove(request_id)
        hold.tokens = [token for token in hold.tokens if token.request_ids]
        if hold.tokens:
            hold.permits = min(hold.permits, hold.tokens[-1].permits)
            hold.type = "shared" if hold.type == "shared" else hold.tokens[-1].type
        else:
            self.reserve(hold)
            self.drop(hold)

    def leader_started(self) -> None:
        self.epoch += 1
        if self.waits:
            self.sweeps.append((self.now + GRACE_MS, self.epoch))

    def advance(self, now: int, lock_delay: int) -> None:
        """Advance the time, and handle every deadline that has passed."""
        if now <= self.now:
            return
        self.now = now
        self.cached_replies = {
            key: cached
            for key, cached in self.cached_replies.items()
            if cached.expires is None or cached.expires > now
        }
        self.lost = {key: until for key, until in self.lost.items() if until > now}
        self.end_tickets(lambda ticket: ticket.deadline <= now, ("timeout",))
        for due, epoch in self.sweeps:
            if due <= now:
                self.end_tickets(lambda ticket, epoch=epoch: ticket.epoch < epoch, None)
        self.sweeps = [(due, epoch) for due, epoch in self.sweeps if due > now]
        for hold in list(self.holdings):
            if hold.reserved_by:
                if hold.expires <= now:
                    self.drop(hold)
            elif 0 < hold.expires <= now:
                self.ended.append((hold.lock, hold.client, False))
                self.reserve(hold)
                self.revoke(hold)
                if lock_delay:
                    self.delays[hold.lock] = now + lock_delay
            elif 0 < hold.reap <= now:
                self.ended.append((hold.lock, hold.client, True))
                self.drop(hold)
        self.delays = {lock: until for lock, until in self.delays.items() if until > now}
        self.grant_to_waiters()

    # Backup and restore

    def record_data_loss(self) -> None:
        self.data_loss_until, self.cleared_clients = self.now + RETAIN_MS, set()

    def restored_copy(self) -> ReferenceModel:
        """Return the model of a new cluster into which a backup of this one was restored."""
        copy = ReferenceModel()
        copy.now, copy.grant_count = self.now, self.grant_count
        copy.caller_count = self.caller_count
        for hold in self.holdings:
            if hold.deliveries:
                ttl = hold.expires - self.now if hold.reserved_by else hold.ttl
                expires = self.now + ttl if ttl else 0
                token = Token(hold.type, hold.permits, [""], predates_recovery=True)
                copy.holdings.append(
                    replace(hold, tokens=[token], deliveries=1, ttl=ttl, expires=expires)
                )
        return copy
