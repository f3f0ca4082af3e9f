"""The node's clocks. Decisions use monotonic time, and wall-clock time is mainly for display."""

import time

from message_queue.vendor.nodekit.system import clock

# It includes suspended time, so that a leader finds its lease expired when it wakes up.
monotonic_ms = clock.milliseconds


def wall_ms() -> int:
    """Return the Unix time in milliseconds."""
    return time.time_ns() // 1_000_000
