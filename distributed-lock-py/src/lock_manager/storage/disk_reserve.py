"""Room on the disk, and what to do without.

A write that fails for lack of room has written nothing that counts: SQLite takes the transaction
back, and it can be tried again. (After a failed fsync nothing can: nobody knows what is there.)
But releases need room, and so do votes and the snapshot that lets the log go. So a node keeps a
reserve: a file whose only use is to be cut when a write has no room. It goes slice by slice, since
whoever filled the disk takes whatever is free.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
import sys
from pathlib import Path

if sys.platform != "win32":
    import resource

LOW_BYTES = 32 << 20  # less is as good as nothing; of a small disk one part in so many
LOW_ONE_IN = 16
AGAIN = 3  # times as much must be free before the disk counts as empty enough again
RESERVE_ONE_IN = 4  # of LOW_BYTES
START_BYTES = 128 << 10
_FRAME_BYTES = 4096 + 24  # of the WAL


class NoRoom(Exception):
    """The transaction was taken back; nothing is stored of it."""


class Room:
    """Of the disk that holds `directory`."""

    def __init__(self, directory: Path) -> None:
        self.is_full = False
        self._directory = directory
        self._reserve = directory / "reserve"

    def look(self) -> bool:
        """Whether the disk is full now; if not, the reserve is filled up. Raises OSError."""
        usage = shutil.disk_usage(self._directory)
        low = min(LOW_BYTES, usage.total // LOW_ONE_IN)
        # The writer's thread may `give` meanwhile: the answer is this look's own.
        full = self.is_full = usage.free < (low * AGAIN if self.is_full else low)
        if not full and self._kept_bytes() < low // RESERVE_ONE_IN:
            _allocate(self._reserve, low // RESERVE_ONE_IN)
        return full

    def give(self, size: int) -> bool:
        """A write has no room: free so many bytes of the reserve. False: there is none."""
        self.is_full = True
        try:
            kept = self._kept_bytes()
            os.truncate(self._reserve, max(0, kept - size))
        except OSError:
            return False
        return kept > 0

    def give_to_start(self) -> None:
        """SQLite needs a little room even to read. Raises OSError."""
        if shutil.disk_usage(self._directory).free < START_BYTES:
            self.give(START_BYTES)

    def _kept_bytes(self) -> int:
        return self._reserve.stat().st_size if self._reserve.exists() else 0


def _allocate(path: Path, size: int) -> None:
    with path.open("wb") as file:
        if hasattr(os, "posix_fallocate"):
            os.posix_fallocate(file.fileno(), 0, size)
        else:
            file.write(bytes(size))


def lacks_room(error: sqlite3.Error, file: Path) -> bool:
    """Whether this is why a write to the database `file` failed: a full disk, or a limit on files
    (RLIMIT_FSIZE), which SQLite takes for a broken disk."""
    code = error.sqlite_errorcode
    if code == sqlite3.SQLITE_FULL:
        return True
    if code != sqlite3.SQLITE_IOERR_WRITE or sys.platform == "win32":
        return False
    limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    if limit == resource.RLIM_INFINITY:
        return False
    sizes = [one.stat().st_size for one in (file, Path(f"{file}-wal")) if one.exists()]
    return max(sizes, default=0) + _FRAME_BYTES > limit
