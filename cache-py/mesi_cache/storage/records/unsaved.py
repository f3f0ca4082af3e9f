"""The writes that are logged but not yet saved to the backing store."""

import asyncio
from collections import deque
from collections.abc import Sequence

from mesi_cache.core.directory.idempotency import IdempotencyRow
from mesi_cache.core.directory.outcomes import AppliedRow
from mesi_cache.core.records import LogEntry, Record
from mesi_cache.storage.database.free_space import DiskSpace
from mesi_cache.storage.records.usage import StoreUsage
from mesi_cache.storage.store import (
    LogStart,
    SaveBatch,
    SizeChange,
    TimeSource,
    ValueInfo,
    value_info,
)
from mesi_cache.storage.store_factory import Store


class UnsavedWrites:
    """The contents of the next save, and the sizes of the stored values including them.

    Other objects only read the attributes.

    Attributes:
        records: The latest record of each key that has not been saved. It is never older than the
            key's record in the store or the read cache, so a read must look here first.
        idempotency_rows: The rows that have not been saved, by name. Each write of a client session
            replaces the session's row.
        last_uses: The last uses that have not been saved, in microseconds of cluster time.
        usage: The sizes of all values, saved or not. None without `--store_bytes`.
    """

    def __init__(self, logged: Sequence[LogEntry], cluster_ms: TimeSource) -> None:
        """Start with the entries that were recovered from the log."""
        self._cluster_ms = cluster_ms
        self.records: dict[str, Record] = {}
        self.idempotency_rows: dict[str, IdempotencyRow] = {}
        self.last_uses: dict[str, int] = {}
        self.latest_use_us = 0  # The highest last use so far.
        self.usage: StoreUsage | None = None
        # The store's threads append the values that they have removed or imported.
        self._size_changes: deque[SizeChange] = deque()
        self._over_limit = asyncio.Event()
        self.add(logged)  # The log has no times, but it has the order of the uses.

    @property
    def count(self) -> int:
        """The number of records and idempotency keys that have not been saved yet."""
        return len(self.records) + len(self.idempotency_rows)

    def add(self, entries: Sequence[LogEntry]) -> None:
        """Record the writes that have been appended to the log."""
        for entry in entries:
            if entry.record is not None:
                self.records[entry.key] = entry.record
                use_us = self.last_uses[entry.key] = self._next_use_us()
                if self.usage is not None:
                    self._record_size(self.usage, entry.key, value_info(entry.record, use_us))
            key, outcome = entry.idempotency_key, entry.outcome
            if key is not None and outcome is not None:
                row = key.name, key.fingerprint, entry.idempotency_expires_ms, outcome
                self.idempotency_rows[key.name] = row

    def batch(
        self, applied: Sequence[AppliedRow], log_start: LogStart | None, *, may_collect: bool
    ) -> SaveBatch:
        """Return a snapshot of everything that must be saved."""
        return SaveBatch(
            list(self.records.items()),
            applied,
            list(self.idempotency_rows.values()),
            self._cluster_ms(),
            may_collect,
            self.last_uses.copy(),
            log_start,
        )

    def remove_saved(self, batch: SaveBatch) -> None:
        """Remove the contents of a saved batch, except what has changed since its snapshot."""
        for key, record in batch.records:
            if self.records.get(key) is record:
                del self.records[key]
        for key, use_us in batch.last_uses.items():
            if self.last_uses[key] == use_us:
                del self.last_uses[key]
        for row in batch.idempotency_rows:
            if self.idempotency_rows.get(row[0]) is row:
                del self.idempotency_rows[row[0]]
        self.apply_size_changes()

    def discard(self) -> None:
        """Discard all writes, because the data directory is outdated or damaged."""
        records, self.records = self.records, {}
        self._size_changes += [(key, None) for key in records]
        self.idempotency_rows.clear()

    # --- Sizes and last uses ---

    def track_usage(self, store: Store, limit_bytes: int) -> None:
        """Create `usage`. This blocks on disk I/O."""
        self._size_changes = store.track_sizes()
        unsaved = [
            (key, value_info(record, self.last_uses[key])) for key, record in self.records.items()
        ]
        self.usage = StoreUsage(limit_bytes, [*self._size_changes, *unsaved])
        self._size_changes.clear()

    def record_use(self, key: str) -> None:
        """Make `key` the most recently used key, if its value counts toward `--store_bytes`."""
        if self.usage is not None and key in self.usage:
            use_us = self.last_uses[key] = self._next_use_us()
            self.usage.touch(key, use_us)

    def _next_use_us(self) -> int:
        """Return the cluster time in microseconds, or more, so that the results always increase."""
        self.latest_use_us = max(self.latest_use_us + 1, self._cluster_ms() * 1000)
        return self.latest_use_us

    def apply_size_changes(self) -> None:
        """Account for the values that the store has removed or imported."""
        while self._size_changes and self.usage is not None:
            key, value = self._size_changes.popleft()
            if key not in self.records:  # An unsaved record is newer, and is already counted.
                self._record_size(self.usage, key, value)

    def _record_size(self, usage: StoreUsage, key: str, value: ValueInfo | None) -> None:
        usage.update(key, value)
        if usage.excess_bytes > 0:
            self._over_limit.set()

    def limit_growth(self, space: DiskSpace) -> None:
        """Update the disk limits of `usage` from a new measurement."""
        if self.usage is not None:
            self.usage.record_space(space)
            self._over_limit.set()

    async def wait_until_over_limit(self) -> None:
        """Wait until the stored data exceeds `--store_bytes` or the disk's limit."""
        while self.usage is None or self.usage.excess_bytes <= 0:
            self._over_limit.clear()
            await self._over_limit.wait()
