"""A simple reference model of the lock service, using plain lists and loops.

The model was written from docs/guarantees.md, not from the state machine's code. A property test
sends the same commands to both and compares the results. The model predicts everything except the
values of tokens and tickets, and which of several deadlock cycles is reported.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

RETAIN_MS, GRACE_MS = 600_000, 10_000

LockSpec = tuple[str, str, int, int]  # (lock name, type, permits, limit)


@dataclass
class Holding:
    lock: str
    client: str
    type: str
    permits: int
    limit: int
    grant_id: int  # A serial number that conversions do not change.
    deliveries: int = 1
    ttl: int = 0
    expires: int = 0
    reap: int = 0


@dataclass
class Wait:
    client: str
    lock_requests: tuple[LockSpec, ...]
    ttl: int
    converts: set[str]  # The locks that the client already held when it started to wait.
    tickets: list[Any] = field(default_factory=list)  # [number, request ID, deadline, epoch]


class ReferenceModel:
    """The reference implementation. Replies are tuples whose first element is their kind."""

    def __init__(self) -> None:
        self.now = 0
        self.epoch = 0
        self.grant_count = 0
        self.holdings: list[Holding] = []  # In grant order.
        self.waits: list[Wait] = []  # In arrival order.
        self.delays: dict[str, int] = {}
        self.lost: dict[tuple[str, str], int] = {}
        self.cached_replies: dict[tuple[str, str], Any] = {}  # [body, reply or None, expiry time]
        self.sweeps: list[tuple[int, int]] = []
        self.resolved: list[tuple[Any, Any]] = []  # (ticket number, reply)
        self.ended: list[tuple[str, str, bool]] = []  # (lock, client, reaped)

    # Lookups

    def held(self, lock: str, client: str) -> Holding | None:
        found = [h for h in self.holdings if (h.lock, h.client) == (lock, client)]
        return found[0] if found else None

    def queue(self, lock: str) -> list[Wait]:
        waits = [w for w in self.waits if any(a[0] == lock for a in w.lock_requests)]
        return [w for w in waits if lock in w.converts] + [
            w for w in waits if lock not in w.converts
        ]

    @staticmethod
    def spec_for(wait: Wait, lock: str) -> LockSpec:
        return next(a for a in wait.lock_requests if a[0] == lock)

    def compatible(self, claims: list[tuple[str, str, int]], limit: int) -> bool:
        """Return whether `(client, type, permits)` claims can be held together.

        If a client has several claims, only its largest one counts.
        """
        largest: dict[str, tuple[str, int]] = {}
        for client, type_, permits in claims:
            old = largest.get(client, ("", 0))
            if type_ == "semaphore":
                largest[client] = (type_, max(old[1], permits))
            elif old[0] != "exclusive":
                largest[client] = (type_, 0)
        if limit:
            return sum(permits for _, permits in largest.values()) <= limit
        exclusive = [client for client, (type_, _) in largest.items() if type_ == "exclusive"]
        return not exclusive or len(largest) == 1

    def claims(self, lock: str, before: Wait | None, excluded: set[str]) -> list[Any]:
        claims = [
            (h.client, h.type, h.permits)
            for h in self.holdings
            if h.lock == lock and h.client not in excluded
        ]
        for wait in self.queue(lock):
            if wait is before:
                break
            if wait.client not in excluded:
                spec = self.spec_for(wait, lock)
                claims.append((wait.client, spec[1], spec[2]))
        return claims

    def satisfied(
        self, client: str, spec: LockSpec, before: Wait | None, excluded: set[str]
    ) -> bool:
        hold = self.held(spec[0], client)
        if hold and (hold.type == spec[1] if not spec[3] else hold.permits >= spec[2]):
            return True
        if hold and hold.type == "exclusive":
            return True
        claims = self.claims(spec[0], before, excluded)
        return self.compatible([*claims, (client, spec[1], spec[2])], spec[3])

    def is_grantable(self, wait: Wait) -> bool:
        for spec in wait.lock_requests:
            if not self.satisfied(wait.client, spec, wait, set()):
                return False
            hold = self.held(spec[0], wait.client)
            grows = hold is None or (hold.type, hold.permits) != (spec[1], spec[2])
            shrinks = hold is not None and (
                hold.type == "exclusive" or (spec[3] and hold.permits > spec[2])
            )
            if grows and not shrinks and spec[0] in self.delays:
                return False
        return True

    # Deadlocks

    def deadlocked_clients(self) -> set[str]:
        """Return the clients that remain after removing every client that can make progress."""
        excluded: set[str] = set()
        all_clients = {h.client for h in self.holdings} | {w.client for w in self.waits}
        while True:
            free = {
                client
                for client in all_clients - excluded
                if all(
                    self.satisfied(client, spec, wait, excluded)
                    for wait in self.waits
                    if wait.client == client
                    for spec in wait.lock_requests
                )
            }
            if not free:
                return all_clients - excluded
            excluded |= free

    def blocks(self, waiter: str, other: str) -> bool:
        for wait in self.waits:
            if wait.client != waiter:
                continue
            for spec in wait.lock_requests:
                if self.satisfied(waiter, spec, wait, set()):
                    continue
                claims = self.claims(spec[0], wait, set())
                for client, type_, permits in claims:
                    pair = [(client, type_, permits), (waiter, spec[1], spec[2])]
                    if client == other and (spec[3] or not self.compatible(pair, 0)):
                        return True
        return False

    # Commands

    def acquire(
        self,
        client: str,
        specs: tuple[LockSpec, ...],
        wait: int,
        ttl: int,
        request: str,
        ticket: int,
    ) -> Any:
        """Run an acquire command. `ticket` is the number to use if the request has to wait."""
        body = (specs, wait, ttl)
        if request and (client, request) in self.cached_replies:
            return self.retry(client, request, body)
        for key in [key for key in self.lost if key[0] == client]:
            del self.lost[key]
        reply = self.decide(client, specs, wait, ttl, request, ticket)
        if request:
            waiting = reply[0] == "queued"
            self.cached_replies[client, request] = [
                body,
                None if waiting else reply,
                None if waiting else self.now + RETAIN_MS,
            ]
        self.grant_to_waiters()
        return reply

    def retry(self, client: str, request: str, body: Any) -> Any:
        cached = self.cached_replies[client, request]
        if cached[0] != body:
            return ("reused",)
        if cached[1] is None:
            for wait in self.waits:
                for ticket in wait.tickets:
                    if wait.client == client and ticket[1] == request:
                        ticket[3] = self.epoch
                        return ("queued", ticket[0])
        if cached[1][0] != "acquired":
            return cached[1]
        holds = [(grant_id, self.held(lock, client)) for lock, grant_id in cached[1][1]]
        if any(hold is None or hold.grant_id != grant_id for grant_id, hold in holds):
            return ("lost",)
        for _, hold in holds:
            hold.deliveries, hold.reap = hold.deliveries + 1, 0
        return cached[1]

    def decide(
        self,
        client: str,
        specs: tuple[LockSpec, ...],
        wait: int,
        ttl: int,
        request: str,
        ticket: int,
    ) -> Any:
        for lock, _, _, limit in specs:
            used = [h.limit for h in self.holdings if h.lock == lock]
            used += [self.spec_for(w, lock)[3] for w in self.queue(lock)]
            if used and used[0] != limit:
                return ("mismatch", lock)
        holds = [self.held(a[0], client) for a in specs]
        same = all(
            h is not None and (h.type, h.permits) == (a[1], a[2])
            for h, a in zip(holds, specs, strict=True)
        )
        candidate = Wait(client, specs, ttl, {a[0] for a in specs if self.held(a[0], client)})
        if not same:
            own = [
                w
                for a in specs
                for w in self.waits
                if w.client == client and any(b[0] == a[0] for b in w.lock_requests)
            ]
            if own:
                if not wait:
                    return ("held",)
                if own[0].lock_requests != specs:
                    return ("waiting",)
                own[0].tickets.append([ticket, request, self.now + wait, self.epoch])
                return ("queued", ticket)
            self.waits.append(candidate)
            is_granted = self.is_grantable(candidate)
            if not is_granted and wait and client in self.deadlocked_clients():
                cycle_edges = {
                    (a, b)
                    for a in self.deadlocked_clients()
                    for b in self.deadlocked_clients()
                    if a != b and self.blocks(a, b)
                }
                self.waits.remove(candidate)
                return ("deadlock", cycle_edges)
            if not is_granted and wait:
                candidate.tickets.append([ticket, request, self.now + wait, self.epoch])
                return ("queued", ticket)
            self.waits.remove(candidate)
            if not is_granted:
                return ("held",)
        return self.grant(client, specs, ttl, deliveries=1)

    def grant(self, client: str, specs: tuple[LockSpec, ...], ttl: int, deliveries: int) -> Any:
        grant_ids = []
        for lock, type_, permits, limit in specs:
            hold = self.held(lock, client)
            if hold is None:
                self.grant_count += 1
                hold = Holding(lock, client, type_, permits, limit, self.grant_count, deliveries)
                hold.reap = 0 if deliveries else self.now + GRACE_MS
                self.holdings.append(hold)
            else:
                hold.type, hold.permits = type_, permits
                hold.deliveries += deliveries
                hold.reap = 0 if hold.deliveries else hold.reap
            if ttl:
                hold.ttl, hold.expires = ttl, self.now + ttl
            grant_ids.append((lock, hold.grant_id))
        return ("acquired", tuple(grant_ids))

    def grant_to_waiters(self) -> None:
        while ready := [w for w in self.waits if self.is_grantable(w)]:
            wait = ready[0]
            self.waits.remove(wait)
            deliveries = int(any(t[3] == self.epoch for t in wait.tickets))
            reply = self.grant(wait.client, wait.lock_requests, wait.ttl, deliveries)
            for ticket in wait.tickets:
                self.resolve(wait, ticket, reply)

    def resolve(self, wait: Wait, ticket: Any, reply: Any) -> None:
        self.resolved.append((ticket[0], reply))
        if ticket[1]:
            cached = self.cached_replies[wait.client, ticket[1]]
            cached[1], cached[2] = reply, self.now + RETAIN_MS

    def drop(self, hold: Holding) -> None:
        for wait in list(self.waits):
            if wait.client == hold.client and any(a[0] == hold.lock for a in wait.lock_requests):
                self.waits.remove(wait)
                for ticket in wait.tickets:
                    self.resolve(wait, ticket, ("lost",))
        self.holdings.remove(hold)

    def release(self, client: str, lock: str, token: int, current: bool, request: str) -> Any:
        """Release a lock. `token` may be 0, and `current` is whether it matches the hold."""
        body = ("release", lock, token)
        if request and (client, request) in self.cached_replies:
            cached = self.cached_replies[client, request]
            return cached[1] if cached[0] == body and cached[1] else ("reused",)
        hold = self.held(lock, client)
        reply: Any = ("not held",)
        if hold is not None and (current or not token):
            self.drop(hold)
            reply = ("released",)
        if request:
            self.cached_replies[client, request] = [body, reply, self.now + RETAIN_MS]
        self.grant_to_waiters()
        return reply

    def release_all(self, client: str) -> Any:
        own = [h for h in self.holdings if h.client == client]
        for hold in own:
            self.drop(hold)
        self.grant_to_waiters()
        return ("released many", len(own))

    def keepalive(self, client: str, ttl: int) -> Any:
        leased = [h for h in self.holdings if h.client == client and h.ttl]
        for hold in leased:
            hold.ttl = ttl or hold.ttl
            hold.expires = self.now + hold.ttl
        return ("renewed", len(leased), {lock for c, lock in self.lost if c == client})

    def keepalive_listed(self, client: str, ttl: int, listed: dict[str, bool]) -> Any:
        """Renew listed holds. `listed` maps each lock name to whether its token is current."""
        holds = [h for h in self.holdings if h.client == client and listed.get(h.lock)]
        for hold in holds:
            if hold.ttl:
                hold.ttl = ttl or hold.ttl
                hold.expires = self.now + hold.ttl
            if not hold.deliveries:
                hold.deliveries, hold.reap = 1, 0
        lost = set(listed) - {hold.lock for hold in holds}
        return ("renewed", len([h for h in holds if h.ttl]), lost)

    def lose(self, hold: Holding) -> None:
        self.lost[hold.client, hold.lock] = self.now + RETAIN_MS
        self.drop(hold)

    def force_release(self, lock: str, client: str) -> Any:
        chosen = [h for h in self.holdings if h.lock == lock and client in ("", h.client)]
        for hold in chosen:
            self.lose(hold)
        self.grant_to_waiters()
        return ("released many", len(chosen))

    def undelivered(self, client: str, locks: list[str]) -> None:
        for lock in locks:
            hold = self.held(lock, client)
            if hold is not None and hold.deliveries:
                hold.deliveries -= 1
                hold.reap = 0 if hold.deliveries else self.now + GRACE_MS

    def end_tickets(self, should_end: Any, reply: Any) -> None:
        """Remove the tickets that match `should_end`. Without a reply, forget their requests."""
        for wait in list(self.waits):
            for ticket in list(wait.tickets):
                if should_end(ticket):
                    wait.tickets.remove(ticket)
                    if reply:
                        self.resolve(wait, ticket, reply)
                    elif ticket[1]:
                        del self.cached_replies[wait.client, ticket[1]]
            if not wait.tickets:
                self.waits.remove(wait)

    def cancel(self, number: int) -> None:
        self.end_tickets(lambda ticket: ticket[0] == number, None)
        self.grant_to_waiters()

    def leader_started(self) -> None:
        self.epoch += 1
        if self.waits:
            self.sweeps.append((self.now + GRACE_MS, self.epoch))

    def advance(self, now: int, delay: int) -> None:
        if now <= self.now:
            return
        self.now = now
        self.cached_replies = {
            k: a for k, a in self.cached_replies.items() if a[2] is None or a[2] > now
        }
        self.lost = {k: until for k, until in self.lost.items() if until > now}
        self.end_tickets(lambda ticket: ticket[2] <= now, ("timeout",))
        for _, epoch in [s for s in self.sweeps if s[0] <= now]:
            self.end_tickets(lambda ticket, epoch=epoch: ticket[3] < epoch, None)
        self.sweeps = [s for s in self.sweeps if s[0] > now]
        for hold in list(self.holdings):
            if 0 < hold.expires <= now:
                self.ended.append((hold.lock, hold.client, False))
                self.lose(hold)
                if delay:
                    self.delays[hold.lock] = now + delay
            elif 0 < hold.reap <= now:
                self.ended.append((hold.lock, hold.client, True))
                self.drop(hold)
        self.delays = {lock: end_ms for lock, end_ms in self.delays.items() if end_ms > now}
        self.grant_to_waiters()
