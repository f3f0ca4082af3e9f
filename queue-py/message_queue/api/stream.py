"""`GET /stream`: producing and consuming over one WebSocket. See `frames.py` for the format.

Each request item is started with a callback, so many can be in flight without a task for each. Each
subscription has a *feeder* task that consumes while the subscription has *credit*, the number of
further messages that the client will accept.

A *step* is the processing of one event, such as an incoming frame (see `StepScheduler`).
Acks that arrive on any stream in the same step are sent to their leaders together, along with any
earlier acks that had `more`. All output that one step produces for a client is sent as one frame.

The numbers of connections, subscriptions and items in flight are limited, and so is credit. If a
client does not read its output, the server stops reading the client's input.

When a connection closes, deliveries that were not yet written to it are undone. Deliveries that
were written stay leased until their leases expire, so the client can reconnect to any node and ack
or nack them. If some of those never arrived, the client releases them with `revoke`.

A subscription is a repeated long poll, so no state has to move when a leader changes. Its
deliveries may wait for `MAX_DELIVERY_DEFER_S` to share a frame (compare RFC 1122, §4.2.3.3).
"""

import asyncio
import logging
import random
from bisect import bisect_left
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import accumulate
from typing import Any, assert_never

from aiohttp import web
from websockets.frames import CloseCode

from message_queue.api import frames
from message_queue.api.access import UNLIMITED, Access, Scope
from message_queue.api.acks import (
    PendingAck,
    build_pending_ack,
    delivery_ack_response,
    parse_delivery_ack,
    settle,
)
from message_queue.api.frames import (
    AckItem,
    Cid,
    CreditItem,
    ExtendItem,
    InvalidItem,
    Item,
    NackItem,
    ProduceItem,
    PublishItem,
    ReleaseItem,
    RevokeItem,
    SubscribeItem,
    UnsubscribeItem,
)
from message_queue.api.schemas import (
    check_name,
    consumer_name,
    new_messages,
    parse_nack,
    require_lease,
    require_message_id,
)
from message_queue.api.subscriber import Subscriber
from message_queue.api.websocket import WebSocket
from message_queue.core.operations import (
    MAX_WAIT_MS,
    Delivered,
    DirectOperation,
    Extend,
    Nack,
    Produce,
    Publication,
    Publish,
    Response,
    Revoke,
)
from message_queue.core.placement.ring import PARTITIONS
from message_queue.metrics import Metrics
from message_queue.node.service import NodeService
from message_queue.transport.step_scheduler import StepScheduler
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.routes import ON_TOKENS_RELOADED
from message_queue.vendor.nodekit.observability.request_log import log_refusal
from message_queue.vendor.nodekit.system.tasks import wait_for_event

log = logging.getLogger(__name__)

MAX_STREAMS = 4096
"""Maximum number of stream connections per node."""
MAX_SUBSCRIPTIONS = 1024
"""Maximum number of subscriptions per connection."""
MAX_IN_FLIGHT = 4096
"""Maximum number of items per connection that await a response. Further ones get 429."""
MAX_UNSENT_BYTES = 4 << 20
"""While more output than this is buffered, the server does not read from the client."""
TARGET_FRAME_BYTES = 1 << 20
HEARTBEAT_S = 1.0
OWNERS_INTERVAL_S = 0.2
"""How often the node checks whether it must report changed owners to its clients."""
SHUTDOWN_WAIT_S = 0.3
"""How long a stopping node waits for responses in flight, and then for the close handshake."""
MAX_DELIVERY_DEFER_S = 0.03
"""How long a delivery may wait for the response to an ack, so that both share a frame.

This applies only while the client holds unsettled messages for at least half its initial credit.
"""
MAX_ACK_GATHER_S = 0.003
"""How long an ack with `more` waits for the next ones.

Without this wait, a worker's first ack would start a commit of its own, and the following acks
would wait for that commit as well as for theirs.
"""
_EMPTY_POLL_BACKOFF_S = (0.05, 0.2)
_ERROR_BACKOFF_S = (0.1, 0.5)
type _RareItem = (
    PublishItem | NackItem | ReleaseItem | ExtendItem | SubscribeItem | UnsubscribeItem | RevokeItem
)
_OK = Response(200, b'{"status":"ok"}')


class Streams:
    """The set of all stream connections of a node.

    `max_bytes` is the size limit for a client's frame, and `address` is this node's address.
    """

    def __init__(
        self,
        service: NodeService,
        metrics: Metrics,
        max_bytes: int,
        scheduler: StepScheduler,
        address: str = "",
    ) -> None:
        self._address = address
        self.scheduler = scheduler
        self.service = service
        self.metrics = metrics
        self._max_bytes = max_bytes
        self._open: set[_Stream] = set()
        self._closed = False
        self._loop = asyncio.get_running_loop()
        self._acks: list[PendingAck] = []
        """Acks from all streams, to be sent to their leaders together."""
        self._gather_timer: asyncio.TimerHandle | None = None
        """Set while all of `_acks` have `more`. Otherwise, they are sent when the step ends."""
        self.deferred: dict[_Stream, float] = {}
        """The deadline of each stream whose deliveries wait for an ack's response, oldest first."""
        self._timer: asyncio.TimerHandle | None = None
        self._owner_watchers: set[_Stream] = set()
        self._owners_item = b""
        """The item that the streams in `_owner_watchers` have last received."""
        self._owners_timer: asyncio.TimerHandle | None = None

    async def serve(self, request: web.BaseRequest, access: Access) -> web.StreamResponse:
        """Upgrade the request to a WebSocket, and serve it until it closes."""
        if request.headers.get("Upgrade", "").lower() != "websocket":
            raise ApiError(426, "WebSocket upgrade required", headers={"Upgrade": "websocket"})
        if self._closed or len(self._open) >= MAX_STREAMS:
            reason = "Node is stopping" if self._closed else "Too many streams"
            raise ApiError(503, reason, headers={"Retry-After": "1"}, definite=True)
        stream = _Stream(
            self, access.scope(request.headers), consumer_name(request.headers, request.remote)
        )
        self._open.add(stream)
        try:
            return await stream.run(request, self._max_bytes, access)
        finally:
            self._open.discard(stream)
            self._owner_watchers.discard(stream)

    def watch_owners(self, stream: _Stream) -> None:
        """Report the owners of the partitions to a stream, now and after each change."""
        self._owner_watchers.add(stream)
        if self._owners_timer is None:
            self._owners_item = b""
            self._report_owners()
        else:
            stream.enqueue(self._owners_item)

    def _report_owners(self) -> None:
        """Send the owners if they have changed. A node that is cut off reports no owner at all."""
        self._owners_timer = None
        if not self._owner_watchers:
            return
        self._owners_timer = self._loop.call_later(OWNERS_INTERVAL_S, self._report_owners)
        owners = [None] * PARTITIONS if self.service.is_cut_off() else self.service.owners()
        item = frames.encode_owners(self._address, owners, self._max_bytes)
        if item != self._owners_item:
            self._owners_item = item
            for stream in self._owner_watchers:
                stream.enqueue(item)

    async def stop(self) -> None:
        """Reject new items, wait briefly for those in flight, and close all connections.

        The close code 1001 (going away) makes clients reconnect to another node.
        """
        self._closed = True
        await asyncio.gather(*(stream.stop() for stream in list(self._open)))

    def add_ack(self, ack: PendingAck, more: bool) -> None:
        """Collect an ack until the step ends or, with `more`, for `MAX_ACK_GATHER_S` at most."""
        if more and not self._acks:
            self._gather_timer = self._loop.call_later(MAX_ACK_GATHER_S, self.settle)
        elif not more and (self._gather_timer or not self._acks):
            self.scheduler.at_end(self.settle)
        self._acks.append(ack)

    def settle(self) -> None:
        """Send the collected acks to their leaders."""
        if self._gather_timer is not None:
            self._gather_timer.cancel()
        acks, self._acks, self._gather_timer = self._acks, [], None
        if acks:
            # The acks count as one client. `_begin` calls this while another sender is set.
            sender, self.scheduler.sender = self.scheduler.sender, self.scheduler.sender or self
            try:
                settle(acks, self.service, self.metrics)
            finally:
                self.scheduler.sender = sender

    def set_defer_deadline(self, stream: _Stream) -> None:
        """Resume the stream's deferred deliveries after `MAX_DELIVERY_DEFER_S` at the latest."""
        due_s = self.deferred[stream] = self._loop.time() + MAX_DELIVERY_DEFER_S
        if self._timer is None:
            self._timer = self._loop.call_at(due_s, self._on_defer_deadline, due_s)

    def _on_defer_deadline(self, now_s: float) -> None:
        """Resume the streams whose deadline has passed, and set the timer for the next one.

        All streams share one timer, because most of them resume long before their deadline.
        """
        self._timer = None
        for stream, due_s in list(self.deferred.items()):
            if due_s > now_s:
                self._timer = self._loop.call_at(due_s, self._on_defer_deadline, due_s)
                return
            stream.resume_deferred()


class _Stream:
    """One WebSocket connection. All methods run on the event loop."""

    def __init__(self, streams: Streams, scope: Scope = UNLIMITED, name: str = "") -> None:
        self._name = name
        self._scope = scope
        self._patterns = scope.patterns
        self._ws: WebSocket
        self._loop = asyncio.get_running_loop()
        self._streams = streams
        self._scheduler = streams.scheduler
        self._service = streams.service
        self._metrics = streams.metrics
        self._unsent: list[bytes] = []
        self._unsent_bytes = 0
        self._deliveries: list[Delivered | None] = []
        """For each item in `_unsent`, the delivery to undo if the connection closes, or None."""
        self._flushing = False
        self._drained: asyncio.Event | None = None
        """An event that exists only while the output buffer is too large.

        Reading and delivering pause until the event is set.
        """
        self._in_flight = 0
        self._subscriptions: dict[Cid, Subscriber] = {}
        self._acks_in_flight = 0
        self._deferred: list[Subscriber] = []
        """Subscriptions with credit whose delivery waits for the response to an ack."""
        self._revocations: set[asyncio.Task[None]] = set()
        self._closed = False
        self._stopping = False
        self._idle = asyncio.Event()
        """Set once the stream is stopping and has nothing in flight or unsent."""

    async def run(
        self, request: web.BaseRequest, max_bytes: int, access: Access
    ) -> web.StreamResponse:
        """Serve the connection until either side closes it."""
        self._ws = WebSocket(
            request,
            self._on_frame,
            self.flush,
            max_bytes=max_bytes,
            heartbeat_s=HEARTBEAT_S,
            subprotocol=frames.SUBPROTOCOL,
        )
        authorization = request.headers.get("Authorization")
        request[ON_TOKENS_RELOADED] = lambda: self._check_token(access, authorization)
        try:
            if self._ws.subprotocol is not None:
                self._streams.watch_owners(self)
            await self._ws.wait_closed()
        finally:
            self._closed = True
            self._ws.end()
            for delivered in filter(None, self._deliveries):
                delivered.undo()
            self._deliveries.clear()
            self._unsent.clear()
            self._streams.deferred.pop(self, None)
            feeders = [subscription.task for subscription in self._subscriptions.values()]
            for task in feeders:
                task.cancel()
        # aiohttp cancels this handler when the connection is lost, which would hide an exception.
        await asyncio.gather(*feeders, return_exceptions=True)
        return web.Response()

    def _check_token(self, access: Access, authorization: str | None) -> None:
        """Close the connection if a reload of the tokens file has changed its token's rights."""
        if not access.is_current(authorization, self._scope):
            self._ws.close(CloseCode.POLICY_VIOLATION, "the token's rights have changed")

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        """Abort the connection if one of its tasks has raised an exception."""
        if not task.cancelled() and (failure := task.exception()) is not None:
            log.error("stream task '%s' failed", task.get_name(), exc_info=failure)
            self._ws.abort()

    async def stop(self) -> None:
        """Stop delivering, wait briefly for the items in flight, and close the connection."""
        self._stopping = True
        self._check_idle()
        for subscription in self._subscriptions.values():
            subscription.task.cancel()
        await wait_for_event(self._idle, SHUTDOWN_WAIT_S)
        self._ws.close(CloseCode.GOING_AWAY, "node is stopping")
        with suppress(TimeoutError):
            async with asyncio.timeout(SHUTDOWN_WAIT_S):
                await self._ws.wait_closed()

    # --- Input ------------------------------------------------------------------------------------

    def _on_frame(self, payload: bytes) -> None:
        self._scheduler.sender = self
        try:
            for item in frames.parse(payload):
                self._metrics.requests += 1
                if type(item) is InvalidItem:
                    self._fail(item.cid, item.error)
                    continue
                try:
                    self._handle_item(item)
                except ApiError as error:
                    self._fail(item.cid, error)
        finally:
            self._scheduler.sender = None

    def _handle_item(self, item: Item) -> None:
        """Start processing an item. Raise `ApiError` if it is rejected immediately."""
        if self._stopping:
            raise ApiError(503, "Node is stopping", definite=True)
        if self._in_flight >= MAX_IN_FLIGHT:
            raise ApiError(429, "Too many items under way", limit=MAX_IN_FLIGHT, definite=True)
        if self._scope is not UNLIMITED:
            self._scope.check("send" if isinstance(item, (ProduceItem, PublishItem)) else "receive")
        if type(item) is ProduceItem:
            self._begin(
                item.cid, Produce(self._check_name(item.queue, "queue"), *new_messages(item))
            )
        elif type(item) is AckItem:
            if item.delivery is None:
                ack = build_pending_ack(item, partial(self._on_acked, item.cid), self._patterns)
                self._streams.add_ack(ack, item.more)
                self._in_flight += 1
                self._acks_in_flight += 1
                return
            operation = parse_delivery_ack(item, self._patterns)
            self._begin(item.cid, operation, partial(self._on_delivery_acked, operation.partition))
        elif type(item) is CreditItem:
            subscription = self._get_subscription(item.subscription)
            subscription.add_credit(item.credit)
            if item.cid is not None:
                self._respond(item.cid, _OK)
            if self._acks_in_flight and subscription.client_has_backlog():
                self._defer(subscription)
            elif subscription.is_waiting and subscription.credit:
                self._feed_now(subscription)
        else:
            self._handle_rare_item(item)

    def _handle_rare_item(self, item: _RareItem) -> None:
        """Start processing an item that is not on the hot path of a producer or a consumer."""
        if isinstance(item, PublishItem):
            publications = tuple(map(Publication, new_messages(item)[0]))
            self._begin(item.cid, Publish(self._check_name(item.topic, "topic"), publications))
        elif isinstance(item, NackItem):
            self._begin(item.cid, parse_nack(item, self._patterns))
        elif isinstance(item, ReleaseItem):
            parsed_id = require_message_id(item.message_id)
            self._begin(
                item.cid,
                Nack(*parsed_id, item.receipt, item.delay_ms, unseen=True, queues=self._patterns),
            )
        elif isinstance(item, ExtendItem):
            self._begin(
                item.cid,
                Extend(*require_lease(item), item.visibility_ms, item.begun, self._patterns),
            )
        elif isinstance(item, SubscribeItem):
            self._subscribe(item)
        elif isinstance(item, UnsubscribeItem):
            self._get_subscription(item.subscription).task.cancel()
            del self._subscriptions[item.subscription]
            self._respond(item.cid, Response(200, b'{"status":"unsubscribed"}'))
        elif isinstance(item, RevokeItem):
            operation = Revoke(self._check_name(item.queue, "queue"), item.consumer, item.received)
            self._in_flight += 1
            task = asyncio.create_task(self._revoke(item.cid, operation), name="revoke")
            self._revocations.add(task)
            task.add_done_callback(self._revocations.discard)
            task.add_done_callback(self._on_task_done)
        else:
            assert_never(item)

    def _check_name(self, name: str, field: str) -> str:
        """Return the name of a queue or topic, if it is valid and the client may use it."""
        return self._scope.require(check_name(name, field))

    async def _revoke(self, cid: Cid | None, operation: Revoke) -> None:
        self._complete(cid, await self._service.execute(operation))

    def _begin(
        self,
        cid: Cid | None,
        operation: DirectOperation,
        done: Callable[[Cid | None, Response], None] | None = None,
    ) -> None:
        """Start an operation. Its response goes to `done`, or by default to `_complete`."""
        if self._acks_in_flight:
            # Send the collected acks first, so that this operation cannot overtake them.
            self._streams.settle()
        self._in_flight += 1
        self._service.begin(operation, partial(done or self._complete, cid))

    def _complete(self, cid: Cid | None, response: Response) -> None:
        self._in_flight -= 1
        self._respond(cid, response)
        if self._stopping:
            self._check_idle()

    def _check_idle(self) -> None:
        if self._stopping and not (self._in_flight or self._unsent):
            self._idle.set()

    def _fail(self, cid: Cid | None, error: ApiError) -> None:
        self._respond(cid, frames.error_response(error))

    def _on_delivery_acked(self, partition: int, cid: Cid | None, response: Response) -> None:
        acknowledged, client_response = delivery_ack_response(partition, response)
        self._metrics.acked += acknowledged
        self._complete(cid, client_response)

    def _on_acked(self, cid: Cid | None, response: Response) -> None:
        self._acks_in_flight -= 1
        self._complete(cid, response)
        if self._deferred:
            self.resume_deferred()

    # --- Subscriptions ----------------------------------------------------------------------------

    def _subscribe(self, item: SubscribeItem) -> None:
        if item.cid in self._subscriptions:
            raise ApiError(409, "Subscription exists", subscription=item.cid)
        if len(self._subscriptions) >= MAX_SUBSCRIPTIONS:
            raise ApiError(429, "Too many subscriptions", limit=MAX_SUBSCRIPTIONS)
        self._check_name(item.queue, "queue")
        self._respond(item.cid, Response(200, b'{"status":"subscribed"}'))
        self._subscriptions[item.cid] = Subscriber(item, self._name, self._feed, self._on_task_done)

    def _get_subscription(self, cid: Cid) -> Subscriber:
        subscription = self._subscriptions.get(cid)
        if subscription is None:
            raise ApiError(404, "No such subscription", subscription=cid)
        return subscription

    def _feed_now(self, subscription: Subscriber) -> None:
        """Deliver ready messages immediately to a subscription that has just received credit.

        The subscription's task is woken only if credit remains afterward.
        """
        if self._drained is None:
            delivered = self._service.consume_now(subscription.next_consume())
            if delivered is not None:
                self.enqueue(subscription.deliver(delivered.response), delivered)
        if subscription.credit:
            subscription.wake()

    def _defer(self, subscription: Subscriber) -> None:
        """Delay a subscription's delivery, so that it shares a frame with the next ack response."""
        if subscription not in self._deferred:
            if not self._deferred:
                self._streams.set_defer_deadline(self)
            self._deferred.append(subscription)

    def resume_deferred(self) -> None:
        """Deliver to the subscriptions that were deferred."""
        deferred, self._deferred = self._deferred, []
        self._streams.deferred.pop(self, None)
        for subscription in deferred:
            is_active = self._subscriptions.get(subscription.cid) is subscription
            if is_active and subscription.is_waiting and subscription.credit and not self._closed:
                self._feed_now(subscription)

    async def _feed(self, subscription: Subscriber) -> None:
        """Consume and send messages while the subscription has credit.

        The service finds the current leader for each consume, so the subscription survives leader
        changes. Canceling this task leaves no message leased.
        """
        while True:
            await subscription.wait_for_credit()
            started_s = self._loop.time()
            delivered = await self._service.consume(subscription.next_consume())
            response = delivered.response
            if response.status == 200:
                self.enqueue(subscription.deliver(response), delivered)
                if self._drained is not None:
                    await self._drained.wait()
            elif response.status != 204:
                self.enqueue(frames.encode_subscription_error(subscription.cid, response))
                if response.status == 409:  # The client has revoked this subscription.
                    del self._subscriptions[subscription.cid]
                    return
                await asyncio.sleep(random.uniform(*_ERROR_BACKOFF_S))  # noqa: S311 - jitter
            elif self._loop.time() - started_s < MAX_WAIT_MS / 1000 / 2:
                # The long poll returned early because the leader has too many waiters. Pause, so
                # that this loop does not spin.
                await asyncio.sleep(random.uniform(*_EMPTY_POLL_BACKOFF_S))  # noqa: S311 - jitter

    # --- Output -----------------------------------------------------------------------------------

    def _respond(self, cid: Cid | None, response: Response) -> None:
        """Queue a response. An item without a `cid` gets one only if it has failed."""
        if response.status >= 400:
            self._metrics.errors += 1
            log_refusal(response.status, response.body)
        if cid is not None or response.status >= 400:
            self.enqueue(frames.encode_response(cid, response))

    def enqueue(self, item: bytes, delivered: Delivered | None = None) -> None:
        """Buffer an output item. If it is never written, the leases of `delivered` are undone."""
        if self._closed:
            if delivered is not None:
                delivered.undo()
            return
        self._deliveries.append(delivered)
        self._unsent.append(item)
        self._unsent_bytes += len(item)
        if not self._flushing:
            self._flushing = True
            self._scheduler.at_end(self.flush)
        if self._unsent_bytes > MAX_UNSENT_BYTES and self._drained is None:
            self._drained = asyncio.Event()
            self._ws.pause_reading()

    def flush(self) -> None:
        """Write buffered items until the transport is full.

        If the connection closes first, `run` undoes the deliveries that were not written.
        """
        ws = self._ws
        while self._unsent:
            if ws.is_full:
                return  # The WebSocket calls this method again when it has drained.
            count = self._count_for_frame()
            items = b",".join(self._unsent[:count])
            if not ws.send(b"[%b]" % items):
                return
            self._unsent_bytes -= len(items) - (count - 1)  # The commas were never counted.
            del self._unsent[:count], self._deliveries[:count]
            if self._drained is not None and self._unsent_bytes <= MAX_UNSENT_BYTES // 2:
                self._drained.set()
                self._drained = None
                ws.resume_reading()
        self._flushing = False
        if self._stopping:
            self._check_idle()

    def _count_for_frame(self) -> int:
        """Return how many buffered items fill about `TARGET_FRAME_BYTES`, and at least one."""
        if self._unsent_bytes <= TARGET_FRAME_BYTES:
            return len(self._unsent)
        return 1 + bisect_left(list(accumulate(map(len, self._unsent))), TARGET_FRAME_BYTES)
