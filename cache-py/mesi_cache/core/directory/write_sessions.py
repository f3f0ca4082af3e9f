"""The latest write of each client session, which lets a client recover from a lost response.

A client that gets no response to a write cannot simply repeat it. The write may have been applied,
or a frozen node may still apply it much later. The client therefore labels each write with a
`WriteId`, and sends a `Cancel` for it before it tries again:

* If the write was applied, the `Cancel` returns its outcome.
* Otherwise the `Cancel` leaves a marker, and the key's home rejects the write if it arrives later.

A session has one write in flight at a time, so only its latest outcome is needed. The table thus
grows with the number of sessions, and not with the number of writes. Both the outcomes and the
markers are stored as rows of `idempotency.py` with reserved names. They are therefore logged, sent
to the key's backup and moved with the key like any other idempotency key.

If the table is full, it drops its oldest outcome early. Until that outcome would have expired, a
missing entry no longer proves that a write was not applied, so a `Cancel` fails instead. The table
exports that time as one more row, because a member that receives its rows lacks the same outcomes.

Unlike an idempotency key, a label needs no further message, and an owner keeps its line. Only a
cluster with backups accepts a `Cancel`, even while a change of the members suspends them. A marker
lasts for an hour. A node that resumes from a pause of ten minutes briefly rejects labeled writes,
because those in its sockets may be older than that.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator

from mesi_cache.core.records import Cancel, IdempotencyKey, Outcome, WriteId
from mesi_cache.core.step import FORGOTTEN_REASON

SESSION_PREFIX = "\x00session\x00"
SESSION_RETENTION_MS = 600_000
MAX_SESSIONS = 100_000  # Far more writes than a node applies while a client waits for a failover.
CANCELED = "The client has canceled this write"
# A rejection, because a member of any release reports other statuses as "not applied".
FORGOTTEN = Outcome("full", 0, FORGOTTEN_REASON.encode())
_FORGOTTEN_NAME = SESSION_PREFIX  # No session has an empty name.


def session_key(write_id: WriteId) -> IdempotencyKey:
    """Return the idempotency key under which the outcome of a write is logged."""
    return IdempotencyKey(SESSION_PREFIX + write_id.session, str(write_id.number))


def marker_name(write_id: WriteId) -> str:
    """Return the name of the idempotency key under which the `Cancel` of a write is logged."""
    return f"\x00cancel\x00{write_id.session}-{write_id.number}"


def cancel_operation(write_id: WriteId) -> tuple[Cancel, IdempotencyKey]:
    """Return the operation that cancels a write, and the idempotency key that it must have."""
    return Cancel(write_id), IdempotencyKey(marker_name(write_id), "")


def _numeric_order(number: str) -> tuple[int, str]:
    """Return the sort key of a write number, which is stored as a fingerprint and so as text.

    A decimal number with more digits is larger. `int` would raise for a malformed row from a peer.
    """
    return len(number), number


class WriteSessions:
    """The outcome of each session's latest write that changed a record."""

    def __init__(self) -> None:
        # Name -> (write number, expiry time, outcome), least recently written first.
        self.entries: OrderedDict[str, tuple[str, int, Outcome]] = OrderedDict()
        # The latest expiry time of an entry that was dropped early, in cluster time, or 0.
        self._forgotten_until_ms = 0

    def rows(self) -> Iterator[tuple[str, str, int, Outcome]]:
        """Yield the arguments with which `add` rebuilds this table."""
        yield from ((name, *entry) for name, entry in self.entries.items())
        if until_ms := self._forgotten_until_ms:
            yield _FORGOTTEN_NAME, str(until_ms), until_ms, FORGOTTEN

    def outcome(self, write_id: WriteId, cluster_ms: float) -> Outcome | None:
        """Return the outcome of a write, None if it was not applied, or `FORGOTTEN` if unknown."""
        key = session_key(write_id)
        entry = self.entries.get(key.name)
        if entry is not None and entry[0] == key.fingerprint:
            return entry[2]
        # The write came after the session's entry. If that is newer than all dropped entries, the
        # write cannot be one of them.
        earliest_until_ms = max(cluster_ms, entry[1] if entry else 0)
        return FORGOTTEN if 0 < earliest_until_ms <= self._forgotten_until_ms else None

    def add(self, name: str, number: str, until_ms: int, outcome: Outcome) -> bool:
        """Record a write. Return False if a later write of its session is already recorded."""
        if name == _FORGOTTEN_NAME:
            self._forgotten_until_ms = max(self._forgotten_until_ms, until_ms)
            return self._forgotten_until_ms == until_ms
        entries = self.entries
        latest = entries.get(name)
        if latest is not None:
            if _numeric_order(latest[0]) > _numeric_order(number):
                return False
            entries.move_to_end(name)
        else:
            written_ms = until_ms - SESSION_RETENTION_MS
            while entries and next(iter(entries.values()))[1] < written_ms:
                entries.popitem(last=False)
            if len(entries) >= MAX_SESSIONS:
                self.add(_FORGOTTEN_NAME, *entries.popitem(last=False)[1])
        entries[name] = (number, until_ms, outcome)
        return True

    def retain(self, should_keep: Callable[[Outcome], bool]) -> None:
        """Discard the entries for whose outcome `should_keep` returns False."""
        for name in [name for name, entry in self.entries.items() if not should_keep(entry[2])]:
            del self.entries[name]
