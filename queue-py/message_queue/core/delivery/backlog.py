"""Messages that are waiting for delivery: the ready list and the backlog.

The ready list holds messages that have a `MessageEntry`. The backlog holds plain messages, which
have no group, delay or TTL, and uses only one bit for each. That is enough, because the log
sequence number (LSN) determines a message's position and the remaining data is either on disk
(`IndexView`) or in memory (`WaitingBatch`). The backlog cannot hold other messages, because a bit
cannot record when a message is due or which message blocks it. Consumes and exact counts would have
to scan all delayed and blocked messages.

A message leaves the backlog when it is about to be delivered or a request refers to its ID. It then
gets an entry or becomes part of an in-flight batch.
"""

from array import array
from bisect import bisect_right, insort
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from heapq import heapify, heappop, heappush, merge
from itertools import accumulate, compress
from operator import attrgetter
from sys import maxsize
from typing import Final, NamedTuple

from msgspec import Struct

from message_queue.core.delivery.in_flight import InFlightBatch
from message_queue.core.delivery.index import IndexEntry, IndexView
from message_queue.core.delivery.message import (
    READY,
    MessageEntry,
    MessageMeta,
)
from message_queue.core.ids import pack_lsn, unpack_lsn
from message_queue.core.pass_through import (
    pass_through_of,
    pass_through_values,
)
from message_queue.core.sequence_sets import (
    CHUNK_BITS,
    CHUNK_OFFSET_MASK,
    CHUNK_SIZE,
    SequenceSet,
    mask,
)

SLOT_BYTES: Final = 48
"""The approximate memory overhead of a waiting message, in addition to its body."""
WAITING_BATCH_BYTES: Final = 320
"""The measured memory overhead of a `WaitingBatch`.

A message that was stored on its own has a batch to itself.
"""
INDEX_ROW_BYTES: Final = 40
"""The approximate memory that the storage index uses for each put."""
_UNKNOWN_ENQUEUED_MS: Final = 1 << 62
"""The enqueue time of an unreadable message. It is far in the future, so no retention applies."""
_first = attrgetter("first")


# The ready list


class ReadyList:
    """The READY entries of one queue, ordered by priority and then by LSN.

    New entries arrive in order and go to a deque in O(1). Entries that return after a lease or a
    delay go to a heap in O(log n). The next message is the smaller of the two heads. Removal is
    lazy: an entry counts as listed only while its state is READY.
    """

    __slots__ = ("_fresh", "_returned")

    def __init__(self) -> None:
        self._fresh: defaultdict[int, deque[MessageEntry]] = defaultdict(deque)
        """For each priority, the entries that arrived in LSN order.

        Every priority that may have messages is a key.
        """
        self._returned: defaultdict[int, list[tuple[int, MessageEntry]]] = defaultdict(list)
        """For each priority, a heap of the other entries by LSN."""

    def push(self, entry: MessageEntry) -> None:
        """Add a READY entry.

        The entry may still be listed because of lazy removal. The duplicate is harmless: delivering
        the first copy changes the state, so the second is skipped.
        """
        level = entry.priority
        fresh = self._fresh[level]
        if not fresh or fresh[-1].lsn < entry.lsn:
            fresh.append(entry)
        else:
            # Entries define no ordering. None is needed, because equal LSNs mean the same entry.
            heappush(self._returned[level], (entry.lsn, entry))

    def peek(self) -> MessageEntry | None:
        """Return the next entry without removing it."""
        while self._fresh:
            level = max(self._fresh)
            fresh, returned = self._fresh[level], self._returned.get(level)
            while fresh and fresh[0].state is not READY:
                fresh.popleft()
            while returned and returned[0][1].state is not READY:
                heappop(returned)
            if fresh and (not returned or fresh[0].lsn <= returned[0][0]):
                return fresh[0]
            if returned:
                return returned[0][1]
            del self._fresh[level]
            self._returned.pop(level, None)
        return None

    def heads(self, live: int) -> Iterator[MessageEntry]:
        """Yield the first new and the first returned entry of each priority. Amortized O(1)."""
        self.trim(live)
        for level, fresh in self._fresh.items():
            if fresh:
                yield fresh[0]
            if returned := self._returned.get(level):
                yield returned[0][1]

    def browse(self, limit: int) -> list[MessageEntry]:
        """Return up to `limit` entries in delivery order without removing them."""
        entries: dict[int, MessageEntry] = {}
        for level in sorted(self._fresh, reverse=True):
            fresh, returned = self._fresh[level], _in_order(self._returned.get(level, []))
            for _, entry in merge(((candidate.lsn, candidate) for candidate in fresh), returned):
                if len(entries) >= limit:
                    return list(entries.values())
                if entry.state is READY:
                    entries[entry.lsn] = entry
        return list(entries.values())

    def trim(self, live: int) -> None:
        """Discard entries that are no longer READY, in amortized O(1).

        Stale entries at the front are always discarded. The rest are discarded once they clearly
        outnumber `live`, the number of entries that may still be in use.
        """
        for level, fresh in self._fresh.items():
            returned = self._returned.get(level)
            while fresh and fresh[0].state is not READY:
                fresh.popleft()
            while returned and returned[0][1].state is not READY:
                heappop(returned)
            if len(fresh) > 2 * live + 64:
                self._fresh[level] = deque(entry for entry in fresh if entry.state is READY)
            if returned is not None and len(returned) > 2 * live + 64:
                remaining = [item for item in returned if item[1].state is READY]
                heapify(remaining)
                self._returned[level] = remaining


def _in_order(heap: list[tuple[int, MessageEntry]]) -> Iterator[tuple[int, MessageEntry]]:
    """Yield the items of a heap in order, sorting only as many as are consumed."""
    rest = heap.copy()
    while rest:
        yield heappop(rest)


# The backlog


class PurgedBacklog(NamedTuple):
    """The messages that one slice of a purge took from a backlog, until their removal commits."""

    queue: str
    levels: tuple[tuple[int, SequenceSet], ...]
    """The messages, grouped as (priority, LSNs)."""
    bytes: int

    @property
    def messages(self) -> int:
        """The number of messages."""
        return sum(len(level) for _, level in self.levels)

    def all(self) -> SequenceSet:
        """Return the LSNs of all priorities as one set."""
        lsns = SequenceSet()
        for _, level in self.levels:
            lsns.update(level)
        return lsns


class Backlog:
    """The waiting plain messages of one queue, as a bitmap for each priority.

    `count` is the number of waiting messages and `bytes` is the total size of their bodies.
    """

    __slots__ = ("_head", "_levels", "bytes", "count", "purging", "purging_bytes")

    def __init__(self) -> None:
        self._levels: defaultdict[int, SequenceSet] = defaultdict(SequenceSet)
        """The LSNs of the waiting messages, for each priority that has any."""
        self._head: tuple[int, int] | None = None
        """The cached (priority, LSN) of the next message, or None if not computed."""
        self.count = 0
        self.bytes = 0
        self.purging = 0
        """The number of purged messages whose removal has not committed yet."""
        self.purging_bytes = 0
        """The total body size of those messages. Neither `count` nor `bytes` includes them."""

    @property
    def held(self) -> int:
        """The number of messages that are waiting or being purged."""
        return self.count + self.purging

    def add_run(self, first: int, messages: int, priority: int, body_bytes: int) -> None:
        """Add new messages with consecutive LSNs, whose bodies total `body_bytes`.

        This takes O(1) per thousand messages.
        """
        epoch, seq = unpack_lsn(first)
        level = self._levels[priority]
        old_size = len(level)
        level.add_range(epoch, seq, seq + messages - 1)
        self.count += len(level) - old_size
        self.bytes += body_bytes
        if self._head is not None and (-priority, first) < (-self._head[0], self._head[1]):
            self._head = None

    def add_chunk(self, base: int, bits: int, priority: int, body_bytes: int) -> None:
        """Add the new messages of one chunk, whose bodies total `body_bytes`.

        Bit i of `bits` stands for LSN `base` + i, and `base` is a multiple of the chunk size.
        """
        level = self._levels[priority]
        old_size = len(level)
        level.add_chunk(base, bits)
        self.count += len(level) - old_size
        self.bytes += body_bytes
        self._head = None

    def take_first(self, priority: int, limit: int, below: int | None) -> list[tuple[int, int]]:
        """Remove the first `limit` messages of a priority, stopping before the LSN `below`.

        Return them as (first, last) spans, none of which crosses a chunk boundary. The caller must
        subtract their body sizes from `bytes`.
        """
        level = self._levels[priority]
        spans = [
            (pack_lsn(epoch, first), pack_lsn(epoch, last))
            for epoch, first, last in level.take_first(limit, unpack_lsn(below) if below else None)
        ]
        self._record_removal(priority, sum([last - first + 1 for first, last in spans]))
        return spans

    def take_span(self, priority: int, first: int, last: int) -> bool:
        """Remove consecutive messages of one chunk. Return False unless all of them were waiting.

        The caller must subtract their body sizes from `bytes`.
        """
        if not self.covers(priority, first, last):
            return False
        self._levels[priority].remove_range(*unpack_lsn(first), unpack_lsn(last)[1])
        self._record_removal(priority, last - first + 1)
        return True

    def _record_removal(self, priority: int, messages: int) -> None:
        self.count -= messages
        if not self._levels[priority]:
            del self._levels[priority]
        self._head = None

    def has(self, lsn: int, priority: int) -> bool:
        """Return whether a message is in the backlog."""
        level = self._levels.get(priority)
        return level is not None and level.has(*unpack_lsn(lsn))

    def covers(self, priority: int, first: int, last: int) -> bool:
        """Return whether all messages from `first` to `last` are in the backlog."""
        level = self._levels.get(priority)
        epoch, low = unpack_lsn(first)
        return level is not None and level.covers(epoch, low, unpack_lsn(last)[1])

    def after(self, priority: int, lsn: int, limit: int) -> list[tuple[int, int]]:
        """Return up to `limit` messages of a priority that follow `lsn`, without removing them.

        They are returned as (first, last) spans, none of which crosses a chunk boundary.
        """
        level = self._levels.get(priority)
        if level is None:
            return []
        spans = level.after(*unpack_lsn(lsn), limit)
        return [(pack_lsn(epoch, first), pack_lsn(epoch, last)) for epoch, first, last in spans]

    def head(self) -> tuple[int, int] | None:
        """Return the (priority, LSN) of the next message. The result is cached."""
        if self._head is None and self.count:
            priority = max(self._levels)
            self._head = priority, self._levels[priority].first()
        return self._head

    def oldest(self) -> int | None:
        """Return the smallest LSN of any priority. O(1) unless there are several priorities."""
        if (head := self.head()) is None:
            return None
        lower = [level.first() for priority, level in self._levels.items() if priority < head[0]]
        return min([head[1], *lower])

    def chunks(self, upto: int) -> Iterator[tuple[int, int, int]]:
        """Yield (chunk base LSN, priority, bits) for the messages up to an LSN, in order."""

        def level_chunks(priority: int, level: SequenceSet) -> Iterator[tuple[int, int, int]]:
            for epoch, number, bits in level.iter_chunks():
                base = pack_lsn(epoch, number << CHUNK_BITS)
                if base <= upto and (selected := bits & mask(0, upto - base)):
                    yield base, priority, selected

        return merge(*[level_chunks(priority, level) for priority, level in self._levels.items()])

    def begin_purge(self, purged: PurgedBacklog) -> None:
        """Stop offering these messages while their removal is being stored."""
        for priority, lsns in purged.levels:
            self._levels[priority] = self._levels[priority].difference(lsns)
            self._record_removal(priority, len(lsns))
        self.bytes -= purged.bytes
        self.purging += purged.messages
        self.purging_bytes += purged.bytes

    def finish_purge(self, purged: PurgedBacklog) -> None:
        """Forget purged messages whose removal has committed."""
        self.purging -= purged.messages
        self.purging_bytes -= purged.bytes

    def cancel_purge(self, purged: PurgedBacklog) -> None:
        """Return messages to the backlog because their removal was rejected."""
        self.finish_purge(purged)
        for priority, lsns in purged.levels:
            self._levels[priority].update(lsns)
            self.count += len(lsns)
        self.bytes += purged.bytes
        self._head = None


# Bodies of messages in backlogs


class WaitingBatch(Struct, eq=False, gc=False):
    """The in-memory bodies of backlog messages with consecutive LSNs and a shared meta.

    A batch never crosses a multiple of 1,024. A body is set to None when its message leaves the
    backlog. `remaining` counts the other bodies and is always at least 1.
    """

    first: int
    meta: MessageMeta
    bodies: list[bytes | None]
    remaining: int


class WaitingBatches:
    """The bodies of a partition's backlog messages, cached in memory as far as the budget allows.

    Lookups fall back to the storage index for the other messages. Batches never overlap, and
    `bytes` is their approximate memory use.
    """

    def __init__(self, index_view: IndexView | None = None) -> None:
        self._index_view = index_view
        self._blocks: dict[int, list[WaitingBatch]] = {}
        """Sorted batches, keyed by their first LSN >> 10."""
        self._awaiting_disk: deque[tuple[int, int]] = deque()
        """The (first, last) of runs, in LSN order, that exceed the memory budget but must stay
        until the local disk has them.
        """
        self.bytes = 0

    # Adding messages

    def register(
        self, first: int, meta: MessageMeta, bodies: Sequence[bytes], fits_in_memory: bool
    ) -> bool:
        """Register newly committed plain messages, and cache their bodies if they fit in memory.

        Return False if they cannot wait in the backlog, because there is neither memory for the
        bodies nor an index.
        """
        if fits_in_memory:
            self.add(first, meta, bodies)
            return True
        self._evict_written()
        if self._index_view is None:
            return False
        last = first + len(bodies) - 1
        if self.stored_entry(last) is None:
            # The followers committed the run before the local disk had it.
            self.add(first, meta, bodies)
            self._awaiting_disk.append((first, last))
        return True

    def _evict_written(self) -> None:
        """Evict over-budget runs that have reached the local disk, in amortized O(1) per message.

        Checking a run's last LSN suffices, because a run is one log entry and is indexed as a
        whole.
        """
        while self._awaiting_disk:
            first, last = self._awaiting_disk[0]
            if self.find(last) is not None:
                if self.stored_entry(last) is None:
                    return
                self.drop(SequenceSet([(*unpack_lsn(first), unpack_lsn(last)[1])]))
            self._awaiting_disk.popleft()

    def add(self, first: int, meta: MessageMeta, bodies: Sequence[bytes]) -> None:
        """Cache the bodies of waiting messages that are not cached yet.

        Finding the position takes O(1) if their LSNs follow all existing ones.
        """
        self.bytes += sum(map(len, bodies)) + SLOT_BYTES * len(bodies)
        offset = 0
        while offset < len(bodies):
            lsn = first + offset
            part: list[bytes | None] = list(
                bodies[offset : offset + CHUNK_SIZE - (lsn & CHUNK_OFFSET_MASK)]
            )
            batch = WaitingBatch(lsn, meta, part, len(part))
            self.bytes += _shared_bytes(meta)
            insort(self._blocks.setdefault(lsn >> CHUNK_BITS, []), batch, key=_first)
            offset += len(part)

    # Lookups

    def entry(self, lsn: int) -> IndexEntry | None:
        """Return information about a waiting message from the cache or the index."""
        batch = self.find(lsn)
        body = batch.bodies[lsn - batch.first] if batch is not None else None
        if batch is None or body is None:
            return self.stored_entry(lsn)
        meta = batch.meta
        return IndexEntry(meta.queue, meta.priority, len(body), meta.enqueued_ms)

    def stored_entry(self, lsn: int) -> IndexEntry | None:
        """Return the index entry of a message, or None if it is not on the local disk."""
        return self._index_view.index_entry(lsn) if self._index_view is not None else None

    def find(self, lsn: int) -> WaitingBatch | None:
        """Return the batch that holds a message's body, or None if the body is only on disk."""
        block = self._blocks.get(lsn >> CHUNK_BITS)
        if block is None:
            return None
        index = bisect_right(block, lsn, key=_first) - 1 if len(block) > 1 else 0
        if index < 0:
            return None
        batch = block[index]
        offset = lsn - batch.first
        if 0 <= offset < len(batch.bodies) and batch.bodies[offset] is not None:
            return batch
        return None

    def next_batch_start(self, lsn: int) -> int:
        """Return where the next batch after `lsn` starts, or else where the next chunk does."""
        block = self._blocks.get(lsn >> CHUNK_BITS, ())
        index = bisect_right(block, lsn, key=_first)
        return block[index].first if index < len(block) else (lsn | CHUNK_OFFSET_MASK) + 1

    def range_end(self, lsn: int) -> int:
        """Return the LSN just past the batch that holds `lsn`, or past its uncached range."""
        batch = self.find(lsn)
        return batch.first + len(batch.bodies) if batch is not None else self.next_batch_start(lsn)

    def batches_in_chunk(self, lsn: int) -> int:
        """Return the number of batches in the chunk of `lsn`."""
        return len(self._blocks.get(lsn >> CHUNK_BITS, ()))

    def body_bytes(self, base: int, bits: int) -> int:
        """Return the total body size of the messages in a chunk that `bits` selects."""
        # Expand the bitmap to one byte per LSN, lowest bit first, as `compress` expects.
        selectors = f"{bits:b}"[::-1].encode().replace(b"0", b"\0")
        index_view = self._index_view
        sizes = (
            index_view.sizes(base, len(selectors))
            if index_view is not None
            else [0] * len(selectors)
        )
        indexed_sizes = list(compress(sizes, selectors))
        if all(indexed_sizes):
            return sum(indexed_sizes)
        # The followers committed some of these before the local disk had them.
        entries = map(self.entry, compress(range(base, base + CHUNK_SIZE), selectors))
        return sum([index_entry.body_bytes for index_entry in entries if index_entry is not None])

    # Removing messages

    def take_batch(
        self, queue: str, priority: int, first: int, last: int, max_bytes: int = maxsize
    ) -> InFlightBatch:
        """Build an in-flight batch from messages that have just left the backlog.

        The batch starts at `first`. If that body is cached, the batch ends with the same
        `WaitingBatch`. Otherwise it takes as many uncached messages as fit into `max_bytes`, but at
        least one.
        """
        cached_batch = self.find(first)
        count = min(last + 1, self.range_end(first)) - first
        if cached_batch is not None:
            bodies, meta = self._take_run(cached_batch, first, count), cached_batch.meta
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
        index_view, index_entry = self._index_view, self.stored_entry(first)
        # A message that was just found unreadable is missing from the index. The read of its body
        # will report that.
        sizes = (
            index_view.sizes(first, count) if index_view is not None else array("I", [0]) * count
        )
        enqueued_ms = index_entry.enqueued_ms if index_entry is not None else _UNKNOWN_ENQUEUED_MS
        if sum(sizes) > max_bytes:
            count = max(1, bisect_right(list(accumulate(sizes)), max_bytes))
            sizes = sizes[:count]
        return InFlightBatch(first, count, queue, priority, enqueued_ms, sizes, sum(sizes))

    def take_entries(self, queue: str, priority: int, first: int, last: int) -> list[MessageEntry]:
        """Build an entry for each message in a span that has just left the backlog."""
        entries: list[MessageEntry] = []
        while (lsn := first + len(entries)) <= last:
            cached_batch = self.find(lsn)
            if cached_batch is None:
                # A message that was just found unreadable is missing from the index. The read of
                # its body will report that.
                index_entry = self.stored_entry(lsn) or IndexEntry(
                    queue, priority, 0, _UNKNOWN_ENQUEUED_MS
                )
                entries.append(
                    MessageEntry(
                        lsn,
                        queue,
                        None,
                        index_entry.body_bytes,
                        index_entry.enqueued_ms,
                        priority=priority,
                    )
                )
                continue
            meta, count = cached_batch.meta, min(last + 1, self.range_end(lsn)) - lsn
            pass_through = pass_through_of(meta)
            entries += [
                MessageEntry(
                    message_lsn,
                    queue,
                    body,
                    len(body),
                    meta.enqueued_ms,
                    meta.wall_ms,
                    pass_through,
                    None,
                    priority,
                )
                for message_lsn, body in enumerate(self._take_run(cached_batch, lsn, count), lsn)
            ]
        return entries

    def _take_run(self, batch: WaitingBatch, first: int, count: int) -> list[bytes]:
        """Remove consecutive bodies from a batch and return them."""
        low = first - batch.first
        bodies = [body for body in batch.bodies[low : low + count] if body is not None]
        if len(bodies) < count:
            raise AssertionError("a message was taken from the backlog twice")
        self.bytes -= sum(map(len, bodies)) + SLOT_BYTES * count
        if batch.remaining > count:
            batch.bodies[low : low + count] = [None] * count
            batch.remaining -= count
        else:
            self._remove(batch)
        return bodies

    def _remove(self, batch: WaitingBatch) -> None:
        self.bytes -= _shared_bytes(batch.meta)
        key = batch.first >> CHUNK_BITS
        block = self._blocks[key]
        if len(block) == 1:
            del self._blocks[key]
        else:
            del block[bisect_right(block, batch.first, key=_first) - 1]

    def drop(self, lsns: SequenceSet) -> None:
        """Discard the cached bodies of removed messages, ignoring LSNs that are not cached."""
        for epoch, number, bits in lsns.iter_chunks():
            base = pack_lsn(epoch, number << CHUNK_BITS)
            surviving: list[WaitingBatch] = []
            for batch in self._blocks.pop(base >> CHUNK_BITS, ()):
                bodies = batch.bodies
                removed_bits = bits >> (batch.first - base) & (1 << len(bodies)) - 1
                if removed_bits.bit_count() == len(bodies):
                    self.bytes -= sum(map(len, filter(None, bodies))) + SLOT_BYTES * batch.remaining
                    batch.remaining = 0
                elif removed_bits:
                    for offset, body in enumerate(bodies):
                        if body is not None and removed_bits >> offset & 1:
                            bodies[offset] = None
                            batch.remaining -= 1
                            self.bytes -= len(body) + SLOT_BYTES
                if batch.remaining:
                    surviving.append(batch)
                else:
                    self.bytes -= _shared_bytes(batch.meta)
            if surviving:
                self._blocks[base >> CHUNK_BITS] = surviving


def _shared_bytes(meta: MessageMeta) -> int:
    """Return the memory used by a batch itself and the meta that its messages share."""
    return WAITING_BATCH_BYTES + sum(map(len, filter(None, pass_through_values(meta))))
