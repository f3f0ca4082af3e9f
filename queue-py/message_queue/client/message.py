"""`Message`, the application's view of a delivered message."""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from functools import cached_property, wraps
from types import TracebackType
from typing import Any, Self

import msgspec

from message_queue.client import tracing
from message_queue.client._interruptions import is_interruption
from message_queue.client._reasons import describe_failure, reason_fields
from message_queue.client.bodies import BodyDecoder, decode_untyped
from message_queue.client.delivery import Delivery
from message_queue.client.errors import LeaseLost, QueueError
from message_queue.vendor.nodekit.client.arguments import (
    Duration,
    merge_milliseconds,
    to_milliseconds,
)
from message_queue.vendor.nodekit.client.runtime.async_only import AsyncOnly

log = logging.getLogger(__name__)

type _Method[**P] = Callable[P, Coroutine[Any, Any, None]]


def _reject_bare_duration[**P](name: str) -> Callable[[_Method[P]], _Method[P]]:
    """Make a keyword-only method's error for a positional argument explain the two units."""

    def decorate(method: _Method[P]) -> _Method[P]:
        @wraps(method)
        async def call(*args: P.args, **kwargs: P.kwargs) -> None:
            if len(args) > 1:
                raise TypeError(
                    f"{method.__name__}() takes only keyword arguments: pass {name}= in seconds, "
                    f"or {name}_ms= in milliseconds"
                )
            await method(*args, **kwargs)

        return call

    return decorate


class BaseMessage[T]:
    """The properties that the asyncio and the blocking `Message` share."""

    def __init__(self, delivery: Delivery, decode: BodyDecoder[T] = decode_untyped) -> None:
        self._delivery = delivery
        self._decode = decode
        self._loop_span = tracing.current_span()
        self._detach_trace: tracing.Detach | None = None

    def __repr__(self) -> str:
        return f"<Message {self.id} from {self.queue!r}>"

    @property
    def id(self) -> str:
        """The unique ID of the message. Redriving or restoring the message gives it a new one."""
        return self._delivery.id

    @property
    def receipt(self) -> str:
        """The receipt that identifies this delivery."""
        return self._delivery.receipt

    @property
    def visibility_ms(self) -> int:
        """The duration of the lease in milliseconds, unless it is extended."""
        return self._delivery.visibility_ms

    @property
    def settled(self) -> bool:
        """Whether the message has been acked, nacked or given back."""
        return self._delivery.settled or self._delivery.has_overlapped_ack

    @property
    def lost(self) -> bool:
        """Whether another consumer may have the message, so that the job should stop.

        This is true in each of these cases:

        * The lease has run out on this client's clock, for example during a long outage.
        * The cluster has rejected an extension or an ack.
        * The client returns the message although a thread or a subprocess may still work on it.
          That happens when the block is canceled or interrupted, when it raises a `TimeoutError` or
          an `ExceptionGroup`, and when the client, its event loop or the program ends.
        * The message was removed, for example by a purge. Settling or extending it then raises no
          error.

        Once this has returned true, it stays true, and the job may have skipped work. The end of
        the block then returns the message and raises `LeaseLost`, instead of acking it. If the job
        has finished nevertheless, call `ack`, which succeeds if the cluster still accepts it.

        A forked child detects no loss, so check this in the process that received the message.
        """
        if not self._delivery.remaining_s:
            self._delivery.was_seen_lost = True
        return self._delivery.was_seen_lost

    @property
    def topic(self) -> str | None:
        """The topic to which the message was published, or None if it was produced directly.

        A dead letter keeps its topic.
        """
        return self._delivery.fields.topic

    @property
    def queue(self) -> str:
        """The name of the queue that delivered the message."""
        return self._delivery.fields.queue

    @property
    def body(self) -> T:
        """The decoded JSON body, or an instance of the `type` that was passed to `consume`.

        Every access returns the same object. Changing it affects neither `text` nor a later
        delivery of the message. Without `type`, `Decimal` is used if a number is too large for a
        float.

        Raises:
            ValueError: The body does not match `type`, or a number is too large for Python. The
                body is still available as `text`.
        """
        return self._body

    @cached_property
    def _body(self) -> T:
        try:
            return self._decode(self._delivery.fields.body)
        except ValueError as error:
            raise ValueError(f"cannot decode the body of message {self.id}: {error}") from None

    @property
    def text(self) -> str:
        """The body as JSON text, exactly as it was produced.

        To preserve all digits, decode it with `json.loads(message.text, parse_float=Decimal)`.
        """
        return bytes(self._delivery.fields.body).decode()

    @property
    def headers(self) -> dict[str, Any]:
        """The headers that the producer set."""
        return self._headers

    @cached_property
    def _headers(self) -> dict[str, Any]:
        headers: dict[str, Any] = msgspec.json.decode(self._delivery.fields.headers)
        return headers

    @property
    def attempt(self) -> int:
        """The attempt number: 1, plus the number of times that processing started and failed."""
        return self._delivery.fields.attempt

    @property
    def suspect(self) -> bool:
        """Whether this is the last attempt at a message whose previous consumer disappeared.

        The message may have crashed that consumer, so the client processes it in isolation.
        """
        return self._delivery.fields.suspect

    @property
    def enqueued_at(self) -> str:
        """The time at which the message was stored, in ISO 8601 format."""
        return self._delivery.fields.enqueued_at

    @property
    def nack_reason(self) -> str | None:
        """The last reason with which a dead letter was nacked, or None if there was none."""
        return self._delivery.fields.nack_reason

    @property
    def dead_letter(self) -> dict[str, str | None]:
        """The `source_id`, `source` and `reason` of a dead letter, each None for other messages."""
        fields = self._delivery.fields
        return {"source_id": fields.source_id, "source": fields.source, "reason": fields.reason}


class Message[T = Any](BaseMessage[T], AsyncOnly):
    """A delivered message, which is leased to this client until it is settled.

    Use it as an asynchronous context manager. The message is acked when the block completes. If the
    block raises an exception, the message is nacked and the exception propagates. Alternatively,
    call one of `ack`, `nack` and `give_back`, once.

    If the cluster has rejected the lease or the client has been closed, entering the block raises
    `LeaseLost`, and the block does not run. If a message with a group is older than a quarter of a
    second, entering its block first confirms the lease. Any other block runs even if the lease has
    run out on the client's clock, so check `lost` if the message may have waited.

    The block's nack reports the exception's type and the innermost line of your own code as its
    reason. The exception's text is not sent, because it can contain secrets.

    If the block is canceled, or interrupted by Ctrl-C or by a signal handler that exits, the
    message returns to the queue without counting as a failed attempt. The same applies to
    `sys.exit()` with the code 0, and to any `sys.exit` outside the main thread. A nonzero exit of a
    job in the main thread counts as a failure. So does a nonzero exit from a handler of SIGALRM or
    SIGABRT, because those signals enforce time limits.

    An interruption does count if the same client cancels the same message a second time, or if the
    message has already had 15 deliveries that did not count. A job that always hangs or exits
    therefore still uses up its attempts.

    If another task calls `sys.exit`, asyncio cancels the block, so no attempt is counted. Start a
    job's child tasks in a `TaskGroup`, which raises their exit inside the block. With `gather`, the
    exit looks like a shutdown.

    A crash during the first delivery does not count as an attempt, because the server cannot know
    which prefetched message caused it. It does count if the client had to confirm the lease.

    An OpenTelemetry span that starts inside the block is a child of the producer's span. If the
    current span already belongs to that trace, it remains the parent. If you start a span between
    receiving the message and entering the block, that span stays current and gets a link to the
    producer's span. A span around the whole `consume` loop does not stay current. If you call `ack`
    without a block, pass `opentelemetry.propagate.extract(message.headers)` as your span's
    `context`.
    """

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Message) and other._delivery is self._delivery

    def __hash__(self) -> int:
        return hash(self._delivery)

    async def ack(self) -> None:
        """Acknowledge the message, which removes it from the queue permanently.

        Raises:
            LeaseLost: The lease was lost before the ack took effect.
            OutcomeUnknown: No definite response arrived before the timeout.
        """
        await self._delivery.settle("ack", {})

    @_reject_bare_duration("delay")
    async def nack(
        self, *, delay: Duration | None = None, delay_ms: int = 0, reason: str | None = None
    ) -> None:
        """Return the message to the queue as a failed attempt.

        Args:
            delay: How long to wait before the message is delivered again, in seconds or as a
                `timedelta`. The `retry_delay` of `consume` does not apply to this method.
            delay_ms: The same as `delay`, in milliseconds.
            reason: Why the attempt failed. The first 200 characters of the last reason
                become the dead letter's `nack_reason`, which every reader of that queue can see.

        Raises:
            LeaseLost: The lease was lost before the nack took effect.
            OutcomeUnknown: No definite response arrived before the timeout.
            Refused: The delay exceeds 90 days, or the message would expire before it ends. The
                message returns to the queue without a delay.
        """
        fields = {"delay_ms": merge_milliseconds("delay", delay, delay_ms, 0)}
        await self._delivery.settle("nack", fields | reason_fields(reason))

    @_reject_bare_duration("visibility")
    async def extend(
        self, *, visibility: Duration | None = None, visibility_ms: int | None = None
    ) -> None:
        """Extend the lease. This is rarely needed, because the client extends leases automatically.

        Args:
            visibility: The new duration of the lease, counted from now, in seconds or as a
                `timedelta`.
            visibility_ms: The same as `visibility`, in milliseconds.

        Raises:
            LeaseLost: The lease was already lost.
            OutcomeUnknown: No definite response arrived, as in a failover. The request is not sent
                again, because a late copy would undo a later call. The automatic extensions
                continue.
            Refused: The lease would exceed 12 hours in total.
        """
        visibility_ms = merge_milliseconds("visibility", visibility, visibility_ms)
        if visibility_ms is None:
            raise TypeError("extend() needs either visibility or visibility_ms")
        await self._delivery.extend(visibility_ms)

    async def give_back(self, *, delay: Duration = 0) -> None:
        """Return an unprocessed message to the queue without counting an attempt.

        Args:
            delay: How long to wait before the message is delivered again, in seconds or as a
                `timedelta`. The message keeps its priority and its place in its group, so the rest
                of the group waits too. It can be postponed any number of times.

        Raises:
            LeaseLost: The lease was already lost.
            OutcomeUnknown: No definite response arrived before the timeout.
            Refused: The delay exceeds 90 days or the message's lifetime (400), or a node of 0.8.0
                serves the queue (501). The message stays leased, so you can settle it in another
                way. If you catch this error, the end of the block returns the message instead of
                acking it.
        """
        if delay_ms := to_milliseconds(delay, "delay"):
            await self._delivery.postpone(delay_ms)
        else:
            await self._delivery.settle("release", {})

    async def __aenter__(self) -> Self:
        if self._delivery.needs_confirmation:
            await self._delivery.confirm_or_return()
        self._delivery.worker = asyncio.current_task()
        if self._detach_trace is None:
            self._detach_trace = tracing.attach(self.headers, self._loop_span)
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        delivery = self._delivery
        worker, delivery.worker = delivery.worker, None
        if self._detach_trace is not None:
            self._detach_trace()
            self._detach_trace = None
        # A child that was forked inside the block leaves the message to its parent.
        if delivery.settled or delivery.session.is_inherited:
            return
        if error is None and delivery.can_overlap_ack:
            delivery.ack_without_waiting()
            await asyncio.sleep(0)  # Otherwise, jobs that never await would starve the event loop.
        elif error is None and delivery.is_declined:
            delivery.abandon_in_background("the postponement was refused")
        elif error is None:
            if delivery.was_seen_lost and not delivery.is_removed:
                # The job may have stopped early, so an ack could remove an unprocessed message.
                delivery.abandon_in_background("the lease was lost")
                raise LeaseLost(self.id)
            await self.ack()
        elif is_interruption(error, worker):
            delivery.session.handle_cancellation(delivery, describe_failure(error))
        elif not isinstance(error, Exception):  # An outage must not hold up the program's exit.
            delivery.abandon_in_background(describe_failure(error), has_failed=True)
        else:
            # A timeout or a task group ends only the wait for a thread, and not its work.
            delivery.is_abandoned |= isinstance(error, TimeoutError | ExceptionGroup)
            try:
                await delivery.fail(describe_failure(error))
            except QueueError as nack_error:
                # Let the block's own exception propagate. The lease will expire anyway.
                log.warning("cannot nack message %s: %s", self.id, nack_error)


def delivery_of(message: Message) -> Delivery:
    """Return the client's internal record of a message."""
    return message._delivery
