"""The in-memory index, which maps (partition, LSN) to the location of a put in the log.

A put is a record that stores a message, and its log sequence number (LSN) identifies it. Its meta
holds the fields other than the body.

The index contains only live puts, which are those that replication holds or has copied. A million
of them must fit into memory, so there is no object per put. Instead, a block of up to 1,024
consecutive sequence numbers stores columns as arrays, at 30 bytes per put. Indexing whole runs of
puts would save 20 bytes per message, but acks would split the runs.

A put that is not a plain message (it has a group, delay or TTL, or is a dedupe mark) also has an
"extra": its reduced meta, kept in a dict. Headers and bodies are read from the segment on demand.

A put's location is a locator, which packs its frame's segment, offset and length into one integer
(see `pack_locator` in `storage/segments.py`).

The index also counts the live bytes of each segment, which determines when compaction rewrites or
deletes it. The store maintains the index, and a partition's leader reads it through `IndexView`.
"""

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import repeat
from typing import Final, NamedTuple

from msgspec import Struct

from message_queue.core.delivery.message import PRIORITY_BITS, PlainMeta, reduce_meta
from message_queue.core.ids import SEQ_BITS, pack_lsn
from message_queue.core.sequence_sets import Spans

BLOCK_BITS: Final = 10
BLOCK_SIZE: Final = 1 << BLOCK_BITS
_ROW_MASK: Final = BLOCK_SIZE - 1
_PRIORITY_MASK: Final = (1 << PRIORITY_BITS) - 1
_ALL_ROWS: Final = array("H", range(BLOCK_SIZE))
_TRIM_SLACK: Final = 16
_pack_32_bits: Final = struct.Struct("I").pack
_pack_64_bits: Final = struct.Struct("Q").pack
FRAME_BYTES: Final = 64
"""The estimated size of a put's meta and its share of the frame, besides its body and its extra."""


class QueueNameTable:
    """A reference-counted table that maps queue names to small numbers."""

    def __init__(self) -> None:
        self._numbers: dict[str, int] = {}
        self._names: list[str] = [""]
        self._reference_counts: list[int] = [1]
        self._free: list[int] = []

    def acquire(self, name: str, count: int = 1) -> int:
        """Add `count` references to a name and return its number, which is never 0."""
        number = self._numbers.get(name)
        if number is None:
            if self._free:
                number = self._free.pop()
                self._names[number] = name
            else:
                number = len(self._names)
                self._names.append(name)
                self._reference_counts.append(0)
            self._numbers[name] = number
        self._reference_counts[number] += count
        return number

    def release(self, number: int, count: int = 1) -> None:
        """Drop `count` references to a name, and free its number if none are left."""
        self._reference_counts[number] -= count
        if not self._reference_counts[number]:
            del self._numbers[self._names[number]]
            self._names[number] = ""
            self._free.append(number)

    def __getitem__(self, number: int) -> str:
        return self._names[number]


class Block:
    """The puts of up to 1,024 consecutive sequence numbers, as columns sorted by seq.

    All columns have the same length. A row with a frame length of 0 is dead, and `live` counts the
    others. Dead rows are removed once they make up about half of the block.
    """

    __slots__ = ("extras", "frames", "kinds", "lengths", "live", "rows", "sizes", "times")

    def __init__(self) -> None:
        self.rows = array("H")
        """The sequence number within the block."""
        self.frames = array("Q")
        """The segment and offset of the frame."""
        self.lengths = array("I")
        """The length of the frame."""
        self.sizes = array("I")
        """The size of the body."""
        self.kinds = array("I")
        """The queue's number and the priority, packed together. 0 means that the row has an extra.
        """
        self.times = array("Q")
        """The enqueue time in cluster time."""
        self.extras: dict[int, bytes] | None = None
        self.live = 0

    def columns(self) -> tuple[array[int], ...]:
        """Return the columns in the order in which a snapshot stores them."""
        return self.rows, self.frames, self.lengths, self.sizes, self.kinds, self.times

    def find(self, row: int) -> int:
        """Return the position of a row, whether live or dead, or -1 if the block lacks it."""
        rows = self.rows
        position = bisect_left(rows, row)
        return position if position < len(rows) and rows[position] == row else -1

    def bits(self) -> int:
        """Return a bitmap of the live rows."""
        rows = self.rows
        if self.live == len(rows) == rows[-1] - rows[0] + 1:
            return ((1 << self.live) - 1) << rows[0]
        bitmap = bytearray(BLOCK_SIZE >> 3)
        for row, length in zip(rows, self.lengths, strict=True):
            if length:
                bitmap[row >> 3] |= 1 << (row & 7)
        return int.from_bytes(bitmap, "little")

    def extend(
        self, row: int, count: int, locator: int, sizes: array[int], kind: int, time: int
    ) -> None:
        """Append `count` consecutive rows of one frame. They must follow all existing rows."""
        self.rows += _ALL_ROWS[row : row + count]
        self.frames.frombytes(_pack_64_bits(locator >> 32) * count)
        self.lengths.frombytes(_pack_32_bits(locator & 0xFFFFFFFF) * count)
        self.sizes += sizes
        self.kinds.frombytes(_pack_32_bits(kind) * count)
        self.times.frombytes(_pack_64_bits(time) * count)
        self.live += count

    def trim(self) -> None:
        """Remove the dead rows, which are usually at the front because acks arrive in order."""
        raw = self.lengths.tobytes()
        dead = (len(raw) - len(raw.lstrip(b"\0"))) // self.lengths.itemsize
        if len(self.lengths) - dead == self.live:
            for column in self.columns():
                del column[:dead]
            return
        live_positions = [position for position, length in enumerate(self.lengths) if length]
        for column in self.columns():
            column[:] = array(column.typecode, [column[position] for position in live_positions])


class SegmentUsage(Struct, gc=False):
    """The amount of live data in a segment."""

    puts: int = 0
    bytes: int = 0


class Index:
    """The locations of all live puts on a node.

    `live` has an entry for exactly those segments that contain live puts.
    """

    def __init__(self) -> None:
        self._partitions: defaultdict[int, dict[int, Block]] = defaultdict(
            lambda: defaultdict(Block)
        )
        self.names = QueueNameTable()
        self.live: defaultdict[int, SegmentUsage] = defaultdict(SegmentUsage)
        self._count = 0
        self.extra_bytes = 0
        """The total size of all extras."""

    # Single puts

    def put(self, partition: int, lsn: int, locator: int, meta: bytes, body_bytes: int) -> None:
        """Record the location of a put, replacing any earlier location of the same LSN.

        This takes O(1) in the usual case, in which the LSN follows all others.
        """
        block = self._partitions[partition][lsn >> BLOCK_BITS]
        row = lsn & _ROW_MASK
        reduced_meta = reduce_meta(meta)
        if isinstance(reduced_meta, bytes):
            kind = enqueued_ms = 0
        else:
            kind = self.names.acquire(reduced_meta.queue) << PRIORITY_BITS | reduced_meta.priority
            enqueued_ms = reduced_meta.enqueued_ms
        frame, length = locator >> 32, locator & 0xFFFFFFFF
        rows = block.rows
        if not rows or rows[-1] < row:
            rows.append(row)
            block.frames.append(frame)
            block.lengths.append(length)
            block.sizes.append(body_bytes)
            block.kinds.append(kind)
            block.times.append(enqueued_ms)
        else:
            position = bisect_left(rows, row)
            is_replaced = rows[position] == row
            if is_replaced:
                self._clear(block, position, row)
            values = row, frame, length, body_bytes, kind, enqueued_ms
            for column, value in zip(block.columns(), values, strict=True):
                if is_replaced:
                    column[position] = value
                else:
                    column.insert(position, value)
        stored_bytes = body_bytes + FRAME_BYTES
        if type(reduced_meta) is bytes:
            stored_bytes += len(reduced_meta)
            if block.extras is None:
                block.extras = {}
            block.extras[row] = reduced_meta
            self.extra_bytes += len(reduced_meta)
        block.live += 1
        self._count += 1
        usage = self.live[locator >> 64]
        usage.puts += 1
        usage.bytes += stored_bytes

    def put_run(
        self, partition: int, first: int, locator: int, meta: bytes, sizes: array[int]
    ) -> None:
        """Call `put` for consecutive LSNs that share a frame and a meta.

        If they are plain and follow all other LSNs, this costs little more than one `put`.
        """
        reduced_meta = reduce_meta(meta) if len(sizes) > 1 else b""
        if type(reduced_meta) is not PlainMeta:
            for offset, size in enumerate(sizes):
                self.put(partition, first + offset, locator, meta, size)
            return
        blocks = self._partitions[partition]
        lsn, end = first, first + len(sizes)
        while lsn < end:
            key, row = lsn >> BLOCK_BITS, lsn & _ROW_MASK
            count = end - lsn if row + end - lsn <= BLOCK_SIZE else BLOCK_SIZE - row
            block_sizes = sizes if count == len(sizes) else sizes[lsn - first : lsn - first + count]
            block = blocks[key]
            if block.rows and block.rows[-1] >= row:
                for offset, size in enumerate(block_sizes):
                    self.put(partition, lsn + offset, locator, meta, size)
            else:
                kind = (
                    self.names.acquire(reduced_meta.queue, count) << PRIORITY_BITS
                    | reduced_meta.priority
                )
                block.extend(row, count, locator, block_sizes, kind, reduced_meta.enqueued_ms)
                self._count += count
                usage = self.live[locator >> 64]
                usage.puts += count
                usage.bytes += sum(block_sizes) + count * FRAME_BYTES
            lsn += count

    def locator(self, partition: int, lsn: int) -> int | None:
        """Return the locator of a put's frame, or None if the put is not indexed."""
        indexed_row = self.row(partition, lsn)
        if indexed_row is None:
            return None
        block, position = indexed_row
        return block.frames[position] << 32 | block.lengths[position]

    def drop(self, partition: int, lsn: int) -> None:
        """Remove a put from the index if it is present."""
        if (indexed_row := self.row(partition, lsn)) is not None:
            block, position = indexed_row
            self._clear(block, position, lsn & _ROW_MASK)
            self._shrink(partition, self._partitions[partition], lsn >> BLOCK_BITS, block)

    # Bulk operations

    def drop_spans(self, partition: int, spans: Spans) -> None:
        """Remove all puts in the spans. The cost is bounded even for very wide spans."""
        for epoch, first, last in spans:
            blocks = self._partitions.get(partition)
            if not blocks:
                return
            low, high = epoch << SEQ_BITS | first, epoch << SEQ_BITS | last
            if high - low < 4:
                for lsn in range(low, high + 1):
                    self.drop(partition, lsn)
                continue
            first_key, last_key = low >> BLOCK_BITS, high >> BLOCK_BITS
            if last_key - first_key < len(blocks):
                keys: Sequence[int] = range(first_key, last_key + 1)
            else:
                keys = [key for key in blocks if first_key <= key <= last_key]
            for key in keys:
                block = blocks.get(key)
                if block is None:
                    continue
                base = key << BLOCK_BITS
                start = bisect_left(block.rows, max(low - base, 0))
                end = bisect_right(block.rows, min(high - base, _ROW_MASK))
                self._clear_range(block, start, end)
                self._shrink(partition, blocks, key, block)

    def lsns(self, partition: int) -> Iterator[int]:
        """Yield the indexed LSNs of a partition in order."""
        blocks = self._partitions.get(partition, {})
        for key in sorted(blocks):
            block = blocks[key]
            for row, length in zip(block.rows, block.lengths, strict=True):
                if length:
                    yield key << BLOCK_BITS | row

    def blocks(self, partition: int) -> dict[int, Block]:
        """Return the blocks of a partition by LSN >> BLOCK_BITS. Do not modify them."""
        return self._partitions.get(partition, {})

    def partitions(self) -> list[int]:
        """Return the partitions that have indexed puts."""
        return list(self._partitions)

    def load_block(self, partition: int, key: int, block: Block, names: Mapping[int, str]) -> None:
        """Add a block from a snapshot, translating its queue numbers through `names`.

        Raise KeyError if a number is missing from `names`.
        """
        new_kinds = {0: 0}
        for kind, count in _count_values(block.kinds):
            if kind:
                number = self.names.acquire(names[kind >> PRIORITY_BITS], count)
                new_kinds[kind] = number << PRIORITY_BITS | kind & _PRIORITY_MASK
        if any(old != new for old, new in new_kinds.items()):
            block.kinds = array("I", [new_kinds[kind] for kind in block.kinds])
        self._partitions[partition][key] = block
        self._count += block.live
        extras = block.extras or {}
        extra_bytes = sum(map(len, extras.values()))
        self.extra_bytes += extra_bytes
        segments = {frame >> 32 for frame in set(block.frames)}
        if len(segments) == 1:
            usage = self.live[segments.pop()]
            usage.puts += block.live
            usage.bytes += sum(block.sizes) + block.live * FRAME_BYTES + extra_bytes
            return
        for row, frame, size in zip(block.rows, block.frames, block.sizes, strict=True):
            usage = self.live[frame >> 32]
            usage.puts += 1
            usage.bytes += size + FRAME_BYTES + len(extras.get(row, b""))

    def names_in(self, block: Block) -> dict[int, str]:
        """Return the queue names that a block refers to, by number."""
        numbers = {kind >> PRIORITY_BITS for kind in set(block.kinds) if kind}
        return {number: self.names[number] for number in numbers}

    def count(self) -> int:
        """Return the number of indexed puts."""
        return self._count

    # Rows

    def row(self, partition: int, lsn: int) -> tuple[Block, int] | None:
        """Return the block and position of an indexed put, or None."""
        blocks = self._partitions.get(partition)
        block = blocks.get(lsn >> BLOCK_BITS) if blocks else None
        if block is None:
            return None
        position = block.find(lsn & _ROW_MASK)
        return (block, position) if position >= 0 and block.lengths[position] else None

    def _clear(self, block: Block, position: int, row: int) -> None:
        """Mark a row as dead, unless it already is."""
        if not block.lengths[position]:
            return
        block.lengths[position] = 0
        block.live -= 1
        self._count -= 1
        kind = block.kinds[position]
        extra_bytes = 0
        if kind:
            self.names.release(kind >> PRIORITY_BITS)
        elif block.extras is not None:
            extra_bytes = len(block.extras.pop(row))
            self.extra_bytes -= extra_bytes
        segment = block.frames[position] >> 32
        usage = self.live[segment]
        usage.puts -= 1
        usage.bytes -= block.sizes[position] + FRAME_BYTES + extra_bytes
        block.sizes[position] = 0
        if not usage.puts:
            del self.live[segment]

    def _clear_range(self, block: Block, start: int, end: int) -> None:
        """Mark the rows from `start` to `end` - 1 as dead, in bulk where possible."""
        count = end - start
        if count <= 0:
            return
        kinds, lengths = block.kinds[start:end], block.lengths[start:end]
        segments = {frame >> 32 for frame in set(block.frames[start:end])}
        if len(segments) > 1 or not all(lengths):
            for position in range(start, end):
                self._clear(block, position, block.rows[position])
            return
        segment = segments.pop()
        usage = self.live[segment]
        usage.puts -= count
        usage.bytes -= sum(block.sizes[start:end]) + count * FRAME_BYTES
        if not usage.puts:
            del self.live[segment]
        for kind, references in _count_values(kinds):
            if kind:
                self.names.release(kind >> PRIORITY_BITS, references)
            elif block.extras is not None:
                extras = map(block.extras.pop, block.rows[start:end], repeat(b""))
                extra_bytes = sum(map(len, extras))
                self.extra_bytes -= extra_bytes
                usage.bytes -= extra_bytes
        block.lengths[start:end] = block.sizes[start:end] = array("I", bytes(4 * count))
        block.live -= count
        self._count -= count

    def _shrink(self, partition: int, blocks: dict[int, Block], key: int, block: Block) -> None:
        """Delete or trim a block after rows have died, in amortized O(1) per row."""
        if not block.live:
            del blocks[key]
            if not blocks:
                del self._partitions[partition]
        elif len(block.rows) > 2 * block.live + _TRIM_SLACK:
            block.trim()


def _count_values(column: array[int]) -> Iterable[tuple[int, int]]:
    """Count each value in a column, with a fast path for columns that hold a single value."""
    first = column[0]
    if column[1:] == column[:-1]:
        return ((first, len(column)),)
    return Counter(column).items()


class IndexEntry(NamedTuple):
    """The indexed fields of a stored plain message, available without a disk read."""

    queue: str
    priority: int
    body_bytes: int
    enqueued_ms: int


class IndexChunk(NamedTuple):
    """The stored records (puts) in one chunk of LSNs, as a new leader reads them from the index."""

    base: int
    """The chunk's first LSN."""
    plain: Sequence[tuple[str, int, int, int]]
    """Plain messages, grouped as (queue, priority, bits, total body bytes)."""
    others: Sequence[tuple[int, bytes, int]]
    """Other puts, each as (LSN, meta without the pass-through fields, body bytes)."""
    missing: int
    """The bits of the LSNs that are held but missing from the index."""


class IndexView:
    """Read access to the index of one partition."""

    def __init__(self, index: Index, partition: int) -> None:
        self._index = index
        self._partition = partition

    def index_entry(self, lsn: int) -> IndexEntry | None:
        """Return the index entry of a stored plain message, or None for any other LSN."""
        indexed_row = self._index.row(self._partition, lsn)
        if indexed_row is None:
            return None
        block, position = indexed_row
        kind = block.kinds[position]
        if not kind:
            return None
        queue = self._index.names[kind >> PRIORITY_BITS]
        return IndexEntry(
            queue, kind & _PRIORITY_MASK, block.sizes[position], block.times[position]
        )

    def sizes(self, first: int, count: int) -> array[int]:
        """Return the body sizes of consecutive messages in one chunk, with 0 for unknown ones."""
        block = self._index.blocks(self._partition).get(first >> BLOCK_BITS)
        if block is None:
            return array("I", bytes(4 * count))
        row = first & (1 << BLOCK_BITS) - 1
        position = block.find(row)
        if (
            position >= 0
            and block.rows[position : position + count] == _ALL_ROWS[row : row + count]
        ):
            return block.sizes[position : position + count]
        positions = slice(bisect_left(block.rows, row), bisect_left(block.rows, row + count))
        size_by_row = dict(zip(block.rows[positions], block.sizes[positions], strict=True))
        return array("I", map(size_by_row.get, range(row, row + count), repeat(0)))

    def describe_chunk(self, epoch: int, number: int, bits: int) -> IndexChunk:
        """Describe the held puts of one chunk, which `bits` selects.

        This takes less than a millisecond, and a few microseconds if all are plain messages of one
        queue.
        """
        base = pack_lsn(epoch, number << BLOCK_BITS)
        block = self._index.blocks(self._partition).get(base >> BLOCK_BITS)
        if block is None:
            return IndexChunk(base, (), (), bits)
        kind = block.kinds[0]
        is_fully_held = block.live == len(block.rows) and block.bits() == bits
        if kind and is_fully_held and len(set(block.kinds)) == 1:
            queue, priority = self._index.names[kind >> PRIORITY_BITS], kind & _PRIORITY_MASK
            return IndexChunk(base, ((queue, priority, bits, sum(block.sizes)),), (), 0)
        return self._describe_mixed_chunk(base, block, bits)

    def _describe_mixed_chunk(self, base: int, block: Block, bits: int) -> IndexChunk:
        groups: dict[int, tuple[int, int]] = {}
        others: list[tuple[int, bytes, int]] = []
        indexed_bits = 0
        for row, kind, size, length in zip(
            block.rows, block.kinds, block.sizes, block.lengths, strict=True
        ):
            bit = 1 << row
            if not length or not bits & bit:
                continue
            indexed_bits |= bit
            if kind:
                group_bits, body_bytes = groups.get(kind, (0, 0))
                groups[kind] = group_bits | bit, body_bytes + size
            else:
                others.append((base + row, (block.extras or {})[row], size))
        names = self._index.names
        plain = tuple(
            (names[kind >> PRIORITY_BITS], kind & _PRIORITY_MASK, group_bits, body_bytes)
            for kind, (group_bits, body_bytes) in groups.items()
        )
        return IndexChunk(base, plain, tuple(others), bits & ~indexed_bits)
