"""What consumers have: batches in flight, what a successor is told of them, and when leases end.

Messages that a consumer takes a hundred at a time are mostly acked a hundred at a time. So what was
delivered together and follows each other is one `InFlightBatch`: one object, one timer, one line in
what a successor is told; leasing, settling and forgetting it cost about the same for a hundred
messages as for one. Whoever names a single one of them for anything but an ack (nack, extend,
release) has it taken out, as an `Entry`; an ack of some of them cuts the batch in pieces; a lease
that ends takes it apart. Messages with a group, a delay or a lifetime never are in one.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from heapq import heapify, heappop, heappush
from itertools import accumulate, islice
from operator import attrgetter
from typing import Annotated, Final, final

import msgspec
from msgspec import Meta, Struct

from message_queue.core.delivery.message import (
    LEASED,
    SETTLING,
    Entry,
    MessageMeta,
    Receipt,
    State,
    entry_of,
)

MAX_LEASES = 20_000
"""What is beyond is redelivered early after a failover; it would cost more to tell than to do."""
IN_FLIGHT_BYTES: Final = 500
"""About what a batch takes in memory besides its messages' bodies (measured)."""
_BLOCK_BITS: Final = 10
_first = attrgetter("first")


@final
class InFlightBatch(Struct, eq=False, gc=False):
    """Messages with consecutive LSNs, delivered once (attempt 1), together; never across a multiple
    of 1,024. LEASED, or all SETTLING. Times are cluster time."""

    first: int
    count: int
    queue: str
    priority: int
    enqueued_ms: int
    """Of the first one."""
    sizes: array[int]
    """Bytes of each body."""
    body_bytes: int
    """Of all of them."""
    epoch: int = 0
    leased_ms: int = 0
    due_ms: int = 0
    meta: MessageMeta | None = None
    """Of all of them; None: their bodies (and what a meta says) are only on disk."""
    bodies: list[bytes] | None = None
    settling: bool = False
    prefetched: bool = False

    @property
    def last(self) -> int:
        """The last one's LSN."""
        return self.first + self.count - 1

    @property
    def state(self) -> State:
        """Of all of them."""
        return SETTLING if self.settling else LEASED

    def part(self, first: int, last: int) -> InFlightBatch:
        """Some of them, as a batch of their own."""
        low, high = first - self.first, last - self.first + 1
        sizes = self.sizes[low:high]
        bodies = self.bodies[low:high] if self.bodies is not None else None
        return msgspec.structs.replace(
            self, first=first, count=high - low, sizes=sizes, body_bytes=sum(sizes), bodies=bodies
        )


Taken = Entry | InFlightBatch
"""What a consumer is given."""
Spanned = Sequence[tuple[int, int, Receipt]]
"""(first, last, receipt) of what was leased together."""


class Grant(Struct, frozen=True):
    """Messages leased to a waiter, which has left the line."""

    token: int
    entries: list[Taken]


def receipts_of(taken: Sequence[Taken]) -> Spanned:
    """What a consumer was given, and with which receipts."""
    spans = []
    for its in taken:
        if type(its) is Entry:
            spans.append((its.lsn, its.lsn, Receipt(its.epoch, its.attempt)))
        else:
            spans.append((its.first, its.last, Receipt(its.epoch, 1)))
    return spans


def singles(batch: InFlightBatch) -> list[Entry]:
    """A batch's messages, each with an entry, in the state they are in."""
    found: list[Entry] = []
    for offset, size in enumerate(batch.sizes):
        lsn = batch.first + offset
        body = batch.bodies[offset] if batch.bodies is not None else None
        if batch.meta is not None:
            entry = entry_of(lsn, batch.meta, body, size)
        else:
            entry = Entry(lsn, batch.queue, body, size, batch.enqueued_ms, priority=batch.priority)
        entry.state = batch.state
        entry.attempt, entry.epoch, entry.prefetched = 1, batch.epoch, batch.prefetched
        entry.leased_ms, entry.due_ms = batch.leased_ms, batch.due_ms
        found.append(entry)
    return found


def singly(taken: Iterable[Taken]) -> list[Entry]:
    """What was taken, message by message."""
    return [e for its in taken for e in (singles(its) if type(its) is InFlightBatch else (its,))]


class InFlight:
    """The batches of one partition. Invariants: no two overlap; `messages` is how many all of them
    hold, `bodies` how many of these have their body here."""

    __slots__ = ("_blocks", "bodies", "count", "messages")

    def __init__(self) -> None:
        self._blocks: dict[int, list[InFlightBatch]] = {}
        """By first LSN >> 10, in order."""
        self.count = 0
        self.messages = 0
        self.bodies = 0

    def add(self, batch: InFlightBatch) -> None:
        """None of its LSNs is here. O(1) for LSNs later than all."""
        self.count += 1
        self.messages += batch.count
        if batch.bodies is not None:
            self.bodies += batch.count
        block = self._blocks.get(batch.first >> _BLOCK_BITS)
        if block is None:
            self._blocks[batch.first >> _BLOCK_BITS] = [batch]
        else:
            block.insert(bisect_right(block, batch.first, key=_first), batch)

    def remove(self, batch: InFlightBatch) -> None:
        """One that is here."""
        self.count -= 1
        self.messages -= batch.count
        if batch.bodies is not None:
            self.bodies -= batch.count
        block = self._blocks[batch.first >> _BLOCK_BITS]
        if len(block) == 1:
            del self._blocks[batch.first >> _BLOCK_BITS]
        else:
            del block[bisect_right(block, batch.first, key=_first) - 1]

    def cut(self, batch: InFlightBatch, first: int, last: int) -> list[InFlightBatch]:
        """first..last of a batch become one of their own, which comes first, and so does what is
        before and after them."""
        self.remove(batch)
        pieces = [batch.part(first, last)]
        if first > batch.first:
            pieces.append(batch.part(batch.first, first - 1))
        if last < batch.last:
            pieces.append(batch.part(last + 1, batch.last))
        for piece in pieces:
            self.add(piece)
        return pieces

    def holding(self, lsn: int) -> InFlightBatch | None:
        """The batch that a message is in; None: in none."""
        block = self._blocks.get(lsn >> _BLOCK_BITS)
        if block is None:
            return None
        at = bisect_right(block, lsn, key=_first) - 1
        if at < 0:
            return None
        batch = block[at]
        return batch if lsn < batch.first + batch.count else None

    def __contains__(self, lsn: object) -> bool:
        return isinstance(lsn, int) and self.holding(lsn) is not None

    def __iter__(self) -> Iterator[InFlightBatch]:
        for block in self._blocks.values():
            yield from block


# --- what a successor is told ---------------------------------------------------------------------


class Lease(Struct, frozen=True, array_like=True):
    """The last delivery of a message that is still held, or of several that were delivered together
    and follow each other. Times are cluster time.

    Soft state, passed to the replicas so that a failover redelivers little: never stored, may be
    lost or late. A successor that knows a lease honours it to its end, and counts the attempts that
    it knows of; one that does not delivers the message again, as new."""

    lsn: int
    epoch: int
    attempt: int
    due_ms: int
    """When the lease ends; 0: it ended."""
    leased_ms: int
    unseen: int = 0
    count: Annotated[int, Meta(ge=1, le=1024)] = 1
    prefetched: bool = False


_decoder = msgspec.msgpack.Decoder(list[Lease])
_encoder = msgspec.msgpack.Encoder()


def encode_leases(delivered: Iterable[Entry], batches: Iterable[InFlightBatch]) -> bytes:
    """What `decode_leases` reads."""
    told: list[tuple[int, ...]] = []
    messages = 0
    # As a `Lease` lies on the wire; there are many, and often.
    for batch in batches:
        messages += batch.count
        if messages > MAX_LEASES:
            break
        due_ms = 0 if batch.settling else batch.due_ms
        told.append(
            (batch.first, batch.epoch, 1, due_ms, batch.leased_ms, 0, batch.count, batch.prefetched)
        )
    for e in islice(delivered, max(0, MAX_LEASES - messages)):
        due_ms = e.due_ms if e.state is LEASED else 0
        told.append((e.lsn, e.epoch, e.attempt, due_ms, e.leased_ms, e.unseen, 1, e.prefetched))
    return _encoder.encode(told)


def decode_leases(raw: bytes) -> list[Lease]:
    """The leases, of so many messages at most as a node tells of; none if the bytes are none of
    ours (then messages are redelivered early)."""
    if not raw:
        return []
    try:
        leases = _decoder.decode(raw)
    except msgspec.MsgspecError:
        return []
    messages = accumulate([lease.count for lease in leases])
    return [lease for lease, upto in zip(leases, messages, strict=True) if upto <= MAX_LEASES]


# --- time -----------------------------------------------------------------------------------------


class Timers:
    """(due_ms, LSN), a heap, lazily invalid: whoever is told looks whether it still means
    anything."""

    __slots__ = ("_heap", "_peak")

    def __init__(self) -> None:
        self._heap: list[tuple[int, int]] = []
        self._peak = 0
        """The most things that were held since the last `replace`."""

    def add(self, due_ms: int, lsn: int) -> None:
        """Something may be due then. O(log n)."""
        heappush(self._heap, (due_ms, lsn))

    def next_ms(self) -> int | None:
        """The first moment, None: never. O(1)."""
        return self._heap[0][0] if self._heap else None

    def pop(self, now_ms: int) -> int | None:
        """The LSN of a timer whose moment has come, None when there is none."""
        if self._heap and self._heap[0][0] <= now_ms:
            return heappop(self._heap)[1]
        return None

    def crowded(self, count: int) -> bool:
        """Whether most of them must be stale, if `count` things are held, with two moments each at
        most: time to `replace` them, which then is O(1) amortised. While many end, that waits
        until few are left and it is quick."""
        if count > self._peak:
            self._peak = count
        return len(self._heap) > 4 * (count if count <= 1024 else self._peak) + 1024

    def replace(self, moments: Iterable[tuple[int, int]]) -> None:
        """These are all that matter. O(moments)."""
        self._heap = list(moments)
        self._peak = 0
        heapify(self._heap)

    def all(self) -> list[tuple[int, int]]:
        """Every one, stale ones too."""
        return list(self._heap)
