"""Access to a node's event loop from other threads.

A node runs entirely on the event loop that started it. A call from another thread's loop is
forwarded to the node's loop. Calls fail immediately if that loop has ended, and in a process that
was forked after the node had started.
"""

import asyncio
from collections.abc import Callable, Coroutine
from threading import get_ident  # Bound once, so that a later patch by gevent has no effect.
from typing import Any

from mesi_cache.vendor.nodekit.client.runtime.stalls import ResponseTimeout

CALL_TIMEOUT_S = 5.0  # The node responds within this time unless its loop is blocked.


class HostLoop:
    """A handle on the event loop that was running when this object was created."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.thread = get_ident()

    def is_current(self) -> bool:
        """Return whether the caller is running on this loop."""
        return get_ident() == self.thread and self._loop.is_running()

    def has_ended(self) -> bool:
        """Return whether the loop has stopped running."""
        return not self._loop.is_running()

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Schedule `callback` on this loop, from any thread."""
        self._loop.call_soon_threadsafe(self._loop.call_later, delay_s, callback)

    async def call[T](self, function: Callable[..., Coroutine[Any, Any, T]], *args: Any) -> T:
        """Run `function` on this loop. Raise TimeoutError if the loop is blocked."""
        future = asyncio.run_coroutine_threadsafe(function(*args), self._loop)
        async with ResponseTimeout(CALL_TIMEOUT_S):
            return await asyncio.wrap_future(future)
