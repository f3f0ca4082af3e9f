"""Outcomes of writes that carry a client's idempotency key.

A client can retry through any node. Unlike the operation IDs in `applied.py`, an idempotency key
therefore belongs to no member, and no member can report when it is obsolete. It is retained for a
fixed time instead. When the table is full, new idempotency keys are rejected, so that old ones are
never dropped early.

The rows of `write_sessions.py` pass through this table too, but have their own limits.

A node first *claims* the idempotency key, which is hashed to a home like any other key. That home
stores a fingerprint of the request, and thus detects reuse even for a different cache key. An owner
cannot determine whether such a write was applied, so it gives up its line and sends the write to
the cache key's home. An idempotency key therefore costs a round trip and the ownership of the line.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable

from mesi_cache.core.directory.write_sessions import (
    SESSION_PREFIX,
    SESSION_RETENTION_MS,
    WriteSessions,
)
from mesi_cache.core.records import IdempotencyKey, Outcome

RETENTION_MS = 3_660_000  # One minute longer than the key's claim (`CLAIM_TTL_MS`).
MAX_ENTRIES = 100_000
BACKUP_FACTOR = 2  # A backup records the keys of other homes in addition to its own.
REUSED = Outcome("reused", 0)
FULL = Outcome("full", 0)

type IdempotencyRow = tuple[str, str, int, Outcome]  # Name, fingerprint, expiry time, outcome.


class IdempotencyTable:
    """The idempotency keys of the writes that this node has applied as the home (storing member).

    Entries added by this process expire by the monotonic clock, so a jump of cluster time cannot
    drop them. Only entries restored from disk or from another home depend on cluster time.
    """

    def __init__(self, rows: Iterable[IdempotencyRow] = (), max_entries: int = MAX_ENTRIES) -> None:
        self.max_entries = max_entries
        # Name -> (fingerprint, expiry time, outcome, monotonic time of the write). The last
        # element is None for restored entries.
        self._entries: OrderedDict[str, tuple[str, int, Outcome, float | None]] = OrderedDict()
        self.sessions = WriteSessions()
        for name, fingerprint, until_ms, outcome in rows:
            if name.startswith(SESSION_PREFIX):
                self.sessions.add(name, fingerprint, until_ms, outcome)
            else:
                self._entries[name] = (fingerprint, until_ms, outcome, None)
        # Monotonic time of the first lookup after a restore.
        self._restored_ms: float | None = None

    def rows(self) -> tuple[IdempotencyRow, ...]:
        """Return all entries."""
        return (
            *((name, *entry[:3]) for name, entry in self._entries.items()),
            *self.sessions.rows(),
        )

    def restore(self, name: str, fingerprint: str, until_ms: int, outcome: Outcome) -> bool:
        """Add an entry that was handed over by another home. Return False if it is obsolete."""
        if name.startswith(SESSION_PREFIX):
            return self.sessions.add(name, fingerprint, until_ms, outcome)
        self._entries.setdefault(name, (fingerprint, until_ms, outcome, None))
        self._restored_ms = None
        return True

    def retain(self, should_keep: Callable[[Outcome], bool]) -> None:
        """Discard the entries for whose outcome `should_keep` returns False."""
        for name in [name for name, entry in self._entries.items() if not should_keep(entry[2])]:
            del self._entries[name]
        self.sessions.retain(should_keep)

    def __contains__(self, name: str) -> bool:
        return name in self._entries

    def outcome(self, key: IdempotencyKey, now_ms: float, cluster_ms: float) -> Outcome | None:
        """Look up an idempotency key, after discarding expired entries.

        Returns:
            The recorded outcome, `REUSED` if the key was used for a different write, `FULL` if
            there is no space for a new key, or None if the write should be applied.
        """
        self.expire(now_ms, cluster_ms)
        entry = self._entries.get(key.name)
        if entry is None:
            return FULL if len(self._entries) >= self.max_entries else None
        fingerprint, _, outcome, _ = entry
        return outcome if fingerprint == key.fingerprint else REUSED

    def expire(self, now_ms: float, cluster_ms: float) -> None:
        """Discard the entries that have been retained for long enough."""
        if self._restored_ms is None:
            self._restored_ms = now_ms
        while self._entries:  # Entries are approximately sorted by time.
            name, (_, until_ms, _, written_ms) = next(iter(self._entries.items()))
            if written_ms is None and until_ms > cluster_ms:
                written_ms = self._restored_ms  # The write happened no later than this.
            if written_ms is not None and now_ms < written_ms + RETENTION_MS:
                break
            del self._entries[name]

    def add(self, key: IdempotencyKey, now_ms: float, cluster_ms: float, outcome: Outcome) -> int:
        """Record the outcome of a write, and return the entry's expiry time in cluster time."""
        if key.name.startswith(SESSION_PREFIX):
            until_ms = int(cluster_ms) + SESSION_RETENTION_MS
            self.sessions.add(key.name, key.fingerprint, until_ms, outcome)
            return until_ms
        self.expire(now_ms, cluster_ms)
        until_ms = int(cluster_ms) + RETENTION_MS
        self._entries[key.name] = (key.fingerprint, until_ms, outcome, now_ms)
        return until_ms
