"""A group of background tasks whose failure stops the node."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from collections.abc import Callable, Coroutine
from typing import Any

log = logging.getLogger(__name__)


class BackgroundTasks:
    """The tasks of one activity. If one raises, the error is logged and `halt` is called."""

    def __init__(self, activity: str, halt: Callable[[], None]) -> None:
        self._activity = activity
        self._halt = halt
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_stopped = False

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `coroutine` in a new task. After `stop`, the task is canceled before it starts."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        if self._is_stopped:
            task.cancel()
        return task

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            # A traceback indicates a bug, which a failing disk is not.
            is_io_error = isinstance(error, OSError | sqlite3.OperationalError)
            log.error(
                "%s failed: %s", self._activity, error, exc_info=None if is_io_error else error
            )
            self._halt()

    async def stop(self) -> None:
        """Cancel all tasks and wait for them."""
        self._is_stopped = True
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
