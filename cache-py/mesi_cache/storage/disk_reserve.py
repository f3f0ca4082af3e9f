"""Placeholder files that reserve disk space.

When the disk fills up, the node deletes one reserve so that the writes in progress can complete. It
rejects new writes until that reserve has been recreated. A second reserve lets the node restart on
a full disk.
"""

from __future__ import annotations

import errno
import shutil
from pathlib import Path

from mesi_cache.vendor.nodekit.system.files import unlink

FULL = "the disk is full"
NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


class Reserve:
    """A file of `size` bytes. `release` is fast, whereas `allocate` may wait for the disk."""

    def __init__(self, path: Path, size: int) -> None:
        self._path = path
        self._size = size
        self.is_there = path.exists()

    @classmethod
    def to_go_on(cls, directory: Path) -> Reserve:
        """Return the reserve that lets writes in progress complete."""
        return cls(directory / "reserve.bin", 1 << 20)

    @classmethod
    def to_start(cls, directory: Path) -> Reserve:
        """Return the reserve that lets the node start."""
        return cls(directory / "reserve-start.bin", 1 << 18)

    def make(self, free: int = 0) -> bool:
        """Create the file if that leaves `min_free` bytes free. Return whether it exists."""
        if self.is_there or shutil.disk_usage(self._path.parent).free < self._size + free:
            return self.is_there
        try:
            self._path.write_bytes(bytes(self._size))
        except OSError as e:
            if e.errno not in NO_ROOM:
                raise
            unlink(self._path, missing_ok=True)
        else:
            self.is_there = True
        return self.is_there

    def take(self) -> bool:
        """Delete the file to free its space. Return False if it was not allocated."""
        if not self.is_there:
            return False
        unlink(self._path, missing_ok=True)
        self.is_there = False
        return True
