"""Loading of message bodies for deliveries and for peers, from memory or from the log on disk."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Coroutine, Sequence
from itertools import accumulate, groupby, islice
from typing import Any

import msgspec

from message_queue.api.rendering import Slice, slice_of
from message_queue.core.delivery.in_flight import InFlightBatch, Taken
from message_queue.core.delivery.machine import PartitionMachine
from message_queue.core.delivery.message import Entry, MessageMeta, complete, decode_meta
from message_queue.core.ids import pack_lsn, unpack_lsn
from message_queue.core.messages import Copy
from message_queue.core.replication import Read
from message_queue.core.sequence_sets import Spans
from message_queue.node.memory_budget import MessageMemory
from message_queue.storage.store import Store

log = logging.getLogger(__name__)

AHEAD = 8192
"""Maximum number of a queue's message bodies to load from disk before they are delivered."""
AHEAD_BYTES = 4 << 20
AT_ONCE = 1024
"""Maximum number of messages in one fetch.

A full fetch occupies the event loop for a few milliseconds.
"""
MAX_QUEUES = 1000
_CHUNK_LOW = 1023
StoredPuts = dict[int, tuple[bytes, bytes]]
"""A mapping from LSN to (encoded metadata, body)."""
Spawn = Callable[[Coroutine[Any, Any, None]], None]


class Reader:
    """Loader of message bodies for one partition that this node leads.

    `report_damage` is called with the records that turn out to be unreadable.
    """

    def __init__(
        self, machine: PartitionMachine, store: Store, report_damage: Callable[[int, Spans], None]
    ) -> None:
        self.at_hand = True
        """Whether the most recent lookup found all its bodies in memory."""
        self.machine = machine
        self._store = store
        self._report_damage = report_damage

    def slices_now(self, taken: Sequence[Taken]) -> list[Slice] | None:
        """Return leased messages as slices for rendering, or None if a body is only on disk."""
        slices: list[Slice] = []
        for its in taken:
            if type(its) is InFlightBatch:
                meta, bodies = its.meta, its.bodies
                if meta is None or bodies is None:
                    self.at_hand = False
                    return None
                slices.append(
                    Slice(
                        its.first,
                        its.queue,
                        its.epoch,
                        1,
                        1,
                        meta.wall_ms,
                        meta.headers,
                        meta.origin,
                        bodies,
                    )
                )
            elif its.body is None:
                self.at_hand = False
                return None
            else:
                slices.append(slice_of(its, its.body))
        self.at_hand = True
        return slices

    async def slices(self, taken: Sequence[Taken]) -> list[Slice] | None:
        """Return leased messages as slices for rendering, reading bodies from disk if necessary.

        Return None if a body cannot be read. If its record is corrupt, the damage has then been
        reported to the replication core.
        """
        slices = self.slices_now(taken)
        if slices is not None:
            return slices
        read = await self._read(taken)
        if read is None:
            return None
        slices = []
        for its in taken:
            if type(its) is Entry:
                body = its.body
                if body is None:
                    meta, body = read[its.lsn]
                    complete(its, meta)
                slices.append(slice_of(its, body))
            elif its.bodies is None:
                slices += _of_batch(its, read)
            else:
                slices += self.slices_now([its]) or []
        self.at_hand = False
        return slices

    async def bodies(self, entries: Sequence[Entry]) -> list[bytes] | None:
        """Return the bodies of `entries`, or None if one of them cannot be read."""
        slices = await self.slices(entries)
        return [its.bodies[0] for its in slices] if slices is not None else None

    async def _read(self, taken: Sequence[Taken]) -> StoredPuts | None:
        wanted: list[int] = []
        for its in taken:
            if type(its) is InFlightBatch:
                if its.bodies is None:
                    wanted += range(its.first, its.first + its.count)
            elif its.body is None:
                wanted.append(its.lsn)
        # Also read the messages that will be delivered next, because a larger read costs little
        # more than a small one.
        queues = self.machine.queues
        ahead = {entry.lsn: entry for entry in queues.ahead(taken[0].queue)}
        needed = set(wanted)
        read = await self.read(needed.union(ahead))
        for lsn in ahead.keys() & read.keys():
            meta, body = read[lsn]
            complete(ahead[lsn], meta)
            queues.attach(ahead[lsn], body)
        return read if needed.issubset(read) else None

    async def read(self, wanted: Collection[int]) -> StoredPuts:
        """Read the given LSNs from disk, and report any unreadable records as damaged."""
        lsns = [unpack_lsn(lsn) for lsn in wanted]
        store, partition = self._store, self.machine.partition
        try:
            found, damaged = await store.read(partition, lsns)
            if len(found) + len(damaged) < len(lsns):
                # The other replicas committed these records before they reached the local disk.
                await store.flushed()
                found, damaged = await store.read(partition, lsns)
        except OSError as e:
            log.error("cannot read the log: %s", e)
            return {}
        if damaged:
            self._report_damage(partition, tuple((e, s, s) for e, s in damaged))
        return {pack_lsn(epoch, seq): (meta, body) for epoch, seq, meta, body in found}


class ReadAhead:
    """Prefetcher that loads the bodies at the front of a backlog before consumers request them.

    It reads hundreds of bodies at a time, so that consumers of a queue on disk are served from
    memory. When memory is short, it fetches nothing, and each delivery reads its own bodies.
    """

    def __init__(self, reader: Reader, memory: MessageMemory, spawn: Spawn) -> None:
        self._reader = reader
        self._memory = memory
        self._spawn = spawn
        self._upto: dict[tuple[str, int], int] = {}
        """For each (queue, priority), the LSN up to which all bodies are in memory or being
        fetched.
        """
        self._idle = asyncio.Event()
        """Set while no fetch is running."""
        self._idle.set()

    async def wait(self, queue: str) -> None:
        """Start a fetch for `queue` if one is useful, and wait until no fetch is running."""
        self.soon(queue)
        await self._idle.wait()

    def soon(self, queue: str) -> None:
        """Start a background fetch if consumers are approaching the end of the prefetched bodies.

        This is cheap when there is nothing to fetch, so it can be called for every delivery.
        """
        queues = self._reader.machine.queues
        if not self._idle.is_set() or not self._memory.keep_bodies or queues.index_view is None:
            return
        head = queues.head(queue)
        if head is None:
            return
        priority, lsn, mean_bytes = head
        window = min(AHEAD, AHEAD_BYTES // max(1, mean_bytes))
        upto = max(self._upto.get((queue, priority), 0), lsn - 1)
        # The LSN distance approximates a message count. Acks also take LSNs, so the effective
        # window is slightly smaller.
        if upto - lsn > window // 2 or window < 2:
            return
        wanted: list[int] = []
        size = 0
        for first, last in queues.behind(queue, priority, upto, min(AT_ONCE, window // 2)):
            if queues.waiting_batches.holding(first) is None:
                sizes = accumulate(queues.index_view.sizes(first, last - first + 1), initial=size)
                # Apply the byte limit to the actual sizes, because they can be far above the mean.
                # The first message is always included.
                count = sum([before < AHEAD_BYTES for before in islice(sizes, last - first + 1)])
                wanted += range(first, first + count)
                size += sum(queues.index_view.sizes(first, count)) if count else 0
                if count < last - first + 1:
                    upto = first + count - 1
                    break
            upto = last
        if len(self._upto) >= MAX_QUEUES:
            self._upto.clear()
        self._upto[queue, priority] = upto
        if wanted:
            self._idle.clear()
            self._spawn(self._fetch(queue, wanted))

    async def _fetch(self, queue: str, wanted: list[int]) -> None:
        try:
            self._fill(queue, await self._reader.read(wanted))
        finally:
            self._idle.set()

    def _fill(self, queue: str, read: StoredPuts) -> None:
        """Hand the fetched bodies to the backlog, in runs of consecutive LSNs with equal metadata."""
        queues = self._reader.machine.queues
        first, raw, bodies = 0, b"", list[bytes]()
        for lsn in [*sorted(read), 0]:
            meta, body = read.get(lsn, (b"", b""))
            if not bodies or lsn != first + len(bodies) or meta != raw or not lsn & _CHUNK_LOW:
                if bodies:
                    queues.fill(queue, first, _meta(raw), bodies)
                first, raw, bodies = lsn, meta, []
            bodies.append(body)
        self._reader.at_hand = True


def _of_batch(batch: InFlightBatch, read: StoredPuts) -> list[Slice]:
    """Split a batch into slices, one for each run of messages that share their metadata."""
    slices: list[Slice] = []
    first = batch.first
    of_each = (read[lsn] for lsn in range(first, first + batch.count))
    for raw, group in groupby(of_each, lambda its: its[0]):
        bodies = [body for _, body in group]
        meta = _meta(raw)
        slices.append(
            Slice(
                first,
                batch.queue,
                batch.epoch,
                1,
                1,
                meta.wall_ms,
                meta.headers,
                meta.origin,
                bodies,
            )
        )
        first += len(bodies)
    return slices


def _meta(raw: bytes) -> MessageMeta:
    """Decode a message's metadata. Raise `msgspec.MsgspecError` if it is invalid."""
    meta = decode_meta(raw)
    if not isinstance(meta, MessageMeta):
        raise msgspec.ValidationError("expected message metadata, found a deduplication mark")
    return meta


# --- Reading for a peer that is copying a partition -----------------------------------------------


LSNS_AT_ONCE = 64


async def read_page(store: Store, read: Read) -> tuple[tuple[Copy, ...], Spans]:
    """Read the first page of the puts that a peer has requested.

    Returns:
        About `request.max_bytes` of puts in LSN order, and the spans of the unreadable records that
        were encountered among them.

    Raises:
        OSError: The log cannot be read.
    """
    found: list[Copy] = []
    unreadable: list[tuple[int, int, int]] = []
    size = 0
    for epoch, first, last in read.wanted:
        for start in range(first, last + 1, LSNS_AT_ONCE):
            lsns = [(epoch, seq) for seq in range(start, min(start + LSNS_AT_ONCE, last + 1))]
            bodies, damaged = await store.read(read.partition, lsns)
            found += [Copy(*body) for body in bodies]
            unreadable += [(e, s, s) for e, s in damaged]
            size += sum(len(meta) + len(body) for _, _, meta, body in bodies)
            if size >= read.max_bytes:
                break
        if size >= read.max_bytes:
            break
    found.sort(key=lambda copy: (copy.epoch, copy.seq))
    return tuple(found), tuple(sorted(unreadable))
