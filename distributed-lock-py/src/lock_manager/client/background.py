"""The client's background thread, and communication between event loops.

Connections and lease renewals run in a thread with its own event loop. They therefore keep working
if the application blocks its loop with `time.sleep`, or calls `asyncio.run` twice.

A forked child inherits the client's memory and sockets, but not the thread. Closing `SOCKETS` in
the child and avoiding epoll keep the two processes from interfering with each other.
"""

from __future__ import annotations

import asyncio
import os
import selectors
import socket
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any

SOCKETS: weakref.WeakSet[socket.socket] = weakref.WeakSet()
"""The sockets of all clients in this process.

A forked child closes its copies immediately. Otherwise the server would not notice the parent's
death, and the child's cleanup would shut down the parent's TLS sessions.
"""


_BOOTTIME_CLOCK: int | None = getattr(time, "CLOCK_BOOTTIME", None)


def lease_time() -> float:
    """Return the time in seconds for measuring leases.

    Where the platform supports it, this clock keeps running while the system is suspended.
    """
    return time.monotonic() if _BOOTTIME_CLOCK is None else time.clock_gettime(_BOOTTIME_CLOCK)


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


class BackgroundLoop:
    """A daemon thread that runs an event loop until `stop` is called."""

    def __init__(self) -> None:
        self._loop = _new_loop()
        self._callbacks = CallbackQueue(self._loop, Context())
        self._thread = threading.Thread(target=self._run, name="lock client", daemon=True)
        self._thread.start()

    def now(self) -> float:
        """Return the current time on the lease clock."""
        return lease_time()

    def call_soon(self, function: Callable[..., object], *args: Any) -> None:
        """Schedule a callback from any thread. Do nothing if the loop has stopped."""
        self._callbacks.call_soon(function, *args)

    def stop(self) -> None:
        """Stop the loop and abandon its pending work. Call this from the loop itself."""
        self._loop.stop()

    def join(self) -> None:
        """Wait for the thread to exit."""
        self._thread.join()

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_forever()
        finally:
            self._loop.close()


def _new_loop() -> asyncio.AbstractEventLoop:
    if hasattr(os, "fork"):
        # Avoid epoll. A forked child would share the epoll instance, and could unregister the
        # parent's sockets from it.
        return asyncio.SelectorEventLoop(selectors.PollSelector())
    return asyncio.new_event_loop()


class CallerLoop(CallbackQueue):
    """A callback queue for the event loop and context in which it is created."""

    def __init__(self) -> None:
        super().__init__(asyncio.get_running_loop(), copy_context())


def new_socket(address_info: tuple[Any, ...]) -> socket.socket:
    """Create a socket for a `getaddrinfo` result and add it to `SOCKETS`."""
    sock = socket.socket(*address_info[:3])
    SOCKETS.add(sock)
    return sock


def close_inherited_sockets() -> None:
    """Close the sockets that a forked child inherited, without shutting them down."""
    for sock in list(SOCKETS):
        sock.close()
    SOCKETS.clear()
