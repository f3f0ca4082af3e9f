"""The SNS actions that subscribe SQS queues to topics."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final
from uuid import NAMESPACE_URL, uuid5

import msgspec
from msgspec.structs import replace

from message_queue.api.service import Service
from message_queue.core.operations import Configure, ShowTopic, Subscribe, Subscription, Unsubscribe
from message_queue.core.topic_filter import parse_filter
from message_queue.sqs.attributes import MAX_VALUE_CHARS, queue_from_arn
from message_queue.sqs.errors import SqsError
from message_queue.sqs.messages import ACCOUNT, arn
from message_queue.sqs.paging import split_page
from message_queue.sqs.queue_cache import QueueCache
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


class SubscriptionActions:
    """Handlers for the actions that manage subscriptions."""

    def __init__(self, service: Service, cache: QueueCache) -> None:
        self._service = service
        self._cache = cache

    async def subscribe(self, request: SnsRequest, params: SubscribeParams) -> None:
        """Handle `Subscribe`. It also succeeds if the subscription exists with equal attributes."""
        topic = request.topic_name(params.TopicArn)
        if params.Protocol.lower() != "sqs":
            reason = f"The protocol {params.Protocol[:64]} is not supported. Only sqs is."
            raise invalid("Protocol", reason)
        queue = request.require(queue_from_arn(params.Endpoint))
        if queue.endswith(".fifo") and not topic.endswith(".fifo"):
            raise invalid(
                "Endpoint", "FIFO SQS Queues can not be subscribed to standard SNS topics"
            )
        subscription = _apply_attributes(_DEFAULT_SUBSCRIPTION, params.Attributes)
        existing = (await self._load(topic)).get(queue)
        if existing is None:
            if await self._cache.find(queue) is None:
                raise invalid("Endpoint", f"The queue {queue[:256]} does not exist.")
            await execute(self._service, Subscribe(topic, queue, subscription, create_topic=False))
        elif _apply_attributes(existing, params.Attributes) != existing:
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
            "RawMessageDelivery": "false" if subscription.envelope else "true",
        }
        if subscription.filter:
            attributes["FilterPolicy"] = msgspec.json.encode(subscription.filter).decode()
            attributes["FilterPolicyScope"] = "MessageAttributes"
        request.respond({"Attributes": attributes})

    async def set_attribute(self, request: SnsRequest, params: SetSubscriptionAttributes) -> None:
        """Handle `SetSubscriptionAttributes`."""
        topic, queue, subscription = await self._find(request, params.SubscriptionArn)
        changed = _apply_attributes(subscription, {params.AttributeName: params.AttributeValue})
        await execute(self._service, Subscribe(topic, queue, changed, create_topic=False))
        request.respond({})

    async def _load(self, topic: str) -> dict[str, Subscription]:
        """Return a topic's subscriptions by queue, or raise `SqsError`."""
        items = (await execute(self._service, ShowTopic(topic)))["subscriptions"]
        return {item["queue"]: msgspec.convert(item, Subscription) for item in items}

    async def _find(self, request: SnsRequest, text: str) -> tuple[str, str, Subscription]:
        """Return the topic, the queue and the options for a subscription's ARN."""
        topic_arn, _, subscription_id = text.rpartition(":")
        topic = request.topic_name(topic_arn, "SubscriptionArn")
        for queue, subscription in (await self._load(topic)).items():
            if _subscription_id(topic, queue) == subscription_id:
                return topic, request.require(queue), subscription
        raise SqsError("NotFound", "Subscription does not exist", 404)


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


def _apply_attributes(subscription: Subscription, attributes: Mapping[str, str]) -> Subscription:
    """Return `subscription` with the SNS attributes applied, or raise `SqsError`."""
    for name, value in attributes.items():
        if name == "RawMessageDelivery":
            if value.lower() not in ("true", "false"):
                raise invalid(name, "The value must be true or false.")
            subscription = replace(subscription, envelope=value.lower() == "false")
        elif name == "FilterPolicy":
            subscription = replace(subscription, filter=_parse_filter_policy(value))
        elif name == "FilterPolicyScope":
            if value not in ("", "MessageAttributes"):
                reason = f"The scope {value[:64]} is not supported. Only MessageAttributes is."
                raise invalid(name, reason)
        elif value:
            reason = f"The subscription attribute {name[:128]} is not supported."
            raise invalid("AttributeName", reason)
    return subscription


def _parse_filter_policy(text: str) -> dict[str, Any] | None:
    if len(text) > MAX_VALUE_CHARS:
        raise invalid("FilterPolicy", f"It is longer than {MAX_VALUE_CHARS} characters.")
    try:
        document = msgspec.json.decode(text.strip() or "{}", type=dict[str, Any])
        parse_filter(document)
    except (ValueError, msgspec.MsgspecError, RecursionError) as error:
        raise invalid("FilterPolicy", str(error)) from None
    return document or None
