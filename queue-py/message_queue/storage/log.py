"""The node's append-only log, which is split into segments and uses group commit.

```
append ──▶ waiting ──▶ [ one write + one fdatasync ] ──▶ on_durable, in order
              ▲                      │
              └── fills meanwhile ───┘
```

A batch consists of the records that arrived while the disk was busy or the log was held (`hold`).
A record is reported to the `on_durable` callback only when it and all earlier records are durable.

Most batches are handled by an event loop callback, which writes them directly or hands them to the
writer thread. An asyncio task, the writer task, handles everything that takes several steps, such
as starting a segment, recovering from a failure and closing. The callback and the task are never
active at the same time.

If a write fails, for example on a full disk, nothing is lost, because the batch has not been
reported. The segment is truncated to its last good byte and closed, and the batch is written to a
new segment. On a full disk, the reserve file is emptied first, so that acks, which free space,
still fit (see `disk_space`).

If a sync fails, the kernel may have dropped the file's dirty pages, and a second fsync would then
report success (Rebello et al., "Can Applications Recover from fsync Failures?", 2020). The sync is
therefore never repeated on that file. The batch, which is still in memory, goes to a new segment.
The node halts after a second failure in a row, or after any failure if records are reported before
they are synced (`--fsync interval`).
"""

import asyncio
import errno
import logging
import os
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from enum import StrEnum
from functools import partial
from pathlib import Path
from time import perf_counter
from zlib import crc32

import aiofiles
from aiofiles.os import wrap
from aiofiles.threadpool.binary import AsyncFileIO
from msgspec import Struct

from message_queue.storage import segments
from message_queue.storage.disk_space import RESERVE_BYTES, DiskSpace
from message_queue.storage.extent import ExtentRecorder
from message_queue.storage.segments import (
    HEADER,
    SegmentEnd,
    encode_frame,
    frame_at,
    list_segments,
    move_to_quarantine,
    pack_locator,
    segment_of,
    segment_path,
    span_of,
)
from message_queue.vendor.nodekit.lifecycle.disk.file_watch import is_lost
from message_queue.vendor.nodekit.system.files import create_directory, unlink
from message_queue.vendor.nodekit.system.polling import next_poll_s
from message_queue.vendor.nodekit.system.tasks import halting

logger = logging.getLogger(__name__)


SYNC_INTERVAL_S = 0.1
SPACE_CHECK_INTERVAL_S = 0.5
MAX_INLINE_WRITE_BYTES = 256 * 1024
SLOW_SYNC_S = 0.0007
"""The duration above which a sync counts as slow.

The event loop writes and syncs small batches itself, because handing them to a thread costs more.
It switches to the thread if most syncs are slow. The mean duration is not used,
because it would also rise when the CPUs are merely busy.
"""
MAX_SLOW_SYNC_FRACTION = 0.75
STALLED_SYNC_S = 0.02
"""A single sync that takes this long also causes the switch."""
THREADED_BATCHES = 100
"""The number of batches that the thread writes before the event loop tries again."""
_MOVING_AVERAGE_WEIGHT = 1 / 8
MAX_BATCH_BYTES = 8 * 1024 * 1024
_INITIAL_RETRY_S = 0.02
_MAX_RETRY_S = 1.0
FROZEN_SYNC_S = 1.0
"""An inline sync that takes this long is logged, because the node could not respond meanwhile."""


class Fsync(StrEnum):
    """The sync policy, which determines when a record counts as stored.

    ALWAYS waits for the sync. INTERVAL reports the record after the write and syncs within 100 ms.
    NEVER leaves syncing to the kernel.
    """

    ALWAYS = "always"
    INTERVAL = "interval"
    NEVER = "never"


ALWAYS, INTERVAL, NEVER = Fsync


class WrittenRecord[T](Struct, frozen=True, gc=False):
    """A record that has reached the disk: the caller's token and the record's location.

    `locator` packs the segment, offset and length (see `segments.pack_locator`).
    """

    token: T
    locator: int


class SegmentLog[T]:
    """The log writer. Create it on the event loop, and call `start` before `append`.

    Args:
        directory: The directory that holds the segments.
        segment_bytes: The size at which a new segment is started, unless the disk is small.
        fsync: When a record counts as stored.
        on_durable: Called with the records that have been stored, in order.
        on_halt: Called at most once, with a reason. Nothing is reported afterward, and the process
            must exit.
        on_space_changed: Called whenever the state of `space` changes.
        has_moved: Returns whether the data directory was moved or unmounted, so that it may return.
        reserve_bytes: The size of the reserve file.
    """

    def __init__(
        self,
        directory: Path,
        *,
        segment_bytes: int,
        fsync: Fsync,
        on_durable: Callable[[list[WrittenRecord[T]]], None],
        on_halt: Callable[[str], None],
        on_space_changed: Callable[[], None],
        has_moved: Callable[[], bool] = lambda: False,
        reserve_bytes: int = RESERVE_BYTES,
    ) -> None:
        self.directory = directory
        self.sizes: dict[int, int] = {}
        """The size of every segment on disk. The last key is the segment being written."""
        self.crcs: dict[int, int] = {}
        """The running CRC-32 of every segment."""
        self.queued_bytes = 0
        """The bytes that were appended but not yet reported, used for backpressure."""
        self.syncs = 0
        self.batches = 0
        """The number of batches that have been reported."""
        self.pending_reads = 0
        self.finished_reads = 0
        self._has_moved = has_moved
        self._is_file_lost = False
        """Whether the open segment must be restored to its path before the next batch."""
        self._fsync = fsync
        self._on_durable = on_durable
        self._on_halt = on_halt
        self._waiting: list[tuple[bytes, T]] = []
        self._wake = asyncio.Event()
        self._file: AsyncFileIO | None = None
        self._descriptor = -1
        self.segment = 0
        """The number of the segment being written."""
        self._synced_size = 0
        self._loop = asyncio.get_running_loop()
        self._flush_scheduled = False
        """Whether a call to `_flush` is scheduled on the event loop."""
        self._writer_idle = False
        """Whether the writer task is waiting for `_wake`, so that `_flush` may write."""
        self._thread_busy = False
        """Whether the writer thread is writing a batch for `_flush`."""
        self._failure: OSError | _SyncError | None = None
        """The error from writing the first waiting batch, which the writer task must handle."""
        self._writer: asyncio.Task[None] | None = None
        self._is_retrying = False
        """Whether the current batch has failed to be written at least once."""
        self._periodic_tasks = halting("a periodic task of the log", self.halt)
        self._threaded_batches_left = 0
        """The number of batches still to be written by the thread because the disk was slow."""
        self._slow_sync_fraction = 0.0
        """The fraction of inline syncs that were slow, as a moving average."""
        self._rotate = False
        """Whether the next batch must start a new segment, even if the current one has space."""
        self._is_held = False
        """Whether small batches that need a sync wait for more records."""
        self._closing = False
        self._is_closed = False
        self._halted = False
        # Reads have their own thread, so that a slow read never delays a commit.
        self._write_thread = ThreadPoolExecutor(1, thread_name_prefix="log-writer")
        self._read_thread = ThreadPoolExecutor(1, thread_name_prefix="log-reader")
        self._extent = ExtentRecorder(directory, self.segment_ends)
        self.space = DiskSpace(
            directory, reserve_bytes, segment_bytes, self._read_thread, on_space_changed
        )

    async def start(
        self, sizes: dict[int, int], crcs: dict[int, int], last_segment: int = 0
    ) -> None:
        """Open a segment after `last_segment` and those in `sizes`, and start the tasks."""
        self.sizes = dict(sorted(sizes.items()))
        self.crcs = dict(crcs)
        self.segment = max((last_segment, *self.sizes))
        await self._next_segment()
        await self.check_space()
        self._writer = halting("the log's writer", self.halt).spawn(self._write_loop())
        self._periodic_tasks.spawn(self._monitor_loop())

    async def record_extent(self) -> None:
        """Start recording how far the log reaches. Call this while no batch is being written."""
        await self._extent.start()
        self._periodic_tasks.spawn(self._extent.sync_periodically())

    def append(self, payload: bytes, token: T) -> None:
        """Queue a record, which `on_durable` later reports with `token`.

        Raise ValueError if the payload is empty or too long.
        """
        framed = encode_frame(payload)
        self._waiting.append((framed, token))
        self.queued_bytes += len(framed)
        self.space.charge(len(framed))
        if self._writer_idle and not self._flush_scheduled:
            self._schedule_flush()

    async def read(self, locators: list[int]) -> dict[int, bytes]:
        """Read payloads from disk and return them by locator.

        A payload is omitted if it is damaged or unreadable, or compaction has deleted its segment.
        Raise OSError if a read fails for another reason. That includes a missing file, which the
        operator may put back.
        """
        by_segment: dict[int, list[int]] = {}
        for locator in locators:
            by_segment.setdefault(segment_of(locator), []).append(locator)
        read_at = wrap(segments.read_at)
        payloads: dict[int, bytes] = {}
        for segment, segment_locators in by_segment.items():
            if self._is_closed:  # A peer's request can arrive until the links are closed.
                raise OSError("the log has been closed, because the node is stopping")
            path = segment_path(self.directory, segment)
            spans = [span_of(locator) for locator in segment_locators]
            self.pending_reads += 1
            try:
                parts = await read_at(path, spans, executor=self._read_thread)
            except FileNotFoundError:
                if segment in self.sizes:
                    raise
                parts = [b""] * len(spans)
            finally:
                self.pending_reads -= 1
            self.finished_reads += 1
            for locator, part in zip(segment_locators, parts, strict=True):
                frame = frame_at(part, 0)
                if frame is not None and frame.end == span_of(locator)[1]:
                    payloads[locator] = bytes(frame.payload)
        return payloads

    def segment_ends(self) -> list[SegmentEnd]:
        """Return the size and CRC of the reported part of every segment."""
        return [
            SegmentEnd(segment, size, self.crcs.get(segment, 0))
            for segment, size in self.sizes.items()
        ]

    @property
    def synced_position(self) -> int:
        """The `log_position` of the part of the log that survives a power failure."""
        if self._fsync is NEVER:
            return 0
        return segments.log_position({**self.sizes, self.segment: self._synced_size})

    async def check_files(self) -> tuple[set[int], bool]:
        """Return the closed segments that are missing, and whether the open one has lost its path.

        In the second case, the next batch first restores the open segment from its descriptor.
        """
        file, descriptor, segment = self._file, self._descriptor, self.segment
        closed = {number for number in self.sizes if number != segment or file is None}

        def check() -> tuple[list[int], bool]:
            path = segment_path(self.directory, segment)
            return list_segments(self.directory), file is not None and is_lost(path, descriptor)

        present, is_file_lost = await asyncio.to_thread(check)
        self._is_file_lost = is_file_lost and file is self._file
        return closed.intersection(self.sizes).difference(present), self._is_file_lost

    def _restore_if_lost(self) -> bool:
        """Restore the open segment if its path no longer leads to it. This blocks."""
        path = segment_path(self.directory, self.segment)
        if not is_lost(path, self._descriptor):
            return False
        if self._has_moved():
            raise OSError(errno.ENOENT, "the data directory was moved or unmounted")
        create_directory(self.directory)
        move_to_quarantine(path, "it has replaced the open segment")
        segments.restore(path, self._descriptor)
        logger.warning("%s was deleted or replaced, and is restored from the open file", path)
        return True

    async def force_sync(self) -> None:
        """Sync the reported records immediately, unless the `fsync` setting is NEVER.

        Raises:
            OSError: The log has halted. The caller must then keep any older copies of the records.
        """
        if self._fsync is not ALWAYS:
            await self._sync_now()
        self.raise_if_halted()

    def raise_if_halted(self) -> None:
        """Raise OSError if the log has halted."""
        if self._halted:
            raise OSError(errno.EIO, "the log has halted, so its latest records may be lost")

    async def delete(self, segment: int, remove: Callable[[Path], None] | None = None) -> None:
        """Delete a closed segment, or pass its path to `remove`. The open segment is kept."""
        if (segment == self.segment and self._file is not None) or segment not in self.sizes:
            return
        del self.sizes[segment]
        self.crcs.pop(segment, None)
        await self._extent.record_segments()
        remove = remove or partial(unlink, missing_ok=True)
        await wrap(remove)(segment_path(self.directory, segment), executor=self._read_thread)

    async def check_space(self) -> None:
        """Measure the free space now. Raise OSError if that fails."""
        await self.space.check(
            sum(self.sizes.values()), self.queued_bytes, is_write_failing=self._is_retrying
        )

    def rotate(self) -> None:
        """Make the next batch start a new segment, so that compaction can process the open one."""
        self._rotate = True

    def hold(self, is_held: bool) -> None:
        """Delay small batches so that more records can join them, or stop delaying them."""
        self._is_held = is_held
        if not is_held and self._waiting:
            self._schedule_flush()

    def prefer_thread(self) -> None:
        """Keep the next writes off the event loop, because the disk is slow."""
        self._threaded_batches_left = THREADED_BATCHES

    async def close(self) -> None:
        """Write and sync the waiting records, then stop. Do not wait for a full disk to recover."""
        self._closing = True
        self._wake.set()
        await self._periodic_tasks.stop()
        if self._writer is not None:
            finished_tasks, _ = await asyncio.wait({self._writer}, timeout=2)
            if not finished_tasks:
                self._writer.cancel()
            await asyncio.wait((self._writer,))  # A failure has already halted the log.
        if self._file is not None:
            try:
                await asyncio.to_thread(self._restore_if_lost)
            except OSError as error:
                logger.warning("cannot restore the open segment in %s: %s", self.directory, error)
            await self._file.close()
        self._extent.close()
        self._write_thread.shutdown(wait=False)
        self._read_thread.shutdown(wait=False)
        self._is_closed = True

    # The writer

    def _schedule_flush(self) -> None:
        """Schedule `_flush` instead of writing immediately.

        The frames queued for peers in this event loop iteration are then sent first, so the
        followers' disks work in parallel with this one.
        """
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Write the waiting records inline, or hand them to the thread or the writer task."""
        self._flush_scheduled = False
        if not self._waiting or not self._writer_idle or self._thread_busy or self._halted:
            return
        if self._needs_writer_task():
            self._wake.set()
            return
        if self._is_held and self._fsync is ALWAYS and self.queued_bytes <= MAX_INLINE_WRITE_BYTES:
            return
        batch, self._waiting = self._waiting, []
        data = batch[0][0] if len(batch) == 1 else b"".join([framed for framed, _ in batch])
        position = self._write_position()
        if self._threaded_batches_left or len(data) > MAX_INLINE_WRITE_BYTES:
            self._threaded_batches_left = max(0, self._threaded_batches_left - 1)
            self._thread_busy = True
            future = self._write_thread.submit(self._store_batch, data, *position)
            future.add_done_callback(
                lambda done: self._loop.call_soon_threadsafe(self._on_thread_done, batch, done)
            )
            return
        started_s = perf_counter()
        try:
            crc = self._store_batch(data, *position)
        except Exception as error:  # noqa: BLE001 - _on_write_failed re-raises unexpected errors.
            self._on_write_failed(batch, error)
            return
        duration_s = perf_counter() - started_s
        self._slow_sync_fraction += (
            (duration_s > SLOW_SYNC_S) - self._slow_sync_fraction
        ) * _MOVING_AVERAGE_WEIGHT
        # A stalled sync adds 1, which always exceeds the threshold.
        self._slow_sync_fraction += duration_s > STALLED_SYNC_S
        if self._slow_sync_fraction > MAX_SLOW_SYNC_FRACTION:
            if duration_s > FROZEN_SYNC_S:
                logger.warning("a write to the disk blocked the node for %.1f s", duration_s)
            self._threaded_batches_left, self._slow_sync_fraction = (
                THREADED_BATCHES,
                MAX_SLOW_SYNC_FRACTION,
            )
        self._report(batch, crc)

    def _on_thread_done(self, batch: list[tuple[bytes, T]], future: Future[int]) -> None:
        """Handle the result of a write on the writer thread."""
        self._thread_busy = False
        error = future.exception()
        if error is None:
            self._report(batch, future.result())
        else:
            self._on_write_failed(batch, error)
        if self._closing:
            self._wake.set()
        elif self._waiting:
            self._flush()

    def _on_write_failed(self, batch: list[tuple[bytes, T]], error: BaseException) -> None:
        """Pass a disk error to the writer task for a retry. Halt on any other error."""
        if not isinstance(error, OSError | _SyncError):
            self.halt(f"a write failed: {error!r}")
            raise error
        self._waiting = batch + self._waiting
        self._failure = error
        self._wake.set()

    def _needs_writer_task(self) -> bool:
        """Return whether writing the waiting records takes more than a single write and sync."""
        return (
            self._file is None
            or self._closing
            or self._failure is not None
            or self.queued_bytes > MAX_BATCH_BYTES
            or self._would_overflow(self.queued_bytes)
        )

    async def _write_loop(self) -> None:
        """Run the writer task, which handles the batches that `_flush` cannot write itself."""
        while not self._halted:
            if self._thread_busy or not self._waiting or not self._needs_writer_task():
                if self._closing and not self._thread_busy:
                    break
                self._writer_idle = True
                if self._waiting:
                    self._schedule_flush()
                self._wake.clear()
                await self._wake.wait()
                self._writer_idle = False
                continue
            batch = self._take_batch()
            if not await self._commit(batch):
                return
        if self._fsync is not NEVER and not self._halted:
            await self._sync_now()

    def _take_batch(self) -> list[tuple[bytes, T]]:
        """Remove and return as many waiting records as fit into one write."""
        total = 0
        for count, (framed, _) in enumerate(self._waiting):
            total += len(framed)
            if total > MAX_BATCH_BYTES and count:
                batch, self._waiting = self._waiting[:count], self._waiting[count:]
                return batch
        batch, self._waiting = self._waiting, []
        return batch

    async def _commit(self, batch: list[tuple[bytes, T]]) -> bool:
        """Write a batch, retrying until it is durable. Return False if the node must halt."""
        data = b"".join([framed for framed, _ in batch])
        retry_s = _INITIAL_RETRY_S
        failed_syncs = 0
        while True:
            try:
                if self._failure is not None:
                    error, self._failure = self._failure, None
                    raise error
                if self._file is None or self._would_overflow(len(data)):
                    await self._next_segment()
                crc: int = await wrap(self._store_batch)(
                    data, *self._write_position(), executor=self._write_thread
                )
                break
            except _SyncError as error:
                failed_syncs += 1
                if failed_syncs > 1 or self._fsync is not ALWAYS:
                    self.halt(f"fdatasync failed ({error}); unsynced records cannot be trusted")
                    return False
                await self._abandon_segment()
            except OSError as error:
                self._is_retrying = True
                await self._abandon_segment()
                await self.space.on_write_failed(error)
                if self._closing:
                    self.halt(f"stopped with unwritten records: {error}")
                    return False
                await asyncio.sleep(retry_s)
                retry_s = min(retry_s * 2, _MAX_RETRY_S)
        self._is_retrying = False
        self._report(batch, crc)
        return True

    def _report(self, batch: list[tuple[bytes, T]], crc: int) -> None:
        """Update the segment's size and CRC, and report a stored batch to `on_durable`."""
        if self._halted:  # A sync of earlier records can fail while this batch is in flight.
            return
        segment = self.segment
        offset = start = self.sizes[segment]
        written = []
        for framed, token in batch:
            written.append(WrittenRecord(token, pack_locator(segment, offset, len(framed))))
            offset += len(framed)
        self.sizes[segment] = offset
        self.crcs[segment] = crc
        if self._fsync is not INTERVAL:
            self._synced_size = offset
        self.queued_bytes -= offset - start
        self.batches += 1
        try:
            self._on_durable(written)
        except Exception as error:
            self.halt(f"the on_durable callback failed: {error!r}")
            raise

    def _would_overflow(self, extra_bytes: int) -> bool:
        """Return whether writing `extra_bytes` more requires a new segment."""
        size = self.sizes[self.segment]
        too_long = size + extra_bytes > self.space.segment_bytes or self._rotate
        return (size > len(HEADER) and too_long) or self._is_file_lost

    def _write_position(self) -> tuple[int, int, int, int]:
        """Return the open segment's descriptor, number, size and CRC."""
        segment = self.segment
        return self._descriptor, segment, self.sizes[segment], self.crcs[segment]

    def _store_batch(self, data: bytes, descriptor: int, segment: int, size: int, crc: int) -> int:
        """Append a batch to the open segment, and return the new CRC. This blocks."""
        crc = self._write_and_sync(descriptor, data, crc)
        self._extent.record_end(segment, size + len(data), crc)
        return crc

    def _write_and_sync(self, descriptor: int, data: bytes, crc: int) -> int:
        """Write and sync `data`, and return the segment's `crc` updated with it."""
        segments.write_all(descriptor, data)
        if self._fsync is ALWAYS:
            try:
                segments.sync_data(descriptor)
            except OSError as error:
                raise _SyncError(str(error)) from error
            self.syncs += 1
        return crc32(data, crc)

    async def _next_segment(self) -> None:
        """Close the open segment and create the next one, syncing its directory entry first."""
        if self._file is not None:
            if self._fsync is INTERVAL:
                await self._sync_now()
            if await wrap(self._restore_if_lost)(executor=self._write_thread):
                await self._extent.start()
            await self._file.close()
            self._file = None
        number = self.segment + 1
        path = segment_path(self.directory, number)
        file = await aiofiles.open(path, "w+b", buffering=0, executor=self._write_thread)
        try:
            write = wrap(self._write_and_sync)
            crc = await write(file.fileno(), HEADER, 0, executor=self._write_thread)
            sync_directory = wrap(segments.sync_directory)
            await sync_directory(self.directory, executor=self._write_thread)
        except (OSError, _SyncError) as error:
            await file.close()
            await wrap(unlink)(path, missing_ok=True, executor=self._write_thread)
            raise OSError(getattr(error, "errno", None) or errno.EIO, str(error)) from error
        self._file, self._descriptor, self.segment = file, file.fileno(), number
        self._rotate = self._is_file_lost = False
        self.sizes[number] = self._synced_size = len(HEADER)
        self.crcs[number] = crc
        await self._extent.record_segments()

    async def _abandon_segment(self) -> None:
        """Truncate the open segment to its last reported byte and close it."""
        if self._file is None:
            return
        if self._fsync is INTERVAL:  # The periodic sync covers only the open segment.
            await self._sync_now()
        file, self._file = self._file, None
        good_size = self.sizes[self.segment]
        # Truncation is not needed for safety, because the batch is written again and a duplicate
        # record is harmless. It only avoids a false report of damage at the next startup.
        truncate = wrap(os.ftruncate)
        with suppress(OSError):
            await truncate(file.fileno(), good_size, executor=self._write_thread)
        with suppress(OSError):
            await file.close()
        if good_size == len(HEADER):
            with suppress(OSError):
                await self.delete(self.segment)

    async def _sync_now(self) -> None:
        if self._file is None or self._synced_size == self.sizes[self.segment]:
            return
        segment, size = self.segment, self.sizes[self.segment]
        sync_data = wrap(segments.sync_data)
        try:
            await sync_data(self._file.fileno(), executor=self._write_thread)
        except OSError as error:
            self.halt(f"fdatasync failed ({error}); records already confirmed may be lost")
            return
        self.syncs += 1
        if segment == self.segment:
            self._synced_size = size

    def halt(self, reason: str) -> None:
        """Stop writing, and call `on_halt` unless the log has already halted."""
        if not self._halted:
            self._halted = True
            self._on_halt(reason)

    # Periodic work

    async def _monitor_loop(self) -> None:
        """Sync on the interval, check the free space, and restore the reserve when possible."""
        checked_s, batches_at_check = 0.0, -1
        while True:
            if self._fsync is INTERVAL:
                await asyncio.sleep(SYNC_INTERVAL_S)
                await self._sync_now()
            else:
                await asyncio.sleep(next_poll_s(SPACE_CHECK_INTERVAL_S))
            # Other programs can fill the disk too, but an idle log need not notice quickly.
            now_s, busy = asyncio.get_running_loop().time(), batches_at_check != self.batches
            blocked = self.space.block_reason is not None
            pause_s = SPACE_CHECK_INTERVAL_S if busy or blocked else 10 * SPACE_CHECK_INTERVAL_S
            if now_s - checked_s >= pause_s:
                checked_s, batches_at_check = now_s, self.batches
                try:
                    await self.check_space()
                except OSError as error:
                    logger.warning("cannot check the free disk space: %s", error)


class _SyncError(Exception):
    """A failed fdatasync. Unlike a failed write, it must not be retried on the same file."""
