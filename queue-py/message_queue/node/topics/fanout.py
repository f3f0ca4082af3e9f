"""Delivery of published messages from a topic's log to the subscribed queues.

`core/delivery/topics.py` describes the protocol. Each lagging subscriber has its own task and
position in the log, so a queue that is full or unreachable delays no other queue. A new leader
starts at the stored progress or at the beginning of the log, and each subscriber's first response
moves it to where its predecessor stopped.
"""

import asyncio
import logging
from bisect import bisect_right
from collections import deque
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from message_queue.core.delivery.copies import LoggedMessage, logged_message_decoder, publication_id
from message_queue.core.delivery.drops import Drop, DropReason
from message_queue.core.delivery.inbox import position_decoder
from message_queue.core.delivery.message import TOPIC_LOG_PREFIX
from message_queue.core.delivery.topics import (
    LogEntry,
    PartitionTopics,
    Subscriber,
    Topic,
)
from message_queue.core.ids import lsn_from_wire, lsn_to_wire, message_id
from message_queue.core.operations import (
    MAX_BATCH,
    NewMessage,
    Response,
    ResponseCallback,
    Transfer,
)
from message_queue.core.topic_filter import Candidate
from message_queue.node.partition.dead_letters import next_pause_s
from message_queue.node.topics.transfer_slots import TransferSlots
from message_queue.vendor.nodekit.observability.logs import RateLimitedLogger

if TYPE_CHECKING:
    from message_queue.node.node import QueueNode
    from message_queue.node.partition.partition_leader import PartitionLeader

log = logging.getLogger(__name__)

MAX_TRANSFER_BYTES: Final = 1 << 20
FIRST_RETRY_S: Final = 0.005
"""It is short because a full queue receives at most `max_length` messages after each pause."""
MAX_RETRY_S: Final = 1.0
"""A queue that has space again receives its pending messages within this time."""
DELIVERY_WAIT_S: Final = 0.2
"""How long the response to a stored publish waits for the subscribers to have the messages.

In a healthy cluster, a consume that follows a publish therefore finds the message.
"""
TRIM_INTERVAL_S: Final = 0.05


class _WaitingPublish(NamedTuple):
    position: int
    respond: partial[None]
    timer: asyncio.TimerHandle
    recipients: list[Subscriber]
    """The subscribers that may still lack one of its messages."""

    def is_delivered(self) -> bool:
        """Return whether each recipient has its copies or is stalled. Amortized O(1)."""
        recipients = self.recipients
        while recipients and (recipients[-1].is_stalled or not recipients[-1].lacks(self.position)):
            recipients.pop()
        return not recipients


class Fanout:
    """The transfers from all topics of one `PartitionLeader`."""

    def __init__(self, leader: PartitionLeader, node: QueueNode) -> None:
        self.topics = PartitionTopics(leader.machine)
        self._leader = leader
        self._node = node
        self._waiting: dict[str, deque[_WaitingPublish]] = {}
        """For each topic, the stored publishes that have no response yet, oldest first."""
        self._trimming: set[str] = set()
        self._slots = TransferSlots()
        self._rate_limiter = RateLimitedLogger()

    def confirm(
        self,
        topic: str,
        message_count: int,
        entries: list[LogEntry],
        done: ResponseCallback,
        stored: Response | None,
    ) -> None:
        """Respond to a publish, given the response to storing its entries in the log."""
        if stored is None or stored.status >= 400:
            done(stored)
            return
        body: dict[str, Any] = {"status": "published", "topic": topic, "messages": message_count}
        if any(entry.provisional_id for entry in entries):
            entry_ids = msgspec.json.decode(stored.body)["ids"]
            body["ids"] = {
                entry.provisional_id: publication_id(entry_id)
                for entry, entry_id in zip(entries, entry_ids, strict=True)
            }
        copies = {entry.position: len(entry.queues) for entry in entries}
        if stored.messages < len(copies):
            indexes = msgspec.json.decode(stored.body)["duplicates"]
            duplicates = [entries[index].position for index in indexes]
            for position in duplicates:
                del copies[position]
            body["duplicate"] = not copies
            if message_count > 1:
                body["duplicates"] = duplicates
        if message_count > 1:
            body["copies_per_message"] = [copies.get(index, 0) for index in range(message_count)]
        encoded = msgspec.json.encode({**body, "copies": sum(copies.values())})
        respond = partial(done, Response(stored.status, encoded))
        if not copies or self._leader.ended:
            respond()
            return
        self._leader.metrics.published += len(copies)
        position = self._leader.machine.committed_lsn
        timer = asyncio.get_running_loop().call_later(
            DELIVERY_WAIT_S, self._respond_upto, topic, position
        )
        queues = dict.fromkeys(chain.from_iterable(entry.queues for entry in entries))
        recipients = [item for queue in queues if (item := self.topics.subscriber(topic, queue))]
        publish = _WaitingPublish(position, respond, timer, recipients)
        self._waiting.setdefault(topic, deque()).append(publish)

    def _respond_upto(self, topic: str, position: int) -> None:
        """Respond to the publishes up to a position, and to the delivered ones that follow them."""
        waiting = self._waiting.get(topic)
        while waiting and (waiting[0].position <= position or waiting[0].is_delivered()):
            publish = waiting.popleft()
            publish.timer.cancel()
            publish.respond()
        if not self._waiting.get(topic):
            self._waiting.pop(topic, None)

    def end(self) -> None:
        """Respond to all stored publishes. The next leader delivers their messages."""
        for topic in list(self._waiting):
            self._respond_upto(topic, self._leader.machine.committed_lsn)

    def on_topic_changed(self, name: str) -> None:
        """Start sending a topic's new messages, and removing those that are no longer needed."""
        topic = self.topics.by_name.get(name) or Topic(name)
        for subscriber in topic.woken:
            self._node.spawn(self._send_all(topic, subscriber))
        topic.woken.clear()
        self._on_progress(topic)

    def _on_progress(self, topic: Topic) -> None:
        self._respond_upto(topic.name, 0)
        if topic.name not in self._trimming:
            self._trimming.add(topic.name)
            self._node.spawn(self._trim(topic.name))

    async def _send_all(self, topic: Topic, subscriber: Subscriber) -> None:
        """Transfer the log to one subscriber, until it has every message or unsubscribes."""
        pause_s = FIRST_RETRY_S
        while (status := await self._send_next(topic, subscriber)) is not None:
            was_stalled, subscriber.is_stalled = subscriber.is_stalled, status >= 400
            self._on_progress(topic)
            if not subscriber.is_stalled:
                pause_s = FIRST_RETRY_S
                continue
            if not was_stalled:
                self._report_stall(topic, subscriber, status)
            await asyncio.sleep(pause_s)
            pause_s = min(next_pause_s(pause_s, status), MAX_RETRY_S)
        topic.lagging.remove(subscriber)
        self._on_progress(topic)

    def _report_stall(self, topic: Topic, subscriber: Subscriber, status: int) -> None:
        message = (
            f"topic {topic.name}: cannot deliver to {subscriber.queue} (status {status}), "
            "will retry"
        )
        self._rate_limiter.log(log, message)

    async def _send_next(self, topic: Topic, subscriber: Subscriber) -> int | None:
        """Make one transfer and return its status, or return None if there is nothing to send."""
        if not self._has_work(subscriber):
            return None
        async with self._slots.for_queue(subscriber.queue):
            await asyncio.sleep(0)  # Skipping filtered messages must not block the event loop.
            lsns, size = self._next_entries(topic, subscriber)
            if not lsns:
                subscriber.advance(topic.end)
            async with self._slots.for_size(size):
                if not self._has_work(subscriber):
                    return None
                return await self._transfer(topic, subscriber, lsns)

    def _has_work(self, subscriber: Subscriber) -> bool:
        return bool(subscriber.spans) and not self._leader.ended

    def _next_entries(self, topic: Topic, subscriber: Subscriber) -> tuple[list[int], int]:
        """Return the LSNs for a subscriber's next transfer, and their total size."""
        table = self._leader.machine.queues.table
        limit = 1 if subscriber.is_stalled else MAX_BATCH  # One entry suffices to probe a queue.
        lsns: list[int] = []
        size = 0
        for start, end in subscriber.spans:
            count = min(limit - len(lsns), end + 1 - start)
            spans = table.backlog_spans_after(TOPIC_LOG_PREFIX + topic.name, 0, start - 1, count)
            for first, last in spans:
                for lsn in range(first, min(last, end) + 1):
                    entry = table.waiting_batches.entry(lsn)
                    entry_bytes = entry.body_bytes if entry is not None else 0
                    if lsns and size + entry_bytes > MAX_TRANSFER_BYTES:
                        return lsns, size
                    lsns.append(lsn)
                    size += entry_bytes
            if len(lsns) == limit:
                break
        return lsns, size

    async def _transfer(self, topic: Topic, subscriber: Subscriber, lsns: list[int]) -> int:
        """Send the subscriber its copies of some entries, advance it, and return the status."""
        leader = self._leader
        bodies = await leader.reader.backlog_bodies(lsns)
        if bodies is None or leader.ended:
            return 503
        copies: dict[int, NewMessage] = {}
        expired: list[int] = []
        position = lsns[-1]
        for lsn, body in zip(lsns, bodies, strict=True):
            logged = logged_message_decoder.decode(body)
            if not await self.receives(subscriber, logged):
                continue
            if (copy := self.copy_for(subscriber, topic, lsn, logged)) is None:
                expired.append(lsn)
            else:
                copies[lsn] = copy
        if topic.subscribers.get(subscriber.queue) is not subscriber:
            return 200  # `_has_work` ends the task.
        if copies:
            response = await self._node.execute(
                Transfer(
                    subscriber.queue,
                    topic.name,
                    leader.machine.lineage,
                    tuple(map(lsn_to_wire, copies)),
                    tuple(copies.values()),
                    subscriber.options.must_exist and subscriber.is_kept,
                )
            )
            # 404 means that the queue was deleted and must stay deleted, so its copies are dropped.
            if response.status not in (200, 201, 404):
                return response.status
            if response.status == 404:
                self._report_drop(DropReason.QUEUE_DELETED, topic, subscriber, len(copies))
            else:
                position = lsn_from_wire(position_decoder.decode(response.body))
        subscriber.advance(position)
        self._report_drop(
            DropReason.COPY_EXPIRED, topic, subscriber, bisect_right(expired, position)
        )
        return 200

    async def receives(self, subscriber: Subscriber, logged: LoggedMessage) -> bool:
        """Return whether a log entry is for a subscriber.

        This waits only if release 0.5.0 stored the entry without matching the subscriber's filter.
        """
        message_filter, scheduler = subscriber.filter, self._node.match_scheduler
        if message_filter is None or not logged.is_deferred_for(subscriber.queue):
            return logged.is_for(subscriber.queue)
        message = Candidate(logged.attributes or logged.message.headers, logged.message.body)
        match = subscriber.match(message_filter, message)
        while (is_match := scheduler.advance(match)) is None:
            await scheduler.next_slice()
        if subscriber.filter is not message_filter:
            return await self.receives(subscriber, logged)
        return is_match

    def copy_for(
        self, subscriber: Subscriber, topic: Topic, lsn: int, logged: LoggedMessage
    ) -> NewMessage | None:
        """Return a subscriber's copy of the log entry at `lsn`, or None if it has expired."""
        machine, options = self._leader.machine, subscriber.options
        entry_id = logged.provisional_id and message_id(machine.partition, machine.tags.tagged(lsn))
        now_ms = self._node.cluster_ms()
        return logged.copy_for(subscriber.queue, options, topic.name, entry_id, now_ms)

    def _report_drop(
        self, reason: DropReason, topic: Topic, subscriber: Subscriber, count: int
    ) -> None:
        if count:
            self._leader.machine.record_drop(Drop(reason, subscriber.queue, count, topic.name))
            self._leader.process_output()

    async def _trim(self, name: str) -> None:
        """Remove the entries that all subscribers have from a topic's log, a slice at a time."""
        leader = self._leader
        while True:
            await asyncio.sleep(TRIM_INTERVAL_S)
            if leader.ended:
                break
            topic = self.topics.by_name.get(name) or Topic(name)
            self.topics.store_progress(topic)
            upto = min(map(topic.position, topic.lagging), default=leader.machine.committed_lsn)
            is_unfinished = leader.machine.trim(TOPIC_LOG_PREFIX + name, upto)
            if leader.machine.batched:
                leader.process_output()
            if not is_unfinished:
                break
        self._trimming.discard(name)
