"""The cancellation of an `async with` block whose lock was lost.

A block in an asynchronous generator has no fixed task. While the generator is suspended, the task
that started it may be doing unrelated work, and another task may resume it later. The client
therefore cancels the task that is running the block's code, and waits if there is none. With
`owner=`, it always cancels the task that entered the block.
"""

import asyncio
import logging
from typing import Any

from lock_manager.client.ownership import Hold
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

    def __init__(self, hold: Hold[Claim, Any]) -> None:
        self.canceled_task: asyncio.Task[Any] | None = None
        self._owner = hold.owner
        self._claim = claim = hold.claim
        self._first_task = hold.owner.task
        self._other_cancel_count = self._first_task.cancelling() if self._first_task else 0
        self._interval_s = MIN_SEARCH_INTERVAL_S
        self._is_stopped = False
        # A named owner can reenter a claim from another event loop than that of the claim.
        self._loop = claim.session.caller_loop(self._first_task)
        claim.observers[self._on_change] = None

    def stop(self) -> bool:
        """End the block. Return whether its task was canceled for no other reason than the loss."""
        self._is_stopped = True
        self._claim.observers.pop(self._on_change, None)
        task = self.canceled_task
        return task is not None and task.uncancel() <= self._other_cancel_count

    def _on_change(self) -> None:
        if self._claim.is_lost:
            self._loop.call_soon(self._cancel)

    def _cancel(self) -> None:
        if self._is_stopped or self.canceled_task is not None:
            return
        task = self._first_task
        if self._owner.is_in_generator:
            task = self._owner.find_task(task)
            if task is None:
                if len(self._claim.holds) == 1:  # The block may never get to end its claim.
                    self._claim.session.abandon(self._claim)
                asyncio.get_running_loop().call_later(self._interval_s, self._cancel)
                self._interval_s = min(self._interval_s * SEARCH_BACKOFF, MAX_SEARCH_INTERVAL_S)
                return
            # A loop body that is canceled outside `aclosing` never sees `LeaseLost`.
            log.warning("lost %s, canceling %s", self._claim.description, task.get_name())
        if task is not None:
            if task is not self._first_task:
                self._other_cancel_count = 0
            self.canceled_task = task
            task.cancel()
