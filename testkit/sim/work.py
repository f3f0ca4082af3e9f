"""A measure of work that does not depend on the machine's speed, for tests of scaling.

Work is the number of function calls, including the calls of built-in functions. A loop inside one
built-in call, such as a scan in SQLite, counts only once, so the benchmarks must detect those.
"""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

DATA_FACTOR: Final = 10
"""The ratio between the two sizes at which a test runs an event."""

MAX_WORK_FACTOR: Final = 12


@dataclass
class Work:
    """The work that has been counted so far."""

    calls: int = 0


@contextmanager
def count_work() -> Iterator[Work]:
    """Count the calls in this thread, and in the threads that start inside the block."""
    work = Work()

    def count(_frame: object, event: str, _argument: object) -> None:
        if event in ("call", "c_call"):
            work.calls += 1

    sys.setprofile(count)
    threading.setprofile(count)
    try:
        yield work
    finally:
        threading.setprofile(None)
        sys.setprofile(None)


@contextmanager
def uncounted() -> Iterator[None]:
    """Leave the calls of this thread out of any count, such as those that check invariants."""
    counter = sys.getprofile()
    sys.setprofile(None)
    try:
        yield
    finally:
        sys.setprofile(counter)


def check_scaling(small: Work, large: Work) -> None:
    """Raise `AssertionError` if `DATA_FACTOR` times the data costs too much more work."""
    if not 0 < large.calls <= MAX_WORK_FACTOR * small.calls:
        raise AssertionError(
            f"{DATA_FACTOR} times the data took {large.calls:,} calls instead of {small.calls:,}. "
            f"The limit is {MAX_WORK_FACTOR} times as many."
        )
