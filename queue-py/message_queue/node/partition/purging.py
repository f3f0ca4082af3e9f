"""The pending copies of a queue, which a purge or a deletion discards first.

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
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from message_queue.core.delivery.inbox import TopicInbox
from message_queue.core.ids import lsn_to_wire
from message_queue.core.operations import ListTopics, Purge, Response, ShowTopic
from message_queue.node.responses import render_optional
from message_queue.node.routing.listing import collect

if TYPE_CHECKING:
    from message_queue.node.node import QueueNode

type Commit = Callable[[Callable[[int], Response | None]], Awaitable[Response | None]]
"""A function that starts a change with a new token, and waits for its response."""
COUNT_TIMEOUT_S: Final = 0.5
"""How long a queue's statistics wait for the topics, so that an outage only omits their count."""


class Purger:
    """The purges and deletions of one `PartitionLeader`."""

    def __init__(self, node: QueueNode, inbox: TopicInbox, commit: Commit) -> None:
        self._node = node
        self._inbox = inbox
        self._commit = commit

    async def count_pending(self, queue: str) -> int | None:
        """Return the number of copies that a purge would discard, or None if a topic is down.

        This queries only the topics that have offered the queue a copy, so it costs nothing for a
        queue without subscriptions. A topic repeats a rejected offer at least once a second.
        """
        shows = [self._show(queue, topic) for topic in sorted(self._inbox.topics_of(queue))]
        try:
            async with asyncio.timeout(COUNT_TIMEOUT_S):
                responses = await asyncio.gather(*map(self._node.execute, shows))
        except TimeoutError:
            return None
        if any(response.status not in (200, 404) for response in responses):
            return None
        return sum(_pending(queue, msgspec.json.decode(response.body)) for response in responses)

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
        discarded = 0
        for response in await asyncio.gather(*skips):
            if response is None or response.status not in (200, 404):
                return response
            discarded += response.messages

        def finish(token: int) -> Response | None:
            for (queue, topic), position in orphans.items():
                if is_complete and (queue, topic) not in pending:
                    self._inbox.forget(queue, topic, position)
            return purge(token)

        response = await self._commit(finish)
        if response is None or response.status != 200:
            return response
        result = msgspec.json.decode(response.body)
        result["messages"] += discarded
        return Response(200, msgspec.json.encode(result))

    def _show(self, queue: str, topic: str) -> ShowTopic:
        """Return the operation that counts a topic's copies after the queue's own position."""
        lineage, lsn = self._inbox.position(queue, topic) or (0, 0)
        return ShowTopic(topic, with_end=True, after=(lineage, lsn_to_wire(lsn)), queues=(queue,))

    async def _skip_pending(self, queue: str, topic: str) -> Response | None:
        """Discard a topic's pending copies. The response's `messages` is their number."""
        response = await self._node.execute(self._show(queue, topic))
        if response.status != 200:
            return response
        description = msgspec.json.decode(response.body)
        pending, end = _pending(queue, description), tuple(description["end"])
        skipped = await self._commit(
            lambda token: render_optional(self._inbox.skip(token, queue, topic, end, pending))
        )
        return skipped and replace(skipped, messages=pending)


def _pending(queue: str, description: dict[str, Any]) -> int:
    """Return a queue's pending copies in the response to a `ShowTopic`, which may be a 404."""
    subscriptions = description.get("subscriptions", ())
    return sum(item["pending"] for item in subscriptions if item["queue"] == queue)
