"""The cancellation of an `async with` block whose lock was lost."""

from lock_manager.client.ownership import Caller
from lock_manager.client.session import Claim


class BlockCanceler:
    """An object that cancels the task that has entered a block, once the block's lock is lost.

    Attributes:
        task: That task.
    """

    def __init__(self, claim: Claim, caller: Caller) -> None:
        self.task = task = caller.task
        self._claim = claim
        self._other_cancel_count = task.cancelling() if task else 0
        self._has_canceled = self._is_stopped = False
        # A named owner can reenter a claim from another event loop than that of the claim.
        self._loop = claim.session.caller_loop(task)
        claim.observers[self._on_change] = None

    def stop(self) -> bool:
        """End the block. Return whether its task was canceled for no other reason than the loss."""
        self._is_stopped = True
        self._claim.observers.pop(self._on_change, None)
        task = self.task if self._has_canceled else None
        return task is not None and task.uncancel() <= self._other_cancel_count

    def _on_change(self) -> None:
        if self._claim.is_lost:
            self._loop.call_soon(self._cancel)

    def _cancel(self) -> None:
        if self._is_stopped or self._has_canceled:
            return
        self._has_canceled = self.task is not None and self.task.cancel()
        # A block in a generator can outlive its task, and may then never get to end its claim.
        if not self._has_canceled and len(self._claim.holds) == 1:
            self._claim.session.abandon(self._claim)
