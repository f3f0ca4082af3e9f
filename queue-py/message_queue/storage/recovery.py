"""Recovery of the partition states and the index at startup.

Recovery loads the snapshot, verifies it against the segments, and replays the rest of the log.
Without a usable snapshot, it replays the whole log. Every byte is checked at every startup: by one
CRC per segment where the snapshot covers it, and otherwise frame by frame.

A torn end of the last segment is truncated if it lies beyond the recorded extent of the log,
because that write was never reported (see `extent`). Anything else that is unreadable or missing is
damage. It is reported and skipped, and all valid frames after it are read.

There is no way to know which records the damage destroyed, so every partition that it may have
affected is withdrawn (see `WithdrawRecord`). The node does not count toward that partition's
majorities until it has copied it from its peers. The same applies if the snapshot knows records
that the segments lack. Compaction later rewrites the valid part of a damaged segment and moves the
file to `quarantine/`.

`read_log` changes no file, so that a node can wait for a missing one. `prepare_log` does the rest.

Trusting the snapshot without checking the segments could report an ack as stored although its
record is corrupt. Withdrawals are durable before the node takes part in replication.
"""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from zlib import crc32

from message_queue.core.delivery.index import BLOCK_BITS, Index
from message_queue.core.ids import pack_lsn, unpack_lsn
from message_queue.core.messages import (
    RING_PARTITION,
    AppendRecord,
    CheckpointRecord,
    ClockRecord,
    EpochRecord,
    LogRecord,
    Put,
    SealRecord,
    WithdrawRecord,
)
from message_queue.core.placement.ring import PARTITIONS
from message_queue.core.replication import PartitionState
from message_queue.core.sequence_sets import SequenceSet, Span, Spans, join_spans, runs_in
from message_queue.storage import extent, legacy, segments, snapshot
from message_queue.storage.records import (
    Moved,
    UnreadableRecordError,
    decode,
    replay_cost,
    stored_runs,
)
from message_queue.storage.segments import (
    HEADER,
    Damage,
    LogFrame,
    SegmentEnd,
    list_segments,
    move_to_quarantine,
    pack_locator,
    scan,
    segment_path,
)
from message_queue.storage.snapshot import Snapshot, SnapshotUnreadableError
from message_queue.vendor.nodekit.lifecycle.disk.errors import indicates_damage
from message_queue.vendor.nodekit.system.files import try_unlink

ALL_PARTITIONS = (*range(PARTITIONS), RING_PARTITION)


@dataclass
class RecoveryResult:
    """The state that recovery read from disk, and the problems that it found."""

    states: dict[int, PartitionState] = field(default_factory=dict)
    index: Index = field(default_factory=Index)
    sizes: dict[int, int] = field(default_factory=dict)
    """The size of every remaining segment."""
    crcs: dict[int, int] = field(default_factory=dict)
    """The CRC-32 of every remaining segment."""
    clock: ClockRecord = field(default=ClockRecord(0))
    """The latest clock record."""
    frames: int = 0
    """The number of records replayed."""
    cost: int = 0
    """The total `records.replay_cost` of those records."""
    from_snapshot: int = 0
    """The number of puts loaded from the snapshot."""
    snapshot_segments: frozenset[int] = frozenset()
    """The segments that the loaded snapshot depends on."""
    has_unusable_snapshot: bool = False
    """Whether an unusable snapshot must be deleted once `withdrawn` is durable."""
    warnings: list[str] = field(default_factory=list)
    cut_bytes: int = 0
    """The number of bytes that were truncated from the torn end of the log."""
    damaged: dict[int, list[tuple[int, int]]] = field(default_factory=dict)
    """The unreadable byte ranges of each damaged segment."""
    withdrawn: list[LogRecord] = field(default_factory=list)
    """Records that were applied to `states` and must be written before any others."""
    missing: set[int] = field(default_factory=set)
    """The damaged segments whose files do not exist. They are not in `sizes`."""
    checkpointed: set[int] = field(default_factory=set)
    """The partitions with a checkpoint or a seal after the last damage."""
    last_segment: int = 0
    """The highest number that a segment is known to have had. No number is used twice."""
    obsolete: set[int] = field(default_factory=set)
    """The segments that the snapshot records as compacted, but that were not deleted yet."""
    unexpected: set[int] = field(default_factory=set)
    """Any other segments that are no part of the log, such as one that was put back too late."""
    tail: tuple[int, int] | None = None
    """The segment that was open last, and its size without a torn write."""
    salvages: bool = False
    """Whether records are kept even if the seal or checkpoint that they depend on is lost."""

    def record_damage(self, segment: int, start: int, end: int) -> None:
        """Record a damaged byte range, which the checkpoints replayed so far do not cover."""
        self.damaged.setdefault(segment, []).append((start, end))
        self.checkpointed.clear()

    def withdraw_all(self) -> None:
        """Withdraw every partition, because the node has confirmed records that the log lacks."""
        for state in self.states.values():
            self.withdrawn.append(WithdrawRecord(state.partition, ()))
            state.apply(self.withdrawn[-1])


def prepare_log(directory: Path, recovered: RecoveryResult) -> None:
    """Make the files match the result of `read_log`, so that the log can be continued."""
    for number in recovered.obsolete:
        try_unlink(segment_path(directory, number))
    for number in sorted(recovered.unexpected):
        move_to_quarantine(segment_path(directory, number), "the log has continued without it")
    if recovered.tail is not None:
        number, size = recovered.tail
        path = segment_path(directory, number)
        if size < len(HEADER):
            path.write_bytes(HEADER)
        elif recovered.cut_bytes:
            segments.truncate_file(path, size)
        # If the process died between a write and its sync, those records came from the page cache.
        # The node will acknowledge them as durable, so they must survive a power failure.
        segments.sync_file(path)


def read_log(directory: Path, min_segment: int = 0, *, salvages: bool = False) -> RecoveryResult:
    """Replay a log that is known to have reached `min_segment`, without changing any file."""
    recovered = RecoveryResult(salvages=salvages)
    numbers = list_segments(directory)
    stored_snapshot: Snapshot | None = None
    try:
        stored_snapshot = snapshot.read(snapshot.snapshot_path(directory))
    except SnapshotUnreadableError as error:
        recovered.has_unusable_snapshot = True
        recovered.warnings.append(
            f"the index snapshot is damaged, the whole log is replayed: {error}"
        )
    snapshot_states: dict[int, PartitionState] = {}
    segment_ends: dict[int, SegmentEnd] = {}
    replay_from = (0, 0)
    if stored_snapshot is not None:
        mismatched = _mismatched_segments(directory, stored_snapshot)
        if mismatched:
            recovered.warnings.append(
                f"the index snapshot is ahead of segments {mismatched}: the whole log is replayed"
            )
            snapshot_states = stored_snapshot.states
            recovered.has_unusable_snapshot = True
        else:
            recovered.states, recovered.index = stored_snapshot.states, stored_snapshot.index
            recovered.clock = stored_snapshot.end.clock or legacy.restore_clock(stored_snapshot.end)
            recovered.from_snapshot = recovered.index.count()
            segment_ends = {
                segment_end.segment: segment_end for segment_end in stored_snapshot.end.marks
            }
            recovered.snapshot_segments = frozenset(segment_ends)
            recovered.sizes = {
                segment_end.segment: segment_end.size for segment_end in stored_snapshot.end.marks
            }
            recovered.crcs = {
                segment_end.segment: segment_end.crc for segment_end in stored_snapshot.end.marks
            }
            replay_from = stored_snapshot.end.replay_from
    minimum_sizes, prefixes, unlisted = extent.read_extent(directory, numbers)
    if min_segment > max((*numbers, *minimum_sizes), default=0):
        minimum_sizes[min_segment] = len(HEADER)
    recovered.last_segment = max((*numbers, *minimum_sizes), default=0)
    unused = {
        n for n in numbers if n < replay_from[0] or n in unlisted
    } - recovered.snapshot_segments
    recovered.obsolete = unused.intersection(minimum_sizes) - unlisted
    recovered.unexpected = unused - recovered.obsolete
    recovered.missing = {n for n in minimum_sizes.keys() - numbers if n >= replay_from[0]}
    numbers = sorted(n for n in {*numbers, *minimum_sizes} - unused if n >= replay_from[0])
    for number, data, crc in _load_segments(directory, numbers, segment_ends):
        offset = replay_from[1] if number == replay_from[0] else 0
        recovered.crcs[number] = crc
        _read_segment(
            recovered,
            directory,
            number,
            data,
            offset,
            minimum_size=minimum_sizes.get(number, 0),
            is_last=number == numbers[-1],
        )
        prefix = prefixes.get(number)
        if prefix and number not in recovered.damaged and not _starts_with(data, crc, prefix):
            # All frames are valid, but they are not the ones that were written here.
            recovered.record_damage(number, 0, prefix.size)
    for number in recovered.missing:
        del recovered.sizes[number], recovered.crcs[number]
    if salvages:
        _hold_orphans(recovered)
    _prune(recovered)
    _withdraw(recovered, recovered.checkpointed)
    _withdraw_ahead(recovered, snapshot_states)
    return recovered


def _starts_with(data: bytes, crc: int, prefix: SegmentEnd) -> bool:
    """Return whether `data`, whose CRC-32 is `crc`, starts with the described bytes."""
    return prefix.crc == (crc if len(data) == prefix.size else crc32(data[: prefix.size]))


def _mismatched_segments(directory: Path, stored_snapshot: Snapshot) -> list[int]:
    """Return the segments whose contents differ from what the snapshot recorded."""

    def differs(segment_end: SegmentEnd) -> bool:
        path = segment_path(directory, segment_end.segment)
        try:
            actual = segments.checksum(path, segment_end.size)
        except OSError as error:
            if indicates_damage(error, path):
                return True
            raise
        return actual != (segment_end.size, segment_end.crc)

    segment_ends = stored_snapshot.end.marks
    with ThreadPoolExecutor(min(4, os.cpu_count() or 1)) as pool:
        return [
            segment_end.segment
            for segment_end, is_different in zip(
                segment_ends, pool.map(differs, segment_ends), strict=True
            )
            if is_different
        ]


def _load_segments(
    directory: Path, numbers: list[int], segment_ends: dict[int, SegmentEnd]
) -> Iterator[tuple[int, bytes, int]]:
    """Yield (segment, data, CRC-32), reading the next segment while the caller replays one.

    The CRC of a prefix that is listed in `segment_ends` was already verified and is reused.
    """

    def load(number: int) -> tuple[bytes, int]:
        data = segments.read_readable_parts(segment_path(directory, number))
        segment_end = segment_ends.get(number)
        if segment_end is None:
            return data, crc32(data)
        return data, crc32(memoryview(data)[segment_end.size :], segment_end.crc)

    with ThreadPoolExecutor(1, thread_name_prefix="log-loader") as loader:
        pending = [loader.submit(load, number) for number in numbers[:1]]
        for index, number in enumerate(numbers):
            future = pending.pop()
            pending += [loader.submit(load, later) for later in numbers[index + 1 : index + 2]]
            yield number, *future.result()


def _read_segment(
    recovered: RecoveryResult,
    directory: Path,
    number: int,
    data: bytes,
    offset: int,
    *,
    minimum_size: int,
    is_last: bool,
) -> None:
    """Replay one segment, starting at `offset`.

    `minimum_size` is the number of bytes that are known to have been reported as stored.
    """
    path = segment_path(directory, number)
    may_be_torn = is_last and path.is_file()
    if may_be_torn and len(data) >= len(HEADER):
        recovered.tail = number, len(data)
    for item in scan(data, offset):
        match item:
            case LogFrame():
                _replay(recovered, number, item)
            case Damage(start, end, torn=True) if may_be_torn and start >= minimum_size:
                recovered.cut_bytes += end - start
                recovered.tail = number, start
                data = data[:start] if start >= len(HEADER) else HEADER
                recovered.crcs[number] = crc32(data)
            case Damage(start, end):
                recovered.record_damage(number, start, end)
    if len(data) < minimum_size:
        recovered.record_damage(number, len(data), minimum_size)
    recovered.sizes[number] = len(data)


def _replay(recovered: RecoveryResult, segment: int, frame: LogFrame) -> None:
    """Apply one frame to the states and the index, or record it as damaged."""
    try:
        record = decode(frame.payload)
    except UnreadableRecordError:
        recovered.record_damage(segment, frame.start, frame.end)
        return
    recovered.frames += 1
    recovered.cost += replay_cost(record)
    if isinstance(record, ClockRecord):
        if record.cluster_ms > recovered.clock.cluster_ms:
            recovered.clock = record
        return
    locator = pack_locator(segment, frame.start, frame.end - frame.start)
    for run in stored_runs(record):
        # Index every put now and prune at the end. If older segments were deleted, the state is
        # incomplete until the next checkpoint and could mistake a held put for a dead one.
        recovered.index.put_run(run.partition, run.first, locator, run.meta, run.sizes)
    if isinstance(record, Moved):
        return
    state = recovered.states.get(record.partition)
    if state is None:
        state = recovered.states[record.partition] = PartitionState(record.partition)
    if recovered.salvages and isinstance(record, AppendRecord):
        state.assume_seal(record.epoch)
    state.apply(record)
    if isinstance(record, CheckpointRecord | SealRecord):
        # Like a checkpoint, a seal contains the partition's complete state, so earlier damage no
        # longer matters.
        recovered.checkpointed.add(record.partition)


def _hold_orphans(recovered: RecoveryResult) -> None:
    """Hold the stored puts that only a lost seal or checkpoint has listed."""
    for partition in set(recovered.index.partitions()) - recovered.checkpointed:
        state = recovered.states.setdefault(partition, PartitionState(partition))
        for epoch, seq in map(unpack_lsn, recovered.index.lsns(partition)):
            state.assume_seal(epoch)
            state.records.apply(epoch, Put(seq, b"", b""))  # This has no effect on an acked put.


def _prune(recovered: RecoveryResult) -> None:
    """Remove the puts (stored messages) that no state needs from the index, block by block."""
    for partition in recovered.index.partitions():
        state = recovered.states.get(partition)
        needed = state.bodies() if state is not None else SequenceSet()
        blocks = recovered.index.blocks(partition)
        for key, block in list(blocks.items()):
            base = key << BLOCK_BITS
            for _, first, last in runs_in(0, base, block.bits() & ~needed.chunk(base)):
                epoch, seq = unpack_lsn(first)
                recovered.index.drop_spans(partition, ((epoch, seq, seq + last - first),))


def _withdraw(recovered: RecoveryResult, checkpointed: set[int]) -> None:
    """Withdraw the partitions that damage may have affected, or that lack bodies.

    `checkpointed` holds the partitions with a checkpoint or seal after the last damage. Their
    earlier records are redundant, except for bodies, which are checked separately.

    A damaged record may have been the only record of a partition, so all partitions are withdrawn.
    That is unnecessary if any partition was checkpointed later, because a round of checkpoints
    covers every partition.
    """
    withdraw_all = recovered.damaged and not checkpointed
    for partition in sorted({*recovered.states, *(ALL_PARTITIONS if withdraw_all else ())}):
        state = recovered.states.setdefault(partition, PartitionState(partition))
        lost = missing_bodies(state, recovered.index)
        if lost or (recovered.damaged and partition not in checkpointed):
            record = WithdrawRecord(partition, lost)
            state.apply(record)
            recovered.withdrawn.append(record)


def _withdraw_ahead(recovered: RecoveryResult, snapshot_states: dict[int, PartitionState]) -> None:
    """Withdraw the partitions for which the snapshot knew more than the segments contain.

    Everything in a snapshot was durable, so a missing vote, ack or put means lost data and not a
    torn write. A vote can be restored from the snapshot. The rest must be copied from peers.
    """
    for partition, snapshot_state in sorted(snapshot_states.items()):
        state = recovered.states.setdefault(partition, PartitionState(partition))
        is_behind = state.sealed < snapshot_state.sealed or (
            state.sealed == snapshot_state.sealed
            and any(
                state.records.context.within(span) != (span,)
                for span in snapshot_state.records.context.spans()
            )
        )
        records: list[LogRecord] = []
        if state.current_epoch < snapshot_state.current_epoch:
            records.append(
                EpochRecord(
                    partition, snapshot_state.current_epoch, snapshot_state.ring, elected=True
                )
            )
            is_behind = True
        if is_behind:
            records.append(WithdrawRecord(partition, ()))
        for record in records:
            state.apply(record)
        recovered.withdrawn += records


def missing_bodies(state: PartitionState, index: Index) -> Spans:
    """Return the LSNs that the state needs but the index lacks."""
    blocks = index.blocks(state.partition)
    lost: list[Span] = []
    for epoch, number, bits in state.bodies().iter_chunks():
        block = blocks.get(pack_lsn(epoch, number << BLOCK_BITS) >> BLOCK_BITS)
        absent = bits & ~block.bits() if block is not None else bits
        lost += runs_in(epoch, number << BLOCK_BITS, absent)
    return join_spans(lost)
