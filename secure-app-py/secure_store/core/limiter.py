"""Rate limiting of invalid tokens, to slow down brute-force attacks."""

from __future__ import annotations

from collections import OrderedDict, deque

MAX_INVALID = 20
WINDOW_MS = 10_000
MAX_ADDRESSES = 10_000


class AuthFailureLimiter:
    """A sliding-window counter of invalid tokens per client address.

    To bound memory, the least recently seen addresses are evicted.
    """

    def __init__(self) -> None:
        self._failures: OrderedDict[str, deque[int]] = OrderedDict()

    def record_failure(self, address: str, now_ms: int) -> int:
        """Count an invalid token. Return the milliseconds to wait if over the limit, or else 0."""
        times = self._failures.setdefault(address, deque(maxlen=MAX_INVALID))
        self._failures.move_to_end(address)
        while len(self._failures) > MAX_ADDRESSES:
            self._failures.popitem(last=False)
        while times and now_ms - times[0] >= WINDOW_MS:
            times.popleft()
        if len(times) == MAX_INVALID:
            return max(1, WINDOW_MS - (now_ms - times[0]))
        times.append(now_ms)
        return 0
