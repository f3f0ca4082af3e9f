"""The scheduling of flushes, in which a node proposes requests and carries out Raft's effects.

Under load, a batch waits briefly for the clients that were just served, which saves about a third
of the CPU time per request.

An acquire that will queue behind other waiters is proposed with the next other command, or after a
short delay. Under contention, that command is the holder's release, so a handoff takes one commit
instead of two. Commands keep their order of arrival.
"""

import asyncio
from collections.abc import Callable

# How long an acquire that will queue behind other waiters may wait to share a commit.
QUEUED_ACQUIRE_DELAY_S = 0.005


class FlushScheduler:
    """A scheduler that combines any number of wake-ups into one call of `flush`.

    Attributes:
        delayed_wake: The timer of `wake_later`, or `None`. While it is set, the requests that are
            not proposed yet keep waiting. Any scheduled flush ends that wait.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, flush: Callable[[], None]) -> None:
        self._loop = loop
        self._flush = flush
        self._is_scheduled = False
        self.delayed_wake: asyncio.TimerHandle | None = None

    def wake(self) -> None:
        """Schedule a flush, unless one is already scheduled."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._on_wake)

    def wake_later(self) -> None:
        """Schedule a flush within `QUEUED_ACQUIRE_DELAY_S`."""
        if self.delayed_wake is None:
            self.delayed_wake = self._loop.call_later(QUEUED_ACQUIRE_DELAY_S, self.wake)

    def _on_wake(self) -> None:
        self._is_scheduled = False
        if self.delayed_wake is not None:
            self.delayed_wake.cancel()
            self.delayed_wake = None
        self._flush()
