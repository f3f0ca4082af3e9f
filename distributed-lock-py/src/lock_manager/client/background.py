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


_COUNTS_SLEEP: int | None = getattr(time, "CLOCK_BOOTTIME", None)


def seconds() -> float:
    """Return the time in seconds for measuring leases.

    Where the platform supports it, this clock keeps running while the system is suspended.
    """
    return time.monotonic() if _COUNTS_SLEEP is None else time.clock_gettime(_COUNTS_SLEEP)


class Calls:
    """A queue of callbacks that any thread can schedule on one event loop.

    Waking a thread costs more than most callbacks, so callbacks that are queued together share one
    wakeup.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, context: Context) -> None:
        self.loop = loop
        self._context = context
        self._calls: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self._on_their_way = False

    def call(self, function: Callable[..., object], *arguments: Any) -> None:
        """Schedule a callback on the loop. Do nothing if the loop is closed."""
        self._calls.append((function, arguments))
        if not self._on_their_way:
            self._on_their_way = True
            self._go()

    def _go(self) -> None:
        try:
            self.loop.call_soon_threadsafe(self._arrive, context=self._context)
        except RuntimeError:
            if not self.loop.is_closed():
                raise

    def _arrive(self) -> None:
        self._on_their_way = False  # Clear the flag first, so that no new callback is missed.
        try:
            while self._calls:
                function, arguments = self._calls.popleft()
                function(*arguments)
        finally:
            if self._calls:  # A callback raised. The loop logs it, and the rest must still run.
                self._go()


class Background:
    """A daemon thread that runs an event loop until `stop` is called."""

    def __init__(self) -> None:
        self._loop = _new_loop()
        self._calls = Calls(self._loop, Context())
        self._thread = threading.Thread(target=self._run, name="lock client", daemon=True)
        self._thread.start()

    def seconds(self) -> float:
        """Return the current time on the lease clock."""
        return seconds()

    def call(self, function: Callable[..., object], *arguments: Any) -> None:
        """Schedule a callback from any thread. Do nothing if the loop has stopped."""
        self._calls.call(function, *arguments)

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
        # Avoid epoll. A forked child would share it and unregister the parent's sockets.
        return asyncio.SelectorEventLoop(selectors.PollSelector())
    return asyncio.new_event_loop()


class Program(Calls):
    """A callback queue for the event loop and context in which it is created."""

    def __init__(self) -> None:
        super().__init__(asyncio.get_running_loop(), copy_context())


def new_socket(address: tuple[Any, ...]) -> socket.socket:
    """Create a socket for a `getaddrinfo` result and add it to `SOCKETS`."""
    made = socket.socket(*address[:3])
    SOCKETS.add(made)
    return made


def close_copied_sockets() -> None:
    """Close the sockets that a forked child inherited, without shutting them down."""
    for copied in list(SOCKETS):
        copied.close()
    SOCKETS.clear()
