"""Sets of LSNs: `SequenceSet` for sets with many holes and `Intervals` for sets with few.

An LSN (log sequence number) is a pair (epoch, seq) that identifies a record.

`SequenceSet` is a bitmap. For each epoch, it stores every chunk of 1,024 sequence numbers as one
integer, and it omits empty chunks. Adding or removing an LSN copies at most 128 bytes. Intervals
would be smaller while consumers ack in order, but they fragment and need a search otherwise. A
Python set would take 60 bytes per LSN.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Annotated

from msgspec import Meta

from message_queue.core.ids import pack_lsn, unpack_lsn

type Count = Annotated[int, Meta(ge=0, le=2**53)]
type Span = tuple[Count, Count, Count]
"""An inclusive range of LSNs: (epoch, first seq, last seq)."""
type Spans = tuple[Span, ...]
"""The wire format of a set of LSNs: disjoint spans, sorted by epoch and then by seq."""

type Chunk = tuple[Count, Count, Annotated[bytes, Meta(min_length=1, max_length=128)]]
type Chunks = tuple[Chunk, ...]
"""The wire format of a set of LSNs with many holes.

Each chunk is (epoch, n, bits), where bit i stands for seq n * 1024 + i. Chunks are sorted by epoch
and then by n. A million consecutive sequence numbers take at most 130 KB.
"""

CHUNK_BITS = 10
"""A chunk has 1,024 LSNs. No batch of messages crosses a chunk boundary."""
CHUNK_SIZE = 1 << CHUNK_BITS
CHUNK_OFFSET_MASK = CHUNK_SIZE - 1
FULL_CHUNK = (1 << CHUNK_SIZE) - 1
_first = itemgetter(0)


def mask(low: int, high: int) -> int:
    """Return a mask of the bits `low` to `high` inclusive, clipped to one chunk."""
    upto = (2 << high) - 1 if high < CHUNK_SIZE else FULL_CHUNK
    return upto >> low << low if low > 0 else upto


class SequenceSet:
    """A mutable set of LSNs, stored as a bitmap. `len()` is O(1) and iteration is sorted."""

    __slots__ = ("_count", "_epochs")

    def __init__(self, spans: Iterable[Span] = ()) -> None:
        self._epochs: dict[int, dict[int, int]] = {}
        self._count = 0
        for epoch, first, last in spans:
            self.add_range(epoch, first, last)

    def __len__(self) -> int:
        return self._count

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SequenceSet) and self._epochs == other._epochs

    __hash__ = None  # type: ignore[assignment]  # mutable

    def __repr__(self) -> str:
        return f"SequenceSet({self.spans()!r})"

    def has(self, epoch: int, seq: int) -> bool:
        """Return whether the set contains an LSN."""
        chunks = self._epochs.get(epoch)
        if chunks is None:
            return False
        return bool(chunks.get(seq >> 10, 0) >> (seq & 1023) & 1)

    def covers(self, epoch: int, first: int, last: int) -> bool:
        """Return whether the set contains all of `first` to `last`. O(chunks)."""
        chunks = self._epochs.get(epoch)
        if chunks is None:
            return False
        if first <= last <= first | 1023:
            range_bits = (2 << last - first) - 1
            return chunks.get(first >> 10, 0) >> (first & 1023) & range_bits == range_bits
        for number in range(first >> 10, (last >> 10) + 1):
            base = number << 10
            range_bits = mask(first - base, last - base)
            if chunks.get(number, 0) & range_bits != range_bits:
                return False
        return True

    def add(self, epoch: int, seq: int) -> bool:
        """Add an LSN. Return True if it was not in the set."""
        chunks = self._epochs.setdefault(epoch, {})
        number = seq >> 10
        bits = chunks.get(number, 0)
        bit = 1 << (seq & 1023)
        if bits & bit:
            return False
        chunks[number] = bits | bit
        self._count += 1
        return True

    def discard(self, epoch: int, seq: int) -> bool:
        """Remove an LSN. Return True if it was in the set."""
        chunks = self._epochs.get(epoch)
        if chunks is None:
            return False
        number = seq >> 10
        bits = chunks.get(number, 0)
        bit = 1 << (seq & 1023)
        if not bits & bit:
            return False
        self._count -= 1
        self._store(epoch, chunks, number, bits ^ bit)
        return True

    def _store(self, epoch: int, chunks: dict[int, int], number: int, bits: int) -> None:
        """Set the bits of a chunk, and delete the chunk and its epoch if they become empty."""
        if bits:
            chunks[number] = bits
            return
        chunks.pop(number, None)
        if not chunks:
            self._epochs.pop(epoch, None)

    def add_range(self, epoch: int, first: int, last: int) -> None:
        """Add the LSNs `first` to `last` of an epoch."""
        chunks = self._epochs.setdefault(epoch, {})
        number, row = first >> 10, first & 1023
        if first <= last <= first | 1023 and not (bits := chunks.get(number, 0)) >> row:
            # The usual case: the range follows everything else in its chunk.
            chunks[number] = bits | (2 << last - first) - 1 << row
            self._count += last + 1 - first
            return
        for number in range(first >> 10, (last >> 10) + 1):
            base = number << 10
            range_bits = mask(first - base, last - base)
            bits = chunks.get(number, 0)
            self._count += (range_bits & ~bits).bit_count()
            chunks[number] = bits | range_bits

    def remove_range(self, epoch: int, first: int, last: int) -> Spans:
        """Remove the LSNs `first` to `last` of an epoch and return those that were present."""
        if first == last:  # Fast path for the ack of a single message.
            return ((epoch, first, last),) if self.discard(epoch, first) else ()
        chunks = self._epochs.get(epoch)
        if chunks is None:
            return ()
        removed: list[Span] = []
        for number in self._chunk_numbers(chunks, first, last):
            bits = chunks.get(number, 0)
            base = number << 10
            removed_bits = bits & mask(first - base, last - base)
            if removed_bits:
                removed.extend(runs_in(epoch, base, removed_bits))
                self._count -= removed_bits.bit_count()
                self._store(epoch, chunks, number, bits ^ removed_bits)
        return join_spans(removed)

    @staticmethod
    def _chunk_numbers(chunks: dict[int, int], first: int, last: int) -> Iterable[int]:
        """Return the numbers of the chunks that `first` to `last` may overlap.

        A malicious span can be extremely wide, so never iterate over more chunks than exist.
        """
        low, high = first >> 10, last >> 10
        if high - low < len(chunks):
            return range(low, high + 1)
        return sorted(number for number in chunks if low <= number <= high)

    def within(self, span: Span) -> Spans:
        """Return the parts of a span that are in the set."""
        epoch, first, last = span
        if self.covers(epoch, first, last):  # This is usual, and several times as fast.
            return (span,)
        chunks = self._epochs.get(epoch, {})
        result: list[Span] = []
        for number in self._chunk_numbers(chunks, first, last):
            base = number << 10
            matching_bits = chunks.get(number, 0) & mask(first - base, last - base)
            result.extend(runs_in(epoch, base, matching_bits))
        return join_spans(result)

    def outside(self, spans: Spans) -> Spans:
        """Return the parts of `spans` that are not in the set."""
        return tuple(gap for span in spans for gap in gaps(span, self.within(span)))

    def runs(self) -> Iterator[Span]:
        """Yield the maximal spans of consecutive LSNs in ascending order."""
        pending: Span | None = None
        for epoch, number, bits in self.iter_chunks():
            for run in runs_in(epoch, number << 10, bits):
                if pending is not None and pending[0] == epoch and pending[2] + 1 == run[1]:
                    pending = (epoch, pending[1], run[2])
                    continue
                if pending is not None:
                    yield pending
                pending = run
        if pending is not None:
            yield pending

    def spans(self) -> Spans:
        """Return the set in the `Spans` wire format."""
        return tuple(self.runs())

    def first(self) -> int:
        """Return the smallest LSN, packed. The set must not be empty. O(chunks)."""
        epoch = min(self._epochs)
        number = min(self._epochs[epoch])
        bits = self._epochs[epoch][number]
        return pack_lsn(epoch, (number << 10) + (bits & -bits).bit_length() - 1)

    def after(self, epoch: int, seq: int, limit: int) -> list[Span]:
        """Return up to `limit` of the LSNs that follow (epoch, seq), as sorted spans. O(chunks)."""
        spans: list[Span] = []
        for span_epoch in sorted(candidate for candidate in self._epochs if candidate >= epoch):
            low = seq + 1 if span_epoch == epoch else 0
            chunks = self._epochs[span_epoch]
            for number in sorted(number for number in chunks if number >= low >> 10):
                base = number << 10
                bits = chunks[number] & ~((1 << max(0, low - base)) - 1)
                for _, first, last in runs_in(span_epoch, base, bits):
                    last = min(last, first + limit - 1)
                    spans.append((span_epoch, first, last))
                    limit -= last - first + 1
                    if not limit:
                        return spans
        return spans

    def take_first(self, limit: int, below: tuple[int, int] | None = None) -> list[Span]:
        """Remove up to `limit` of the smallest LSNs and return them as sorted spans.

        If `below` is given, only smaller LSNs are removed.
        """
        taken: list[Span] = []
        while limit and self._epochs:
            epoch = min(self._epochs)
            chunks = self._epochs[epoch]
            number = min(chunks)
            bits = chunks[number]
            _, first, last = next(runs_in(epoch, number << 10, bits))
            last = min(last, first + limit - 1)
            if below is not None:
                if (epoch, first) >= below:
                    break
                if epoch == below[0]:
                    last = min(last, below[1] - 1)
            removed = mask(first & 1023, last & 1023)
            self._store(epoch, chunks, number, bits ^ removed)
            limit -= last - first + 1
            self._count -= last - first + 1
            taken.append((epoch, first, last))
        return taken

    def add_chunk(self, lsn: int, bits: int) -> None:
        """Add the LSNs in `bits` to the chunk that starts at the packed LSN `lsn`."""
        epoch, seq = unpack_lsn(lsn)
        chunks = self._epochs.setdefault(epoch, {})
        old_bits = chunks.get(seq >> 10, 0)
        self._count += (bits & ~old_bits).bit_count()
        chunks[seq >> 10] = old_bits | bits

    def chunk(self, lsn: int) -> int:
        """Return the bits of the chunk that starts at the packed LSN `lsn`."""
        epoch, seq = unpack_lsn(lsn)
        return self._epochs.get(epoch, {}).get(seq >> 10, 0)

    def iter_chunks(self) -> Iterator[tuple[int, int, int]]:
        """Yield (epoch, number, bits) for every chunk in ascending order."""
        for epoch in sorted(self._epochs):
            for number, bits in sorted(self._epochs[epoch].items()):
                yield epoch, number, bits

    def chunks(self) -> Chunks:
        """Return the set in the `Chunks` wire format, which stays small despite holes."""
        return tuple(
            (epoch, number, bits.to_bytes((bits.bit_length() + 7) >> 3, "little"))
            for epoch, number, bits in self.iter_chunks()
        )

    @classmethod
    def from_chunks(cls, chunks: Iterable[Chunk]) -> SequenceSet:
        """Build a set from the `Chunks` wire format."""
        lsns = cls()
        for epoch, number, raw in chunks:
            bits = int.from_bytes(raw, "little")
            lsns._epochs.setdefault(epoch, {})[number] = bits
            lsns._count += bits.bit_count()
        return lsns

    def copy(self) -> SequenceSet:
        """Return an independent copy."""
        duplicate = SequenceSet()
        duplicate._epochs = {epoch: dict(chunks) for epoch, chunks in self._epochs.items()}
        duplicate._count = self._count
        return duplicate

    def update(self, other: SequenceSet) -> None:
        """Add all LSNs of another set."""
        for epoch, chunks in other._epochs.items():
            own_chunks = self._epochs.setdefault(epoch, {})
            for number, bits in chunks.items():
                old_bits = own_chunks.get(number, 0)
                self._count += (bits & ~old_bits).bit_count()
                own_chunks[number] = old_bits | bits

    def difference(self, other: SequenceSet) -> SequenceSet:
        """Return a new set with the LSNs that are not in `other`."""
        result = SequenceSet()
        for epoch, chunks in self._epochs.items():
            other_chunks = other._epochs.get(epoch, {})
            remaining = {
                number: remaining_bits
                for number, bits in chunks.items()
                if (remaining_bits := bits & ~other_chunks.get(number, 0))
            }
            if remaining:
                result._epochs[epoch] = remaining
                result._count += sum(bits.bit_count() for bits in remaining.values())
        return result

    def intersection(self, other: SequenceSet) -> SequenceSet:
        """Return a new set with the LSNs that are also in `other`."""
        return self.difference(self.difference(other))


class Intervals:
    """A mutable set of LSNs, stored as a sorted list of [first, last] intervals for each epoch.

    It tracks the records that a node has verified. Records normally arrive in order, so almost
    every addition extends the last interval. Lost frames cause holes, which close again after the
    resend.
    """

    __slots__ = ("_epochs",)

    def __init__(self, spans: Iterable[Span] = ()) -> None:
        self._epochs: dict[int, list[list[int]]] = {}
        for epoch, first, last in spans:
            self.add(epoch, first, last)

    def has(self, epoch: int, seq: int) -> bool:
        """Return whether the set contains an LSN."""
        runs = self._epochs.get(epoch)
        if not runs or seq > runs[-1][1]:
            return False
        index = bisect_right(runs, seq, key=_first) - 1
        return index >= 0 and seq <= runs[index][1]

    def add(self, epoch: int, first: int, last: int) -> None:
        """Add the LSNs `first` to `last`, merging adjacent intervals."""
        runs = self._epochs.get(epoch)
        if runs is None:
            self._epochs[epoch] = [[first, last]]
            return
        tail = runs[-1]
        if first == tail[1] + 1:
            tail[1] = last
            return
        low = bisect_right(runs, first, key=_first)
        if low and runs[low - 1][1] >= first - 1:
            low -= 1
        high = bisect_right(runs, last + 1, key=_first)
        if low < high:
            first = min(first, runs[low][0])
            last = max(last, runs[high - 1][1])
        runs[low:high] = [[first, last]]

    def extend(self, epoch: int, first: int, last: int) -> bool:
        """Add LSNs if they directly follow the epoch's highest one. Return whether they did."""
        runs = self._epochs.get(epoch)
        if runs and runs[-1][1] == first - 1:
            runs[-1][1] = last
            return True
        return False

    def remove(self, epoch: int, first: int, last: int) -> None:
        """Remove the LSNs `first` to `last`. This is needed only for unreadable records."""
        runs = self._epochs.pop(epoch, [])
        before = [[low, min(high, first - 1)] for low, high in runs if low < first]
        after = [[max(low, last + 1), high] for low, high in runs if high > last]
        if before or after:
            self._epochs[epoch] = before + after

    def within(self, span: Span) -> Spans:
        """Return the parts of a span that are in the set."""
        epoch, first, last = span
        runs = self._epochs.get(epoch)
        if not runs:
            return ()
        result: list[Span] = []
        index = max(bisect_right(runs, first, key=_first) - 1, 0)
        while index < len(runs) and runs[index][0] <= last:
            low, high = runs[index]
            if high >= first:
                result.append((epoch, max(low, first), min(high, last)))
            index += 1
        return tuple(result)

    def without(self, span: Span) -> Spans:
        """Return the parts of a span that are not in the set."""
        epoch, first, _ = span
        runs = self._epochs.get(epoch)
        if not runs or first > runs[-1][1]:
            return (span,)
        return tuple(gaps(span, self.within(span)))

    def update(self, other: Intervals) -> None:
        """Add all LSNs of another set."""
        for epoch, runs in other._epochs.items():
            for first, last in runs:
                self.add(epoch, first, last)

    def spans(self) -> Spans:
        """Return the set in the `Spans` wire format."""
        return tuple(
            (epoch, first, last)
            for epoch in sorted(self._epochs)
            for first, last in self._epochs[epoch]
        )

    def contiguous(self, epoch: int) -> int:
        """Return the largest n for which the set contains all of 1 to n, or 0."""
        runs = self._epochs.get(epoch)
        return runs[0][1] if runs and runs[0][0] == 1 else 0


def runs_in(epoch: int, base: int, bits: int) -> Iterator[Span]:
    """Yield the spans of consecutive set bits in a chunk, lowest first."""
    while bits:
        low = (bits & -bits).bit_length() - 1
        rest = bits >> low
        length = (~rest & (rest + 1)).bit_length() - 1
        yield epoch, base + low, base + low + length - 1
        bits = (rest >> length) << (low + length)


def join_spans(spans: Iterable[Span]) -> Spans:
    """Merge adjacent spans in a sorted sequence."""
    result: list[Span] = []
    for epoch, first, last in spans:
        if result and result[-1][0] == epoch and result[-1][2] + 1 == first:
            result[-1] = (epoch, result[-1][1], last)
        else:
            result.append((epoch, first, last))
    return tuple(result)


def gaps(span: Span, inside: Spans) -> Iterator[Span]:
    """Yield the parts of `span` that the sorted subspans `inside` do not cover."""
    epoch, start, last = span
    for _, low, high in inside:
        if low > start:
            yield epoch, start, low - 1
        start = high + 1
    if start <= last:
        yield epoch, start, last


def well_formed(spans: Spans) -> bool:
    """Check that untrusted spans are sorted, disjoint, nonempty and exclude seq 0."""
    epoch, last = 0, 0
    for span_epoch, span_first, span_last in spans:
        if (
            span_first < 1
            or span_last < span_first
            or span_epoch < epoch
            or (span_epoch == epoch and span_first <= last)
        ):
            return False
        epoch, last = span_epoch, span_last
    return True


def well_formed_chunks(chunks: Chunks) -> bool:
    """Check that chunks are sorted, unique and nonempty, and that none contains seq 0."""
    previous = (0, -1)
    for epoch, number, raw in chunks:
        if (epoch, number) <= previous or not raw[-1] or (number == 0 and raw[0] & 1):
            return False
        previous = (epoch, number)
    return True
