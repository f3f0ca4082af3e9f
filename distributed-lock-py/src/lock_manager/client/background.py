"""The asyncio client's background thread, and communication with the application's event loops.

Connections and lease renewals run in a thread with its own event loop. They therefore keep working
if the application blocks its loop with `time.sleep`, or calls `asyncio.run` twice.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any

from lock_manager.client.leases import lease_time
from lock_manager.vendor.nodekit.client.background import BackgroundLoop
from lock_manager.vendor.nodekit.client.timeouts import Timeouts


class ClientThread(BackgroundLoop):
    """The background thread of one open client, and its clock. Simulations replace this class."""

    now = staticmethod(lease_time)

    def __init__(self) -> None:
        super().__init__("lock client")


class CallbackQueue:
    """A queue of callbacks that any thread can schedule on one event loop.

    Waking a thread costs more than most callbacks, so callbacks that are queued together share one
    wakeup.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, context: Context) -> None:
        self.loop = loop
        self._context = context
        self._callbacks: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self._wakeup_pending = False

    def call_soon(self, function: Callable[..., object], *args: Any) -> None:
        """Schedule a callback on the loop. Do nothing if the loop is closed."""
        self._callbacks.append((function, args))
        if not self._wakeup_pending:
            self._wakeup_pending = True
            self._wake_loop()

    def _wake_loop(self) -> None:
        try:
            self.loop.call_soon_threadsafe(self._run_callbacks, context=self._context)
        except RuntimeError:
            if not self.loop.is_closed():
                raise

    def _run_callbacks(self) -> None:
        self._wakeup_pending = False  # Clear the flag first, so that no new callback is missed.
        try:
            while self._callbacks:
                function, args = self._callbacks.popleft()
                function(*args)
        finally:
            if self._callbacks:  # A callback raised. The loop logs it, and the rest must still run.
                self._wake_loop()


class CallerLoop(CallbackQueue):
    """A callback queue and timeouts for the event loop and context in which it is created."""

    def __init__(self) -> None:
        super().__init__(asyncio.get_running_loop(), copy_context())
        self.timeouts = Timeouts(self.loop)
