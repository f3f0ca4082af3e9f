"""The record of how far the log reaches, which distinguishes lost data from a torn write.

A segment that ends early, or that is missing, looks like a log to which less was written. Two small
files therefore hold a lower bound for the size of each segment:

    segments.json   The size and CRC of each segment. It is rewritten when one is added or deleted.
    end             The same for the open segment. It is overwritten after each batch is stored.

`end` is synced in the background, so a batch needs no second sync. After a power failure, it can
therefore be up to a second behind.

Both files are only evidence. If one is missing or damaged, recovery does without it.

Treating every bad last frame as damage would need no such record, but a power failure of the whole
cluster would then stop every node from voting.
"""

import asyncio
import logging
import os
import struct
from collections.abc import Callable, Collection
from io import FileIO
from pathlib import Path
from typing import Final, NamedTuple
from zlib import crc32

import msgspec

from message_queue.storage import legacy
from message_queue.storage.segments import SegmentEnd, list_segments, read_readable_parts
from message_queue.vendor.nodekit.formats import checked_json
from message_queue.vendor.nodekit.system import files
from message_queue.vendor.nodekit.system.polling import next_poll_s

log = logging.getLogger(__name__)

LIST_FILE: Final = "segments.json"
END_FILE: Final = "end"
SYNC_INTERVAL_S: Final = 1.0
_END: Final = struct.Struct("<QQI")  # A `SegmentEnd`. The CRC-32 of these fields follows.
_OPEN_FLAGS: Final = os.O_WRONLY | os.O_CREAT | getattr(os, "O_BINARY", 0)


class _SegmentList(msgspec.Struct, frozen=True):
    sizes: dict[int, int] = {}
    crcs: dict[int, int] = {}
    """The CRC-32 of the listed part of each segment."""


class Extent(NamedTuple):
    """The known content of the segments."""

    minimum_sizes: dict[int, int]
    prefixes: dict[int, SegmentEnd]
    """The start of each listed segment, by which misplaced content is detected."""
    unlisted: set[int]
    """The existing segments that had already left the log when the list was written."""


def _read_list(directory: Path) -> _SegmentList:
    # The file is missing if the log is new, or was written by an earlier release.
    if content := read_readable_parts(directory / LIST_FILE):
        try:
            return checked_json.decode(content, _SegmentList)
        except msgspec.DecodeError as error:
            log.warning("ignoring %s: %s", directory / LIST_FILE, error)
    return _SegmentList()


def unlist(directory: Path, lost: Collection[int]) -> None:
    """Remove lost segments from the list of a log that is not open."""
    present = list_segments(directory)
    sizes, prefixes, _ = read_extent(directory, present)
    numbers = sorted({*present, *sizes}.difference(lost))
    listed = _SegmentList(
        {number: sizes.get(number, 0) for number in numbers},
        {n: end.crc for n, end in prefixes.items() if n in numbers and end.size == sizes[n]},
    )
    files.write_durably(directory / LIST_FILE, checked_json.encode(listed))


def read_extent(directory: Path, present: Collection[int]) -> Extent:
    """Read both files, given the segments that exist. This blocks."""
    listed = _read_list(directory)
    last_listed = max(listed.sizes, default=0)
    unlisted = {number for number in present if number < last_listed and number not in listed.sizes}
    sizes = listed.sizes
    prefixes = {n: SegmentEnd(n, sizes[n], crc) for n, crc in listed.crcs.items() if n in sizes}
    if end := _decode_end(read_readable_parts(directory / END_FILE)):
        segment, size = end[:2]
        # An outdated `end` can name a segment that compaction has deleted since.
        is_current = segment in present or segment > max(present, default=0)
        if is_current and size >= sizes.get(segment, 0):
            sizes[segment] = size
            if len(end) == len(SegmentEnd._fields):
                prefixes[segment] = SegmentEnd(*end)
    return Extent(sizes, prefixes, unlisted)


def _add_checksum(fields: bytes) -> bytes:
    return fields + crc32(fields).to_bytes(4, "little")


def _decode_end(content: bytes) -> tuple[int, ...]:
    """Return the fields of an `end` file, or none if it is invalid."""
    for layout in (_END, legacy.END_WITHOUT_CRC):
        if len(content) > layout.size and content == _add_checksum(content[: layout.size]):
            return layout.unpack_from(content)
    return ()


class ExtentRecorder:
    """The writer of both files.

    It does nothing until `start` is called, because the files of the previous run must stay until
    the damage that they reveal has been recorded in the log.
    """

    def __init__(self, directory: Path, segment_ends: Callable[[], list[SegmentEnd]]) -> None:
        self._directory = directory
        self._segment_ends = segment_ends
        self._is_started = False
        self._end_file: FileIO | None = None
        """The open `end` file, or None if it is not in use."""
        self._is_end_synced = True
        self._listed: _SegmentList | None = None
        """The content of `segments.json`, or None if this process has not written it."""
        self._list_lock = asyncio.Lock()
        self._has_warned = False

    async def start(self) -> None:
        """Replace the records of the previous run, or files that were deleted."""
        self.close()
        self._is_started, self._listed = True, None
        try:
            self._end_file = FileIO(os.open(self._directory / END_FILE, _OPEN_FLAGS, 0o666), "w")
        except OSError as error:
            self._warn(END_FILE, error)
        await self.record_segments()
        # The old content may name a size that damage has made wrong.
        self.record_end(0, 0, 0)

    def record_end(self, segment: int, size: int, crc: int) -> None:
        """Record the end of the open segment. Call this after a batch is stored, on any thread."""
        if (file := self._end_file) is not None:
            try:
                file.seek(0)
                file.write(_add_checksum(_END.pack(segment, size, crc)))
            except OSError as error:  # The previous content is still a lower bound.
                self._warn(END_FILE, error)
            self._is_end_synced = False

    async def record_segments(self) -> None:
        """Store the list of segments durably. Call this before an omitted segment is deleted.

        Raises:
            OSError: The old list could be neither replaced nor deleted.
        """
        async with self._list_lock:
            ends = self._segment_ends()
            listed = _SegmentList(
                {end.segment: end.size for end in ends}, {end.segment: end.crc for end in ends}
            )
            if self._is_started and listed != self._listed:
                is_written = await asyncio.to_thread(self._write_list, listed)
                self._listed = listed if is_written else None

    def _write_list(self, listed: _SegmentList) -> bool:
        path = self._directory / LIST_FILE
        try:
            files.write_durably(path, checked_json.encode(listed))
        except OSError as error:
            # A full disk must not prevent the deletion of segments, so do without the list.
            self._warn(LIST_FILE, error)
            files.unlink(path, missing_ok=True)
            files.sync_directory(self._directory)
            return False
        return True

    async def sync_periodically(self) -> None:
        """Sync `end` whenever it has changed, until the task is canceled."""
        while True:
            await asyncio.sleep(next_poll_s(SYNC_INTERVAL_S))
            if not self._is_end_synced and self._end_file is not None:
                self._is_end_synced = True
                try:
                    await asyncio.to_thread(self._sync_end)
                except OSError as error:
                    self._warn(END_FILE, error)

    def _sync_end(self) -> None:
        with (self._directory / END_FILE).open("r+b") as file:
            files.sync(file.fileno())

    def close(self) -> None:
        """Close `end`."""
        file, self._end_file = self._end_file, None
        if file is not None:
            file.close()

    def _warn(self, name: str, error: OSError) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning("cannot write %s: %s", self._directory / name, error.strerror or error)
