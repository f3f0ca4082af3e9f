"""The measurement of how long the disk takes, including an operation that has not returned.

A store with a slow disk keeps committing while it is idle, to detect that the disk has recovered.

Disks that are all equally slow normally cause no failover. However, if all disks suddenly take
seconds for a sync, and the leader's first such sync takes over 0.3 s longer than a follower's,
leadership may change once.
"""

from time import perf_counter

from lock_manager.vendor.nodekit.lifecycle.disk.latency import RecentLatency

NOTICEABLE_S = 0.1  # A shorter operation affects no timeout, and counts as instantaneous.
SLOW_S = 1.0  # A disk that takes this long is reported as slow.
RECOVERY_MS = 5_000  # A disk counts as recovered once it has been faster for this long.


class DiskLatency:
    """The durations of a store's operations. The event loop may read them at any time."""

    def __init__(self) -> None:
        self._started_s: float | None = None  # When the running operation began, if there is one.
        self._last_s = 0.0  # The duration of the last commit, or of a longer operation after it.
        self._recent = RecentLatency(int(NOTICEABLE_S * 1000), RECOVERY_MS, window_ms=RECOVERY_MS)

    def start(self) -> None:
        """Record that an operation begins."""
        self._started_s = perf_counter()

    def finish(self, *, has_synced: bool) -> float:
        """Record that the operation has ended, and return its duration.

        An operation without a sync can show that the disk is slow, but not that it has recovered.
        """
        now_s = perf_counter()
        duration_s = 0.0 if self._started_s is None else now_s - self._started_s
        self._last_s = duration_s if has_synced else max(self._last_s, duration_s)
        duration_ms = round(duration_s * 1000)
        if has_synced or duration_ms > self._recent.peak_ms:
            self._recent.record(int(now_s * 1000), duration_ms)
        self._started_s = None
        return duration_s

    @property
    def was_noticeable(self) -> bool:
        """Whether the last operation took a noticeable time."""
        return self._last_s >= NOTICEABLE_S

    @property
    def running_s(self) -> float:
        """The duration of the running operation so far, or 0 if there is none."""
        started_s = self._started_s  # Another thread may clear the attribute.
        return 0.0 if started_s is None else perf_counter() - started_s

    @property
    def current_s(self) -> float:
        """The latency now, which is low again after one fast commit."""
        return _unless_instantaneous(max(self._last_s, self.running_s))

    @property
    def recent_s(self) -> float:
        """The highest latency within `RECOVERY_MS` before the last commit, or since then."""
        return _unless_instantaneous(max(self._recent.peak_ms / 1000, self.running_s))


def _unless_instantaneous(duration_s: float) -> float:
    return duration_s if duration_s >= NOTICEABLE_S else 0.0
