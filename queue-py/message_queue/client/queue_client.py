"""`QueueClient`, the asyncio client for producing and consuming messages."""

from __future__ import annotations

import asyncio
import logging
import secrets
import ssl
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Any, Self

from message_queue.client.connection import (
    Incoming,
    NoResponseError,
    Reply,
    StreamConnection,
    fork_count,
)
from message_queue.client.delivery import (
    Message,
    OutcomeUnknown,
    QueueError,
    Refused,
    Subscription,
    Unavailable,
    check,
    delivered_decoder,
)
from message_queue.client.leases import LeaseKeeper
from message_queue.vendor.nodekit.formats.json_codec import to_json

log = logging.getLogger("message_queue.client")

CLOSE_TIMEOUT_S = 5.0
"""How long `close` waits for messages that are being processed."""
MAX_INTERRUPTED_IDS = 10_000
"""Maximum number of IDs of canceled messages to remember."""


class MessageId(str):
    """The ID of a produced message: a string with an additional `duplicate` attribute."""

    __slots__ = ("duplicate",)

    duplicate: bool | None
    """Whether the `dedupe_id` had been used before, so that no new message was stored.

    None if this is unknown, because the client had to send the message twice.
    """


class QueueClient:
    """An asyncio client for the message queue.

    Use it as an asynchronous context manager. It connects in the background, and fails over to
    another node when necessary. Closing it returns prefetched messages to their queues.

    Args:
        urls: Addresses of one or more nodes, as a sequence or a comma-separated string. Each is
            `host:port`, `http://host:port` or `https://host:port`.
        timeout_s: How long a request is retried before it fails.
        tls: The TLS context, needed for `https` with a private certificate authority.
        token: A bearer token with the `write` permission, if the nodes require one.

    Raises:
        ValueError: `urls` is empty, or `token` is malformed.

    Example:
        async with QueueClient("127.0.0.1:8000,127.0.0.1:8001") as q:
            message_id = await q.produce("jobs", {"n": 1}, headers={"trace": "abc"})
    """

    def __init__(
        self,
        urls: str | Sequence[str],
        *,
        timeout_s: float = 30.0,
        tls: ssl.SSLContext | None = None,
        token: str | None = None,
    ) -> None:
        entries = urls.split(",") if isinstance(urls, str) else urls
        base_urls = [_to_base_url(url) for url in entries if url.strip()]
        if not base_urls:
            raise ValueError("urls must contain at least one node address")
        if token is not None and not (token.isascii() and token.isprintable() and token.strip()):
            raise ValueError("token must be a non-empty string of printable ASCII characters")
        self.timeout_s = timeout_s
        self._base_urls = base_urls
        self._tls = tls
        self._token = token
        self._subscriptions: dict[int, Subscription] = {}
        self.held: dict[str, Message] = {}
        self.suspect: Message | None = None
        self._in_progress: set[Message] = set()
        """Messages that the application is processing."""
        self._idle = asyncio.Event()
        """Set whenever `_in_progress` becomes empty."""
        self._interrupted: set[str] = set()
        """IDs of messages whose processing was canceled while this client stayed open."""
        self._connection: StreamConnection | None = None
        self._lease_keeper: LeaseKeeper | None = None
        self._closing: asyncio.Task[None] | None = None
        self._fork_count = 0
        self._loop: asyncio.AbstractEventLoop | None = None
        self._dedupe_prefix = ""
        """Regenerated on each open, so that forked copies never share a `dedupe_id`."""
        self._dedupe_counter = 0

    async def __aenter__(self) -> Self:
        if self._connection is not None and not self._connection.closed:
            raise QueueError("this client is already open")
        self._fork_count = fork_count()
        self._loop = asyncio.get_running_loop()
        self._dedupe_prefix = secrets.token_hex(8)
        self._idle = asyncio.Event()
        self._lease_keeper = self._closing = self.suspect = None
        self.held.clear()
        self._in_progress.clear()
        self._connection = StreamConnection(
            self._base_urls,
            tls=self._tls,
            token=self._token,
            items_at_connect=self._subscribe_items,
            items_at_flush=self._credit_items,
            on_delivery=self._on_delivery,
            on_response=self._on_response,
            on_auth_failure=self._on_auth_failure,
        )
        self._connection.start()
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        # During GeneratorExit, the event loop is gone and nothing can be awaited.
        if exc_type is not GeneratorExit:
            await self.close()

    async def close(self) -> None:
        """Return prefetched messages to their queues, and disconnect.

        This waits up to five seconds for messages that are being processed, and then returns those
        too. When called inside `async with message`, it returns immediately, and the client closes
        after that block has finished.
        """
        if self._connection is None or self._fork_count != fork_count():
            return
        current_task = asyncio.current_task()  # Raises RuntimeError if no event loop is running.
        if self._loop is not None and self._loop.is_closed():
            # The lease thread has already returned the held messages.
            self._connection.closed = True
            return
        if self._closing is None:
            self._closing = asyncio.create_task(self._close(self._connection))
        if not any(message.worker is current_task for message in self.held.values()):
            await asyncio.shield(self._closing)

    async def _close(self, connection: StreamConnection) -> None:
        try:
            for subscription in list(self._subscriptions.values()):
                subscription.close()
            if connection.connected and self._lease_keeper is not None:
                # Use a request as a barrier: its response arrives after all earlier deliveries. No
                # subscription has the ID 0, so the request changes nothing.
                with suppress(NoResponseError):
                    item = {"op": "unsubscribe", "subscription": 0}
                    await connection.request(item, repeatable=False, timeout_s=CLOSE_TIMEOUT_S)
            await self.wait_until_idle(CLOSE_TIMEOUT_S)
            for message in self.held.values():
                log.warning(
                    "returning message %s to the queue although it is still being processed",
                    message.id,
                )
                message.lost = True
        finally:
            if self._lease_keeper is not None:
                await self._lease_keeper.stop()
            await connection.close()

    @property
    def connections(self) -> int:
        """The number of connections made so far.

        More than one means that the client reconnected.
        """
        return self._connection.connections if self._connection is not None else 0

    @property
    def frames(self) -> int:
        """The number of WebSocket frames sent so far. Concurrent requests share frames."""
        return self._connection.frames if self._connection is not None else 0

    # --- Producing --------------------------------------------------------------------------------

    async def produce(
        self,
        queue: str,
        body: Any,
        *,
        headers: Mapping[str, Any] | None = None,
        delay_ms: int = 0,
        priority: int = 0,
        ttl_ms: int | None = None,
        dedupe_id: str | None = None,
        group_id: str | None = None,
        once: bool = True,
    ) -> MessageId:
        """Add a message to a queue, and wait until a majority of its replicas has stored it.

        Args:
            queue: Name of the queue. It is created if it does not exist.
            body: Any value that can be serialized as JSON. A `Decimal` is sent as a number.
            headers: Metadata for consumers. The values must be JSON scalars.
            delay_ms: How long the message stays invisible to consumers.
            priority: A number from 0 to 9. Messages with a higher priority are delivered first.
            ttl_ms: How long the message is kept before it expires. By default, only the queue's
                retention period applies.
            dedupe_id: An idempotency key. A second message with the same key is not stored if it
                arrives within five minutes.
            group_id: Messages with the same group ID are delivered one at a time, in order.
            once: Whether to generate a `dedupe_id` if none is given, so that the client can retry
                safely. This costs the cluster a small extra record. Without any `dedupe_id`, a
                broken connection raises `OutcomeUnknown`.

        Returns:
            The ID of the message. Its `duplicate` attribute shows whether it was deduplicated.

        Raises:
            Refused: The request is invalid (400) or too large (413), or a temporary error (429, 503
                or 507) lasted until the timeout.
            Unavailable: No node could be reached before the timeout.
            OutcomeUnknown: The message may or may not have been stored.
            TypeError: An argument has a type that JSON cannot represent.
            ValueError: An argument has a value that JSON cannot represent.
        """
        fields = _build_option_fields(headers, delay_ms, priority, ttl_ms, group_id)
        if dedupe_id is None and once:
            dedupe_id = self._next_dedupe_id()
        if dedupe_id is not None:
            fields["dedupe_id"] = dedupe_id
        item = _check_json({"op": "produce", "queue": queue, "body": body, **fields})
        reply = await self.request(item, repeatable=dedupe_id is not None)
        response_body = check(reply)
        message_id = MessageId(response_body["id"])
        is_duplicate = response_body.get("duplicate", False)
        # After a resend, the duplicate may be this client's own first attempt.
        message_id.duplicate = None if is_duplicate and reply.again else is_duplicate
        return message_id

    async def produce_many(
        self,
        queue: str,
        bodies: Iterable[Any],
        *,
        headers: Mapping[str, Any] | None = None,
        delay_ms: int = 0,
        priority: int = 0,
        ttl_ms: int | None = None,
        group_id: str | None = None,
        once: bool = True,
    ) -> list[str]:
        """Add up to 1000 messages to a queue atomically.

        The options apply to every message. See `produce` for details and for the exceptions.

        Args:
            queue: Name of the queue. It is created if it does not exist.
            bodies: The message bodies, each a value that can be serialized as JSON.
            headers: Metadata for consumers.
            delay_ms: How long the messages stay invisible to consumers.
            priority: A number from 0 to 9. Messages with a higher priority are delivered first.
            ttl_ms: How long the messages are kept before they expire.
            group_id: Messages with the same group ID are delivered one at a time, in order.
            once: Whether to generate deduplication IDs, so that the client can retry safely.

        Returns:
            The IDs of the messages, in the order of `bodies`.
        """
        fields = _build_option_fields(headers, delay_ms, priority, ttl_ms, group_id)
        messages = []
        for body in bodies:
            message = _check_json({"body": body, **fields})
            if once:
                message["dedupe_id"] = self._next_dedupe_id()
            messages.append(message)
        item = {"op": "produce", **_check_json({"queue": queue}), "messages": messages}
        reply = await self.request(item, repeatable=once)
        return [str(message_id) for message_id in check(reply)["ids"]]

    def _next_dedupe_id(self) -> str:
        self._dedupe_counter += 1
        return f"{self._dedupe_prefix}-{self._dedupe_counter:x}"

    # --- Consuming --------------------------------------------------------------------------------

    async def consume(
        self, queue: str, *, prefetch: int = 10, visibility_ms: int | None = None
    ) -> AsyncGenerator[Message, None]:
        """Iterate over a queue's messages as they arrive, until the client is closed.

        Settle each message with `async with message`, `ack` or `nack`. To process several
        concurrently, hand them to tasks. Leaving the loop returns the prefetched messages to the
        queue.

        Args:
            queue: Name of the queue.
            prefetch: Maximum number of unsettled messages, from 1 to 1000.
            visibility_ms: How long a message stays hidden from other consumers if this client
                crashes. While the client runs, it extends the leases. The minimum is 100, and the
                default is the queue's setting.

        Yields:
            Each delivered message.

        Raises:
            Refused: The server rejected the subscription.
            ValueError: `prefetch` or `visibility_ms` is out of range.
        """
        if not 1 <= prefetch <= 1000:
            raise ValueError("prefetch must be between 1 and 1000")
        if visibility_ms is not None and visibility_ms < 100:
            raise ValueError("visibility_ms must be at least 100")
        _check_json({"queue": queue, "visibility_ms": visibility_ms})
        connection = self._require_connection()
        if self._closing is not None:
            raise QueueError("this client is closed")
        if self._lease_keeper is None:
            keeper = LeaseKeeper(
                self.held,
                lambda: StreamConnection(self._base_urls, tls=self._tls, token=self._token),
                connection.disconnect_threadsafe,
            )
            keeper.start()
            self._lease_keeper = keeper
        subscription = Subscription(self, connection.next_cid(), queue, prefetch, visibility_ms)
        self._lease_keeper.expect_lease(subscription.visibility_ms)
        self._subscriptions[subscription.cid] = subscription
        try:
            connection.send_item(subscription.subscribe_item())
            while (message := await subscription.next()) is not None:
                yield message
        finally:
            subscription.close()

    # --- Internal interface for messages and subscriptions ----------------------------------------

    def _require_connection(self) -> StreamConnection:
        """Return the connection, or raise `QueueError` if the client cannot be used here."""
        if self._connection is None:
            raise QueueError("this client is not open: use it in `async with QueueClient(…) as q:`")
        if self._connection.closed:
            raise QueueError("this client is closed")
        if self._fork_count != fork_count():
            raise QueueError(
                "this client was opened by the parent process: open a new one in this process"
            )
        if self._loop is not asyncio.get_running_loop():
            raise QueueError(
                "this client was opened in another event loop: open a new one in this loop"
            )
        return self._connection

    async def request(self, item: dict[str, Any], *, repeatable: bool) -> Reply:
        """Send an item on the stream and return its response.

        Args:
            item: The item, without a `cid`.
            repeatable: Whether the item is safe to resend after a broken connection.

        Raises:
            Unavailable: No node could be reached before the timeout.
            OutcomeUnknown: The request may or may not have taken effect.
        """
        connection = self._require_connection()
        try:
            return await connection.request(item, repeatable=repeatable, timeout_s=self.timeout_s)
        except NoResponseError as error:
            when = (
                "before the client was closed"
                if connection.closed
                else f"within {self.timeout_s} s"
            )
            if not error.sent:
                raise Unavailable(error.reason or f"no node could be reached {when}") from None
            description = f"no definite response to {item['op']} {when}"
            last_error = (
                f"; last error: {error.last.status} {error.last.body.get('error')}"
                if error.last
                else ""
            )
            raise OutcomeUnknown(description + last_error) from None

    def send_item(self, item: bytes) -> None:
        """Send an item without waiting for a response. Do nothing if there is no connection."""
        if self._connection is not None:
            self._connection.send_item(item)

    def flush_credit(self) -> None:
        """Send pending flow-control credit to the server."""
        if self._connection is not None:
            self._connection.flush_soon()

    def remove_subscription(self, subscription: Subscription) -> None:
        """Stop tracking a closed subscription."""
        self._subscriptions.pop(subscription.cid, None)

    def mark_started(self, message: Message) -> None:
        """Record that the application has started to process a message."""
        self._in_progress.add(message)
        if message.suspect:
            self.suspect = message

    def mark_finished(self, message: Message) -> None:
        """Record that the client no longer holds a message."""
        if self.held.get(message.id) is message:
            del self.held[message.id]
        self._in_progress.discard(message)
        if not self._in_progress:
            self._idle.set()

    def settle_in_background(self, op: str, message: Message) -> None:
        """Settle a message from the lease thread, which does not depend on this event loop."""
        if self._lease_keeper is not None and self._fork_count == fork_count():
            self._lease_keeper.settle(op, message.id, message.receipt)
        self.mark_finished(message)

    def handle_cancellation(self, message: Message) -> None:
        """Give a message back to its queue after its processing was canceled.

        The first cancellation does not count as an attempt, because the application is probably
        shutting down. A second one in the same client does count, because it suggests that this
        message takes too long.
        """
        canceled_before = message.id in self._interrupted
        if len(self._interrupted) == MAX_INTERRUPTED_IDS:
            self._interrupted.clear()
        self._interrupted.add(message.id)
        message.settle_in_background("nack" if canceled_before else "release")

    async def wait_until_idle(self, within_s: float) -> None:
        """Wait until no message is being processed, or until the timeout expires."""
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while self._in_progress:
                    self._idle.clear()
                    await self._idle.wait()

    def _subscribe_items(self) -> list[bytes]:
        """Return the items that recreate all subscriptions on a new connection."""
        return [subscription.subscribe_item() for subscription in self._subscriptions.values()]

    def _credit_items(self) -> list[bytes]:
        """Return an item for each subscription that has unsent flow-control credit."""
        return [
            item
            for subscription in self._subscriptions.values()
            if (item := subscription.take_credit_item()) is not None
        ]

    def _on_delivery(self, cid: int, delivery: Incoming) -> None:
        if self._lease_keeper is None:
            return  # There has never been a subscription.
        messages = delivery.messages or []
        subscription = self._subscriptions.get(cid)
        if subscription is not None:
            if delivery.visibility_ms and delivery.visibility_ms != subscription.visibility_ms:
                subscription.visibility_ms = delivery.visibility_ms
                self._lease_keeper.expect_lease(delivery.visibility_ms)
            subscription.on_delivery(messages, delivery.receipt, self._lease_keeper.awake_ms)
            return
        for raw in messages:  # The subscription has been closed, so return its messages.
            fields = delivered_decoder.decode(raw)
            self._lease_keeper.settle("release", fields.id, fields.receipt)

    def _on_response(self, cid: int, reply: Reply) -> None:
        subscription = self._subscriptions.get(cid)
        if subscription is not None and reply.status >= 400:
            subscription.fail(Refused(reply.status, reply.body))

    def _on_auth_failure(self, reply: Reply) -> None:
        for subscription in self._subscriptions.values():
            subscription.fail(Refused(reply.status, reply.body))


def _build_option_fields(
    headers: Mapping[str, Any] | None,
    delay_ms: int,
    priority: int,
    ttl_ms: int | None,
    group_id: str | None,
) -> dict[str, Any]:
    """Return the request fields for the produce options that differ from their defaults."""
    if headers is not None and isinstance(headers, Mapping):
        headers = dict(headers)
    options = {"headers": headers, "ttl_ms": ttl_ms, "group_id": group_id}
    fields = {name: value for name, value in options.items() if value is not None}
    for name, value in (("delay_ms", delay_ms), ("priority", priority)):
        # Omit only the integer 0. Send False and 0.0, so that the server rejects them.
        if value or type(value) is not int:
            fields[name] = value
    return fields


def _check_json(fields: dict[str, Any]) -> dict[str, Any]:
    """Return `fields`, or raise `TypeError` or `ValueError` naming a field that is not JSON."""
    for name, value in fields.items():
        if not (value is None or type(value) is int or (type(value) is str and value.isascii())):
            to_json(value, name)
    return fields


def _to_base_url(url: str) -> str:
    url = url.strip().rstrip("/")
    return url if "://" in url else f"http://{url}"
