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
withdraws the records that are in the snapshot but not in the log.

A damaged snapshot is ignored, which only makes startup slower.
"""

import sys
from array import array
from collections.abc import Iterator
from itertools import batched
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from message_queue.core.delivery.index import BLOCK_BITS, BLOCK_SIZE, Block, Index
from message_queue.core.ids import pack_lsn, unpack_lsn
from message_queue.core.messages import CheckpointRecord, ClockRecord, PartitionId
from message_queue.core.replication import PartitionState
from message_queue.core.sequence_sets import Count, well_formed, well_formed_chunks
from message_queue.storage import segments
from message_queue.storage.segments import SegmentEnd, encode_frame, frame_at
from message_queue.vendor.nodekit.lifecycle.disk.errors import indicates_damage

MAGIC: Final = b"MQIDX\x00\x00\x01"
FILE_NAME: Final = "index.snapshot"
PAGE_BLOCKS: Final = 16


class SnapshotState(Struct, frozen=True, array_like=True, tag=1):
    """The state of one partition, in the form of a checkpoint record."""

    checkpoint: CheckpointRecord


class SnapshotBlock(Struct, frozen=True, array_like=True):
    """One block of the index, with its columns in their in-memory byte layout.

    `extras` holds the metadata of the rows that do not fit into the columns (see `index`).
    """

    partition: PartitionId
    epoch: Count
    number: Count
    """The block's number within the epoch, in units of 1,024 sequence numbers."""
    columns: tuple[bytes, bytes, bytes, bytes, bytes, bytes]
    extras: dict[int, bytes]


class SnapshotPage(Struct, frozen=True, array_like=True, tag=2):
    """A group of blocks and the queue names that they refer to."""

    rows: tuple[SnapshotBlock, ...]
    names: dict[int, str]


class SnapshotEnd(Struct, frozen=True, array_like=True, tag=3):
    """The last frame of a snapshot. `frames` is the number of frames before it."""

    frames: int
    byteorder: str
    replay_from: tuple[int, int]
    """The (segment, offset) at which replay starts."""
    marks: tuple[SegmentEnd, ...]
    """The size and CRC of every segment that the snapshot depends on."""
    clock_ms: int
    """A copy of the cluster time stored in `clock`.

    Snapshots from earlier releases have no `clock`.
    """
    clock: ClockRecord | None = None


_decoder: Final[msgspec.msgpack.Decoder[SnapshotState | SnapshotPage | SnapshotEnd]] = (
    msgspec.msgpack.Decoder(SnapshotState | SnapshotPage | SnapshotEnd)
)


class SnapshotUnreadableError(Exception):
    """A snapshot is damaged, or was written by an incompatible release or machine."""


class Snapshot(Struct):
    """The decoded contents of a snapshot."""

    states: dict[int, PartitionState]
    index: Index
    end: SnapshotEnd


def snapshot_path(directory: Path) -> Path:
    """Return the path of the snapshot file in a log directory."""
    return directory / FILE_NAME


def encode(part: SnapshotState | SnapshotPage | SnapshotEnd) -> bytes:
    """Encode one part of a snapshot as a frame."""
    return encode_frame(msgspec.msgpack.encode(part))


def pages(index: Index) -> Iterator[SnapshotPage]:
    """Yield all blocks of the index in pages. Each page reflects the index when it is yielded."""
    for partition in index.partitions():
        keys = list(index.blocks(partition))
        for page_keys in batched(keys, PAGE_BLOCKS, strict=False):
            blocks: list[SnapshotBlock] = []
            names: dict[int, str] = {}
            for key in page_keys:
                block = index.blocks(partition).get(key)
                if block is None:
                    continue
                if len(block.rows) > block.live:
                    block.trim()
                columns = [column.tobytes() for column in block.columns()]
                extras = dict(block.extras or {})
                epoch, first = unpack_lsn(key << BLOCK_BITS)
                number = first >> BLOCK_BITS
                # There are always six columns, which mypy cannot infer from a list.
                blocks.append(SnapshotBlock(partition, epoch, number, tuple(columns), extras))  # type: ignore[arg-type]
                names |= index.names_in(block)
            yield SnapshotPage(tuple(blocks), names)


def read(path: Path) -> Snapshot | None:
    """Read a snapshot file, or return None if it does not exist. This blocks.

    Raises:
        SnapshotUnreadableError: The snapshot is damaged or incompatible.
        OSError: The file cannot be read for another reason.
    """
    try:
        with path.open("rb", buffering=0) as file:
            return parse(segments.read_fully(file, path.stat().st_size))
    except FileNotFoundError:
        return None
    except OSError as error:
        if indicates_damage(error, path):
            raise SnapshotUnreadableError(str(error)) from error
        raise


def parse(data: bytes) -> Snapshot:
    """Decode a snapshot. Raise `SnapshotUnreadableError` if it is damaged or incompatible."""
    if data[: len(MAGIC)] != MAGIC:
        raise SnapshotUnreadableError("the file does not start with the snapshot header")
    snapshot = Snapshot({}, Index(), SnapshotEnd(0, "", (0, 0), (), 0))
    view = memoryview(data)
    offset, frames = len(MAGIC), 0
    while offset < len(data):
        valid_frame = frame_at(view, offset)
        if valid_frame is None:
            raise SnapshotUnreadableError(f"damaged at byte {offset}")
        offset = valid_frame.end
        try:
            part = _decoder.decode(valid_frame.payload)
            match part:
                case SnapshotState(checkpoint):
                    snapshot.states[checkpoint.partition] = _load_state(checkpoint)
                case SnapshotPage(blocks, names):
                    for stored_block in blocks:
                        key = (
                            pack_lsn(stored_block.epoch, stored_block.number << BLOCK_BITS)
                            >> BLOCK_BITS
                        )
                        snapshot.index.load_block(
                            stored_block.partition, key, _load_block(stored_block), names
                        )
                case SnapshotEnd():
                    if part.frames != frames or offset != len(data):
                        raise SnapshotUnreadableError(f"unexpected end frame after {frames} frames")
                    if part.byteorder != sys.byteorder:
                        raise SnapshotUnreadableError(
                            "written on a machine with a different byte order"
                        )
                    snapshot.end = part
                    return snapshot
        except (msgspec.MsgspecError, ValueError, KeyError) as error:
            raise SnapshotUnreadableError(f"at byte {offset}: {error}") from error
        frames += 1
    raise SnapshotUnreadableError("the end frame is missing")


def _load_state(checkpoint: CheckpointRecord) -> PartitionState:
    summary = checkpoint.summary
    if not (well_formed(summary.context) and well_formed_chunks(summary.held)):
        raise ValueError("malformed partition state")
    state = PartitionState(checkpoint.partition)
    state.apply(checkpoint)
    return state


def _load_block(stored_block: SnapshotBlock) -> Block:
    """Decode an index block. Raise ValueError if its columns are inconsistent."""
    block = Block()
    columns = block.columns()
    for column, raw in zip(columns, stored_block.columns, strict=True):
        column.frombytes(raw)
    count = len(block.rows)
    if any(len(column) != count for column in columns) or not 0 < count <= BLOCK_SIZE:
        raise ValueError("columns of different lengths")
    rows = block.rows
    end = rows[0] + count
    contiguous = end <= BLOCK_SIZE and rows == array("H", range(rows[0], end))
    if rows[-1] >= BLOCK_SIZE or not (contiguous or list(rows) == sorted(set(rows))):
        raise ValueError("rows out of order")
    rows_with_extras = (
        {number for number, kind in zip(rows, block.kinds, strict=True) if not kind}
        if (0 in block.kinds)
        else set()
    )
    if 0 in block.lengths or stored_block.extras.keys() != rows_with_extras:
        raise ValueError("a row has no location, or its extra is inconsistent")
    block.extras = stored_block.extras or None
    block.live = count
    return block
