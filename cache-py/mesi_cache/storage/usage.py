"""The sizes of the values that a node stores, in the order in which they were last used.

A node keeps this index only if `--store_bytes` limits its stored data.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from itertools import islice

from mesi_cache.storage.store import RESERVED_PREFIX, SizeChange

KEY_OVERHEAD_BYTES = 100  # Counted for each key, so that the limit also bounds the number of keys.


class StoreUsage:
    """An index of stored sizes. Deleted keys and internal keys are not counted."""

    def __init__(self, limit_bytes: int, sizes: Iterable[SizeChange]) -> None:
        self.limit_bytes = limit_bytes
        self.total_bytes = 0
        self._sizes: OrderedDict[str, int] = OrderedDict()
        for key, value_bytes in sizes:
            self.update(key, value_bytes)

    @property
    def excess_bytes(self) -> int:
        """The amount by which the stored data exceeds the limit. Negative if there is space."""
        return self.total_bytes - self.limit_bytes

    def update(self, key: str, value_bytes: int | None) -> None:
        """Record the size of a key's new value, or None if the key no longer has a value."""
        self.total_bytes -= self._sizes.pop(key, 0)
        if value_bytes is None or key.startswith(RESERVED_PREFIX):
            return
        size = self._sizes[key] = KEY_OVERHEAD_BYTES + len(key.encode()) + value_bytes
        self.total_bytes += size
        if size > self.limit_bytes:  # It can never fit, so evict it before any other value.
            self._sizes.move_to_end(key, last=False)

    def touch(self, key: str) -> None:
        """Mark `key` as the most recently used key, if it is stored."""
        if key in self._sizes:
            self._sizes.move_to_end(key)

    def least_recently_used(self, limit: int) -> list[tuple[str, int]]:
        """Return up to `limit` keys with their counted sizes, the least recently used first."""
        return list(islice(self._sizes.items(), limit))
