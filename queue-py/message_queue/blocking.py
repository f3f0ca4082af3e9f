"""The client for programs that are not asynchronous: the same names, arguments and errors.

    from message_queue.blocking import QueueClient

    q = QueueClient(["http://127.0.0.1:8000", "http://127.0.0.1:8001"])
    q.produce("jobs", {"resize": "cat.png"})
    for message in q.consume("jobs", prefetch=1):
        with message:  # acks at the end; gives it back if the body fails
            resize(message.body)

Any thread may use it, and a forked process connects anew. It keeps the leases of what it has
fetched; `prefetch=1` leaves what is not worked on to others.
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
from message_queue.client.leases import mind_sigterm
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
    """One delivery. `with message:` acks at the end of the body, or nacks if it raises (and the
    error goes on); `ack`, `nack` and `extend` do the same by hand, once."""

    def __init__(self, inner: client.Message) -> None:
        self._inner = inner

    def inner(self) -> client.Message:
        """The asynchronous one."""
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
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        run(self._inner.__aexit__(kind, error, trace))

    @property
    def lost(self) -> bool:
        """The lease is gone: whatever is done now, somebody else may do again."""
        return self._inner.lost

    @property
    def id(self) -> str:
        """Its name in the cluster."""
        return self._inner.id

    @property
    def queue(self) -> str:
        """Where it came from."""
        return self._inner.queue

    @property
    def body(self) -> Any:
        """The JSON value that was produced."""
        return self._inner.body

    @property
    def text(self) -> str:
        """The body as it was produced."""
        return self._inner.text

    @property
    def headers(self) -> dict[str, Any]:
        """As produced."""
        return self._inner.headers

    @property
    def attempt(self) -> int:
        """1, and one more for each time that work on it had begun and failed."""
        return self._inner.attempt

    @property
    def receipt(self) -> str:
        """Names this delivery."""
        return self._inner.receipt

    @property
    def enqueued_at(self) -> str:
        """ISO 8601."""
        return self._inner.enqueued_at

    @property
    def dead_letter(self) -> dict[str, str | None]:
        """Of a dead letter: `source_id`, `source` and `reason`."""
        return self._inner.dead_letter


class QueueClient(Blocking[client.QueueClient]):
    """Connects by itself, and gives back what was fetched ahead when it is closed."""

    @signature_of(client.QueueClient)
    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(partial(client.QueueClient, *arguments, **named))
        mind_sigterm()

    def close(self, within_s: float | None = None) -> None:
        """Give back what it holds, and disconnect. Inside of a `with message:` (from a signal's
        handler, say) it waits for nothing, and the client closes when that is done."""
        inner, me = self._client, current_thread()
        if inner is not None and any(its.worker is me for its in list(inner.held.values())):
            submit(inner.close())
        else:
            super().close(within_s)

    produce = wrap_coroutine(client.QueueClient.produce)
    produce_many = wrap_coroutine(client.QueueClient.produce_many)
    consume = wrap_iterator(client.QueueClient.consume, Message)
