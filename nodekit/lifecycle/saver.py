"""The background task that keeps a directory's record on disk."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from ..system.polling import next_poll_s
from ..system.tasks import start_restarting, wait_for_event
from ..system.threads import run_in_thread
from .record import RECORD_FILE, Record, write_record

log = logging.getLogger(__name__)

SAVE_INTERVAL_S = 1.0
# A hung disk must not hold up a shutdown.
STOP_TIMEOUT_S = 0.5


class Saver:
    """A task that writes the record once per second, and immediately on request.

    Args:
        directory: The data directory, which the caller has locked.
        current: Returns the record to write, or None while the directory must not change.
        has_moved: Returns whether the path no longer leads to the locked directory.
        on_saved: Receives each record that is durable.

    Attributes:
        has_tried: Set after the first attempt to write.
    """

    def __init__(
        self,
        directory: Path,
        current: Callable[[], Record | None],
        has_moved: Callable[[], bool],
        on_saved: Callable[[Record], None],
    ) -> None:
        self.has_tried = asyncio.Event()
        self._directory = directory
        self._current = current
        self._has_moved = has_moved
        self._on_saved = on_saved
        self._is_due = asyncio.Event()
        self._is_stopping = self._has_failed = False
        self._task = start_restarting("directory record", self._run)

    def save_soon(self) -> None:
        """Write the record without waiting for the interval to end."""
        self._is_due.set()

    async def stop(self) -> None:
        """Write the record one last time."""
        self._is_stopping = True
        self._is_due.set()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._task, STOP_TIMEOUT_S)

    async def _run(self) -> None:
        while not self._is_stopping:
            self._is_due.clear()
            try:
                await self._save()
            finally:
                self.has_tried.set()
            await wait_for_event(self._is_due, next_poll_s(SAVE_INTERVAL_S))
        await self._save()

    async def _save(self) -> None:
        if (record := self._current()) is None:
            return
        try:
            is_saved = await run_in_thread(self._write, record)
        except OSError as error:  # The next interval tries again.
            if not self._has_failed:
                path = self._directory / RECORD_FILE
                log.warning("cannot write %s: %s", path, error.strerror or error)
            self._has_failed = True
            return
        self._has_failed = False
        if is_saved:
            self._on_saved(record)

    def _write(self, record: Record) -> bool:
        if self._has_moved():
            return False
        write_record(self._directory, record)
        return True
