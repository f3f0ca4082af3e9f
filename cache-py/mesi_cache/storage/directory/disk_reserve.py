"""The two files that reserve disk space.

When the disk fills up, the node releases one reserve so that the writes in progress can complete.
It rejects new writes until that reserve is filled again. A second reserve lets the node restart on
a full disk.
"""

import os
from collections.abc import Callable
from pathlib import Path

from mesi_cache.vendor.nodekit.lifecycle.disk.errors import indicates_full_disk
from mesi_cache.vendor.nodekit.lifecycle.disk.space import ReserveFile
from mesi_cache.vendor.nodekit.system.files import try_unlink

WRITE_RESERVE_BYTES = 1 << 20
STARTUP_RESERVE_BYTES = 1 << 18


def unless_disk_is_full[*Ts](operation: Callable[[*Ts], None], *args: *Ts) -> None:
    """Run a write or a sync that may be skipped. `free_space.py` reports a full disk."""
    try:
        operation(*args)
    except OSError as e:
        if not indicates_full_disk(e):
            raise


class DiskReserve:
    """A reserve of `size` bytes, whose state each request can check without a system call."""

    def __init__(self, path: Path, size: int) -> None:
        self._file = ReserveFile(path)
        self._size = size
        if not os.access(path, os.W_OK):  # Root may have left the file behind.
            try_unlink(path)
        self.is_allocated = self._file.size_bytes() >= size

    @classmethod
    def for_writes(cls, directory: Path) -> DiskReserve:
        """Return the reserve that lets writes in progress complete."""
        return cls(directory / "reserve.bin", WRITE_RESERVE_BYTES)

    @classmethod
    def for_startup(cls, directory: Path) -> DiskReserve:
        """Return the reserve that lets the node start."""
        return cls(directory / "reserve-start.bin", STARTUP_RESERVE_BYTES)

    def allocate(self, min_free: int = 0) -> None:
        """Fill the reserve if that leaves `min_free` bytes free. This may wait for the disk."""
        self.is_allocated = self._file.fill(self._size, min_free_bytes=min_free)

    def release(self) -> bool:
        """Free the reserved space, and return whether there was any."""
        self.is_allocated = False
        return self._file.release()
