"""Helpers for administrative requests, which query other members and scan many cached keys."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from typing import Generic, TypeVar

ROWS_PER_ITERATION = 1_000

T = TypeVar("T")


class PendingReplies(Generic[T]):
    """Futures for the replies to requests sent to other members, indexed by request ID."""

    def __init__(self) -> None:
        self._waiting: dict[int, asyncio.Future[T]] = {}
        self._request_ids = count(1)

    @contextmanager
    def expect(self) -> Iterator[tuple[int, asyncio.Future[T]]]:
        """Yield a new request ID and a future for its reply, which may never arrive."""
        request_id = next(self._request_ids)
        self._waiting[request_id] = asyncio.get_running_loop().create_future()
        try:
            yield request_id, self._waiting[request_id]
        finally:
            del self._waiting[request_id]

    def resolve(self, request_id: int, reply: T) -> None:
        """Deliver `reply` if its request is still waiting."""
        future = self._waiting.get(request_id)
        if future is not None and not future.done():
            future.set_result(reply)


async def in_chunks(rows: Sequence[T]) -> AsyncIterator[Sequence[T]]:
    """Yield `rows` in chunks, and let the event loop serve clients in between."""
    for start in range(0, len(rows), ROWS_PER_ITERATION):
        if start:
            await asyncio.sleep(0)
        yield rows[start : start + ROWS_PER_ITERATION]
