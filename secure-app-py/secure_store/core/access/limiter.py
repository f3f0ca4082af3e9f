"""Rate limiting of invalid tokens and failed logins, to slow down guessing and floods."""

from collections import OrderedDict, deque

MAX_INVALID = 20
WINDOW_MS = 10_000
MAX_ADDRESSES = 10_000


class AuthFailureLimiter:
    """Sliding-window counters, each of which belongs to a client address or a login.

    To bound memory, the least recently used counters are evicted.
    """

    def __init__(self) -> None:
        self._windows: OrderedDict[str, deque[int]] = OrderedDict()

    def record_failure(self, counter: str, now_ms: int) -> int:
        """Count a failure and return 0, or return the milliseconds to wait if over the limit."""
        times = self._windows.setdefault(counter, deque())
        self._windows.move_to_end(counter)
        while len(self._windows) > MAX_ADDRESSES:
            self._windows.popitem(last=False)
        wait_ms = self.wait_ms(counter, now_ms)
        if not wait_ms:
            times.append(now_ms)
        return wait_ms

    def wait_ms(self, counter: str, now_ms: int) -> int:
        """Return the milliseconds until a counter is below the limit, without counting."""
        times = self._windows.get(counter, deque())
        while times and now_ms - times[0] >= WINDOW_MS:
            times.popleft()
        return max(1, WINDOW_MS - (now_ms - times[0])) if len(times) >= MAX_INVALID else 0
