"""The schedule of the node's timer loop, which ticks rarely when idle and often after a change.

A *tick* runs the timers of the replication core or of a partition's leader.
"""

import asyncio
from contextlib import suppress

from message_queue.node.partition.partition_leader import PartitionLeader

MIN_TICK_INTERVAL_S = 0.01
CORE_TICK_MS = 50
"""Core tick interval while the cluster is not stable (see `BUSY_TICK_MS`)."""
BUSY_TICK_MS = 100
"""Core tick interval while timers are pending and the cluster is stable.

Stable means that every partition has a leader, and no connection or leader has changed for
`SETTLING_PERIOD_MS`.
"""
IDLE_TICK_MS = 200
"""Core tick interval while the cluster is stable and no timers are pending.

It equals the heartbeat interval. Detection of a hung peer is delayed by up to this long.
"""
SETTLING_PERIOD_MS = 2_000
LEADER_CHECK_MS = 200
STABLE_LEADER_CHECK_MS = 1_000


class TickSchedule:
    """The deadlines of the timer loop. `now_ms` is monotonic time, and `loop_s` event loop time."""

    def __init__(self) -> None:
        self.leaders: set[PartitionLeader] = set()
        """Only these leaders have timers and are ticked, so an idle partition causes no work."""
        self.core_due_ms = 0
        """The time of the core's next tick."""
        self._settling_until_ms = 0
        """The end of the `SETTLING_PERIOD_MS` that follows the latest change."""
        self._leader_check_due_ms = 0
        """The time of the next search for partitions without a leader."""
        self._timer_added = asyncio.Event()
        """Set to end the current `sleep` early."""

    def add_leader(self, leader: PartitionLeader, *, is_urgent: bool = True) -> None:
        """Tick `leader` regularly. Only an urgent timer may be due before the next regular tick."""
        self.leaders.add(leader)
        if is_urgent:
            self._timer_added.set()

    def speed_up(self, now_ms: int) -> None:
        """Tick the core more often for a while, because an election or a handover may follow."""
        self._settling_until_ms = now_ms + SETTLING_PERIOD_MS
        if self.core_due_ms > now_ms + CORE_TICK_MS:
            self.core_due_ms = now_ms + CORE_TICK_MS
            self._timer_added.set()

    def take_core_tick(self, now_ms: int, *, has_leaderless: bool) -> bool:
        """Return whether a tick of the core is due. If so, schedule the next one."""
        if self.leaders:
            self.core_due_ms = min(self.core_due_ms, now_ms + BUSY_TICK_MS)
        if now_ms < self.core_due_ms:
            return False
        is_stable = not has_leaderless and now_ms > self._settling_until_ms
        stable_ms = BUSY_TICK_MS if self.leaders else IDLE_TICK_MS
        interval_ms = stable_ms if is_stable else CORE_TICK_MS
        # Multiples of the interval let timers share their wake-ups (see nodekit's `polling`).
        self.core_due_ms = now_ms - now_ms % interval_ms + interval_ms
        return True

    def take_leader_check(self, now_ms: int, *, has_leaderless: bool) -> bool:
        """Return whether a leader check is due. If so, schedule the next one."""
        if now_ms < self._leader_check_due_ms:
            return False
        interval_ms = LEADER_CHECK_MS if has_leaderless else STABLE_LEADER_CHECK_MS
        self._leader_check_due_ms = now_ms + interval_ms
        return True

    def tick_leaders(self, now_ms: int, loop_s: float, cluster_ms: int) -> float:
        """Tick the leaders, and return the seconds until a leader or the core is due again."""
        pause_s = (self.core_due_ms - now_ms) / 1000
        for leader in list(self.leaders):
            due_s = None if leader.ended else leader.tick(loop_s, cluster_ms)
            if due_s is None:
                self.leaders.discard(leader)
            else:
                pause_s = min(pause_s, due_s)
        return pause_s

    async def sleep(self, loop_s: float, pause_s: float) -> None:
        """Sleep for `pause_s` or until a timer is added. `loop_s` is the time of the last tick."""
        self._timer_added.clear()
        if pause_s > MIN_TICK_INTERVAL_S:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._timer_added.wait(), pause_s)
        # This limits the loop to 100 iterations per second, however many timers are added.
        now_s = asyncio.get_running_loop().time()
        await asyncio.sleep(max(0.0, loop_s + MIN_TICK_INTERVAL_S - now_s))
