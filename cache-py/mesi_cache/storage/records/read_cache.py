"""A bounded in-memory cache of records that were recently read from or saved to the store.

Reading SQLite requires a worker thread, and the two context switches account for most of the cost
of a miss. This cache is correct only if nothing else writes to the store. It is therefore disabled
for Redis and HTTP origins, which other applications may modify.
"""

from collections import OrderedDict

from mesi_cache.core.records import Record

OVERHEAD_BYTES = 300  # Approximate CPython overhead of one key and record.


class ReadCache:
    """An LRU cache of up to `max_bytes` of records. A limit of 0 disables it."""

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self._records: OrderedDict[str, Record] = OrderedDict()
        self.size_bytes = 0

    def clear(self) -> None:
        """Discard all records, because the store has changed in bulk."""
        self._records, self.size_bytes = OrderedDict(), 0

    def get(self, key: str) -> Record | None:
        """Return the cached record of `key`, or None if the store must be read."""
        record = self._records.get(key)
        if record is not None:
            self._records.move_to_end(key)
        return record

    def put(self, key: str, record: Record) -> None:
        """Replace the cached record of `key` with the one that the store has now."""
        previous = self._records.pop(key, None)
        if previous is not None:
            self.size_bytes -= _size(key, previous)
        size = _size(key, record)
        if size > self.max_bytes // 16:
            return  # Caching it would evict too many other records.
        self._records[key] = record
        self.size_bytes += size
        while self.size_bytes > self.max_bytes:
            oldest_key, evicted = self._records.popitem(last=False)
            self.size_bytes -= _size(oldest_key, evicted)


def _size(key: str, record: Record) -> int:
    return OVERHEAD_BYTES + len(key) + len(record.value or b"")
