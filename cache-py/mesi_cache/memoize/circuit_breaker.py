"""What an outage of the cache costs the memoized functions: one short wait.

While a home does not answer, its keys are not asked for: the circuit is open, and whoever calls
goes straight to the function. One task asks on behalf of all of them and closes the circuit when
there is an answer. A key that fails while its home is well has a circuit of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Protocol, TypeVar

from mesi_cache.core.records import Operation, Outcome
from mesi_cache.core.step import Found, Unavailable
from mesi_cache.errors import CacheUnavailable, NotRunning

PATIENCE_S = 0.5
ASK_AGAIN_S = 0.5

T = TypeVar("T")


class Cache(Protocol):
    """What this needs of CacheNode."""

    async def read(self, key: str) -> Found | None:
        """The value as JSON text with its version; raises CacheUnavailable."""

    async def change(self, key: str, operation: Operation) -> Outcome:
        """Do `operation`; raises CacheUnavailable."""

    def home(self, key: str) -> str:
        """The member that keeps `key`."""


class CircuitBreaker:
    """A cache that says within PATIENCE_S that it is away, and from then on at once."""

    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        self._homes: set[str] = set()  # open circuits
        self._keys: dict[str, str] = {}  # open circuits of single keys, with their homes
        self._watches: dict[str, asyncio.Task[None]] = {}  # who asks, for each home

    async def read(self, key: str) -> Found | None:
        """As Cache.read."""
        return await self._ask(key, lambda: self._cache.read(key))

    async def change(self, key: str, operation: Operation) -> Outcome:
        """As Cache.change. It may still happen after an error that is not `definite`."""
        return await self._ask(key, lambda: self._cache.change(key, operation))

    async def _ask(self, key: str, ask: Callable[[], Awaitable[T]]) -> T:
        if self._keys and (key in self._keys or self._cache.home(key) in self._homes):
            raise CacheUnavailable(Unavailable(True, "Its home has not answered lately"), key)
        try:
            async with asyncio.timeout(PATIENCE_S):
                return await ask()
        except TimeoutError:
            self._open(key)
            raise CacheUnavailable(Unavailable(False, "Its home is slow to answer"), key) from None
        except CacheUnavailable as e:
            if not isinstance(e, NotRunning):  # a node that is not running has no outage
                self._open(key)
            raise

    def _open(self, key: str) -> None:
        home = self._cache.home(key)
        self._homes.add(home)
        self._keys[key] = home
        if home not in self._watches:
            watch = self._watches[home] = asyncio.ensure_future(self._watch(home))
            watch.add_done_callback(lambda _: self._forget(home))

    async def _watch(self, home: str) -> None:
        """Until everything there answers."""
        names = (f"memoize:is-it-back:{number}" for number in count())
        probe = next(name for name in names if self._cache.home(name) == home)
        while failed := [key for key, its in self._keys.items() if its == home]:
            if home not in self._homes:  # it is well, these keys alone are not
                answers = await asyncio.gather(*map(self._answers, failed))
                for key, answered in zip(failed, answers, strict=True):
                    if answered:
                        del self._keys[key]
                if not all(answers):
                    await asyncio.sleep(ASK_AGAIN_S)
            elif await self._answers(probe, PATIENCE_S):
                self._homes.discard(home)
            else:  # an outage: that was no fault of the keys
                while True:
                    if await self._answers(probe):
                        return
                    await asyncio.sleep(ASK_AGAIN_S)

    async def _answers(self, key: str, within_s: float | None = None) -> bool:
        try:
            async with asyncio.timeout(within_s):
                await self._cache.read(key)
        except TimeoutError:
            return False
        except CacheUnavailable as e:
            return isinstance(e, NotRunning)  # the node has been stopped
        return True

    def _forget(self, home: str) -> None:
        del self._watches[home]
        self._homes.discard(home)
        self._keys = {key: its for key, its in self._keys.items() if its != home}
