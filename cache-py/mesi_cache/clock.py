"""The clock for leases, which is monotonic and keeps running while the machine is suspended.

A lease is the time for which a node may serve a cached copy, and it must expire even if a laptop
sleeps.

Linux provides CLOCK_BOOTTIME, which is read without a
system call. On macOS, CLOCK_MONOTONIC includes sleep, but `time.monotonic` uses mach_absolute_time,
which does not. On Windows, `time.monotonic` includes sleep.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from functools import partial


def _select_clock() -> Callable[[], float]:
    clock: int | None = getattr(time, "CLOCK_BOOTTIME", None)
    if clock is None and sys.platform != "win32":
        clock = time.CLOCK_MONOTONIC
    return partial(time.clock_gettime, clock) if clock is not None else time.monotonic


seconds = _select_clock()


def now_ms() -> float:
    """Return the time in milliseconds since an arbitrary point in the past."""
    return seconds() * 1000
