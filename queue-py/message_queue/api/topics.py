"""The HTTP routes that manage topics and publish to them."""

from functools import partial
from typing import Any

import msgspec

from message_queue.api.access import Access, Scope
from message_queue.api.response_schemas import (
    DeletedTopic,
    Published,
    SubscriptionChange,
    Topic,
    TopicList,
)
from message_queue.api.route_table import ROUTED_STATUSES
from message_queue.api.schemas import (
    ONE_OR_MANY,
    NoQuery,
    PublishBody,
    QueuesQuery,
    RouteQuery,
    SubscriptionBody,
    decode_json,
    parse_publish,
    path_name,
    read_forward,
    read_query,
    respond,
    respond_safely,
    select_page,
)
from message_queue.core.operations import (
    ConfigureTopic,
    DeleteTopic,
    Response,
    ShowTopic,
    Subscribe,
    Subscription,
    TopicOperation,
    Unsubscribe,
)
from message_queue.core.topic_filter import parse_filter
from message_queue.node.service import NodeService
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.request import Request
from message_queue.vendor.nodekit.http.routes import Route

_subscription_decoder: msgspec.json.Decoder[SubscriptionBody | None] = msgspec.json.Decoder(
    SubscriptionBody | None
)
_TOPIC_PARAMETER = {"topic": 'The name of the topic. Example: "events"'}
_SUBSCRIPTION_PARAMETERS = _TOPIC_PARAMETER | {"queue": 'The name of the queue. Example: "jobs"'}


class TopicHandlers:
    """The request handlers for topics. Their names are the operation IDs in `/openapi.json`."""

    def __init__(self, service: NodeService, access: Access) -> None:
        self._service = service
        self._access = access

    def publish(self, request: Request) -> None:
        """Handle `POST /publish`."""
        operation = parse_publish(request)
        self._access.scope(request.headers).require(operation.topic)
        self._service.begin(operation, partial(respond_safely, request), read_forward(request))

    async def topics(self, request: Request) -> None:
        """Handle `GET /topics`."""
        query, scope = read_query(request.target, QueuesQuery), self._access.scope(request.headers)
        listing = await self._service.topics()
        topics = [
            hide_subscriptions(topic, scope)
            for topic in listing["topics"]
            if scope.covers(topic["topic"])
        ]
        page = select_page(topics, "topic", query)
        request.respond(msgspec.json.encode({**page, "complete": listing["complete"]}))

    async def topic(self, request: Request) -> None:
        """Handle `GET /topics/{topic}`."""
        read_query(request.target, NoQuery)
        self._describe(await self._execute(ShowTopic(self._name(request)), request), request)

    async def create_topic(self, request: Request) -> None:
        """Handle `PUT /topics/{topic}`."""
        self._describe(await self._execute(ConfigureTopic(self._name(request)), request), request)

    async def delete_topic(self, request: Request) -> None:
        """Handle `DELETE /topics/{topic}`."""
        respond(await self._execute(DeleteTopic(self._name(request)), request), request)

    async def subscribe(self, request: Request) -> None:
        """Handle `PUT /topics/{topic}/subscriptions/{queue}`."""
        body = decode_json(request.body or b"null", _subscription_decoder) or SubscriptionBody()
        subscription = Subscription(check_filter(body.filter), body.envelope)
        operation = Subscribe(self._name(request), self._name(request, "queue"), subscription)
        respond(await self._execute(operation, request), request)

    async def unsubscribe(self, request: Request) -> None:
        """Handle `DELETE /topics/{topic}/subscriptions/{queue}`."""
        operation = Unsubscribe(self._name(request), self._name(request, "queue"))
        respond(await self._execute(operation, request), request)

    def _name(self, request: Request, parameter: str = "topic") -> str:
        """Return a name from the request's path, if it is valid and the caller may use it."""
        return self._access.scope(request.headers).require(path_name(request, parameter))

    async def _execute(self, operation: TopicOperation, request: Request) -> Response:
        return await self._service.execute(operation, read_forward(request))

    def _describe(self, response: Response, request: Request) -> None:
        """Send a topic's description without the subscriptions that the caller may not see."""
        if response.status == 200:
            scope = self._access.scope(request.headers)
            topic = hide_subscriptions(msgspec.json.decode(response.body), scope)
            response = Response(200, msgspec.json.encode(topic))
        respond(response, request)


def check_filter(document: dict[str, Any] | None) -> dict[str, Any] | None:
    """Return a filter, or raise `ApiError` (400) before it is forwarded to the topic's leader."""
    try:
        parse_filter(document or {})
    except ValueError as error:
        raise ApiError(400, "Invalid field", field="filter", detail=str(error)) from None
    return document


def hide_subscriptions(topic: dict[str, Any], scope: Scope) -> dict[str, Any]:
    """Return a topic's description with only the subscriptions of queues in `scope`.

    The others are counted, because deleting the topic removes them too.
    """
    visible = [item for item in topic["subscriptions"] if scope.covers(item["queue"])]
    hidden = [item["pending"] for item in topic["subscriptions"] if not scope.covers(item["queue"])]
    counts = {"hidden_subscriptions": len(hidden), "hidden_pending": sum(hidden)} if hidden else {}
    return {**topic, "subscriptions": visible, **counts}


def topic_routes(handlers: TopicHandlers) -> tuple[Route, ...]:
    """Return the routes for topics."""
    return (
        Route(
            "POST",
            "/publish",
            handlers.publish,
            "Store a message or a batch of messages in every matching subscribed queue",
            "send",
            body=PublishBody,
            body_variants=ONE_OR_MANY,
            query=RouteQuery,
            response_types=(Published,),
            responses={
                **ROUTED_STATUSES,
                201: "Stored on a majority",
                200: "Deduplicated",
                404: "No such topic",
                429: "Node is full",
                507: "Disk full",
            },
            description="Responds when the message is stored durably. It then reaches every "
            "matching queue, even if nodes crash. A full queue receives its copy later, and "
            "does not delay the others. The filters are matched before the message is stored, "
            "so `copies` is exact, and a later change of a filter does not affect the message.\n\n"
            "Each copy obeys the `DelaySeconds` and `retention_ms` of its queue. Both count "
            "from the publish, and so does `enqueued_at`. A pending copy therefore expires too. "
            "If the message has a longer `delay_ms`, that applies. If a copy would expire during "
            "its delay, that limit counts from the end of the delay. A native `group_id` is "
            "ordered in every queue. Only the topic deduplicates, and only the topic's size "
            "limit applies.\n\n"
            "The number of messages times the number of subscriptions may not exceed 100,000, "
            "so a topic with more than 100 subscriptions needs smaller batches.\n\n"
            "A costly filter delays all publishes of its topic, while other topics and queues "
            "continue. For example, 150 `prefix` conditions on a list of 100,000 strings take "
            "several seconds. To end such a match, change the filter or unsubscribe. A publish "
            "that has waited for 50 seconds fails with 503 `Filters are too costly`, and is not "
            "stored.",
            body_example={"topic": "events", "body": "cat.png", "headers": {"kind": "image"}},
        ),
        Route(
            "GET",
            "/topics",
            handlers.topics,
            "List topics",
            query=QueuesQuery,
            response_types=(TopicList,),
            responses={200: "OK", 400: "Invalid request"},
            description="Collects the topics and their subscriptions from all nodes.",
        ),
        Route(
            "GET",
            "/topics/{topic}",
            handlers.topic,
            "Get a topic's subscriptions",
            response_types=(Topic,),
            responses={200: "OK", 400: "Invalid request", 404: "No such topic", 503: "No quorum"},
            description="Includes the number of messages that have not reached each queue yet. "
            "That number is also the metric `queue_pending`. It can include messages that the "
            "queue's filter will skip, if the topic's owner has changed or if the pending "
            "messages alternate with skipped ones more than 100 times.",
            path_params=_TOPIC_PARAMETER,
        ),
        Route(
            "PUT",
            "/topics/{topic}",
            handlers.create_topic,
            "Create a topic unless it exists",
            "write",
            query=RouteQuery,
            response_types=(Topic,),
            responses=ROUTED_STATUSES,
            description="A topic without subscriptions accepts messages and discards them. "
            "Topics and queues have separate names.",
            path_params=_TOPIC_PARAMETER,
        ),
        Route(
            "DELETE",
            "/topics/{topic}",
            handlers.delete_topic,
            "Delete a topic with its subscriptions",
            "admin",
            query=RouteQuery,
            response_types=(DeletedTopic,),
            responses=ROUTED_STATUSES,
            description="Discards the messages that have not reached their queues yet. The "
            "queues remain.",
            path_params=_TOPIC_PARAMETER,
        ),
        Route(
            "PUT",
            "/topics/{topic}/subscriptions/{queue}",
            handlers.subscribe,
            "Subscribe a queue to a topic, or replace its subscription",
            "receive",
            body=SubscriptionBody,
            body_is_optional=True,
            query=RouteQuery,
            response_types=(SubscriptionChange,),
            responses={**ROUTED_STATUSES, 409: "The topic has too many subscriptions"},
            description="The queue receives a copy of each later message that matches the "
            "filter. The topic and the queue are created if necessary. The queue then exists "
            "until it is deleted, even while it is empty. A topic can have 1,000 subscriptions.\n\n"
            "The request replaces the whole of an existing subscription, so an omitted `filter` "
            "or `envelope` is reset. Its pending messages remain.\n\n"
            "A filter maps header names to lists of conditions, as an SNS filter policy does. A "
            "message matches if each named header satisfies at least one of its conditions. "
            "`message-queue subscribe --help` lists the conditions.\n\n"
            "A filter that is enclosed in `$body` and `matches` applies to the body, like SNS's "
            "`FilterPolicyScope=MessageBody`:\n\n"
            "* The body must be a JSON object, or a string that contains one, with up to 100 "
            "levels of nesting. Any other body does not match.\n"
            "* If a field is a list, one of its elements must match. An element that is an "
            "object must satisfy all the nested conditions.\n"
            "* The key `a.b` addresses the field `b` inside `a`, and also a field that is named "
            "`a.b`. Each such key can match a different element of a list. Nested objects in a "
            "filter match only nested fields.\n"
            "* Unlike in SNS, a field that is `null` exists.",
            path_params=_SUBSCRIPTION_PARAMETERS,
            body_example={"filter": {"kind": ["image", "video"]}},
        ),
        Route(
            "DELETE",
            "/topics/{topic}/subscriptions/{queue}",
            handlers.unsubscribe,
            "Unsubscribe a queue from a topic",
            "receive",
            query=RouteQuery,
            response_types=(SubscriptionChange,),
            responses=ROUTED_STATUSES,
            description="Discards the messages that have not reached the queue yet. The queue "
            "keeps those that it has received. Repeating the request is safe.",
            path_params=_SUBSCRIPTION_PARAMETERS,
        ),
    )
