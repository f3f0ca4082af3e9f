"""The delays of all disks and connections in a simulation.

Set `StreamLoop.time_scale` at any time. Its delays describe working hardware. They come on top of
the faults of single machines and links, such as `Machine.sync_s` and `Network.delay_ms`.
"""

import asyncio
import os
from collections.abc import Callable, Sequence
from contextvars import Context
from dataclasses import dataclass
from itertools import product
from random import Random

from testkit.sim.virtual_loop import Process

MAX_SYNC_MS = 500
MAX_ROUND_TRIP_MS = 300


@dataclass(frozen=True)
class TimeScale:
    """The delays that apply to all machines.

    Attributes:
        sync_ms: The duration of each sync.
        round_trip_ms: The round-trip time between any two processes, including clients.
        is_disk_shared: Whether the syncs of all machines run one at a time, as on a laptop.
    """

    sync_ms: int = 0
    round_trip_ms: int = 0
    is_disk_shared: bool = False

    def __str__(self) -> str:
        return f"sync{self.sync_ms}{'shared' * self.is_disk_shared}-rtt{self.round_trip_ms}"

    def step_s(self, machine_count: int) -> float:
        """Return the time for one round trip and one sync on every machine."""
        sync_ms = self.sync_ms * (machine_count if self.is_disk_shared else 1)
        return (sync_ms + self.round_trip_ms) / 1000

    @classmethod
    def draw(cls, rng: Random) -> TimeScale:
        """Return a random time scale in the supported range, often at one of its limits."""
        sync_ms, round_trip_ms = (
            rng.choice((0, rng.randrange(limit // 4), rng.randrange(limit), limit))
            for limit in (MAX_SYNC_MS, MAX_ROUND_TRIP_MS)
        )
        is_disk_shared = rng.random() < 0.5
        # A slower shared disk would keep a simulation's clients running for many minutes of virtual
        # time, so only `CORNERS` has one.
        return cls(sync_ms // 4 if is_disk_shared else sync_ms, round_trip_ms, is_disk_shared)


FAST = TimeScale()
SLOWEST = TimeScale(MAX_SYNC_MS, MAX_ROUND_TRIP_MS, is_disk_shared=True)
DISTANT = TimeScale(0, MAX_ROUND_TRIP_MS)
CORNERS = (
    DISTANT,
    TimeScale(MAX_SYNC_MS),
    TimeScale(MAX_SYNC_MS, is_disk_shared=True),
    TimeScale(MAX_SYNC_MS, MAX_ROUND_TRIP_MS),
    SLOWEST,
)


def corner_cases(
    sizes: Sequence[int], default: Sequence[tuple[int, TimeScale]]
) -> Sequence[tuple[int, TimeScale]]:
    """Return `default`, or every cluster size with every corner if `TIME_SCALES=all` is set."""
    return list(product(sizes, CORNERS)) if os.environ.get("TIME_SCALES") == "all" else default


class SyncQueue:
    """The schedule of all machines' syncs."""

    def __init__(self, loop: asyncio.AbstractEventLoop, scale: Callable[[], TimeScale]) -> None:
        self._loop = loop
        self._scale = scale
        self._idle_at_s = 0.0  # When the latest sync ends.

    def next_duration_s(self) -> float:
        """Return how long a sync that starts now would take, including its wait for the disk."""
        scale = self._scale()
        wait_s = max(0.0, self._idle_at_s - self._loop.time()) if scale.is_disk_shared else 0.0
        return wait_s + scale.sync_ms / 1000

    def start_sync(self) -> float:
        """Occupy the disk with one sync, and return the time until that sync ends."""
        duration_s = self.next_duration_s()
        self._idle_at_s = self._loop.time() + duration_s
        return duration_s

    def call_after_sync(self, callback: Callable[[], None]) -> None:
        """Start a sync, and make a call when it ends, even if the current process is paused."""
        self._loop.call_later(self.start_sync(), callback, context=Context())


class SyncSeries:
    """The syncs of a call that cannot be interrupted, which take their time after it has returned.

    They run one after another, so other machines' syncs can come between them on a shared disk.
    Calling the object returns whether all have ended, as `VirtualLoop.executor_waits` requires.
    """

    def __init__(
        self, queue: SyncQueue, process: Process, on_end: Callable[[], None] = lambda: None
    ) -> None:
        self._queue = queue
        self._process = process
        self._on_end = on_end
        self._remaining = 0

    def __call__(self) -> bool:
        """Return whether all syncs have ended."""
        return not self._remaining

    def add(self) -> None:
        """Append one sync."""
        self._remaining += 1
        if self._remaining == 1:
            self._queue.call_after_sync(self._on_synced)

    def _on_synced(self) -> None:
        self._remaining -= 1
        if not self._process.alive:
            return
        if self._remaining:
            self._queue.call_after_sync(self._on_synced)
        else:
            self._on_end()
