"""Futures that complete when this node's copy of a key changes state."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from mesi_cache.core.step import Transition


class LineWatchers:
    """The waiting futures of each key."""

    def __init__(self) -> None:
        self._by_key: dict[str, list[asyncio.Future[None]]] = {}

    def add(self, key: str) -> asyncio.Future[None]:
        """Return a future for the next transition of `key`. Canceling it removes it."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._by_key.setdefault(key, []).append(future)
        future.add_done_callback(lambda _: self._remove(key, future))
        return future

    def _remove(self, key: str, future: asyncio.Future[None]) -> None:
        watchers = self._by_key.get(key)
        if watchers is not None and future in watchers:
            watchers.remove(future)
            if not watchers:
                del self._by_key[key]

    def wake(self, transitions: Sequence[Transition]) -> None:
        """Complete the futures of the keys in `transitions`."""
        if self._by_key:
            for transition in transitions:
                for watcher in self._by_key.pop(transition.key, ()):
                    if not watcher.done():
                        watcher.set_result(None)
