"""The background scan, which finds damage in messages that no consumer is reading.

Without it, a damaged copy would stay unnoticed until the other copies are needed. The scan compares
each segment with the running CRC that the log keeps in memory, so it decodes nothing. It reads
4 MiB/s, with a pause of five minutes between passes.

Unlike recovery, a running node still has its state in memory, so it withdraws only the puts that it
cannot read.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from functools import partial
from pathlib import Path
from typing import Any, Final
from zlib import crc32

from message_queue.storage import segments
from message_queue.storage.log import SegmentLog
from message_queue.storage.segments import segment_path
from message_queue.vendor.nodekit.lifecycle.disk.errors import indicates_damage
from message_queue.vendor.nodekit.lifecycle.disk.scan import ScanSchedule, evict_from_page_cache

log = logging.getLogger(__name__)

PAUSE_S: Final = 300.0
"""The time before each pass. Recovery has verified the whole log at startup."""
CHUNK_BYTES: Final = 512 * 1024
BYTES_PER_S: Final = 4 * 1024 * 1024


async def scan_periodically(segment_log: SegmentLog[Any], on_damage: Callable[[int], None]) -> None:
    """Verify all segments again and again, and call `on_damage` with each damaged one."""
    schedule = ScanSchedule(segment_log.directory, PAUSE_S)
    await schedule.run(partial(_run_pass, segment_log, on_damage))


async def _run_pass(
    segment_log: SegmentLog[Any], on_damage: Callable[[int], None]
) -> AsyncGenerator[float]:
    for end in segment_log.segment_ends():
        path, crc = segment_path(segment_log.directory, end.segment), 0
        try:
            for offset in range(0, end.size, CHUNK_BYTES):
                size = min(CHUNK_BYTES, end.size - offset)
                crc = await asyncio.to_thread(_update_crc, path, offset, size, crc)
                yield size / BYTES_PER_S
        except FileNotFoundError:
            continue  # Compaction has deleted it, or `Store.find_missing_segments` reports it.
        except OSError as error:
            if not await asyncio.to_thread(indicates_damage, error, path):
                log.warning("cannot scan %s: %s", path, error)
                continue
        if crc != end.crc and end.segment in segment_log.sizes:
            on_damage(end.segment)


def _update_crc(path: Path, offset: int, size: int, crc: int) -> int:
    # The file is opened for each chunk, because Windows cannot delete an open file.
    with path.open("rb", buffering=0) as file:
        evict_from_page_cache(file.fileno(), offset, size)
        file.seek(offset)
        return crc32(segments.read_fully(file, size), crc)
