"""A reserve of free disk space.

On a full disk, the node cannot even serve reads, because they must be audited. It therefore rejects
new values while some space is left for audit entries, deletions, revocations and writes in flight.
A replica stops at half the reserve, so on an equally sized disk it can store everything that its
primary accepts.
"""

import logging
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from pathlib import Path

from secure_store.config import ConfigError
from secure_store.vendor.nodekit.lifecycle.disk.errors import indicates_full_disk
from secure_store.vendor.nodekit.lifecycle.disk.space import measure_space

log = logging.getLogger(__name__)

RESERVE_BYTES = 128 << 20  # At most a quarter of the disk.
SPARE_FACTOR = 1.5  # With this multiple of the reserve, a node has space to spare.
CHECK_INTERVAL_S = 0.05
STARTUP_BYTES = 8 << 20  # Enough for the write-ahead log and the small files that a start writes.


class DiskReserve:
    """A cached check of free disk space. Use it only on the event loop.

    Attributes:
        has_spare_space: Whether the latest check found clearly more than a primary's reserve.
        usable_bytes: The free space beyond the reserve at the latest check, which may be negative.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._checked_at_s = -inf
        self._is_full = False
        self.has_spare_space = True
        self.usable_bytes = inf

    def is_full(self, now_s: float, *, is_primary: bool, reusable_bytes: int = 0) -> bool:
        """Return whether free space is below the reserve. The result is cached briefly.

        `reusable_bytes` is unused space within the database file. It counts as free while a quarter
        of the reserve is left for the audit log, which cannot use it.
        """
        if now_s - self._checked_at_s >= CHECK_INTERVAL_S:
            self._checked_at_s = now_s
            self._check(1 if is_primary else 0.5, reusable_bytes)
        return self._is_full

    def _check(self, reserve_fraction: float, reusable_bytes: int) -> None:
        try:
            space = measure_space(self._directory)
        except OSError as e:  # Keep the last result. A failed disk is detected by the next commit.
            log.debug("cannot determine the free space in %s: %s", self._directory, e)
            return
        free, reserve = space.free_bytes, space.margin_bytes(RESERVE_BYTES, 4)
        self.usable_bytes = free - reserve_fraction * reserve
        if free >= reserve // 4:
            free += reusable_bytes
        self._is_full = free < reserve_fraction * reserve
        self.has_spare_space = free >= SPARE_FACTOR * reserve


@contextmanager
def explaining_full_disk(data_dir: Path) -> Iterator[None]:
    """Add the cause and the remedy to an error at startup, if the disk is full.

    The error alone is not enough, because SQLite reports only "disk I/O error" for some files.
    """
    try:
        yield
    except (ConfigError, OSError, sqlite3.Error) as e:
        if not data_dir.is_dir():
            raise
        free_bytes = measure_space(data_dir).free_bytes
        if free_bytes >= STARTUP_BYTES and not indicates_full_disk(e.__context__ or e):
            raise
        cause = f"{free_bytes >> 10} KiB free" if free_bytes < STARTUP_BYTES else "check the quota"
        raise ConfigError(
            f"{str(e).removesuffix('.')}. The disk of {data_dir} is full ({cause}): free at least "
            f"{STARTUP_BYTES >> 20} MiB outside that directory, or see docs/disks.md"
        ) from None
