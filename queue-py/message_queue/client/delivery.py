"""Delivered messages, subscriptions, and the client's exceptions.

A delivered message is *leased*: it is hidden from other consumers for a limited time. The client
*settles* it with an ack (done), a nack (failed attempt) or a release (not attempted). *Credit* is
the number of further messages that the server may send to a subscription.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Mapping
from types import TracebackType
from typing import Any, Protocol, Self

import msgspec

from message_queue.client.connection import Reply
from message_queue.clock import monotonic_ms
from message_queue.vendor.nodekit.formats.json_codec import decode_exactly, encode

log = logging.getLogger(__name__)


class QueueError(Exception):
    """Base class of all errors that the queue client raises."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Support pickling, which process pools use to pass exceptions between processes.

        The default implementation would call `__init__` with only the message.
        """
        return type(self).__new__, (type(self), *self.args), vars(self)


class Refused(QueueError):
    """Raised when the cluster rejects a request.

    Attributes:
        status: The HTTP status code.
        body: The decoded response body, which includes an `error` string.
    """

    def __init__(self, status: int, body: Mapping[str, Any]) -> None:
        parts = (body.get(name) for name in ("error", "field", "detail"))
        super().__init__(f"{status}: {', '.join(str(part) for part in parts if part) or 'refused'}")
        self.status = status
        self.body = body


class Unavailable(QueueError):
    """Raised when no node could be reached before the timeout. The request had no effect."""


class OutcomeUnknown(QueueError):
    """Raised when no definite response arrived in time. The request may have taken effect.

    It is safe to retry an ack, or a produce with the same `dedupe_id`.
    """


class LeaseLost(QueueError):
    """Raised when a message's lease has expired, so that it was or will be delivered again.

    Attributes:
        message_id: The ID of the message.
    """

    def __init__(self, message_id: str) -> None:
        super().__init__(f"the lease on message {message_id} was lost")
        self.message_id = message_id


class Client(Protocol):
    """The part of `QueueClient` that messages and subscriptions use."""

    held: dict[str, Message]
    """The messages that this client has received and not yet settled or returned, by ID."""
    suspect: Message | None
    """The message that is being processed in isolation, if any. See `Message.suspect`."""

    async def request(self, item: dict[str, Any], *, repeatable: bool) -> Reply:
        """Send an item and return its response, or raise `OutcomeUnknown` or `Unavailable`."""

    def flush_credit(self) -> None:
        """Send pending flow-control credit to the server."""

    def send_item(self, item: bytes) -> None:
        """Send an item without waiting for a response."""

    def remove_subscription(self, subscription: Subscription) -> None:
        """Stop tracking a closed subscription."""

    def mark_started(self, message: Message) -> None:
        """Record that the application has started to process a message."""

    def mark_finished(self, message: Message) -> None:
        """Record that the client no longer holds a message."""

    def settle_in_background(self, op: str, message: Message) -> None:
        """Settle a message from the lease thread, which does not depend on this event loop."""

    def handle_cancellation(self, message: Message) -> None:
        """Give a message back to its queue after its processing was canceled."""

    async def wait_until_idle(self, within_s: float) -> None:
        """Wait until no message is being processed, or until the timeout expires."""


class DeliveryFields(msgspec.Struct, frozen=True):
    """The fields of a delivered message, as the server sends them."""

    id: str
    queue: str
    attempt: int
    receipt: str
    enqueued_at: str
    body: msgspec.Raw
    headers: dict[str, Any]
    source_id: str | None = None
    source: str | None = None
    reason: str | None = None
    suspect: bool = False


delivered_decoder = msgspec.json.Decoder(DeliveryFields)


class DeliveryBatch:
    """Messages that were delivered together, with one receipt for all of them.

    If the application acks them all in the same event loop iteration, the client sends a single
    ack. Otherwise, it acks each message separately.
    """

    def __init__(self, client: Client, receipt: str, count: int) -> None:
        self._client = client
        self._receipt = receipt
        self._count = count
        self._acked = 0
        self._batch_ack: asyncio.Task[Reply] | None = None

    async def ack(self, message_id: str) -> Reply | None:
        """Ack one message as part of the batch. Return None if it must be acked separately."""
        self._acked += 1
        await asyncio.sleep(0)  # Give the other messages a chance to be acked.
        if self._acked < self._count:
            # Some messages are acked separately, so the batch receipt cannot be used. A count of -1
            # makes all later calls return None too.
            self._count = -1
        if self._count < 0:
            return None
        if self._batch_ack is None:
            item = {"op": "ack", "delivery": self._receipt}
            self._batch_ack = asyncio.create_task(self._client.request(item, repeatable=True))
            # Retrieve any exception, because all waiters may have been canceled.
            self._batch_ack.add_done_callback(lambda task: task.cancelled() or task.exception())
        reply = await asyncio.shield(self._batch_ack)
        if reply.status in (404, 409):
            # The error lists the messages whose ack failed, and the others were acked. An error
            # without a list applies to every message.
            lost_ids = reply.body.get("overtaken") or reply.body.get("unknown") or (message_id,)
            return reply if message_id in lost_ids else Reply(200, {})
        return reply


class Message:
    """A delivered message, which is leased to this client until it is settled.

    Use it as an asynchronous context manager. The message is acked when the block completes. If the
    block raises an exception, the message is nacked and the exception propagates. Alternatively,
    call one of `ack`, `nack` and `give_back`, once.

    If the block is canceled, or interrupted by Ctrl-C or `sys.exit`, the message returns to the
    queue without counting as a failed attempt.
    """

    def __init__(
        self,
        raw: DeliveryFields,
        subscription: Subscription,
        batch: DeliveryBatch | None = None,
        leased_ms: int = 0,
    ) -> None:
        self.id = raw.id
        """The unique ID of the message."""
        self.visibility_ms = subscription.visibility_ms
        """The duration of the lease in milliseconds, unless it is extended."""
        self.receipt = raw.receipt
        """The receipt that identifies this delivery."""
        self._raw = raw
        self._subscription = subscription
        self._batch = batch
        self.worker: object = None
        """The task or thread that is inside the message's `async with` or `with` block."""
        self.leased_until_ms = leased_ms + self.visibility_ms
        """The monotonic time until which the lease is known to be valid."""
        self._is_confirmed = raw.receipt.endswith(".1")
        """True for a first delivery, whose receipt ends with `.1`, or after `begin` succeeded."""
        self.settled = False
        self.lost = False
        """Whether the lease was lost, so that another consumer may process the message too."""

    @property
    def queue(self) -> str:
        """The name of the queue that delivered the message."""
        return self._raw.queue

    @property
    def body(self) -> Any:
        """The decoded JSON body.

        If a number is too large for a float, `Decimal` is used instead.
        """
        try:
            return msgspec.json.decode(self._raw.body)
        except msgspec.ValidationError:
            return decode_exactly(self._raw.body)

    @property
    def text(self) -> str:
        """The body as JSON text, exactly as it was produced.

        To preserve all digits, decode it with `json.loads(message.text, parse_float=Decimal)`.
        """
        return bytes(self._raw.body).decode()

    @property
    def headers(self) -> dict[str, Any]:
        """The headers that the producer set."""
        return self._raw.headers

    @property
    def attempt(self) -> int:
        """The attempt number: 1, plus the number of times that processing started and failed."""
        return self._raw.attempt

    @property
    def suspect(self) -> bool:
        """Whether this is the last attempt at a message whose previous consumer disappeared.

        The message may have crashed that consumer, so the client processes it in isolation.
        """
        return self._raw.suspect

    @property
    def enqueued_at(self) -> str:
        """The time at which the message was stored, in ISO 8601 format."""
        return self._raw.enqueued_at

    @property
    def dead_letter(self) -> dict[str, str | None]:
        """The `source_id`, `source` and `reason` of a dead letter, each None for other messages."""
        raw = self._raw
        return {"source_id": raw.source_id, "source": raw.source, "reason": raw.reason}

    async def ack(self) -> None:
        """Acknowledge the message, which removes it from the queue permanently.

        Raises:
            LeaseLost: The lease was lost before the ack took effect.
            OutcomeUnknown: No definite response arrived before the timeout.
        """
        await self._settle("ack")

    async def nack(self, delay_ms: int = 0) -> None:
        """Return the message to the queue as a failed attempt.

        Args:
            delay_ms: How long to wait before the message is delivered again.

        Raises:
            LeaseLost: The lease was lost before the nack took effect.
            OutcomeUnknown: No definite response arrived before the timeout.
        """
        await self._settle("nack", delay_ms=delay_ms)

    async def extend(self, visibility_ms: int) -> None:
        """Extend the lease. This is rarely needed, because the client extends leases automatically.

        Args:
            visibility_ms: The new duration of the lease, counted from now.

        Raises:
            LeaseLost: The lease was already lost.
            OutcomeUnknown: No definite response arrived before the timeout.
            Refused: The lease would exceed 12 hours in total.
        """
        reply = await self._request("extend", visibility_ms=visibility_ms)
        if reply.status in (404, 409):
            if not self.settled:
                self.lost = True
            raise LeaseLost(self.id)
        check(reply)

    async def give_back(self) -> None:
        """Return an unprocessed message to the queue without counting an attempt.

        Raises:
            LeaseLost: The lease was already lost.
            OutcomeUnknown: No definite response arrived before the timeout.
        """
        await self._settle("release")

    @property
    def can_start(self) -> bool:
        """Whether processing can start without first calling `begin`.

        This requires a first or confirmed delivery, with enough lease time left for the lease
        thread to extend it.
        """
        return (
            self._is_confirmed and monotonic_ms() < self.leased_until_ms - self.visibility_ms // 3
        )

    async def begin(self) -> None:
        """Confirm the lease with the server, and report that processing starts.

        If the lease is gone, set `lost`. After this call, a crash of the consumer counts as an
        attempt.
        """
        started_ms = monotonic_ms()
        reply = await self._request("extend", visibility_ms=self.visibility_ms, begun=True)
        if reply.status in (400, 404, 409):  # 400 means that the 12-hour limit was reached.
            self.lost = True
        else:
            check(reply)
            self.leased_until_ms = started_ms + self.visibility_ms
            self._is_confirmed = True

    def renew(self, raw: DeliveryFields, leased_ms: int, visibility_ms: int) -> None:
        """Adopt a new delivery of this message, which the client received while still holding it.

        This happens if the lease expired and the server chose the same client again.
        """
        self.receipt = raw.receipt
        self.visibility_ms = visibility_ms
        self.leased_until_ms = leased_ms + visibility_ms
        self._batch = None
        self.lost = False

    def settle_in_background(self, op: str) -> None:
        """Ack, nack or release the message without waiting for the response."""
        self._mark_settled()
        self._subscription.client.settle_in_background(op, self)

    async def _request(self, op: str, **fields: Any) -> Reply:
        item = {"op": op, "message_id": self.id, "receipt": self.receipt, **fields}
        return await self._subscription.client.request(item, repeatable=True)

    def _mark_settled(self) -> None:
        if self.settled:
            raise QueueError(f"message {self.id} has already been settled")
        self.settled = True
        self._subscription.free_slot()

    async def _settle(self, op: str, **fields: Any) -> None:
        self._mark_settled()
        client = self._subscription.client
        if op != "ack":
            client.held.pop(self.id, None)  # From now on, treat a redelivery as a new message.
        try:
            if op == "ack" and monotonic_ms() > self.leased_until_ms:
                # Confirm the lease first. An ack would succeed even if another consumer had
                # processed the message in the meantime.
                await self.begin()
            while not self.lost:
                receipt, reply = self.receipt, None
                if self._batch is not None and op == "ack":
                    reply = await self._batch.ack(self.id)
                if reply is None:
                    item = {"op": op, "message_id": self.id, "receipt": receipt, **fields}
                    reply = await client.request(item, repeatable=True)
                if reply.status < 400:
                    break
                if reply.status not in (404, 409):
                    raise Refused(reply.status, reply.body)
                # Retry if the message was redelivered to this client meanwhile (see `renew`).
                self.lost = receipt == self.receipt
        except asyncio.CancelledError:
            # The outcome of the processing is known, so settle the message anyway.
            client.settle_in_background(op, self)
            raise
        finally:
            client.mark_finished(self)
        if self.lost:
            raise LeaseLost(self.id)

    async def __aenter__(self) -> Self:
        self.worker = asyncio.current_task()
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.worker = None
        if self.settled:
            return
        if error is None:
            await self.ack()
        elif not isinstance(error, Exception):
            self._subscription.client.handle_cancellation(self)
        else:
            try:
                await self.nack()
            except QueueError as nack_error:
                # Let the block's own exception propagate. The lease will expire anyway.
                log.warning("cannot nack message %s: %s", self.id, nack_error)


class Subscription:
    """The client's state for one subscription: its prefetch buffer and its credit.

    The credit at the server, the credit not yet sent, and the unsettled messages always add up to
    `prefetch`.
    """

    def __init__(
        self, client: Client, cid: int, queue: str, prefetch: int, visibility_ms: int | None
    ) -> None:
        self.client = client
        self.cid = cid
        self._requested_visibility_ms = visibility_ms
        self.visibility_ms = visibility_ms or 30_000
        """The lease duration of the latest delivery: the requested one, or the queue's setting."""
        self._queue = queue
        self._prefetch = prefetch
        self._buffer: deque[Message] = deque()
        """Messages that were received but not yet yielded to the application."""
        self._unsettled = 0
        """Number of unsettled messages, including those in the buffer."""
        self._unsent_credit = 0
        self._arrived = asyncio.Event()
        """Wakes `next` after a delivery, an error or `close`."""
        self._closed = False
        self._error: Refused | None = None

    def subscribe_item(self) -> bytes:
        """Return the item that creates the subscription on a connection, with all free credit."""
        self._unsent_credit = 0
        return encode(
            {
                "op": "subscribe",
                "cid": self.cid,
                "queue": self._queue,
                "prefetch": True,
                "credit": max(0, self._prefetch - self._unsettled),
                "visibility_ms": self._requested_visibility_ms,
            }
        )

    def take_credit_item(self) -> bytes | None:
        """Return an item with the credit that was freed since the last call, or None."""
        if not self._unsent_credit or self._closed:
            return None
        credit, self._unsent_credit = self._unsent_credit, 0
        return encode({"op": "credit", "subscription": self.cid, "credit": credit})

    def on_delivery(self, messages: list[msgspec.Raw], receipt: str | None, leased_ms: int) -> None:
        """Buffer delivered messages. Their leases started no earlier than `leased_ms`."""
        batch = None
        if receipt is not None and len(messages) > 1:
            batch = DeliveryBatch(self.client, receipt, len(messages))
        held = self.client.held
        for raw in messages:
            delivered = delivered_decoder.decode(raw)
            existing = held.get(delivered.id)
            if existing is not None:
                existing.renew(delivered, leased_ms, self.visibility_ms)
                self._unsent_credit += 1
                self.client.flush_credit()
                continue
            message = Message(delivered, self, batch, leased_ms)
            held[message.id] = message
            self._buffer.append(message)
            self._unsettled += 1
        self._arrived.set()

    def fail(self, error: Refused) -> None:
        """End the subscription with an error, which `next` raises once the buffer is empty."""
        self._error = error
        self._arrived.set()

    async def next(self) -> Message | None:
        """Return the next message, or None if the subscription is closed.

        Raises:
            Refused: The server rejected the subscription.
        """
        while True:
            while not self._buffer:
                if self._error is not None:
                    raise self._error
                if self._closed:
                    return None
                self._arrived.clear()
                await self._arrived.wait()
            message = self._buffer[0]
            if message.lost:  # The application has not seen this message, so drop it silently.
                self._buffer.popleft()
                self.client.mark_finished(message)
                self.free_slot()
            elif message.can_start and self.client.suspect is None:
                self._buffer.popleft()
                self.client.mark_started(message)
                return message
            else:
                await self._prepare_to_start(message)

    async def _prepare_to_start(self, message: Message) -> None:
        """Wait until a suspect message can run in isolation, and confirm an uncertain lease."""
        if message.suspect or self.client.suspect is not None:
            await self.client.wait_until_idle(self.visibility_ms / 1000)
            self.client.suspect = None
        if not message.can_start:
            try:
                await message.begin()
            except (OutcomeUnknown, Unavailable, Refused) as error:
                # These errors normally follow a timeout, so the caller's loop does not spin.
                log.warning("cannot confirm the lease on message %s: %s", message.id, error)

    def free_slot(self) -> None:
        """Record that a message was settled, which frees one credit."""
        self._unsettled -= 1
        self._unsent_credit += 1
        self.client.flush_credit()

    def close(self) -> None:
        """Unsubscribe, and return the buffered messages to the queue."""
        if self._closed:
            return
        self._closed = True
        self._arrived.set()
        if self._error is None:
            self.client.send_item(encode({"op": "unsubscribe", "subscription": self.cid}))
        self.client.remove_subscription(self)
        while self._buffer:
            self._buffer.popleft().settle_in_background("release")


def check(reply: Reply) -> dict[str, Any]:
    """Return the body of a successful response, or raise `Refused`."""
    if reply.status >= 400:
        raise Refused(reply.status, reply.body)
    return reply.body
