"""The reading of pages of puts for peers that are copying a partition."""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Final

from message_queue.core.messages import Copy
from message_queue.core.replication import ReadRequest
from message_queue.core.sequence_sets import Spans
from message_queue.node.pacing.page_turns import PageTurns
from message_queue.node.partition.body_reader import Spawn
from message_queue.storage.store import Store

log = logging.getLogger(__name__)

READ_BATCH_SIZE: Final = 64
"""The number of puts in one read. A page can exceed its size limit by one such batch."""
MAX_PAGE_PUTS: Final = 2_048
"""The peer stores a page without yielding, and its cost grows with the number of puts."""


class PeerReader:
    """The reader of all pages that this node's peers request.

    Args:
        store: The store that holds the puts.
        spawn: Runs a coroutine in the background.
        on_read: Receives a request, its puts in LSN order, and its unreadable records.
    """

    def __init__(
        self,
        store: Store,
        spawn: Spawn,
        on_read: Callable[[ReadRequest, tuple[Copy, ...], Spans], None],
    ) -> None:
        self._store = store
        self._on_read = on_read
        self._turns = PageTurns(spawn)

    def add(self, request: ReadRequest) -> None:
        """Schedule a read."""
        self._turns.add(request.to, request.partition, partial(self._serve, request))

    async def _serve(self, request: ReadRequest) -> None:
        try:
            await self._read_page(request)
        except OSError as error:  # The peer will repeat its request.
            log.error("cannot read the log: %s", error)

    async def _read_page(self, request: ReadRequest) -> None:
        """Read about `request.max_bytes` of the first puts that a peer has requested."""
        copies: list[Copy] = []
        unreadable: list[tuple[int, int, int]] = []
        size = 0
        # Single produces leave a span for each record, so a batch must extend across spans.
        unread = (
            (epoch, seq) for epoch, first, last in request.wanted for seq in range(first, last + 1)
        )
        while (
            size < request.max_bytes
            and len(copies) < MAX_PAGE_PUTS
            and (lsns := list(islice(unread, READ_BATCH_SIZE)))
        ):
            bodies, damaged = await self._store.read(request.partition, lsns)
            copies += [Copy(*body) for body in bodies]
            unreadable += [(epoch, seq, seq) for epoch, seq in damaged]
            size += sum(len(meta) + len(body) for _, _, meta, body in bodies)
            await asyncio.sleep(0)  # Reading cached or removed puts does not yield by itself.
        copies.sort(key=lambda copy: (copy.epoch, copy.seq))
        self._on_read(request, tuple(copies), tuple(sorted(unreadable)))
