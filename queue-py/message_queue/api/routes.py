"""The HTTP routes and their handlers, which decode a request and pass it to the service."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from functools import lru_cache, partial
from typing import Any

import msgspec
from aiohttp import web

from message_queue import __version__
from message_queue.api.acks import PendingAck, settle
from message_queue.api.frames import STREAM_PROTOCOL
from message_queue.api.overview import Overviews
from message_queue.api.rendering import json_list
from message_queue.api.response_schemas import (
    Acknowledged,
    Browsed,
    Configured,
    Created,
    CreatedBatch,
    Deliveries,
    Delivery,
    Extended,
    Purged,
    QueueFigures,
    QueueList,
    Redriven,
    Returned,
    Ring,
    RingAnswer,
    SettledBatch,
)
from message_queue.api.schemas import (
    ONE_ID_OR_MANY,
    ONE_OR_MANY,
    AckBody,
    ConsumeQuery,
    ExtendBody,
    NackBody,
    NoQuery,
    PeekQuery,
    ProduceBody,
    QueuesQuery,
    RedriveBody,
    RedriveQuery,
    RingBody,
    RingQuery,
    RouteQuery,
    SettingsBody,
    ack_of,
    check_name,
    consume_of,
    decode_json,
    extend_of,
    nack_of,
    produce_of,
    queue_name,
    read_forward,
    read_query,
    respond,
)
from message_queue.api.service import Delivered, Service
from message_queue.api.stream import Streams
from message_queue.config import Config
from message_queue.core.operations import Answer, Consume, Operation, Peek, Purge
from message_queue.metrics import Metrics
from message_queue.vendor.nodekit.config.addresses import parse_address
from message_queue.vendor.nodekit.http import health
from message_queue.vendor.nodekit.http.application import Api, run_handler
from message_queue.vendor.nodekit.http.auth import Origins, Tokens
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.events import EventHub
from message_queue.vendor.nodekit.http.request import Request
from message_queue.vendor.nodekit.http.routes import Route
from message_queue.vendor.nodekit.http.static import StaticFiles
from message_queue.vendor.nodekit.peers.proxy import PeerProxy

_settings = msgspec.json.Decoder(SettingsBody)
_redrive: msgspec.json.Decoder[RedriveBody | None] = msgspec.json.Decoder(RedriveBody | None)
_ring = msgspec.json.Decoder(RingBody)
_encode = msgspec.json.Encoder().encode
NAME = "message-queue"
MAX_REMEMBERED_BYTES = 512
"""Longest consume query that is cached after parsing.

Consumers repeat the same query constantly.
"""


class Handlers:
    """The request handlers. Their names are the operation IDs in `/openapi.json`.

    The frequent ones respond from a callback, in the same event loop iteration as the leader, and
    need no task. A handler returns a coroutine only if it may have to wait or to contact several
    nodes.
    """

    def __init__(self, service: Service, metrics: Metrics, streams: Streams) -> None:
        self._service = service
        self._metrics = metrics
        self._streams = streams
        self._loop = asyncio.get_running_loop()

    # --- Messages ---------------------------------------------------------------------------------

    def produce(self, call: Request) -> None:
        """Handle `POST /produce`."""
        self._service.begin(produce_of(call), partial(_tell, call), read_forward(call))

    def nack(self, call: Request) -> None:
        """Handle `POST /nack`."""
        self._service.begin(nack_of(call.body), partial(_tell, call), read_forward(call))

    def extend(self, call: Request) -> None:
        """Handle `POST /extend`."""
        self._service.begin(extend_of(call.body), partial(_tell, call), read_forward(call))

    async def _ask(self, operation: Operation, call: Request, *, forward: bool) -> None:
        respond(await self._service.execute(operation, forward), call)

    def consume(self, call: Request) -> Coroutine[Any, Any, None] | None:
        """Handle `GET /consume`."""
        short = len(call.target) <= MAX_REMEMBERED_BYTES
        return self._fetch(*(_wanted if short else _wanted.__wrapped__)(call.target), call)

    def _fetch(
        self, operation: Consume, forward: bool, call: Request
    ) -> Coroutine[Any, Any, None] | None:
        """Deliver immediately if a message is ready on this node, or else return a coroutine."""
        if not call.is_open:
            return None
        delivered = self._service.consume_now(operation) if forward else None
        if delivered is None:
            return self._wait(operation, forward, call)
        _deliver(delivered, call)
        return None

    async def _wait(self, operation: Consume, forward: bool, call: Request) -> None:
        _deliver(await self._service.consume(operation, forward), call)

    def ack(self, call: Request) -> None:
        """Handle `POST /ack`, and then consume if the request has a `next` field."""
        asked, ids = ack_of(call.body)
        forward = read_forward(call)
        statuses: dict[int, int] = {}

        def done(answer: Answer) -> None:
            if asked.next is not None and set(statuses.values()) == {200}:
                # Defer the consume, because the leader is still completing its batch.
                fetch = partial(self._fetch, consume_of(asked.next), forward)
                self._loop.call_soon(run_handler, fetch, call)
            else:
                _tell(call, answer)

        several = asked.message_ids is not None
        pending = PendingAck(
            ids, [asked.receipt] * len(ids), several, done, statuses, call.request_id
        )
        settle([pending], self._service, self._metrics, forward)

    async def stream(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle `GET /stream`."""
        read_query(request.raw_path, NoQuery)
        return await self._streams.serve(request)

    # --- Queues -----------------------------------------------------------------------------------

    async def queues(self, call: Request) -> None:
        """Handle `GET /queues`."""
        query = read_query(call.target, QueuesQuery)
        page = await self._service.queues(query.after, query.most)
        call.respond(_encode(page | {"queues": msgspec.Raw(await json_list(page["queues"]))}))

    async def queue(self, call: Request) -> None:
        """Handle `GET /queues/{queue}`."""
        read_query(call.target, NoQuery)
        respond(await self._service.describe_queue(queue_name(call)), call)

    async def configure(self, call: Request) -> None:
        """Handle `PUT /queues/{queue}`."""
        body = decode_json(call.body, _settings)
        forward = read_forward(call)
        name = queue_name(call)
        if isinstance(body.dead_letter, str):
            check_name(body.dead_letter, "dead_letter")
        respond(await self._service.configure(name, _encode(body), forward), call)

    async def peek(self, call: Request) -> None:
        """Handle `GET /queues/{queue}/peek`."""
        query = read_query(call.target, PeekQuery)
        await self._ask(Peek(queue_name(call), query.max, query.state), call, forward=query.forward)

    async def purge(self, call: Request) -> None:
        """Handle `DELETE /queues/{queue}/messages`."""
        operation = Purge(queue_name(call), delete=False)
        await self._ask(operation, call, forward=read_forward(call))

    async def delete(self, call: Request) -> None:
        """Handle `DELETE /queues/{queue}`."""
        operation = Purge(queue_name(call), delete=True)
        await self._ask(operation, call, forward=read_forward(call))

    async def redrive(self, call: Request) -> None:
        """Handle `POST /queues/{queue}/redrive`."""
        query = read_query(call.target, RedriveQuery)
        body = decode_json(call.body, _redrive) if call.body else None
        most = body.max if body is not None and query.max is None else query.max
        asked = self._service.redrive(queue_name(call), most, query.forward)
        respond(await asked, call)

    # --- Ring -------------------------------------------------------------------------------------

    def ring(self, call: Request) -> None:
        """Handle `GET /ring`."""
        query = read_query(call.target, RingQuery)
        call.respond(_encode(self._service.ring(query.queue)))

    async def join(self, call: Request) -> None:
        """Handle `POST /admin/join`."""
        await self._change_ring(call, join=True)

    async def leave(self, call: Request) -> None:
        """Handle `POST /admin/leave`."""
        await self._change_ring(call, join=False)

    async def _change_ring(self, call: Request, *, join: bool) -> None:
        body = decode_json(call.body, _ring)
        read_query(call.target, NoQuery)
        try:
            addr = str(parse_address(body.addr))
        except ValueError as e:
            raise ApiError(400, "Invalid address", field="addr", detail=str(e)) from e
        respond(await self._service.change_ring(join, addr), call)


@lru_cache(maxsize=1024)
def _wanted(target: str) -> tuple[Consume, bool]:
    """Return the operation and the `forward` flag of a consume query, or raise `ApiError`."""
    query = read_query(target, ConsumeQuery)
    return consume_of(query), query.forward


def _tell(call: Request, answer: Answer) -> None:
    """Send a leader's response without raising, because the leader is in the middle of a batch."""
    run_handler(partial(respond, answer), call)


def _deliver(delivered: Delivered, call: Request) -> None:
    """Send a delivery, and undo its leases if the client has already disconnected."""
    call.on_disconnect = delivered.undo
    respond(delivered.answer, call)


_DONE = {
    200: "OK",
    400: "Invalid request",
    404: "The message ID was never issued",
    409: "The receipt is wrong or superseded",
    421: "Wrong node (forward=false)",
    503: "No quorum",
}
_ROUTED = {200: "OK", 400: "Invalid request", 421: "Wrong node (forward=false)", 503: "No quorum"}
_CHANGED = {
    202: "Accepted: partitions are starting to move",
    200: "The ring is already in the requested state",
    400: "Invalid request",
    409: "Another change is in progress, or too few nodes would be left",
    503: "No quorum",
}


def api(
    service: Service,
    config: Config,
    metrics: Metrics,
    events: EventHub,
    streams: Streams,
    tokens: Tokens | None = None,
    peer_routes: Sequence[Route] = (),
    neighbours: PeerProxy | None = None,
) -> Api:
    """Build the API that the node's HTTP server serves.

    Args:
        service: The node's operations.
        config: The node's configuration.
        metrics: The node's counters.
        events: The source of `/events`.
        streams: The handler of `/stream`.
        tokens: The accepted tokens and their permissions, or None to allow every request.
        peer_routes: Routes that do their own authentication, such as those for peers.
        peers: Access to the other nodes, for the dashboard's cluster-wide routes.
    """
    own = _table(Handlers(service, metrics, streams))
    if neighbours is not None:
        url = f"{config.scheme}://{config.public_addr}"
        own += (
            Overviews(config.node_id, service.local_queue_stats, neighbours).route(),
            neighbours.route(config.node_id, url, service.status),
        )
    pages = StaticFiles("message_queue.dashboard")
    common = health.with_common_routes(service, events, pages, own, "Message queue", __version__)
    origins = Origins(config.scheme, config.addr, config.public_addr)
    return Api(
        NAME,
        (*common, *peer_routes),
        metrics,
        origins=origins,
        tokens=tokens,
        max_body_bytes=config.max_body_bytes,
    )


def _table(on: Handlers) -> tuple[Route, ...]:
    return (
        Route(
            "POST",
            "/produce",
            on.produce,
            "Store a message or a batch of messages",
            "write",
            body=ProduceBody,
            body_variants=ONE_OR_MANY,
            query=RouteQuery,
            response_types=(Created, CreatedBatch),
            responses={
                201: "Stored on a majority",
                200: "Deduplicated",
                429: "Queue or node is full",
                507: "Disk full",
                **_ROUTED,
            },
        ),
        Route(
            "GET",
            "/consume",
            on.consume,
            "Lease messages",
            "write",
            query=ConsumeQuery,
            response_types=(Delivery, Deliveries),
            responses={204: "Nothing to deliver", **_ROUTED},
            is_safe=False,
        ),
        Route(
            "POST",
            "/ack",
            on.ack,
            "Acknowledge messages and remove them permanently",
            "write",
            body=AckBody,
            body_variants=ONE_ID_OR_MANY,
            query=RouteQuery,
            response_types=(Acknowledged, SettledBatch, Delivery, Deliveries),
            responses={204: "Acknowledged, and no next message is ready", **_DONE},
        ),
        Route(
            "POST",
            "/nack",
            on.nack,
            "Return a message to its queue",
            "write",
            body=NackBody,
            query=RouteQuery,
            response_types=(Returned,),
            responses=_DONE,
        ),
        Route(
            "POST",
            "/extend",
            on.extend,
            "Extend a lease",
            "write",
            body=ExtendBody,
            query=RouteQuery,
            response_types=(Extended,),
            responses=_DONE,
        ),
        Route(
            "GET",
            "/queues",
            on.queues,
            "List queues",
            query=QueuesQuery,
            response_types=(QueueList,),
            responses={200: "OK", 400: "Invalid request"},
        ),
        Route(
            "GET",
            "/queues/{queue}",
            on.queue,
            "Get a queue's statistics and settings",
            response_types=(QueueFigures,),
            responses={200: "OK", 400: "Invalid request", 404: "No such queue", 503: "No quorum"},
        ),
        Route(
            "PUT",
            "/queues/{queue}",
            on.configure,
            "Create or change a queue",
            "admin",
            body=SettingsBody,
            query=RouteQuery,
            response_types=(Configured,),
            responses=_ROUTED,
        ),
        Route(
            "DELETE",
            "/queues/{queue}",
            on.delete,
            "Delete a queue with its messages",
            "admin",
            query=RouteQuery,
            response_types=(Purged,),
            responses=_ROUTED,
        ),
        Route(
            "GET",
            "/queues/{queue}/peek",
            on.peek,
            "List messages without leasing them",
            query=PeekQuery,
            response_types=(Browsed,),
            responses=_ROUTED,
        ),
        Route(
            "DELETE",
            "/queues/{queue}/messages",
            on.purge,
            "Remove every message",
            "admin",
            query=RouteQuery,
            response_types=(Purged,),
            responses=_ROUTED,
        ),
        Route(
            "POST",
            "/queues/{queue}/redrive",
            on.redrive,
            "Move dead letters back to their source queue",
            "admin",
            body=RedriveBody,
            body_is_optional=True,
            query=RedriveQuery,
            response_types=(Redriven,),
            responses={409: "A redrive is already in progress", **_ROUTED},
        ),
        Route(
            "GET",
            "/ring",
            on.ring,
            "Get the placement of queues and partitions",
            query=RingQuery,
            response_types=(Ring,),
            responses={200: "OK", 400: "Invalid request"},
        ),
        Route(
            "POST",
            "/admin/join",
            on.join,
            "Add a node to the ring (see /events and /ring for progress)",
            "admin",
            body=RingBody,
            response_types=(RingAnswer,),
            responses=_CHANGED,
        ),
        Route(
            "POST",
            "/admin/leave",
            on.leave,
            "Move a node's partitions away and remove it from the ring",
            "admin",
            body=RingBody,
            response_types=(RingAnswer,),
            responses={404: "No such node", **_CHANGED},
        ),
        Route(
            "GET",
            "/stream",
            on.stream,
            "Produce and consume over a WebSocket",
            "write",
            responses={
                101: "Switching to the WebSocket protocol",
                400: "Bad handshake",
                426: "WebSocket upgrade required",
                503: "Too many streams",
            },
            description=STREAM_PROTOCOL,
            streams=True,
            is_safe=False,
        ),
    )
