"""A reserve of free disk space.

On a full disk, the node cannot even serve reads, because they must be audited. It therefore rejects
new values while some space is left for audit entries, deletions, revocations and writes in flight.
A replica stops at half the reserve, so on an equally sized disk it can store everything that its
primary accepts.
"""

from __future__ import annotations

import errno
import logging
import sqlite3
from math import inf
from pathlib import Path
from shutil import disk_usage

log = logging.getLogger(__name__)

RESERVE_BYTES = 128 << 20  # At most a quarter of the disk.
CHECK_INTERVAL_S = 0.05


class DiskReserve:
    """A cached check of free disk space. Use it only on the event loop."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._checked_at_s = -inf
        self._is_full = False

    def is_full(self, now_s: float, *, is_primary: bool) -> bool:
        """Return whether free space is below the reserve. The result is cached briefly."""
        if now_s - self._checked_at_s >= CHECK_INTERVAL_S:
            self._checked_at_s = now_s
            self._check(1 if is_primary else 0.5)
        return self._is_full

    def _check(self, reserve_fraction: float) -> None:
        try:
            total, _, free = disk_usage(self._directory)
        except OSError as e:  # Keep the last result. A failed disk is detected by the next commit.
            log.debug("cannot determine the free space in %s: %s", self._directory, e)
            return
        was_full = self._is_full
        self._is_full = free < reserve_fraction * min(RESERVE_BYTES, total // 4)
        if self._is_full != was_full:
            action = "rejected" if self._is_full else "accepted again"
            log.warning(
                "%s has %d MiB free: new values are %s", self._directory, free >> 20, action
            )


def is_disk_full_error(error: Exception) -> bool:
    """Return whether a write failed because the disk is full.

    A failed fsync never matches, because SQLite reports it with a different error code.
    """
    if isinstance(error, OSError):
        return error.errno == errno.ENOSPC
    return getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL
