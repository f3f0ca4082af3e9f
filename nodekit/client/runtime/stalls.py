"""The rule that a client's own delays do not count against the cluster.

A *stall* is a time during which the client is not running, because its event loop is blocked or
overloaded, or its process is suspended. A client detects a stall only afterward, by a timer that
expires late. Every timer whose expiry blames a node or another lock holder therefore waits in
steps, and extends its deadline by `measure_stall_s` after each step. Leases must not do that,
because they expire on the cluster's clock.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Any, Self

STALL_THRESHOLD_S = 0.1  # A wait that overruns by this much means that the client was not running.
# A stall begins at an unknown time before its timer is due. It is assumed to begin this early, so
# that the client has time afterward to send its request and to read the response.
STALL_LEAD_S = 0.2
STEPS_PER_TIMEOUT = 5
MAX_STALLS = 20  # A timeout must expire even if its event loop is always overloaded.


def measure_stall_s(planned_s: float, waited_s: float) -> float:
    """Return for how long the client was not running during a wait that had a timer."""
    overrun_s = waited_s - planned_s
    return 0.0 if overrun_s < STALL_THRESHOLD_S else overrun_s + min(planned_s, STALL_LEAD_S)


class ResponseTimeout:
    """A replacement for `asyncio.timeout` that does not count the stalls of its event loop.

    Args:
        delay_s: The time limit, or None for no limit.
        backlog_moved_s: Returns when a request last left the client's own queues, on the loop's
            clock. The limit restarts at that time, because the block's request may still have been
            queued. The request itself must then have a deadline.
        is_cumulative: Whether all stalls extend the limit, or only the longest one. On a loop that
            is always busy, their sum can be several times the limit.

    Attributes:
        deadline_s: When the block times out unless there are further stalls, on the loop's clock.
    """

    def __init__(
        self,
        delay_s: float | None,
        backlog_moved_s: Callable[[], float] | None = None,
        *,
        is_cumulative: bool = True,
    ) -> None:
        self._delay_s = math.inf if delay_s is None else delay_s
        self._backlog_moved_s = backlog_moved_s
        self._loop = asyncio.get_running_loop()
        self._timeout = asyncio.timeout(None if self._delay_s > 0 else 0)
        self._timer: asyncio.TimerHandle | None = None
        self._stalls = 0
        self._is_cumulative = is_cumulative
        self.deadline_s = self._original_deadline_s = self._loop.time() + self._delay_s

    async def __aenter__(self) -> Self:
        await self._timeout.__aenter__()
        if 0 < self._delay_s < math.inf:
            self._start_step(self._loop.time())
        return self

    async def __aexit__(self, *exc_info: Any) -> None:
        if self._timer is not None:
            self._timer.cancel()
        await self._timeout.__aexit__(*exc_info)

    def _start_step(self, now_s: float) -> None:
        due_s = min(self.deadline_s, now_s + self._delay_s / STEPS_PER_TIMEOUT)
        self._timer = self._loop.call_at(due_s, self._end_step, now_s, due_s)

    def _end_step(self, started_s: float, due_s: float) -> None:
        now_s = max(due_s, self._loop.time())  # A timer may expire slightly early.
        stall_s = measure_stall_s(due_s - started_s, now_s - started_s)
        if self._backlog_moved_s is not None and self._backlog_moved_s() > started_s:
            self.deadline_s = now_s + self._delay_s
        elif not self._is_cumulative:
            self.deadline_s = max(self.deadline_s, self._original_deadline_s + stall_s)
        elif stall_s and self._stalls < MAX_STALLS:
            self._stalls += 1
            self.deadline_s += stall_s
        elif due_s < self.deadline_s:  # A busy loop delays each step without a single long stall.
            self.deadline_s += now_s - due_s
        if now_s < self.deadline_s:
            self._start_step(now_s)
        else:
            self._timeout.reschedule(0)
