"""The reading of the write log at a start. `write_log.py` describes the format."""

import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from mesi_cache.core.records import LogEntry
from mesi_cache.storage.damage import DamageError, describe_damage
from mesi_cache.storage.store import LogStart
from mesi_cache.vendor.nodekit.lifecycle.disk.errors import indicates_damage

_HEADER_BYTES = 8
_decoder = msgspec.msgpack.Decoder(LogEntry)


@dataclass
class LogContents:
    """The part of the log that the database does not have yet.

    Attributes:
        entries: The valid entries, oldest first.
        end_offset: The offset that follows the last of them. See `progress_file.py`.
        segments: The files that were read, oldest first.
        suspect: The file to name if entries are missing, or a pattern if that is not known.
        discarded: For each segment with an invalid frame, the bytes from that frame on.
        last_write_us: See `Progress`.
    """

    entries: list[LogEntry] = field(default_factory=list)
    end_offset: int = 0
    segments: list[Path] = field(default_factory=list)
    suspect: Path = Path()
    discarded: list[bytes] = field(default_factory=list)
    last_write_us: int = 0

    @property
    def discarded_bytes(self) -> int:
        """The size of everything that follows an invalid frame."""
        return sum(map(len, self.discarded))

    def has_records_after_corrupt_one(self) -> bool:
        """Return whether the discarded bytes are more than one interrupted write."""
        return any(
            True
            for data in self.discarded
            for offset in range(1, len(data))
            for _ in _iter_frames(data, offset)
        )


def segment_path(directory: Path, number: int) -> Path:
    """Return the path of the segment with this number."""
    return directory / f"log-{number:010d}.bin"


def segment_number(path: Path) -> int:
    """Return the number of the segment at `path`."""
    return int(path.stem.removeprefix("log-"))


def list_segments(directory: Path) -> list[Path]:
    """Return the paths of all segments, oldest first."""
    return sorted(directory.glob(f"log-{'[0-9]' * 10}.bin"))


def read_log(directory: Path, start: LogStart) -> LogContents:
    """Read the segments from `start` on, each up to its first invalid frame.

    Raises:
        DamageError: A segment is unreadable.
        OSError: The process lacks the permission or the resources to read a segment.
    """
    segments = [path for path in list_segments(directory) if segment_number(path) >= start.segment]
    contents = LogContents([], start.offset, segments)
    contents.suspect = segments[0] if len(segments) == 1 else directory / "log-*.bin"
    for path in segments:
        try:
            # An empty segment may be unreadable, if root was killed right after creating it.
            data = b"" if path.is_file() and not path.stat().st_size else path.read_bytes()
        except OSError as e:
            if not indicates_damage(e, path):
                raise
            raise DamageError(describe_damage(path, e.strerror or e)) from e
        end = 0
        for entry, end in _iter_frames(data, 0):  # noqa: B007 - used after the loop
            contents.entries.append(entry)
        contents.end_offset += end
        if end < len(data):
            contents.suspect = path
            contents.discarded.append(data[end:])
    return contents


def read_intact_frames(directory: Path, start: LogStart) -> list[bytes]:
    """Return every valid frame from `start` on, including those that follow damage."""
    frames: list[bytes] = []
    for path in list_segments(directory):
        try:
            data = path.read_bytes() if segment_number(path) >= start.segment else b""
        except OSError as e:
            if not indicates_damage(e, path):
                raise
            continue
        offset = 0
        while offset < len(data):
            for _, end in _iter_frames(data, offset):
                frames.append(data[offset:end])
                offset = end
            offset += 1
    return frames


def _iter_frames(data: bytes, offset: int) -> Iterator[tuple[LogEntry, int]]:
    """Yield each valid frame from `offset` on, with its end offset. Stop at an invalid one."""
    while offset + _HEADER_BYTES <= len(data):
        length = int.from_bytes(data[offset : offset + 4], "little")
        end = offset + _HEADER_BYTES + length
        if not length or end > len(data):
            return
        payload = data[offset + _HEADER_BYTES : end]
        if zlib.crc32(payload) != int.from_bytes(data[offset + 4 : offset + 8], "little"):
            return
        try:
            entry = _decoder.decode(payload)
        except msgspec.MsgspecError:
            return
        yield entry, end
        offset = end
