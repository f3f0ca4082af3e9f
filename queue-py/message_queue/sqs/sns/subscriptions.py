"""The SNS actions that subscribe SQS queues to topics."""

from collections.abc import Mapping, Sequence
from typing import Any, Final
from uuid import NAMESPACE_URL, uuid5

import msgspec

from message_queue.core.operations import Configure, ShowTopic, Subscribe, Subscription, Unsubscribe
from message_queue.sqs.action_group import ActionGroup
from message_queue.sqs.attributes import queue_from_arn
from message_queue.sqs.errors import SqsError
from message_queue.sqs.messages import ACCOUNT, arn
from message_queue.sqs.paging import split_page
from message_queue.sqs.protections import warn_if_requested
from message_queue.sqs.sns.attributes import apply_to_subscription, from_subscription
from message_queue.sqs.sns.protocol import SnsRequest, invalid
from message_queue.sqs.sns.schemas import (
    ListParams,
    SetSubscriptionAttributes,
    SubscribeParams,
    SubscriptionParams,
    TopicParams,
)
from message_queue.sqs.sns.topics import PAGE_SIZE, execute, visible_topics

_DEFAULT_SUBSCRIPTION: Final = Subscription(envelope=True, must_exist=True)


class SubscriptionActions(ActionGroup):
    """Handlers for the actions that manage subscriptions."""

    async def subscribe(self, request: SnsRequest, params: SubscribeParams) -> None:
        """Handle `Subscribe`. It also succeeds if the subscription exists with equal attributes."""
        topic = request.topic_name(params.TopicArn)
        if params.Protocol.lower() != "sqs":
            reason = f"The protocol {params.Protocol[:64]} is not supported. Only sqs is."
            raise invalid("Protocol", reason)
        queue = request.require(_endpoint_queue(params.Endpoint))
        if queue.endswith(".fifo") and not topic.endswith(".fifo"):
            raise invalid(
                "Endpoint", "FIFO SQS Queues can not be subscribed to standard SNS topics"
            )
        subscription = apply_to_subscription(_DEFAULT_SUBSCRIPTION, params.Attributes)
        existing = (await self._load(topic, (queue,))).get(queue)
        if existing is None:
            if await self._cache.find(queue) is None:
                raise invalid("Endpoint", f"The queue {queue[:256]} does not exist.")
            await execute(self._service, Subscribe(topic, queue, subscription, create_topic=False))
            warn_if_requested(f"subscription of {queue} to {topic}", subscription.attributes)
        elif apply_to_subscription(existing, params.Attributes) != existing:
            raise invalid("Attributes", "Subscription already exists with different attributes")
        elif await self._cache.find(queue) is not None:
            # A message may have re-created the queue after a deletion, so make it permanent.
            await execute(self._service, Configure(queue, b"{}"))
        request.respond({"SubscriptionArn": _subscription_arn(request, topic, queue)})

    async def unsubscribe(self, request: SnsRequest, params: SubscriptionParams) -> None:
        """Handle `Unsubscribe`. It also succeeds if the subscription does not exist."""
        try:
            topic, queue, _ = await self._find(request, params.SubscriptionArn)
        except SqsError as error:
            if error.shape != "NotFound":
                raise
        else:
            await execute(self._service, Unsubscribe(topic, queue))
        request.respond({})

    async def list_all(self, request: SnsRequest, params: ListParams) -> None:
        """Handle `ListSubscriptions`."""
        topics = await visible_topics(self._service, request)
        request.respond(_build_page(request, topics, params.NextToken))

    async def list_by_topic(self, request: SnsRequest, params: TopicParams) -> None:
        """Handle `ListSubscriptionsByTopic`."""
        topic = await execute(self._service, ShowTopic(request.topic_name(params.TopicArn)))
        request.respond(_build_page(request, [topic], params.NextToken))

    async def get_attributes(self, request: SnsRequest, params: SubscriptionParams) -> None:
        """Handle `GetSubscriptionAttributes`."""
        topic, queue, subscription = await self._find(request, params.SubscriptionArn)
        attributes = _describe(request, topic, queue) | {
            "ConfirmationWasAuthenticated": "true",
            "PendingConfirmation": "false",
            **from_subscription(subscription),
        }
        request.respond({"Attributes": attributes})

    async def set_attribute(self, request: SnsRequest, params: SetSubscriptionAttributes) -> None:
        """Handle `SetSubscriptionAttributes`."""
        topic, queue, subscription = await self._find(request, params.SubscriptionArn)
        changes = {params.AttributeName: params.AttributeValue}
        changed = apply_to_subscription(subscription, changes)
        await execute(self._service, Subscribe(topic, queue, changed, create_topic=False))
        if params.AttributeName in changed.attributes:
            warn_if_requested(f"subscription of {queue} to {topic}", changes)
        request.respond({})

    async def _load(
        self, topic: str, queues: tuple[str, ...] | None = None
    ) -> dict[str, Subscription]:
        """Return a topic's subscriptions, or at least those of `queues`. Raise `SqsError`."""
        items = (await execute(self._service, ShowTopic(topic, queues=queues)))["subscriptions"]
        return {item["queue"]: msgspec.convert(item, Subscription) for item in items}

    async def _find(self, request: SnsRequest, text: str) -> tuple[str, str, Subscription]:
        """Return the topic, the queue and the options for a subscription's ARN."""
        topic_arn, _, subscription_id = text.rpartition(":")
        topic = request.topic_name(topic_arn, "SubscriptionArn")
        for queue, subscription in (await self._load(topic)).items():
            if _subscription_id(topic, queue) == subscription_id:
                return topic, request.require(queue), subscription
        raise SqsError("NotFound", "Subscription does not exist", 404)


def _endpoint_queue(endpoint: str) -> str:
    try:
        return queue_from_arn(endpoint)
    except SqsError:
        raise SqsError("InvalidParameter", "Invalid parameter: SQS endpoint ARN") from None


def _subscription_id(topic: str, queue: str) -> str:
    """Return the UUID in a subscription's ARN. It is derived from the names, and not stored."""
    return str(uuid5(NAMESPACE_URL, f"{topic}\x00{queue}"))


def _subscription_arn(request: SnsRequest, topic: str, queue: str) -> str:
    return f"{request.topic_arn(topic)}:{_subscription_id(topic, queue)}"


def _describe(request: SnsRequest, topic: str, queue: str) -> dict[str, str]:
    return {
        "SubscriptionArn": _subscription_arn(request, topic, queue),
        "Owner": ACCOUNT,
        "Protocol": "sqs",
        "Endpoint": arn(queue, request.region),
        "TopicArn": request.topic_arn(topic),
    }


def _build_page(request: SnsRequest, topics: Sequence[Mapping[str, Any]], token: str) -> object:
    """Return one page of the topics' subscriptions, without those that the caller may not see."""
    # Names contain no NUL character, so it can separate them in a key.
    keys = [
        f"{topic['topic']}\x00{subscription['queue']}"
        for topic in topics
        for subscription in topic["subscriptions"]
        if request.covers(subscription["queue"])
    ]
    page, next_token = split_page(keys, PAGE_SIZE, token)
    return {"Subscriptions": [_describe(request, *key.split("\x00")) for key in page], **next_token}
