"""The HTTP table: handlers that decode, ask the service, and answer now or when it knows."""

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
"""Of a consumer's query: it asks the same all day long, so the last thousand need no reading."""


class Handlers:
    """Most answer in the turn of the loop in which the leader does, without a task. They give a
    coroutine for what may have to wait, or asks several nodes."""

    def __init__(self, service: Service, metrics: Metrics, streams: Streams) -> None:
        self._service = service
        self._metrics = metrics
        self._streams = streams
        self._loop = asyncio.get_running_loop()

    # --- messages ---------------------------------------------------------------------------------

    def produce(self, call: Request) -> None:
        self._service.begin(produce_of(call), partial(_tell, call), read_forward(call))

    def nack(self, call: Request) -> None:
        self._service.begin(nack_of(call.body), partial(_tell, call), read_forward(call))

    def extend(self, call: Request) -> None:
        self._service.begin(extend_of(call.body), partial(_tell, call), read_forward(call))

    async def _ask(self, operation: Operation, call: Request, *, forward: bool) -> None:
        respond(await self._service.execute(operation, forward), call)

    def consume(self, call: Request) -> Coroutine[Any, Any, None] | None:
        short = len(call.target) <= MAX_REMEMBERED_BYTES
        return self._fetch(*(_wanted if short else _wanted.__wrapped__)(call.target), call)

    def _fetch(
        self, operation: Consume, forward: bool, call: Request
    ) -> Coroutine[Any, Any, None] | None:
        """Lease and deliver, in this very turn of the loop if something is ready here."""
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
        asked, ids = ack_of(call.body)
        forward = read_forward(call)
        statuses: dict[int, int] = {}

        def done(answer: Answer) -> None:
            if asked.next is not None and set(statuses.values()) == {200}:
                # Not now: the leader is in the middle of telling its answers.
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
        read_query(request.raw_path, NoQuery)
        return await self._streams.serve(request)

    # --- queues -----------------------------------------------------------------------------------

    async def queues(self, call: Request) -> None:
        query = read_query(call.target, QueuesQuery)
        page = await self._service.queues(query.after, query.most)
        call.respond(_encode(page | {"queues": msgspec.Raw(await json_list(page["queues"]))}))

    async def queue(self, call: Request) -> None:
        read_query(call.target, NoQuery)
        respond(await self._service.describe_queue(queue_name(call)), call)

    async def configure(self, call: Request) -> None:
        body = decode_json(call.body, _settings)
        forward = read_forward(call)
        name = queue_name(call)
        if isinstance(body.dead_letter, str):
            check_name(body.dead_letter, "dead_letter")
        respond(await self._service.configure(name, _encode(body), forward), call)

    async def peek(self, call: Request) -> None:
        query = read_query(call.target, PeekQuery)
        await self._ask(Peek(queue_name(call), query.max, query.state), call, forward=query.forward)

    async def purge(self, call: Request) -> None:
        operation = Purge(queue_name(call), delete=False)
        await self._ask(operation, call, forward=read_forward(call))

    async def delete(self, call: Request) -> None:
        operation = Purge(queue_name(call), delete=True)
        await self._ask(operation, call, forward=read_forward(call))

    async def redrive(self, call: Request) -> None:
        query = read_query(call.target, RedriveQuery)
        body = decode_json(call.body, _redrive) if call.body else None
        most = body.max if body is not None and query.max is None else query.max
        asked = self._service.redrive(queue_name(call), most, query.forward)
        respond(await asked, call)

    # --- the ring ---------------------------------------------------------------------------------

    def ring(self, call: Request) -> None:
        query = read_query(call.target, RingQuery)
        call.respond(_encode(self._service.ring(query.queue)))

    async def join(self, call: Request) -> None:
        await self._change_ring(call, join=True)

    async def leave(self, call: Request) -> None:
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
    """What a GET /consume asks for, and whether another node may be asked. Raises ApiError 400."""
    query = read_query(target, ConsumeQuery)
    return consume_of(query), query.forward


def _tell(call: Request, answer: Answer) -> None:
    """Pass on what a leader answered. Never raises: the leader is in the middle of its work."""
    run_handler(partial(respond, answer), call)


def _deliver(delivered: Delivered, call: Request) -> None:
    """A client that has hung up before it is answered has leased nothing."""
    call.on_disconnect = delivered.undo
    respond(delivered.answer, call)


_DONE = {
    200: "Done",
    400: "Bad input",
    404: "Never issued",
    409: "Overtaken",
    421: "Wrong node (forward=false)",
    503: "No quorum",
}
_ROUTED = {200: "OK", 400: "Bad input", 421: "Wrong node (forward=false)", 503: "No quorum"}
_CHANGED = {
    202: "Accepted: partitions begin to move",
    200: "It is so already",
    400: "Bad input",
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
    """What the node's front answers by. `tokens`: who may do what (None: everybody everything);
    `peer_routes`: what only nodes ask; `neighbours`: the others, asked for the page."""
    own = _table(Handlers(service, metrics, streams))
    if neighbours is not None:
        url = f"{config.check_cluster_secret}://{config.public_addr}"
        own += (
            Overviews(config.node_id, service.local_queue_stats, neighbours).route(),
            neighbours.route(config.node_id, url, service.status),
        )
    pages = StaticFiles("message_queue.dashboard")
    common = health.with_common_routes(service, events, pages, own, "Message queue", __version__)
    origins = Origins(config.check_cluster_secret, config.addr, config.public_addr)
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
            "Store a message, or a batch of them",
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
            "Acknowledge messages: they are gone for ever",
            "write",
            body=AckBody,
            body_variants=ONE_ID_OR_MANY,
            query=RouteQuery,
            response_types=(Acknowledged, SettledBatch, Delivery, Deliveries),
            responses={204: "Acknowledged, and nothing to deliver next", **_DONE},
        ),
        Route(
            "POST",
            "/nack",
            on.nack,
            "Give a message back",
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
            "Lengthen a lease",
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
            "All queues",
            query=QueuesQuery,
            response_types=(QueueList,),
            responses={200: "OK", 400: "Bad input"},
        ),
        Route(
            "GET",
            "/queues/{queue}",
            on.queue,
            "One queue",
            response_types=(QueueFigures,),
            responses={200: "OK", 400: "Bad input", 404: "No such queue", 503: "No quorum"},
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
            "Browse without leasing",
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
            "Send dead letters back to their source",
            "admin",
            body=RedriveBody,
            body_is_optional=True,
            query=RedriveQuery,
            response_types=(Redriven,),
            responses={409: "A redrive is under way", **_ROUTED},
        ),
        Route(
            "GET",
            "/ring",
            on.ring,
            "Placement of queues and partitions",
            query=RingQuery,
            response_types=(Ring,),
            responses={200: "OK", 400: "Bad input"},
        ),
        Route(
            "POST",
            "/admin/join",
            on.join,
            "Let a node into the ring; progress on /events and /ring",
            "admin",
            body=RingBody,
            response_types=(RingAnswer,),
            responses=_CHANGED,
        ),
        Route(
            "POST",
            "/admin/leave",
            on.leave,
            "Have a node hand everything over and leave the ring",
            "admin",
            body=RingBody,
            response_types=(RingAnswer,),
            responses={404: "No such node", **_CHANGED},
        ),
        Route(
            "GET",
            "/stream",
            on.stream,
            "The same service over a WebSocket",
            "write",
            responses={
                101: "Frames of JSON from here on",
                400: "Bad handshake",
                426: "WebSocket upgrade required",
                503: "Too many streams",
            },
            description=STREAM_PROTOCOL,
            streams=True,
            is_safe=False,
        ),
    )
