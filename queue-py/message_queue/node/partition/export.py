"""Reading of a partition's queues, topics and messages for a backup, one page at a time.

An export changes nothing and depends on no state at the leader. Pages follow the order of the LSNs,
which every replica shares, so the next page can come from another leader.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from message_queue.core.backup_records import MessageRecord, QueueRecord, TopicRecord
from message_queue.core.delivery.copies import logged_message_decoder
from message_queue.core.delivery.message import (
    TOPIC_LOG_PREFIX,
    MessageMeta,
    State,
    decode_meta,
    expiry_ms,
)
from message_queue.core.ids import lsn_from_wire, lsn_to_wire, pack_lsn, unpack_lsn
from message_queue.core.operations import (
    MAX_BATCH,
    Export,
    ExportPage,
    NewMessage,
    Response,
    TopicPosition,
)
from message_queue.core.pass_through import (
    pass_through_of,
)
from message_queue.node.responses import definite_failure

if TYPE_CHECKING:
    from message_queue.node.partition.partition_leader import PartitionLeader

PAGE_BYTES: Final = 1 << 20
PAGE_TIME_S: Final = 0.25


class _Item(NamedTuple):
    """A message or a pending copy. A page can end after any item."""

    lsn: int
    record: MessageRecord | None
    """None if the message has expired."""
    source: TopicPosition | None = None
    """The position of a pending copy, or None for a message in a queue."""
    is_match: Callable[[], Awaitable[bool]] | None = None
    """For a pending copy, returns whether its queue receives it (see `Fanout.receives`)."""


async def export_page(leader: PartitionLeader, op: Export) -> Response | None:
    """Return the next page of a partition, or None if the leadership ended meanwhile."""
    upto = lsn_from_wire(op.upto) or leader.machine.committed_lsn
    starts_pass = not (op.upto or op.only_dead_letters)
    # Read the positions before any await, so that they cover exactly the copies up to `upto`.
    positions = leader.inbox.positions() if starts_pass else {}
    received = [TopicPosition.of(*names, *position) for names, position in positions.items()]
    lsns = _next_lsns(leader, lsn_from_wire(op.after), upto)
    puts = await leader.reader.read(lsns)
    if leader.ended:
        return None
    held = leader.store.states[leader.partition].held
    if any(lsn not in puts and held.has(*unpack_lsn(lsn)) for lsn in lsns):
        return definite_failure("Message unreadable here")
    records = list(map(msgspec.json.encode, _declarations(leader))) if starts_pass else []
    position, after_queue = lsn_from_wire(op.after), op.after_queue
    size = 0
    copies: dict[int, TopicPosition] = {}
    deadline_s = asyncio.get_running_loop().time() + PAGE_TIME_S
    for lsn, record, source, is_match in _page_items(leader, op, puts):
        position, after_queue = (lsn - 1, source.queue) if source else (lsn, "")
        if record is not None and (is_match is None or await is_match()):
            if source is not None:
                copies[len(records)] = source
            records.append(msgspec.json.encode(record))
            size += len(records[-1])
        # Headers and a topic's copies are known only after the read.
        if size > PAGE_BYTES or asyncio.get_running_loop().time() > deadline_s:
            break
    else:
        position, after_queue = lsns[-1] if lsns else upto, ""
    page = ExportPage(
        records, lsn_to_wire(position), lsn_to_wire(upto), after_queue, copies, received
    )
    return Response(200, msgspec.msgpack.encode(page))


def _page_items(
    leader: PartitionLeader, op: Export, puts: Mapping[int, tuple[bytes, bytes]]
) -> Iterator[_Item]:
    """Yield the items in `puts`, except for the copies that the previous page contained."""
    unfinished_lsn = lsn_from_wire(op.after) + 1
    for lsn, (raw_meta, body) in sorted(puts.items()):
        meta = decode_meta(raw_meta)
        if not isinstance(meta, MessageMeta) or (
            op.only_dead_letters and not _is_dead_letter(meta)
        ):
            continue
        if meta.queue.startswith(TOPIC_LOG_PREFIX):
            after_queue = op.after_queue if lsn == unfinished_lsn else ""
            yield from _pending_copies(leader, lsn, meta, body, after_queue)
        else:
            yield _Item(lsn, _message_record(leader, lsn, meta, body))


def _is_dead_letter(meta: MessageMeta) -> bool:
    return "source" in msgspec.json.decode(b"{%b}" % (meta.provenance or b""))


def _next_lsns(leader: PartitionLeader, after: int, upto: int) -> list[int]:
    """Return the held LSNs in a range, up to the limits of one page."""
    store, partition = leader.store, leader.partition
    index_view = store.index_view(partition)
    lsns: list[int] = []
    size = 0
    for epoch, first, last in store.states[partition].held.after(*unpack_lsn(after), MAX_BATCH):
        for lsn in range(pack_lsn(epoch, first), pack_lsn(epoch, last) + 1):
            if lsn > upto or size >= PAGE_BYTES:
                return lsns
            size += index_view.sizes(lsn, 1)[0]
            lsns.append(lsn)
    return lsns


def _declarations(leader: PartitionLeader) -> Iterator[QueueRecord | TopicRecord]:
    for queue in leader.machine.queues.table.by_name.values():
        if queue.configured:
            yield QueueRecord(queue.name, queue.settings)
    for topic in leader.fanout.topics.by_name.values():
        subscriptions = {queue: item.options for queue, item in topic.subscribers.items()}
        yield TopicRecord(topic.name, topic.attributes, subscriptions)


def _pending_copies(
    leader: PartitionLeader, lsn: int, meta: MessageMeta, body: bytes, after_queue: str
) -> Iterator[_Item]:
    """Yield an item for each subscriber that lacks an entry of a topic's log."""
    topic = leader.fanout.topics.by_name.get(meta.queue.removeprefix(TOPIC_LOG_PREFIX))
    if topic is None:
        return
    logged = logged_message_decoder.decode(body)
    for queue, subscriber in sorted(topic.subscribers.items()):
        if queue > after_queue and subscriber.lacks(lsn) and logged.is_for(queue):
            record = None
            if (copy := leader.fanout.copy_for(subscriber, topic, lsn, logged)) is not None:
                copy = msgspec.structs.replace(copy, wall_ms=meta.wall_ms)
                record = MessageRecord.of(queue, copy, leader.node.wall_ms(), pending=True)
            source = TopicPosition.of(queue, topic.name, leader.machine.lineage, lsn)
            yield _Item(lsn, record, source, partial(leader.fanout.receives, subscriber, logged))


def _message_record(
    leader: PartitionLeader, lsn: int, meta: MessageMeta, body: bytes
) -> MessageRecord | None:
    """Return the record of a message in a queue, or None if the message has expired."""
    now_ms, wall_ms = leader.node.cluster_ms(), leader.node.wall_ms()
    entry = leader.machine.queues.table.entries.get(lsn)
    is_delayed = entry is not None and entry.state is State.DELAYED  # Also after a nack.
    ready_ms = entry.due_ms if entry is not None and is_delayed else meta.ready_at_ms
    expires_ms = expiry_ms(meta.enqueued_ms, meta.expires_ms, ready_ms)
    if 0 < expires_ms <= now_ms:
        return None
    message = NewMessage(
        body,
        delay_ms=max(0, ready_ms - now_ms),
        priority=meta.priority,
        ttl_ms=max(0, expires_ms - now_ms),
        group_id=meta.group,
        wall_ms=meta.wall_ms,
        **pass_through_of(meta).as_keywords(),
    )
    return MessageRecord.of(meta.queue, message, wall_ms)
