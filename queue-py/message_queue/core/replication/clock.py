"""Cluster time, in which delays, consumer leases, TTLs and the dedupe window are measured.

Cluster time advances with the local monotonic clock and jumps forward to any later value that a
peer reports. It never goes back.

One step advances it by at most `MAX_STEP_MS`, so a node that was paused or suspended does not
expire everything when it resumes. The skipped time, including any time for which the node was
stopped, accumulates in `missed_ms`. It is added once a majority of the nodes has missed that much.
Time therefore passes while the whole cluster is down, but a single wrong clock has no effect.

A node's downtime is the smaller of the times that have passed on its monotonic clock and on its
wall clock. If the machine was powered off, the downtime is taken from the wall clock, up to the
amount that a majority of the nodes confirms. A node without peers counts from the time its machine
booted.

A node logs cluster time periodically while it holds any message.
"""

from collections.abc import Iterable

from message_queue.core.messages import ClockRecord

MAX_STEP_MS = 500
COARSEST_TICK_MS = 16
"""The resolution of the monotonic clock on a machine without a high-resolution timer."""
MIN_JUMP_MS = 20
"""Smaller jumps are not reported, because a few milliseconds do not affect leases."""
MIN_VALID_WALL_MS = 1_600_000_000_000
"""A wall clock that shows an earlier time (before September 2020) is assumed to be unset."""


def estimate_downtime_ms(
    record: ClockRecord, monotonic_ms: int, wall_ms: int, *, alone: bool
) -> int:
    """Estimate how long a node was stopped since it stored `record`.

    If the machine kept running, use the smaller of the wall clock's and the monotonic clock's
    elapsed time. After a reboot, only the wall clock is usable, and a majority must later confirm
    the result. A node without peers (`alone`) has no such check, so it counts at most the machine's
    uptime.
    """
    wall_elapsed_ms = max(0, wall_ms - record.wall_ms) if record.wall_ms > MIN_VALID_WALL_MS else 0
    monotonic_elapsed_ms = monotonic_ms - record.monotonic_ms
    if monotonic_elapsed_ms >= 0:
        return min(wall_elapsed_ms, monotonic_elapsed_ms)
    return min(wall_elapsed_ms, monotonic_ms) if alone else wall_elapsed_ms


class ClusterClock:
    """A node's view of cluster time. `ms` never decreases."""

    def __init__(self, restored_ms: int, now_ms: int, missed_ms: int = 0) -> None:
        self.ms = restored_ms
        """The current cluster time. It is 0 on a new node until a peer reports it."""
        self.missed_ms = missed_ms if restored_ms else 0
        """The elapsed time that `ms` does not include yet. It is never negative."""
        self.last_ms = now_ms
        """The monotonic time at which `ms` was last advanced."""
        self.jumped_ms = 0
        """The total of the forward jumps that `take_jump` has not reported yet."""

    @property
    def uncapped_ms(self) -> int:
        """The cluster time including all time that this node has missed."""
        return self.ms + self.missed_ms

    def advance(self, now_ms: int) -> None:
        """Advance cluster time to match the monotonic clock, by at most `MAX_STEP_MS`."""
        elapsed_ms = now_ms - self.last_ms
        if elapsed_ms <= 0:
            return
        self.last_ms = now_ms
        if self.ms:
            if elapsed_ms > MAX_STEP_MS:
                self.missed_ms += elapsed_ms - MAX_STEP_MS
                elapsed_ms = MAX_STEP_MS
            self.ms += elapsed_ms

    def apply_missed_time(self, others: Iterable[int], majority: int) -> None:
        """Add the time that a majority has missed.

        `others` holds the peers' `uncapped_ms`, and `majority` is the number of nodes that form a
        majority.
        """
        readings = sorted((self.uncapped_ms, *others), reverse=True)
        if len(readings) >= majority:
            self.observe(readings[majority - 1])

    def observe(self, cluster_ms: int) -> None:
        """Jump forward to a cluster time that a peer reported or that was stored.

        Call `advance` first. If the two readings refer to different moments, the nodes keep pushing
        each other's clocks forward.

        One millisecond is subtracted for a similar reason. Readings are rounded to whole
        milliseconds, so adopting a peer's value exactly could put this node ahead of that peer. The
        peer would then adopt this node's value, and so on. A coarse clock has the same effect, so
        a small difference is corrected only to within one tick of such a clock.
        """
        is_close = self.ms and cluster_ms - self.ms < MAX_STEP_MS
        cluster_ms -= 1 + (COARSEST_TICK_MS if is_close else 0)
        if cluster_ms > self.ms:
            if self.ms:
                self.jumped_ms += cluster_ms - self.ms
                self.missed_ms = max(0, self.missed_ms - (cluster_ms - self.ms))
            self.ms = cluster_ms

    def take_jump(self) -> int:
        """Return and reset the accumulated jumps, or 0 while they are below `MIN_JUMP_MS`."""
        if self.jumped_ms < MIN_JUMP_MS:
            return 0
        jumped_ms, self.jumped_ms = self.jumped_ms, 0
        return jumped_ms
