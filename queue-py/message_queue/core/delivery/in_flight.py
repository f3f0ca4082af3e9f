"""Leased messages: in-flight batches and lease timers.

A consumer that takes a hundred messages at a time usually acks them together too. Consecutive
messages that are delivered together therefore form one `InFlightBatch`, with one object, one timer
and one lease record. Leasing and acking it costs about as much as for a single message.

An ack of part of a batch splits the batch. A nack, extension or release converts the affected
message into a `MessageEntry`, and an expired lease converts all of them. Redelivery is thus
implemented only once, for entries. Messages with a group, a delay or a TTL are never in a batch.
"""

from array import array
from bisect import bisect_right, insort
from collections.abc import Iterable, Iterator, Sequence
from heapq import heapify, heappop, heappush
from operator import attrgetter
from typing import Final, final

import msgspec
from msgspec import Struct

from message_queue.core.delivery.message import (
    LEASED,
    SETTLING,
    MessageEntry,
    MessageMeta,
    Receipt,
    State,
    build_entry,
)
from message_queue.core.operations import Ticket
from message_queue.core.sequence_sets import CHUNK_BITS

IN_FLIGHT_BYTES: Final = 500
"""The measured memory overhead of a batch, in addition to its bodies."""
_first = attrgetter("first")


@final
class InFlightBatch(Struct, eq=False, gc=False):
    """Messages that are in their first delivery and were leased together.

    The messages have consecutive log sequence numbers (LSNs), starting at `first`. A batch never
    crosses a multiple of 1,024. Its messages are either all LEASED or all SETTLING (being removed).
    Times are in cluster time.
    """

    first: int
    """The LSN of the first message."""
    count: int
    """The number of messages, which is at least 1."""
    queue: str
    priority: int
    enqueued_ms: int
    """When the first message was enqueued."""
    sizes: array[int]
    """The size of each body."""
    body_bytes: int
    """The total size of the bodies."""
    epoch: int = 0
    """The epoch of the delivery. With attempt 1, it forms the receipt of every message."""
    leased_ms: int = 0
    """When the lease began."""
    due_ms: int = 0
    """When the lease expires."""
    meta: MessageMeta | None = None
    """The stored fields that the messages share, or None if the messages are only on disk."""
    bodies: list[bytes] | None = None
    """The body of each message, or None if the bodies are only on disk."""
    settling: bool = False
    """Whether the messages are SETTLING instead of LEASED, so that none is delivered again."""
    prefetched: bool = False
    """Whether the consumer prefetched the messages (see `MessageEntry.prefetched`)."""
    ticket: Ticket | None = None
    """The label by which the delivery can be revoked, or None if it has none."""

    @property
    def last(self) -> int:
        """The LSN of the last message."""
        return self.first + self.count - 1

    @property
    def state(self) -> State:
        """The state of every message in the batch."""
        return SETTLING if self.settling else LEASED

    @property
    def requested_ms(self) -> int:
        """The length of the lease. A batch is never extended."""
        return self.due_ms - self.leased_ms

    def part(self, first: int, last: int) -> InFlightBatch:
        """Return a new batch with the messages from `first` to `last`."""
        low, high = first - self.first, last - self.first + 1
        sizes = self.sizes[low:high]
        bodies = self.bodies[low:high] if self.bodies is not None else None
        return msgspec.structs.replace(
            self, first=first, count=high - low, sizes=sizes, body_bytes=sum(sizes), bodies=bodies
        )


type Leased = MessageEntry | InFlightBatch
"""One message or a batch of messages that is leased to a consumer."""
type ReceiptSpans = Sequence[tuple[int, int, Receipt]]
"""The (first LSN, last LSN, receipt) of each part of a delivery."""


class Grant(Struct, frozen=True):
    """The messages leased to a waiting consumer. `token` identifies the long poll that they end."""

    token: int
    entries: list[Leased]


def receipts_of(leased: Sequence[Leased]) -> ReceiptSpans:
    """Return the LSN span and the receipt of each leased item."""
    spans = []
    for item in leased:
        if type(item) is MessageEntry:
            spans.append((item.lsn, item.lsn, Receipt(item.epoch, item.attempt)))
        else:
            spans.append((item.first, item.last, Receipt(item.epoch, 1)))
    return spans


def batch_entries(batch: InFlightBatch) -> list[MessageEntry]:
    """Build an entry for each message of a batch, in the batch's current state."""
    entries: list[MessageEntry] = []
    for offset, size in enumerate(batch.sizes):
        lsn = batch.first + offset
        body = batch.bodies[offset] if batch.bodies is not None else None
        if batch.meta is not None:
            entry = build_entry(lsn, batch.meta, body, size)
        else:
            entry = MessageEntry(
                lsn, batch.queue, body, size, batch.enqueued_ms, priority=batch.priority
            )
        entry.state = batch.state
        entry.attempt, entry.epoch, entry.prefetched = 1, batch.epoch, batch.prefetched
        entry.leased_ms, entry.due_ms = batch.leased_ms, batch.due_ms
        entry.ticket = batch.ticket
        entries.append(entry)
    return entries


class InFlightBatches(Struct, eq=False):
    """The in-flight batches of one partition, which never overlap.

    `count` is the number of batches and `messages` the number of messages in them. `bodies` is the
    number of those messages whose body is in memory.
    """

    _blocks: dict[int, list[InFlightBatch]] = {}
    """Sorted batches, keyed by their first LSN >> 10."""
    count: int = 0
    messages: int = 0
    bodies: int = 0

    def add(self, batch: InFlightBatch) -> None:
        """Add a batch that overlaps no existing one."""
        self.count += 1
        self.messages += batch.count
        if batch.bodies is not None:
            self.bodies += batch.count
        insort(self._blocks.setdefault(batch.first >> CHUNK_BITS, []), batch, key=_first)

    def remove(self, batch: InFlightBatch) -> None:
        """Remove a batch that was added before."""
        self.count -= 1
        self.messages -= batch.count
        if batch.bodies is not None:
            self.bodies -= batch.count
        block = self._blocks[batch.first >> CHUNK_BITS]
        if len(block) == 1:
            del self._blocks[batch.first >> CHUNK_BITS]
        else:
            del block[bisect_right(block, batch.first, key=_first) - 1]

    def split(self, batch: InFlightBatch, first: int, last: int) -> list[InFlightBatch]:
        """Split a batch into the span `first` to `last` and the parts before and after it.

        Return the new batches, starting with the requested span.
        """
        self.remove(batch)
        pieces = [batch.part(first, last)]
        if first > batch.first:
            pieces.append(batch.part(batch.first, first - 1))
        if last < batch.last:
            pieces.append(batch.part(last + 1, batch.last))
        for piece in pieces:
            self.add(piece)
        return pieces

    def find(self, lsn: int) -> InFlightBatch | None:
        """Return the batch that contains a message, or None."""
        block = self._blocks.get(lsn >> CHUNK_BITS)
        if block is None:
            return None
        index = bisect_right(block, lsn, key=_first) - 1
        if index < 0:
            return None
        batch = block[index]
        return batch if lsn < batch.first + batch.count else None

    def __iter__(self) -> Iterator[InFlightBatch]:
        for block in self._blocks.values():
            yield from block


# Timers


class Timers:
    """A heap of (due_ms, LSN) timers.

    Timers are never canceled. When one fires, the caller checks whether it still applies.
    """

    def __init__(self) -> None:
        self._heap: list[tuple[int, int]] = []
        self._peak = 0
        """The highest `count` passed to `needs_rebuild` since the last `replace`."""

    def add(self, due_ms: int, lsn: int) -> None:
        """Add a timer for a message. O(log n)."""
        heappush(self._heap, (due_ms, lsn))

    def next_ms(self) -> int | None:
        """Return when the earliest timer is due, or None if there are no timers. O(1)."""
        return self._heap[0][0] if self._heap else None

    def pop(self, now_ms: int) -> int | None:
        """Remove the earliest timer and return its LSN, or return None if none is due."""
        if self._heap and self._heap[0][0] <= now_ms:
            return heappop(self._heap)[1]
        return None

    def needs_rebuild(self, count: int) -> bool:
        """Return whether so many timers are stale that the caller should call `replace`.

        `count` is the number of entries and batches, each of which needs at most two timers. While
        a large count is falling, the rebuild is put off until few items are left and it is quick.
        """
        if count > self._peak:
            self._peak = count
        return len(self._heap) > 4 * (count if count <= 1024 else self._peak) + 1024

    def replace(self, timers: Iterable[tuple[int, int]]) -> None:
        """Replace all timers with the given ones. O(timers)."""
        self._heap = list(timers)
        self._peak = 0
        heapify(self._heap)
