"""The interface of a backing store, and an in-memory implementation.

A version must never refer to two values, so a deleted key keeps its version in a tombstone. When
there are more than `MAX_TOMBSTONES`, some are removed and summarized in *floors*. Keys are hashed
into 2^20 buckets, and a bucket's floor is the highest version that was removed from it. When a key
without a record is written, it gets a version above the floor of its bucket.

A key's *last use* is the cluster time of its latest write or load, in microseconds. It is stored
and copied with the key, so that the order of eviction survives restarts and handovers.
"""

import asyncio
import heapq
import time
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import batched
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

import msgspec

from mesi_cache.core.directory.idempotency import IdempotencyRow
from mesi_cache.core.directory.outcomes import AppliedRow
from mesi_cache.core.records import Record

type LastUses = Mapping[str, int]
type KeySelector = Callable[[Sequence[str]], Iterable[str]]  # Returns some keys of a page.


class ValueInfo(NamedTuple):
    """The properties of a stored value that eviction depends on."""

    size: int
    expires_ms: int
    last_use_us: int | None  # None if release 0.3.0 or earlier stored the value.


type SizeChange = tuple[str, ValueInfo | None]  # None if the key has no value.

DISK_FULL = "the disk is full"
BUCKETS = 1 << 20
MAX_TOMBSTONES = 10_000
SWEEP_BATCH_SIZE = 1_000  # Maximum number of rows that one transaction removes.
EXPIRY_GRACE_MS = 60_000  # Values that expired this long ago are removed in the background.
PAGE_SIZE = 4_000  # Maximum number of keys in a handover page.
PAGE_BYTES = 1 << 20  # A page ends at this size, because oversized peer messages are dropped.
RESERVED_PREFIX = "\x00"  # Prefix of internal keys. Clients cannot use this character.
LAST_RESERVED_KEY = RESERVED_PREFIX + "\U0010ffff"  # Sorts between internal keys and client keys.
SCAN_CHUNK_SIZE = 5_000  # Number of keys that a listing examines in one event loop iteration.


# A page of `MemoryStore` holds the floor of all keys, the floor of each bucket, and the records.
_page_decoder = msgspec.msgpack.Decoder(tuple[int, dict[int, int], list[tuple[str, Record]]])


def bucket(key: str) -> int:
    """Return the floor bucket of `key`."""
    return crc32(key.encode()) & (BUCKETS - 1)


def value_info(record: Record, last_use_us: int | None) -> ValueInfo | None:
    """Describe the record's value, or return None for a tombstone."""
    if record.value is None:
        return None
    return ValueInfo(len(record.value), record.expires_ms, last_use_us)


def take_page[T](rows: Iterable[T], size_of: Callable[[T], int]) -> tuple[list[T], bool]:
    """Return the first page of `rows`, and whether more rows may follow."""
    page: list[T] = []
    size = 0
    for row in rows:
        page.append(row)
        size += size_of(row)
        if len(page) >= PAGE_SIZE or size >= PAGE_BYTES:
            return page, True
    return page, False


async def first_keys(records: dict[str, Record], prefix: str, after: str, limit: int) -> list[str]:
    """Select keys like `MemoryStore.list_keys`, and let the event loop serve clients meanwhile."""
    keys, values = list(records), list(records.values())
    after = max(after, LAST_RESERVED_KEY)
    selected: list[str] = []
    for start in range(0, len(keys), SCAN_CHUNK_SIZE):
        end = start + SCAN_CHUNK_SIZE
        selected += [
            key
            for key, record in zip(keys[start:end], values[start:end], strict=True)
            if record.value is not None and key > after and key.startswith(prefix)
        ]
        selected = sorted(selected)[:limit]
        await asyncio.sleep(0)
    return selected


class StoreUnavailableError(Exception):
    """A temporary failure of the backing store. The operation will be retried.

    If `may_take_effect` is true, the failed operation may still be applied later.
    """

    def __init__(self, reason: str, *, may_take_effect: bool = True) -> None:
        super().__init__(reason)
        self.may_take_effect = may_take_effect


class DiskFullError(StoreUnavailableError):
    """The disk has no room for a transaction."""


class StoreDamagedError(StoreUnavailableError):
    """The operation has found damage in the local database, and has had no effect."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason, may_take_effect=False)


class LogStart(NamedTuple):
    """The place in the write log before which the database has every entry."""

    segment: int = 0  # The number of the first segment that recovery must read.
    offset: int = 0  # The offset at which that segment begins. See `progress_file.py`.

    @classmethod
    def from_metadata(cls, metadata: Mapping[str, str]) -> LogStart:
        """Return the start that the table `about` records."""
        return cls(int(metadata.get("log_segment", "0")), int(metadata.get("log_offset", "0")))


@dataclass(frozen=True, slots=True)
class SaveBatch:
    """The data of one write-back. `cluster_ms` is the time of the write-back."""

    records: Sequence[tuple[str, Record]]
    applied: Sequence[AppliedRow]  # The complete table.
    idempotency_rows: Sequence[IdempotencyRow]  # Only the rows added since the last save.
    cluster_ms: float
    may_collect: bool = True  # Whether expired values and excess tombstones may be removed.
    last_uses: LastUses = field(default_factory=dict)  # Those that changed since the last save.
    log_start: LogStart | None = None  # Set if this save makes the earlier segments obsolete.


@dataclass(frozen=True, slots=True)
class RestoredState:
    """The deduplication state that a home recovers after a restart."""

    applied: list[AppliedRow] = field(default_factory=list)
    idempotency_rows: list[IdempotencyRow] = field(default_factory=list)


type TimeSource = Callable[[], int]  # Returns the time that expiry times are compared with.


def unix_ms() -> int:
    """Return the Unix time, which serves as cluster time for a store outside a node."""
    return int(time.time() * 1000)


type LoadResult = Record | StoreUnavailableError | None  # None if the key never existed.


class StorageListener:
    """The running node, as its storage sees it. All methods are called on the event loop.

    The defaults apply until `MainMemory.start`.
    """

    def applied_rows(self) -> list[AppliedRow]:
        """Return the operation outcomes to include in each save."""
        return []

    def may_save(self) -> bool:
        """Return whether periodic saves and the save at shutdown may run."""
        return True

    def may_collect(self) -> bool:
        """Return whether a save may remove expired values and excess tombstones."""
        return True

    def on_committed(self) -> None:
        """Handle a sync or a save that has advanced `CommitLog.committed`."""

    def on_loaded(self, records: Sequence[tuple[str, LoadResult]]) -> None:
        """Take records that were read in the background."""

    def on_time_jump(self) -> None:
        """Handle a forward jump of cluster time."""

    def halt(self) -> None:
        """Stop the node after a failed write or sync. Acknowledged writes may not be durable."""


class LocalStore:
    """The part of a `Store` that is constant if it has no origin.

    Attributes:
        outage_reason: The reason why the store is unavailable, or "" if it is available.
        pending_count: The number of keys that are stored locally until the origin accepts them.
        is_lagging: Whether a recently saved record has not reached the origin yet.
        needs_save: Whether `save` has work to do even if nothing was written.
        warnings: Descriptions of settings or failures that weaken the store's durability.
    """

    outage_reason = ""
    pending_count = 0
    is_lagging = False
    needs_save = False
    warnings: Sequence[str] = ()

    async def list_origin_keys(self, prefix: str, cursor: str) -> tuple[list[str], str | None]:
        """Return no keys, because there is no origin."""
        return [], None

    async def stop(self) -> None:
        """Do nothing, because there are no connections."""


class MemoryStore(LocalStore):
    """A `Store` that keeps its data only in memory."""

    def __init__(self, cluster_ms: TimeSource = unix_ms) -> None:
        self._cluster_ms = cluster_ms
        self._records: dict[str, Record] = {}
        self._last_uses: dict[str, int] = {}
        self._version_floor = 0
        self._floors: dict[int, int] = {}
        self._tombstones: dict[str, None] = {}
        self._expiry_heap: list[tuple[int, str]] = []
        self._export_order: list[str] = []  # The keys as of the start of the latest export.
        self._size_changes: deque[SizeChange] = deque(maxlen=0)

    @property
    def needs_sweep(self) -> bool:
        """Whether `save` would remove expired values."""
        heap = self._expiry_heap
        return bool(heap) and heap[0][0] < self._cluster_ms() - EXPIRY_GRACE_MS

    def track_sizes(self) -> deque[SizeChange]:
        """Return a queue of size changes, which starts empty like the store.

        From then on, the store appends each change that is not a record passed to `save`.
        """
        self._size_changes = deque()
        return self._size_changes

    @property
    def has_records(self) -> bool:
        """Whether there is any record or tombstone."""
        return bool(self._records)

    def get(self, key: str) -> Record | None:
        """Return the record of `key` synchronously."""
        record = self._records.get(key)
        if record is None and (floor := max(self._version_floor, self._floors.get(bucket(key), 0))):
            return Record(None, floor)
        return record

    async def load(self, keys: Sequence[str]) -> Sequence[LoadResult]:
        """Return the records of `keys`."""
        return [self.get(key) for key in keys]

    async def save(self, batch: SaveBatch) -> None:
        """Store `batch`, and remove expired values and excess tombstones."""
        for key, record in batch.records:
            self._records[key] = record
            self._tombstones.pop(key, None)
            if record.value is None:
                self._tombstones[key] = None
            elif record.expires_ms:
                heapq.heappush(self._expiry_heap, (record.expires_ms, key))
        self._last_uses.update(item for item in batch.last_uses.items() if item[0] in self._records)
        if len(self._expiry_heap) > 2 * len(self._records) + SWEEP_BATCH_SIZE:
            # Most entries refer to values that have been overwritten or deleted.
            self._expiry_heap = sorted(
                (record.expires_ms, key)
                for key, record in self._records.items()
                if record.expires_ms and record.value is not None
            )
        if not batch.may_collect:
            return
        before_ms = batch.cluster_ms - EXPIRY_GRACE_MS
        while self._expiry_heap and self._expiry_heap[0][0] < before_ms:
            expires_ms, key = heapq.heappop(self._expiry_heap)
            current_record = self._records.get(key)
            if current_record is not None and current_record.expires_ms == expires_ms:
                self._remove(key)
        while len(self._tombstones) > MAX_TOMBSTONES:
            self._remove(next(iter(self._tombstones)))

    async def has(self, key: str) -> bool:
        """Return whether there is a record or a tombstone for `key`."""
        return key in self._records

    async def list_keys(self, prefix: str, after: str, limit: int) -> list[str]:
        """Return the first `limit` keys above `after` that start with `prefix`, sorted.

        Deleted and reserved keys are omitted.
        """
        return await first_keys(self._records, prefix, after, limit)

    async def export_page(self, after: str, select: KeySelector) -> tuple[bytes, str | None]:
        """Export a page of rows for a handover.

        Args:
            after: The cursor returned with the previous page, or "" for the first page.
            select: Selects the keys that belong to the new home.

        Returns:
            The rows, encoded for `import_page` of the same kind of store, and the next cursor. The
            cursor is None after the last page.
        """
        if not after:
            # Keys that are created later reach the receiver as writes, or stay with this node.
            self._export_order = sorted(self._records)
        order = self._export_order
        start = bisect_right(order, after)
        keys = (key for key in order[start : start + PAGE_SIZE] if key in self._records)
        scanned, is_full = take_page(
            ((key, self._records[key]) for key in keys), lambda row: len(row[1].value or b"")
        )
        rows = [(key, self._records[key]) for key in select([key for key, _ in scanned])]
        floors = {} if after else self._floors
        content = msgspec.msgpack.encode((self._version_floor, floors, rows))
        if is_full:
            return content, scanned[-1][0]
        return content, order[start + PAGE_SIZE - 1] if start + PAGE_SIZE < len(order) else None

    async def read_last_uses(self, keys: Sequence[str]) -> dict[str, int]:
        """Return the last use of each key for which one is stored."""
        return {key: self._last_uses[key] for key in keys if key in self._last_uses}

    async def import_page(self, rows: bytes, last_uses: LastUses) -> None:
        """Store an exported page, skipping keys that already have a record."""
        version_floor, floors, records = _page_decoder.decode(rows)
        self._version_floor = max(self._version_floor, version_floor)
        for bucket_number, version in floors.items():
            self._floors[bucket_number] = max(version, self._floors.get(bucket_number, 0))
        new_records = [(key, record) for key, record in records if key not in self._records]
        new_uses = {key: last_uses[key] for key, _ in new_records if key in last_uses}
        await self.save(SaveBatch(new_records, [], [], 0, may_collect=False, last_uses=new_uses))
        self._size_changes += [
            (key, value_info(record, new_uses.get(key))) for key, record in new_records
        ]

    async def keep_only(
        self, select: KeySelector, is_needed: Callable[[], bool] = lambda: True
    ) -> None:
        """Delete every key that `select` does not return.

        The work is done in small parts, and ends early once `is_needed` returns False.
        """
        keys = list(self._records)
        for page in batched(keys, PAGE_SIZE, strict=False):
            if not is_needed():
                return
            selected = {*select(page)}
            for key in page:
                if key not in selected and self._records.pop(key, None) is not None:
                    self._tombstones.pop(key, None)
                    self._last_uses.pop(key, None)
                    self._size_changes.append((key, None))
            await asyncio.sleep(0)

    async def set_aside(self, directory: Path) -> None:
        """Delete all keys. There is no file to copy."""
        await self.keep_only(lambda _: ())

    async def set_version_floor(self, version: int) -> None:
        """Set the version floor, so that keys without a record get versions above `version`."""
        self._version_floor = version

    def _remove(self, key: str) -> None:
        """Remove the record of `key`, and raise the floor of its bucket to the record's version."""
        version = self._records.pop(key).version
        self._size_changes.append((key, None))
        self._tombstones.pop(key, None)
        self._last_uses.pop(key, None)
        self._floors[bucket(key)] = max(self._floors.get(bucket(key), 0), version)

    def read_saved_state(self) -> RestoredState:
        """Return an empty state, because nothing survives a restart."""
        return RestoredState()

    def close(self) -> None:
        """Do nothing, because there are no files."""
