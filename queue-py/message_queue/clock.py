"""The node's clocks. Decisions use monotonic time, and wall-clock time is mainly for display."""

from __future__ import annotations

import time
from typing import Final

# Use a clock that keeps running while the machine is suspended, so that a leader finds its lease
# expired when it wakes up. `time.monotonic` stops during suspend on Linux and macOS.
_CLOCK: Final[int | None] = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))


def monotonic_ms() -> int:
    """Return monotonic time in milliseconds, from an arbitrary starting point."""
    if _CLOCK is None:  # On Windows, the standard monotonic clock includes suspended time.
        return time.monotonic_ns() // 1_000_000
    return time.clock_gettime_ns(_CLOCK) // 1_000_000


def wall_ms() -> int:
    """Return the milliseconds since the Unix epoch."""
    return time.time_ns() // 1_000_000
