"""Cluster time: what delays, leases, TTLs and the dedupe window are measured in.

It runs on this node's monotonic clock, jumps forward to whatever a peer has seen, and never goes
back. A step counts at most ``GAP_MS``, so that a node that was paused (or whose machine slept) does
not expire everything on waking. What it left out, also while it was stopped, is remembered as
``missed_ms``, and counts as soon as a majority of the nodes has missed as much: so the time for
which all of them stood still goes by, and a single clock that is wrong moves nothing.
"""

from __future__ import annotations

from collections.abc import Iterable

from message_queue.core.messages import ClockRecord

GAP_MS = 500
JUMP_MS = 20
"""Jumps are told from here on: corrections of a few milliseconds matter to nobody."""
SET_MS = 1_600_000_000_000
"""A wall clock that shows less (2020) was never set."""


def stopped_ms(kept: ClockRecord, monotonic_ms: int, wall_ms: int, *, alone: bool) -> int:
    """For how long a node was stopped that kept its clocks in ``kept``, as far as they agree: both,
    if its machine ran on. If that was started anew, only the wall clock knows, which the majority
    judges; who has no peers (``alone``) counts what the machine has been up for."""
    by_wall_ms = max(0, wall_ms - kept.wall_ms) if kept.wall_ms > SET_MS else 0
    ran_on_ms = monotonic_ms - kept.monotonic_ms
    if ran_on_ms >= 0:
        return min(by_wall_ms, ran_on_ms)
    return min(by_wall_ms, monotonic_ms) if alone else by_wall_ms


class ClusterClock:
    """Invariant: ``ms`` never falls."""

    __slots__ = ("jumped_ms", "last_ms", "missed_ms", "ms")

    def __init__(self, restored_ms: int, now_ms: int, missed_ms: int = 0) -> None:
        self.ms = restored_ms
        """0 while unknown: a node without a past keeps silent about time until it hears of it."""
        self.missed_ms = missed_ms if restored_ms else 0
        self.last_ms = now_ms
        self.jumped_ms = 0

    @property
    def full_ms(self) -> int:
        """What it would be, had this node never stood still."""
        return self.ms + self.missed_ms

    def advance(self, now_ms: int) -> None:
        """Monotonic time went on."""
        went_ms = now_ms - self.last_ms
        if went_ms <= 0:
            return
        self.last_ms = now_ms
        if self.ms:
            if went_ms > GAP_MS:
                self.missed_ms += went_ms - GAP_MS
                went_ms = GAP_MS
            self.ms += went_ms

    def agree(self, others: Iterable[int], majority: int) -> None:
        """``others``: the ``full_ms`` of peers."""
        full = sorted((self.full_ms, *others), reverse=True)
        if len(full) >= majority:
            self.hear(full[majority - 1])

    def hear(self, cluster_ms: int) -> None:
        """A peer's cluster time, or a stored one. `advance` first: what is compared must be of the
        same moment, or the clocks of a cluster push each other on. And one less: up to a
        millisecond of the own reading is not shown, so that taking over a peer's as it is would
        run ahead of that peer, which would take over that, and so on."""
        cluster_ms -= 1
        if cluster_ms > self.ms:
            if self.ms:
                self.jumped_ms += cluster_ms - self.ms
                self.missed_ms = max(0, self.missed_ms - (cluster_ms - self.ms))
            self.ms = cluster_ms

    def take_jump(self) -> int:
        """By how much it jumped ahead of this node's own time since the last call; 0 while that is
        next to nothing."""
        if self.jumped_ms < JUMP_MS:
            return 0
        jumped_ms, self.jumped_ms = self.jumped_ms, 0
        return jumped_ms
