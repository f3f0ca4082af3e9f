"""Deadlines of requests that exclude the client's stalls (see nodekit's `runtime/stalls.py`).

A connection checks all its deadlines with one periodic timer, which therefore also measures the
stalls for all of them.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from message_queue.vendor.nodekit.client.runtime.stalls import measure_stall_s

TICK_S: Final = 0.1
"""How often deadlines and the health of the links are checked while the connection is in use."""
MAX_EXTENSION_S: Final = 120.0
"""The limit on the stalls that one deadline excludes. The cluster forgets an idempotency key after
five minutes, so a much later retry could store a message twice."""


class Ticker:
    """A timer that measures stalls by how late its ticks are.

    Args:
        on_tick: Receives the time since `start`, including any stall.
    """

    def __init__(self, on_tick: Callable[[float], None]) -> None:
        self._on_tick = on_tick
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._started_s = self._earlier_stalls_s = 0.0

    def start(self) -> None:
        """Schedule one tick, unless one is pending."""
        if self._timer is None:
            self._started_s = self._loop.time()
            self._timer = self._loop.call_later(TICK_S, self._tick)

    def cancel(self) -> None:
        """Cancel the pending tick, because the connection is closed."""
        if self._timer is not None:
            self._timer.cancel()

    def total_stalls_s(self) -> float:
        """Return the total duration of all stalls, including one whose tick is still overdue."""
        if self._timer is None:
            return self._earlier_stalls_s
        # The tick's own interval always counts, so deadlines also pass on an overloaded loop.
        overrun_s = self._loop.time() - self._started_s - TICK_S
        return self._earlier_stalls_s + measure_stall_s(0.0, overrun_s)

    def _tick(self) -> None:
        self._earlier_stalls_s, self._timer = self.total_stalls_s(), None
        self._on_tick(self._loop.time() - self._started_s)


class Deadline:
    """A time on the event loop's clock, which each later stall postpones."""

    __slots__ = ("_earlier_stalls_s", "_planned_s", "_ticker")

    def __init__(self, ticker: Ticker, planned_s: float) -> None:
        self._ticker = ticker
        self._planned_s = planned_s
        self._earlier_stalls_s = ticker.total_stalls_s()
        ticker.start()

    @property
    def at_s(self) -> float:
        """The time at which the deadline passes, unless there are further stalls."""
        stalls_s = self._ticker.total_stalls_s() - self._earlier_stalls_s
        return self._planned_s + min(stalls_s, MAX_EXTENSION_S)
