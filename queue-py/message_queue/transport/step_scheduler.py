"""Deferral of output until the end of the current step.

A step is the processing of one incoming frame, or of one batch that has become durable. Output for
clients and peers is buffered during the step, so that each recipient gets a single frame.

The buffers are flushed as soon as the step ends, instead of in the next event loop iteration. On a
busy loop, that iteration would cost little. In an idle cluster, however, a single message passes
through four processes, and an extra iteration in each of them adds directly to its latency.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from itertools import batched

CHUNK_SIZE = 100


class StepScheduler:
    """A list of callbacks to run when the current step ends.

    Callbacks that are added outside a step run in the next event loop iteration.
    """

    def __init__(self) -> None:
        self.sender: object = None
        """The stream whose operations are being started, or None for any other operation."""
        self._callbacks: list[Callable[[], None]] = []
        self._in_step = False

    def at_end(self, callback: Callable[[], None]) -> None:
        """Run `callback` once, when the current step ends."""
        if not self._in_step and not self._callbacks:
            asyncio.get_running_loop().call_soon(self.end)
        self._callbacks.append(callback)

    def step[*Ts](self, function: Callable[[*Ts], None], *args: *Ts) -> None:
        """Call `function` as a step, then run all pending callbacks, even if it raises."""
        if self._in_step:
            function(*args)
            return
        self._in_step = True
        try:
            function(*args)
        finally:
            self._in_step = False
            if self._callbacks:
                self.end()

    def end(self) -> None:
        """Run the pending callbacks now."""
        while self._callbacks:
            callbacks, self._callbacks = self._callbacks, []
            for callback in callbacks:
                callback()


async def iter_chunks[T](items: Iterable[T]) -> AsyncIterator[tuple[T, ...]]:
    """Yield `items` in chunks, one per event loop iteration, so that other tasks can run."""
    for chunk in batched(items, CHUNK_SIZE, strict=False):
        yield chunk
        await asyncio.sleep(0)
