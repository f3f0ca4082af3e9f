"""The start of an embedded member, which must not block its program while it waits for a repair."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from mesi_cache.config import ConfigError
from mesi_cache.node.member import Member

log = logging.getLogger(__name__)


class BackgroundStart:
    """A task that runs `Member.start`, and then calls `on_started` or `on_failure`."""

    def __init__(
        self, member: Member, on_started: Callable[[], None], on_failure: Callable[[], None]
    ) -> None:
        self._member = member
        self._stop_event = asyncio.Event()
        self._task = asyncio.create_task(self._run(on_started, on_failure))

    async def _run(self, on_started: Callable[[], None], on_failure: Callable[[], None]) -> None:
        try:
            await self._member.start(self._stop_event)
        except Exception as e:  # No caller is left to receive the error.
            log.error(
                "cannot start %s: %s", self._member.url, e, exc_info=not isinstance(e, ConfigError)
            )
            on_failure()
        else:
            if not self._stop_event.is_set():
                on_started()

    async def stop(self) -> None:
        """End the wait. Canceling the task instead could leave a thread that opens the files."""
        self._stop_event.set()
        await self._task
