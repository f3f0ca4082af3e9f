"""Loading of message bodies for deliveries, from memory or from the log on disk.

A *put* is the log record that stores a message, and its log sequence number (LSN) identifies it. A
*slice* is a run of consecutive messages that differ only in their bodies. A queue's *backlog* holds
its waiting messages that have no group, delay or TTL.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Coroutine, Sequence
from itertools import accumulate, groupby, islice
from typing import Any

import msgspec

from message_queue.core.delivery.in_flight import InFlightBatch, Leased
from message_queue.core.delivery.machine import PartitionMachine
from message_queue.core.delivery.message import (
    MessageEntry,
    MessageMeta,
    complete_entry,
    decode_meta,
)
from message_queue.core.ids import pack_lsn, unpack_lsn
from message_queue.core.pass_through import (
    pass_through_of,
)
from message_queue.core.sequence_sets import CHUNK_OFFSET_MASK, Spans
from message_queue.node.partition.memory_budget import MemoryBudget
from message_queue.node.rendering import Slice, slice_of
from message_queue.storage.store import Store

log = logging.getLogger(__name__)

READ_AHEAD_MESSAGES = 8192
"""Maximum number of a queue's message bodies to load from disk before they are delivered.

Faster consumers wait for the read-ahead, so that deliveries need only one fast path.
"""
READ_AHEAD_BYTES = 4 << 20
FETCH_BATCH_SIZE = 1024
"""Maximum number of messages in one fetch, which blocks the event loop for a few milliseconds."""
MAX_TRACKED_QUEUES = 1000
type StoredPuts = dict[int, tuple[bytes, bytes]]
"""A mapping from LSN to (encoded metadata, body)."""
type Spawn = Callable[[Coroutine[Any, Any, None]], object]


class BodyReader:
    """Loader of message bodies for one partition that this node leads.

    `report_damage` is called with the records that turn out to be unreadable.
    """

    def __init__(
        self, machine: PartitionMachine, store: Store, report_damage: Callable[[int, Spans], None]
    ) -> None:
        self.bodies_in_memory = True
        """Whether the most recent lookup found all its bodies in memory."""
        self.machine = machine
        self._store = store
        self._report_damage = report_damage

    def slices_from_memory(self, leased: Sequence[Leased]) -> list[Slice] | None:
        """Return leased messages as slices for rendering, or None if a body is only on disk."""
        slices: list[Slice] = []
        for item in leased:
            if type(item) is InFlightBatch:
                meta, bodies = item.meta, item.bodies
                if meta is None or bodies is None:
                    self.bodies_in_memory = False
                    return None
                slices.append(_batch_slice(item, item.first, meta, bodies))
            elif item.body is None:
                self.bodies_in_memory = False
                return None
            else:
                slices.append(slice_of(item, item.body))
        self.bodies_in_memory = True
        return slices

    async def slices(self, leased: Sequence[Leased]) -> list[Slice] | None:
        """Return leased messages as slices for rendering, reading bodies from disk if necessary.

        Return None if a body cannot be read. If its record is corrupt, the damage has then been
        reported to the replication core.
        """
        slices = self.slices_from_memory(leased)
        if slices is not None:
            return slices
        puts = await self._read_missing_bodies(leased)
        if puts is None:
            return None
        slices = []
        for item in leased:
            if type(item) is MessageEntry:
                body = item.body
                if body is None:
                    meta, body = puts[item.lsn]
                    complete_entry(item, meta)
                slices.append(slice_of(item, body))
            elif item.bodies is None:
                slices += _batch_slices(item, puts)
            else:
                slices += self.slices_from_memory([item]) or []
        self.bodies_in_memory = False
        return slices

    async def bodies(self, entries: Sequence[MessageEntry]) -> list[bytes] | None:
        """Return the bodies of `entries`, or None if one of them cannot be read."""
        slices = await self.slices(entries)
        return [item.bodies[0] for item in slices] if slices is not None else None

    async def backlog_bodies(self, lsns: Sequence[int]) -> list[bytes] | None:
        """Return the bodies of messages that stay in the backlog, or None if one is unreadable."""
        cache = self.machine.queues.table.waiting_batches
        bodies: dict[int, bytes] = {}
        for lsn in lsns:
            batch = cache.find(lsn)
            if batch is not None and (body := batch.bodies[lsn - batch.first]) is not None:
                bodies[lsn] = body
        if len(bodies) < len(lsns):
            puts = await self.read([lsn for lsn in lsns if lsn not in bodies])
            bodies |= {lsn: body for lsn, (_, body) in puts.items()}
        return [bodies[lsn] for lsn in lsns] if len(bodies) == len(lsns) else None

    async def _read_missing_bodies(self, leased: Sequence[Leased]) -> StoredPuts | None:
        """Read the bodies that are not in memory. Return None if one of them cannot be read."""
        lsns: list[int] = []
        for item in leased:
            if type(item) is InFlightBatch:
                if item.bodies is None:
                    lsns += range(item.first, item.first + item.count)
            elif item.body is None:
                lsns.append(item.lsn)
        # Also read the messages that will be delivered next, because a larger read costs little
        # more than a small one.
        table = self.machine.queues.table
        upcoming = {entry.lsn: entry for entry in table.entries_to_read_ahead(leased[0].queue)}
        needed_lsns = set(lsns)
        puts = await self.read(needed_lsns.union(upcoming))
        for lsn in upcoming.keys() & puts.keys():
            meta, body = puts[lsn]
            complete_entry(upcoming[lsn], meta)
            table.attach_body(upcoming[lsn], body)
        return puts if needed_lsns.issubset(puts) else None

    async def read(self, packed_lsns: Collection[int]) -> StoredPuts:
        """Read the given LSNs from disk, and report any unreadable records as damaged."""
        lsns = [unpack_lsn(lsn) for lsn in packed_lsns]
        store, partition = self._store, self.machine.partition
        try:
            records, damaged = await store.read(partition, lsns)
            if len(records) + len(damaged) < len(lsns):
                # The other replicas committed these records before they reached the local disk, so
                # wait for the pending writes and read again.
                await store.flush()
                records, damaged = await store.read(partition, lsns)
        except OSError as error:
            log.error("cannot read the log: %s", error)
            return {}
        if damaged:
            self._report_damage(partition, tuple((epoch, seq, seq) for epoch, seq in damaged))
        return {pack_lsn(epoch, seq): (meta, body) for epoch, seq, meta, body in records}


class ReadAhead:
    """Prefetcher that loads the bodies at the front of a backlog before consumers request them.

    It reads hundreds of bodies at a time, so that consumers of a queue on disk are served from
    memory. When memory is short, it fetches nothing, and each delivery reads its own bodies.
    """

    def __init__(self, reader: BodyReader, memory: MemoryBudget, spawn: Spawn) -> None:
        self._reader = reader
        self._memory = memory
        self._spawn = spawn
        self._fetched_upto: dict[tuple[str, int], int] = {}
        """For each (queue, priority), the last LSN whose body is in memory or being fetched."""
        self._idle = asyncio.Event()
        """Set while no fetch is running."""
        self._idle.set()

    async def wait(self, queue: str) -> None:
        """Start a fetch for `queue` if one is useful, and wait until no fetch is running."""
        self.schedule(queue)
        await self._idle.wait()

    def schedule(self, queue: str) -> None:
        """Start a background fetch if consumers are approaching the end of the prefetched bodies.

        This is cheap when there is nothing to fetch, so it can be called for every delivery.
        """
        table = self._reader.machine.queues.table
        if not self._idle.is_set() or not self._memory.keep_bodies or table.index_view is None:
            return
        head = table.backlog_head(queue)
        if head is None:
            return
        priority, lsn, mean_bytes = head
        window = min(READ_AHEAD_MESSAGES, READ_AHEAD_BYTES // max(1, mean_bytes))
        last_fetched_lsn = max(self._fetched_upto.get((queue, priority), 0), lsn - 1)
        # The LSN distance approximates a message count. Acks also take LSNs, so the effective
        # window is slightly smaller.
        if last_fetched_lsn - lsn > window // 2 or window < 2:
            return
        lsns: list[int] = []
        size = 0
        for first, last in table.backlog_spans_after(
            queue, priority, last_fetched_lsn, min(FETCH_BATCH_SIZE, window // 2)
        ):
            if table.waiting_batches.find(first) is None:
                sizes = accumulate(table.index_view.sizes(first, last - first + 1), initial=size)
                # Apply the byte limit to the actual sizes, because they can be far above the mean.
                # The first message is always included.
                count = sum(
                    [
                        preceding_bytes < READ_AHEAD_BYTES
                        for preceding_bytes in islice(sizes, last - first + 1)
                    ]
                )
                lsns += range(first, first + count)
                size += sum(table.index_view.sizes(first, count)) if count else 0
                if count < last - first + 1:
                    last_fetched_lsn = first + count - 1
                    break
            last_fetched_lsn = last
        if len(self._fetched_upto) >= MAX_TRACKED_QUEUES:
            self._fetched_upto.clear()
        self._fetched_upto[queue, priority] = last_fetched_lsn
        if lsns:
            self._idle.clear()
            self._spawn(self._fetch(queue, lsns))

    async def _fetch(self, queue: str, lsns: list[int]) -> None:
        try:
            self._cache_fetched(queue, await self._reader.read(lsns))
        finally:
            self._idle.set()

    def _cache_fetched(self, queue: str, puts: StoredPuts) -> None:
        """Store fetched bodies in the backlog, in consecutive runs with equal metadata."""
        table = self._reader.machine.queues.table
        first, raw_meta, bodies = 0, b"", list[bytes]()
        for lsn in [*sorted(puts), 0]:  # The final 0 is a sentinel that ends the last run.
            meta, body = puts.get(lsn, (b"", b""))
            if (
                not bodies
                or lsn != first + len(bodies)
                or meta != raw_meta
                or not lsn & CHUNK_OFFSET_MASK  # A run must not cross a chunk of the index.
            ):
                if bodies:
                    table.cache_bodies(queue, first, _decode_message_meta(raw_meta), bodies)
                first, raw_meta, bodies = lsn, meta, []
            bodies.append(body)
        self._reader.bodies_in_memory = True


def _batch_slice(
    batch: InFlightBatch, first: int, meta: MessageMeta, bodies: Sequence[bytes]
) -> Slice:
    # Both attempt counts are 1, because a batch is a first delivery.
    return Slice(first, batch.queue, batch.epoch, 1, 1, meta.wall_ms, pass_through_of(meta), bodies)


def _batch_slices(batch: InFlightBatch, puts: StoredPuts) -> list[Slice]:
    """Split a batch into slices, one for each run of messages that share their metadata."""
    slices: list[Slice] = []
    first = batch.first
    batch_puts = (puts[lsn] for lsn in range(first, first + batch.count))
    for raw_meta, group in groupby(batch_puts, lambda item: item[0]):
        bodies = [body for _, body in group]
        slices.append(_batch_slice(batch, first, _decode_message_meta(raw_meta), bodies))
        first += len(bodies)
    return slices


def _decode_message_meta(raw: bytes) -> MessageMeta:
    """Decode a message's metadata. Raise `msgspec.MsgspecError` if it is invalid."""
    meta = decode_meta(raw)
    if not isinstance(meta, MessageMeta):
        raise msgspec.ValidationError("expected message metadata, found a deduplication mark")
    return meta
