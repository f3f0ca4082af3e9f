"""Sharing of one slow read among the requests that need the same value."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial

RETENTION_S = 5.0


class SharedReads:
    """The running reads of immutable values, and the result of the latest one.

    A client repeats a request whose response is late. If each repetition assembled a large value
    again, the node would become slower still, and no attempt would finish in time. A read therefore
    continues after its client has disconnected, and its result is kept for a few seconds.
    """

    def __init__(self) -> None:
        self._running: dict[bytes, asyncio.Task[bytes]] = {}
        self._latest: dict[bytes, bytes] = {}  # At most one entry.

    async def read(self, name: bytes, load: Callable[[], Coroutine[None, None, bytes]]) -> bytes:
        """Return the value that `name` identifies. Call `load` unless it is already running."""
        if name in self._latest:
            return self._latest[name]
        task = self._running.get(name)
        if task is None:
            task = self._running[name] = asyncio.create_task(load(), name="shared read")
            task.add_done_callback(partial(self._on_done, name))
        return await asyncio.shield(task)

    def _on_done(self, name: bytes, task: asyncio.Task[bytes]) -> None:
        del self._running[name]
        if not task.cancelled() and task.exception() is None:
            self._latest.clear()
            self._latest[name] = task.result()
            task.get_loop().call_later(RETENTION_S, self._latest.pop, name, None)
