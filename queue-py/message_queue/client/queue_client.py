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

from message_queue.client.connection import Incoming, Link, NotDone, Reply, forks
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
from message_queue.client.leases import Leases
from message_queue.vendor.nodekit.formats.json_codec import to_json

log = logging.getLogger("message_queue.client")

CLOSE_WITHIN_S = 5.0
"""How long `close` waits for messages that are being processed."""
INTERRUPTED = 10_000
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
        named = urls.split(",") if isinstance(urls, str) else urls
        bases = [_base(url) for url in named if url.strip()]
        if not bases:
            raise ValueError("urls must contain at least one node address")
        if token is not None and not (token.isascii() and token.isprintable() and token.strip()):
            raise ValueError("token must be a non-empty string of printable ASCII characters")
        self.timeout_s = timeout_s
        self._bases = bases
        self._tls = tls
        self._token = token
        self._subscriptions: dict[int, Subscription] = {}
        self.held: dict[str, Message] = {}
        self.suspect: Message | None = None
        self._working: set[Message] = set()
        """Messages that the application is processing."""
        self._rested = asyncio.Event()
        """Set whenever `_in_progress` becomes empty."""
        self._interrupted: set[str] = set()
        """IDs of messages whose processing was canceled while this client stayed open."""
        self._link: Link | None = None
        self._leases: Leases | None = None
        self._closing: asyncio.Task[None] | None = None
        self._forks = 0
        self._loop: asyncio.AbstractEventLoop | None = None
        self._life = ""
        """Regenerated each time the client is opened, so that forked copies never share a
        `dedupe_id`.
        """
        self._produced = 0

    async def __aenter__(self) -> Self:
        if self._link is not None and not self._link.closed:
            raise QueueError("this client is already open")
        self._forks = forks()
        self._loop = asyncio.get_running_loop()
        self._life = secrets.token_hex(8)
        self._rested = asyncio.Event()
        self._leases = self._closing = self.suspect = None
        self.held.clear()
        self._working.clear()
        self._link = Link(
            self._bases,
            tls=self._tls,
            token=self._token,
            items_at_connect=self._subscribing,
            items_at_flush=self._credits,
            on_delivery=self._delivered,
            on_answer=self._answered,
            on_shut_out=self._shut_out,
        )
        self._link.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        # During GeneratorExit, the event loop is gone and nothing can be awaited.
        if kind is not GeneratorExit:
            await self.close()

    async def close(self) -> None:
        """Return prefetched messages to their queues, and disconnect.

        This waits up to five seconds for messages that are being processed, and then returns those
        too. When called inside `async with message`, it returns immediately, and the client closes
        after that block has finished.
        """
        if self._link is None or self._forks != forks():
            return
        me = asyncio.current_task()  # Raises RuntimeError if no event loop is running.
        if self._loop is not None and self._loop.is_closed():
            self._link.closed = True  # The lease thread has already returned the held messages.
            return
        if self._closing is None:
            self._closing = asyncio.create_task(self._close(self._link))
        if not any(message.worker is me for message in self.held.values()):
            await asyncio.shield(self._closing)

    async def _close(self, link: Link) -> None:
        try:
            for subscription in list(self._subscriptions.values()):
                subscription.close()
            if link.connected and self._leases is not None:
                # Use a request as a barrier: its response arrives after all earlier deliveries.
                with suppress(NotDone):
                    item = {"op": "unsubscribe", "subscription": 0}
                    await link.ask(item, repeatable=False, within_s=CLOSE_WITHIN_S)
            await self.rest(CLOSE_WITHIN_S)
            for message in self.held.values():
                log.warning(
                    "returning message %s to the queue although it is still being processed",
                    message.id,
                )
                message.lost = True
        finally:
            if self._leases is not None:
                await self._leases.stop()
            await link.close()

    @property
    def connections(self) -> int:
        """The number of connections made so far.

        More than one means that the client reconnected.
        """
        return self._link.connections if self._link is not None else 0

    @property
    def frames(self) -> int:
        """The number of WebSocket frames sent so far. Concurrent requests share frames."""
        return self._link.frames if self._link is not None else 0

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
        fields = _fields(headers, delay_ms, priority, ttl_ms, group_id)
        if dedupe_id is None and once:
            dedupe_id = self._next_dedupe_id()
        if dedupe_id is not None:
            fields["dedupe_id"] = dedupe_id
        item = _checked({"op": "produce", "queue": queue, "body": body, **fields})
        reply = await self.ask(item, repeatable=dedupe_id is not None)
        answer = check(reply)
        message_id = MessageId(answer["id"])
        message_id.duplicate = answer.get("duplicate", False) and (None if reply.again else True)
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
        fields = _fields(headers, delay_ms, priority, ttl_ms, group_id)
        messages = []
        for body in bodies:
            message = _checked({"body": body, **fields})
            if once:
                message["dedupe_id"] = self._next_dedupe_id()
            messages.append(message)
        item = {"op": "produce", **_checked({"queue": queue}), "messages": messages}
        reply = await self.ask(item, repeatable=once)
        return [str(message_id) for message_id in check(reply)["ids"]]

    def _next_dedupe_id(self) -> str:
        self._produced += 1
        return f"{self._life}-{self._produced:x}"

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
        _checked({"queue": queue, "visibility_ms": visibility_ms})
        link = self._open()
        if self._closing is not None:
            raise QueueError("this client is closed")
        if self._leases is None:
            leases = Leases(
                self.held, lambda: Link(self._bases, tls=self._tls, token=self._token), link.hang_up
            )
            leases.start()
            self._leases = leases
        subscription = Subscription(self, link.next_cid(), queue, prefetch, visibility_ms)
        self._leases.expect(subscription.visibility_ms)
        self._subscriptions[subscription.cid] = subscription
        try:
            link.say(subscription.subscribing())
            while (message := await subscription.next()) is not None:
                yield message
        finally:
            subscription.close()

    # --- Internal interface for messages and subscriptions ----------------------------------------

    def _open(self) -> Link:
        """Return the connection, or raise `QueueError` if the client cannot be used here."""
        if self._link is None:
            raise QueueError("this client is not open: use it in `async with QueueClient(…) as q:`")
        if self._link.closed:
            raise QueueError("this client is closed")
        if self._forks != forks():
            raise QueueError(
                "this client was opened by the parent process: open a new one in this process"
            )
        if self._loop is not asyncio.get_running_loop():
            raise QueueError(
                "this client was opened in another event loop: open a new one in this loop"
            )
        return self._link

    async def ask(self, item: dict[str, Any], *, repeatable: bool) -> Reply:
        """Send an item on the stream and return its response.

        Args:
            item: The item, without a `cid`.
            repeatable: Whether the item is safe to resend after a broken connection.

        Raises:
            Unavailable: No node could be reached before the timeout.
            OutcomeUnknown: The request may or may not have taken effect.
        """
        link = self._open()
        try:
            return await link.ask(item, repeatable=repeatable, within_s=self.timeout_s)
        except NotDone as e:
            when = "before the client was closed" if link.closed else f"within {self.timeout_s} s"
            if not e.sent:
                raise Unavailable(e.why or f"no node could be reached {when}") from None
            what = f"no definite response to {item['op']} {when}"
            last = f"; last error: {e.last.status} {e.last.body.get('error')}" if e.last else ""
            raise OutcomeUnknown(what + last) from None

    def say(self, item: bytes) -> None:
        """Send an item without waiting for a response. Do nothing if there is no connection."""
        if self._link is not None:
            self._link.say(item)

    def tell(self) -> None:
        """Send pending flow-control credit to the server."""
        if self._link is not None:
            self._link.flush_soon()

    def forget(self, subscription: Subscription) -> None:
        """Stop tracking a closed subscription."""
        self._subscriptions.pop(subscription.cid, None)

    def began(self, message: Message) -> None:
        """Record that the application has started to process a message."""
        self._working.add(message)
        if message.suspect:
            self.suspect = message

    def done(self, message: Message) -> None:
        """Record that the client no longer holds a message."""
        if self.held.get(message.id) is message:
            del self.held[message.id]
        self._working.discard(message)
        if not self._working:
            self._rested.set()

    def leave(self, op: str, message: Message) -> None:
        """Settle a message from the lease thread, which does not depend on this event loop."""
        if self._leases is not None and self._forks == forks():
            self._leases.settle(op, message.id, message.receipt)
        self.done(message)

    def interrupted(self, message: Message) -> None:
        """Return a message whose processing was canceled.

        The first cancellation does not count as an attempt, because the application is probably
        shutting down. A second one in the same client does count, because it suggests that this
        message takes too long.
        """
        again = message.id in self._interrupted
        if len(self._interrupted) == INTERRUPTED:
            self._interrupted.clear()
        self._interrupted.add(message.id)
        message.leave("nack" if again else "release")

    async def rest(self, within_s: float) -> None:
        """Wait until no message is being processed, or until the timeout expires."""
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while self._working:
                    self._rested.clear()
                    await self._rested.wait()

    def _subscribing(self) -> list[bytes]:
        return [s.subscribing() for s in self._subscriptions.values()]

    def _credits(self) -> list[bytes]:
        return [item for s in self._subscriptions.values() if (item := s.crediting()) is not None]

    def _delivered(self, cid: int, delivery: Incoming) -> None:
        if self._leases is None:
            return  # There has never been a subscription.
        messages = delivery.messages or []
        subscription = self._subscriptions.get(cid)
        if subscription is not None:
            if delivery.visibility_ms and delivery.visibility_ms != subscription.visibility_ms:
                subscription.visibility_ms = delivery.visibility_ms
                self._leases.expect(delivery.visibility_ms)
            subscription.take(messages, delivery.receipt, self._leases.awake_ms)
            return
        for raw in messages:  # The subscription has been closed, so return its messages.
            unseen = delivered_decoder.decode(raw)
            self._leases.settle("release", unseen.id, unseen.receipt)

    def _answered(self, cid: int, reply: Reply) -> None:
        subscription = self._subscriptions.get(cid)
        if subscription is not None and reply.status >= 400:
            subscription.refused(Refused(reply.status, reply.body))

    def _shut_out(self, reply: Reply) -> None:
        for subscription in self._subscriptions.values():
            subscription.refused(Refused(reply.status, reply.body))


def _fields(
    headers: Mapping[str, Any] | None,
    delay_ms: int,
    priority: int,
    ttl_ms: int | None,
    group_id: str | None,
) -> dict[str, Any]:
    if headers is not None and isinstance(headers, Mapping):
        headers = dict(headers)
    given = {"headers": headers, "ttl_ms": ttl_ms, "group_id": group_id}
    fields = {name: value for name, value in given.items() if value is not None}
    for name, value in (("delay_ms", delay_ms), ("priority", priority)):
        # Omit only the integer 0. Send False and 0.0, so that the server rejects them.
        if value or type(value) is not int:
            fields[name] = value
    return fields


def _checked(fields: dict[str, Any]) -> dict[str, Any]:
    """Return `fields`, or raise `TypeError` or `ValueError` naming a field that is not JSON."""
    for name, value in fields.items():
        if not (value is None or type(value) is int or (type(value) is str and value.isascii())):
            to_json(value, name)
    return fields


def _base(url: str) -> str:
    url = url.strip().rstrip("/")
    return url if "://" in url else f"http://{url}"
