"""Monitoring of free disk space, and a reserve for when it runs out.

SQLite rolls back a write that fails for lack of space, so the write can be retried. A failed fsync
is different, because the contents of the disk are then unknown.

Releases, votes and the snapshots that let the log shrink all need space too. Each node therefore
keeps a reserve file, which it truncates when a write runs out of space. The reserve is freed
gradually, because the process that filled the disk would use up any surplus.

Only a snapshot lets the store shrink, and the old data is deleted only after the snapshot is
complete. The disk therefore counts as full as soon as a second copy of the data would not fit.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
import sys
from pathlib import Path

if sys.platform != "win32":
    import resource

# The disk counts as full if its free space, less the room for a snapshot, is below the smaller of
# these two thresholds: a fixed size, and a fraction of the disk's capacity.
LOW_SPACE_BYTES = 32 << 20
LOW_SPACE_DIVISOR = 16
RECOVERY_FACTOR = 3  # A full disk counts as recovered only at this multiple of the threshold.
RESERVE_DIVISOR = 4  # The reserve is one quarter of the threshold.
STARTUP_BYTES = 128 << 10  # The free space that SQLite needs to open the database.
_FRAME_BYTES = 4096 + 24  # The size of one WAL frame.


class DiskFullError(Exception):
    """A transaction was rolled back for lack of disk space, and can be retried."""


class DiskReserve:
    """The free space and the reserve file of the disk that holds `directory`."""

    def __init__(self, directory: Path) -> None:
        self.is_full = False
        self.data_bytes = 0  # The size of the stored data, which estimates the next snapshot.
        self._directory = directory
        self._reserve_file = directory / "reserve"

    def check(self) -> bool:
        """Return whether the disk is full, and refill the reserve if it is not.

        Raises:
            OSError: The disk cannot be queried or the reserve cannot be written.
        """
        usage = shutil.disk_usage(self._directory)
        threshold = _threshold_bytes(usage.total)
        # Use a local variable, because the writer thread may set is_full concurrently.
        is_full = self.is_full = usage.free - self.data_bytes < (
            threshold * RECOVERY_FACTOR if self.is_full else threshold
        )
        if not is_full and self.reserved_bytes() < threshold // RESERVE_DIVISOR:
            _allocate(self._reserve_file, threshold // RESERVE_DIVISOR)
        return is_full

    def recovery_bytes(self) -> int:
        """Return the free space at which a full disk counts as recovered."""
        capacity_bytes = shutil.disk_usage(self._directory).total
        return _threshold_bytes(capacity_bytes) * RECOVERY_FACTOR + self.data_bytes

    def release(self, size: int) -> bool:
        """Free up to `size` bytes of the reserve. Return false if it was already empty."""
        self.is_full = True
        try:
            reserved_bytes = self.reserved_bytes()
            os.truncate(self._reserve_file, max(0, reserved_bytes - size))
        except OSError:
            return False
        return reserved_bytes > 0

    def release_for_startup(self) -> None:
        """Free the small amount of space that SQLite needs even to read, if necessary."""
        if shutil.disk_usage(self._directory).free < STARTUP_BYTES:
            self.release(STARTUP_BYTES)

    def reserved_bytes(self) -> int:
        """Return the current size of the reserve."""
        return self._reserve_file.stat().st_size if self._reserve_file.exists() else 0


def _threshold_bytes(capacity_bytes: int) -> int:
    return min(LOW_SPACE_BYTES, capacity_bytes // LOW_SPACE_DIVISOR)


def _allocate(path: Path, size: int) -> None:
    with path.open("wb") as file:
        if hasattr(os, "posix_fallocate"):
            os.posix_fallocate(file.fileno(), 0, size)
        else:
            file.write(bytes(size))


def is_out_of_space(error: sqlite3.Error, file: Path) -> bool:
    """Return whether a write to the database `file` failed for lack of space.

    This includes reaching `RLIMIT_FSIZE`, which SQLite reports as a generic I/O error.
    """
    code = getattr(error, "sqlite_errorcode", 0)
    if code == sqlite3.SQLITE_FULL:
        return True
    if code != sqlite3.SQLITE_IOERR_WRITE or sys.platform == "win32":
        return False
    limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    if limit == resource.RLIM_INFINITY:
        return False
    sizes = [path.stat().st_size for path in (file, Path(f"{file}-wal")) if path.exists()]
    return max(sizes, default=0) + _FRAME_BYTES > limit
