"""Helpers for administrative requests, which query other members and scan many lines."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from typing import Generic, TypeVar

ROWS_A_TURN = 1_000

T = TypeVar("T")


class Replies(Generic[T]):
    """Futures for the replies to requests sent to other members, indexed by request ID."""

    def __init__(self) -> None:
        self._waiting: dict[int, asyncio.Future[T]] = {}
        self._numbers = count(1)

    @contextmanager
    def expect(self) -> Iterator[tuple[int, asyncio.Future[T]]]:
        """Yield a new request ID and a future for its reply, which may never arrive."""
        number = next(self._numbers)
        self._waiting[number] = asyncio.get_running_loop().create_future()
        try:
            yield number, self._waiting[number]
        finally:
            del self._waiting[number]

    def arrived(self, number: int, answer: T) -> None:
        """Deliver `reply` if its request is still waiting."""
        future = self._waiting.get(number)
        if future is not None and not future.done():
            future.set_result(answer)


async def in_turns(rows: Sequence[T]) -> AsyncIterator[Sequence[T]]:
    """Yield `rows` in chunks, and let the event loop serve clients in between."""
    for start in range(0, len(rows), ROWS_A_TURN):
        if start:
            await asyncio.sleep(0)
        yield rows[start : start + ROWS_A_TURN]
