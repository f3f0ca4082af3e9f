"""A node's write log, which holds acknowledged writes until the store has them.

The log consists of segment files, each of which is a sequence of frames. A frame has a 4-byte
length, a 4-byte CRC-32 and a MessagePack payload.

Frames are appended with a plain `write`, which survives a process crash. Only frames covered by
`sync` survive a power failure. A segment is deleted once the store has all of its entries.
"""

import shutil
import sys
import zlib
from collections.abc import Iterable
from contextlib import suppress
from io import FileIO
from pathlib import Path

import msgspec

from mesi_cache.core.records import LogEntry
from mesi_cache.storage.damage import LostFileError
from mesi_cache.storage.directory.disk_reserve import DiskReserve
from mesi_cache.storage.log.log_reader import (
    LogContents,
    list_segments,
    segment_number,
    segment_path,
)
from mesi_cache.storage.log.progress_file import ProgressFile
from mesi_cache.storage.ownership import give_files_to_owner
from mesi_cache.storage.store import LogStart
from mesi_cache.vendor.nodekit.lifecycle.disk.errors import indicates_full_disk
from mesi_cache.vendor.nodekit.lifecycle.disk.file_watch import is_lost
from mesi_cache.vendor.nodekit.system import files


class WriteLog:
    """An append-only log of `LogEntry` records.

    `append` and `rotate` run on the event loop. The methods that wait for the disk run on one other
    thread.
    """

    def __init__(
        self, directory: Path, recovered: LogContents, saved: LogStart, commit_count: int
    ) -> None:
        """Make the recovered entries durable, because they will be served, and start a segment.

        Args:
            directory: The data directory.
            recovered: The contents of the existing segments.
            saved: The start of the log according to the database.
            commit_count: The number of transactions in the database.
        """
        self._directory = directory
        self.recovered_start = saved
        # Dropped, but not yet deleted. Recovery skips them, because they precede `LogStart`.
        self.obsolete_segments: list[Path] = []
        self.reserve = DiskReserve.for_writes(directory)
        for path in recovered.segments:
            if path.stat().st_size:
                _sync_file(path)
        last_segment = max((saved.segment, *map(segment_number, list_segments(directory))))
        self._segment_number = last_segment + 1  # Of `_file`. It exceeds that of any older segment.
        self._file = self._create(self._segment_number)
        self._next_file: FileIO | None = None  # Created by `prepare`, and taken by `rotate`.
        self._unsynced: list[FileIO] = []  # Rotated segments that still need a final sync.
        self._sync_error: OSError | None = None  # The error of the first failed `sync`.
        self._backlog = bytearray()  # Did not fit on the full disk. It may begin inside a frame.
        self.size = 0  # Of the current segment, including the backlog.
        # The offset at which the current segment begins, and the one up to which the operating
        # system has every frame. See `progress_file.py`.
        self._start_offset = self.written_offset = max(recovered.end_offset, saved.offset)
        self.progress = ProgressFile(
            directory, self.written_offset, commit_count, recovered.last_write_us
        )
        if not recovered.entries:
            self.drop(last_segment)

    def append(self, entries: Iterable[LogEntry]) -> int:
        """Write `entries` to the operating system without syncing, and return their size.

        If the disk is full, the remainder is buffered until `flush_backlog` succeeds.

        Raises:
            OSError: The write failed for another reason.
        """
        frames = bytearray()
        for entry in entries:
            payload = msgspec.msgpack.encode(entry)
            frames += len(payload).to_bytes(4, "little")
            frames += zlib.crc32(payload).to_bytes(4, "little")
            frames += payload
        self.size += len(frames)
        if self._backlog:
            self._backlog += frames
        else:
            self._write(frames)
        return len(frames)

    def _write(self, frames: bytearray) -> None:
        """Write `frames`.

        On a full disk, free the reserved space first and then use the backlog.
        """
        unwritten = memoryview(frames)
        while unwritten:
            try:
                unwritten = unwritten[self._file.write(unwritten) :]
            except OSError as e:
                if not indicates_full_disk(e):
                    raise
                if not self.reserve.release():
                    self._backlog = bytearray(unwritten)
                    return
        self.written_offset = self._start_offset + self.size
        self.progress.record_write(self.written_offset)

    @property
    def has_backlog(self) -> bool:
        """Whether some entries could not be written because the disk is full."""
        return bool(self._backlog)

    def flush_backlog(self) -> bool:
        """Try to write the buffered entries. Return False if the disk is still full."""
        backlog, self._backlog = self._backlog, bytearray()
        self._write(backlog)
        return not self._backlog

    def sync(self) -> None:
        """Make everything that was appended so far durable, in all segments.

        Raises:
            OSError: This sync or an earlier one has failed. The kernel may have dropped the dirty
                pages, so a later fsync can succeed without storing them.
        """
        if self._sync_error is not None:
            raise self._sync_error
        try:
            self._sync_segments()
        except OSError as e:
            self._sync_error = e
            raise

    def _sync_segments(self) -> None:
        offset = self.written_offset
        file, rotated = self._file, self._unsynced[:]
        for segment in rotated:
            files.sync(segment.fileno())
            segment.close()
        del self._unsynced[: len(rotated)]
        if file not in rotated:  # The event loop may have rotated since `file` was read.
            files.sync(file.fileno())
        self.progress.record_sync(offset)

    def verify_files(self) -> None:
        """Raise `LostFileError` if the current segment or `progress.bin` is deleted or replaced."""
        self.progress.verify_exists()
        file = self._file  # The event loop may rotate, after which the writer thread closes it.
        path = Path(str(file.name))
        with suppress(ValueError):  # The file is closed.
            if is_lost(path, file.fileno()) and file is self._file:
                raise LostFileError(path)

    def prepare(self) -> None:
        """Create the next segment, so that `rotate` does not have to wait for the disk."""
        self.verify_files()  # In an emptied directory, a segment would look like a remnant.
        if self._next_file is None:
            self._next_file = self._create(self._segment_number + 1)

    @property
    def current_start(self) -> LogStart:
        """The beginning of the current segment."""
        return LogStart(self._segment_number, self._start_offset)

    def rotate(self) -> None:
        """Switch to the segment that `prepare` created."""
        if self._next_file is None:
            raise ValueError("call prepare() before rotate()")
        self._unsynced.append(self._file)
        self._file, self._next_file = self._next_file, None
        self._segment_number += 1
        self._start_offset, self.size = self.written_offset, 0

    def drop(self, last_segment: int) -> None:
        """Delete all segments up to and including `last_segment`, which must be synced.

        The progress is synced first. From then on, it is the only evidence that the database must
        have the entries of these segments.
        """
        self.progress.sync()
        self.obsolete_segments = [
            path for path in list_segments(self._directory) if segment_number(path) <= last_segment
        ]
        self.delete_obsolete_segments()

    def delete_obsolete_segments(self) -> None:
        """Delete the dropped segments, except for those that another program has open."""
        self.obsolete_segments = [
            path for path in self.obsolete_segments if not files.try_unlink(path)
        ]

    def copy_to(self, directory: Path) -> None:
        """Copy the segments that are still needed into `directory`."""
        for path in set(list_segments(self._directory)).difference(self.obsolete_segments):
            shutil.copy(path, directory)

    def close(self) -> None:
        """Close all segment files."""
        for file in (*self._unsynced, self._file):
            file.close()
        if self._next_file is not None:
            self._next_file.close()
        self.progress.close()

    def _create(self, number: int) -> FileIO:
        path = segment_path(self._directory, number)
        file = path.open("xb", buffering=0)
        try:
            give_files_to_owner(self._directory)
            files.sync_directory(self._directory)
        except OSError:  # The disk may be full. Remove the file so that a retry can create it.
            file.close()
            files.unlink(path)
            raise
        return file


def _sync_file(path: Path) -> None:
    # Only Windows needs write access, which is missing if root has left the segment behind.
    with path.open("rb+" if sys.platform == "win32" else "rb") as file:
        files.sync(file.fileno())
