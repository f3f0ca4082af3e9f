"""Keeping the queues that subscriptions and SQS redrive policies refer to.

A queue that was created by its first message is forgotten when it is empty and its leader changes.
To a stored reference, that would look like a deletion. The leader that stores a reference therefore
first *keeps* the queue, by storing the queue's settings unchanged. It then marks the reference with
`KEPT_KEY`. If the queue of a marked reference does not exist, a client has deleted it. Tombstones
for deleted queues would serve the same purpose, but could never be removed.

Earlier releases stored references without the mark. A new leader keeps their queues and marks them.
A backup contains the marks, so a restore creates only the queues that may have been forgotten.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from message_queue.core.delivery.machine import SETTINGS_PREFIX
from message_queue.core.delivery.message import KEPT_KEY, Settings, strict_dead_letter_queue
from message_queue.core.delivery.topics import PartitionTopics, Subscriber
from message_queue.core.operations import Configure, Response, Subscribe, Subscription

if TYPE_CHECKING:
    from message_queue.node.node import QueueNode
    from message_queue.node.partition.partition_leader import PartitionLeader

RETRY_S: Final = 0.5


class QueueKeeper:
    """The keeper of the queues that one `PartitionLeader` refers to."""

    def __init__(self, leader: PartitionLeader, node: QueueNode, topics: PartitionTopics) -> None:
        self._leader = leader
        self._node = node
        self._topics = topics

    def plan(self, op: Subscribe | Configure) -> tuple[str | None, Subscribe | Configure]:
        """Return the queue to keep before an operation, if any, and the marked operation."""
        return self._plan_subscribe(op) if isinstance(op, Subscribe) else self._plan_configure(op)

    def _plan_subscribe(self, op: Subscribe) -> tuple[str | None, Subscribe]:
        if KEPT_KEY in op.subscription.attributes or self._topics.check_subscribe(op) is not None:
            return None, op
        existing = self._topics.subscriber(op.topic, op.queue)
        # SNS's SetSubscriptionAttributes must not bring a deleted queue back.
        is_kept = existing is not None and existing.is_kept and not op.create_topic
        return None if is_kept else op.queue, replace(op, subscription=_marked(op.subscription))

    def _plan_configure(self, op: Configure) -> tuple[str | None, Configure]:
        changes = msgspec.json.decode(op.changes, type=dict[str, Any])
        settings = self._leader.machine.changed_settings(op)
        if not changes or not isinstance(settings, Settings):
            return None, op
        target, sqs = strict_dead_letter_queue(op.queue, settings), changes.get("sqs") or {}
        if target is None or (
            settings.is_dead_letter_kept and ("dead_letter" not in changes or KEPT_KEY in sqs)
        ):
            return None, op
        changes["sqs"] = {**sqs, KEPT_KEY: target}
        return target, Configure(op.queue, msgspec.json.encode(changes))

    async def keep(self, queue: str) -> Response:
        """Create a queue if necessary, and make it last until a client deletes it."""
        return await self._node.execute(Configure(queue, b"{}"))

    def resume(self) -> None:
        """Start repairing the references that have no mark."""
        repairs: list[tuple[str, Callable[[], bool]]] = [
            (subscriber.queue, partial(self._mark_subscription, topic.name, subscriber))
            for topic in self._topics.by_name.values()
            for subscriber in topic.subscribers.values()
            if not subscriber.is_kept
        ]
        for name, queue in self._leader.machine.queues.table.by_name.items():
            target = strict_dead_letter_queue(name, queue.settings)
            if target is not None and not queue.settings.is_dead_letter_kept:
                repairs.append((target, partial(self._mark_policy, name, target)))
        if repairs:
            self._node.spawn(self._repair(repairs))

    async def _repair(self, repairs: list[tuple[str, Callable[[], bool]]]) -> None:
        """Keep each queue and then call its function, which returns False to be called again."""
        leader = self._leader
        for queue, mark in repairs:
            while not leader.ended and (await self.keep(queue)).status != 200:  # noqa: ASYNC110
                await asyncio.sleep(RETRY_S)
            while not leader.ended and not mark():  # noqa: ASYNC110 - no event signals a commit
                await asyncio.sleep(RETRY_S)
            if leader.ended:
                return
            leader.process_output()

    def _mark_subscription(self, topic: str, subscriber: Subscriber) -> bool:
        if self._topics.is_changing(topic, subscriber.queue):
            return False  # Storing the subscription now could undo a client's change.
        if self._topics.subscriber(topic, subscriber.queue) is subscriber:
            options = _marked(subscriber.options)
            self._topics.subscribe(0, Subscribe(topic, subscriber.queue, options, False))
        return True

    def _mark_policy(self, queue: str, target: str) -> bool:
        machine = self._leader.machine
        if machine.pending_change(SETTINGS_PREFIX + queue) is not None:
            return False
        if strict_dead_letter_queue(queue, machine.queues.table.settings(queue)) == target:
            machine.configure(0, Configure(queue, msgspec.json.encode({"sqs": {KEPT_KEY: target}})))
        return True


def _marked(subscription: Subscription) -> Subscription:
    return replace(subscription, attributes={**subscription.attributes, KEPT_KEY: "true"})
