"""The serial processing of the pages in which partitions are copied between nodes."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

PUTS_PER_TAKEOVER_TURN: Final = 100
"""A received page yields to the takeovers once for each such number of puts.

They then get most of the time, while the small page that an election needs hardly waits.
"""


class PageTurns:
    """A queue that reads or stores one page at a time.

    A node that copies every partition has a page of each in flight. Processing them together would
    block clients, elections and heartbeats. A request that has waited too long is repeated. The
    repetition replaces the waiting page, so the work cannot pile up.
    """

    def __init__(self, spawn: Callable[[Coroutine[Any, Any, None]], object]) -> None:
        self._spawn = spawn
        self._turn = asyncio.Lock()
        self._waiting: dict[tuple[int, int], Callable[[], Awaitable[None]]] = {}
        """The latest page of each (peer, partition) whose turn has not come."""

    def add(self, peer: int, partition: int, process: Callable[[], Awaitable[None]]) -> None:
        """Schedule the processing of a page."""
        if (peer, partition) not in self._waiting:
            self._spawn(self._take_turn(peer, partition))
        self._waiting[peer, partition] = process

    async def _take_turn(self, peer: int, partition: int) -> None:
        async with self._turn:
            await self._waiting.pop((peer, partition))()
