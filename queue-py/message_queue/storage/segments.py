r"""The format of segment files, and the file system calls that read and write them.

```
segment  = header frame*
header   = b"MQLOG\x00\x00\x01"                          8 bytes
frame    = length:u32le  crc:u32le  b"\xd6Q"  payload     length counts the mark and the payload
```

The CRC also covers the length, so a corrupt length is detected like any other corruption. The
two-byte mark lets a reader continue after damage. It searches for the next mark whose frame has a
valid CRC, instead of trusting a length that may itself be damaged. The mark is invalid UTF-8, so no
message body contains it.

The file system calls work on Linux, macOS and Windows. All of them block, so the log runs them on
its own threads, except for small writes.

Segment numbers are not reused, because a missing segment can return.

Segments are not preallocated with zeros. That would make syncs faster, but after a power failure
the resulting holes would be indistinguishable from corruption.
"""

import fnmatch
import logging
import os
import shutil
import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from io import FileIO
from itertools import chain, count
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

from message_queue.vendor.nodekit.lifecycle.disk.errors import indicates_damage
from message_queue.vendor.nodekit.lifecycle.disk.space import measure_space
from message_queue.vendor.nodekit.system.files import replace, sync
from message_queue.vendor.nodekit.system.files import (
    sync_directory as sync_directory,  # Re-exported for the other storage modules.
)

HEADER = b"MQLOG\x00\x00\x01"
MARK = b"\xd6Q"
_FRAME_HEADER = struct.Struct("<II")
_LENGTH = struct.Struct("<I")

MAX_PAYLOAD_BYTES = 64 * 1024 * 1024
"""A larger length field indicates damage, because no request body reaches this size."""
sync_data = sync
_BLOCK_BYTES = 4096

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class LogFrame:
    """A valid frame: its start and end offsets in the segment, and its payload."""

    start: int
    end: int
    payload: bytes | memoryview
    """A slice of the scanned data. Slicing a memoryview does not copy."""


@dataclass(frozen=True, slots=True)
class Damage:
    """A byte range [start, end) without a valid frame. It is `torn` if no valid frame follows."""

    start: int
    end: int
    torn: bool


def encode_frame(payload: bytes) -> bytes:
    """Wrap a payload in a frame. Raise ValueError if it is empty or too long."""
    if not 0 < len(payload) <= MAX_PAYLOAD_BYTES:
        raise ValueError(f"a payload must have 1 to {MAX_PAYLOAD_BYTES} bytes, not {len(payload)}")
    length = len(payload) + len(MARK)
    return (
        _FRAME_HEADER.pack(length, crc32(payload, crc32(_LENGTH.pack(length) + MARK)))
        + MARK
        + payload
    )


def frame_at(data: bytes | memoryview, start: int) -> LogFrame | None:
    """Return the valid frame that starts at `start`, or None if there is none."""
    mark_offset = start + _FRAME_HEADER.size
    if mark_offset + len(MARK) > len(data):
        return None
    length, crc = _FRAME_HEADER.unpack_from(data, start)
    if not len(MARK) < length <= MAX_PAYLOAD_BYTES + len(MARK) or mark_offset + length > len(data):
        return None
    if bytes(data[mark_offset : mark_offset + len(MARK)]) != MARK:
        return None
    if crc32(data[mark_offset : mark_offset + length], crc32(data[start : start + 4])) != crc:
        return None
    return LogFrame(
        start, mark_offset + length, data[mark_offset + len(MARK) : mark_offset + length]
    )


def scan(data: bytes, position: int = 0) -> Iterator[LogFrame | Damage]:
    """Yield the valid frames of a segment and the damaged ranges between them, in order.

    `data` is the whole segment, including its header. `position` is the end of a frame to continue
    from, or 0. A damaged header is reported but loses nothing, because the frames are found by
    their marks. If the segment ends in an incomplete write, the last item is a torn `Damage`.
    """
    if not position and data[: len(HEADER)] == HEADER:
        position = len(HEADER)
    if not position:
        first_frame = _next_valid_frame(data, 0)
        if first_frame is None:
            yield Damage(0, len(data), torn=True)
            return
        yield Damage(0, first_frame.start, torn=False)
        position = first_frame.start
    view = memoryview(data)
    while position < len(data):
        valid_frame = frame_at(view, position)
        if valid_frame is None:
            valid_frame = _next_valid_frame(data, position + 1)
            if valid_frame is None:
                yield Damage(position, len(data), torn=True)
                return
            yield Damage(position, valid_frame.start, torn=False)
        yield valid_frame
        position = valid_frame.end


def _next_valid_frame(data: bytes, start: int) -> LogFrame | None:
    """Return the first valid frame at or after `start`, or None."""
    view = memoryview(data)
    position = data.find(MARK, start + _FRAME_HEADER.size)
    while position >= 0:
        valid_frame = frame_at(view, position - _FRAME_HEADER.size)
        if valid_frame is not None:
            return valid_frame
        position = data.find(MARK, position + 1)
    return None


# Locators and file names


def pack_locator(segment: int, offset: int, length: int) -> int:
    """Pack a frame's segment, offset and length into one integer, the locator.

    A locator uses a third of the memory of a tuple.
    """
    return segment << 64 | offset << 32 | length


def segment_of(locator: int) -> int:
    """Return the segment of a locator."""
    return locator >> 64


def span_of(locator: int) -> tuple[int, int]:
    """Return the (offset, length) of a locator."""
    return locator >> 32 & 0xFFFFFFFF, locator & 0xFFFFFFFF


def segment_path(directory: Path, segment: int) -> Path:
    """Return the path of a segment's file."""
    return directory / f"segment-{segment:08d}.log"


def list_segments(directory: Path) -> list[int]:
    """Return the numbers of the segments in a directory, oldest first."""
    try:  # Unlike `Path.glob`, this does not report an unreadable directory as empty.
        files = fnmatch.filter(os.listdir(directory), "segment-*.log")
    except FileNotFoundError, NotADirectoryError:
        return []
    names = (name.removeprefix("segment-").removesuffix(".log") for name in files)
    return sorted(int(name) for name in names if name.isdecimal())


def log_position(sizes: Mapping[int, int]) -> int:
    """Return a number for the end of a log, which falls only if records are lost.

    `sizes` has the size of each segment, oldest first.
    """
    for segment in reversed(list(sizes)):
        if sizes[segment] > len(HEADER):  # An empty segment may be deleted.
            return min(segment << 31 | min(sizes[segment], (1 << 31) - 1), 1 << 53)
    return 0


class SegmentEnd(NamedTuple):
    """The size and checksum of a segment's prefix that a snapshot depends on."""

    segment: int
    size: int
    crc: int
    """The CRC-32 of the first `size` bytes."""


# File system calls


def read_readable_parts(path: Path) -> bytes:
    """Read a whole file, with zeros for unreadable blocks. A file that is lost reads as empty."""
    try:
        return path.read_bytes()
    except OSError as error:
        if not indicates_damage(error, path):
            raise
    size = path.stat().st_size if path.is_file() else 0
    spans = [(start, min(_BLOCK_BYTES, size - start)) for start in range(0, size, _BLOCK_BYTES)]
    return b"".join(_read_span(path, span).ljust(span[1], b"\0") for span in spans)


def _read_span(path: Path, span: tuple[int, int]) -> bytes:
    try:
        return _read_spans(path, [span])[0]
    except OSError as error:
        if not indicates_damage(error, path):
            raise
        return b""


def write_all(descriptor: int, data: bytes) -> None:
    """Write all of `data`, continuing after partial writes, as on a disk that is filling up."""
    written = os.write(descriptor, data)
    while written < len(data):
        written += os.write(descriptor, memoryview(data)[written:])


def truncate_file(path: Path, size: int) -> None:
    """Truncate a file to `size` bytes and sync it."""
    with path.open("r+b") as file:
        file.truncate(size)
        sync_data(file.fileno())


def sync_file(path: Path) -> None:
    """Sync a file that is not open."""
    # Windows syncs only files that are open for writing. Elsewhere, the file may be read-only.
    with path.open("r+b" if os.name == "nt" else "rb") as file:
        sync_data(file.fileno())


READ_BYTES = 1 << 20
_MAX_GAP_BYTES = 16 << 10


def read_at(path: Path, spans: list[tuple[int, int]]) -> list[bytes]:
    """Read each (offset, length) span of a file.

    A span past the end of the file is cut short, and an unreadable one is empty. A missing file
    raises `FileNotFoundError`.
    """
    try:
        return _read_spans(path, spans)
    except OSError as error:
        if isinstance(error, FileNotFoundError) or not indicates_damage(error, path):
            raise
    return [_read_span(path, span) for span in spans]


def _read_spans(path: Path, spans: list[tuple[int, int]]) -> list[bytes]:
    """Read spans, using one call for those that are close together."""
    data_by_span: dict[tuple[int, int], bytes] = {}
    with path.open("rb", buffering=0) as file:
        ordered = sorted(set(spans))
        group_start = 0
        while group_start < len(ordered):
            first, end = ordered[group_start][0], sum(ordered[group_start])
            group_end = group_start + 1
            while group_end < len(ordered):
                offset, length = ordered[group_end]
                if offset > end + _MAX_GAP_BYTES or offset + length > first + READ_BYTES:
                    break
                end = max(end, offset + length)
                group_end += 1
            file.seek(first)
            data = read_fully(file, end - first)
            for offset, length in ordered[group_start:group_end]:
                data_by_span[offset, length] = data[offset - first : offset - first + length]
            group_start = group_end
    return [data_by_span[span] for span in spans]


def read_fully(file: FileIO, length: int) -> bytes:
    """Read `length` bytes from the current position, or fewer at the end of the file."""
    data = file.read(length)
    while len(data) < length and (more := file.read(length - len(data))):
        data += more
    return data


def checksum(path: Path, size: int) -> tuple[int, int]:
    """Return the length and CRC-32 of up to `size` bytes from the start of a file.

    The reads and CRC computations are large, so they release the GIL.
    """
    crc = total = 0
    with path.open("rb", buffering=0) as file:
        while total < size:
            data = file.read(min(4 * READ_BYTES, size - total))
            if not data:
                break
            crc = crc32(data, crc)
            total += len(data)
    return total, crc


def restore(path: Path, descriptor: int) -> None:
    """Write the content of an open file, which is no longer at `path`, to that path durably."""
    temporary = path.with_suffix(".new")
    with open(descriptor, "rb", closefd=False) as source, temporary.open("wb") as target:
        source.seek(0)
        shutil.copyfileobj(source, target)
        target.flush()
        sync_data(target.fileno())
    temporary.replace(path)
    sync_directory(path.parent)


def free_bytes(directory: Path) -> int:
    """Return the disk space that is available to this user."""
    return measure_space(directory).free_bytes


def move_to_quarantine(path: Path, reason: str = "it has damaged records") -> None:
    """Move a segment, if it exists, without replacing an earlier file of the same name."""
    if not os.path.lexists(path):
        return
    quarantine = path.parent / "quarantine"
    quarantine.mkdir(exist_ok=True)
    names = chain([path.name], (f"{path.name}.{number}" for number in count(2)))
    replace(path, next(quarantine / name for name in names if not (quarantine / name).exists()))
    sync_directory(quarantine)
    sync_directory(path.parent)
    log.warning("moved %s to %s because %s", path.name, quarantine, reason)
