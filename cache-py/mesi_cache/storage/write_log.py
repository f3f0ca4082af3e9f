"""The home's write log: what it has acknowledged and not yet put into the store.

Segments of frames `length (4) | crc32 (4) | msgpack`, appended by a plain write: that survives the
death of every process on the machine. What survives the death of the machine is what `sync` has
covered. A segment goes once the store has everything that it says.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Iterable, Iterator
from io import FileIO
from pathlib import Path

import msgspec

from mesi_cache.config import ConfigError
from mesi_cache.core.step import LogEntry
from mesi_cache.storage.disk_reserve import FULL, NO_ROOM, Reserve
from mesi_cache.vendor.nodekit.system import files

log = logging.getLogger(__name__)

_HEADER = 8
_decoder = msgspec.msgpack.Decoder(LogEntry)
_encoder = msgspec.msgpack.Encoder()


class WriteLog:
    """Append-only; `append` and `rotate` on the event loop, the rest on one other thread."""

    def __init__(self, directory: Path, number: int) -> None:
        self._directory = directory
        self.reserve = Reserve.to_go_on(directory)
        self._number = number
        self._file = self._create(number)
        self._next: FileIO | None = None
        self._ended: list[FileIO] = []  # segments that `sync` has not seen since their last line
        self._unwritten = bytearray()  # the disk is full, and the reserve used up
        self.size = 0  # of the segment that is appended to

    @classmethod
    def recover(cls, directory: Path, *, strict: bool) -> tuple[WriteLog, list[LogEntry]]:
        """Read every segment, oldest first, and begin a new one.

        A torn end is what a crash leaves, and is cut off. With `strict` (every acknowledged frame
        was synced) a bad frame that good ones follow is damage, and raises ConfigError.
        """
        segments = sorted(directory.glob("log-*.bin"))
        lines: list[LogEntry] = []
        for path in segments:
            lines.extend(_read(path, strict=strict))
            _sync_file(path)  # the last life may not have: what is told from now on must stay
        last = int(segments[-1].stem.removeprefix("log-")) if segments else 0
        write_log = cls(directory, last + 1)
        if not lines:
            write_log.drop(last)
        return write_log, lines

    def append(self, lines: Iterable[LogEntry]) -> None:
        """Hand `lines` to the operating system. What a full disk does not take is kept, see
        `catch_up`. Raises OSError for one that fails."""
        frames = bytearray()
        for line in lines:
            payload = _encoder.encode(line)
            frames += len(payload).to_bytes(4, "little")
            frames += zlib.crc32(payload).to_bytes(4, "little")
            frames += payload
        self.size += len(frames)
        if self._unwritten:
            self._unwritten += frames
        else:
            self._write(frames)

    def _write(self, frames: bytearray) -> None:
        view = memoryview(frames)
        while view:
            try:
                view = view[self._file.write(view) :]
            except OSError as e:
                if e.errno not in NO_ROOM:
                    raise
                if not self.reserve.take():
                    self._unwritten = bytearray(view)
                    return
                log.warning("%s: no more changes until there is room", FULL)

    @property
    def is_behind(self) -> bool:
        """Not everything is written."""
        return bool(self._unwritten)

    def catch_up(self) -> bool:
        """Write the rest. False: there is no room for it yet."""
        unwritten, self._unwritten = self._unwritten, bytearray()
        self._write(unwritten)
        return not self._unwritten

    def sync(self) -> None:
        """Make what was appended so far survive a power cut, in whichever segment it is."""
        file, ended = self._file, self._ended[:]
        for each in ended:
            files.sync(each.fileno())
            each.close()
        del self._ended[: len(ended)]
        if file not in ended:  # (the event loop may have rotated since `file` was read)
            files.sync(file.fileno())

    def prepare(self) -> None:
        """Make the next segment, so that `rotate` need not wait for the disk."""
        if self._next is None:
            self._next = self._create(self._number + 1)

    @property
    def ended(self) -> int:
        """The number of the last segment before the one that is appended to, for `drop`."""
        return self._number - 1

    def rotate(self) -> None:
        """Append to the prepared segment from now on."""
        if self._next is None:
            raise ValueError("prepare() comes first")
        self._ended.append(self._file)
        self._file, self._next = self._next, None
        self._number += 1
        self.size = 0

    def drop(self, upto: int) -> None:
        """Remove segments up to and including `upto`, the oldest first: what a crash leaves of them
        must be the newest, or old records would come back. They must be synced, and so closed."""
        for path in sorted(self._directory.glob("log-*.bin")):
            if int(path.stem.removeprefix("log-")) <= upto:
                files.unlink(path)

    def close(self) -> None:
        for file in (*self._ended, self._file):
            file.close()
        if self._next is not None:
            self._next.close()

    def _create(self, number: int) -> FileIO:
        path = self._directory / f"log-{number:010d}.bin"
        file = path.open("xb", buffering=0)
        try:
            files.sync_directory(self._directory)
        except OSError:  # a full disk: it is tried again
            file.close()
            files.unlink(path)
            raise
        return file


def _sync_file(path: Path) -> None:
    with path.open("rb+") as file:
        files.sync(file.fileno())


def _read(path: Path, *, strict: bool) -> list[LogEntry]:
    data = path.read_bytes()
    lines: list[LogEntry] = []
    end = 0
    for line, end in _frames(data, 0):  # noqa: B007 - `end` is used below
        lines.append(line)
    if end < len(data):
        rest = len(data) - end
        if strict and any(True for at in range(end + 1, len(data)) for _ in _frames(data, at)):
            raise ConfigError(f"{path} is damaged at byte {end}: good records follow a bad one")
        log.warning("%s: cut off %d bytes of an unfinished record", path.name, rest)
    return lines


def _frames(data: bytes, at: int) -> Iterator[tuple[LogEntry, int]]:
    """Good frames from `at` on, each with the offset after it; ends at the first bad one."""
    while at + _HEADER <= len(data):
        length = int.from_bytes(data[at : at + 4], "little")
        end = at + _HEADER + length
        payload = data[at + _HEADER : end]
        if not length or end > len(data):
            return
        if zlib.crc32(payload) != int.from_bytes(data[at + 4 : at + 8], "little"):
            return
        try:
            line = _decoder.decode(payload)
        except msgspec.MsgspecError:
            return
        yield line, end
        at = end
