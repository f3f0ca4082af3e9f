"""The background scan, which verifies a store's files while the node is running.

A node reads its store only at startup. Without a scan, damage could stay unnoticed until a restart
of all nodes reveals that several copies are damaged.

The scan runs in small steps between commits, on the connection that commits. Each step compares the
files with the current `StoreState`, so the log may change between two steps.
"""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from lock_manager.storage import tables
from lock_manager.storage.commit_counter import require_commit_count
from lock_manager.storage.directory import DATABASE_FILE, IDENTITY_FILE
from lock_manager.storage.errors import CorruptStoreError
from lock_manager.storage.identity import Identity
from lock_manager.storage.loading import HEADER_BYTES
from lock_manager.vendor.nodekit.config.settings import ConfigError
from lock_manager.vendor.nodekit.lifecycle.disk.scan import evict_from_page_cache
from lock_manager.vendor.nodekit.system.data_dir import DamagedIdentityError, stored_identity

# The limits on the log entries that one step reads.
STEP_ENTRIES = 256
STEP_BYTES = 256 << 10


class ScanInterruptedError(Exception):
    """A file cannot be read at the moment, which does not show that it is damaged."""


class Scanner:
    """A verifier of the files that one database connection has open.

    Args:
        path: The data directory.
        identity: The expected contents of `identity.json`.
        connection: The connection, which must have read from the database already.
        state: Returns the state that the database must have now.
    """

    def __init__(
        self,
        path: Path,
        identity: Identity,
        connection: sqlite3.Connection,
        state: Callable[[], tables.StoreState],
    ) -> None:
        self._path = path
        self._identity = identity
        self._connection = connection
        self._state = state
        self._schema = self._read_schema()
        self._file = (path / DATABASE_FILE).open("rb", buffering=0)
        self._header = self._file.read(HEADER_BYTES)  # SQLite never changes these bytes.
        self._steps: Iterator[None] | None = None  # None between two passes.

    @property
    def is_between_passes(self) -> bool:
        """Whether the next step begins a pass."""
        return self._steps is None

    def step(self) -> None:
        """Verify the next part of the store.

        Raises:
            CorruptStoreError: The store is damaged. SQLite may raise its own errors instead.
            OSError: A file is unreadable.
            ScanInterruptedError: `identity.json` is temporarily unreadable.
        """
        self._connection.execute("PRAGMA shrink_memory")  # Empty SQLite's page cache.
        steps, self._steps = self._steps or self._run_pass(), None  # An error ends the pass.
        with suppress(StopIteration):
            next(steps)
            self._steps = steps

    def close(self) -> None:
        """Close the scanner. On POSIX, this releases the connection's file locks too."""
        self._file.close()

    def _run_pass(self) -> Iterator[None]:
        self._verify_files()
        self._verify_small_tables()
        number = 0
        while tables.verify_snapshot_chunk(self._connection, self._state(), number):
            number += 1
            yield
        index, end_index = 0, self._state().last_index
        while True:
            state = self._state()
            index, end_index = max(index, state.first_index), min(end_index, state.last_index)
            last_index = min(end_index, index + STEP_ENTRIES - 1)
            index = tables.verify_entries(self._connection, index, last_index, STEP_BYTES)
            yield
            if index > end_index:
                break
        # This is the only step that grows with the store. The kernel has now cached the pages.
        tables.verify_structure(self._connection)

    def _verify_files(self) -> None:
        evict_from_page_cache(self._file.fileno())
        self._file.seek(0)
        if self._file.read(HEADER_BYTES) != self._header:
            raise CorruptStoreError("its header is damaged")
        require_commit_count(self._path)
        try:
            identity = stored_identity(self._path, Identity)
        except DamagedIdentityError as error:
            raise CorruptStoreError(str(error)) from error
        except ConfigError as error:
            raise ScanInterruptedError(str(error)) from error
        if identity != self._identity:
            raise CorruptStoreError(f"{IDENTITY_FILE!r} is missing or has changed")

    def _verify_small_tables(self) -> None:
        if self._read_schema() != self._schema:
            raise CorruptStoreError("its schema has changed")
        tables.load_store_id(self._connection)
        tables.load_peers(self._connection)
        stored, current = tables.load_state(self._connection), self._state()
        commits = stored.commits + current.last_index - stored.last_index  # Add single appends.
        if (stored.hard_state, commits) != (current.hard_state, current.commits):
            raise CorruptStoreError("the state row is out of date")

    def _read_schema(self) -> list[object]:
        query = "SELECT type, name, tbl_name, sql FROM sqlite_master ORDER BY name"
        return self._connection.execute(query).fetchall()
