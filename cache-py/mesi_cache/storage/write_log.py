"""A node's write log, which holds acknowledged writes until the store has them.

The log consists of segment files, each of which is a sequence of frames. A frame has a 4-byte
length, a 4-byte CRC-32 and a MessagePack payload.

Frames are appended with a plain `write`, which survives a process crash. Only frames covered by
`sync` survive a power failure. A segment is deleted once the store has all of its entries.
"""

from __future__ import annotations

import logging
import shutil
import sys
import zlib
from collections.abc import Iterable, Iterator
from io import FileIO
from pathlib import Path

import msgspec

from mesi_cache.config import ConfigError
from mesi_cache.core.records import LogEntry
from mesi_cache.storage.disk_reserve import DISK_FULL, NO_SPACE_ERRNOS, DiskReserve
from mesi_cache.storage.ownership import give_files_to_owner
from mesi_cache.vendor.nodekit.system import files

log = logging.getLogger(__name__)

_HEADER_BYTES = 8
_decoder = msgspec.msgpack.Decoder(LogEntry)
_encoder = msgspec.msgpack.Encoder()


class WriteLog:
    """An append-only log of `LogEntry` records.

    `append` and `rotate` run on the event loop. The methods that wait for the disk run on one other
    thread.
    """

    def __init__(self, directory: Path, segment_number: int) -> None:
        self._directory = directory
        self.reserve = DiskReserve.for_writes(directory)
        self._segment_number = segment_number  # Of `_file`. It exceeds that of any older segment.
        self._file = self._create(segment_number)
        self._next_file: FileIO | None = None  # Created by `prepare`, and taken by `rotate`.
        self._unsynced: list[FileIO] = []  # Rotated segments that still need a final sync.
        self._backlog = bytearray()  # Did not fit on the full disk. It may begin inside a frame.
        self.size = 0  # Of the current segment, including the backlog.

    @classmethod
    def recover(cls, directory: Path, *, strict: bool) -> tuple[WriteLog, list[LogEntry]]:
        """Read all segments, oldest first, and start a new one.

        A torn frame at the end of a segment is the normal result of a crash, and is discarded.

        Args:
            directory: The data directory.
            strict: Whether every acknowledged frame was synced. If so, a bad frame followed by good
                ones indicates corruption.

        Raises:
            ConfigError: `strict` is true and a segment is corrupt.
        """
        segments = sorted(directory.glob("log-*.bin"))
        entries: list[LogEntry] = []
        for path in segments:
            if not path.stat().st_size:
                continue  # It may be unreadable, if root was killed right after creating it.
            entries.extend(_read_segment(path, strict=strict))
            # Recovered entries will be served, so make sure that they are durable.
            _sync_file(path)
        last_segment = int(segments[-1].stem.removeprefix("log-")) if segments else 0
        write_log = cls(directory, last_segment + 1)
        if not entries:
            write_log.drop(last_segment)
        return write_log, entries

    def append(self, entries: Iterable[LogEntry]) -> None:
        """Write `entries` to the operating system, without syncing.

        If the disk is full, the remainder is buffered until `flush_backlog` succeeds.

        Raises:
            OSError: The write failed for another reason.
        """
        frames = bytearray()
        for entry in entries:
            payload = _encoder.encode(entry)
            frames += len(payload).to_bytes(4, "little")
            frames += zlib.crc32(payload).to_bytes(4, "little")
            frames += payload
        self.size += len(frames)
        if self._backlog:
            self._backlog += frames
        else:
            self._write(frames)

    def _write(self, frames: bytearray) -> None:
        """Write `frames`.

        On a full disk, free the reserved space first and then use the backlog.
        """
        unwritten = memoryview(frames)
        while unwritten:
            try:
                unwritten = unwritten[self._file.write(unwritten) :]
            except OSError as e:
                if e.errno not in NO_SPACE_ERRNOS:
                    raise
                if not self.reserve.release():
                    self._backlog = bytearray(unwritten)
                    return
                log.warning("%s: rejecting writes until space is available", DISK_FULL)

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
        """Make everything that was appended so far durable, in all segments."""
        file, rotated = self._file, self._unsynced[:]
        for segment in rotated:
            files.sync(segment.fileno())
            segment.close()
        del self._unsynced[: len(rotated)]
        if file not in rotated:  # The event loop may have rotated since `file` was read.
            files.sync(file.fileno())

    def prepare(self) -> None:
        """Create the next segment, so that `rotate` does not have to wait for the disk."""
        if self._next_file is None:
            self._next_file = self._create(self._segment_number + 1)

    @property
    def previous_segment(self) -> int:
        """The number of the segment that precedes the current one."""
        return self._segment_number - 1

    def rotate(self) -> None:
        """Switch to the segment that `prepare` created."""
        if self._next_file is None:
            raise ValueError("call prepare() before rotate()")
        self._unsynced.append(self._file)
        self._file, self._next_file = self._next_file, None
        self._segment_number += 1
        self.size = 0

    def drop(self, last_segment: int) -> None:
        """Delete all segments up to and including `last_segment`, which must be synced.

        The oldest segment is deleted first. Otherwise a crash could leave an old segment without
        its successors, and recovery would restore outdated records.
        """
        for path in sorted(self._directory.glob("log-*.bin")):
            if int(path.stem.removeprefix("log-")) <= last_segment:
                files.unlink(path)

    def copy_to(self, directory: Path) -> None:
        """Copy all segments into `directory`."""
        for path in self._directory.glob("log-*.bin"):
            shutil.copy(path, directory)

    def close(self) -> None:
        """Close all segment files."""
        for file in (*self._unsynced, self._file):
            file.close()
        if self._next_file is not None:
            self._next_file.close()

    def _create(self, segment_number: int) -> FileIO:
        path = self._directory / f"log-{segment_number:010d}.bin"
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


def _read_segment(path: Path, *, strict: bool) -> list[LogEntry]:
    """Return the valid entries of one segment. See `WriteLog.recover` for `strict`."""
    data = path.read_bytes()
    entries: list[LogEntry] = []
    end = 0
    for entry, end in _iter_frames(data, 0):  # noqa: B007 - used after the loop
        entries.append(entry)
    if end < len(data):
        discarded_bytes = len(data) - end
        if strict and any(
            True for offset in range(end + 1, len(data)) for _ in _iter_frames(data, offset)
        ):
            raise ConfigError(
                f"{path} is damaged at byte {end}: valid records follow a corrupt one"
            )
        log.warning("%s: discarded %d bytes of an incomplete record", path.name, discarded_bytes)
    return entries


def _iter_frames(data: bytes, offset: int) -> Iterator[tuple[LogEntry, int]]:
    """Yield each valid frame from `offset` on, with its end offset. Stop at an invalid one."""
    while offset + _HEADER_BYTES <= len(data):
        length = int.from_bytes(data[offset : offset + 4], "little")
        end = offset + _HEADER_BYTES + length
        payload = data[offset + _HEADER_BYTES : end]
        if not length or end > len(data):
            return
        if zlib.crc32(payload) != int.from_bytes(data[offset + 4 : offset + 8], "little"):
            return
        try:
            entry = _decoder.decode(payload)
        except msgspec.MsgspecError:
            return
        yield entry, end
        offset = end
