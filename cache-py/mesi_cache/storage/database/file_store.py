"""The stores that use a node's SQLite file, as the event loop sees them."""

import asyncio
import logging
import sqlite3
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from mesi_cache.storage.damage import describe_damage
from mesi_cache.storage.database import sqlite_schema as sql
from mesi_cache.storage.database.database_check import DATABASE_ERRORS, is_damage
from mesi_cache.storage.database.free_space import DiskSpace
from mesi_cache.storage.database.sqlite_file import SqliteFile, raise_if_busy
from mesi_cache.storage.store import (
    KeySelector,
    LastUses,
    LoadResult,
    LocalStore,
    RestoredState,
    SaveBatch,
    SizeChange,
    StoreDamagedError,
    StoreUnavailableError,
)

log = logging.getLogger(__name__)


class FileStore:
    """Base class of the stores that use a `SqliteFile`. It runs all calls in worker threads.

    Attributes:
        file: The database. Its methods must run in the worker threads.
        damage: The first damage that was found in the file since it was opened, or "".
    """

    def __init__(
        self, file: SqliteFile, reader: ThreadPoolExecutor, writer: ThreadPoolExecutor
    ) -> None:
        self.file = file
        self._reader = reader
        self._writer = writer
        self.damage = ""
        self._is_replacing = False  # Whether `replace_file` is in progress.

    async def _read[T](self, function: Callable[..., T], *args: object) -> T:
        read = partial(self.file.rows.run_read, partial(function, *args))
        return await self._run(self._reader, read)

    async def _write[T](self, function: Callable[..., T], *args: object) -> T:
        return await self._run(self._writer, partial(function, *args))

    async def _run[T](self, executor: ThreadPoolExecutor, function: Callable[[], T]) -> T:
        if self._is_replacing:
            raise StoreDamagedError(self.damage)
        try:
            return await asyncio.get_running_loop().run_in_executor(executor, function)
        except DATABASE_ERRORS as e:
            raise_if_busy(e)
            if not is_damage(e):
                raise
            damage = describe_damage(self.file.path, e)
            self.damage = self.damage or damage
            raise StoreDamagedError(damage) from e

    async def verify_files(self) -> None:
        """Call `SqliteFile.verify_files`, unless this node is replacing the file itself."""
        if not self._is_replacing:
            await self._read(self.file.verify_files)

    async def verify_complete(self) -> None:
        """Call `SqliteFile.verify_complete`."""
        await self._read(self.file.verify_complete)

    async def verify_page(self, table: str, after: object, limit: int) -> object:
        """Call `SqliteFile.verify_page`."""
        return await self._read(self.file.verify_page, table, after, limit)

    async def reclaim_space(self, directory: Path, *, expects_growth: bool) -> DiskSpace:
        """Call `SqliteFile.reclaim_space`."""
        reclaim = partial(self.file.reclaim_space, expects_growth=expects_growth)
        return await self._write(reclaim, directory)

    async def replace_file[T](self, exchange: Callable[[], T]) -> T:
        """Call `SqliteFile.replace`."""
        loop = asyncio.get_running_loop()
        self._is_replacing = True
        await loop.run_in_executor(self._reader, lambda: None)  # Wait for the reads in progress.
        result = await loop.run_in_executor(self._writer, self.file.replace, exchange)
        self.damage, self._is_replacing = "", False
        return result

    @property
    def needs_sweep(self) -> bool:
        """Whether `save` would remove expired values or excess tombstones."""
        return self.file.needs_sweep

    @property
    def has_records(self) -> bool:
        """Whether the file stores anything about any key."""
        return self.file.rows.count > 0

    def track_sizes(self) -> deque[SizeChange]:
        """Return a queue with the size of every value, to which later changes are appended."""
        return self.file.track_sizes()

    async def has(self, key: str) -> bool:
        """Return whether there is a record or a tombstone for `key`."""
        return await self._read(self.file.has, key)

    async def list_keys(self, prefix: str, after: str, limit: int) -> list[str]:
        """Return the first `limit` keys above `after` that start with `prefix`, sorted."""
        return await self._read(self.file.list_keys, prefix, after, limit)

    async def export_page(self, after: str, select: KeySelector) -> tuple[bytes, str | None]:
        """Export the page of rows that follows the cursor `after`."""
        return await self._read(self.file.export_page, after, select)

    async def read_last_uses(self, keys: Sequence[str]) -> dict[str, int]:
        """Return the last use of each key for which one is stored."""
        return await self._read(self.file.read_last_uses, keys)

    async def import_page(self, rows: bytes, last_uses: LastUses) -> None:
        """Store an exported page, skipping keys that already have a record."""
        await self._write(self.file.import_page, rows, last_uses)

    async def keep_only(
        self, select: KeySelector, is_needed: Callable[[], bool] = lambda: True
    ) -> None:
        """Delete every key that `select` does not return, with its idempotency keys."""
        for table in sql.TABLES:
            after: str | None = ""
            while after is not None:
                if not is_needed():
                    return
                after = await self._write(self.file.prune_page, table, after, select)
        # An outcome without a key is valid on any member (see `core/directory/outcomes.py`).
        await self._write(self.file.prune_idempotency_rows, lambda keys: ["", *select(keys)])

    async def truncate(self) -> None:
        """Call `SqliteFile.truncate`."""
        await self._write(self.file.truncate)

    async def set_aside(self, directory: Path) -> None:
        """Copy the database into `directory` if possible, and then delete all keys."""
        try:
            await self._write(self.file.copy_to, directory / "memory.db")
        except (sqlite3.Error, StoreUnavailableError) as e:
            log.warning("cannot keep a copy of the outdated values in %s: %s", directory, e)
        await self.keep_only(lambda _: ())
        await self._write(self.file.prune_idempotency_rows, lambda _: ())

    async def set_version_floor(self, version: int) -> None:
        """Raise the version floor, so that keys without a record get versions above `version`."""
        await self._write(self.file.set_version_floor, version)

    def read_saved_state(self) -> RestoredState:
        """Return the saved deduplication state."""
        return self.file.read_saved_state()

    def close(self) -> None:
        """Close the database."""
        self.file.close()


class SqliteStore(FileStore, LocalStore):
    """A `Store` that keeps all of its data in the node's own SQLite file."""

    async def load(self, keys: Sequence[str]) -> Sequence[LoadResult]:
        """Return the records of `keys`, with an error for each one that is damaged."""
        try:
            return await self._read(self.file.load, keys)
        except StoreDamagedError as e:
            if len(keys) == 1:
                return [e]
        return [(await self.load([key]))[0] for key in keys]

    async def save(self, batch: SaveBatch) -> None:
        """Store `batch` durably."""
        await self._write(self.file.save, batch)
