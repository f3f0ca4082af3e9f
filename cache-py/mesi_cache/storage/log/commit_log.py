"""The use of the write log on the event loop: when it is synced, and when a write is committed.

A write is *committed* once it is as durable as the flags require. Only then may the node send the
messages and responses that reveal it.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from enum import Enum, auto
from math import inf
from pathlib import Path

from mesi_cache.config import Config
from mesi_cache.core.records import LogEntry
from mesi_cache.storage.database.free_space import MIN_FREE_BYTES, DiskSpace, padded_size
from mesi_cache.storage.log.write_log import WriteLog
from mesi_cache.storage.store import LogStart
from mesi_cache.vendor.nodekit.invariants import InvariantViolation
from mesi_cache.vendor.nodekit.observability.logs import RateLimitedLogger
from mesi_cache.vendor.nodekit.system.tasks import wait_for_event

log = logging.getLogger(__name__)

CHECKPOINT_BYTES = 8 << 20
UNMEASURED_HEADROOM_BYTES = 1 << 50


class CommitPoint(Enum):
    """The event that commits a write."""

    MEMORY = auto()  # Nothing is logged: `--store=memory` or `--write_policy=back_unsafe`.
    WRITE = auto()  # The operating system has the log entry: `--fsync=interval`.
    SYNC = auto()  # The log entry is synced. This is the default.
    SAVE = auto()  # The entry is synced and the store has it: `--write_policy=through`.


def _commit_point(config: Config) -> CommitPoint:
    if not config.is_durable:
        return CommitPoint.MEMORY
    if config.write_policy == "through":
        return CommitPoint.SAVE
    return CommitPoint.SYNC if config.syncs_writes else CommitPoint.WRITE


class CommitLog:
    """The write log, and how far its entries are durable.

    A *position* counts the calls of `append` since the process started. Positions never decrease.

    Attributes:
        appended: The position of the latest entries, or 0 if there are none.
        committed: The position up to which writes may be revealed. It never exceeds `appended`.
        save_requested: Set when a write waits for a save, or the segment needs a checkpoint.
        headroom_bytes: How much more may be logged. It is 0 or negative if the disk is full.
        used_bytes: The size of the stored data, as of the latest measurement.
    """

    def __init__(
        self,
        config: Config,
        write_log: WriteLog | None,
        writer: Executor,
        on_committed: Callable[[], None],
    ) -> None:
        self._commit_point = _commit_point(config)
        self._flush_interval_s = config.flush_ms / 1000
        self._writer = writer
        # None with `--store=memory`. With `back_unsafe`, it has only an earlier run's entries.
        self._segments = write_log
        # The same log if new entries are written to it, and otherwise None.
        self._active = None if self._commit_point is CommitPoint.MEMORY else write_log
        self.appended = 0
        self.committed = 0
        self._synced = 0  # The position up to which the log survives a power failure.
        self._syncing_count = 0  # The number of syncs that wait for the writer thread.
        self._fastest_sync_ms = inf  # Since the last call of `take_fastest_sync_ms`.
        self.headroom_bytes = UNMEASURED_HEADROOM_BYTES
        self.used_bytes = 0
        self._saved_offset = write_log.recovered_start.offset if write_log else 0  # See `LogStart`.
        self._dropped_segment = 0  # The segments up to this number have been dropped.
        self._sync_requested = asyncio.Event()
        self.save_requested = asyncio.Event()
        # The event that starts the work that commits a write. None if `append` commits it.
        self._commit_request = {
            CommitPoint.SYNC: self._sync_requested,
            CommitPoint.SAVE: self.save_requested,
        }.get(self._commit_point)
        self._on_committed = on_committed  # Called when a sync or a save advances `committed`.
        self._log_limiter = RateLimitedLogger()

    def append(self, entries: Sequence[LogEntry]) -> int:
        """Write `entries` without a sync, or buffer them on a full disk. Return their position."""
        write_log = self._active
        if write_log is not None:
            self.headroom_bytes -= padded_size(write_log.append(entries), len(entries))
            if write_log.size > min(CHECKPOINT_BYTES, self.headroom_bytes // 2):
                self.save_requested.set()
        self.appended += 1
        if self._commit_request is not None:
            self._commit_request.set()
        elif write_log is None or not write_log.has_backlog:
            self.committed = self.appended
        return self.appended

    async def run(self) -> None:
        """Sync the log every `--flush_ms`, or immediately if a write is waiting for it."""
        write_log = self._active
        while write_log is not None:
            if self._commit_point is CommitPoint.SYNC and not write_log.has_backlog:
                await self._sync_requested.wait()  # Each write requests its sync.
                self._sync_requested.clear()
            else:
                await wait_and_clear(self._sync_requested, self._flush_interval_s)
            if write_log.has_backlog:
                if not write_log.flush_backlog():
                    continue
                if self._commit_point is CommitPoint.WRITE:
                    self._commit_up_to(self.appended)
            if self._commit_point is not CommitPoint.SAVE:  # Each save begins with a sync.
                await self.sync()

    async def sync(self) -> None:
        """Make all entries survive a power failure. The log must not be stalled."""
        if self._active is not None and self.appended > self._synced:
            await self._sync(self._active)

    async def _sync(self, write_log: WriteLog) -> None:
        position = self.appended  # Entries that are appended during this sync share the next one.
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        self._syncing_count += 1
        try:
            await loop.run_in_executor(self._writer, write_log.sync)
        finally:
            self._syncing_count -= 1
        self._fastest_sync_ms = min(self._fastest_sync_ms, (loop.time() - started_s) * 1000)
        self._synced = max(self._synced, position)
        if self._commit_point is CommitPoint.SYNC:
            self._commit_up_to(position)

    def take_fastest_sync_ms(self) -> float:
        """Return the duration of the fastest sync since the last call, or infinity without one."""
        duration_ms, self._fastest_sync_ms = self._fastest_sync_ms, inf
        return duration_ms

    def on_saved(self, position: int) -> None:
        """Record that the backing store has all writes up to `position`."""
        if self._commit_point is CommitPoint.SAVE:
            self._commit_up_to(position)

    def _commit_up_to(self, position: int) -> None:
        limit = self.appended if self._commit_point is CommitPoint.WRITE else self._synced
        if position > limit:
            raise InvariantViolation(
                f"only durable writes commit, but the log is durable up to {limit}, not {position}"
            )
        if position > self.committed:
            self.committed = position
            self._on_committed()

    @property
    def awaits_save(self) -> bool:
        """Whether a write is uncommitted until the backing store has it."""
        return self._commit_point is CommitPoint.SAVE and self.appended > self.committed

    @property
    def awaited_position(self) -> int:
        """The first position that waits for a sync or a save, or 0 if none does."""
        if self._syncing_count:
            return self._synced + 1
        return self.committed + 1 if self.appended > self.committed else 0

    # --- Segments ---

    @property
    def has_entries(self) -> bool:
        """Whether the current segment has entries, which the store may have too."""
        return self._segments is not None and self._segments.size > 0

    @property
    def needs_checkpoint(self) -> bool:
        """Whether the current segment is too large to wait for the interval."""
        segments = self._segments
        limit_bytes = max(0, min(CHECKPOINT_BYTES, self.headroom_bytes // 2))
        return segments is not None and segments.size > limit_bytes

    async def rotate(self) -> LogStart | None:
        """Start a new segment unless the current one is empty.

        Returns:
            The start of the segment that receives further entries, or None if no segment could be
            started.
        """
        write_log, loop = self._segments, asyncio.get_running_loop()
        if write_log is None:
            return LogStart()
        if not write_log.size:
            return write_log.current_start
        try:
            await loop.run_in_executor(self._writer, write_log.prepare)
        except OSError as e:  # No space or file descriptors. Keep using this segment.
            self._log_limiter.log(log, f"cannot create a log segment: {e}")
            return None
        if write_log.has_backlog:  # Rotating now would split a frame across two segments.
            return None
        write_log.rotate()
        await self._sync(write_log)
        return write_log.current_start

    async def drop(self, start: LogStart) -> None:
        """Delete the segments before a result of `rotate`. The store must have their entries."""
        write_log, last_segment = self._segments, start.segment - 1
        if write_log is None or last_segment <= self._dropped_segment:
            return
        if start > write_log.current_start:
            raise InvariantViolation(
                f"only closed log segments may be deleted, but segment {last_segment} is in use"
            )
        await asyncio.get_running_loop().run_in_executor(self._writer, write_log.drop, last_segment)
        self._dropped_segment, self._saved_offset = last_segment, start.offset

    async def retry_deletions(self) -> None:
        """Delete the segments that another program had open during `drop`."""
        write_log, loop = self._segments, asyncio.get_running_loop()
        if write_log is None or not write_log.obsolete_segments:
            return
        await loop.run_in_executor(self._writer, write_log.delete_obsolete_segments)
        for path in write_log.obsolete_segments[:1]:
            message = f"cannot delete {path}, will retry: the file is in use or protected"
            self._log_limiter.log(log, message)

    def copy_to(self, directory: Path) -> None:
        """Copy all segments into `directory`. This blocks on disk I/O."""
        if self._segments is not None:
            self._segments.copy_to(directory)

    def close(self) -> None:
        """Close the files."""
        if self._segments is not None:
            self._segments.close()

    # --- Disk space ---

    @property
    def is_full(self) -> bool:
        """Whether the disk has so little space that only deletes may be accepted."""
        segments = self._segments
        return segments is not None and (
            self.headroom_bytes <= 0 or not segments.reserve.is_allocated
        )

    @property
    def is_stalled(self) -> bool:
        """Whether the disk is full and the reserve was not enough for the writes in progress."""
        return self._segments is not None and self._segments.has_backlog

    @property
    def accepts_deletes(self) -> bool:
        """Whether the disk is full, but still has room for the deletes that would free it."""
        return self.is_full and not self.is_stalled

    def record_space(self, space: DiskSpace, unsaved_count: int) -> None:
        """Compute the headroom from a new measurement and the number of unsaved rows."""
        if self._segments is not None:
            unsaved_bytes = self._segments.written_offset - self._saved_offset
            self.headroom_bytes = space.headroom(padded_size(unsaved_bytes, unsaved_count))
            self.used_bytes = space.used_bytes

    async def adjust_reserve(self, free_bytes: int) -> None:
        """Release the disk reserve if deletes need it, and restore it once there is space."""
        if self._segments is None:
            return
        reserve, loop = self._segments.reserve, asyncio.get_running_loop()
        if not reserve.is_allocated:
            await loop.run_in_executor(self._writer, reserve.allocate, MIN_FREE_BYTES)
        elif free_bytes < MIN_FREE_BYTES // 4:
            await loop.run_in_executor(self._writer, reserve.release)


async def wait_and_clear(event: asyncio.Event, timeout_s: float) -> None:
    """Wait until `event` is set or `timeout_s` has passed, and then clear the event."""
    await wait_for_event(event, timeout_s)
    event.clear()
