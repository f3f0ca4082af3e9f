"""A conservative clock for irreversible actions, such as destroying expired values.

The wall clock can be wrong temporarily, for example after boot. Reads use it anyway, because a
value that only appears to have expired becomes readable again when the clock is corrected.
Destroying a value cannot be undone, so it uses the *agreed time*: the monotonic clock plus the
smallest offset of the wall clock from it during the last ten minutes. A forward jump therefore
takes effect only after it has lasted that long. After a restart, the clock continues from the last
stored agreed time.
"""

from __future__ import annotations

from collections import deque

WINDOW_MS = 600_000


class AgreedTime:
    """A clock that follows forward jumps of the wall clock only after `WINDOW_MS`.

    Args:
        last_ms: The last stored agreed time, in UTC milliseconds.
        monotonic_ms: The current monotonic time.
    """

    def __init__(self, last_ms: int, steady_ms: int) -> None:
        # A sliding-window minimum of (monotonic time, wall clock offset). Both components increase
        # along the deque, so the first element has the smallest offset.
        self._ahead: deque[tuple[int, int]] = deque([(steady_ms, last_ms - steady_ms)])
        self.latest_ms = last_ms

    def look(self, wall_ms: int, steady_ms: int) -> int:
        """Record a reading of both clocks, and return the agreed time in UTC milliseconds."""
        ahead_ms = wall_ms - steady_ms
        while self._ahead and self._ahead[-1][1] >= ahead_ms:
            self._ahead.pop()
        self._ahead.append((steady_ms, ahead_ms))
        while steady_ms - self._ahead[0][0] > WINDOW_MS:
            self._ahead.popleft()
        self.latest_ms = steady_ms + self._ahead[0][1]
        return self.latest_ms
