"""Client calls whose first request reaches its node only after the call has ended."""

import _thread
import asyncio
import inspect
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from typing import Any

from testkit.cluster.holding_relay import HoldingRelay


class Ending(Enum):
    """The way in which a call continues after the relay has held its request."""

    RETRIED = auto()
    """The connection breaks, and further requests pass."""
    INTERRUPTED = auto()
    """The caller receives Ctrl-C, which cancels the task of an asyncio client."""
    TIMED_OUT = auto()
    """All further requests of the call are held too."""


class LateRequests(HoldingRelay):
    """A relay that also makes the calls of an asyncio or a blocking client, in the main thread."""

    def __init__(self, target: str) -> None:
        super().__init__(target)
        self._runner = asyncio.Runner()
        self._ending = Ending.RETRIED
        self._held_clients: list[socket.socket] = []

    def call(self, function: Callable[[], Any]) -> Any:
        """Return the result of `function`, and await it if necessary."""
        result = function()
        return self._runner.run(result) if inspect.iscoroutine(result) else result

    def call_with_late_request(
        self, function: Callable[[], Any], ending: Ending, matches: Callable[[bytes], bool] = bool
    ) -> Any:
        """Call `function`, and hold its first request until `release`.

        Returns:
            The result of the call, or its exception.
        """
        self._ending = ending
        self.hold(matches, copies=sys.maxsize if ending is Ending.TIMED_OUT else 1)
        handler = signal.signal(signal.SIGINT, signal.default_int_handler)
        try:
            result = self.call(function)
        except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001 - the caller checks it
            result = error
        finally:
            signal.signal(signal.SIGINT, handler)
        if not self.held_count:
            raise AssertionError(f"the call has sent no matching request: {result!r}")
        self.hold(copies=0)
        self._disconnect()  # Later calls would otherwise wait behind the held request.
        self.call(lambda: asyncio.sleep(0.05))  # An asyncio client notices that only in its loop.
        return result

    def close(self) -> None:
        """Close the event loop and the relay."""
        self._runner.close()
        super().close()

    def _deliver_late(self, data: bytes, client: socket.socket, node: socket.socket) -> None:
        self._held_clients.append(client)
        if self._ending is Ending.RETRIED:
            self._disconnect()
        elif self._ending is Ending.INTERRUPTED:
            _thread.interrupt_main()
        super()._deliver_late(data, client, node)

    def _disconnect(self) -> None:
        while self._held_clients:
            with suppress(OSError):  # The client has reset the connection already.
                self._held_clients.pop().shutdown(socket.SHUT_WR)
