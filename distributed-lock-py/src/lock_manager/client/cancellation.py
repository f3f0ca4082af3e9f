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

from lock_manager.client.callers import Caller, CallStack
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
        stack = CallStack(None, task)
        stack.frames = {id(frame): frame for frame in _awaiting_frames(task.get_coro()) if frame}
        return self._caller.encloses(stack)


def _awaiting_frames(awaitable: object) -> Iterator[FrameType | None]:
    """Yield the frames of a suspended coroutine, and of everything that it awaits."""
    while True:
        if isinstance(awaitable, CoroutineType):
            yield awaitable.cr_frame
            awaitable = awaitable.cr_await
        elif isinstance(awaitable, AsyncGeneratorType):
            yield awaitable.ag_frame
            awaitable = awaitable.ag_await
        elif isinstance(awaitable, GeneratorType):
            yield awaitable.gi_frame
            awaitable = awaitable.gi_yieldfrom
        elif isinstance(awaitable, Coroutine | Generator):
            # A built-in wrapper, such as the result of `anext`, has no attribute for its target.
            referents = gc.get_referents(awaitable)
            targets = (
                item for item in referents if isinstance(item, AsyncGeneratorType | Coroutine)
            )
            awaitable = next(targets, None)
        else:
            return
