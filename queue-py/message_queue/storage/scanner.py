"""The background scan, which finds damage in messages that no consumer is reading.

Without it, a damaged copy would stay unnoticed until the other copies are needed. The scan compares
each segment with the running CRC that the log keeps in memory, so it decodes nothing.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final
from zlib import crc32

from message_queue.storage import segments
from message_queue.storage.log import SegmentLog
from message_queue.storage.segments import SegmentEnd, segment_path
from message_queue.vendor.nodekit.system.files import indicates_damage

log = logging.getLogger(__name__)

PAUSE_S: Final = 300.0
"""The time before each pass. Recovery has verified the whole log at startup."""
CHUNK_BYTES: Final = 512 * 1024
BYTES_PER_S: Final = 4 * 1024 * 1024


async def scan_periodically(segment_log: SegmentLog[Any], on_damage: Callable[[int], None]) -> None:
    """Verify all segments again and again, and call `on_damage` with each damaged one."""
    while True:
        await asyncio.sleep(PAUSE_S)
        for segment_end in segment_log.segment_ends():
            path = segment_path(segment_log.directory, segment_end.segment)
            try:
                is_intact = await _verify(path, segment_end)
            except OSError as error:
                log.warning("cannot scan %s: %s", path, error)
                continue
            # Compaction may have deleted the segment during the scan.
            if not is_intact and segment_end.segment in segment_log.sizes:
                on_damage(segment_end.segment)


async def _verify(path: Path, segment_end: SegmentEnd) -> bool:
    crc = 0
    for offset in range(0, segment_end.size, CHUNK_BYTES):
        size = min(CHUNK_BYTES, segment_end.size - offset)
        try:
            crc = await asyncio.to_thread(_update_crc, path, offset, size, crc)
        except OSError as error:
            if indicates_damage(error):
                return False
            raise
        await asyncio.sleep(size / BYTES_PER_S)
    return crc == segment_end.crc


def _update_crc(path: Path, offset: int, size: int, crc: int) -> int:
    # The file is opened for each chunk, because Windows cannot delete an open file.
    with path.open("rb", buffering=0) as file:
        if hasattr(os, "posix_fadvise"):  # Read from the disk instead of the page cache.
            os.posix_fadvise(file.fileno(), offset, size, os.POSIX_FADV_DONTNEED)
        file.seek(offset)
        return crc32(segments.read_fully(file, size), crc)
