"""Recovery of the partition states and the index at startup.

Recovery loads the snapshot, verifies it against the segments, and replays the rest of the log.
Without a usable snapshot, it replays the whole log. Every byte is checked at every startup: by one
CRC per segment where the snapshot covers it, and otherwise frame by frame.

A torn end of the last segment is a write that was never reported, so it is truncated. Damage
anywhere else is reported and skipped, and all valid frames after it are read.

There is no way to know which records the damage destroyed, so every partition that it may have
affected is withdrawn (see `WithdrawRecord`). The node does not count toward that partition's
majorities until it has copied it from its peers. The same applies if the snapshot knows records
that the segments lack. Compaction later rewrites the valid part of a damaged segment and moves the
file to `quarantine/`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from zlib import crc32

from message_queue.core.ids import pack_lsn, unpack_lsn
from message_queue.core.messages import (
    CheckpointRecord,
    ClockRecord,
    EpochRecord,
    LogRecord,
    SealRecord,
    WithdrawRecord,
)
from message_queue.core.placement.ring import PARTITIONS
from message_queue.core.replication import PartitionState
from message_queue.core.sequence_sets import SequenceSet, Span, Spans, join_spans, runs_in
from message_queue.storage import segments, snapshot
from message_queue.storage.index import BLOCK_BITS, Index
from message_queue.storage.records import Moved, UnreadableRecord, decode, replay_cost
from message_queue.storage.records import runs_in as runs_stored
from message_queue.storage.segments import (
    HEADER,
    Damage,
    LogFrame,
    SegmentEnd,
    locate,
    scan,
    segment_path,
    segments_in,
)
from message_queue.storage.snapshot import Snapshot, SnapshotUnreadable
from message_queue.vendor.nodekit.system.files import unlink


@dataclass
class Recovered:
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
    marked: frozenset[int] = frozenset()
    """The segments that the loaded snapshot depends on."""
    useless_snapshot: bool = False
    """Whether an unusable snapshot must be deleted once `withdrawn` is durable."""
    warnings: list[str] = field(default_factory=list)
    cut_bytes: int = 0
    damaged: dict[int, list[tuple[int, int]]] = field(default_factory=dict)
    """The unreadable byte ranges of each damaged segment."""
    withdrawn: list[LogRecord] = field(default_factory=list)
    """Records that were applied to `states` and must be written before any others."""


def recover(directory: Path) -> Recovered:
    """Recover the log in `directory`. This blocks, and raises OSError if the disk fails."""
    found = Recovered()
    numbers = segments_in(directory)
    newest: Snapshot | None = None
    try:
        newest = snapshot.read(snapshot.path_in(directory))
    except SnapshotUnreadable as e:
        found.useless_snapshot = True
        found.warnings.append(f"the index snapshot is damaged, the whole log is replayed: {e}")
    ahead: dict[int, PartitionState] = {}
    marks: dict[int, SegmentEnd] = {}
    start = (0, 0)
    if newest is not None:
        wrong = _unlike(directory, newest)
        if wrong:
            found.warnings.append(
                f"the index snapshot is ahead of segments {wrong}: the whole log is replayed"
            )
            ahead = newest.states
            found.useless_snapshot = True
        else:
            found.states, found.index = newest.states, newest.index
            found.clock = newest.end.clock or ClockRecord(newest.end.clock_ms)
            found.from_snapshot = found.index.count()
            marks = {mark.segment: mark for mark in newest.end.marks}
            found.marked = frozenset(marks)
            found.sizes = {mark.segment: mark.size for mark in newest.end.marks}
            found.crcs = {mark.segment: mark.crc for mark in newest.end.marks}
            start = newest.end.replay_from
    checked: set[int] = set()
    for number in numbers:
        if number < start[0] and number not in found.marked:
            # Compaction had finished with this segment but was interrupted before deleting it.
            unlink(segment_path(directory, number))
    for number, data, crc in _loaded(directory, [n for n in numbers if n >= start[0]], marks):
        offset = start[1] if number == start[0] else 0
        found.crcs[number] = crc
        _read_segment(found, directory, number, data, offset, number == numbers[-1], checked)
    _prune(found)
    _withdraw(found, checked)
    _withdraw_ahead(found, ahead)
    return found


def _unlike(directory: Path, newest: Snapshot) -> list[int]:
    """Return the segments whose contents differ from what the snapshot recorded."""

    def differs(mark: SegmentEnd) -> bool:
        try:
            seen = segments.checksum(segment_path(directory, mark.segment), mark.size)
        except FileNotFoundError:
            return True
        return seen != (mark.size, mark.crc)

    marks = newest.end.marks
    with ThreadPoolExecutor(min(4, os.cpu_count() or 1)) as pool:
        return [
            m.segment for m, wrong in zip(marks, pool.map(differs, marks), strict=True) if wrong
        ]


def _loaded(
    directory: Path, numbers: list[int], marks: dict[int, SegmentEnd]
) -> Iterator[tuple[int, bytes, int]]:
    """Yield (segment, data, CRC-32), reading the next segment while the caller replays one.

    The CRC of a prefix that `marks` covers was already verified and is not computed again.
    """

    def load(number: int) -> tuple[bytes, int]:
        data = segment_path(directory, number).read_bytes()
        mark = marks.get(number)
        if mark is None:
            return data, crc32(data)
        return data, crc32(memoryview(data)[mark.size :], mark.crc)

    with ThreadPoolExecutor(1, thread_name_prefix="log-loader") as loader:
        ahead = [loader.submit(load, number) for number in numbers[:1]]
        for at, number in enumerate(numbers):
            loaded = ahead.pop()
            ahead += [loader.submit(load, later) for later in numbers[at + 1 : at + 2]]
            yield number, *loaded.result()


def _read_segment(
    found: Recovered,
    directory: Path,
    number: int,
    data: bytes,
    offset: int,
    last: bool,
    checked: set[int],
) -> None:
    """Replay one segment, starting at `offset`."""
    path = segment_path(directory, number)
    if last and len(data) < len(HEADER):
        # The node crashed after creating the file but before writing its header.
        found.cut_bytes += len(data)
        del found.crcs[number]
        unlink(path)
        segments.sync_directory(directory)
        return
    for item in scan(data, offset):
        match item:
            case LogFrame():
                _replay(found, number, item, checked)
            case Damage(start, end, torn=True) if last:
                found.cut_bytes += end - start
                if start < len(HEADER):
                    path.write_bytes(HEADER)
                segments.cut(path, max(start, len(HEADER)))
                data = data[:start] if start >= len(HEADER) else HEADER
                found.crcs[number] = crc32(data)
            case Damage(start, end):
                found.damaged.setdefault(number, []).append((start, end))
                checked.clear()
    found.sizes[number] = len(data)


def _replay(found: Recovered, segment: int, frame: LogFrame, checked: set[int]) -> None:
    try:
        record = decode(frame.payload)
    except UnreadableRecord:
        found.damaged.setdefault(segment, []).append((frame.start, frame.end))
        checked.clear()
        return
    found.frames += 1
    found.cost += replay_cost(record)
    if isinstance(record, ClockRecord):
        if record.cluster_ms > found.clock.cluster_ms:
            found.clock = record
        return
    locator = locate(segment, frame.start, frame.end - frame.start)
    for run in runs_stored(record):
        # Index every put now and prune at the end. If older segments were deleted, the state is
        # incomplete until the next checkpoint and could mistake a held put for a dead one.
        found.index.put_run(run.partition, run.first, locator, run.meta, run.sizes)
    if isinstance(record, Moved):
        return
    state = found.states.get(record.partition)
    if state is None:
        state = found.states[record.partition] = PartitionState(record.partition)
    state.apply(record)
    if isinstance(record, CheckpointRecord | SealRecord):
        # Like a checkpoint, a seal contains the partition's complete state.
        checked.add(record.partition)


def _prune(found: Recovered) -> None:
    """Remove the puts that no state needs from the index, one block at a time."""
    for partition in found.index.partitions():
        state = found.states.get(partition)
        needed = state.bodies() if state is not None else SequenceSet()
        blocks = found.index.blocks(partition)
        for key, block in list(blocks.items()):
            base = key << BLOCK_BITS
            for _, first, last in runs_in(0, base, block.bits() & ~needed.chunk(base)):
                epoch, seq = unpack_lsn(first)
                found.index.drop_spans(partition, ((epoch, seq, seq + last - first),))


def _withdraw(found: Recovered, checked: set[int]) -> None:
    """Withdraw the partitions that damage may have affected, or that lack bodies.

    `checkpointed` holds the partitions with a checkpoint or seal after the last damage. Their
    earlier records are redundant, except for bodies, which are checked separately.

    A damaged record may have been the only record of a partition, so all partitions are withdrawn.
    That is unnecessary if any partition was checkpointed later, because a round of checkpoints
    covers every partition.
    """
    everything = found.damaged and not checked
    for partition in range(PARTITIONS) if everything else sorted(found.states):
        state = found.states.setdefault(partition, PartitionState(partition))
        lost = missing_bodies(state, found.index)
        if lost or (found.damaged and partition not in checked):
            record = WithdrawRecord(partition, lost)
            state.apply(record)
            found.withdrawn.append(record)


def _withdraw_ahead(found: Recovered, ahead: dict[int, PartitionState]) -> None:
    """Withdraw the partitions for which the snapshot knew more than the segments contain.

    Everything in a snapshot was durable, so a missing vote, ack or put means lost data and not a
    torn write. A vote can be restored from the snapshot. The rest must be copied from peers.
    """
    for partition, known in sorted(ahead.items()):
        state = found.states.setdefault(partition, PartitionState(partition))
        behind = state.sealed < known.sealed or (
            state.sealed == known.sealed
            and any(
                state.records.context.within(span) != (span,)
                for span in known.records.context.spans()
            )
        )
        records: list[LogRecord] = []
        if state.current_epoch < known.current_epoch:
            records.append(EpochRecord(partition, known.current_epoch, known.ring, elected=True))
            behind = True
        if behind:
            records.append(WithdrawRecord(partition, ()))
        for record in records:
            state.apply(record)
        found.withdrawn += records


def missing_bodies(state: PartitionState, index: Index) -> Spans:
    """Return the LSNs that the state needs but the index lacks."""
    blocks = index.blocks(state.partition)
    lost: list[Span] = []
    for epoch, number, bits in state.bodies().iter_chunks():
        block = blocks.get(pack_lsn(epoch, number << BLOCK_BITS) >> BLOCK_BITS)
        absent = bits & ~block.bits() if block is not None else bits
        lost += runs_in(epoch, number << BLOCK_BITS, absent)
    return join_spans(lost)
