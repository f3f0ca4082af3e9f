"""The file `progress.bin`, which records how much the write log and the database must contain.

A log that has lost its end looks like a log that was never longer, and SQLite silently drops the
end of a damaged WAL. This file lets recovery notice both. Each number is recorded after the work
that it describes, so an outdated or missing file never causes a false alarm. The file therefore
needs no sync for each write, and a full copy-on-write file system may reject an update.

An *offset* counts the bytes of all complete frames that the log has ever contained.
"""

import logging
import struct
import zlib
from pathlib import Path
from typing import NamedTuple

from mesi_cache.storage.damage import LostFileError
from mesi_cache.storage.directory.disk_reserve import unless_disk_is_full
from mesi_cache.vendor.nodekit.lifecycle.disk.errors import indicates_damage
from mesi_cache.vendor.nodekit.lifecycle.disk.file_watch import is_lost
from mesi_cache.vendor.nodekit.peers.cluster_clock import HostClocks
from mesi_cache.vendor.nodekit.system import files

log = logging.getLogger(__name__)

PROGRESS_FILE = "progress.bin"
# The file has two records, each of some numbers and their CRC-32. The event loop writes the first
# one, and the writer thread the second. In release 0.4.0, the first had only two numbers too.
_WRITE_RECORD, _SYNC_RECORD = struct.Struct("<QQQ"), struct.Struct("<QQ")
_CRC_BYTES = 4


class Progress(NamedTuple):
    """The contents of the file.

    Attributes:
        written_offset: The offset up to which the operating system has received the log.
        boot: A hash of the machine's boot ID at that time, or 0 if the system has none.
        synced_offset: The offset up to which the log survives a power failure.
        commit_count: The number of durable transactions in the database.
        last_write_us: The cluster time of the latest logged write, or 0 if that is not known.
    """

    written_offset: int
    boot: int
    synced_offset: int
    commit_count: int
    last_write_us: int = 0

    @property
    def is_from_this_boot(self) -> bool:
        """Whether a power failure since the file was written can be ruled out."""
        return self.boot != 0 and self.boot == _current_boot()


def read_progress(directory: Path) -> Progress | None:
    """Return the recorded progress, or None if the file is missing or damaged."""
    path = directory / PROGRESS_FILE
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as e:
        # Root may have left the file behind.
        if not (indicates_damage(e, path) or isinstance(e, PermissionError)):
            raise
        log.info("ignoring %s, which is not readable: %s", path, e.strerror or e)
        return None
    for layout in (_WRITE_RECORD, _SYNC_RECORD):
        if len(content) == layout.size + _SYNC_RECORD.size + 2 * _CRC_BYTES:
            first = layout.unpack_from(content)
            second = _SYNC_RECORD.unpack_from(content, layout.size + _CRC_BYTES)
            if content == _with_crc(layout.pack(*first)) + _with_crc(_SYNC_RECORD.pack(*second)):
                return Progress(*first[:2], *second, *first[2:])
    log.warning("%s is damaged, and will be rewritten", path)
    return None


class ProgressFile:
    """The writer of the file. The constructor stores the state that recovery has made durable."""

    def __init__(self, directory: Path, offset: int, commit_count: int, last_write_us: int) -> None:
        path = self._path = directory / PROGRESS_FILE
        self.last_write_us = last_write_us  # The next `record_write` stores it.
        self._boot, self.synced_offset, self._commit_count = _current_boot(), offset, commit_count
        write_record = _with_crc(_WRITE_RECORD.pack(offset, self._boot, self.last_write_us))
        sync_record = _with_crc(_SYNC_RECORD.pack(offset, self._commit_count))
        files.write_durably(path, write_record + sync_record)
        # Each thread has its own descriptor, because Windows cannot write at a given position.
        self._loop_file = path.open("r+b", buffering=0)
        self._writer_file = path.open("r+b", buffering=0)

    def verify_exists(self) -> None:
        """Raise `LostFileError` if the file has been deleted or replaced."""
        if is_lost(self._path, self._writer_file.fileno()):
            raise LostFileError(self._path)

    def record_write(self, offset: int) -> None:
        """Record that the log has been written up to `offset`. Call this on the event loop."""
        record = _with_crc(_WRITE_RECORD.pack(offset, self._boot, self.last_write_us))
        unless_disk_is_full(files.overwrite, self._loop_file, 0, record)

    def record_sync(self, offset: int) -> None:
        """Record that the log is durable up to `offset`. Call this on the writer thread."""
        self.synced_offset = offset
        record = _with_crc(_SYNC_RECORD.pack(offset, self._commit_count))
        unless_disk_is_full(
            files.overwrite, self._writer_file, _WRITE_RECORD.size + _CRC_BYTES, record
        )

    def record_commit(self, commit_count: int) -> None:
        """Record a durable transaction of the database. Call this on the writer thread."""
        self._commit_count = commit_count
        self.record_sync(self.synced_offset)

    def sync(self) -> None:
        """Make the recorded numbers survive a power failure, unless the disk is full."""
        unless_disk_is_full(files.sync, self._writer_file.fileno())

    def close(self) -> None:
        """Close the file."""
        for file in (self._loop_file, self._writer_file):
            file.close()


def _current_boot() -> int:
    return zlib.crc32(HostClocks().boot_id().encode())


def _with_crc(numbers: bytes) -> bytes:
    return numbers + zlib.crc32(numbers).to_bytes(_CRC_BYTES, "little")
