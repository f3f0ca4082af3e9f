"""The sizes of the values that a node stores, in the order in which they were last used.

A node keeps this index only if `--store_bytes` limits its stored data.

The disk use of a value depends on its size, so the node measures the disk instead of calculating
that use. Last uses have their own table and travel next to the copied rows, so the rows keep the
format of earlier releases.
"""

import asyncio
import heapq
from collections import OrderedDict
from collections.abc import Iterable
from itertools import islice

from mesi_cache.core.replication.disk_health import EvictionPolicy
from mesi_cache.storage.database.free_space import MARGIN, RESTART_MARGIN, DiskSpace
from mesi_cache.storage.store import (
    RESERVED_PREFIX,
    SCAN_CHUNK_SIZE,
    SizeChange,
    ValueInfo,
    bucket,
)

KEY_OVERHEAD_BYTES = 100  # Counted for each key, so that the limit also bounds the number of keys.
MAX_DISK_FACTOR = 5  # Bytes of disk for each counted one. A row has four copies of its key.
_OVERSIZED_US = -1  # Replaces the last use of a value that can never fit, so that it goes first.

type _Entry = tuple[int, int, int]  # The last use, the counted size and the expiry time.


class StoreUsage:
    """An index of stored sizes. Deleted keys and internal keys are not counted.

    Attributes:
        disk_limit_bytes: The total at which the disk is nearly full. Each measurement of the disk
            corrects this estimate, and it is infinite before the first.
        restart_disk_limit_bytes: The higher total that is allowed while a member restarts. Above
            it, the node hands over its keys if it can.
        disk_eviction: The decision whether the disk limits apply. `DiskMonitor` updates it.
        is_sorted: False if a key may be out of order because it was restored or copied.
    """

    def __init__(self, limit_bytes: int, sizes: Iterable[SizeChange]) -> None:
        self.limit_bytes = limit_bytes
        self.disk_limit_bytes = self.restart_disk_limit_bytes = float("inf")
        self.disk_eviction = EvictionPolicy()
        self.total_bytes = 0
        self.is_sorted = True
        self._entries: OrderedDict[str, _Entry] = OrderedDict()
        self._latest_use_us = 0
        # A heap of (expiry time, key). It includes values that have been replaced or deleted.
        self._expiries: list[tuple[int, str]] = []
        for key, value in sizes:
            self.update(key, value)

    @property
    def excess_bytes(self) -> float:
        """The amount by which the stored data exceeds a limit. Negative if there is space."""
        return self.excess_over(self.limit_bytes, self.disk_limit_bytes)

    def excess_over(self, limit_bytes: float, disk_limit_bytes: float) -> float:
        """Return the amount by which the stored data exceeds the given limits."""
        if self.disk_eviction.may_evict:
            limit_bytes = min(limit_bytes, disk_limit_bytes)
        return self.total_bytes - limit_bytes

    def record_space(self, space: DiskSpace) -> None:
        """Estimate the disk limits from a new measurement."""
        self.disk_limit_bytes = self._total_after(space.growth_bytes(MARGIN))
        self.restart_disk_limit_bytes = self._total_after(space.growth_bytes(RESTART_MARGIN))

    def _total_after(self, growth_bytes: float) -> float:
        # Choose the factor that evicts least, because the next measurement can correct it.
        return self.total_bytes + growth_bytes / (1 if growth_bytes > 0 else MAX_DISK_FACTOR)

    @property
    def is_limited_by_disk(self) -> bool:
        """Whether the stored data is within a tenth of a disk limit that is the lower one."""
        return self.disk_limit_bytes < min(self.limit_bytes, 1.1 * self.total_bytes)

    def __contains__(self, key: str) -> bool:
        return key in self._entries

    def update(self, key: str, value: ValueInfo | None) -> None:
        """Record a key's new value, or None if the key no longer has a value."""
        _, previous_size, _ = self._entries.pop(key, (0, 0, 0))
        self.total_bytes -= previous_size
        if value is None or key.startswith(RESERVED_PREFIX):
            return
        size = KEY_OVERHEAD_BYTES + len(key.encode()) + value.size
        self.total_bytes += size
        if size > self.limit_bytes:
            self._entries[key] = _OVERSIZED_US, size, value.expires_ms
            self._entries.move_to_end(key, last=False)
        else:
            # Values without a last use are the oldest. Order them by a hash, because the order of
            # their keys would make eviction delete one namespace after another.
            last_use_us = bucket(key) if value.last_use_us is None else value.last_use_us
            self._entries[key] = last_use_us, size, value.expires_ms
            self.is_sorted = self.is_sorted and last_use_us >= self._latest_use_us
            self._latest_use_us = max(self._latest_use_us, last_use_us)
        self.watch_expiry(key)

    def clear(self) -> None:
        """Forget all values."""
        self._entries.clear()
        self._expiries.clear()
        self.total_bytes = 0

    def touch(self, key: str, last_use_us: int) -> None:
        """Mark a stored key as the most recently used one."""
        previous_us, size, expires_ms = self._entries[key]
        if previous_us != _OVERSIZED_US:
            self._entries[key] = last_use_us, size, expires_ms
            self._entries.move_to_end(key)
            self._latest_use_us = max(self._latest_use_us, last_use_us)

    def defer(self, key: str) -> None:
        """Move `key` behind all other keys until the next `sort`, if it is stored."""
        if key in self._entries:
            self._entries.move_to_end(key)

    async def sort(self) -> None:
        """Order the keys by their last use, and let the event loop serve clients meanwhile."""
        self.is_sorted = True
        entries = self._entries
        # The methods of `dict` are much faster here, and the current order is irrelevant.
        keys, snapshot = list(dict.keys(entries)), list(dict.values(entries))
        runs = []
        for start in range(0, len(keys), SCAN_CHUNK_SIZE):
            end = start + SCAN_CHUNK_SIZE
            runs.append(sorted(zip(snapshot[start:end], keys[start:end], strict=True))[::-1])
            await asyncio.sleep(0)
        for index, (entry, key) in enumerate(heapq.merge(*runs, reverse=True)):
            if entries.get(key) is entry:  # A key that was used meanwhile stays at the end.
                entries.move_to_end(key, last=False)
            if not index % SCAN_CHUNK_SIZE:
                await asyncio.sleep(0)

    def least_recently_used(self, limit: int) -> list[tuple[str, int]]:
        """Return up to `limit` keys with their counted sizes, the least recently used first."""
        return [(key, size) for key, (_, size, _) in islice(self._entries.items(), limit)]

    def watch_expiry(self, key: str) -> None:
        """Make `pop_expired` return `key` once its value has expired."""
        entry = self._entries.get(key)
        if entry is None or not entry[2]:
            return
        heapq.heappush(self._expiries, (entry[2], key))
        if len(self._expiries) > 2 * len(self._entries) + SCAN_CHUNK_SIZE:
            self._expiries = [
                (expires_ms, name)
                for name, (_, _, expires_ms) in dict.items(self._entries)
                if expires_ms
            ]
            heapq.heapify(self._expiries)

    def pop_expired(self, cluster_ms: float, limit: int) -> list[str]:
        """Return up to `limit` keys whose values have expired, and stop watching their expiry."""
        keys: dict[str, None] = {}
        while self._expiries and self._expiries[0][0] <= cluster_ms and len(keys) < limit:
            expires_ms, key = heapq.heappop(self._expiries)
            if (entry := self._entries.get(key)) is not None and entry[2] == expires_ms:
                keys[key] = None
        return list(keys)
