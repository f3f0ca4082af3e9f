"""The HTTP requests that administer queues and topics, for the clients and the commands."""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from message_queue.client.errors import (
    QueueError,
    Refused,
    Unavailable,
    from_node_error,
    invalid_argument,
    refusal,
)
from message_queue.client.options import MessageState
from message_queue.client.requests import check_name, encode_argument, quote_name
from message_queue.client.results import Peeked, QueueInfo, QueueSettings, Redriven, TopicInfo
from message_queue.core.ids import parse_id
from message_queue.vendor.nodekit.client.admin_client import IncompleteListError, read_pages
from message_queue.vendor.nodekit.client.arguments import Duration, to_milliseconds
from message_queue.vendor.nodekit.client.errors import NodeError
from message_queue.vendor.nodekit.client.failover import Limits
from message_queue.vendor.nodekit.client.group import NodeGroup
from message_queue.vendor.nodekit.client.messages import Request, Response, Safety, build_target
from message_queue.vendor.nodekit.client.single_copy import send_once
from message_queue.vendor.nodekit.formats.json_codec import decode, encode

log = logging.getLogger(__name__)

REDRIVE_POLL_INTERVAL_S = 0.2
REDRIVE_STALL_S = 5.0
"""How long `redrive` waits while no message moves."""


class IncompleteList(Unavailable):
    """Raised when some queues or topics cannot be listed, because they have no owner.

    Attributes:
        items: The `QueueInfo` or `TopicInfo` of each of the others.
    """

    def __init__(self, message: str, items: list[Any]) -> None:
        super().__init__(message)
        self.items = items


class IncompleteRedrive(QueueError):
    """Raised when a redrive has started, but may not have moved all its messages.

    Attributes:
        result: The last known state of the redrive.
        definite: Always false, because messages may have moved.
    """

    definite = False

    def __init__(self, reason: str, result: Redriven) -> None:
        super().__init__(
            f"{reason}. Messages remaining in {result.dead_letter}: {result.remaining}."
            + (" The redrive continues in the cluster." if result.status == "redriving" else "")
        )
        self.result = result


class Administration(ABC):
    """The methods that administer queues and topics.

    `QueueClient` runs them on its own connections and with its timeout. The commands use an
    `Administrator`, which opens no stream and lets them fail immediately if no node is reachable.
    """

    @abstractmethod
    def _connect(self) -> tuple[NodeGroup, Limits]:
        """Return the nodes to which a request is sent, and its time limits."""

    def _report_progress(self, moved: int, expected: int) -> None:  # noqa: B027 - an optional hook
        """Report how far a redrive has come, while `redrive` waits for its end."""

    # --- Queues -----------------------------------------------------------------------------------

    async def create_queue(
        self,
        queue: str,
        *,
        visibility: Duration | UnsetType = UNSET,
        max_deliveries: int | UnsetType | None = UNSET,
        dead_letter: str | UnsetType | None = UNSET,
        retention: Duration | UnsetType | None = UNSET,
        max_length: int | UnsetType | None = UNSET,
    ) -> QueueSettings:
        """Create a queue that exists until it is deleted. This needs the `admin` permission.

        If the queue exists, it receives the given settings and keeps the others and its messages.
        None disables a setting. Dead-lettering needs both `max_deliveries` and `dead_letter`.

        Args:
            queue: Name of the queue.
            visibility: How long a delivered message is hidden from other consumers, in seconds or
                as a `timedelta`. A new queue has 30 seconds.
            max_deliveries: The number of failed attempts after which a message becomes a dead
                letter, so that its group continues. A new queue has 5 for a message without a
                group, and no limit for one with a group.
            dead_letter: The queue that receives the dead letters. A new queue has `<queue>.dead`.
            retention: The age at which messages are removed, in seconds or as a `timedelta`. It
                also applies to the messages that the queue already holds.
            max_length: The number of messages at which the queue rejects new ones.

        Returns:
            All settings of the queue.

        Raises:
            Refused: A setting is invalid (400), or the token lacks the permission (403).
            OutcomeUnknown: The request may have taken effect, or may still run after later calls.
                The same holds for a canceled call, which logs a warning.
            QueueError: The request failed for another reason, and had no effect.
            TypeError: A setting does not exist.
            InvalidArgument: The name or a setting is invalid.
        """
        changes = _encode_settings(visibility, max_deliveries, dead_letter, retention, max_length)
        return await self._store_settings(queue, changes)

    async def configure(
        self,
        queue: str,
        *,
        visibility: Duration | UnsetType = UNSET,
        max_deliveries: int | UnsetType | None = UNSET,
        dead_letter: str | UnsetType | None = UNSET,
        retention: Duration | UnsetType | None = UNSET,
        max_length: int | UnsetType | None = UNSET,
    ) -> QueueSettings:
        """Change the given settings of an existing queue. This needs the `admin` permission.

        None disables a setting. See `create_queue` for details and for the other exceptions.

        Args:
            queue: Name of the queue.
            visibility: How long a delivered message is hidden from other consumers.
            max_deliveries: The number of failed attempts after which a message is a dead letter.
            dead_letter: The queue that receives the dead letters.
            retention: The age at which messages are removed.
            max_length: The number of messages at which the queue rejects new ones.

        Returns:
            All settings of the queue.

        Raises:
            Refused: The queue does not exist (404).
        """
        changes = _encode_settings(visibility, max_deliveries, dead_letter, retention, max_length)
        settings = (await self.queue(queue)).settings
        return await self._store_settings(queue, changes) if changes else settings

    async def _store_settings(self, queue: str, changes: dict[str, Any]) -> QueueSettings:
        response = await self._call("PUT", _queue_path(queue), encode(changes))
        return QueueSettings._parse(response["settings"])

    async def queues(self) -> list[QueueInfo]:
        """Return all queues that the token may use, sorted by name.

        An empty queue that was never created, configured or subscribed may be missing.

        Raises:
            IncompleteList: Some queues had no owner until the timeout. Its `items` are the others.
            Unavailable: No node could be reached before the timeout.
        """
        return await self._list("queues", QueueInfo._parse)

    async def queue(self, name: str) -> QueueInfo:
        """Return the statistics and settings of a queue.

        Args:
            name: Name of the queue.

        Raises:
            Refused: The queue does not exist (404). The cluster can forget an empty queue that was
                never created, configured or subscribed.
            Unavailable: The queue's owner could not be reached before the timeout.
        """
        return QueueInfo._parse(await self._call("GET", _queue_path(name)))

    async def peek(
        self,
        queue: str,
        *,
        max: int = 10,
        state: MessageState = "ready",
    ) -> Peeked:
        """Return the next messages of a queue, which stay in the queue and use up no attempt.

        Args:
            queue: Name of the queue. One that does not exist counts as empty.
            max: Maximum number of messages, from 1 to 1000.
            state: Which messages to return. One that waits for its retry is `delayed`.

        Returns:
            A list of messages, whose attribute `omitted` is the number of further ones. Ready
            messages are in delivery order, followed by those that wait behind their group.

        Raises:
            Refused: An argument is invalid (400), or the token may not read messages (403).
            Unavailable: The queue's owner could not be reached before the timeout.
        """
        # `str` keeps None from selecting the server's default.
        target = build_target(f"{_queue_path(queue)}/peek", {"max": str(max), "state": str(state)})
        return Peeked._parse((await self._send("GET", target)).body)

    async def purge(self, queue: str, id: str | UnsetType = UNSET) -> int:
        """Remove all messages of a queue, or one. This needs the `admin` permission.

        This includes delayed and leased messages, and the copies that topics keep for the queue.
        Purging a large queue takes seconds, so allow for that in the client's timeout.

        Args:
            queue: Name of the queue. One that does not exist counts as empty.
            id: The only message to remove, by the ID that `peek` returns. None is an error, so that
                a missing ID cannot purge the whole queue.

        Returns:
            The number of messages that were removed, including those copies.

        Raises:
            Refused: The queue has no message with this ID (404), or a consumer holds it (409).
            OutcomeUnknown: The request may have taken effect, or may still run after later calls.
                The same holds for a canceled call, which logs a warning.
            QueueError: The request failed for another reason. Messages may remain.
            InvalidArgument: `id` is not a message ID.
        """
        suffix = "" if id is UNSET else f"/{check_message_id(id)}"
        return int(
            (await self._call("DELETE", f"{_queue_path(queue)}/messages{suffix}"))["messages"]
        )

    async def delete_queue(self, queue: str) -> int:
        """Delete a queue with its messages and settings, if it exists.

        Its dead-letter queue and its subscriptions remain, and a later message creates the queue
        again. See `purge` for the permission and the exceptions.

        Args:
            queue: Name of the queue.

        Returns:
            The number of messages that were removed, including the copies that topics kept for it.
        """
        return int((await self._call("DELETE", _queue_path(queue)))["messages"])

    async def redrive(
        self, queue: str, *, id: str | UnsetType = UNSET, max: int | None = None
    ) -> Redriven:
        """Move a queue's dead letters back to it. This needs the `admin` permission.

        The messages get new IDs, and their attempts start from zero. The call waits for as long as
        messages keep moving. Once a redrive has started, it continues in the cluster even if the
        call is canceled. A dead-letter queue runs one redrive at a time.

        Args:
            queue: Name of the queue. Dead letters from other queues stay where they are. If this is
                itself a dead-letter queue, each message returns to its own source. A queue that
                does not exist has no dead letters.
            id: The only dead letter to move, by the ID that a `peek` at the dead-letter queue
                returns. None is an error, so that a missing ID cannot move all dead letters.
            max: Maximum number of messages to move. It cannot be combined with `id`.

        Returns:
            The numbers of moved and remaining messages.

        Raises:
            IncompleteRedrive: Nothing has moved for 5 seconds, the progress cannot be read, or the
                redrive has ended because it had to skip 10,000 other messages.
            Refused: No dead letter has this ID (404), a consumer holds it (409), or another redrive
                is in progress (409).
            OutcomeUnknown: The redrive may have started, or may still start after later calls.
            QueueError: The request failed for another reason, and had no effect.
            InvalidArgument: `id` is not a message ID, or is combined with `max`.
        """
        if id is not UNSET and max is not None:
            raise invalid_argument("pass either id or max, not both")
        body = {"max": encode_argument(max, "max")} if id is UNSET else {"id": check_message_id(id)}
        row = await self._call("POST", f"{_queue_path(queue)}/redrive", encode(body))
        result = Redriven(row["messages"], row["remaining"], row["queue"], row["status"])
        result = await self._wait_for_redrive(result, max if id is UNSET else 1)
        if result.status == "incomplete":
            raise IncompleteRedrive(
                "Some dead letters may remain, because the redrive had to skip too many other "
                f"messages in {result.dead_letter}. Redrive or remove those first, or name a "
                "dead letter by its ID",
                result,
            )
        return result

    async def _wait_for_redrive(self, result: Redriven, limit: int | None) -> Redriven:
        """Poll the dead-letter queue until a redrive has ended, or raise `IncompleteRedrive`."""
        now = asyncio.get_running_loop().time
        total, last_progress_s = result.moved + result.remaining, now()
        expected = min(total, limit or total)
        while result.status == "redriving":
            if now() >= last_progress_s + REDRIVE_STALL_S:
                raise IncompleteRedrive(
                    f"The redrive has moved nothing for {REDRIVE_STALL_S:g} s, for example because "
                    "the target queue is full",
                    result,
                )
            self._report_progress(result.moved, expected)
            await asyncio.sleep(REDRIVE_POLL_INTERVAL_S)
            try:
                info = await find_queue(self, result.dead_letter)
            except QueueError as error:  # Its own type would claim that the call had no effect.
                reason = f"The redrive has started, but its progress cannot be read: {error}"
                raise IncompleteRedrive(reason, result) from error
            # An owner that took over after the redrive's end reports no progress. It has also
            # forgotten a dead-letter queue that is empty and has no settings.
            remaining = info.messages if info else 0
            moved = max(result.moved, total - remaining)
            progress = (info and info.raw.get("redrive")) or {
                "status": "redriving" if remaining and moved < expected else "redriven",
                "messages": moved,
            }
            if progress["messages"] > result.moved:
                last_progress_s = now()
            result = Redriven(
                progress["messages"], remaining, result.dead_letter, progress["status"]
            )
        return result

    # --- Topics -----------------------------------------------------------------------------------

    async def topics(self) -> list[TopicInfo]:
        """Return all topics that the token may use, sorted by name.

        Raises:
            IncompleteList: Some topics had no owner until the timeout. Its `items` are the others.
            Unavailable: No node could be reached before the timeout.
        """
        return await self._list("topics", TopicInfo._parse)

    async def create_topic(self, topic: str) -> None:
        """Create a topic unless it exists, so that it accepts messages before it has subscribers.

        Args:
            topic: Name of the topic.

        Raises:
            OutcomeUnknown: The request may have taken effect, or may still run after later calls.
                The same holds for a canceled call, which logs a warning.
            QueueError: The request failed for another reason, and had no effect.
        """
        await self._call("PUT", _topic_path(topic))

    async def delete_topic(self, topic: str) -> int | None:
        """Delete a topic with its subscriptions, if it exists. This needs the `admin` permission.

        The queues keep the messages that they have already received.

        Args:
            topic: Name of the topic.

        Returns:
            The number of pending copies that were discarded, or None if the owner runs 0.8.0.

        Raises:
            OutcomeUnknown: The request may have taken effect, or may still run after later calls.
                The same holds for a canceled call, which logs a warning.
            QueueError: The request failed for another reason, and had no effect.
        """
        return (await self._call("DELETE", _topic_path(topic))).get("messages")

    async def subscribe(
        self, topic: str, queue: str, *, filter: Mapping[str, Any] | None = None
    ) -> None:
        """Subscribe a queue to a topic, or replace the filter of its subscription.

        The subscription is stored in the cluster and outlives this client. Repeating the call
        changes nothing. A call that changes an existing subscription logs a warning with the old
        filter. A subscription that receives SNS envelopes keeps them, but loses any other
        attributes that were set through SNS.

        Args:
            topic: Name of the topic. It is created if it does not exist.
            queue: Name of the queue that receives a copy of each later message.
            filter: The headers that a message must have, such as `{"kind": ["order", "refund"]}`.
                With `{"$body": {"matches": {...}}}`, it applies to the fields of the body instead.
                By default, the queue receives every message, even if it had a filter before.

        Raises:
            Refused: The filter is invalid (400), or the token lacks access to a name (403).
            OutcomeUnknown: The request may have taken effect, or may still run after later calls.
                The same holds for a canceled call, which logs a warning.
            QueueError: The request failed for another reason, and had no effect.
        """
        quote_name(queue, "queue")  # An invalid name must fail before the first request.
        conditions = encode_argument(filter, "filter")
        old = await find_subscription(self, topic, queue)
        await store_subscription(self, topic, queue, conditions, old)

    async def unsubscribe(self, topic: str, queue: str) -> int | None:
        """Remove a queue's subscription to a topic, if it has one.

        Args:
            topic: Name of the topic.
            queue: Name of the queue. It keeps the messages that it has already received.

        Returns:
            The number of pending copies that were discarded, or None if the owner runs 0.8.0.

        Raises:
            OutcomeUnknown: The request may have taken effect, or may still run after later calls.
                The same holds for a canceled call, which logs a warning.
            QueueError: The request failed for another reason, and had no effect.
        """
        return (await self._call("DELETE", _subscription_path(topic, queue))).get("messages")

    async def subscriptions(self, topic: str) -> dict[str, dict[str, Any] | None]:
        """Return the queues that are subscribed to a topic.

        Args:
            topic: Name of the topic.

        Returns:
            The filter of each subscribed queue, or None if it has none, by the queue's name.

        Raises:
            Refused: The topic does not exist (404).
            Unavailable: No node could be reached before the timeout.
        """
        return (await describe_topic(self, topic)).subscriptions

    # --- Requests ---------------------------------------------------------------------------------

    async def _list[T](self, name: str, parse: Callable[[dict[str, Any]], T]) -> list[T]:
        """Return the rows of all pages of `GET /<name>`, or raise `IncompleteList`."""
        _, limits = self._connect()
        retry_s = min(limits.retry_s, limits.timeout_s)
        try:
            return list(map(parse, await read_pages(name, partial(self._call, "GET"), retry_s)))
        except IncompleteListError as error:
            raise IncompleteList(str(error), list(map(parse, error.rows))) from None
        except NodeError as error:
            raise from_node_error(error) from None

    async def _call(self, method: str, target: str, body: bytes = b"") -> dict[str, Any]:
        return (await self._send(method, target, body)).fields()

    async def _send(self, method: str, target: str, body: bytes = b"") -> Response:
        """Send a request, and return its successful response. A write is never sent twice."""
        group, limits = self._connect()
        try:
            if method == "GET":
                response = await group.send(Request(method, target, Safety.READ), limits)
            else:
                request = Request(method, target, Safety.ONCE, body)
                response = await send_once(group, request, limits)
        except NodeError as error:
            raise from_node_error(error) from None
        if response.status >= 400:
            raise refusal(response.status, response.fields())
        return response


class Administrator(Administration):
    """The administration methods for a caller that supplies its own nodes and time limits.

    Attributes:
        on_progress: Receives the moved and the expected number of messages during a redrive.
    """

    def __init__(self, group: NodeGroup, limits: Limits) -> None:
        self.on_progress: Callable[[int, int], None] = lambda moved, expected: None
        self._group = group
        self._limits = limits

    def _connect(self) -> tuple[NodeGroup, Limits]:
        return self._group, self._limits

    def _report_progress(self, moved: int, expected: int) -> None:
        self.on_progress(moved, expected)


async def find_queue(client: Administration, name: str) -> QueueInfo | None:
    """Return a queue's statistics, or None if it does not exist."""
    try:
        return await client.queue(name)
    except Refused as error:
        if error.status != 404:
            raise
        return None


async def describe_topic(client: Administration, name: str) -> TopicInfo:
    """Return a topic with its subscriptions, or raise `Refused` (404) if it does not exist."""
    return TopicInfo._parse(await client._call("GET", _topic_path(name)))


async def find_subscription(
    client: Administration, topic: str, queue: str
) -> dict[str, Any] | None:
    """Return a subscription as the HTTP API reports it, or None if it does not exist."""
    try:
        items = (await describe_topic(client, topic)).raw["subscriptions"]
    except Refused as error:
        if error.status != 404:
            raise
        return None
    return next((item for item in items if item["queue"] == queue), None)


async def store_subscription(
    client: Administration, topic: str, queue: str, conditions: object, old: dict[str, Any] | None
) -> None:
    """Store a subscription in place of `old`, which is the result of `find_subscription`."""
    body = {"filter": conditions, "envelope": old is not None and old["envelope"]}
    await client._call("PUT", _subscription_path(topic, queue), encode(body))
    if replaced := describe_replaced(old, conditions):
        log.warning("replaced the subscription of %r to %r, which had %s", queue, topic, replaced)


def describe_replaced(old: dict[str, Any] | None, new_filter: object) -> str:
    """Describe what subscribing again with `new_filter` replaces, or return "" for nothing."""
    if old is None:
        return ""
    # The filters are compared as JSON, because True equals 1 in Python.
    before, after = (
        msgspec.json.encode(decode(encode(value)) or None, order="sorted").decode()
        for value in (old["filter"], new_filter)
    )
    description = f"the filter {before}" if old["filter"] else "no filter"
    if old["must_exist"] or old["attributes"]:
        return f"{description} and SNS attributes"
    return "" if before == after else description


def check_message_id(text: str) -> str:
    """Return `text` if it is a message ID, or raise `InvalidArgument`.

    In a URL, a malformed ID such as "" or ".." could address the whole queue.
    """
    if parse_id(check_name(text, "id")) is None:
        raise invalid_argument(f"{text!r} is not a message ID. Use an ID that peek shows.")
    return text


def _encode_settings(
    visibility: Duration | UnsetType,
    max_deliveries: int | UnsetType | None,
    dead_letter: str | UnsetType | None,
    retention: Duration | UnsetType | None,
    max_length: int | UnsetType | None,
) -> dict[str, Any]:
    """Return the body of `PUT /queues/{queue}`, with only the settings that were given."""
    values = {
        "max_deliveries": max_deliveries,
        "dead_letter": dead_letter,
        "max_length": max_length,
    }
    changes = {
        name: encode_argument(value, name) for name, value in values.items() if value is not UNSET
    }
    if visibility is not UNSET:
        changes["visibility_ms"] = to_milliseconds(visibility, "visibility")
    if retention is not UNSET:
        changes["retention_ms"] = (
            None if retention is None else to_milliseconds(retention, "retention")
        )
    return changes


def _queue_path(queue: str) -> str:
    return f"/queues/{quote_name(queue, 'queue')}"


def _topic_path(topic: str) -> str:
    return f"/topics/{quote_name(topic, 'topic')}"


def _subscription_path(topic: str, queue: str) -> str:
    return f"{_topic_path(topic)}/subscriptions/{quote_name(queue, 'queue')}"
