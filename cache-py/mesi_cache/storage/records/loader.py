"""Reads from main memory.

A read checks the unsaved writes, then the read cache, and then the backing store, which is accessed
in a thread or over the network.
"""

import asyncio
from collections.abc import Callable, Sequence
from itertools import batched

from mesi_cache.core.records import ABSENT, Record
from mesi_cache.storage.records.checkpoints import Checkpointer
from mesi_cache.storage.records.read_cache import ReadCache
from mesi_cache.storage.records.unsaved import UnsavedWrites
from mesi_cache.storage.store import LoadResult, MemoryStore, StoreUnavailableError, first_keys
from mesi_cache.storage.store_factory import Store
from mesi_cache.vendor.nodekit.system.tasks import BackgroundTasks

MAX_CONCURRENT_LOADS = 8  # A few loads are enough to hide a remote store's latency.
LOAD_CHUNK_SIZE = 64

type OnLoaded = Callable[[Sequence[tuple[str, LoadResult]]], None]


class Loader:
    """The reader of records and keys, which always includes the unsaved writes."""

    def __init__(
        self,
        store: Store,
        unsaved: UnsavedWrites,
        read_cache: ReadCache,
        checkpoints: Checkpointer,
        *,
        has_origin: bool,
    ) -> None:
        self._store = store
        self._unsaved = unsaved
        self._read_cache = read_cache
        self._checkpoints = checkpoints
        self._has_origin = has_origin
        self._queued_keys: list[str] = []  # The keys whose loads have not started yet.
        self._has_queued_keys = asyncio.Event()
        self._loads: set[asyncio.Task[None]] = set()  # Each reads one chunk of keys.
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_LOADS)

    def load(self, keys: Sequence[str]) -> list[tuple[str, LoadResult]]:
        """Return the records that are in memory, and load the others in the background."""
        in_memory: list[tuple[str, LoadResult]] = []
        unsaved = self._unsaved
        for key in keys:
            unsaved.record_use(key)
            record = unsaved.records.get(key) or self._read_cache.get(key)
            if record is not None:
                in_memory.append((key, record))
            elif isinstance(self._store, MemoryStore):
                in_memory.append((key, self._store.get(key)))
            else:
                self._queued_keys.append(key)
                self._has_queued_keys.set()
        return in_memory

    async def run(self, tasks: BackgroundTasks, on_loaded: OnLoaded) -> None:
        """Load the queued keys in `tasks`, and pass their records to `on_loaded`."""
        while True:
            await self._has_queued_keys.wait()
            self._has_queued_keys.clear()
            keys, self._queued_keys = self._queued_keys, []
            for chunk in batched(keys, LOAD_CHUNK_SIZE, strict=False):
                await self._slots.acquire()
                task = tasks.spawn(self._load(chunk, on_loaded))
                self._loads.add(task)
                # Use a callback, because a task that is canceled before it starts does not run its
                # `finally` block.
                task.add_done_callback(self._on_load_done)

    def _on_load_done(self, task: asyncio.Task[None]) -> None:
        self._loads.discard(task)
        self._slots.release()

    async def _load(self, keys: Sequence[str], on_loaded: OnLoaded) -> None:
        records = await self._read_store(keys)
        self._checkpoints.log_outage_change()
        for key, record in zip(keys, records, strict=True):
            # A key cannot change while it is being loaded. Remember an absent key too, because a
            # miss is usually followed by a write, which loads the key again.
            if not isinstance(record, StoreUnavailableError):
                self._read_cache.put(key, record or ABSENT)
        # A record that was logged in the meantime is newer than the one that was read.
        on_loaded(
            [
                (key, self._unsaved.records.get(key) or record)
                for key, record in zip(keys, records, strict=True)
            ]
        )

    async def _read_store(self, keys: Sequence[str]) -> Sequence[LoadResult]:
        """Load `keys` from the store. If the whole load fails, return the error for each key."""
        try:
            return await self._store.load(keys)
        except StoreUnavailableError as e:  # The store could not record the values' versions.
            return [e] * len(keys)

    def cancel(self) -> None:
        """Cancel all loads, because their results may be stale in a new epoch."""
        for task in self._loads:
            task.cancel()
        self._queued_keys.clear()

    async def peek(self, key: str) -> LoadResult:
        """Return the record of `key` without going through `on_loaded`."""
        return self._unsaved.records.get(key) or (await self._read_store((key,)))[0]

    async def read_current(self, keys: Sequence[str]) -> list[Record | None] | None:
        """Return the records of `keys` as they are when this method returns.

        The result is None if the store is an origin or is unavailable.
        """
        if self._has_origin:
            return None
        async with self._checkpoints.save_lock:  # A save would remove newer unsaved records.
            stored = await self._read_store(keys)
        records: list[Record | None] = []
        for key, record in zip(keys, stored, strict=True):
            if isinstance(record, StoreUnavailableError):
                return None
            records.append(self._unsaved.records.get(key) or record)
        return records

    async def list_keys(self, prefix: str, after: str, limit: int) -> list[str]:
        """Return keys as `MemoryStore.list_keys` does, including those that are not saved yet."""
        # Take the unsaved keys first, because a save moves keys from there to the store.
        unsaved = await first_keys(self._unsaved.records, prefix, after, limit)
        return sorted({*unsaved, *await self._store.list_keys(prefix, after, limit)})[:limit]
