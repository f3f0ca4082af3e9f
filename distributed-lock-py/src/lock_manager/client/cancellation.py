"""The cancellation of an `async with` block whose lock was lost.

A block in an asynchronous generator has no fixed task. While the generator is suspended, the task
that started it may be doing unrelated work, and another task may resume it later. The client
therefore cancels the task that is running the block's code, and waits if there is none.
"""

from __future__ import annotations

import asyncio
import gc
import logging
from collections.abc import Coroutine, Generator, Iterator
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType
from typing import Any

from lock_manager.client.callers import Caller
from lock_manager.client.session import Claim

MIN_SEARCH_INTERVAL_S = 0.02
MAX_SEARCH_INTERVAL_S = 1.0
SEARCH_BACKOFF = 1.02  # The generator may never be resumed, and each search visits all tasks.

log = logging.getLogger(__name__)


class BlockCanceler:
    """An object that cancels a block once its lock is lost, until `stop` is called.

    Attributes:
        canceled_task: The task that was canceled, if any.
    """

    def __init__(self, caller: Caller, claim: Claim) -> None:
        self.canceled_task: asyncio.Task[Any] | None = None
        self._caller = caller
        self._claim = claim
        self._first_task = asyncio.current_task()
        self._other_cancel_count = self._first_task.cancelling() if self._first_task else 0
        self._interval_s = MIN_SEARCH_INTERVAL_S
        self._is_stopped = False
        claim.lost.add_done_callback(self._cancel)

    def stop(self) -> bool:
        """End the block. Return whether its task was canceled for no other reason than the loss."""
        self._is_stopped = True
        self._claim.lost.remove_done_callback(self._cancel)
        task = self.canceled_task
        return task is not None and task.uncancel() <= self._other_cancel_count

    def _cancel(self, _: object = None) -> None:
        if self._is_stopped:
            return
        task = self._first_task
        if self._caller.can_be_abandoned:
            task = next(filter(self._runs_block, asyncio.all_tasks()), None)
            if task is None:
                if len(self._claim.holds) == 1:  # The block may never get to end its claim.
                    self._claim.session.end(self._claim)
                asyncio.get_running_loop().call_later(self._interval_s, self._cancel)
                self._interval_s = min(self._interval_s * SEARCH_BACKOFF, MAX_SEARCH_INTERVAL_S)
                return
            # A loop body that is canceled outside `aclosing` never sees `LeaseLost`.
            log.warning("lost %s, canceling %s", ", ".join(self._claim.spec.names), task.get_name())
        if task is not None:
            if task is not self._first_task:
                self._other_cancel_count = 0
            self.canceled_task = task
            task.cancel()

    def _runs_block(self, task: asyncio.Task[Any]) -> bool:
        return any(map(self._caller.is_stream, _active_frames(task.get_coro())))


def _active_frames(awaitable: object) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine, and of all that it awaits or iterates over."""
    if isinstance(awaitable, CoroutineType):
        frame, awaited = awaitable.cr_frame, awaitable.cr_await
    elif isinstance(awaitable, AsyncGeneratorType):
        frame, awaited = awaitable.ag_frame, awaitable.ag_await
    elif isinstance(awaitable, GeneratorType):
        frame, awaited = awaitable.gi_frame, awaitable.gi_yieldfrom
    elif isinstance(awaitable, Coroutine | Generator):
        # A built-in wrapper, such as the result of `anext`, has no attribute for its target.
        referents = gc.get_referents(awaitable)
        targets = (item for item in referents if isinstance(item, AsyncGeneratorType | Coroutine))
        frame, awaited = None, next(targets, None)
    else:
        return
    if frame is not None:
        yield frame
        for generator in _iterated_generators(awaitable, frame):
            yield from _active_frames(generator)
    yield from _active_frames(awaited)


def _iterated_generators(coroutine: object, frame: FrameType) -> list[object]:
    """Return the generators of the `async for` loops that a suspended coroutine is inside.

    A loop keeps its generator on the value stack. The coroutine therefore refers to that generator
    once more than its variables do.
    """
    generators: list[object] = [
        item for item in gc.get_referents(coroutine) if isinstance(item, AsyncGeneratorType)
    ]
    if not generators:
        return []
    variables, code = frame.f_locals, frame.f_code
    values = [variables.get(name) for name in code.co_varnames if name not in code.co_cellvars]
    return [
        generator
        for generator in generators
        if generators.count(generator) > sum(value is generator for value in values)
    ]
