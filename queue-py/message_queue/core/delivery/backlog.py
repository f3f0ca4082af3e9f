"""What waits for its turn in a queue: messages in line, each with an `Entry`, and the backlog.

A plain message that is ready and lies deep in line needs no more than a bit: its queue is known,
its place in line is its LSN, and the rest is on disk (`IndexView`), or in memory together with
those that were stored with it (`WaitingBatch`). It becomes an `Entry`, or part of a batch in
flight, when its turn comes or somebody names it.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right, insort
from collections import deque
from collections.abc import Iterator, Sequence
from heapq import heapify, heappop, heappush, merge
from itertools import accumulate, compress
from operator import attrgetter
from sys import maxsize
from typing import Final, NamedTuple, Protocol

from msgspec import Struct

from message_queue.core.delivery.in_flight import InFlightBatch
from message_queue.core.delivery.message import (
    PRIORITIES,
    READY,
    Entry,
    MessageMeta,
)
from message_queue.core.ids import pack_lsn, unpack_lsn
from message_queue.core.sequence_sets import SequenceSet, mask

SLOT_BYTES: Final = 48
"""About what a waiting message takes in memory besides the bytes of its body."""
WAITING_BYTES: Final = 320
"""About what a waiting batch takes besides: of messages that were stored one by one each has its
own (measured)."""
_BLOCK_BITS: Final = 10
_BLOCK: Final = 1 << _BLOCK_BITS
_LOW: Final = _BLOCK - 1
_first = attrgetter("first")


# --- what the disk knows --------------------------------------------------------------------------


class IndexEntry(NamedTuple):
    """What is known of a stored plain message without reading it."""

    queue: str
    priority: int
    body_bytes: int
    enqueued_ms: int


class IndexView(Protocol):
    """What this node's index knows of the messages of one partition."""

    def index_entry(self, lsn: int) -> IndexEntry | None:
        """Of a stored plain message; None for any other."""

    def sizes(self, first: int, count: int) -> array[int]:
        """Bytes of the bodies of consecutive messages within a chunk; 0 where nothing is known."""


class IndexChunk(NamedTuple):
    """The messages of one chunk of LSNs, as a takeover finds them in the index."""

    base: int
    """The chunk's first LSN."""
    plain: Sequence[tuple[str, int, int, int]]
    """(queue, priority, bits, bytes of all bodies)"""
    others: Sequence[tuple[int, bytes, int]]
    """(LSN, meta without headers, body bytes)"""
    missing: int
    """Bits of those that are held and not in the index."""


# --- in line --------------------------------------------------------------------------------------


class ReadyList:
    """Ready messages of one queue by priority, then in the order they were stored.

    New ones come in order and go to a deque; those that come back (a lease or a delay that ended)
    go to a small heap; the head is the smaller of the two. So the common path is O(1), the rest
    O(log n). Removal is lazy: a message is in line as long as its state says READY.
    """

    __slots__ = ("_fresh", "_levels", "_returned")

    def __init__(self) -> None:
        self._fresh: list[deque[Entry] | None] = [None] * PRIORITIES
        self._returned: list[list[tuple[int, Entry]] | None] = [None] * PRIORITIES
        self._levels = 0
        """Bit p is set when priority p may have messages."""

    def push(self, entry: Entry) -> None:
        """Put a READY entry in line. One that is still in line (lazily removed) may come twice:
        the second copy is skipped, because the first changes the state."""
        level = entry.priority
        fresh = self._fresh[level]
        if fresh is None:
            fresh = self._fresh[level] = deque()
        if not fresh or fresh[-1].lsn < entry.lsn:
            fresh.append(entry)
        else:
            returned = self._returned[level]
            if returned is None:
                returned = self._returned[level] = []
            # Entries have no order, and need none: equal LSNs are the same entry.
            heappush(returned, (entry.lsn, entry))
        self._levels |= 1 << level

    def peek(self) -> Entry | None:
        """The next message, still in line."""
        while self._levels:
            level = self._levels.bit_length() - 1
            fresh, returned = self._fresh[level], self._returned[level]
            while fresh and fresh[0].state is not READY:
                fresh.popleft()
            while returned and returned[0][1].state is not READY:
                heappop(returned)
            if fresh and (not returned or fresh[0].lsn <= returned[0][0]):
                return fresh[0]
            if returned:
                return returned[0][1]
            self._levels ^= 1 << level
            self._fresh[level] = self._returned[level] = None
        return None

    def browse(self, most: int) -> list[Entry]:
        """Up to `most` messages in the order of delivery, all still in line."""
        found: dict[int, Entry] = {}
        for level in range(PRIORITIES - 1, -1, -1):
            fresh, returned = self._fresh[level] or (), _in_order(self._returned[level] or [])
            for _, entry in merge(((e.lsn, e) for e in fresh), returned):
                if len(found) >= most:
                    return list(found.values())
                if entry.state is READY:
                    found[entry.lsn] = entry
        return list(found.values())

    def trim(self, live: int) -> None:
        """Drop lazily removed entries: those in front, and all when they outnumber the `live` ones.
        Amortised O(1)."""
        for level in range(self._levels.bit_length()):
            fresh, returned = self._fresh[level], self._returned[level]
            while fresh and fresh[0].state is not READY:
                fresh.popleft()
            while returned and returned[0][1].state is not READY:
                heappop(returned)
            if fresh is not None and len(fresh) > 2 * live + 64:
                self._fresh[level] = deque(e for e in fresh if e.state is READY)
            if returned is not None and len(returned) > 2 * live + 64:
                kept = [item for item in returned if item[1].state is READY]
                heapify(kept)
                self._returned[level] = kept


def _in_order(heap: list[tuple[int, Entry]]) -> Iterator[tuple[int, Entry]]:
    """Sorts no more of it than is asked for."""
    rest = heap.copy()
    while rest:
        yield heappop(rest)


# --- the backlog ----------------------------------------------------------------------------------


class PurgedBacklog(NamedTuple):
    """What a slice of a purge took out of a backlog; its end is being stored."""

    queue: str
    levels: tuple[tuple[int, SequenceSet], ...]
    """(priority, messages)"""
    bytes: int

    @property
    def messages(self) -> int:
        """How many."""
        return sum(len(level) for _, level in self.levels)

    def all(self) -> SequenceSet:
        """The messages."""
        lsns = SequenceSet()
        for _, level in self.levels:
            lsns.update(level)
        return lsns


class Backlog:
    """One queue's. Invariant: `bytes` is what the bodies of all `count` waiting messages take."""

    __slots__ = ("_head", "_levels", "bytes", "count", "ending", "ending_bytes")

    def __init__(self) -> None:
        self._levels: list[SequenceSet | None] = [None] * PRIORITIES
        self._head: tuple[int, int] | None = None
        """(priority, LSN) of the next in line, when it is known."""
        self.count = 0
        self.bytes = 0
        self.ending = 0
        """Purged, and not yet gone."""
        self.ending_bytes = 0

    @property
    def held(self) -> int:
        """Waiting or ending."""
        return self.count + self.ending

    def add_run(self, first: int, messages: int, priority: int, body_bytes: int) -> None:
        """Messages with consecutive LSNs join, none of which is here yet; `body_bytes` of all of
        them. O(1) for a thousand."""
        epoch, seq = unpack_lsn(first)
        level = self._level(priority)
        before = len(level)
        level.add_range(epoch, seq, seq + messages - 1)
        self.count += len(level) - before
        self.bytes += body_bytes
        if self._head is not None and (-priority, first) < (-self._head[0], self._head[1]):
            self._head = None

    def add_chunk(self, base: int, bits: int, priority: int, body_bytes: int) -> None:
        """Many at once: bit i is the message `base` + i (a multiple of the chunk's size).
        `body_bytes` of all of them. None is here yet."""
        level = self._level(priority)
        before = len(level)
        level.add_chunk(base, bits)
        self.count += len(level) - before
        self.bytes += body_bytes
        self._head = None

    def _level(self, priority: int) -> SequenceSet:
        level = self._levels[priority]
        if level is None:
            level = self._levels[priority] = SequenceSet()
        return level

    def take_first(self, priority: int, most: int, below: int | None) -> list[tuple[int, int]]:
        """Up to `most` messages of a priority leave, in order, only those before the LSN `below`:
        (first, last) of spans, none across a chunk. The caller takes off `bytes` what their bodies
        take."""
        level = self._levels[priority]
        if level is None:
            return []
        spans = [
            (pack_lsn(epoch, first), pack_lsn(epoch, last))
            for epoch, first, last in level.take_first(most, unpack_lsn(below) if below else None)
        ]
        self._left(priority, sum([last - first + 1 for first, last in spans]))
        return spans

    def take_span(self, priority: int, first: int, last: int) -> bool:
        """Consecutive messages within a chunk leave, if all of them wait here. The caller takes off
        `bytes` what their bodies take."""
        level = self._levels[priority]
        epoch, low = unpack_lsn(first)
        if level is None or not level.covers(epoch, low, unpack_lsn(last)[1]):
            return False
        level.remove_range(epoch, low, unpack_lsn(last)[1])
        self._left(priority, last - first + 1)
        return True

    def _left(self, priority: int, messages: int) -> None:
        self.count -= messages
        if not self._levels[priority]:
            self._levels[priority] = None
        self._head = None

    def has(self, lsn: int, priority: int) -> bool:
        """Whether a message waits here."""
        level = self._levels[priority]
        return level is not None and level.has(*unpack_lsn(lsn))

    def covers(self, priority: int, first: int, last: int) -> bool:
        """Whether all of these wait here."""
        level = self._levels[priority]
        epoch, low = unpack_lsn(first)
        return level is not None and level.covers(epoch, low, unpack_lsn(last)[1])

    def first(self, priority: int, most: int = 1) -> list[int]:
        """Up to `most` messages of a priority, in order; they stay. O(chunks + most)."""
        level = self._levels[priority]
        return [pack_lsn(*lsn) for lsn in level.first(most)] if level is not None else []

    def after(self, priority: int, lsn: int, most: int) -> list[tuple[int, int]]:
        """Up to `most` messages of a priority behind an LSN, in order; they stay: (first, last) of
        spans, none across a chunk."""
        level = self._levels[priority]
        if level is None:
            return []
        spans = level.after(*unpack_lsn(lsn), most)
        return [(pack_lsn(epoch, first), pack_lsn(epoch, last)) for epoch, first, last in spans]

    def head(self) -> tuple[int, int] | None:
        """(priority, LSN) of the next in line; O(1) while it stays the same."""
        if self._head is None and self.count:
            for priority in range(PRIORITIES - 1, -1, -1):
                if self._levels[priority] is not None and (first := self.first(priority)):
                    self._head = priority, first[0]
                    break
        return self._head

    def oldest(self) -> int | None:
        """The smallest LSN that waits."""
        firsts = [self.first(p)[0] for p, level in enumerate(self._levels) if level]
        return min(firsts, default=None)

    def chunks(self, upto: int) -> Iterator[tuple[int, int, int]]:
        """(first LSN of a chunk, priority, bits) of what waits up to an LSN, in order."""

        def of(priority: int, level: SequenceSet) -> Iterator[tuple[int, int, int]]:
            for epoch, number, bits in level.numbered():
                base = pack_lsn(epoch, number << _BLOCK_BITS)
                if base <= upto and (wanted := bits & mask(0, upto - base)):
                    yield base, priority, wanted

        return merge(*[of(priority, level) for priority, level in enumerate(self._levels) if level])

    def end(self, purged: PurgedBacklog) -> None:
        """These, which wait here, begin to end."""
        for priority, lsns in purged.levels:
            self._levels[priority] = self._level(priority).minus(lsns)
            self._left(priority, len(lsns))
        self.bytes -= purged.bytes
        self.ending += purged.messages
        self.ending_bytes += purged.bytes

    def gone(self, purged: PurgedBacklog) -> None:
        """The end of these is stored."""
        self.ending -= purged.messages
        self.ending_bytes -= purged.bytes

    def back(self, purged: PurgedBacklog) -> None:
        """Their end was refused: they wait again."""
        self.gone(purged)
        for priority, lsns in purged.levels:
            self._level(priority).update(lsns)
            self.count += len(lsns)
        self.bytes += purged.bytes
        self._head = None

    def lsns(self) -> Iterator[tuple[int, int]]:
        """(priority, LSN) of all that wait."""
        for priority, level in enumerate(self._levels):
            for lsn in level.lsns() if level is not None else ():
                yield priority, pack_lsn(*lsn)


# --- what is known of messages in backlogs --------------------------------------------------------


class WaitingBatch(Struct, eq=False, gc=False):
    """Messages with consecutive LSNs and one meta, as they were stored; never across a multiple of
    1,024. A body leaves when its message does.

    Invariant: `left` bodies are not None, at least one.
    """

    first: int
    meta: MessageMeta
    bodies: list[bytes | None]
    left: int


class WaitingBatches:
    """Of one partition: the bodies of messages in backlogs, as far as memory has room, and what the
    index says of the others.

    Invariants: no two batches overlap; `bytes` is about what all of them take in memory.
    """

    __slots__ = ("_blocks", "_index_view", "_lent", "bytes")

    def __init__(self, index_view: IndexView | None = None) -> None:
        self._index_view = index_view
        self._blocks: dict[int, list[WaitingBatch]] = {}
        """By first LSN >> 10, in order."""
        self._lent: deque[tuple[int, int]] = deque()
        """(first, last) of runs in there that memory has no room for, in the order of LSNs: their
        only place until this node's own disk has them as well."""
        self.bytes = 0

    # in

    def take_in(self, first: int, meta: MessageMeta, bodies: Sequence[bytes], keep: bool) -> bool:
        """Plain messages were stored now, and shall wait; `keep`: there is room for their bodies.
        False: they cannot, for nothing is on disk."""
        if keep:
            self.add(first, meta, bodies)
            return True
        self._give_back()
        if self._index_view is None:
            return False
        last = first + len(bodies) - 1
        if self.on_disk(last) is None:
            # Committed by the others before this node's own disk has it.
            self.add(first, meta, bodies)
            self._lent.append((first, last))
        return True

    def _give_back(self) -> None:
        """What the disk has by now leaves memory. Amortised O(1) a message: a run is an entry of
        the log, so it is there as a whole."""
        while self._lent:
            first, last = self._lent[0]
            if self.holding(last) is not None:
                if self.on_disk(last) is None:
                    return
                self.drop(SequenceSet([(*unpack_lsn(first), unpack_lsn(last)[1])]))
            self._lent.popleft()

    def add(self, first: int, meta: MessageMeta, bodies: Sequence[bytes]) -> None:
        """Bodies of messages that wait; none of these LSNs is here. O(1) for LSNs later than
        all."""
        self.bytes += sum(map(len, bodies)) + SLOT_BYTES * len(bodies)
        at = 0
        while at < len(bodies):
            lsn = first + at
            part: list[bytes | None] = list(bodies[at : at + _BLOCK - (lsn & _LOW)])
            batch = WaitingBatch(lsn, meta, part, len(part))
            self.bytes += _shared_bytes(meta)
            block = self._blocks.get(lsn >> _BLOCK_BITS)
            if block is None:
                self._blocks[lsn >> _BLOCK_BITS] = [batch]
            elif block[-1].first < lsn:
                block.append(batch)
            else:
                insort(block, batch, key=_first)
            at += len(part)

    # what is here

    def entry(self, lsn: int) -> IndexEntry | None:
        """What is known of a message that waits."""
        batch = self.holding(lsn)
        body = batch.bodies[lsn - batch.first] if batch is not None else None
        if batch is None or body is None:
            return self.on_disk(lsn)
        meta = batch.meta
        return IndexEntry(meta.queue, meta.priority, len(body), meta.enqueued_ms)

    def on_disk(self, lsn: int) -> IndexEntry | None:
        """What the index says."""
        return self._index_view.index_entry(lsn) if self._index_view is not None else None

    def holding(self, lsn: int) -> WaitingBatch | None:
        """The batch that a message's body lies in; None: it is on disk only."""
        block = self._blocks.get(lsn >> _BLOCK_BITS)
        if block is None:
            return None
        at = bisect_right(block, lsn, key=_first) - 1 if len(block) > 1 else 0
        if at < 0:
            return None
        batch = block[at]
        offset = lsn - batch.first
        if 0 <= offset < len(batch.bodies) and batch.bodies[offset] is not None:
            return batch
        return None

    def next_first(self, lsn: int) -> int:
        """Where the first batch behind `lsn` begins; at the next multiple of 1,024 at most."""
        block = self._blocks.get(lsn >> _BLOCK_BITS, ())
        at = bisect_right(block, lsn, key=_first)
        return block[at].first if at < len(block) else (lsn | _LOW) + 1

    def end(self, lsn: int) -> int:
        """Behind the last message that lies in the same batch, or is on disk like this one."""
        batch = self.holding(lsn)
        return batch.first + len(batch.bodies) if batch is not None else self.next_first(lsn)

    def in_chunk(self, lsn: int) -> int:
        """How many batches lie in an LSN's chunk."""
        return len(self._blocks.get(lsn >> _BLOCK_BITS, ()))

    def body_bytes(self, base: int, bits: int) -> int:
        """Of the messages of a chunk whose bits are set."""
        wanted = f"{bits:b}"[::-1].encode().replace(b"0", b"\0")
        view = self._index_view
        sizes = view.sizes(base, len(wanted)) if view is not None else [0] * len(wanted)
        known = list(compress(sizes, wanted))
        if all(known):
            return sum(known)
        # Committed by the others before this node's own disk has them.
        found = map(self.entry, compress(range(base, base + _BLOCK), wanted))
        return sum([its.body_bytes for its in found if its is not None])

    def lsns(self) -> Iterator[int]:
        """All whose bodies are here."""
        for block in self._blocks.values():
            for batch in block:
                for offset, body in enumerate(batch.bodies):
                    if body is not None:
                        yield batch.first + offset

    # out

    def draw(
        self, queue: str, priority: int, first: int, last: int, room_bytes: int = maxsize
    ) -> InFlightBatch:
        """Messages that have just left the backlog, together: as many from `first` on as lie in one
        batch, or on disk and fit."""
        waiting = self.holding(first)
        count = min(last + 1, self.end(first)) - first
        if waiting is not None:
            bodies, meta = self._take_run(waiting, first, count), waiting.meta
            sizes = array("I", map(len, bodies))
            return InFlightBatch(
                first,
                count,
                queue,
                priority,
                meta.enqueued_ms,
                sizes,
                sum(sizes),
                meta=meta,
                bodies=bodies,
            )
        index_view, known = self._index_view, self.on_disk(first)
        # What turned out unreadable a moment ago is not in the index: reading it will say so.
        sizes = (
            index_view.sizes(first, count) if index_view is not None else array("I", [0]) * count
        )
        enqueued_ms = known.enqueued_ms if known is not None else 1 << 62
        if sum(sizes) > room_bytes:
            count = max(1, bisect_right(list(accumulate(sizes)), room_bytes))
            sizes = sizes[:count]
        return InFlightBatch(first, count, queue, priority, enqueued_ms, sizes, sum(sizes))

    def draw_each(self, queue: str, priority: int, first: int, last: int) -> list[Entry]:
        """Messages that have just left the backlog, each with an entry."""
        entries: list[Entry] = []
        while (lsn := first + len(entries)) <= last:
            waiting = self.holding(lsn)
            if waiting is None:
                # What turned out unreadable a moment ago is unknown: reading it will say so.
                known = self.on_disk(lsn) or IndexEntry(queue, priority, 0, 1 << 62)
                entries.append(
                    Entry(lsn, queue, None, known.body_bytes, known.enqueued_ms, priority=priority)
                )
                continue
            meta, count = waiting.meta, min(last + 1, self.end(lsn)) - lsn
            entries += [
                Entry(
                    at,
                    queue,
                    body,
                    len(body),
                    meta.enqueued_ms,
                    meta.wall_ms,
                    meta.headers,
                    meta.origin,
                    None,
                    priority,
                )
                for at, body in enumerate(self._take_run(waiting, lsn, count), lsn)
            ]
        return entries

    def _take_run(self, batch: WaitingBatch, first: int, count: int) -> list[bytes]:
        """Consecutive messages leave the batch that holds them. Their bodies."""
        low = first - batch.first
        bodies = [body for body in batch.bodies[low : low + count] if body is not None]
        if len(bodies) < count:
            raise AssertionError("a message left twice")
        self.bytes -= sum(map(len, bodies)) + SLOT_BYTES * count
        if batch.left > count:
            batch.bodies[low : low + count] = [None] * count
            batch.left -= count
        else:
            self._remove(batch)
        return bodies

    def _remove(self, batch: WaitingBatch) -> None:
        self.bytes -= _shared_bytes(batch.meta)
        key = batch.first >> _BLOCK_BITS
        block = self._blocks[key]
        if len(block) == 1:
            del self._blocks[key]
        else:
            del block[bisect_right(block, batch.first, key=_first) - 1]

    def drop(self, lsns: SequenceSet) -> None:
        """Messages that ended; those that are not here are passed over."""
        for epoch, number, bits in lsns.numbered():
            base = pack_lsn(epoch, number << _BLOCK_BITS)
            kept: list[WaitingBatch] = []
            for batch in self._blocks.pop(base >> _BLOCK_BITS, ()):
                bodies = batch.bodies
                ended = bits >> (batch.first - base) & (1 << len(bodies)) - 1
                if ended.bit_count() == len(bodies):
                    self.bytes -= sum(map(len, filter(None, bodies))) + SLOT_BYTES * batch.left
                    batch.left = 0
                elif ended:
                    for offset, body in enumerate(bodies):
                        if body is not None and ended >> offset & 1:
                            bodies[offset] = None
                            batch.left -= 1
                            self.bytes -= len(body) + SLOT_BYTES
                if batch.left:
                    kept.append(batch)
                else:
                    self.bytes -= _shared_bytes(batch.meta)
            if kept:
                self._blocks[base >> _BLOCK_BITS] = kept


def _shared_bytes(meta: MessageMeta) -> int:
    """Of a batch itself, and what its messages have in common."""
    return WAITING_BYTES + len(meta.headers or b"") + len(meta.origin or b"")
