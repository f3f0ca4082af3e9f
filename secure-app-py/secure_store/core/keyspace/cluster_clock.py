"""A conservative clock for irreversible actions, such as destroying expired values.

After a boot, both the wall clock and a node's estimate of cluster time can be wrong. Destroying a
value cannot be undone, so it uses the *agreed time*: the monotonic clock plus the smallest offset
of the earlier of those two clocks from it during the last ten minutes. A forward jump therefore
takes effect only after it has lasted that long. After a restart, the clock continues from the last
stored agreed time.
"""

from collections import deque

WINDOW_MS = 600_000


class ConservativeClock:
    """A clock that follows forward jumps of the wall clock only after `WINDOW_MS`.

    Args:
        last_ms: The last stored agreed time, in UTC milliseconds.
        monotonic_ms: The current monotonic time.
    """

    def __init__(self, last_ms: int, monotonic_ms: int) -> None:
        # A sliding-window minimum of (monotonic time, wall clock offset). Both components increase
        # along the deque, so the first element has the smallest offset.
        self._offsets: deque[tuple[int, int]] = deque([(monotonic_ms, last_ms - monotonic_ms)])
        self.latest_ms = last_ms

    def update(self, wall_ms: int, monotonic_ms: int) -> int:
        """Record a reading of both clocks, and return the agreed time in UTC milliseconds."""
        offset_ms = wall_ms - monotonic_ms
        while self._offsets and self._offsets[-1][1] >= offset_ms:
            self._offsets.pop()
        self._offsets.append((monotonic_ms, offset_ms))
        while monotonic_ms - self._offsets[0][0] > WINDOW_MS:
            self._offsets.popleft()
        self.latest_ms = monotonic_ms + self._offsets[0][1]
        return self.latest_ms
