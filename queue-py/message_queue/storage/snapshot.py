"""Snapshots of the partition states and the index, which shorten the replay at startup.

```
snapshot = magic  frame(SnapshotState)*  frame(SnapshotPage)*  frame(SnapshotEnd)
```

The frames have the same format as in a segment.

The node keeps running while a snapshot is written, so the snapshot is fuzzy: it reflects no single
moment. Recovery replays the log over it from `replay_from`, which was the durable end of the log
when the snapshot began. This is safe because replaying a record is idempotent.

`SnapshotEnd` lists the size and CRC of every segment at a moment when everything in the snapshot
was durable. If those bytes are intact at startup, every record that the snapshot covers is
verified. Otherwise the snapshot is ahead of its segments. Recovery then replays the whole log and
withdraws whatever only the snapshot knows.

A damaged snapshot is ignored, which only makes startup slower.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from message_queue.core.ids import pack_lsn, unpack_lsn
from message_queue.core.messages import CheckpointRecord, ClockRecord, PartitionId
from message_queue.core.replication import PartitionState
from message_queue.core.sequence_sets import Count, well_formed, well_formed_chunks
from message_queue.storage import segments
from message_queue.storage.index import BLOCK, BLOCK_BITS, Block, Index
from message_queue.storage.segments import SegmentEnd, frame, frame_at

MAGIC: Final = b"MQIDX\x00\x00\x01"
NAME: Final = "index.snapshot"
PAGE_BLOCKS: Final = 16
_TYPES: Final = "HQIIIQ"


class SnapshotState(Struct, frozen=True, array_like=True, tag=1):
    """The state of one partition, in the form of a checkpoint record."""

    checkpoint: CheckpointRecord


class Row(Struct, frozen=True, array_like=True):
    """One block of the index, with its columns in their in-memory byte layout."""

    partition: PartitionId
    epoch: Count
    number: Count
    """The block's number within the epoch, in units of 1,024 sequence numbers."""
    columns: tuple[bytes, bytes, bytes, bytes, bytes, bytes]
    extras: dict[int, bytes]


class Page(Struct, frozen=True, array_like=True, tag=2):
    """A group of blocks and the queue names that they refer to."""

    rows: tuple[Row, ...]
    names: dict[int, str]


class End(Struct, frozen=True, array_like=True, tag=3):
    """The last frame of a snapshot. `frames` is the number of frames before it."""

    frames: int
    byteorder: str
    replay_from: tuple[int, int]
    """The (segment, offset) at which replay starts."""
    marks: tuple[SegmentEnd, ...]
    clock_ms: int
    """The cluster time in `clock`. Snapshots of earlier releases have only this field."""
    clock: ClockRecord | None = None


_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final[msgspec.msgpack.Decoder[SnapshotState | Page | End]] = msgspec.msgpack.Decoder(
    SnapshotState | Page | End
)


class SnapshotUnreadable(Exception):
    """A snapshot is damaged, or was written by an incompatible release or machine."""


class Snapshot(Struct):
    """The decoded contents of a snapshot."""

    states: dict[int, PartitionState]
    index: Index
    end: End


def path_in(directory: Path) -> Path:
    """Return the path of the snapshot file in a log directory."""
    return directory / NAME


def encode(part: SnapshotState | Page | End) -> bytes:
    """Encode one part of a snapshot as a frame."""
    return frame(_encoder.encode(part))


def pages(index: Index) -> Iterator[Page]:
    """Yield all blocks of the index in pages. Each page reflects the index when it is yielded."""
    for partition in index.partitions():
        keys = list(index.blocks(partition))
        for start in range(0, len(keys), PAGE_BLOCKS):
            rows: list[Row] = []
            names: dict[int, str] = {}
            for key in keys[start : start + PAGE_BLOCKS]:
                block = index.blocks(partition).get(key)
                if block is None:
                    continue
                if len(block.rows) > block.live:
                    block.trim()
                columns = [column.tobytes() for column in block.columns()]
                extras = dict(block.extras or {})
                epoch, first = unpack_lsn(key << BLOCK_BITS)
                number = first >> BLOCK_BITS
                # There are always six columns.
                rows.append(Row(partition, epoch, number, tuple(columns), extras))  # type: ignore[arg-type]
                names |= index.names_in(block)
            yield Page(tuple(rows), names)


def read(path: Path) -> Snapshot | None:
    """Read a snapshot file, or return None if it does not exist. This blocks.

    Raises:
        SnapshotUnreadableError: The snapshot is damaged or incompatible.
        OSError: The file cannot be read.
    """
    try:
        with path.open("rb", buffering=0) as file:
            return parse(segments.read_fully(file, path.stat().st_size))
    except FileNotFoundError:
        return None


def parse(data: bytes) -> Snapshot:
    """Decode a snapshot. Raise `SnapshotUnreadableError` if it is damaged or incompatible."""
    if data[: len(MAGIC)] != MAGIC:
        raise SnapshotUnreadable("the file does not start with the snapshot header")
    found = Snapshot({}, Index(), End(0, "", (0, 0), (), 0))
    view = memoryview(data)
    at, frames = len(MAGIC), 0
    while at < len(data):
        good = frame_at(view, at)
        if good is None:
            raise SnapshotUnreadable(f"damaged at byte {at}")
        at = good.end
        try:
            part = _decoder.decode(good.payload)
            match part:
                case SnapshotState(checkpoint):
                    found.states[checkpoint.partition] = _state(checkpoint)
                case Page(rows, names):
                    for row in rows:
                        key = pack_lsn(row.epoch, row.number << BLOCK_BITS) >> BLOCK_BITS
                        found.index.adopt(row.partition, key, _block(row), names)
                case End():
                    if part.frames != frames or at != len(data):
                        raise SnapshotUnreadable(f"unexpected end frame after {frames} frames")
                    if part.byteorder != sys.byteorder:
                        raise SnapshotUnreadable("written on a machine with a different byte order")
                    found.end = part
                    return found
        except (msgspec.MsgspecError, ValueError, KeyError) as e:
            raise SnapshotUnreadable(f"at byte {at}: {e}") from e
        frames += 1
    raise SnapshotUnreadable("the end frame is missing")


def _state(checkpoint: CheckpointRecord) -> PartitionState:
    view = checkpoint.summary
    if not (well_formed(view.context) and well_formed_chunks(view.held)):
        raise ValueError("malformed partition state")
    state = PartitionState(checkpoint.partition)
    state.apply(checkpoint)
    return state


def _block(row: Row) -> Block:
    """Decode an index block. Raise ValueError if its columns are inconsistent."""
    block = Block()
    columns = []
    for kind, raw in zip(_TYPES, row.columns, strict=True):
        column: array[int] = array(kind)
        column.frombytes(raw)
        columns.append(column)
    (block.rows, block.frames, block.lengths, block.sizes, block.kinds, block.times) = columns
    count = len(block.rows)
    if any(len(column) != count for column in columns) or not 0 < count <= BLOCK:
        raise ValueError("columns of different lengths")
    rows = block.rows
    end = rows[0] + count
    whole = end <= BLOCK and rows == array("H", range(rows[0], end))
    if rows[-1] >= BLOCK or not (whole or list(rows) == sorted(set(rows))):
        raise ValueError("rows out of order")
    bare = (
        {number for number, kind in zip(rows, block.kinds, strict=True) if not kind}
        if (0 in block.kinds)
        else set()
    )
    if 0 in block.lengths or row.extras.keys() != bare:
        raise ValueError("a row has no location, or its extra is inconsistent")
    block.extras = row.extras or None
    block.live = count
    return block
