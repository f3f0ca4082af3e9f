"""Room on the disk: files in reserve, so that what was begun can be ended on a full one.

While the first cannot be had, nobody may begin a change that needs room. The second is for a start.
"""

from __future__ import annotations

import errno
import shutil
from pathlib import Path

from mesi_cache.vendor.nodekit.system.files import unlink

FULL = "the disk is full"
NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


class Reserve:
    """`size` bytes. `take` is quick, `make` may wait for the disk."""

    def __init__(self, path: Path, size: int) -> None:
        self._path = path
        self._size = size
        self.is_there = path.exists()

    @classmethod
    def to_go_on(cls, directory: Path) -> Reserve:
        return cls(directory / "reserve.bin", 1 << 20)

    @classmethod
    def to_start(cls, directory: Path) -> Reserve:
        return cls(directory / "reserve-start.bin", 1 << 18)

    def make(self, free: int = 0) -> bool:
        """Have it, if as many bytes are `free` then."""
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
        """Use it up. False: it has been."""
        if not self.is_there:
            return False
        unlink(self._path, missing_ok=True)
        self.is_there = False
        return True
