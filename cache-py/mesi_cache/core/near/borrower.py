"""The client's side of the near cache: the copies, and the choice of the keys that deserve one.

A miss is an ordinary read, whose result is never cached. The client then borrows the key on its
session with the key's home. Copies and revocations thus arrive in one ordered stream, and cannot
overtake each other.

Any thread may call `lookup` and `should_borrow`. All other methods belong to one thread. There is
no lock, so concurrent hits may be counted as one. That affects only metrics and the choice of keys.

The borrower does not need the transient states of a member's cache, which exist for ownership and
for reordered messages. A miss keeps the retries and the failover of an ordinary read, at the price
of transferring the value twice.
"""

from collections import OrderedDict
from dataclasses import dataclass, field

from mesi_cache.core.near_messages import (
    MAX_BATCH,
    MAX_COPY_BYTES,
    Goodbye,
    Keepalive,
    Lease,
    Lend,
    Release,
    Revoke,
    ToBorrower,
    ToLender,
)
from mesi_cache.core.step import NEVER, usable_ms

MAX_BYTES = 64 << 20
MAX_HISTORY = 20_000  # The number of keys without a copy whose latest version is remembered.
# A key earns one credit for each hit and pays for each revocation. While it has credit, a revoked
# copy is replaced by the new value. A key that is written as often as it is read runs out.
INITIAL_CREDIT = 3.0
MAX_CREDIT = 8.0
REVOCATION_COST = 1.25


@dataclass(slots=True, eq=False)
class HomeSession:
    """The client's record of one connection to a home. The caller sends and empties `outbox`."""

    outbox: list[ToLender] = field(default_factory=list)
    is_ended: bool = False
    until_ms: float = -NEVER  # The end of the lease. There is none at first and after the end.
    confirmed_ms: float = 0.0  # When the latest `Keepalive` that got a `Lease` was sent.
    # The keys whose copies came from this session.
    keys: dict[str, None] = field(default_factory=dict)
    hits: int = 0  # This and `used_keys` cover the time since the latest `Keepalive`.
    used_keys: dict[str, None] = field(default_factory=dict)


class NearCopy:
    """A value that a home has lent."""

    __slots__ = ("credit", "deadline_ms", "expires_ms", "session", "value", "version")

    def __init__(self, session: HomeSession, lend: Lend, credit: float) -> None:
        self.session = session
        self.value = lend.value
        self.version = lend.version
        self.credit = credit
        self.expires_ms = session.confirmed_ms + lend.ttl_ms
        # Hits stop at this time, which is before the expiry even if the clocks drift.
        self.deadline_ms = session.confirmed_ms + usable_ms(lend.ttl_ms)


class Borrower:
    """The copies of one client, from all homes.

    Attributes:
        copies: At most `capacity` copies of `MAX_BYTES` in total, least recently used first. Hits
            affect that order only at the next `Keepalive` or eviction.
    """

    def __init__(self, capacity: int) -> None:
        self.copies: OrderedDict[str, NearCopy] = OrderedDict()
        self._capacity = capacity
        self._bytes = 0
        self._seen_versions: dict[str, int] = {}  # The version at each key's latest miss.
        self._credits: dict[str, float] = {}  # Of the revoked keys whose next value is awaited.

    def lookup(self, key: str, now_ms: float) -> NearCopy | None:
        """Return the copy of `key` if it may be served. `now_ms` must not predate the read."""
        copy = self.copies.get(key)
        if copy is None:
            return None
        session = copy.session
        if now_ms >= session.until_ms or now_ms >= copy.deadline_ms:
            return None
        copy.credit += 1
        session.hits += 1
        session.used_keys[key] = None
        return copy

    def should_borrow(self, key: str, version: int, size: int) -> bool:
        """Record the result of a miss, and return whether the key deserves a copy.

        That is the case if a copy would have saved this read, or if the key is new and there is
        room. A scan therefore evicts nothing, and a counter is not borrowed again.
        """
        if key in self.copies or size > MAX_COPY_BYTES:
            return False
        seen_version = self._seen_versions.get(key)
        if len(self._seen_versions) >= MAX_HISTORY:
            self._seen_versions.clear()
        self._seen_versions[key] = version
        return self._has_room(size) if seen_version is None else seen_version == version

    def _has_room(self, size: int) -> bool:
        return len(self.copies) < self._capacity and self._bytes + size <= MAX_BYTES

    def keep_alive(self, session: HomeSession, now_ms: float) -> None:
        """Request a lease, and report the recent hits."""
        used_keys, session.used_keys = tuple(session.used_keys.copy()), {}
        for key in used_keys:
            if key in self.copies:
                self.copies.move_to_end(key)
        session.outbox.append(Keepalive(now_ms, session.hits, used_keys[:MAX_BATCH]))
        session.hits = 0

    def receive(self, session: HomeSession, message: ToBorrower) -> None:
        """Handle a message from a home. An eviction may also add to another session's outbox."""
        if session.is_ended:
            return
        if isinstance(message, Revoke):
            if message.key in session.keys:
                self._on_revoke(message.key)
        elif isinstance(message, Lend):
            self._install(session, message)
        elif isinstance(message, Lease):
            session.confirmed_ms = message.sent_ms
            session.until_ms = message.sent_ms + usable_ms(message.duration_ms)
        else:
            self.end(session)

    def end(self, session: HomeSession) -> None:
        """Drop all copies of a session, and report that to its home."""
        if not session.is_ended:
            session.is_ended, session.until_ms = True, -NEVER
            for key in session.keys:
                self._bytes -= len(self.copies.pop(key).value)
            session.keys.clear()
            session.outbox.append(Goodbye())

    def _on_revoke(self, key: str) -> None:
        credit = min(self.copies[key].credit, MAX_CREDIT) - REVOCATION_COST
        if credit > 0:
            if len(self._credits) >= MAX_HISTORY:  # A deleted key has no next value.
                self._credits.clear()
            self._credits[key] = credit
        self._release(key, wants_next=credit > 0)

    def _install(self, session: HomeSession, lend: Lend) -> None:
        key = lend.key
        if key in self.copies:  # The key's previous home has failed.
            self._release(key)
        while self.copies and not self._has_room(len(lend.value)):
            self._release(self._choose_victim())
        self.copies[key] = NearCopy(session, lend, self._credits.pop(key, INITIAL_CREDIT))
        session.keys[key] = None
        self._bytes += len(lend.value)

    def _choose_victim(self) -> str:
        """Return the least recently used key, after skipping a bounded number of recent hits."""
        for _ in range(min(len(self.copies), MAX_BATCH)):
            key, copy = next(iter(self.copies.items()))
            if key not in copy.session.used_keys:
                break
            self.copies.move_to_end(key)
        return next(iter(self.copies))

    def _release(self, key: str, *, wants_next: bool = False) -> None:
        copy = self.copies.pop(key)
        del copy.session.keys[key]
        self._bytes -= len(copy.value)
        copy.session.outbox.append(Release(key, wants_next))
