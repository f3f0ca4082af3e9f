"""The accounting of disk space, and the return of space that deleted values have used.

A value needs space three times before it is stored: in the log, in SQLite's WAL and in the database
file. If the node accepted writes until the log failed, it could neither save them nor save the
deletes that would free space. It therefore rejects writes while there is still room for both.

The WAL holds every page that a transaction changes, so small writes to scattered keys can need a
hundred times their size there. A save that might not fit is therefore split into several
transactions, and the WAL is emptied between them.

If another program takes that room and the node's reserve, only the affected keys are blocked.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from mesi_cache.vendor.nodekit.lifecycle.disk.errors import ErrorKind, classify_write

MIN_FREE_BYTES = 2 << 20  # For deletes, for the writes in progress, and for the small files.
LOW_SPACE_BYTES = 64 << 20  # With less free space, the WAL is emptied after every checkpoint.
# The *margin* is the share of the space that eviction keeps free for bursts of writes.
MARGIN = 1 / 3
# The margin while this node also stores the keys of a member that may be restarting. It is also the
# point at which a node with `--store_bytes` hands over its keys.
RESTART_MARGIN = 1 / 8
MIN_MARGIN_BYTES = 2 << 20
MAX_MARGIN_BYTES = 256 << 20
ROW_WAL_BYTES = 16 << 10  # A row changes about four pages of its table, checksums and indexes.
DELETE_ROOM_BYTES = 256 << 10  # What a transaction that stores values leaves free.
OVERFLOW_BYTES = 1 << 10  # The allowance for the part of its last page that a row leaves unused.
MIN_SHRINK_BYTES = 1 << 20
MAX_SHRINK_BYTES = 8 << 20  # Per checkpoint, because the writer thread also syncs the log.
MAX_REBUILD_BYTES = 32 << 20
_INCREMENTAL = 2  # A value of `PRAGMA auto_vacuum`.


class DiskSpace(NamedTuple):
    """One measurement.

    Attributes:
        free_bytes: The free space of the file system, once the WAL is copied to the database.
        used_bytes: The size of the database's pages that hold data.
        reusable_bytes: The size of its other pages, which only the database can use.
    """

    free_bytes: int
    used_bytes: int
    reusable_bytes: int

    def headroom(self, unsaved_bytes: int) -> int:
        """Return how many more bytes may be logged. Both sizes are padded (see `padded_size`)."""
        for_all = self.free_bytes + self.reusable_bytes - MIN_FREE_BYTES - 2 * unsaved_bytes
        for_log_and_wal = self.free_bytes - MIN_FREE_BYTES // 4 - unsaved_bytes
        return min(for_all // 3, for_log_and_wal // 2)

    @property
    def transaction_bytes(self) -> int:
        """The size of the pages that one transaction may write.

        They must fit into the database too. SQLite could otherwise never empty the WAL again.
        """
        for_both = (self.free_bytes + self.reusable_bytes) // 2
        return min(self.free_bytes, for_both) - DELETE_ROOM_BYTES

    def growth_bytes(self, margin: float) -> float:
        """Return how much the database may grow until only `margin` is free. It can be negative."""
        available_bytes = self.used_bytes + self.reusable_bytes + self.free_bytes - MIN_FREE_BYTES
        margin_bytes = min(max(available_bytes * margin, MIN_MARGIN_BYTES), MAX_MARGIN_BYTES)
        # If another program has filled the disk, emptying a small database would not free it.
        return max(available_bytes - margin_bytes, MIN_FREE_BYTES) - self.used_bytes


def padded_size(log_bytes: int, entry_count: int) -> int:
    """Return the size of log entries, plus an allowance for the unused parts of their pages."""
    return log_bytes + min(log_bytes, entry_count * OVERFLOW_BYTES)


def measure(connection: sqlite3.Connection, free_bytes: int, file_bytes: int) -> DiskSpace:
    """Return the use of the pages of a database whose file has the size `file_bytes`."""
    page_bytes = _pragma(connection, "page_size")
    reusable_bytes = page_bytes * _pragma(connection, "freelist_count")
    used_bytes = page_bytes * _pragma(connection, "page_count") - reusable_bytes
    pending_bytes = max(0, used_bytes + reusable_bytes - file_bytes)  # New pages in the WAL.
    return DiskSpace(free_bytes - pending_bytes, used_bytes, reusable_bytes)


def reclaim(connection: sqlite3.Connection, space: DiskSpace, *, expects_growth: bool) -> None:
    """Return a limited amount of unused space to the file system."""
    is_low = space.free_bytes < LOW_SPACE_BYTES
    is_wasteful = space.reusable_bytes > space.used_bytes // 4 and not expects_growth
    should_shrink = space.reusable_bytes >= MIN_SHRINK_BYTES and (is_low or is_wasteful)
    if should_shrink or is_low:
        empty_wal(connection)  # Shrinking needs that space.
    if should_shrink:
        with if_possible():
            _shrink(connection, space)
        empty_wal(connection)


def empty_wal(connection: sqlite3.Connection) -> None:
    """Copy the WAL to the database and return its space, unless the file is busy or cannot grow."""
    with if_possible():
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()


@contextmanager
def if_possible() -> Iterator[None]:
    """End the block without an error if the disk is full or the file is busy."""
    try:
        yield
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
