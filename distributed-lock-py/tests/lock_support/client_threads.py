"""The background thread of `LockClient` as a simulated process."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from lock_manager.client import leases, lock_client, protocol
from testkit.sim.streams import StreamLoop
from testkit.sim.virtual_loop import Process, current_process

THREADS: dict[Process, list[Process]] = {}


class SimulatedThread:
    """A replacement for the client's background thread.

    It runs as a separate simulated process, so it continues while the application is blocked.
    `THREADS` maps each application to its threads.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        application = current_process()
        assert isinstance(self._loop, StreamLoop)
        self._process = self._loop.process(
            f"{application.name if application else 'test'}'s thread"
        )
        if application is not None:
            THREADS.setdefault(application, []).append(self._process)

    @staticmethod
    def now() -> float:
        return asyncio.get_running_loop().time()

    def call_soon(self, function: Callable[..., object], *args: Any) -> None:
        self._loop.call_soon(function, *args, context=self._process.context)

    def stop(self) -> None:
        self._loop.call_soon(self._process.kill)

    def join(self) -> None:
        pass


class RecordingLease(leases.Lease):
    """A lease that records when it was marked as lost."""

    lost_s = float("inf")

    def mark_lost(self) -> None:
        self.lost_s = min(self.lost_s, asyncio.get_running_loop().time())
        super().mark_lost()


@contextmanager
def simulated_threads() -> Iterator[None]:
    """Make every `LockClient` opened in this context use a `SimulatedThread`."""
    with (
        mock.patch.object(lock_client, "ClientThread", SimulatedThread),
        mock.patch.object(protocol, "Lease", RecordingLease),
    ):
        yield
