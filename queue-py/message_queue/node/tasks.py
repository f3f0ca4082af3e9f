"""The node's background tasks, and the halt that follows a fatal failure."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any

log = logging.getLogger("message_queue.node.node")  # JSON logs show this name.


class BackgroundTasks:
    """A set of tasks in which any failure halts the node."""

    def __init__(self) -> None:
        self.running: set[asyncio.Task[None]] = set()
        self.halted: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """Completed with the reason for the first fatal failure. The server then shuts down."""

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background. If it raises an exception, the node halts."""
        try:
            task = asyncio.create_task(coroutine)
        except RuntimeError:
            # The garbage collector runs the `finally` blocks of an abandoned event loop's tasks.
            coroutine.close()
            raise
        self.running.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self.running.discard(task)
        if not task.cancelled() and (failure := task.exception()) is not None:
            if not isinstance(failure, OSError):  # A traceback indicates a bug.
                log.error("a background task failed", exc_info=failure)
            self.halt(f"a background task failed: {failure}")

    def halt(self, reason: str) -> None:
        """Report a fatal failure. Only the first call has an effect."""
        if not self.halted.done():
            log.critical("halting: %s", reason, extra={"event": "halted"})
            self.halted.set_result(reason)

    def cancel_all(self) -> None:
        """Cancel the running tasks without waiting for them."""
        for task in self.running:
            task.cancel()
