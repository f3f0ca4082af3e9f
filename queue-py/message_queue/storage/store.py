"""The node's durable store, which combines the log, the index and compaction.

The node persists records in the order in which the replication core produces them, and
`on_durable(batch)` reports how far they are on disk. A put is a record that stores a message, and
it is read back by its log sequence number (LSN). Compaction reclaims the space of dead records in
the background.
"""

import asyncio
import logging
from array import array
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from aiofiles.os import wrap
from msgspec import Struct
from msgspec.structs import replace

from message_queue.clock import monotonic_ms, wall_ms
from message_queue.core.delivery.backlog import INDEX_ROW_BYTES
from message_queue.core.delivery.index import IndexView
from message_queue.core.ids import SEQ_BITS, pack_lsn, unpack_lsn
from message_queue.core.messages import (
    AppendRecord,
    ClockRecord,
    CopyRecord,
    LogRecord,
    Put,
    Puts,
    ReplicaStatus,
    WithdrawRecord,
    last_seq,
    leader_of,
    sizes_of,
)
from message_queue.core.replication import PartitionState
from message_queue.core.sequence_sets import Spans
from message_queue.storage.compaction import Compactor
from message_queue.storage.integrity.scan import scan_periodically
from message_queue.storage.log import Fsync, SegmentLog, WrittenRecord
from message_queue.storage.records import (
    Moved,
    RecordPuts,
    UnreadableRecordError,
    decode,
    encode,
    replay_cost,
    stored_runs,
)
from message_queue.storage.recovery import RecoveryResult, prepare_log
from message_queue.storage.segments import log_position, segment_of, span_of
from message_queue.vendor.nodekit.invariants import InvariantViolation
from message_queue.vendor.nodekit.system.files import create_directory
from message_queue.vendor.nodekit.system.tasks import halting, set_result_if_pending

log = logging.getLogger(__name__)

_FRAME_CACHE_BYTES = 8 << 20
_MIN_SHUTDOWN_SNAPSHOT_COST = 1_000
_SHUTDOWN_SNAPSHOT_TIMEOUT_S = 1.5

type StoredPut = tuple[int, int, bytes, bytes]
"""The (epoch, seq, meta, body) of a put."""


class _FrameCache:
    """A cache of recently read frames.

    One frame can hold a thousand messages that consumers request one at a time.
    """

    def __init__(self) -> None:
        self._bytes = 0
        self._frames: OrderedDict[int, RecordPuts] = OrderedDict()

    def get(self, locator: int) -> RecordPuts | None:
        """Return a cached frame, or None."""
        return self._frames.get(locator)

    def add(self, locator: int, puts: RecordPuts) -> None:
        """Cache a frame and evict the oldest ones as needed. The newest frame is always kept."""
        if locator not in self._frames:
            self._frames[locator] = puts
            self._bytes += span_of(locator)[1]
        while self._bytes > _FRAME_CACHE_BYTES and len(self._frames) > 1:
            oldest, _ = self._frames.popitem(last=False)
            self._bytes -= span_of(oldest)[1]


class _AppendToken(Struct, frozen=True, gc=False):
    """The token that accompanies a record through the log."""

    batch: int
    """The batch number to report to `on_durable`, or 0 unless this is the batch's last record."""
    record: LogRecord | Moved | None = None
    waiting: asyncio.Future[None] | None = None
    """The future of `Store.flush`, whose token has no record."""


class Store:
    """The durable store of one node.

    Call `open` and then `start`. All methods must be called on one event loop.

    `recovered` is the result of `read_log`. See `SegmentLog` and `Compactor` for the callbacks.
    """

    def __init__(
        self,
        directory: Path,
        recovered: RecoveryResult,
        *,
        segment_bytes: int,
        fsync: Fsync,
        on_durable: Callable[[int], None],
        on_halt: Callable[[str], None],
        on_space_changed: Callable[[], None],
        on_damage: Callable[[int, Spans], None] = lambda _partition, _lost: None,
        on_damaged_segment: Callable[[int], None] = lambda _segment: None,
        has_moved: Callable[[], bool] = lambda: False,
        position: int | None = None,
    ) -> None:
        self.directory = directory
        self.recovered = recovered
        self.states = recovered.states
        """The partition states.

        They are shared with the replication core, which alone modifies them.
        """
        self._index = recovered.index
        self._clock = recovered.clock
        self._on_durable = on_durable
        self._on_halt = on_halt
        self._flushes: list[asyncio.Future[None]] = []  # One for each waiting call of `flush`.
        self.log: SegmentLog[_AppendToken] = SegmentLog(
            directory,
            segment_bytes=segment_bytes,
            fsync=fsync,
            on_durable=self._on_written,
            on_halt=self._on_log_halted,
            on_space_changed=on_space_changed,
            has_moved=has_moved,
        )
        self._frames = _FrameCache()
        self._appended_cost = 0
        """The replay cost of all records appended since startup."""
        self._last_batch = 0
        """The number of the last batch that was appended, or 0. It only grows."""
        self._maintenance_tasks = halting("the compaction or the scan", self.log.halt)
        self.position = position
        """This node's position, which distinguishes its own records from those of other leaders.

        A record from another leader is reported as durable first and indexed afterward.
        """
        self.compactor = Compactor(
            self.log,
            self._index,
            self.states,
            append=lambda record: self.log.append(encode(record), _AppendToken(0, record)),
            barrier=self.flush,
            appended_cost=lambda: self._appended_cost,
            clock=lambda: self._clock,
            on_damage=on_damage,
            on_damaged_segment=on_damaged_segment,
            quarantine=recovered.damaged.keys() - recovered.missing,
            snapshot_segments=recovered.snapshot_segments,
            initial_replay_cost=recovered.cost,
        )

    async def open(self) -> None:
        """Create the log, or prepare it for writing. Raise `OSError` if the disk fails."""
        recovered = self.recovered
        await wrap(create_directory)(self.directory)
        await asyncio.to_thread(prepare_log, self.directory, recovered)
        await self.log.start(recovered.sizes, recovered.crcs, recovered.last_segment)
        for record in recovered.withdrawn:
            self.log.append(encode(record), _AppendToken(0, record))
        if recovered.withdrawn:
            # The withdrawals must be durable before the evidence for them is replaced.
            await self.flush()
            await self.log.force_sync()
        if recovered.has_unusable_snapshot:
            await self.compactor.drop_snapshot()
        await self.log.record_extent()

    async def withdraw_all(self) -> None:
        """Stop counting toward any majority until each partition has been checked against peers.

        Call this before the replication core has taken over `states`.
        """
        for state in self.states.values():
            if state.status is ReplicaStatus.VOTER:
                record = WithdrawRecord(state.partition, (), is_complete=True)
                state.apply(record)
                self.persist(0, [record])
        await self.flush()

    def start(self) -> None:
        """Start compaction and the scan. Call this once the core has taken over `states`."""
        self._maintenance_tasks.spawn(self.compactor.run())
        self._maintenance_tasks.spawn(scan_periodically(self.log, self.compactor.quarantine))

    async def close(self) -> None:
        """Flush and close the log. Write a snapshot first if the next startup would be slow."""
        has_started = bool(self._maintenance_tasks.running)
        await self._maintenance_tasks.stop()
        is_replay_slow = self.compactor.pending_replay_cost > _MIN_SHUTDOWN_SNAPSHOT_COST
        if has_started and is_replay_slow:
            try:
                async with asyncio.timeout(_SHUTDOWN_SNAPSHOT_TIMEOUT_S):
                    await self.compactor.snapshot()
            except (OSError, TimeoutError) as error:
                log.warning("could not write an index snapshot at shutdown: %s", error)
        await self.log.close()

    async def find_missing_segments(self) -> list[int]:
        """Return the missing segments that held live puts, and replace any other lost segment."""
        missing, is_open_segment_lost = await self.log.check_files()
        if is_open_segment_lost:
            self.probe()
        for segment in sorted(missing.difference(self._index.live)):
            self.compactor.quarantine(segment, "is missing")  # Checkpoints replace its records.
        return sorted(missing.intersection(self._index.live))

    # Records

    def persist(self, batch: int, records: Sequence[LogRecord]) -> None:
        """Append records to the log. `on_durable(batch)` is called once they are durable.

        The core infers from that call that all lower batches are durable too, so the log halts if a
        batch is out of order. Records that the core does not wait for have the batch number 0.
        """
        if batch:
            if batch <= self._last_batch:
                rule = f"batches reach the log in order, but {batch} follows {self._last_batch}"
                self.log.halt(str(InvariantViolation(rule)))
                return
            self._last_batch = batch
        remaining = len(records)
        for record in records:
            remaining -= 1
            if type(record) is ClockRecord:
                record = replace(record, monotonic_ms=monotonic_ms(), wall_ms=wall_ms())
            self._appended_cost += replay_cost(record)
            self.log.append(encode(record), _AppendToken(0 if remaining else batch, record))

    def _on_written(self, written: list[WrittenRecord[_AppendToken]]) -> None:
        newest_batch = 0
        index_later: list[tuple[int, AppendRecord]] = []
        for item in written:
            token = item.token
            record, newest_batch = token.record, token.batch or newest_batch
            if type(record) is AppendRecord:
                if self.position is None or self.position == leader_of(record.epoch):
                    self._index_append(item.locator, record)
                else:
                    index_later.append((item.locator, record))
            elif isinstance(record, (CopyRecord, Moved)):
                self._index_copies(item.locator, record)
            elif type(record) is ClockRecord:
                self._clock = record
            elif token.waiting is not None and not token.waiting.done():
                token.waiting.set_result(None)
        if newest_batch:
            self._on_durable(newest_batch)
        # These are indexed last because the leader is waiting for the acknowledgment. Nothing on a
        # follower reads the index before this method returns.
        for locator, record in index_later:
            self._index_append(locator, record)

    def _index_copies(self, locator: int, record: CopyRecord | Moved) -> None:
        state = self.states.get(record.partition)
        if state is not None:
            for run in stored_runs(record):
                self._index_run(state, run.first, locator, run.meta, run.sizes)

    def _index_append(self, locator: int, record: AppendRecord) -> None:
        state = self.states.get(record.partition)
        if state is None:
            return
        partition, epoch, entries = record.partition, record.epoch, record.entries
        is_all_held = state.records.held.covers(epoch, entries[0].seq, last_seq(entries[-1]))
        for entry in entries:
            lsn = epoch << SEQ_BITS | entry.seq
            if type(entry) is Put:
                if is_all_held or state.has_body(epoch, entry.seq):
                    self._index.put(partition, lsn, locator, entry.meta, len(entry.body))
            elif type(entry) is Puts:
                if is_all_held:
                    self._index.put_run(partition, lsn, locator, entry.meta, sizes_of(entry))
                else:
                    self._index_run(state, lsn, locator, entry.meta, sizes_of(entry))

    def _index_run(
        self, state: PartitionState, lsn: int, locator: int, meta: bytes, sizes: array[int]
    ) -> None:
        epoch, first = unpack_lsn(lsn)
        span = epoch, first, first + len(sizes) - 1
        if len(sizes) > 1 and (state.held.covers(*span) or state.copied.covers(*span)):
            self._index.put_run(state.partition, lsn, locator, meta, sizes)
            return
        for offset, size in enumerate(sizes):
            # The put may have been acked or voided while it was being written.
            if state.has_body(epoch, first + offset):
                self._index.put(state.partition, lsn + offset, locator, meta, size)

    def forget(self, partition: int, spans: Spans) -> None:
        """Remove puts that are no longer needed from the index."""
        self._index.drop_spans(partition, spans)

    def index_view(self, partition: int) -> IndexView:
        """Return a view of the index for one partition."""
        return IndexView(self._index, partition)

    # Bodies

    async def read(
        self, partition: int, lsns: Sequence[tuple[int, int]]
    ) -> tuple[list[StoredPut], list[tuple[int, int]]]:
        """Read puts from disk, and return them together with the LSNs that are damaged.

        LSNs that are not indexed appear in neither list. Raise OSError if the disk cannot be read.
        """
        lsns_by_locator: dict[int, list[tuple[int, int]]] = {}
        for lsn in lsns:
            if (locator := self._index.locator(partition, pack_lsn(*lsn))) is not None:
                lsns_by_locator.setdefault(locator, []).append(lsn)
        frames = {locator: self._frames.get(locator) for locator in lsns_by_locator}
        frames |= await self._read_frames(
            [locator for locator, puts in frames.items() if puts is None]
        )
        stored_puts: list[StoredPut] = []
        damaged: list[tuple[int, int]] = []
        moved: list[tuple[int, int]] = []
        for locator, frame_lsns in lsns_by_locator.items():
            puts = frames[locator]
            for lsn in frame_lsns:
                if puts is not None and (put := puts.find(partition, pack_lsn(*lsn))) is not None:
                    stored_puts.append((*lsn, *put))
                    continue
                current_locator = self._index.locator(partition, pack_lsn(*lsn))
                if current_locator is not None:
                    # Compaction may have moved the put between the lookup and the read.
                    (damaged if current_locator == locator else moved).append(lsn)
                    if current_locator == locator:
                        self.compactor.quarantine(segment_of(locator))
        if moved:
            moved_puts, moved_damaged = await self.read(partition, moved)
            return stored_puts + moved_puts, damaged + moved_damaged
        return stored_puts, damaged

    async def _read_frames(self, locators: list[int]) -> dict[int, RecordPuts | None]:
        """Read and cache frames. A frame is None if it is unreadable or its segment was deleted."""
        if not locators:
            return {}
        payloads = await self.log.read(locators)
        frames: dict[int, RecordPuts | None] = {}
        for locator in locators:
            # A concurrent read may have cached the frame in the meantime.
            frames[locator] = self._frames.get(locator)
            payload = payloads.get(locator)
            if payload is None or frames[locator] is not None:
                continue
            with suppress(UnreadableRecordError):
                puts = RecordPuts(decode(payload))
                frames[locator] = puts
                if puts.has_several:
                    self._frames.add(locator, puts)
        return frames

    async def flush(self) -> None:
        """Wait until all records appended so far are durable and indexed.

        Raises:
            OSError: The log has halted.
        """
        self.log.raise_if_halted()
        flushed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # Records are reported in order, so repeating the latest clock record acts as a barrier.
        self.log.append(encode(self._clock), _AppendToken(0, waiting=flushed))
        self._flushes.append(flushed)
        try:
            await flushed
        finally:
            self._flushes.remove(flushed)
        self.log.raise_if_halted()

    def _on_log_halted(self, reason: str) -> None:
        self._on_halt(reason)
        for flushed in self._flushes:
            set_result_if_pending(flushed, None)

    def probe(self) -> None:
        """Append a record without effect, in order to measure the disk."""
        self.log.append(encode(self._clock), _AppendToken(0))

    # Statistics

    @property
    def log_end(self) -> int:
        """A number for the end of the written log, which falls only if records are lost."""
        return log_position(self.log.sizes)

    @property
    def index_bytes(self) -> int:
        """The approximate memory used by the index."""
        return INDEX_ROW_BYTES * self._index.count() + 2 * self._index.extra_bytes

    def stats(self) -> dict[str, int]:
        """Return the storage statistics for /status and /metrics."""
        return {
            "segments": len(self.log.sizes),
            "log_bytes": sum(self.log.sizes.values()),
            "stored_records": self._index.count(),
            "syncs": self.log.syncs,
            "compactions": self.compactor.compactions,
            "snapshots": self.compactor.snapshots,
            "index_bytes": self.index_bytes,
        }
