"""`QueueClient`, the asyncio client for producing and consuming messages."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Self, TypeForm

from message_queue.client.administration import Administration
from message_queue.client.bodies import UNTYPED, create_decoder, encode_body
from message_queue.client.delivery import check
from message_queue.client.errors import QueueError, invalid_argument
from message_queue.client.idle import IdleCheck
from message_queue.client.items import Reply
from message_queue.client.message import Message
from message_queue.client.options import DEFAULT_RETRY_DELAY_S, MIN_IDLE_S
from message_queue.client.requests import (
    check_name,
    encode_argument,
    hash_batch_key,
    list_bodies,
    message_options,
)
from message_queue.client.session import Session, StopSwitch
from message_queue.client.subscription import Subscription
from message_queue.core.placement.ring import partition_of
from message_queue.vendor.nodekit.client.arguments import (
    Duration,
    Tls,
    Urls,
    merge_milliseconds,
    to_seconds,
)
from message_queue.vendor.nodekit.client.credentials import Token
from message_queue.vendor.nodekit.client.failover import Limits, limits_for
from message_queue.vendor.nodekit.client.group import NodeGroup
from message_queue.vendor.nodekit.client.runtime.async_only import AsyncOnly
from message_queue.vendor.nodekit.client.settings import read_settings

log = logging.getLogger(__name__)

DEFAULT_TIMEOUT_S = 30.0
MAX_PREFETCH = 1000
MIN_VISIBILITY_MS = 100


class MessageId(str):
    """The ID of a produced message: a string with an additional `duplicate` attribute."""

    __slots__ = ("duplicate",)

    duplicate: bool | None
    """Whether the idempotency key had been used before, so that no new message was stored.

    None if this is unknown, because the client had to send the message twice.
    """


@dataclass(frozen=True, slots=True)
class Published:
    """The result of publishing to a topic.

    Attributes:
        copies: The number of copies that the subscribed queues receive. It is 0 if no filter
            matched, and for a duplicate.
        duplicate: Whether the idempotency key had been used before, so that nothing new was stored.
            None if this is unknown, because the client had to send the request twice.
    """

    copies: int
    duplicate: bool | None


class QueueClient(Administration, AsyncOnly):
    """An asyncio client for the message queue.

    The client connects on first use, sends each request to the queue's owner if that node is among
    `urls`, and fails over to another node when necessary. Close it with `close` or `async with`,
    which returns prefetched messages to their queues. Inside `async with`, the client belongs to
    that process and event loop. After it is closed, `async with` opens it again.

    Share one client among all tasks. Their calls then share frames and syncs, even across queues.
    A call is sent immediately if nothing else is in flight. Otherwise, it can wait up to 20 ms for
    the earlier responses.

    Example:
        async with QueueClient("127.0.0.1:8000,127.0.0.1:8001") as q:
            message_id = await q.produce("jobs", {"n": 1}, headers={"trace": "abc"})
    """

    def __init__(
        self,
        urls: Urls | None = None,
        *,
        timeout: Duration | None = None,
        tls: Tls | None = None,
        token: Token | None = None,
    ) -> None:
        """Create a client. It connects when it is first used.

        Args:
            urls: Addresses of one or more nodes, as a sequence or a comma-separated string. Each is
                `host:port`, `http://host:port` or `https://host:port`. The default is
                `$MESSAGE_QUEUE_URL`, or `127.0.0.1:8000`. A single URL can also be a load balancer
                that passes WebSockets.
            timeout: How long a request is retried before it fails, in seconds or as a `timedelta`.
                The default is 30 seconds. A stall of the program extends it by up to two minutes. A
                produce or publish that is sent close to its deadline can wait up to two seconds for
                the response, which also delays the calls behind it.
            tls: A TLS context, or the path of a PEM file with the certificate authority to trust.
                The default is `$MESSAGE_QUEUE_CA`, or the system's certificates.
            token: A bearer token, or a function that returns the current one. Producing needs the
                right `send`, and consuming `receive`. The default is `$MESSAGE_QUEUE_TOKEN`.

        Raises:
            InvalidArgument: An argument is invalid, or the CA file cannot be read.
        """
        self._settings = read_settings("message_queue", urls, token, tls)
        self._timeout_s = to_seconds(DEFAULT_TIMEOUT_S if timeout is None else timeout, "timeout")
        self._session: Session | None = None
        self._stop = StopSwitch()
        self._is_entered = False
        """Whether `async with` has tied the current session to its process and event loop."""

    async def __aenter__(self) -> Self:
        if self._session is not None and self._session.is_usable:
            if self._is_entered:
                raise QueueError("this client is already open")
        else:
            self._open_session()
        self._is_entered = True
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
        too. It waits for overlapped acks until the client's timeout. When called inside
        `async with message`, it returns immediately. That message keeps its lease however long the
        block takes, and the client closes afterward. To let all jobs finish, call `stop_consuming`.
        """
        await self._close(asyncio.current_task())

    async def _close(self, worker: object) -> None:
        """Close the client for a task, or for a thread of the blocking client."""
        self._stop.is_set = False
        if self._session is not None:
            await self._session.close(worker)

    def _open_session(self) -> Session:
        session = Session(self._settings, self._timeout_s, self._stop)
        self._session = self._stop.session = session
        session.connection.start()
        return session

    def _current_session(self) -> Session:
        """Return the session. Without `async with`, each process and event loop gets a new one."""
        session = self._session
        if session is None or (
            not self._is_entered and (session.is_inherited or session.loop.is_closed())
        ):
            return self._open_session()
        return session

    def _is_processing_in(self, worker: object) -> bool:
        """Return whether a thread is inside the `with` block of one of this client's messages."""
        return self._session is not None and bool(self._session.blocks_of(worker))

    @property
    def timeout_s(self) -> float:
        """The time in seconds for which a request is retried before it fails."""
        return self._timeout_s

    @timeout_s.setter
    def timeout_s(self, timeout_s: float) -> None:
        self._timeout_s = to_seconds(timeout_s, "timeout")
        if self._session is not None:
            self._session.timeout_s = self._timeout_s

    @property
    def connections(self) -> int:
        """The number of times that the client has connected to the cluster.

        More than one means that the client has failed over.
        """
        if self._session is None or not self._session.connection.has_connected:
            return 0
        return 1 + self._session.connection.failovers

    @property
    def frames(self) -> int:
        """The number of WebSocket frames sent so far. Concurrent requests share frames."""
        return self._session.connection.frames if self._session is not None else 0

    # --- Producing --------------------------------------------------------------------------------

    async def produce(
        self,
        queue: str,
        body: Any,
        *,
        headers: Mapping[str, Any] | None = None,
        delay: Duration | None = None,
        delay_ms: int = 0,
        priority: int = 0,
        ttl: Duration | None = None,
        ttl_ms: int | None = None,
        idempotency_key: str | None = None,
        group_id: str | None = None,
        once: bool = True,
    ) -> MessageId:
        """Add a message to a queue, and wait until a majority of its replicas has stored it.

        One client's messages for a queue are stored in the order in which the calls started. The
        client keeps one request in flight for each queue, and combines the calls that arrive
        meanwhile. One queue therefore takes at most 1,000 messages or 1 MiB from a client in each
        round trip. A call that is invalid or too large fails alone.

        If the queue or the node is full, the call is retried until the timeout, and later calls for
        that queue wait behind it. The pause between retries doubles from 2 ms to 0.25 s, or to 1 s
        while the queue accepts nothing, and shrinks again near the timeout. Different clients are
        not served in a strict order.

        If the call is canceled or interrupted, its retries stop. The message may have been stored,
        or may still be stored after later ones.

        Inside an OpenTelemetry span, the headers `traceparent` and `tracestate` are added, unless
        `headers` has its own `traceparent`. Baggage is not sent.

        Args:
            queue: Name of the queue. It is created if it does not exist.
            body: A dataclass, a `msgspec.Struct`, a `dict` with `str` keys, a `list`, `str`, `int`,
                finite `float`, `bool` or None, nested in any way. A tuple, an enum, a date or a
                `Decimal` must be in a field that is annotated with its type. Otherwise a consumer
                would get another type, so the call raises `TypeError`.
            headers: Metadata for consumers. The values must be JSON scalars.
            delay: How long the message stays invisible to consumers, in seconds or as a
                `timedelta`. It must be shorter than `ttl` and the queue's retention period.
            delay_ms: The same as `delay`, in milliseconds.
            priority: A number from 0 to 9. Messages with a higher priority are delivered first.
            ttl: How long the message is kept before it expires, in seconds or as a `timedelta`.
                This includes the delay. By default, only the queue's retention period applies.
            ttl_ms: The same as `ttl`, in milliseconds.
            idempotency_key: A second message with the same key is not stored if it arrives within
                five minutes.
            group_id: Messages with the same group ID are delivered one at a time, in order.
            once: Whether to generate an idempotency key if none is given, so that the client can
                retry safely. This costs the cluster a small extra record. Without any key, a broken
                connection raises `OutcomeUnknown`.

        Returns:
            The ID of the message. Its `duplicate` attribute shows whether it was deduplicated.

        Raises:
            Refused: The request is invalid (400), forbidden (401 or 403) or too large (413), or a
                temporary error (429, 503 or 507) lasted until the timeout.
            Unavailable: No node could be reached before the timeout.
            OutcomeUnknown: The message may have been stored, or may still be stored later.
            TypeError: An argument has a type that JSON cannot represent.
            InvalidArgument: An argument is invalid or too large.
        """
        item = message_options(headers, delay, delay_ms, priority, ttl, ttl_ms, group_id)
        item["op"], item["queue"] = "produce", check_name(queue, "queue")
        reply = await self._send_one(queue, item, body, idempotency_key, once)
        message_id = MessageId(check(reply)["id"])
        message_id.duplicate = _is_duplicate(reply)
        return message_id

    async def produce_many(
        self,
        queue: str,
        bodies: Iterable[Any],
        *,
        headers: Mapping[str, Any] | None = None,
        delay: Duration | None = None,
        delay_ms: int = 0,
        priority: int = 0,
        ttl: Duration | None = None,
        ttl_ms: int | None = None,
        idempotency_key: str | None = None,
        group_id: str | None = None,
        once: bool = True,
    ) -> list[str]:
        """Add up to 1000 messages to a queue atomically.

        The options apply to every message. See `produce` for details and for the exceptions.

        A batch needs room for all its messages together. In a full queue, it can therefore time out
        while other clients' single messages take each free slot. To avoid that, use concurrent
        `produce` calls. A batch of more than the queue's `max_length` fails immediately with 429.

        Args:
            queue: Name of the queue. It is created if it does not exist.
            bodies: The message bodies, each a value that can be serialized as JSON.
            headers: Metadata for consumers.
            delay: How long the messages stay invisible to consumers.
            delay_ms: The same as `delay`, in milliseconds.
            priority: A number from 0 to 9. Messages with a higher priority are delivered first.
            ttl: How long the messages are kept before they expire.
            ttl_ms: The same as `ttl`, in milliseconds.
            idempotency_key: If the batch is sent again with the same key within five minutes, its
                messages are not stored again. A batch is identified by the key and its number of
                messages, not by their bodies, so use a new key for a different batch.
            group_id: Messages with the same group ID are delivered one at a time, in order.
            once: Whether to generate idempotency keys if none is given, so that the client can
                retry safely.

        Returns:
            The IDs of the messages, in the order of `bodies`.
        """
        options = message_options(headers, delay, delay_ms, priority, ttl, ttl_ms, group_id)
        item = {"op": "produce", "queue": check_name(queue, "queue")}
        reply = await self._send_many(queue, item, bodies, options, idempotency_key, once)
        ids: list[str] = check(reply)["ids"]
        return ids

    async def _send_one(
        self, name: str, item: dict[str, Any], body: Any, key: str | None, once: bool
    ) -> Reply:
        """Add a message to `item`, and send it to the owner of the queue or topic `name`."""
        item["body"] = encode_body(body)
        session = self._current_session()
        if key is not None:
            item["dedupe_id"] = encode_argument(key, "idempotency_key")
        elif once:
            item["dedupe_id"] = session.next_idempotency_key()
        return await session.produce(partition_of(name), name, item, once or key is not None)

    async def _send_many(
        self,
        name: str,
        item: dict[str, Any],
        bodies: Iterable[Any],
        options: dict[str, Any],
        key: str | None,
        once: bool,
    ) -> Reply:
        """Do the same as `_send_one` for a batch of messages with the same options."""
        messages = [{"body": encode_body(body), **options} for body in list_bodies(bodies)]
        session = self._current_session()
        if key is not None:
            prefix = hash_batch_key(key, len(messages))
            for position, message in enumerate(messages):
                message["dedupe_id"] = f"{prefix}-{position}"
        elif once:
            for message in messages:
                message["dedupe_id"] = session.next_idempotency_key()
        item["messages"] = messages
        return await session.produce(partition_of(name), name, item, once or key is not None)

    # --- Consuming --------------------------------------------------------------------------------

    async def consume[T = Any](
        self,
        queue: str,
        *,
        type: TypeForm[T] = UNTYPED,
        prefetch: int = 10,
        visibility: Duration | None = None,
        visibility_ms: int | None = None,
        retry_delay: Duration = DEFAULT_RETRY_DELAY_S,
        overlap_acks: bool = False,
        idle: Duration | None = None,
    ) -> AsyncGenerator[Message[T]]:
        """Iterate over a queue's messages as they arrive, until `stop_consuming` or `close`.

        Settle each message by using it as a context manager, or with `ack` or `nack`. Several
        messages can be processed concurrently. Leaving the loop returns the prefetched messages to
        the queue. While the cluster is unavailable, the iterator waits. Messages that a failover
        loses on their way to the client are delivered again immediately, and do not count as an
        attempt.

        Purging or deleting the queue raises no error here. The client can still yield its
        prefetched messages until it next extends their leases, which it does after a third of the
        `visibility`. The `lost` of a message that is being processed then becomes true.

        One client can consume from up to 1,024 queues through each node.

        Args:
            queue: Name of the queue.
            type: The type of each message's `body`: a dataclass, a `msgspec.Struct`, or any other
                type that msgspec can decode. Unknown fields are ignored, and missing ones get their
                defaults. A body is decoded when it is read, so a mismatch fails only that attempt.
            prefetch: Maximum number of unsettled messages, from 1 to 1000.
            visibility: How long a message stays hidden from other consumers if this client crashes,
                in seconds or as a `timedelta`. While the client runs, it extends the leases. The
                minimum is 0.1 seconds, and the default is the queue's setting.
            visibility_ms: The same as `visibility`, in milliseconds.
            retry_delay: How long a message waits for its second attempt if its block raises an
                exception, in seconds or as a `timedelta`. The delay doubles with each further
                attempt, and never exceeds one hour. A message that would expire meanwhile waits
                for half of its remaining time instead. A waiting message does not count toward
                `prefetch`, but it holds up the rest of its group. The default is 2 seconds, and 0
                retries immediately.
            overlap_acks: Whether the end of a message's block sends the ack without waiting until
                it is stored, so that the next job starts sooner. At most `prefetch` jobs are then
                running or unconfirmed, and a crash can repeat that many. A failed ack raises no
                error, but is logged and sets the message's `lost`. Closing the iterator or the
                client waits for the acks. `Message.ack` always waits for its confirmation.
            idle: End the loop when no message has arrived, and none has been inside its block, for
                this long, in seconds or as a `timedelta`. The minimum is 0.1 seconds. The client
                first checks with the cluster, so an outage never looks like an empty queue. Delayed
                messages do not keep the loop running. If this loop has nacked or postponed some of
                them, it logs a warning.

        Yields:
            Each delivered message.

        Raises:
            Refused: The server rejected the subscription.
            Untrusted: The nodes' certificates cannot be verified.
            WrongService: The URLs do not lead to the message queue.
            Unavailable: With `idle`, no node could confirm that the queue is empty before the
                client's timeout.
            InvalidArgument: An option is out of range, or msgspec cannot decode `type`.
        """
        decode = create_decoder(type)
        subscription = self._subscribe(
            queue,
            prefetch,
            visibility_ms=merge_milliseconds("visibility", visibility, visibility_ms),
            retry_delay_s=to_seconds(retry_delay, "retry_delay"),
            overlaps_acks=overlap_acks,
            idle_s=None if idle is None else to_seconds(idle, "idle"),
        )
        async with aclosing(subscription):
            while (delivery := await subscription.next()) is not None:
                yield Message(delivery, decode)
        if subscription.left_delayed:
            log.warning(
                "messages that still await a retry in %s: %d", queue, subscription.left_delayed
            )

    def _subscribe(
        self,
        queue: str,
        prefetch: int,
        *,
        visibility_ms: int | None = None,
        retry_delay_s: float = DEFAULT_RETRY_DELAY_S,
        overlaps_acks: bool = False,
        idle_s: float | None = None,
        check_timeout_s: float | None = None,
    ) -> Subscription:
        """Start the subscription of `consume` or of a command.

        `check_timeout_s` replaces the client's timeout in the check that follows `idle_s`.
        """
        if type(prefetch) is not int or not 1 <= prefetch <= MAX_PREFETCH:
            raise invalid_argument(
                f"prefetch must be an integer between 1 and {MAX_PREFETCH}, got {prefetch!r}"
            )
        if visibility_ms is not None and visibility_ms < MIN_VISIBILITY_MS:
            raise invalid_argument(
                f"the visibility must be at least {MIN_VISIBILITY_MS} ms, got {visibility_ms} ms"
            )
        if idle_s is not None and idle_s < MIN_IDLE_S:
            raise invalid_argument(f"idle must be at least {MIN_IDLE_S} seconds, got {idle_s}")
        check_name(queue, "queue")
        if self._stop.is_set:
            log.warning("not consuming from %s, because stop_consuming() has been called", queue)
        session, timeout_s = self._current_session(), check_timeout_s or self._timeout_s
        group = session.connection.group
        idle = None if idle_s is None else IdleCheck(group, queue, idle_s, timeout_s)
        subscription = Subscription(
            session,
            queue,
            prefetch,
            visibility_ms,
            retry_delay_s,
            overlaps_acks=overlaps_acks,
            idle=idle,
        )
        session.add_subscription(subscription)
        return subscription

    def stop_consuming(self) -> None:
        """End every `consume` loop of this client, and let the running jobs finish.

        Prefetched messages return to their queues without counting an attempt. The client stays
        open, so running jobs keep their leases, and can produce and ack.

        This returns immediately, and is safe in a signal handler and in any thread. Until the
        client is closed, a loop that starts later ends immediately too. A signal that arrives while
        the worker starts is therefore not lost.
        """
        self._stop.set()

    # --- Topics -----------------------------------------------------------------------------------

    async def publish(
        self,
        topic: str,
        body: Any,
        *,
        headers: Mapping[str, Any] | None = None,
        delay: Duration | None = None,
        delay_ms: int = 0,
        priority: int = 0,
        ttl: Duration | None = None,
        ttl_ms: int | None = None,
        idempotency_key: str | None = None,
        group_id: str | None = None,
        once: bool = True,
    ) -> Published:
        """Send a message to every queue that is subscribed to a topic and whose filter matches.

        When this returns, the message is stored durably and will reach all those queues, even if
        nodes crash. See `produce` for details of the options and for the other exceptions.

        Args:
            topic: Name of the topic.
            body: Any value that can be serialized as JSON.
            headers: Metadata for consumers and for the subscriptions' filters.
            delay: How long the copies stay invisible to consumers.
            delay_ms: The same as `delay`, in milliseconds.
            priority: A number from 0 to 9. Messages with a higher priority are delivered first.
            ttl: How long the copies are kept before they expire.
            ttl_ms: The same as `ttl`, in milliseconds.
            idempotency_key: A second message with the same key is not published if it arrives
                within five minutes.
            group_id: Messages with the same group ID are delivered one at a time, in order.
            once: Whether to generate an idempotency key if none is given.

        Returns:
            The number of copies, and whether the message was deduplicated.

        Raises:
            Refused: The topic does not exist (404), or the request was rejected as in `produce`.
        """
        item = message_options(headers, delay, delay_ms, priority, ttl, ttl_ms, group_id)
        item["op"], item["topic"] = "publish", check_name(topic, "topic")
        reply = await self._send_one(topic, item, body, idempotency_key, once)
        return Published(check(reply)["copies"], _is_duplicate(reply))

    async def publish_many(
        self,
        topic: str,
        bodies: Iterable[Any],
        *,
        headers: Mapping[str, Any] | None = None,
        delay: Duration | None = None,
        delay_ms: int = 0,
        priority: int = 0,
        ttl: Duration | None = None,
        ttl_ms: int | None = None,
        idempotency_key: str | None = None,
        group_id: str | None = None,
        once: bool = True,
    ) -> Published:
        """Publish up to 1000 messages to a topic atomically.

        The options apply to every message. See `publish` for details and for the exceptions.

        Args:
            topic: Name of the topic.
            bodies: The message bodies, each a value that can be serialized as JSON.
            headers: Metadata for consumers and for the subscriptions' filters.
            delay: How long the copies stay invisible to consumers.
            delay_ms: The same as `delay`, in milliseconds.
            priority: A number from 0 to 9. Messages with a higher priority are delivered first.
            ttl: How long the copies are kept before they expire.
            ttl_ms: The same as `ttl`, in milliseconds.
            idempotency_key: If the batch is sent again with the same key within five minutes, its
                messages are not stored again. A batch is identified by the key and its number of
                messages, not by their bodies, so use a new key for a different batch.
            group_id: Messages with the same group ID are delivered one at a time, in order.
            once: Whether to generate idempotency keys if none is given, so that the client can
                retry safely.

        Returns:
            The total number of copies.
        """
        options = message_options(headers, delay, delay_ms, priority, ttl, ttl_ms, group_id)
        item = {"op": "publish", "topic": check_name(topic, "topic")}
        reply = await self._send_many(topic, item, bodies, options, idempotency_key, once)
        return Published(check(reply)["copies"], _is_duplicate(reply))

    def _connect(self) -> tuple[NodeGroup, Limits]:
        session = self._current_session()
        session.check_usable()
        return session.connection.group, limits_for(self._timeout_s)


def _is_duplicate(reply: Reply) -> bool | None:
    is_duplicate: bool = reply.body.get("duplicate", False)
    # After a resend, the duplicate may be this client's own first attempt.
    return None if is_duplicate and reply.again else is_duplicate
