"""What a frame's payload is: a record of the replication core, or storage's own note of a move.

The first byte says which. A move is a put that compaction copied to the log's head: it changes
where a body lies, never what is held.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Iterator
from itertools import accumulate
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
RUN_PUTS: Final = 32
"""So many puts of a run are replayed in the time of one entry."""
_encoder = msgspec.msgpack.Encoder()
_first = attrgetter("first")


@final
class Moved(Struct, frozen=True, array_like=True):
    """Puts that lie here now."""

    partition: PartitionId
    copies: tuple[Copy, ...]


_moved_decoder: Final = msgspec.msgpack.Decoder(Moved)


class UnreadableRecord(Exception):
    """A frame with a good CRC whose payload this version does not understand."""


class StoredRun(Struct, frozen=True, gc=False):
    """Puts with consecutive LSNs that share a meta, as a record stores them."""

    partition: int
    first: int
    """The first one's LSN."""
    meta: bytes
    sizes: array[int]
    """Bytes of each body."""
    bodies: bytes
    """One after the other."""


def runs_in(record: LogRecord | Moved) -> Iterator[StoredRun]:
    """Every put that a record stores."""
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
            for copy in copies:
                size = array("I", (len(copy.body),))
                yield StoredRun(
                    partition, pack_lsn(copy.epoch, copy.seq), copy.meta, size, copy.body
                )
        case EpochRecord() | SealRecord() | WithdrawRecord() | ClockRecord() | CheckpointRecord():
            return
        case ReleaseRecord():
            return
        case _:
            assert_never(record)


def replay_cost(record: LogRecord | Moved) -> int:
    """What a start pays to replay a record, about 20 us each: as many as it has entries, and more
    where those are runs."""
    if type(record) is AppendRecord:
        puts = 0
        for entry in record.entries:
            puts += seq_count(entry)
        return len(record.entries) + puts // RUN_PUTS
    return len(record.copies) if isinstance(record, (CopyRecord, Moved)) else 1


def encode(record: LogRecord | Moved) -> bytes:
    """The payload that stores a record."""
    return (_MOVED if type(record) is Moved else _CORE) + _encoder.encode(record)


def decode(payload: bytes | memoryview) -> LogRecord | Moved:
    """What `encode` stored. Raises UnreadableRecord."""
    kind, rest = payload[:1], memoryview(payload)[1:]
    try:
        if kind == _CORE:
            record = record_decoder.decode(rest)
            if type(record) is AppendRecord:
                for entry in record.entries:
                    if type(entry) is Puts and not well_formed_run(entry):
                        raise UnreadableRecord("a run whose sizes do not add up")
            return record
        if kind == _MOVED:
            return _moved_decoder.decode(rest)
    except msgspec.MsgspecError as e:
        raise UnreadableRecord(str(e)) from e
    raise UnreadableRecord(f"unknown kind {kind!r}")


class Bodies:
    """The puts of one record, found by their LSNs. O(log runs) each."""

    __slots__ = ("_ends", "_firsts", "_runs")

    def __init__(self, record: LogRecord | Moved) -> None:
        self._runs = sorted(runs_in(record), key=_first)
        self._firsts = [run.first for run in self._runs]
        self._ends: list[list[int] | None] = [None] * len(self._runs)
        """Where each body of a run ends, once somebody asked."""

    def find(self, lsn: int) -> tuple[bytes, bytes]:
        """(meta, body). KeyError when it is not here."""
        at = bisect_right(self._firsts, lsn) - 1
        if at < 0:
            raise KeyError(lsn)
        run = self._runs[at]
        offset = lsn - run.first
        if offset >= len(run.sizes):
            raise KeyError(lsn)
        if len(run.sizes) == 1:
            return run.meta, run.bodies
        ends = self._ends[at]
        if ends is None:
            ends = self._ends[at] = list(accumulate(run.sizes))
        end = ends[offset]
        return run.meta, run.bodies[end - run.sizes[offset] : end]

    @property
    def several(self) -> bool:
        """Whether there is more than one."""
        return len(self._runs) > 1 or any(len(run.sizes) > 1 for run in self._runs)
