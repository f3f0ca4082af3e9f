"""The blocking client, with the same names, arguments and errors as the asyncio client.

    from message_queue.blocking import QueueClient

    q = QueueClient(["http://127.0.0.1:8000", "http://127.0.0.1:8001"])
    q.produce("jobs", {"resize": "cat.png"})
    for message in q.consume("jobs", prefetch=1):
        try:
            with message:  # Acks on success. Nacks if the block raises.
                resize(message.body)
        except Exception:
            logging.exception("attempt %d failed", message.attempt)

Threads and the greenlets of gevent or eventlet can share a client, and a forked process opens its
own connection. Prefetched messages stay leased to this client, so use `prefetch=1` to leave waiting
messages to other consumers.

A forked child that continues a `consume` loop gets its own subscription.
"""

import os
import sys
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterator
from contextlib import aclosing, closing
from copy import copy
from functools import partial, wraps
from inspect import signature
from itertools import chain
from threading import current_thread
from types import TracebackType
from typing import Any, Concatenate, Self

from message_queue import client
from message_queue.client import (
    IncompleteList,
    IncompleteRedrive,
    InvalidArgument,
    LeaseLost,
    MessageId,
    Misconfigured,
    OutcomeUnknown,
    Peeked,
    PeekedMessage,
    Published,
    QueueError,
    QueueInfo,
    QueueSettings,
    Redriven,
    Refused,
    TopicInfo,
    Unavailable,
    Untrusted,
    WrongService,
    tracing,
)
from message_queue.client.bodies import BodyDecoder
from message_queue.client.delivery import Delivery
from message_queue.client.leases import sigterm_handler
from message_queue.client.message import BaseMessage, delivery_of
from message_queue.client.offers import Offers
from message_queue.client.requests import list_bodies
from message_queue.vendor.nodekit.client.runtime import forking
from message_queue.vendor.nodekit.client.runtime.background import Pending, shared_loop
from message_queue.vendor.nodekit.client.runtime.blocking import (
    Blocking,
    Wrapped,
    run,
    signature_of,
    submit,
    wrap_coroutine,
    wrap_iterator,
)

__all__ = [
    "IncompleteList",
    "IncompleteRedrive",
    "InvalidArgument",
    "LeaseLost",
    "Message",
    "MessageId",
    "Misconfigured",
    "OutcomeUnknown",
    "Peeked",
    "PeekedMessage",
    "Published",
    "QueueClient",
    "QueueError",
    "QueueInfo",
    "QueueSettings",
    "Redriven",
    "Refused",
    "TopicInfo",
    "Unavailable",
    "Untrusted",
    "WrongService",
]


def _wrap_request[**P, T](
    function: Callable[Concatenate[client.QueueClient, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[QueueClient, P], T]:
    """Wrap a method of the client, so that it leaves no timers behind in uWSGI's master process.

    A timer would wake the background thread, which must not happen while uWSGI forks a worker.
    """
    wrapped = wrap_coroutine(function)

    @wraps(function)
    def call(self: QueueClient, /, *args: P.args, **kwargs: P.kwargs) -> T:
        if forking.is_uwsgi_master() and not self._has_consumed:
            with self:
                return wrapped(self, *args, **kwargs)
        return wrapped(self, *args, **kwargs)

    return call


def _wrap_batch[**P, T](
    function: Callable[Concatenate[client.QueueClient, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[QueueClient, P], T]:
    """Wrap a method that takes `bodies`, so that the calling thread iterates over them.

    On the background thread, a generator would see other thread-local state than its caller, and a
    slow one would keep the leases of all clients from being extended.
    """
    wrapped, bind = _wrap_request(function), signature(function).bind

    @wraps(function)
    def call(self: QueueClient, /, *args: P.args, **kwargs: P.kwargs) -> T:
        bound = bind(self, *args, **kwargs)
        bound.arguments["bodies"] = list_bodies(bound.arguments["bodies"])
        return wrapped(*bound.args, **bound.kwargs)

    return call


def _wrap_settlement[**P](
    function: Callable[Concatenate[client.Message, P], Coroutine[Any, Any, None]],
) -> Callable[Concatenate[Message, P], None]:
    """Wrap a method that settles a message, so that it completes even if the caller is interrupted.

    If an exception from a signal handler canceled the call before it had started, the client would
    keep extending the message's lease.
    """

    @wraps(function)
    def call(self: Message, /, *args: P.args, **kwargs: P.kwargs) -> None:
        submit(function(self.inner(), *args, **kwargs)).result()

    return call


type _Handover[T] = tuple[Offers, BodyDecoder[T]]


def _hand_over[**P, T = Any](
    consume: Callable[Concatenate[client.QueueClient, P], AsyncGenerator[client.Message[T]]],
) -> Callable[Concatenate[client.QueueClient, P], AsyncGenerator[_Handover[T]]]:
    """Wrap `consume`, so that it yields each message together with offers of the next ones.

    A message that never reaches the caller returns to its queue. That happens if an exception from
    a signal handler interrupts the caller just as it takes the message.
    """

    @wraps(consume)
    async def call(
        self: client.QueueClient, /, *args: P.args, **kwargs: P.kwargs
    ) -> AsyncGenerator[_Handover[T]]:
        offers = None
        try:
            async with aclosing(consume(self, *args, **kwargs)) as messages:
                async for message in messages:
                    delivery = delivery_of(message)
                    offers = delivery.subscription.start_offers(delivery)
                    yield offers, message._decode
                    offers = None
        finally:
            if offers is not None and offers.unreceived is not None:
                offers.unreceived.release_if_unsettled()

    return call


def _receive[T](handover: _Handover[T]) -> Iterator[Message[T]]:
    offers, decode = handover
    return (Message(delivery, decode) for delivery in offers.take_all())


def _wrap_consume[**P, T = Any](
    consume: Callable[Concatenate[client.QueueClient, P], AsyncGenerator[client.Message[T]]],
) -> Callable[Concatenate[QueueClient, P], Generator[Message[T]]]:
    """Wrap `consume` as a generator that starts a new subscription in a forked child."""
    subscribe = wrap_iterator(_hand_over(consume), _receive)

    @wraps(subscribe)
    def call(self: QueueClient, /, *args: P.args, **kwargs: P.kwargs) -> Generator[Message[T]]:
        pid, self._has_consumed = None, True
        while pid != os.getpid():
            pid = os.getpid()
            sigterm_handler.add_user(self)
            with closing(subscribe(self, *args, **kwargs)) as handovers:
                for message in chain.from_iterable(handovers):
                    message._owner = self
                    yield message
                    if pid != os.getpid():
                        break

    return call


class Message[T = Any](BaseMessage[T], Wrapped[client.Message[T]]):
    """A delivered message, which is leased to this client until it is settled.

    Use it as a context manager. The message is acked when the block completes. If the block raises
    an exception, the message is nacked and the exception propagates. Alternatively, call one of
    `ack`, `nack` and `give_back`, once. If the cluster has rejected the lease or the client has
    been closed, entering the block raises `LeaseLost`.

    OpenTelemetry spans that start inside the block continue the producer's trace. If you start a
    span between receiving the message and entering the block, that span stays current instead.
    """

    def __init__(self, delivery: Delivery, decode: BodyDecoder[T]) -> None:
        super().__init__(delivery, decode)
        self._inner = client.Message(delivery, decode)
        self._owner: QueueClient | None = None  # Keeps the client from being garbage collected.

    def inner(self) -> client.Message[T]:
        """Return the underlying asyncio message."""
        return self._inner

    ack = _wrap_settlement(client.Message.ack)
    nack = _wrap_settlement(client.Message.nack)
    extend = wrap_coroutine(client.Message.extend)
    give_back = _wrap_settlement(client.Message.give_back)

    def __enter__(self) -> Self:
        delivery = self._delivery
        if delivery.needs_confirmation:
            try:
                run(delivery.confirm_or_return())
            except BaseException:  # A signal handler can raise before or after the coroutine runs.
                shared_loop().call_soon(delivery.release_if_unsettled)
                raise
        delivery.worker = current_thread()
        if self._detach_trace is None:
            self._detach_trace = tracing.attach(self.headers, self._loop_span)
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        delivery = self._delivery
        try:
            if error is None and delivery.can_overlap_ack:
                delivery.worker, delivery.has_overlapped_ack = None, True
                delivery.subscription.finished.append(delivery)
                shared_loop().call_soon(delivery.subscription.ack_finished)
            else:
                submit(self._inner.__aexit__(exc_type, error, traceback)).result()
        finally:
            if self._detach_trace is not None:
                self._detach_trace()
                self._detach_trace = None


class QueueClient(Blocking[client.QueueClient]):
    """A blocking client for the message queue.

    The client connects on first use, and fails over to another node when necessary. Threads and
    greenlets may share it. Closing it returns prefetched messages to their queues. It is also
    closed when it is garbage collected.

    Example:
        with QueueClient("127.0.0.1:8000,127.0.0.1:8001") as q:
            q.produce("jobs", {"n": 1})
            for message in q.consume("jobs"):
                with message:
                    print(message.body)
    """

    _client: client.QueueClient | None = None  # `__del__` also runs if `__init__` has raised.
    _has_consumed = False
    _closing: client.QueueClient | None = None
    """The asyncio client whose closing had to wait for a `with message` block."""

    @signature_of(client.QueueClient)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        # Validate the arguments now. Each process then opens its own copy of the client.
        self._template = client.QueueClient(*args, **kwargs)
        super().__init__(partial(copy, self._template))
        sigterm_handler.add_user(self)  # A thread that consumes later cannot install the handler.

    def __enter__(self) -> Self:
        sigterm_handler.add_user(self)
        return super().__enter__()

    def __del__(self) -> None:
        # The background loop would keep the connections open forever. The garbage collector may
        # run on any thread, including that loop's, so this must not wait.
        forking.check()
        if not sys.is_finalizing():
            if self._client is not None:
                Pending(shared_loop(), self._client.close()).start()
            sigterm_handler.remove_user(self)

    def inner(self) -> client.QueueClient:
        """Return the asyncio client, and open a new one if it has been closed."""
        closing_client = self._closing
        if closing_client is not None and not closing_client._is_processing_in(current_thread()):
            with self._open_lock:
                if self._client is closing_client:
                    self._client = None
                if self._closing is closing_client:
                    self._closing = None
        return super().inner()

    def close(self, within_s: float | None = None) -> None:
        """Return all held messages to their queues, and disconnect.

        When called inside `with message`, for example from a signal handler, this returns
        immediately. That message keeps its lease however long the block takes, and the client
        closes afterward. The blocks of other threads get five seconds. To let all jobs finish, call
        `stop_consuming`.

        Args:
            within_s: Maximum time to wait, in seconds.
        """
        forking.check()
        inner = self._client
        if inner is not None and inner._is_processing_in(current_thread()):
            self._closing, inner._current_session().is_closing = inner, True
            submit(inner._close(current_thread()))
        else:
            self._template._stop.is_set = False  # There may be no open copy that would do this.
            super().close(within_s)
            sigterm_handler.remove_user(self)

    @wraps(client.QueueClient.stop_consuming)
    def stop_consuming(self) -> None:  # noqa: D102 - `wraps` copies the docstring
        self._template.stop_consuming()  # All copies share the template's switch.

    produce = _wrap_request(client.QueueClient.produce)
    produce_many = _wrap_batch(client.QueueClient.produce_many)
    consume = _wrap_consume(client.QueueClient.consume)
    publish = _wrap_request(client.QueueClient.publish)
    publish_many = _wrap_batch(client.QueueClient.publish_many)
    create_topic = _wrap_request(client.QueueClient.create_topic)
    delete_topic = _wrap_request(client.QueueClient.delete_topic)
    subscribe = _wrap_request(client.QueueClient.subscribe)
    unsubscribe = _wrap_request(client.QueueClient.unsubscribe)
    subscriptions = _wrap_request(client.QueueClient.subscriptions)
    topics = _wrap_request(client.QueueClient.topics)
    create_queue = _wrap_request(client.QueueClient.create_queue)
    configure = _wrap_request(client.QueueClient.configure)
    queues = _wrap_request(client.QueueClient.queues)
    queue = _wrap_request(client.QueueClient.queue)
    peek = _wrap_request(client.QueueClient.peek)
    purge = _wrap_request(client.QueueClient.purge)
    delete_queue = _wrap_request(client.QueueClient.delete_queue)
    redrive = _wrap_request(client.QueueClient.redrive)
