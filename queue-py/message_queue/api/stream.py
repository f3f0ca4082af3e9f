"""`GET /stream`: producing and consuming over one WebSocket. See `frames.py` for the format.

Each request item is started with a callback, so many can be in flight without a task for each. Acks
that arrive on any stream in the same step are sent to their leaders together. Each subscription has
a task that consumes while it has credit. All output that one step produces for a client is sent as
one frame.

The numbers of connections, subscriptions and items in flight are limited, and so is credit. If a
client does not read its output, the server stops reading the client's input.

When a connection closes, deliveries that were not yet written to it are undone. Those that were
written stay leased until their leases expire, so the client can reconnect to any node and settle
them.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, assert_never

from aiohttp import WSCloseCode, web

from message_queue.api import frames
from message_queue.api.acks import PendingAck, by_ids, settle, whole, whole_answer
from message_queue.api.frames import (
    AckItem,
    Bad,
    Cid,
    CreditItem,
    ExtendItem,
    Item,
    NackItem,
    ProduceItem,
    ReleaseItem,
    SubscribeItem,
    UnsubscribeItem,
)
from message_queue.api.schemas import check_name, known_id, new_messages
from message_queue.api.service import Delivered, Service
from message_queue.api.websocket import TEXT, WebSocket
from message_queue.core.operations import (
    MAX_WAIT_MS,
    Answer,
    Consume,
    Direct,
    Extend,
    Nack,
    Produce,
)
from message_queue.metrics import Metrics
from message_queue.node.step_scheduler import StepScheduler
from message_queue.vendor.nodekit.http.errors import ApiError

log = logging.getLogger(__name__)

MAX_STREAMS = 4096
"""Maximum number of stream connections per node."""
MAX_SUBSCRIPTIONS = 64
"""Maximum number of subscriptions per connection."""
MAX_UNDER_WAY = 4096
"""Maximum number of items per connection that await a response. Further ones get 429."""
UNSENT_BYTES = 4 << 20
"""While more output than this is buffered, the server does not read from the client."""
FRAME_BYTES = 1 << 20
HEARTBEAT_S = 15.0
FLUSH_S = 0.3
"""How long a stopping node waits for responses in flight, and then for the close handshake."""
PUT_OFF_S = 0.03
"""How long a delivery may wait for the response to an ack, so that both share a frame.

This applies only while the client holds at least half its window.
"""
_DRY_S = (0.05, 0.2)
_TROUBLE_S = (0.1, 0.5)
_OK = Answer(200, b'{"status":"ok"}')


class Streams:
    """The set of all stream connections of a node.

    `max_bytes` is the size limit for a client's frame.
    """

    def __init__(
        self, service: Service, metrics: Metrics, max_bytes: int, turn: StepScheduler
    ) -> None:
        self.turn = turn
        self.service = service
        self.metrics = metrics
        self._max_bytes = max_bytes
        self._open: set[_Stream] = set()
        self._closed = False
        self._loop = asyncio.get_running_loop()
        self.acks: list[PendingAck] = []
        """Acks received on any stream during the current step, which are sent to their leaders
        together.
        """
        self.put_off: dict[_Stream, float] = {}
        """The deadline of each stream whose deliveries wait for an ack's response, oldest first."""
        self._timer: asyncio.TimerHandle | None = None

    async def serve(self, request: web.BaseRequest) -> web.StreamResponse:
        """Upgrade the request to a WebSocket, and serve it until it closes."""
        if request.headers.get("Upgrade", "").lower() != "websocket":
            raise ApiError(426, "WebSocket upgrade required", headers={"Upgrade": "websocket"})
        if self._closed or len(self._open) >= MAX_STREAMS:
            reason = "Node is stopping" if self._closed else "Too many streams"
            raise ApiError(503, reason, headers={"Retry-After": "1"}, definite=True)
        stream = _Stream(self)
        self._open.add(stream)
        try:
            return await stream.run(request, self._max_bytes)
        finally:
            self._open.discard(stream)

    async def stop(self) -> None:
        """Reject new items, wait briefly for those in flight, and close all connections.

        The close code 1001 (going away) makes clients reconnect to another node.
        """
        self._closed = True
        await asyncio.gather(*(stream.stop() for stream in list(self._open)))

    def settle(self) -> None:
        """Send the collected acks to their leaders."""
        acks, self.acks = self.acks, []
        if acks:
            settle(acks, self.service, self.metrics)

    def wait_for_acks(self, stream: _Stream) -> None:
        """Resume the stream's deferred deliveries after `MAX_DELIVERY_DEFER_S` at the latest."""
        due_s = self.put_off[stream] = self._loop.time() + PUT_OFF_S
        if self._timer is None:
            self._timer = self._loop.call_at(due_s, self._feed_late, due_s)

    def _feed_late(self, now_s: float) -> None:
        """Resume the streams whose deadline has passed, and set the timer for the next one.

        All streams share one timer, because most of them resume long before their deadline.
        """
        self._timer = None
        for stream, due_s in list(self.put_off.items()):
            if due_s > now_s:
                self._timer = self._loop.call_at(due_s, self._feed_late, due_s)
                return
            stream.feed_later()


class _Stream:
    """One WebSocket connection. All methods run on the event loop."""

    def __init__(self, streams: Streams) -> None:
        self._ws: WebSocket
        self._loop = asyncio.get_running_loop()
        self._streams = streams
        self._turn = streams.turn
        self._service = streams.service
        self._metrics = streams.metrics
        self._unsent: list[bytes] = []
        self._unsent_bytes = 0
        self._undelivered: dict[int, Delivered] = {}
        """The deliveries in `_unsent`, by index. They are undone if the connection closes."""
        self._flushing = False
        self._drained: asyncio.Event | None = None
        """Present while the output buffer is too large.

        Reading and delivering pause until it is set.
        """
        self._under_way = 0
        self._subscriptions: dict[Cid, Subscriber] = {}
        self._acking = 0
        self._later: list[Subscriber] = []
        """Subscriptions with credit whose delivery waits for the response to an ack."""
        self._closed = False
        self._stopping = False
        self._idle = asyncio.Event()
        """Set once the stream is stopping and has nothing in flight or unsent."""

    async def run(self, request: web.BaseRequest, max_bytes: int) -> web.StreamResponse:
        """Serve the connection until either side closes it."""
        self._ws = WebSocket(request, self._take, max_bytes=max_bytes, heartbeat_s=HEARTBEAT_S)
        try:
            await self._ws.closed()
        finally:
            self._closed = True
            self._ws.end()
            for delivered in self._undelivered.values():
                delivered.undo()
            self._undelivered.clear()
            self._unsent.clear()
            self._streams.put_off.pop(self, None)
            feeders = [subscription.task for subscription in self._subscriptions.values()]
            for task in feeders:
                task.cancel()
            await asyncio.gather(*feeders, return_exceptions=True)
        return web.Response()

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Abort the connection if a subscription's task has ended without being canceled."""
        if task.cancelled() or self._closed:
            return
        if (failure := task.exception()) is not None:
            log.error("stream task '%s' failed", task.get_name(), exc_info=failure)
        self._ws.abort()

    async def stop(self) -> None:
        """Stop delivering, wait briefly for the items in flight, and close the connection."""
        self._stopping = True
        self._note_idle()
        for subscription in self._subscriptions.values():
            subscription.task.cancel()
        with suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_S):
                await self._idle.wait()
        self._ws.close(WSCloseCode.GOING_AWAY, "node is stopping")
        with suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_S):
                await self._ws.closed()

    # --- Input ------------------------------------------------------------------------------------

    def _take(self, opcode: int, payload: bytes) -> None:
        if opcode != TEXT:
            self._ws.close(WSCloseCode.UNSUPPORTED_DATA, "only text frames are supported")
            return
        for item in frames.parse(payload):
            self._metrics.requests += 1
            if type(item) is Bad:
                self._fail(item.cid, item.error)
                continue
            try:
                self._do(item)
            except ApiError as error:
                self._fail(item.cid, error)

    def _do(self, item: Item) -> None:
        """Start processing an item. Raise `ApiError` if it is rejected immediately."""
        if self._stopping:
            raise ApiError(503, "Node is stopping", definite=True)
        if self._under_way >= MAX_UNDER_WAY:
            raise ApiError(429, "Too many items under way", limit=MAX_UNDER_WAY, definite=True)
        if type(item) is ProduceItem:
            messages, batch = new_messages(item)
            self._begin(item.cid, Produce(check_name(item.queue, "queue"), messages, batch))
        elif type(item) is AckItem:
            if item.delivery is None:
                ack, acks = by_ids(item, partial(self._acked, item.cid)), self._streams.acks
                if not acks:
                    self._turn.at_end(self._streams.settle)
                acks.append(ack)
                self._under_way += 1
                self._acking += 1
                return
            operation = whole(item)
            self._begin(item.cid, operation, partial(self._acked_whole, operation.partition))
        elif type(item) is CreditItem:
            found = self._subscription(item.subscription)
            found.add(item.credit)
            if item.cid is not None:
                self._answer(item.cid, _OK)
            if self._acking and found.has_plenty():
                self._put_off(found)
            elif found.waits and found.credit:
                self._feed_now(found)
        elif isinstance(item, NackItem):
            self._begin(item.cid, Nack(*known_id(item.message_id), item.receipt, item.delay_ms))
        elif isinstance(item, ReleaseItem):
            self._begin(item.cid, Nack(*known_id(item.message_id), item.receipt, unseen=True))
        elif isinstance(item, ExtendItem):
            name = known_id(item.message_id)
            self._begin(item.cid, Extend(*name, item.receipt, item.visibility_ms, item.begun))
        elif isinstance(item, SubscribeItem):
            self._subscribe(item)
        elif isinstance(item, UnsubscribeItem):
            self._subscription(item.subscription).task.cancel()
            del self._subscriptions[item.subscription]
            self._answer(item.cid, Answer(200, b'{"status":"unsubscribed"}'))
        else:
            assert_never(item)

    def _begin(
        self,
        cid: Cid | None,
        operation: Direct,
        done: Callable[[Cid | None, Answer], None] | None = None,
    ) -> None:
        if self._acking:
            self._streams.settle()  # Acks that this client sent earlier must not be overtaken.
        self._under_way += 1
        self._service.begin(operation, partial(done or self._done, cid))

    def _done(self, cid: Cid | None, reply: Answer) -> None:
        self._under_way -= 1
        self._answer(cid, reply)
        if self._stopping:
            self._note_idle()

    def _note_idle(self) -> None:
        if self._stopping and not (self._under_way or self._unsent):
            self._idle.set()

    def _fail(self, cid: Cid | None, error: ApiError) -> None:
        self._answer(cid, frames.failure(error))

    def _acked_whole(self, partition: int, cid: Cid | None, reply: Answer) -> None:
        acknowledged, answer = whole_answer(partition, reply)
        self._metrics.acked += acknowledged
        self._done(cid, answer)

    def _acked(self, cid: Cid | None, answer: Answer) -> None:
        self._acking -= 1
        self._done(cid, answer)
        if self._later:
            self.feed_later()

    # --- Subscriptions ----------------------------------------------------------------------------

    def _subscribe(self, item: SubscribeItem) -> None:
        if item.cid in self._subscriptions:
            raise ApiError(409, "Subscription exists", subscription=item.cid)
        if len(self._subscriptions) >= MAX_SUBSCRIPTIONS:
            raise ApiError(429, "Too many subscriptions", limit=MAX_SUBSCRIPTIONS)
        queue = check_name(item.queue, "queue")
        body = b'{"status":"subscribed"}'
        self._answer(item.cid, Answer(200, body))
        self._subscriptions[item.cid] = Subscriber(item.cid, queue, item, self._feed, self._ended)

    def _subscription(self, cid: Cid) -> Subscriber:
        found = self._subscriptions.get(cid)
        if found is None:
            raise ApiError(404, "No such subscription", subscription=cid)
        return found

    def _feed_now(self, subscription: Subscriber) -> None:
        """Deliver ready messages immediately to a subscription that has just received credit.

        The subscription's task is woken only if credit remains afterward.
        """
        if self._drained is None:
            delivered = self._service.consume_now(subscription.next())
            if delivered is not None:
                reply = delivered.answer
                subscription.credit -= reply.messages
                self._put(frames.delivery(subscription.cid, reply), delivered)
        if subscription.credit:
            subscription.wake()

    def _put_off(self, subscription: Subscriber) -> None:
        """Delay a subscription's delivery, so that it shares a frame with the next ack response."""
        if subscription not in self._later:
            if not self._later:
                self._streams.wait_for_acks(self)
            self._later.append(subscription)

    def feed_later(self) -> None:
        """Deliver to the subscriptions that were deferred."""
        later, self._later = self._later, []
        self._streams.put_off.pop(self, None)
        for subscription in later:
            current = self._subscriptions.get(subscription.cid) is subscription
            if current and subscription.waits and subscription.credit and not self._closed:
                self._feed_now(subscription)

    async def _feed(self, subscription: Subscriber) -> None:
        """Consume and send messages while the subscription has credit.

        The service finds the current leader for each consume, so the subscription survives leader
        changes. Canceling this task leaves no message leased.
        """
        while True:
            await subscription.has_credit()
            asked_s = self._loop.time()
            delivered = await self._service.consume(subscription.next())
            reply = delivered.answer
            if reply.status == 200:
                subscription.credit -= reply.messages
                self._put(frames.delivery(subscription.cid, reply), delivered)
                if self._drained is not None:
                    await self._drained.wait()
            elif reply.status != 204:
                self._put(frames.trouble(subscription.cid, reply), None)
                await asyncio.sleep(random.uniform(*_TROUBLE_S))  # noqa: S311 - jitter
            elif self._loop.time() - asked_s < MAX_WAIT_MS / 2000:
                # The long poll returned early because the leader has too many waiters.
                await asyncio.sleep(random.uniform(*_DRY_S))  # noqa: S311 - jitter

    # --- Output -----------------------------------------------------------------------------------

    def _answer(self, cid: Cid | None, reply: Answer) -> None:
        if reply.status >= 400:
            self._metrics.errors += 1
        if cid is not None or reply.status >= 400:
            self._put(frames.answer(cid, reply), None)

    def _put(self, item: bytes, delivered: Delivered | None) -> None:
        if self._closed:
            if delivered is not None:
                delivered.undo()
            return
        if delivered is not None:
            self._undelivered[len(self._unsent)] = delivered
        self._unsent.append(item)
        self._unsent_bytes += len(item)
        if not self._flushing:
            self._flushing = True
            self._turn.at_end(self.flush)
        if self._unsent_bytes > UNSENT_BYTES and self._drained is None:
            self._drained = asyncio.Event()
            self._ws.pause_reading()

    def flush(self) -> None:
        """Write buffered items until the transport is full.

        If the connection closes first, `run` undoes the deliveries that were not written.
        """
        ws = self._ws
        while self._unsent:
            if ws.full:
                ws.when_drained(self.flush)
                return
            part = self._unsent
            if self._unsent_bytes > FRAME_BYTES:
                part = self._first(FRAME_BYTES)
            if not ws.send(b"[%b]" % b",".join(part), TEXT):
                return
            self._sent(part)
        self._flushing = False
        if self._stopping:
            self._note_idle()

    def _first(self, most_bytes: int) -> list[bytes]:
        """Return about `max_bytes` of the buffered items, and at least one item."""
        size = 0
        for count, item in enumerate(self._unsent, 1):
            size += len(item)
            if size >= most_bytes:
                return self._unsent[:count]
        return self._unsent

    def _sent(self, part: list[bytes]) -> None:
        """Remove written items from the buffer, and resume reading if it has drained enough."""
        if part is self._unsent:
            self._unsent, self._unsent_bytes = [], 0
            if self._undelivered:
                self._undelivered = {}
        else:
            count = len(part)
            self._unsent = self._unsent[count:]
            self._unsent_bytes -= sum(map(len, part))
            self._undelivered = {n - count: d for n, d in self._undelivered.items() if n >= count}
        if self._drained is not None and self._unsent_bytes <= UNSENT_BYTES // 2:
            self._drained.set()
            self._drained = None
            self._ws.resume_reading()


class Subscriber:
    """The server's state for one subscription, with the task that feeds it."""

    def __init__(
        self,
        cid: Cid,
        queue: str,
        item: SubscribeItem,
        feed: Callable[[Subscriber], Coroutine[Any, Any, None]],
        ended: Callable[[asyncio.Task[None]], None],
    ) -> None:
        self.cid = cid
        self.credit = item.credit
        self.waits = False
        """Whether the task is waiting for credit."""
        self._window = item.credit
        self._queue = queue
        self._visibility_ms = item.visibility_ms
        self._prefetch = item.prefetch
        self._more = asyncio.Event()
        self.task = asyncio.create_task(feed(self), name=f"feed of {queue}")
        self.task.add_done_callback(ended)

    def has_plenty(self) -> bool:
        """Return whether the client still holds at least half of its initial window.

        A client returns credit as it finishes messages, so such a client is not waiting for the
        next one. This mirrors how a TCP receiver avoids announcing small windows (RFC 1122,
        4.2.3.3).
        """
        return 2 * self.credit <= self._window

    def add(self, credit: int) -> None:
        """Add credit. Raise `ApiError` (429) if the total would exceed the limit."""
        if self.credit + credit > frames.MAX_CREDIT:
            raise ApiError(429, "Too much credit", limit=frames.MAX_CREDIT)
        self.credit += credit

    def wake(self) -> None:
        """Wake the task, because credit is available."""
        self.waits = False
        self._more.set()

    async def has_credit(self) -> None:
        """Wait until the subscription has credit."""
        while not self.credit:
            self.waits = True
            self._more.clear()
            await self._more.wait()

    def next(self) -> Consume:
        """Return the long poll that requests as many messages as there is credit for."""
        return Consume(
            self._queue, self.credit, True, MAX_WAIT_MS, self._visibility_ms, self._prefetch
        )
