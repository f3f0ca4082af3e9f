"""Eviction of stored values, which keeps a node's main memory within `--store_bytes`.

An eviction is an ordinary delete. It therefore invalidates the key's cached copies, reaches the
key's backup, and keeps the key's version, so that no reader can see the value again afterward.

Only a key's home knows when the key was last read, so a node prefers to evict its own keys. That
also frees space on the nodes that hold their backups.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from mesi_cache.core.cache.slots import next_use
from mesi_cache.core.machine import Machine
from mesi_cache.core.step import Response, WriteResult
from mesi_cache.metrics import Metrics
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.usage import StoreUsage

MAX_CANDIDATES = 1_000  # Keys that one round examines.
HEADROOM = 0.02  # The share of the limit to free in addition, so that rounds are not tiny.
# The share of the excess that one round frees. Other homes evict at the same time, which deletes
# backups on this node. If each freed its whole excess, a burst of writes could empty the cluster.
ROUND_SHARE = 0.25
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
        self._round_start = 0  # The value of `next_use()` in the previous round.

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
        """Return the keys that the next round deletes."""
        machine = self._machine
        needed_bytes = usage.excess_bytes * ROUND_SHARE + HEADROOM * usage.limit_bytes
        candidates = dict(usage.least_recently_used(MAX_CANDIDATES))
        if oversized := [key for key, size in candidates.items() if size > usage.limit_bytes]:
            return oversized
        own_keys: list[str] = []
        backups: list[str] = []
        for key in candidates:
            is_own = machine.placement.home(key) == machine.settings.me
            (own_keys if is_own else backups).append(key)
        has_more_keys = len(candidates) == MAX_CANDIDATES
        if not has_more_keys:  # Spare the newest values, which no node has had time to cache.
            del own_keys[len(own_keys) // 2 + 1 :]

        # Hits on a cached copy do not reach the store, so `usage` lacks them.
        last_uses = {key: self._last_local_use(key) for key in own_keys}
        self._round_start = next_use()
        cached_keys = machine.directory.entries
        own_keys.sort(key=lambda key: (last_uses[key], key in cached_keys))
        victims: list[str] = []
        for key in own_keys or backups:
            victims.append(key)
            needed_bytes -= candidates[key]
            if needed_bytes <= 0:
                break

        in_use = [
            key for key in own_keys if last_uses[key] or (has_more_keys and key in cached_keys)
        ]
        for key in (*backups, *in_use):
            usage.touch(key)  # Let the next round examine other keys.
        return victims

    def _last_local_use(self, key: str) -> int:
        """Return when this node's copy of `key` was used, or 0 if not since the previous round."""
        line = self._machine.cache.lines.get(key)
        return line.last_used if line is not None and line.last_used > self._round_start else 0
