"""Eviction of stored values, which keeps a node's main memory within `--store_bytes`.

An eviction is an ordinary delete. It therefore invalidates the key's cached copies, reaches the
key's backup, and keeps the key's version, so that no reader can see the value again afterward.

Only a key's home knows when the key was last read, so a node prefers to evict its own keys. That
also frees space on the nodes that hold their backups.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from mesi_cache.core.machine import Machine
from mesi_cache.core.step import Response, WriteResult
from mesi_cache.metrics import Metrics
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.usage import StoreUsage

MAX_CANDIDATES = 1_000  # Keys that one round examines.
HEADROOM = 0.02  # The share of the limit to free in addition, so that rounds are not tiny.
RETRY_S = 0.25  # The pause after a round that could not delete anything.

DeleteMany = Callable[[Sequence[str]], Awaitable[Sequence[Response]]]


class Evictor:
    """The background task that deletes the least recently used values."""

    def __init__(
        self, machine: Machine, memory: MainMemory, metrics: Metrics, delete_many: DeleteMany
    ) -> None:
        self._machine = machine
        self._memory = memory
        self._metrics = metrics
        self._delete_many = delete_many

    async def run(self, usage: StoreUsage) -> None:
        """Evict values whenever `usage` exceeds its limit, until canceled."""
        while True:
            await self._memory.wait_until_over_limit()
            victims = self._choose_victims(usage)
            responses = await self._delete_many(victims)
            deleted = [
                key
                for key, response in zip(victims, responses, strict=True)
                if isinstance(response, WriteResult) and response.outcome.status == "done"
            ]
            self._metrics.store_evictions += len(deleted)
            for key in victims:
                usage.touch(key)  # A key whose home is down must not block the others.
            await asyncio.sleep(0 if deleted else RETRY_S)

    def _choose_victims(self, usage: StoreUsage) -> list[str]:
        """Return keys whose deletion brings the stored data back under the limit."""
        machine, needed_bytes = self._machine, usage.excess_bytes + HEADROOM * usage.limit_bytes
        victims: list[str] = []
        cached: list[tuple[str, int]] = []  # In use, although this home sees none of their hits.
        backups: list[tuple[str, int]] = []
        for key, size in usage.least_recently_used(MAX_CANDIDATES):
            if size > usage.limit_bytes:
                return [key]
            if machine.placement.home(key) != machine.settings.me:
                backups.append((key, size))
            elif key in machine.directory.entries:
                cached.append((key, size))
            else:
                victims.append(key)
                needed_bytes -= size
                if needed_bytes <= 0:
                    break
        if not victims:
            for key, size in cached or backups:
                victims.append(key)
                needed_bytes -= size
                if needed_bytes <= 0:
                    break
        for key, _ in (*backups, *cached):
            usage.touch(key)  # Let the next round examine other keys.
        return victims
