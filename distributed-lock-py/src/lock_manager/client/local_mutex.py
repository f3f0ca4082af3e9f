"""Whose turn it is within one client: to the cluster its tasks are one, so it cannot keep them
apart."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from weakref import WeakValueDictionary


class Turn:
    """The right to some names, until its end."""

    def __init__(self) -> None:
        self.locks: list[asyncio.Lock] = []

    def end(self) -> None:
        """Whoever came next has them."""
        while self.locks:
            self.locks.pop().release()


class Turns:
    """One queue a name: first come, first served."""

    def __init__(self) -> None:
        # Each lives for as long as somebody has it or waits for it, and no moment less.
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def are_free(self, names: Sequence[str]) -> bool:
        return not any(name in self._locks for name in names)

    async def take(self, names: Sequence[str], within_s: float) -> Turn:
        """Have all of these names (in sorted order, as everybody). Raises TimeoutError if that
        takes longer; 0: does not wait."""
        until_s = asyncio.get_running_loop().time() + within_s
        turn = Turn()
        try:
            for name in names:
                lock = self._locks.get(name)
                if lock is None:
                    lock = self._locks[name] = asyncio.Lock()
                    await lock.acquire()  # at once
                else:
                    async with asyncio.timeout_at(until_s):
                        await lock.acquire()
                turn.locks.append(lock)
        except BaseException:
            turn.end()
            raise
        return turn
