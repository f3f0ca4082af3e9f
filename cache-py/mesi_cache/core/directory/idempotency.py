"""Changes that clients have given a name of their own (Idempotency-Key), and what became of them.

The name may come again from any node, so unlike the operation ids in applied.py it belongs to no
member, and no floor says when it is no longer waited for: it is remembered for a stated time, and
when there are too many of them, new ones are refused rather than old ones forgotten.
"""

from collections import OrderedDict
from collections.abc import Iterable

from mesi_cache.core.records import Once, Outcome

REMEMBERED_MS = 3_660_000  # a minute longer than the node's claim to the name
MOST = 100_000
REUSED = Outcome("reused", 0)
FULL = Outcome("full", 0)

RetryRow = tuple[str, str, int, Outcome]  # name, print, until (wall clock, ms), outcome


class Retries:
    """What one home remembers. What it did itself ages by the monotonic clock, so that a wall clock
    that jumps forgets nothing; only rows from a disk or another home have to go by the wall."""

    def __init__(self, rows: Iterable[RetryRow] = (), most: int = MOST) -> None:
        self._most = most
        # name -> print, until (wall), outcome, when it was done (monotonic; None: restored)
        self._kept: OrderedDict[str, tuple[str, int, Outcome, float | None]] = OrderedDict(
            (name, (print, until_ms, outcome, None)) for name, print, until_ms, outcome in rows
        )
        self._restored_ms: float | None = None  # the first look at those, monotonic

    def rows(self) -> tuple[RetryRow, ...]:
        """All that is remembered."""
        return tuple((name, *kept[:3]) for name, kept in self._kept.items())

    def restore(self, name: str, print: str, until_ms: int, outcome: Outcome) -> None:
        """Take in one row of another home's."""
        self._kept.setdefault(name, (print, until_ms, outcome, None))
        self._restored_ms = None

    def __len__(self) -> int:
        return len(self._kept)

    def outcome(self, once: Once, now_ms: float, wall_ms: float) -> Outcome | None:
        """What the change of this name did, or why it must not be done; None: do it."""
        if self._restored_ms is None:
            self._restored_ms = now_ms
        while self._kept:  # in order of time, or nearly
            name, (_, until_ms, _, done_ms) = next(iter(self._kept.items()))
            if done_ms is None and until_ms > wall_ms:
                done_ms = self._restored_ms  # at the latest, whatever its wall clock said
            if done_ms is not None and now_ms < done_ms + REMEMBERED_MS:
                break
            del self._kept[name]
        kept = self._kept.get(once.name)
        if kept is None:
            return FULL if len(self._kept) >= self._most else None
        print, _, outcome, _ = kept
        return outcome if print == once.print else REUSED

    def add(self, once: Once, now_ms: float, wall_ms: float, outcome: Outcome) -> int:
        """It has happened. Returns until when that is remembered, by the wall clock."""
        until_ms = int(wall_ms) + REMEMBERED_MS
        self._kept[once.name] = (once.print, until_ms, outcome, now_ms)
        return until_ms
