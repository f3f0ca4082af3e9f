"""Segment files: how records lie in them, their names, and the calls that read and write them.

```
segment  = header frame*
header   = b"MQLOG\x00\x00\x01"                          8 bytes
frame    = length:u32le  crc:u32le  b"\xd6Q"  payload     length counts the mark and the payload
```

The CRC covers the length too, so a flipped length is found like any other flip. The two-byte mark
is what makes a damaged segment readable past the damage: a reader that lost its place looks for
the next mark whose frame has a good CRC, instead of trusting a length that may be the damaged
part.

The file-system calls are safe on Linux, macOS and Windows. All of them block; the log runs them on
its own threads (through aiofiles).
"""

from __future__ import annotations

import os
import shutil
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from io import FileIO
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

from message_queue.vendor.nodekit.system.files import sync
from message_queue.vendor.nodekit.system.files import (
    sync_directory as sync_directory,  # for the rest of storage
)

HEADER = b"MQLOG\x00\x00\x01"
MARK = b"\xd6Q"
_HEAD = struct.Struct("<II")
_LENGTH = struct.Struct("<I")

MAX_PAYLOAD = 64 * 1024 * 1024
"""A longer length field is damage, not data: no request body reaches this size."""
sync_data = sync


@dataclass(frozen=True, slots=True)
class LogFrame:
    """A good frame: where it starts in the segment, where it ends, and its payload."""

    start: int
    end: int
    payload: bytes | memoryview
    """Of the kind that was looked at: a view is no copy."""


@dataclass(frozen=True, slots=True)
class Damage:
    """Bytes [start, end) hold no good frame. `torn` when nothing good follows them."""

    start: int
    end: int
    torn: bool


def frame(payload: bytes) -> bytes:
    """The bytes that store one payload. Raises ValueError when it is empty or too long."""
    if not 0 < len(payload) <= MAX_PAYLOAD:
        raise ValueError(f"a payload has 1 to {MAX_PAYLOAD} bytes, this one {len(payload)}")
    length = len(payload) + len(MARK)
    return _HEAD.pack(length, crc32(payload, crc32(_LENGTH.pack(length) + MARK))) + MARK + payload


def frame_at(data: bytes | memoryview, start: int) -> LogFrame | None:
    """The good frame that starts at `start`, or None (damage, or the end of the data)."""
    body = start + _HEAD.size
    if body + len(MARK) > len(data):
        return None
    length, crc = _HEAD.unpack_from(data, start)
    if not len(MARK) < length <= MAX_PAYLOAD + len(MARK) or body + length > len(data):
        return None
    if bytes(data[body : body + len(MARK)]) != MARK:
        return None
    if crc32(data[body : body + length], crc32(data[start : start + 4])) != crc:
        return None
    return LogFrame(start, body + length, data[body + len(MARK) : body + length])


def scan(data: bytes, position: int = 0) -> Iterator[LogFrame | Damage]:
    """Every good frame of a segment in order, with the damaged stretches between them.

    `data` is the whole segment, header included; `position` the end of a frame to go on from, 0 for
    all. A damaged header costs nothing but a report: the frames after it are found by their marks.
    The last item is a `Damage` with `torn` set when the segment ends in bytes that are no frame (a
    write that the crash cut short).
    """
    if not position and data[: len(HEADER)] == HEADER:
        position = len(HEADER)
    if not position:
        found = _next_good(data, 0)
        if found is None:
            yield Damage(0, len(data), torn=True)
            return
        yield Damage(0, found.start, torn=False)
        position = found.start
    view = memoryview(data)
    while position < len(data):
        good = frame_at(view, position)
        if good is None:
            good = _next_good(data, position + 1)
            if good is None:
                yield Damage(position, len(data), torn=True)
                return
            yield Damage(position, good.start, torn=False)
        yield good
        position = good.end


def _next_good(data: bytes, start: int) -> LogFrame | None:
    """The first good frame that begins at `start` or later."""
    view = memoryview(data)
    at = data.find(MARK, start + _HEAD.size)
    while at >= 0:
        good = frame_at(view, at - _HEAD.size)
        if good is not None:
            return good
        at = data.find(MARK, at + 1)
    return None


# --- segments by number: their files, and places in them ------------------------------------------


def locate(segment: int, offset: int, length: int) -> int:
    """Segment, byte offset and frame length in one integer (three times smaller than a tuple)."""
    return segment << 64 | offset << 32 | length


def segment_of(locator: int) -> int:
    """The segment that a locator points into."""
    return locator >> 64


def span_of(locator: int) -> tuple[int, int]:
    """(offset, length) of the frame that a locator points at."""
    return locator >> 32 & 0xFFFFFFFF, locator & 0xFFFFFFFF


def segment_path(directory: Path, segment: int) -> Path:
    """The file of a segment."""
    return directory / f"segment-{segment:08d}.log"


def segments_in(directory: Path) -> list[int]:
    """Numbers of the segments in a directory, oldest first."""
    names = (path.stem.removeprefix("segment-") for path in directory.glob("segment-*.log"))
    return sorted(int(name) for name in names if name.isdecimal())


class SegmentEnd(NamedTuple):
    """A segment up to some byte: what a snapshot of the index rests on."""

    segment: int
    size: int
    crc: int
    """CRC-32 of the bytes before `size`."""


# --- file-system calls ----------------------------------------------------------------------------


def write_all(descriptor: int, data: bytes) -> None:
    """Write every byte of `data` (a disk that fills up writes a part and fails on the rest)."""
    written = os.write(descriptor, data)
    while written < len(data):
        written += os.write(descriptor, memoryview(data)[written:])


def cut(path: Path, size: int) -> None:
    """Shorten a file to `size` bytes, durably."""
    with path.open("r+b") as file:
        file.truncate(size)
        sync_data(file.fileno())


READ_BYTES = 1 << 20
_GAP_BYTES = 16 << 10


def read_at(path: Path, spans: list[tuple[int, int]]) -> list[bytes]:
    """The bytes of each (offset, length), fewer where the file ends early. Spans that lie close to
    each other are read at once, so that a batch costs one call, not one for each."""
    found: dict[tuple[int, int], bytes] = {}
    with path.open("rb", buffering=0) as file:
        ordered = sorted(set(spans))
        at = 0
        while at < len(ordered):
            first, end = ordered[at][0], sum(ordered[at])
            until = at + 1
            while until < len(ordered):
                offset, length = ordered[until]
                if offset > end + _GAP_BYTES or offset + length > first + READ_BYTES:
                    break
                end = max(end, offset + length)
                until += 1
            file.seek(first)
            data = read_fully(file, end - first)
            for offset, length in ordered[at:until]:
                found[offset, length] = data[offset - first : offset - first + length]
            at = until
    return [found[span] for span in spans]


def read_fully(file: FileIO, length: int) -> bytes:
    """`length` bytes from where the file stands, fewer only at its end."""
    data = file.read(length)
    while len(data) < length and (more := file.read(length - len(data))):
        data += more
    return data


def checksum(path: Path, size: int) -> tuple[int, int]:
    """(bytes, CRC-32) of the first `size` bytes of a file, or of all if it has fewer. A large read
    and its CRC let other threads run."""
    crc = done = 0
    with path.open("rb", buffering=0) as file:
        while done < size:
            data = file.read(min(4 * READ_BYTES, size - done))
            if not data:
                break
            crc = crc32(data, crc)
            done += len(data)
    return done, crc


def reserve(path: Path, size: int) -> None:
    """Make `path` own about `size` bytes of disk. OSError, and no file, when there is no room."""
    if path.exists() and path.stat().st_size >= size // 2:
        return
    try:
        with path.open("wb") as file:
            # Written, not only allocated: tmpfs and copy-on-write systems may promise too much.
            for start in range(0, size, 1 << 20):
                write_all(file.fileno(), bytes(min(1 << 20, size - start)))
            sync_data(file.fileno())
    except OSError:
        path.unlink(missing_ok=True)
        raise


def free_bytes(directory: Path) -> int:
    """What the file system still has for this user."""
    return shutil.disk_usage(directory).free
