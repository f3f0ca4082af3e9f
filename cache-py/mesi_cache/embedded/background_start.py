"""The start of an embedded member, which must not block its program while it waits for a repair."""

import asyncio
import logging
from collections.abc import Callable

from mesi_cache.api.member import Member
from mesi_cache.config import ConfigError
from mesi_cache.vendor.nodekit.system.tasks import halting

log = logging.getLogger(__name__)


class HostedMember(Member):
    """A member in another program's process, which waits for a repair in a background task."""

    # That task and the event that ends it. None unless the directory was damaged at the start.
    _waiting: tuple[asyncio.Task[None], asyncio.Event] | None = None

    async def launch(self, on_repaired: Callable[[], None] = lambda: None) -> None:
        """Start the member. If it has to wait, return now and call `on_repaired` once it serves."""
        stop_event = asyncio.Event()
        if self.resources.memory is not None:
            await self.start(stop_event)
        else:
            tasks = halting(f"starting {self.url}", lambda _: self._on_halt())
            self._waiting = tasks.spawn(self._wait(stop_event, on_repaired)), stop_event

    async def _wait(self, stop_event: asyncio.Event, on_repaired: Callable[[], None]) -> None:
        try:
            await self.start(stop_event)
        except ConfigError as e:  # No caller is left to receive the error.
            log.error("cannot start %s: %s", self.url, e)
            self._on_halt()
        else:
            if not stop_event.is_set():
                on_repaired()

    async def stop(self, linger_s: float = 0.0) -> None:
        """End any wait first. Canceling its task could leave a thread that opens the files."""
        if self._waiting is not None:
            task, stop_event = self._waiting
            stop_event.set()
            await asyncio.wait((task,))
        await super().stop(linger_s)
