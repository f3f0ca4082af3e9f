"""The time by which things are done away with for good.

A wall clock can be wrong for a while: at boot until it is set, or when it is set to something else.
Reads go by it all the same (what is over is not found, and is found again when the clock is right),
but what has been destroyed does not come back. So that goes by the time on which the wall clock and
the monotonic one have agreed: the least that the first was ahead of the second in the last ten
minutes. A start goes on from what the last run had agreed on.
"""

from __future__ import annotations

from collections import deque

WINDOW_MS = 600_000


class AgreedTime:
    """`last_ms`: the last agreed time that is stored (UTC)."""

    def __init__(self, last_ms: int, steady_ms: int) -> None:
        # (when, how far the wall clock was ahead), both growing: the first one is the least.
        self._ahead: deque[tuple[int, int]] = deque([(steady_ms, last_ms - steady_ms)])
        self.latest_ms = last_ms

    def look(self, wall_ms: int, steady_ms: int) -> int:
        """The agreed time now (UTC)."""
        ahead_ms = wall_ms - steady_ms
        while self._ahead and self._ahead[-1][1] >= ahead_ms:
            self._ahead.pop()
        self._ahead.append((steady_ms, ahead_ms))
        while steady_ms - self._ahead[0][0] > WINDOW_MS:
            self._ahead.popleft()
        self.latest_ms = steady_ms + self._ahead[0][1]
        return self.latest_ms
