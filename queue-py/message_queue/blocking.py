"""The blocking client, with the same names, arguments and errors as the asyncio client.

    from message_queue.blocking import QueueClient

    q = QueueClient(["http://127.0.0.1:8000", "http://127.0.0.1:8001"])
    q.produce("jobs", {"resize": "cat.png"})
    for message in q.consume("jobs", prefetch=1):
        with message:  # Acks on success. Nacks if the block raises.
            resize(message.body)

The client is thread-safe, and a forked process opens its own connection. Prefetched messages stay
leased to this client, so use `prefetch=1` to leave waiting messages to other consumers.
"""

from __future__ import annotations

from functools import partial
from threading import current_thread
from types import TracebackType
from typing import Any, Self

from message_queue import client
from message_queue.client import (
    LeaseLost,
    MessageId,
    OutcomeUnknown,
    QueueError,
    Refused,
    Unavailable,
)
from message_queue.client.leases import install_sigterm_handler
from message_queue.vendor.nodekit.client.blocking import (
    Blocking,
    Wrapped,
    run,
    signature_of,
    submit,
    wrap_coroutine,
    wrap_iterator,
)

__all__ = [
    "LeaseLost",
    "Message",
    "MessageId",
    "OutcomeUnknown",
    "QueueClient",
    "QueueError",
    "Refused",
    "Unavailable",
]


class Message(Wrapped[client.Message]):
    """A delivered message, which is leased to this client until it is settled.

    Use it as a context manager. The message is acked when the block completes. If the block raises
    an exception, the message is nacked and the exception propagates. Alternatively, call one of
    `ack`, `nack` and `give_back`, once.
    """

    def __init__(self, inner: client.Message) -> None:
        self._inner = inner

    def inner(self) -> client.Message:
        """Return the underlying asyncio message."""
        return self._inner

    ack = wrap_coroutine(client.Message.ack)
    nack = wrap_coroutine(client.Message.nack)
    extend = wrap_coroutine(client.Message.extend)
    give_back = wrap_coroutine(client.Message.give_back)

    def __enter__(self) -> Self:
        self._inner.worker = current_thread()
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        run(self._inner.__aexit__(exc_type, error, traceback))

    @property
    def lost(self) -> bool:
        """Whether the lease was lost, so that another consumer may process the message too."""
        return self._inner.lost

    @property
    def id(self) -> str:
        """The unique ID of the message."""
        return self._inner.id

    @property
    def queue(self) -> str:
        """The name of the queue that delivered the message."""
        return self._inner.queue

    @property
    def body(self) -> Any:
        """The decoded JSON body."""
        return self._inner.body

    @property
    def text(self) -> str:
        """The body as JSON text, exactly as it was produced."""
        return self._inner.text

    @property
    def headers(self) -> dict[str, Any]:
        """The headers that the producer set."""
        return self._inner.headers

    @property
    def attempt(self) -> int:
        """The attempt number: 1, plus the number of times that processing started and failed."""
        return self._inner.attempt

    @property
    def receipt(self) -> str:
        """The receipt that identifies this delivery."""
        return self._inner.receipt

    @property
    def enqueued_at(self) -> str:
        """The time at which the message was stored, in ISO 8601 format."""
        return self._inner.enqueued_at

    @property
    def dead_letter(self) -> dict[str, str | None]:
        """The `source_id`, `source` and `reason` of a dead letter, each None for other messages."""
        return self._inner.dead_letter


class QueueClient(Blocking[client.QueueClient]):
    """A blocking client for the message queue.

    It takes the same arguments as `message_queue.client.QueueClient`, and connects on first use.
    Closing it returns prefetched messages to their queues.
    """

    @signature_of(client.QueueClient)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(partial(client.QueueClient, *args, **kwargs))
        install_sigterm_handler()

    def close(self, within_s: float | None = None) -> None:
        """Return all held messages to their queues, and disconnect.

        When called inside `with message`, for example from a signal handler, this returns
        immediately, and the client closes after that block has finished.

        Args:
            within_s: Maximum time to wait, in seconds.
        """
        inner, thread = self._client, current_thread()
        if inner is not None and any(
            message.worker is thread for message in list(inner.held.values())
        ):
            submit(inner.close())
        else:
            super().close(within_s)

    produce = wrap_coroutine(client.QueueClient.produce)
    produce_many = wrap_coroutine(client.QueueClient.produce_many)
    consume = wrap_iterator(client.QueueClient.consume, Message)
