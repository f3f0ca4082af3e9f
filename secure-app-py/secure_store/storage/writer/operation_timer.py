"""The measurement of how long the writer's disk operations take."""

from __future__ import annotations


class OperationTimer:
    """The progress of the writer, as the event loop can observe it without a lock.

    Attributes:
        is_running: Whether the writer thread is in an operation that should be quick.
        finished_count: The number of operations that the writer thread has finished.
    """

    def __init__(self) -> None:
        self.is_running = False
        self.finished_count = 0
        self._longest_inline_s = 0.0

    def record_inline(self, duration_s: float) -> None:
        """Record an operation on the event loop, which no tick can observe while it runs."""
        self._longest_inline_s = max(self._longest_inline_s, duration_s)

    def take_longest_inline_ms(self) -> int:
        """Return the duration of the longest such operation since the previous call."""
        duration_s, self._longest_inline_s = self._longest_inline_s, 0.0
        return round(duration_s * 1000)
