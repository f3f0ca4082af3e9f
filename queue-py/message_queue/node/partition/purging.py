"""The first step of purging or deleting a queue, which discards its pending copies.

Only the topics know their subscriptions, so the queue's leader lists the topics first. It then
advances the queue's position in each of them to the end of the topic's log. A cutoff by time could
drop a later publish, because the nodes' cluster times differ slightly.

A position outlives the deletion of its queue, because the topic offers the discarded copies again
until it has received and stored the position. After the subscription has ended too, the next purge
or deletion in the partition removes the position.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from message_queue.api.responses import render_optional
from message_queue.core.delivery.inbox import TopicInbox
from message_queue.core.ids import lsn_to_wire
from message_queue.core.operations import ListTopics, Purge, Response, ShowTopic
from message_queue.node.routing.listing import collect

if TYPE_CHECKING:
    from message_queue.node.node import QueueNode

type Commit = Callable[[Callable[[int], Response | None]], Awaitable[Response | None]]
"""A function that starts a change with a new token, and waits for its response."""


class Purger:
    """The purges and deletions of one `PartitionLeader`."""

    def __init__(self, node: QueueNode, inbox: TopicInbox, commit: Commit) -> None:
        self._node = node
        self._inbox = inbox
        self._commit = commit

    async def run(self, op: Purge, purge: Callable[[int], Response | None]) -> Response | None:
        """Discard a queue's pending copies, and then commit `purge` for the queue itself."""
        orphans = self._inbox.orphans(op.queue if op.delete else None)
        queues = tuple(sorted({op.queue, *(queue for queue, _ in orphans)}))
        listing, is_complete = await collect(
            self._node, partial(ListTopics, queues=queues), "topic"
        )
        pending = {
            (item["queue"], topic): item["pending"]
            for topic, description in listing.items()
            for item in description["subscriptions"]
        }
        topics = {topic for topic in listing if pending.get((op.queue, topic))}
        if not is_complete:
            # An unavailable partition fails only the purges of queues that are known to use it.
            topics |= self._inbox.topics_of(op.queue) - listing.keys()
        skips = [self._skip_pending(op.queue, topic) for topic in sorted(topics)]
        for response in await asyncio.gather(*skips):
            if response is None or response.status not in (200, 404):
                return response

        def finish(token: int) -> Response | None:
            for (queue, topic), position in orphans.items():
                if is_complete and (queue, topic) not in pending:
                    self._inbox.forget(queue, topic, position)
            return purge(token)

        return await self._commit(finish)

    async def _skip_pending(self, queue: str, topic: str) -> Response | None:
        lineage, lsn = self._inbox.position(queue, topic) or (0, 0)
        show = ShowTopic(topic, with_end=True, after=(lineage, lsn_to_wire(lsn)), queues=(queue,))
        response = await self._node.execute(show)
        if response.status != 200:
            return response
        description = msgspec.json.decode(response.body)
        pending = {item["queue"]: item["pending"] for item in description["subscriptions"]}
        end = tuple(description["end"])
        return await self._commit(
            lambda token: render_optional(
                self._inbox.skip(token, queue, topic, end, pending.get(queue, 0))
            )
        )
