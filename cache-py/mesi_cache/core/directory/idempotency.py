"""Outcomes of writes that carry a client's idempotency key.

A client can retry through any node. Unlike the operation IDs in `applied.py`, an idempotency key
therefore belongs to no member and has no floor. It is retained for a fixed time instead. When the
table is full, new idempotency keys are rejected, so that old ones are never dropped early.
"""

from collections import OrderedDict
from collections.abc import Iterable

from mesi_cache.core.records import Once, Outcome

REMEMBERED_MS = 3_660_000  # One minute longer than the claim on the idempotency key.
MOST = 100_000
REUSED = Outcome("reused", 0)
FULL = Outcome("full", 0)

RetryRow = tuple[str, str, int, Outcome]  # Name, fingerprint, wall-clock expiry, outcome.


class Retries:
    """The idempotency keys that one home has recorded.

    Entries added by this process expire by the monotonic clock, so a jump of the wall clock cannot
    drop them. Only entries restored from disk or from another home depend on the wall clock.
    """

    def __init__(self, rows: Iterable[RetryRow] = (), most: int = MOST) -> None:
        self._most = most
        # Name -> (fingerprint, wall-clock expiry, outcome, monotonic time of the write). The last
        # element is None for restored entries.
        self._kept: OrderedDict[str, tuple[str, int, Outcome, float | None]] = OrderedDict(
            (name, (print, until_ms, outcome, None)) for name, print, until_ms, outcome in rows
        )
        # Monotonic time of the first lookup after a restore.
        self._restored_ms: float | None = None

    def rows(self) -> tuple[RetryRow, ...]:
        """Return all entries."""
        return tuple((name, *kept[:3]) for name, kept in self._kept.items())

    def restore(self, name: str, print: str, until_ms: int, outcome: Outcome) -> None:
        """Add an entry that was handed over by another home."""
        self._kept.setdefault(name, (print, until_ms, outcome, None))
        self._restored_ms = None

    def __len__(self) -> int:
        return len(self._kept)

    def outcome(self, once: Once, now_ms: float, wall_ms: float) -> Outcome | None:
        """Look up an idempotency key, after discarding expired entries.

        Returns:
            The recorded outcome, `REUSED` if the key was used for a different write, `FULL` if
            there is no space for a new key, or None if the write should be applied.
        """
        if self._restored_ms is None:
            self._restored_ms = now_ms
        while self._kept:  # Entries are approximately sorted by time.
            name, (_, until_ms, _, done_ms) = next(iter(self._kept.items()))
            if done_ms is None and until_ms > wall_ms:
                done_ms = self._restored_ms  # An upper bound that ignores the wall clock.
            if done_ms is not None and now_ms < done_ms + REMEMBERED_MS:
                break
            del self._kept[name]
        kept = self._kept.get(once.name)
        if kept is None:
            return FULL if len(self._kept) >= self._most else None
        print, _, outcome, _ = kept
        return outcome if print == once.print else REUSED

    def add(self, once: Once, now_ms: float, wall_ms: float, outcome: Outcome) -> int:
        """Record the outcome of a write, and return the entry's wall-clock expiry time."""
        until_ms = int(wall_ms) + REMEMBERED_MS
        self._kept[once.name] = (once.print, until_ms, outcome, now_ms)
        return until_ms
