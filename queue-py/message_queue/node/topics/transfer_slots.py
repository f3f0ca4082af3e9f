"""Limits on the transfers from topics that are in flight at the same time.

A topic can have a thousand subscribers. Sending to all of them at once would block the event loop
and overflow the peer connections for so long that the node loses its leader leases.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from typing import Final

from message_queue.core.placement.ring import partition_of

LARGE_TRANSFER_BYTES: Final = 64 << 10
MAX_LARGE_TRANSFERS: Final = 4
LARGE_SLOT_S: Final = 0.25
"""A large transfer gives up its slot after this time, because its queue may be unreachable."""


class TransferSlots:
    """The limits for the topics of one partition."""

    def __init__(self) -> None:
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._large_slots = asyncio.Semaphore(MAX_LARGE_TRANSFERS)

    def for_queue(self, queue: str) -> asyncio.Lock:
        """Return the lock that a transfer to `queue` must hold.

        Each partition has its own lock, so an unavailable partition delays only its own queues.
        """
        return self._locks[partition_of(queue)]

    @asynccontextmanager
    async def for_size(self, size: int) -> AsyncIterator[None]:
        """Wait until a transfer of `size` bytes may start."""
        if size <= LARGE_TRANSFER_BYTES:
            yield
            return
        await self._large_slots.acquire()
        with ExitStack() as slot:  # The stack releases the slot once, even if it is closed twice.
            slot.callback(self._large_slots.release)
            timer = asyncio.get_running_loop().call_later(LARGE_SLOT_S, slot.close)
            slot.callback(timer.cancel)
            yield
