"""The export, import and deletion of many keys, when members change, fail or return."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Executor
from pathlib import Path

import msgspec

from mesi_cache.config import ConfigError
from mesi_cache.storage.damage import set_aside
from mesi_cache.storage.database.file_store import FileStore
from mesi_cache.storage.log.commit_log import CommitLog
from mesi_cache.storage.ownership import give_files_to_owner
from mesi_cache.storage.records.checkpoints import STORE_RETRY_S, Checkpointer
from mesi_cache.storage.records.read_cache import ReadCache
from mesi_cache.storage.records.unsaved import UnsavedWrites
from mesi_cache.storage.store import DISK_FULL, KeySelector, LastUses, StoreUnavailableError
from mesi_cache.storage.store_factory import Store
from mesi_cache.vendor.nodekit.observability.logs import RateLimitedLogger

log = logging.getLogger(__name__)

OUTDATED_DIRECTORY = "outdated"  # In the data directory. See `KeyTransfer.set_aside`.


class KeyTransfer:
    """Bulk changes of main memory. Each waits for as long as the local file is busy or full."""

    def __init__(
        self,
        store: Store,
        commit_log: CommitLog,
        unsaved: UnsavedWrites,
        read_cache: ReadCache,
        checkpoints: Checkpointer,
        writer: Executor,
    ) -> None:
        self._store = store
        self._log = commit_log
        self._unsaved = unsaved
        self._read_cache = read_cache
        self._checkpoints = checkpoints
        self._writer = writer
        self._lock = asyncio.Lock()  # Keeps deletions and imports in their order.
        self._log_limiter = RateLimitedLogger()

    async def has(self, key: str) -> bool:
        """Return whether there is a record or a tombstone for `key`."""
        return key in self._unsaved.records or await self._retry(lambda: self._store.has(key))

    async def export_page(
        self, after: str, select: KeySelector
    ) -> tuple[bytes, str | None, dict[str, int]]:
        """Return the result of the store's `export_page`, and the last uses of the page's keys."""
        if not after:  # Later writes either do not concern the receiver, or are sent to it.
            await self._checkpoints.save_all()
        keys: list[str] = []

        def include(page: Sequence[str]) -> list[str]:
            keys[:] = select(page)
            return keys

        rows, next_cursor = await self._retry(lambda: self._store.export_page(after, include))
        last_uses = await self._retry(lambda: self._store.read_last_uses(keys))
        unsaved_uses = self._unsaved.last_uses
        last_uses |= {key: unsaved_uses[key] for key in keys if key in unsaved_uses}
        return rows, next_cursor, last_uses

    async def import_page(
        self, rows: bytes, last_uses: LastUses, is_needed: Callable[[], bool] = lambda: True
    ) -> None:
        """Import a page from another home. Local records are newer and take precedence.

        The import waits while the disk is full. It is skipped once `is_needed` returns False.
        """

        async def import_if_needed() -> None:
            if is_needed() and self._log.is_full:  # The remaining space is for deletes.
                raise StoreUnavailableError(DISK_FULL)
            if is_needed():
                try:
                    await self._store.import_page(rows, last_uses)
                except (ValueError, msgspec.MsgspecError) as e:
                    raise ConfigError(
                        f"cannot import another member's keys ({e}): start all members with the "
                        "same kind of --store"
                    ) from e

        async with self._lock:
            await self._checkpoints.save_all()
            await self._retry(import_if_needed)
            await self._checkpoints.manage_space()  # The log has not counted these rows.

    async def keep_only(
        self, select: KeySelector, is_needed: Callable[[], bool] = lambda: True
    ) -> None:
        """Delete keys that this node no longer stores, which would be stale if they returned.

        No such key may be written meanwhile. The work ends early once `is_needed` returns False.
        """
        async with self._lock:
            if is_needed():
                await self._checkpoints.empty_log()  # Recovery would restore the deleted keys.
                await self._retry(lambda: self._store.keep_only(select, is_needed))
                self._read_cache.clear()

    async def truncate(self, is_needed: Callable[[], bool]) -> None:
        """Delete all records in one transaction, ahead of a `keep_only` that keeps no key."""
        async with self._lock:
            if is_needed() and isinstance(self._store, FileStore):
                await self._retry(self._store.truncate)
                if self._unsaved.usage is not None:
                    self._unsaved.usage.clear()

    async def set_aside(self, directory: Path) -> None:
        """Move all data to a subdirectory of the data directory, and start empty."""
        loop = asyncio.get_running_loop()
        async with self._lock:
            async with self._checkpoints.paused():
                try:
                    await loop.run_in_executor(self._writer, self._copy_log, directory)
                except OSError as e:
                    log.warning("cannot keep a copy of the log in %s: %s", directory, e)
                self._unsaved.discard()
                await self._retry(lambda: self._store.set_aside(directory))
            await self._checkpoints.empty_log()
            await self.raise_version_floor()

    def _copy_log(self, directory: Path) -> None:
        if directory.exists():
            set_aside(directory.parent, [directory])
        directory.mkdir(mode=0o700)
        self._log.copy_to(directory)
        give_files_to_owner(directory.parent)

    async def raise_version_floor(self) -> None:
        """Start new keys above the time in milliseconds, so that no lost version is reused."""
        version = int(time.time() * 1000)
        await self._retry(lambda: self._store.set_version_floor(version))
        self._read_cache.clear()

    async def _retry[T](self, operation: Callable[[], Awaitable[T]]) -> T:
        """Run an operation on the local file, and repeat it while that is busy or full."""
        while True:
            try:
                result = await operation()
            except StoreUnavailableError as e:
                self._log_limiter.log(log, f"will retry: {e}")
                await asyncio.sleep(STORE_RETRY_S)
            else:
                self._unsaved.apply_size_changes()
                return result
