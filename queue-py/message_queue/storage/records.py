"""Encoding and decoding of frame payloads.

A payload is either a `LogRecord` of the replication core or a `Moved` record, as indicated by its
first byte. Compaction writes `Moved` records. They change where bodies are stored, but never which
messages exist.

A put stores one message as a body and a meta (its other fields), and is identified by its log
sequence number (LSN). A run consists of consecutive puts that share a meta.
"""

from array import array
from bisect import bisect_right
from collections.abc import Iterator
from itertools import accumulate, groupby
from operator import attrgetter
from typing import Final, assert_never, final

import msgspec
from msgspec import Struct

from message_queue.core.ids import pack_lsn
from message_queue.core.messages import (
    AppendRecord,
    CheckpointRecord,
    ClockRecord,
    Copy,
    CopyRecord,
    EpochRecord,
    LogRecord,
    PartitionId,
    Put,
    Puts,
    ReleaseRecord,
    SealRecord,
    WithdrawRecord,
    record_decoder,
    seq_count,
    sizes_of,
    well_formed_run,
)

_CORE: Final = b"\x00"
_MOVED: Final = b"\x01"
RUN_PUTS_PER_ENTRY: Final = 32
"""Replaying this many puts of a run takes about as long as replaying one entry."""
_first = attrgetter("first")


@final
class Moved(Struct, frozen=True, array_like=True):
    """A record of puts that compaction has copied from an older segment."""

    partition: PartitionId
    copies: tuple[Copy, ...]


_moved_decoder: Final = msgspec.msgpack.Decoder(Moved)


class UnreadableRecordError(Exception):
    """A frame has a valid CRC, but this release cannot decode its payload."""


class StoredRun(Struct, frozen=True, gc=False):
    """Puts in a record that have consecutive LSNs and share a meta."""

    partition: int
    first: int
    """The LSN of the first put."""
    meta: bytes
    sizes: array[int]
    """The size of each body."""
    bodies: bytes
    """The bodies, concatenated."""


def stored_runs(record: LogRecord | Moved) -> Iterator[StoredRun]:
    """Yield all puts that a record stores, as runs."""
    match record:
        case AppendRecord():
            partition, epoch = record.partition, record.epoch
            for entry in record.entries:
                if type(entry) is Puts:
                    lsn = pack_lsn(epoch, entry.seq)
                    yield StoredRun(partition, lsn, entry.meta, sizes_of(entry), entry.bodies)
                elif type(entry) is Put:
                    size = array("I", (len(entry.body),))
                    yield StoredRun(
                        partition, pack_lsn(epoch, entry.seq), entry.meta, size, entry.body
                    )
        case CopyRecord(partition, _, copies) | Moved(partition, copies):
            for _, run in groupby(enumerate(copies), _run_key):
                puts = [copy for _, copy in run]
                bodies = [copy.body for copy in puts]
                lsn, sizes = pack_lsn(puts[0].epoch, puts[0].seq), array("I", map(len, bodies))
                yield StoredRun(partition, lsn, puts[0].meta, sizes, b"".join(bodies))
        case (
            EpochRecord()
            | SealRecord()
            | WithdrawRecord()
            | ClockRecord()
            | CheckpointRecord()
            | ReleaseRecord()
        ):
            return
        case _:
            assert_never(record)


def _run_key(numbered_copy: tuple[int, Copy]) -> tuple[int, int, bytes]:
    """Return a key that adjacent copies share if they belong to one run."""
    index, copy = numbered_copy
    return copy.epoch, copy.seq - index, copy.meta


def replay_cost(record: LogRecord | Moved) -> int:
    """Estimate the cost of replaying a record, in units of one entry (about 20 µs)."""
    if type(record) is AppendRecord:
        puts = 0
        for entry in record.entries:
            puts += seq_count(entry) if type(entry) is Puts else 1
        return len(record.entries) + puts // RUN_PUTS_PER_ENTRY
    return len(record.copies) if isinstance(record, (CopyRecord, Moved)) else 1


def encode(record: LogRecord | Moved) -> bytes:
    """Encode a record as a frame payload."""
    return (_MOVED if type(record) is Moved else _CORE) + msgspec.msgpack.encode(record)


def decode(payload: bytes | memoryview) -> LogRecord | Moved:
    """Decode a frame payload. Raise `UnreadableRecordError` if it is invalid."""
    kind, rest = payload[:1], memoryview(payload)[1:]
    try:
        if kind == _CORE:
            record = record_decoder.decode(rest)
            if type(record) is AppendRecord:
                for entry in record.entries:
                    if type(entry) is Puts and not well_formed_run(entry):
                        raise UnreadableRecordError("the body sizes of a run do not add up")
            return record
        if kind == _MOVED:
            return _moved_decoder.decode(rest)
    except msgspec.MsgspecError as error:
        raise UnreadableRecordError(str(error)) from error
    raise UnreadableRecordError(f"unknown record kind {kind!r}")


class RecordPuts:
    """The puts of one record, which can be looked up by LSN in O(log runs)."""

    __slots__ = ("_ends", "_runs")

    def __init__(self, record: LogRecord | Moved) -> None:
        self._runs = sorted(stored_runs(record), key=_first)
        self._ends: list[list[int] | None] = [None] * len(self._runs)
        """For each run, the end offset of every body, computed on first use."""

    def find(self, partition: int, lsn: int) -> tuple[bytes, bytes] | None:
        """Return the (meta, body) of a put, or None if the record does not contain it.

        A valid record lacks a put that the index locates there if a write went to the wrong place.
        """
        index = bisect_right(self._runs, lsn, key=_first) - 1
        if index < 0:
            return None
        run = self._runs[index]
        offset = lsn - run.first
        if offset >= len(run.sizes) or run.partition != partition:
            return None
        if len(run.sizes) == 1:
            return run.meta, run.bodies
        ends = self._ends[index]
        if ends is None:
            ends = self._ends[index] = list(accumulate(run.sizes))
        end = ends[offset]
        return run.meta, run.bodies[end - run.sizes[offset] : end]

    @property
    def has_several(self) -> bool:
        """Whether the record contains more than one put."""
        return len(self._runs) > 1 or any(len(run.sizes) > 1 for run in self._runs)
