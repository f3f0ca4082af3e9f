"""The machine's clocks, in whole milliseconds."""

import time


def monotonic_ms() -> int:
    """Return the monotonic time in milliseconds, as the state machine uses it."""
    return time.monotonic_ns() // 1_000_000


def wall_ms() -> int:
    """Return the UTC time in milliseconds, as this machine's wall clock shows it."""
    return time.time_ns() // 1_000_000
