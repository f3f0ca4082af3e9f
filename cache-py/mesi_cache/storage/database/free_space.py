"""The accounting of disk space, and the return of space that deleted values have used.

A value needs space three times before it is stored: in the log, in SQLite's WAL and in the database
file. If the node accepted writes until the log failed, it could neither save them nor save the
deletes that would free space. It therefore rejects writes while there is still room for both.

If another program takes that room and the node's reserve, only the affected keys are blocked.
"""

from __future__ import annotations

import sqlite3
from typing import NamedTuple

from mesi_cache.vendor.nodekit.lifecycle.disk.errors import ErrorKind, classify_write

MIN_FREE_BYTES = 2 << 20  # For deletes, for the writes in progress, and for the small files.
LOW_SPACE_BYTES = 64 << 20  # With less free space, the WAL is emptied after every checkpoint.
MAX_MARGIN_BYTES = 256 << 20  # What eviction keeps free for the writes between two measurements.
MIN_SHRINK_BYTES = 1 << 20
MAX_SHRINK_BYTES = 8 << 20  # Per checkpoint, because the writer thread also syncs the log.
MAX_REBUILD_BYTES = 32 << 20
_INCREMENTAL = 2  # A value of `PRAGMA auto_vacuum`.


class DiskSpace(NamedTuple):
    """One measurement.

    Attributes:
        free_bytes: The free space of the file system.
        used_bytes: The size of the database's pages that hold data.
        reusable_bytes: The size of its other pages, which only the database can use.
    """

    free_bytes: int
    used_bytes: int
    reusable_bytes: int

    def headroom(self, unsaved_bytes: int) -> int:
        """Return how many more bytes may be logged while `unsaved_bytes` of the log are unsaved."""
        for_all = self.free_bytes + self.reusable_bytes - MIN_FREE_BYTES - 2 * unsaved_bytes
        for_log_and_wal = self.free_bytes - MIN_FREE_BYTES // 4 - unsaved_bytes
        return min(for_all // 3, for_log_and_wal // 2)

    @property
    def growth_bytes(self) -> int:
        """The database's possible growth until the disk is nearly full. It can be negative."""
        available_bytes = self.used_bytes + self.reusable_bytes + self.free_bytes - MIN_FREE_BYTES
        allowed_bytes = available_bytes - min(available_bytes // 3, MAX_MARGIN_BYTES)
        # If another program has filled the disk, emptying a small database would not free it.
        return max(allowed_bytes, MIN_FREE_BYTES) - self.used_bytes


def measure(connection: sqlite3.Connection, free_bytes: int) -> DiskSpace:
    """Return the use of the database's pages, together with `free_bytes`."""
    page_bytes = _pragma(connection, "page_size")
    reusable_bytes = page_bytes * _pragma(connection, "freelist_count")
    used_bytes = page_bytes * _pragma(connection, "page_count") - reusable_bytes
    return DiskSpace(free_bytes, used_bytes, reusable_bytes)


def reclaim(connection: sqlite3.Connection, space: DiskSpace, *, expects_growth: bool) -> None:
    """Return a limited amount of unused space to the file system."""
    is_low = space.free_bytes < LOW_SPACE_BYTES
    is_wasteful = space.reusable_bytes > space.used_bytes // 4 and not expects_growth
    should_shrink = space.reusable_bytes >= MIN_SHRINK_BYTES and (is_low or is_wasteful)
    try:
        if should_shrink:
            _shrink(connection, space)
        if should_shrink or is_low:
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    except sqlite3.OperationalError as e:
        if classify_write(e) not in (ErrorKind.FULL, ErrorKind.TEMPORARY):
            raise


def _shrink(connection: sqlite3.Connection, space: DiskSpace) -> None:
    budget_bytes = space.free_bytes // 2  # The pages that move pass through the WAL.
    if _pragma(connection, "auto_vacuum") == _INCREMENTAL:
        page_count = min(budget_bytes, MAX_SHRINK_BYTES) // _pragma(connection, "page_size")
        connection.executescript(f"PRAGMA incremental_vacuum({max(1, page_count)})")
    elif space.used_bytes <= min(budget_bytes, MAX_REBUILD_BYTES, space.reusable_bytes):
        # A file of release 0.3.0 or earlier can shrink only by being rebuilt once.
        connection.executescript("PRAGMA auto_vacuum=INCREMENTAL; VACUUM")


def _pragma(connection: sqlite3.Connection, name: str) -> int:
    value: int = connection.execute(f"PRAGMA {name}").fetchall()[0][0]
    return value
