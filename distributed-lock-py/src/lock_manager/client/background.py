"""The background thread, and its communication with the application's threads and event loops.

Lease renewals and cleanups run in a thread with its own event loop. They therefore keep working if
the application blocks its loop with `time.sleep`, or calls `asyncio.run` twice.
"""

import asyncio
import math
from collections.abc import Callable
from contextvars import copy_context
from typing import Any

from lock_manager.client.leases import lease_time
from lock_manager.vendor.nodekit.client.runtime.background import BackgroundLoop

MIN_ALARM_DELAY_S = 0.001  # A timer may fire a little early, and is then set again.


class ClientThread(BackgroundLoop):
    """The background thread of one open client, and its clock. Simulations replace this class."""

    now = staticmethod(lease_time)

    def __init__(self) -> None:
        super().__init__("lock client")


class Alarm:
    """A timer on the background loop that any thread can set.

    Setting it wakes the background thread only if the timer must fire earlier than planned.

    Args:
        call_soon: Schedules a callback on the background loop from any thread.
        clock: Returns the time in seconds.
        callback: Called on the background loop. It must set the alarm again for any later work.
    """

    def __init__(
        self,
        call_soon: Callable[..., None],
        clock: Callable[[], float],
        callback: Callable[[], object],
    ) -> None:
        self._call_soon = call_soon
        self._now = clock
        self._callback = callback
        # Only the background thread writes the remaining attributes.
        self._due_s = math.inf
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_set(self) -> bool:
        """Whether the timer is running."""
        return self._due_s < math.inf

    def set(self, due_s: float) -> None:
        """Run the callback at this time or earlier."""
        if due_s < self._due_s:
            self._call_soon(self._start, due_s)

    def cancel(self) -> None:
        """Cancel the timer. Call this on the background loop."""
        self._due_s = math.inf
        if self._timer is not None:
            self._timer.cancel()

    def _start(self, due_s: float) -> None:
        if due_s < self._due_s:
            self.cancel()
            self._due_s, delay_s = due_s, max(due_s - self._now(), MIN_ALARM_DELAY_S)
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._fire)

    def _fire(self) -> None:
        # Reset the time first. Work that another thread adds in the meantime is then either seen
        # by the callback or sets the alarm again.
        self._due_s = math.inf
        self._callback()


class CallerLoop:
    """The event loop and context in which this object is created, for use from any thread."""

    _pinged_s: float | None = None  # When the ping was sent to which the loop has not responded.

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._context = copy_context()

    def call_soon(self, function: Callable[..., object], *args: Any) -> bool:
        """Schedule a callback on the loop. Return false if the loop is closed."""
        try:
            self.loop.call_soon_threadsafe(function, *args, context=self._context)
        except RuntimeError:
            if not self.loop.is_closed():
                raise
            return False
        return True

    def measure_stall_s(self, now_s: float) -> float:
        """Return for how long the loop has ignored a ping. If it has responded, send another."""
        if (pinged_s := self._pinged_s) is None:
            pinged_s = self._pinged_s = now_s
            self.call_soon(self._respond)
        return now_s - pinged_s

    def _respond(self) -> None:
        self._pinged_s = None
