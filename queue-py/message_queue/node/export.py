"""Reading of a partition's queues, topics and messages for a backup, one page at a time.

An export changes nothing and keeps no state at the leader. Pages follow the order of the LSNs,
which every replica shares, so the next page can come from another leader.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, Protocol

import msgspec

from message_queue.core.backup_records import MessageRecord, QueueRecord, TopicRecord
from message_queue.core.delivery.copies import logged_message_decoder
from message_queue.core.delivery.message import TOPIC_LOG_PREFIX, MessageMeta, State, decode_meta
from message_queue.core.ids import lsn_from_wire, lsn_to_wire, pack_lsn, unpack_lsn
from message_queue.core.operations import (
    MAX_BATCH,
    Export,
    ExportPage,
    NewMessage,
    Response,
    definite_failure,
)
from message_queue.node.dead_letters import MovingLeader
from message_queue.node.fanout import Fanout
from message_queue.storage.store import Store

PAGE_BYTES: Final = 1 << 20
_json = msgspec.json.Encoder()


class Clocks(Protocol):
    """The part of `QueueNode` that an export uses."""

    def cluster_ms(self) -> int:
        """Return the current cluster time."""

    def wall_ms(self) -> int:
        """Return the wall-clock time."""


class ExportingLeader(MovingLeader, Protocol):
    """The part of `PartitionLeader` that an export uses."""

    store: Store
    fanout: Fanout

    @property
    def node(self) -> Clocks:
        """The node that the leader runs on."""


async def export_page(leader: ExportingLeader, op: Export) -> Response | None:
    """Return the next page of a partition, or None if the leadership ended meanwhile."""
    upto = lsn_from_wire(op.upto) or leader.machine.committed_lsn
    lsns = _next_lsns(leader, lsn_from_wire(op.after), upto)
    puts = await leader.reader.read(lsns)
    if leader.ended:
        return None
    held = leader.store.states[leader.partition].held
    if any(lsn not in puts and held.has(*unpack_lsn(lsn)) for lsn in lsns):
        return definite_failure("Message unreadable here")
    records = [] if op.upto else list(map(_json.encode, _declarations(leader)))
    position, after_queue = lsns[-1] if lsns else upto, ""
    size = 0
    for lsn, record in _page_records(leader, op, lsns, puts):
        records.append(_json.encode(record))
        size += len(records[-1])
        if size > PAGE_BYTES:  # Headers and a topic's copies are known only after the read.
            position, after_queue = (lsn - 1, record.queue) if record.pending else (lsn, "")
            break
    page = ExportPage(records, lsn_to_wire(position), lsn_to_wire(upto), after_queue)
    return Response(200, msgspec.msgpack.encode(page))


def _page_records(
    leader: ExportingLeader, op: Export, lsns: list[int], puts: Mapping[int, tuple[bytes, bytes]]
) -> Iterator[tuple[int, MessageRecord]]:
    """Yield each record with its LSN, except for the copies that the previous page contained."""
    unfinished_lsn = lsn_from_wire(op.after) + 1
    for lsn in lsns:
        if lsn in puts:  # The other messages were acked during the read.
            after_queue = op.after_queue if lsn == unfinished_lsn else ""
            for record in _message_records(leader, lsn, *puts[lsn], after_queue):
                yield lsn, record


def _next_lsns(leader: ExportingLeader, after: int, upto: int) -> list[int]:
    """Return the held LSNs in a range, up to the limits of one page."""
    store, partition = leader.store, leader.partition
    lsns: list[int] = []
    size = 0
    for epoch, first, last in store.states[partition].held.after(*unpack_lsn(after), MAX_BATCH):
        for seq in range(first, last + 1):
            if pack_lsn(epoch, seq) > upto or size >= PAGE_BYTES:
                return lsns
            location = store.location(partition, epoch, seq)
            size += location.body_bytes if location is not None else 0
            lsns.append(pack_lsn(epoch, seq))
    return lsns


def _declarations(leader: ExportingLeader) -> Iterator[QueueRecord | TopicRecord]:
    for queue in leader.machine.queues.by_name.values():
        if queue.configured:
            yield QueueRecord(queue.name, queue.settings)
    for topic in leader.fanout.topics.by_name.values():
        subscriptions = {queue: item.options for queue, item in topic.subscribers.items()}
        yield TopicRecord(topic.name, topic.attributes, subscriptions)


def _message_records(
    leader: ExportingLeader, lsn: int, raw_meta: bytes, body: bytes, after_queue: str
) -> Iterator[MessageRecord]:
    """Yield the record of a message, or one for each subscriber that lacks a topic's message."""
    meta = decode_meta(raw_meta)
    if not isinstance(meta, MessageMeta):
        return
    now_ms, wall_ms = leader.node.cluster_ms(), leader.node.wall_ms()
    if meta.queue.startswith(TOPIC_LOG_PREFIX):
        topic = leader.fanout.topics.by_name.get(meta.queue.removeprefix(TOPIC_LOG_PREFIX))
        if topic is None:
            return
        logged = logged_message_decoder.decode(body)
        for queue, subscriber in sorted(topic.subscribers.items()):
            if (
                queue > after_queue
                and subscriber.position < lsn
                and logged.is_for(queue)
                and (copy := leader.fanout.copy_for(subscriber, topic, lsn, logged))
            ):
                copy = msgspec.structs.replace(copy, wall_ms=meta.wall_ms)
                yield MessageRecord.of(queue, copy, wall_ms, pending=True)
        return
    if 0 < meta.expires_ms <= now_ms:
        return
    entry = leader.machine.queues.entries.get(lsn)
    is_delayed = entry is not None and entry.state is State.DELAYED  # Also after a nack.
    ready_ms = entry.due_ms if entry is not None and is_delayed else meta.ready_at_ms
    message = NewMessage(
        body,
        meta.headers,
        delay_ms=max(0, ready_ms - now_ms),
        priority=meta.priority,
        ttl_ms=max(0, meta.expires_ms - now_ms),
        group_id=meta.group,
        provenance=meta.provenance,
        wall_ms=meta.wall_ms,
    )
    yield MessageRecord.of(meta.queue, message, wall_ms)
