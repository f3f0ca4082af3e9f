"""What was leased, with its bodies: from memory, or read back where they are only on disk."""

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
"""Messages of a queue that lies on disk whose bodies may be in memory before their turn."""
AHEAD_BYTES = 4 << 20
AT_ONCE = 1024
"""Messages of one fetch: some milliseconds of the loop's time."""
MAX_QUEUES = 1000
_CHUNK_LOW = 1023
StoredPuts = dict[int, tuple[bytes, bytes]]
"""LSN -> (meta, body)"""
Spawn = Callable[[Coroutine[Any, Any, None]], None]


class Reader:
    """Of one partition that this node leads. `report_damage`: stored records are unreadable."""

    def __init__(
        self, machine: PartitionMachine, store: Store, report_damage: Callable[[int, Spans], None]
    ) -> None:
        self.at_hand = True
        """What was asked for last had all its bodies in memory."""
        self.machine = machine
        self._store = store
        self._report_damage = report_damage

    def slices_now(self, taken: Sequence[Taken]) -> list[Slice] | None:
        """What was leased, ready to be rendered. None: some of it is on disk."""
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
        """The same, with what is on disk. None: one is unreadable here, now or for good (then the
        replication was told)."""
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
        """Of entries. None: as `slices`."""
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
        # Whose turn is next is read in the same breath: one read of many costs little more.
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
        """What is on disk of these LSNs. What turns out unreadable is reported."""
        lsns = [unpack_lsn(lsn) for lsn in wanted]
        store, partition = self._store, self.machine.partition
        try:
            found, damaged = await store.read(partition, lsns)
            if len(found) + len(damaged) < len(lsns):
                # Committed by the others before this node's own disk had it.
                await store.flushed()
                found, damaged = await store.read(partition, lsns)
        except OSError as e:
            log.error("cannot read the log: %s", e)
            return {}
        if damaged:
            self._report_damage(partition, tuple((e, s, s) for e, s in damaged))
        return {pack_lsn(epoch, seq): (meta, body) for epoch, seq, meta, body in found}


class ReadAhead:
    """Fetches the bodies of what waits behind the head of a backlog before their turn comes, some
    hundreds at a time: so consumers of a queue that lies on disk are served from memory.

    Where memory is short nothing is fetched: then each delivery reads its own.
    """

    def __init__(self, reader: Reader, memory: MessageMemory, spawn: Spawn) -> None:
        self._reader = reader
        self._memory = memory
        self._spawn = spawn
        self._upto: dict[tuple[str, int], int] = {}
        """(queue, priority) -> the LSN up to which everything was fetched, or is here anyway."""
        self._idle = asyncio.Event()
        """Nothing is being fetched."""
        self._idle.set()

    async def wait(self, queue: str) -> None:
        """Until what is next in this queue is in memory, as far as that is to be had."""
        self.soon(queue)
        await self._idle.wait()

    def soon(self, queue: str) -> None:
        """Somebody consumes this queue. Cheap where there is nothing to do."""
        queues = self._reader.machine.queues
        if not self._idle.is_set() or not self._memory.keep_bodies or queues.index_view is None:
            return
        head = queues.head(queue)
        if head is None:
            return
        priority, lsn, mean_bytes = head
        window = min(AHEAD, AHEAD_BYTES // max(1, mean_bytes))
        upto = max(self._upto.get((queue, priority), 0), lsn - 1)
        # LSNs for messages: acks lie between them, which makes the window a little narrower.
        if upto - lsn > window // 2 or window < 2:
            return
        wanted: list[int] = []
        size = 0
        for first, last in queues.behind(queue, priority, upto, min(AT_ONCE, window // 2)):
            if queues.waiting_batches.holding(first) is None:
                sizes = accumulate(queues.index_view.sizes(first, last - first + 1), initial=size)
                # As many as fit, whatever the others' mean is; the first one in any case.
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
    """Those that were stored together share a meta."""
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
    """Raises msgspec.MsgspecError."""
    meta = decode_meta(raw)
    if not isinstance(meta, MessageMeta):
        raise msgspec.ValidationError("a mark among messages")
    return meta


# --- for a peer that copies a partition -----------------------------------------------------------


LSNS_AT_ONCE = 64


async def read_page(store: Store, read: Read) -> tuple[tuple[Copy, ...], Spans]:
    """From the start of what is wanted as many puts as fit, in order, and those on the way that are
    unreadable. Raises OSError."""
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
