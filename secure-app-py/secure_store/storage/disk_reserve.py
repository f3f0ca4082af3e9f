"""Whether the disk has room for more values.

Without any room nothing can be done, not even an audited read. So new values are refused while some
is left: for audit lines, deletes, revocations, and the writes that are under way. A replica stops
following at half of that: on disks alike it takes all that its primary still does.
"""

from __future__ import annotations

import errno
import logging
import sqlite3
from math import inf
from pathlib import Path
from shutil import disk_usage

log = logging.getLogger(__name__)

RESERVE_BYTES = 128 << 20  # of a small disk a quarter
LOOK_S = 0.05


class Space:
    """Used on the event loop."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._looked_s = -inf
        self._is_full = False

    def is_full(self, now_s: float, *, is_primary: bool) -> bool:
        """As it was at most LOOK_S ago."""
        if now_s - self._looked_s >= LOOK_S:
            self._looked_s = now_s
            self._look(1 if is_primary else 0.5)
        return self._is_full

    def _look(self, share: float) -> None:
        try:
            total, _, free = disk_usage(self._folder)
        except OSError as e:  # no reason to refuse: if the disk has failed, the commit tells
            log.debug("the free space of %s is not known: %s", self._folder, e)
            return
        was_full, self._is_full = self._is_full, free < share * min(RESERVE_BYTES, total // 4)
        if self._is_full != was_full:
            what = "refused" if self._is_full else "taken again"
            log.warning("%s has %d MiB free: new values are %s", self._folder, free >> 20, what)


def is_lack_of_room(error: Exception) -> bool:
    """Whether a write found no room. (A failed fsync has another code in SQLite, whatever its
    reason.)"""
    if isinstance(error, OSError):
        return error.errno == errno.ENOSPC
    return getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL
