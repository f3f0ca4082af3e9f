"""GET /stream: the service for clients that stay, over one WebSocket. The frames: `frames.py`.

```
frame ─▶ items ─▶ service.begin(operation, done) ─┐ many under way, no task for any
acks: those of all streams in a turn, together ───┤
feeders: one a subscription, while it has credit ─┤
                                                  ▼
flush: all that one turn of the loop had to say to a client leaves as one frame
```

Bounded on all sides: items under way (429), credit, subscriptions, connections. Who does not read
what it is sent is not read from either. A delivery that was not handed to the connection when it
closed has leased nothing; one that was stays leased until its time is over, so that a client may
come back, to any node, and settle it.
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
"""Connections of one node."""
MAX_SUBSCRIPTIONS = 64
"""Of one connection."""
MAX_UNDER_WAY = 4096
"""Items of one connection that are not answered yet; more are refused (429)."""
UNSENT_BYTES = 4 << 20
"""Beyond this nothing is read from the client until it has taken some of it."""
FRAME_BYTES = 1 << 20
HEARTBEAT_S = 15.0
FLUSH_S = 0.3
"""How long a stopping node waits for answers under way."""
PUT_OFF_S = 0.03
"""Half a window is at the client: what credit came with an ack may wait so long for its answer."""
_DRY_S = (0.05, 0.2)
_TROUBLE_S = (0.1, 0.5)
_OK = Answer(200, b'{"status":"ok"}')


class Streams:
    """All streams of a node."""

    def __init__(
        self, service: Service, metrics: Metrics, max_bytes: int, turn: StepScheduler
    ) -> None:
        """`max_bytes`: of a client's frame."""
        self.turn = turn
        self.service = service
        self.metrics = metrics
        self._max_bytes = max_bytes
        self._open: set[_Stream] = set()
        self._closed = False
        self._loop = asyncio.get_running_loop()
        self.acks: list[PendingAck] = []
        """Of all streams in this turn of the loop: they take the way to their leaders together."""
        self.put_off: dict[_Stream, float] = {}
        """Whose deliveries wait for the answer to an ack, and until when; the oldest first."""
        self._timer: asyncio.TimerHandle | None = None

    async def serve(self, request: web.BaseRequest) -> web.StreamResponse:
        """The handler of GET /stream."""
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
        """The node stops: no new work, a moment for the answers under way, then 1001 (going away):
        clients go on at another node."""
        self._closed = True
        await asyncio.gather(*(stream.stop() for stream in list(self._open)))

    def settle(self) -> None:
        """Send off the acks that have gathered."""
        acks, self.acks = self.acks, []
        if acks:
            settle(acks, self.service, self.metrics)

    def wait_for_acks(self, stream: _Stream) -> None:
        """It is fed after `PUT_OFF_S`, unless it has left `put_off` by then."""
        due_s = self.put_off[stream] = self._loop.time() + PUT_OFF_S
        if self._timer is None:
            self._timer = self._loop.call_at(due_s, self._feed_late, due_s)

    def _feed_late(self, now_s: float) -> None:
        """One timer serves many acks: what it was set for has mostly left long ago."""
        self._timer = None
        for stream, due_s in list(self.put_off.items()):
            if due_s > now_s:
                self._timer = self._loop.call_at(due_s, self._feed_late, due_s)
                return
            stream.feed_later()


class _Stream:
    """One connection. Everything runs on the event loop."""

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
        """Those of `_unsent`, by place, that leased something."""
        self._flushing = False
        self._drained: asyncio.Event | None = None
        """While too much is unsent: nothing is read or delivered until it is set."""
        self._under_way = 0
        self._subscriptions: dict[Cid, Subscriber] = {}
        self._acking = 0
        """Acks under way."""
        self._later: list[Subscriber] = []
        """Have credit, and wait for the answers to those; `PUT_OFF_S` at most."""
        self._closed = False
        self._stopping = False
        self._idle = asyncio.Event()
        """Stopping, and nothing is under way or unsent."""

    async def run(self, request: web.BaseRequest, max_bytes: int) -> web.StreamResponse:
        """Serve until either side closes."""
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
        """A feeder ended by itself: without it the connection is of no use."""
        if task.cancelled() or self._closed:
            return
        if (failure := task.exception()) is not None:
            log.error("a stream's %s failed", task.get_name(), exc_info=failure)
        self._ws.abort()

    async def stop(self) -> None:
        """Deliver no more, finish what is under way, close."""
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

    # ── in ──────────────────────────────────────────────────────────────────────────────────────

    def _take(self, opcode: int, payload: bytes) -> None:
        """A frame came in."""
        if opcode != TEXT:
            self._ws.close(WSCloseCode.UNSUPPORTED_DATA, "frames are text")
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
        """Begin one item. Raises ApiError for what is refused at once."""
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
            self._streams.settle()  # what this client sent before goes before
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

    # ── subscriptions ───────────────────────────────────────────────────────────────────────────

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
        """Its feeder waits for credit, which has come: what is ready leaves in this very turn, and
        the feeder sleeps on unless there is still credit."""
        if self._drained is None:
            delivered = self._service.consume_now(subscription.next())
            if delivered is not None:
                reply = delivered.answer
                subscription.credit -= reply.messages
                self._put(frames.delivery(subscription.cid, reply), delivered)
        if subscription.credit:
            subscription.wake()

    def _put_off(self, subscription: Subscriber) -> None:
        """What it has credit for leaves in one frame with the answers to the acks under way."""
        if subscription not in self._later:
            if not self._later:
                self._streams.wait_for_acks(self)
            self._later.append(subscription)

    def feed_later(self) -> None:
        """What was put off waits no longer."""
        later, self._later = self._later, []
        self._streams.put_off.pop(self, None)
        for subscription in later:
            current = self._subscriptions.get(subscription.cid) is subscription
            if current and subscription.waits and subscription.credit and not self._closed:
                self._feed_now(subscription)

    async def _feed(self, subscription: Subscriber) -> None:
        """Lease and send while there is credit. Leaders come and go meanwhile: the service finds
        the present one. Cancelling leaves nothing leased."""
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
                # Too many stand in line there: that was no wait at all.
                await asyncio.sleep(random.uniform(*_DRY_S))  # noqa: S311 - jitter

    # ── out ─────────────────────────────────────────────────────────────────────────────────────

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
        """Write what waits, as long as the connection takes it. What it has not taken when it
        closes is undone by `run`."""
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
        """About that much of what waits, one item at least."""
        size = 0
        for count, item in enumerate(self._unsent, 1):
            size += len(item)
            if size >= most_bytes:
                return self._unsent[:count]
        return self._unsent

    def _sent(self, part: list[bytes]) -> None:
        """The connection has taken it."""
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
    """Fed by a task of its own (`feed`), which sleeps while there is no credit."""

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
        """Its feeder sleeps until there is credit."""
        self._window = item.credit
        self._queue = queue
        self._visibility_ms = item.visibility_ms
        self._prefetch = item.prefetch
        self._more = asyncio.Event()
        self.task = asyncio.create_task(feed(self), name=f"feed of {queue}")
        self.task.add_done_callback(ended)

    def has_plenty(self) -> bool:
        """The client, which gives back as credit what it is done with, has half of what it asked
        for at first, or more: it is not waiting for the next message. (As a receiver in TCP
        announces no small windows: RFC 1122, 4.2.3.3.)"""
        return 2 * self.credit <= self._window

    def add(self, credit: int) -> None:
        """More may be delivered. Raises ApiError beyond what one may be owed."""
        if self.credit + credit > frames.MAX_CREDIT:
            raise ApiError(429, "Too much credit", limit=frames.MAX_CREDIT)
        self.credit += credit

    def wake(self) -> None:
        """There is credit."""
        self.waits = False
        self._more.set()

    async def has_credit(self) -> None:
        """Wait until there is some."""
        while not self.credit:
            self.waits = True
            self._more.clear()
            await self._more.wait()

    def next(self) -> Consume:
        """What to ask the leader now."""
        return Consume(
            self._queue, self.credit, True, MAX_WAIT_MS, self._visibility_ms, self._prefetch
        )
