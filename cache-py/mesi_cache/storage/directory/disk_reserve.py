"""Placeholder files that reserve disk space.

When the disk fills up, the node deletes one reserve so that the writes in progress can complete. It
rejects new writes until that reserve has been recreated. A second reserve lets the node restart on
a full disk.
"""

from __future__ import annotations

import errno
import shutil
from pathlib import Path

from mesi_cache.vendor.nodekit.system.files import try_unlink

DISK_FULL = "the disk is full"
NO_SPACE_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
WRITE_RESERVE_BYTES = 1 << 20
STARTUP_RESERVE_BYTES = 1 << 18


class DiskReserve:
    """A file of `size` bytes. `release` is fast, whereas `allocate` may wait for the disk."""

    def __init__(self, path: Path, size: int) -> None:
        self._path = path
        self._size = size
        self.is_allocated = path.exists()

    @classmethod
    def for_writes(cls, directory: Path) -> DiskReserve:
        """Return the reserve that lets writes in progress complete."""
        return cls(directory / "reserve.bin", WRITE_RESERVE_BYTES)

    @classmethod
    def for_startup(cls, directory: Path) -> DiskReserve:
        """Return the reserve that lets the node start."""
        return cls(directory / "reserve-start.bin", STARTUP_RESERVE_BYTES)

    def allocate(self, min_free: int = 0) -> bool:
        """Create the file if that leaves `min_free` bytes free. Return whether it exists."""
        if not self.is_allocated:
            self.is_allocated = self._create(min_free)
        return self.is_allocated

    def lost_files(self) -> list[Path]:
        """Return the file if another program has deleted it."""
        return [self._path] if not self._path.exists() and self.is_allocated else []

    def restore(self) -> None:
        """Create the file again if another program has deleted it."""
        if self.lost_files() and not self._create(0):
            self.is_allocated = False

    def _create(self, min_free: int) -> bool:
        if shutil.disk_usage(self._path.parent).free < self._size + min_free:
            return False
        try:
            self._path.write_bytes(bytes(self._size))
        except OSError as e:
            if e.errno not in NO_SPACE_ERRNOS:
                raise
            try_unlink(self._path)
            return False
        return True

    def release(self) -> bool:
        """Delete the file to free its space. Return False if it was not allocated or is in use."""
        if not self.is_allocated:
            return False
        self.is_allocated = False  # First, so that `lost_files` does not report the file.
        return try_unlink(self._path)
