"""Background maintenance of the log: index snapshots and compaction.

Both run on the event loop in short steps, and never at the same time. A round of compaction has
four steps:

1. Write a checkpoint of every partition. All earlier records are then redundant, except for the
   bodies that are still needed.
2. Copy the live puts (the stored messages that are still needed) of mostly dead segments to the end
   of the log.
3. Write a snapshot that does not depend on those segments.
4. Delete the segments.

A round can be interrupted at any point, because a segment is deleted only after all of its live
data is durable elsewhere.

A round is due when the dead data exceeds both the live data and one segment, or sooner if the log
is idle or the disk is full. That bounds the rewriting, and keeps a large log at about twice its
live data at most. The `Moved` records that hold the copies change only the index.
"""

import asyncio
import logging
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Container, Iterator
from typing import Any, Final

import aiofiles
from aiofiles.os import wrap

from message_queue.core.delivery.index import BLOCK_BITS, FRAME_BYTES, Index
from message_queue.core.ids import unpack_lsn
from message_queue.core.messages import ClockRecord, Copy, LogRecord
from message_queue.core.replication import PartitionState
from message_queue.core.sequence_sets import Spans, join_spans
from message_queue.storage import segments
from message_queue.storage.disk_space import WriteBlockReason
from message_queue.storage.log import SegmentLog
from message_queue.storage.records import Moved, RecordPuts, UnreadableRecordError, decode
from message_queue.storage.segments import move_to_quarantine, segment_of, segment_path
from message_queue.storage.snapshot import (
    MAGIC,
    SnapshotEnd,
    SnapshotPage,
    SnapshotState,
    encode,
    pages,
    snapshot_path,
)
from message_queue.vendor.nodekit.system.files import unlink
from message_queue.vendor.nodekit.system.polling import next_poll_s

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 1.0
MIN_LIVE_FRACTION = 0.5
"""A segment is rewritten when less than this fraction of its bytes is live."""
MIN_LIVE_FRACTION_WHEN_FULL = 0.9
IDLE_CHECKS = 5
"""The log is idle if it has hardly grown during this many checks."""
MAX_IDLE_DEAD_BYTES = 4 << 20
"""An idle log is compacted above this amount of dead data, so that space returns after a purge."""
_MAX_IDLE_WRITE_BYTES = 64 << 10
MAX_EXTRA_SEGMENTS = 32
"""The number of small segments that may accumulate before they trigger compaction."""
_NO_GAIN_PAUSE_S = 30.0
_MOVE_BATCH_BYTES = 512 * 1024
MOVE_BATCH_FRAMES = 200
"""The most frames that one step decodes. Each live dedupe mark is tiny, but has its own frame."""
_PAUSE_FACTOR = 2
"""The pause after such a step, relative to its duration. All replicas compact at the same time."""
_SNAPSHOT_BUFFER_BYTES = 1 << 20
_BLOCKS_PER_STEP: Final = 32
MIN_SNAPSHOT_REPLAY_COST = 20_000
"""The minimum replay cost (see `records.replay_cost`) that justifies a snapshot.

Above this minimum, a snapshot is due when the cost exceeds a quarter of the number of stored puts.
"""
SNAPSHOT_SIZE_FACTOR = 4
"""A snapshot is also due once the log has grown by this many times the snapshot's size.

This rule matters for large batches of small messages, which have a low replay cost per message and
would rarely trigger the rule above.

Together, the two rules bound both the write overhead of snapshots and the startup time.
"""
_ROW_BYTES = 48
"""The approximate size of one put in a snapshot."""


class Compactor:
    """The background task that writes snapshots and compacts the log.

    Args:
        segment_log: The log to maintain.
        index: The index of the live puts.
        states: The state of each partition.
        append: Appends a record to the log.
        barrier: Waits until all appended records are durable and indexed.
        appended_cost: Returns the replay cost of all records appended since startup.
        clock: Returns the latest stored clock record.
        on_damage: Called with a partition and the LSNs that were found unreadable.
        on_damaged_segment: Called once for each segment that is found damaged after startup.
        quarantine: The segments in which recovery found damage.
        snapshot_segments: The segments that the current snapshot depends on.
        initial_replay_cost: The cost of the records that recovery replayed.
    """

    def __init__(
        self,
        segment_log: SegmentLog[Any],
        index: Index,
        states: dict[int, PartitionState],
        *,
        append: Callable[[LogRecord | Moved], None],
        barrier: Callable[[], Awaitable[None]],
        appended_cost: Callable[[], int],
        clock: Callable[[], ClockRecord],
        on_damage: Callable[[int, Spans], None],
        on_damaged_segment: Callable[[int], None],
        quarantine: set[int],
        snapshot_segments: frozenset[int],
        initial_replay_cost: int,
    ) -> None:
        self.compactions = 0
        self.snapshots = 0
        self._on_damaged_segment = on_damaged_segment
        self._retry: tuple[float, int] | None = None
        """After a round without gain: the time of the next one, and the number of live puts."""
        self._log_sizes: deque[int] = deque(maxlen=IDLE_CHECKS)
        """The size of the log at the latest checks."""
        self._log = segment_log
        self._index = index
        self._states = states
        self._append = append
        self._barrier = barrier
        self._appended_cost = appended_cost
        self._clock = clock
        self._on_damage = on_damage
        self._quarantine = quarantine
        self._snapshot_segments = snapshot_segments
        """The segments that the snapshot on disk depends on."""
        self._cost_at_snapshot = -initial_replay_cost
        """The `appended_cost` at the last snapshot. It is negative if that predates startup."""
        self._replay_from = (0, 0)
        """The (segment, offset) at which replay starts after loading that snapshot."""
        self._path = snapshot_path(segment_log.directory)

    async def run(self) -> None:
        """Check once per second whether compaction or a snapshot is due, until canceled."""
        while True:
            await asyncio.sleep(next_poll_s(CHECK_INTERVAL_S))
            self._log_sizes.append(sum(self._log.sizes.values()))
            try:
                if self._is_compaction_due():
                    await self._compact_and_assess()
                elif self.is_snapshot_due:
                    await self.snapshot()
            except OSError as error:
                log.warning("postponing log maintenance: %s", error)

    def quarantine(self, segment: int, problem: str = "has damaged records") -> None:
        """Make the next round rewrite a damaged segment and move it to `quarantine/`."""
        if segment not in self._quarantine:
            log.error("%s %s", segment_path(self._log.directory, segment), problem)
            self._quarantine.add(segment)
            self._retry = None
            self._on_damaged_segment(segment)

    async def give_up(self, segment: int) -> None:
        """Report the live puts of a missing segment as unreadable, and retire that segment."""
        for partition in self._index.partitions():
            if lsns := [lsn for lsn, _, _ in await self._live_puts(segment, partition)]:
                spans = join_spans(
                    (epoch, seq, seq) for epoch, seq in map(unpack_lsn, sorted(lsns))
                )
                self._on_damage(partition, spans)
        if segment in self._log.sizes:
            self.quarantine(segment, "is missing")

    @property
    def pending_replay_cost(self) -> int:
        """The cost of the records that a restart would have to replay."""
        return self._appended_cost() - self._cost_at_snapshot

    @property
    def is_snapshot_due(self) -> bool:
        """Whether a new snapshot is worth its cost."""
        if self.pending_replay_cost <= MIN_SNAPSHOT_REPLAY_COST:
            return False
        segment, offset = self._replay_from
        sizes = self._log.sizes
        written = sum(size for number, size in sizes.items() if number >= segment) - offset
        count = self._index.count()
        return (
            self.pending_replay_cost > count // 4
            or written > SNAPSHOT_SIZE_FACTOR * self._snapshot_size(count)
        )

    def _snapshot_size(self, count: int) -> int:
        """Estimate the size of a snapshot with `count` puts."""
        return _ROW_BYTES * count + self._index.extra_bytes + (1 << 20)

    # Snapshots

    async def snapshot(self, without: Container[int] = ()) -> bool:
        """Write a snapshot that does not depend on the segments in `without`.

        Those segments must hold no live data. If the disk is nearly full, delete the old snapshot
        instead and return False, because acks need the space. Raise OSError if a write fails.
        """
        size = self._snapshot_size(self._index.count())
        if self._log.space.block_reason is not None or not self._log.space.has_space(size):
            await self.drop_snapshot()
            return False
        temp_path = self._path.with_suffix(".new")
        replay_from = self._log.segment, self._log.sizes.get(self._log.segment, 0)
        if replay_from[1] == 0:  # A failed write left no open segment.
            replay_from = max(self._log.sizes, default=0), 0
        cost = self._appended_cost()
        frames = 0
        async with aiofiles.open(temp_path, "wb", buffering=0) as file:
            await file.write(MAGIC)
            buffer: list[bytes] = []
            size = 0
            for part in self._snapshot_parts():
                buffer.append(encode(part))
                size += len(buffer[-1])
                frames += 1
                if size > _SNAPSHOT_BUFFER_BYTES:
                    await file.write(b"".join(buffer))
                    buffer, size = [], 0
                else:
                    await asyncio.sleep(0)
            await self._barrier()
            await self._log.force_sync()
            segment_ends = tuple(
                segment_end
                for segment_end in self._log.segment_ends()
                if segment_end.segment not in without
            )
            clock = self._clock()
            end = SnapshotEnd(
                frames, sys.byteorder, replay_from, segment_ends, clock.cluster_ms, clock
            )
            await file.write(b"".join([*buffer, encode(end)]))
            await wrap(segments.sync_data)(file.fileno())
        await wrap(temp_path.replace)(self._path)
        await wrap(segments.sync_directory)(self._path.parent)
        self._snapshot_segments = frozenset(segment_end.segment for segment_end in segment_ends)
        self._cost_at_snapshot, self._replay_from = cost, replay_from
        self.snapshots += 1
        return True

    def _snapshot_parts(self) -> Iterator[SnapshotState | SnapshotPage]:
        for state in list(self._states.values()):
            yield SnapshotState(state.checkpoint())
        yield from pages(self._index)

    async def drop_snapshot(self) -> None:
        """Delete the snapshot, so that the next startup replays the whole log."""
        await wrap(unlink)(self._path, missing_ok=True)
        await wrap(segments.sync_directory)(self._path.parent)
        self._snapshot_segments = frozenset()

    # Compaction

    def _live_bytes(self, segment: int) -> int:
        """Return the number of live bytes in a segment."""
        live = self._index.live.get(segment)
        return min(live.bytes, self._log.sizes[segment]) if live is not None else 0

    def _is_compaction_due(self) -> bool:
        is_full = self._log.space.block_reason is WriteBlockReason.FULL
        if self._retry is not None:
            retry_s, put_count = self._retry
            has_new_garbage = is_full and self._index.count() < put_count
            if asyncio.get_running_loop().time() < retry_s and not has_new_garbage:
                return False
        segment_bytes, includes_open = self._log.space.segment_bytes, self._includes_open_segment()
        candidates = [n for n in self._log.sizes if includes_open or n != self._log.segment]
        live_bytes = sum(self._live_bytes(segment) for segment in candidates)
        dead_bytes = sum(self._log.sizes[segment] for segment in candidates) - live_bytes
        # Every restart leaves a small segment, so their number needs a limit too.
        too_many = len(candidates) > MAX_EXTRA_SEGMENTS + 4 * live_bytes // segment_bytes
        if is_full:
            max_dead_bytes = min(live_bytes, segment_bytes) // 10
        elif includes_open:
            max_dead_bytes = max(min(segment_bytes, MAX_IDLE_DEAD_BYTES), live_bytes)
        else:
            max_dead_bytes = max(segment_bytes, live_bytes)
        return bool(self._quarantine) or too_many or dead_bytes > max_dead_bytes

    def _includes_open_segment(self) -> bool:
        """Return whether a round should close the open segment before it is full."""
        sizes = self._log_sizes
        is_idle = len(sizes) == IDLE_CHECKS and 0 <= sizes[-1] - sizes[0] < _MAX_IDLE_WRITE_BYTES
        is_full = self._log.space.block_reason is WriteBlockReason.FULL
        return is_idle or is_full or self._log.segment in self._quarantine

    async def _compact_and_assess(self) -> None:
        """Run a round, and postpone the next one if this one has freed almost nothing.

        That happens if a file size limit keeps the segments small, or if the disk is full of live
        messages.
        """
        size_before, put_count = sum(self._log.sizes.values()), self._index.count()
        if self._includes_open_segment():
            self._log.rotate()
            await self._barrier()
        await self.compact()
        freed_bytes = size_before - sum(self._log.sizes.values())
        has_gain = freed_bytes > min(size_before, self._log.space.segment_bytes) // 10
        retry_s = asyncio.get_running_loop().time() + _NO_GAIN_PAUSE_S
        self._retry = None if has_gain else (retry_s, put_count)

    async def compact(self) -> None:
        """Run one round: checkpoint all partitions, then rewrite and delete closed segments."""
        closed_segments = [segment for segment in self._log.sizes if segment != self._log.segment]
        for state in list(self._states.values()):
            # Take and append the checkpoint without yielding, so that its position in the log
            # matches the state that it describes.
            self._append(state.checkpoint())
            await asyncio.sleep(0)
        await self._barrier()
        obsolete: list[int] = []
        # The cheapest segments come first, because they free the space that the others need.
        for segment in sorted(closed_segments, key=self._live_bytes):
            if segment in self._index.live and self._is_worth_rewriting(segment):
                if not self._log.space.has_space(self._live_bytes(segment)):
                    await self._remove_all(obsolete)
                    obsolete = []
                if self._log.space.has_space_for_compaction(self._live_bytes(segment)):
                    await self._rewrite(segment)
            if segment not in self._index.live:
                obsolete.append(segment)
        await self._remove_all(obsolete)
        self.compactions += 1

    def _is_worth_rewriting(self, segment: int) -> bool:
        size, live_bytes = self._log.sizes[segment], self._live_bytes(segment)
        if segment in self._quarantine:
            return True
        if self._log.space.block_reason is WriteBlockReason.FULL:
            return live_bytes < MIN_LIVE_FRACTION_WHEN_FULL * size
        return live_bytes < MIN_LIVE_FRACTION * size or size * 2 < self._log.space.segment_bytes

    async def _rewrite(self, segment: int) -> None:
        """Copy the live puts of a closed segment to the end of the log."""
        now_s = asyncio.get_running_loop().time
        for partition in self._index.partitions():
            page: dict[int, list[int]] = {}
            size = 0
            for lsn, locator, stored_bytes in await self._live_puts(segment, partition):
                if len(page) == MOVE_BATCH_FRAMES and locator not in page:
                    started_s = now_s()
                    await self._move(partition, page)
                    await asyncio.sleep(_PAUSE_FACTOR * (now_s() - started_s))
                    page, size = {}, 0
                page.setdefault(locator, []).append(lsn)
                size += stored_bytes
                if size > _MOVE_BATCH_BYTES:
                    await self._move(partition, page)
                    page, size = {}, 0
            if page:
                await self._move(partition, page)

    async def _live_puts(self, segment: int, partition: int) -> list[tuple[int, int, int]]:
        """Return the (LSN, locator, estimated size) of a partition's live puts in a segment.

        A locator packs a frame's segment, offset and length into one integer. The puts come from
        the index, so dead records are never read.
        """
        puts = []
        for count, (key, block) in enumerate(list(self._index.blocks(partition).items())):
            if count % _BLOCKS_PER_STEP == 0:
                await asyncio.sleep(0)
            frames = block.frames  # Each value is `segment << 32 | offset`.
            if not frames or not min(frames) >> 32 <= segment <= max(frames) >> 32:
                continue
            extras = block.extras or {}
            for row, frame, length, size in zip(
                block.rows, frames, block.lengths, block.sizes, strict=True
            ):
                if length and frame >> 32 == segment:
                    stored_bytes = size + FRAME_BYTES + len(extras.get(row, b""))
                    puts.append((key << BLOCK_BITS | row, frame << 32 | length, stored_bytes))
        return puts

    async def _move(self, partition: int, page: dict[int, list[int]]) -> None:
        """Append copies of the puts in `page`, which maps frame locators to their live LSNs."""
        payloads = await self._log.read(list(page))
        copies: list[Copy] = []
        lost: list[int] = []
        for locator, lsns in page.items():
            live_lsns = [lsn for lsn in lsns if self._index.locator(partition, lsn) == locator]
            if not live_lsns:
                continue
            try:
                puts = RecordPuts(decode(payloads.get(locator, b"")))
            except UnreadableRecordError:
                puts = None
            for lsn in live_lsns:
                if puts is not None and (put := puts.find(partition, lsn)) is not None:
                    copies.append(Copy(*unpack_lsn(lsn), *put))
                else:
                    lost.append(lsn)
                    self.quarantine(segment_of(locator))
        if lost:
            spans = tuple((epoch, seq, seq) for epoch, seq in map(unpack_lsn, sorted(lost)))
            self._on_damage(partition, spans)
        if copies:
            self._append(Moved(partition, tuple(copies)))
            await self._barrier()

    async def _remove_all(self, obsolete: list[int]) -> None:
        """Delete segments without live data, or move them to `quarantine/` if they are damaged."""
        if not obsolete:
            return
        if self._snapshot_segments & set(obsolete):
            await self.snapshot(without=obsolete)
        await self._log.force_sync()
        for segment in obsolete:
            if segment in self._quarantine:
                await self._log.delete(segment, move_to_quarantine)
                self._quarantine.discard(segment)
            else:
                await self._log.delete(segment)
        await self._log.check_space()
