"""The shared backoff of the calls that wait for room in the same queue or topic.

If each call retried on its own timer, thousands of waiting calls would keep the client and the node
busy with rejections. Instead, one timer releases one call at a time as a probe. Each call that is
accepted releases two more, so the retries grow only as fast as the queue takes messages.
"""

from __future__ import annotations

import asyncio
import random
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

FIRST_PAUSE_S: Final = 0.002
"""The pause doubles from this value up to the node's `retry_after_s`.

Starting at `retry_after_s` would limit a queue with fast consumers to `max_length` messages in each
such period.
"""


class SharedBackoff:
    """The calls that wait for one queue or topic.

    `on_idle` runs when the longest pause ends and no call is waiting. The object is then unusable.
    """

    def __init__(self, on_idle: Callable[[], object]) -> None:
        self._on_idle = on_idle
        self._loop = asyncio.get_running_loop()
        self._waiters: OrderedDict[asyncio.Event, None] = OrderedDict()
        """An ordered set of the calls that have not been released.

        A call that is rejected again goes last, so a batch that never fits blocks no smaller call.
        """
        self._pause_s = self._max_pause_s = FIRST_PAUSE_S
        self._timer = self._start_timer()

    async def wait(self, retry_after_s: float, deadline_s: float) -> bool:
        """Wait until a rejected call may be retried. Return False if its deadline comes first."""
        self._max_pause_s = max(retry_after_s, FIRST_PAUSE_S)
        released = asyncio.Event()
        self._waiters[released] = None
        timeout = self._loop.call_at(deadline_s, released.set)
        try:
            await released.wait()
            return released not in self._waiters and self._loop.time() < deadline_s
        finally:
            timeout.cancel()
            self._waiters.pop(released, None)

    def on_accepted(self) -> None:
        """Release two calls and reset the pause, because the queue had room."""
        self._release(2)
        if self._pause_s > FIRST_PAUSE_S:
            self._pause_s = FIRST_PAUSE_S
            self._timer.cancel()
            self._timer = self._start_timer()

    def close(self) -> None:
        """Release all calls, and stop the timer."""
        self._timer.cancel()
        self._release(len(self._waiters))

    def _start_timer(self) -> asyncio.TimerHandle:
        jitter = random.uniform(1.0, 1.2)  # noqa: S311 - jitter
        return self._loop.call_later(self._pause_s * jitter, self._probe)

    def _probe(self) -> None:
        if not self._waiters and self._pause_s >= self._max_pause_s:
            self._on_idle()
            return
        self._release(1)
        self._pause_s = min(2 * self._pause_s, self._max_pause_s)
        self._timer = self._start_timer()

    def _release(self, count: int) -> None:
        for _ in range(min(count, len(self._waiters))):
            self._waiters.popitem(last=False)[0].set()
