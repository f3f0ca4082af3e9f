"""The handlers of the HTTP routes for messages, queues and the ring.

A connection runs one request per event loop iteration. A pipelined consume therefore sees the
produce before it, and never interrupts the leader in the middle of a step. `HEAD /consume` receives
405, because it would lease a message that the client never receives.
"""

import asyncio
from collections.abc import Coroutine
from functools import lru_cache, partial
from typing import Any

import msgspec
from aiohttp import web

from message_queue.api.access import UNLIMITED, Access, Scope
from message_queue.api.acks import build_pending_ack, settle
from message_queue.api.schemas import (
    ConsumeQuery,
    NackBody,
    NoQuery,
    PeekQuery,
    QueuesQuery,
    RedriveBody,
    RedriveQuery,
    RingBody,
    RingQuery,
    SettingsBody,
    check_name,
    consumer_name,
    decode_json,
    parse_ack,
    parse_consume,
    parse_extend,
    parse_nack,
    parse_produce,
    path_name,
    read_forward,
    read_query,
    respond,
    respond_safely,
    select_page,
)
from message_queue.api.stream import Streams
from message_queue.core.operations import Consume, Delivered, Peek, Purge, PurgeMessage, Response
from message_queue.metrics import Metrics
from message_queue.node.rendering import encode_json_list
from message_queue.node.service import NodeService, poll
from message_queue.vendor.nodekit.config.addresses import parse_address
from message_queue.vendor.nodekit.http.application import run_handler
from message_queue.vendor.nodekit.http.auth import FORBIDDEN
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.request import Request

_settings_decoder = msgspec.json.Decoder(SettingsBody)
_redrive_decoder: msgspec.json.Decoder[RedriveBody | None] = msgspec.json.Decoder(
    RedriveBody | None
)
_nack_decoder = msgspec.json.Decoder(NackBody)
_ring_decoder = msgspec.json.Decoder(RingBody)
MAX_CACHED_QUERY_BYTES = 512
"""Longest consume query that is cached after parsing, since consumers repeat their queries."""


class Handlers:
    """The request handlers. Their names are the operation IDs in `/openapi.json`.

    The handlers of frequent requests respond from a callback, in the event loop iteration in which
    the partition's leader completes the operation, and need no task. A handler returns a coroutine
    only if it may have to wait or to contact several nodes.
    """

    def __init__(
        self, service: NodeService, metrics: Metrics, streams: Streams, access: Access
    ) -> None:
        self._access = access
        self._service = service
        self._metrics = metrics
        self._streams = streams
        self._loop = asyncio.get_running_loop()

    # --- Messages ---------------------------------------------------------------------------------

    def produce(self, request: Request) -> None:
        """Handle `POST /produce`."""
        operation = parse_produce(request)
        self._access.scope(request.headers).require(operation.queue)
        self._service.begin(operation, partial(respond_safely, request), read_forward(request))

    def nack(self, request: Request) -> None:
        """Handle `POST /nack`."""
        operation = parse_nack(
            decode_json(request.body, _nack_decoder), self._access.scope(request.headers).patterns
        )
        self._service.begin(operation, partial(respond_safely, request), read_forward(request))

    def extend(self, request: Request) -> None:
        """Handle `POST /extend`."""
        operation = parse_extend(request.body, self._access.scope(request.headers).patterns)
        self._service.begin(operation, partial(respond_safely, request), read_forward(request))

    def _queue_name(self, request: Request) -> str:
        """Return the queue in the request's path, if it is valid and the caller may use it."""
        return self._access.scope(request.headers).require(path_name(request, "queue"))

    def consume(self, request: Request) -> Coroutine[Any, Any, None] | None:
        """Handle `GET /consume`."""
        cacheable = len(request.target) <= MAX_CACHED_QUERY_BYTES
        parse = _parse_consume if cacheable else _parse_consume.__wrapped__
        operation, forward = parse(request.target, consumer_name(request.headers, request.remote))
        self._access.scope(request.headers).require(operation.queue)
        self._mark_waiting(request, operation.queue)
        return self._deliver_or_wait(operation, forward, request)

    def _mark_waiting(self, request: Request, queue: str) -> None:
        request.check_access = partial(self._access.check_consumer, request.headers, queue)

    def _deliver_or_wait(
        self, operation: Consume, forward: bool, request: Request
    ) -> Coroutine[Any, Any, None] | None:
        """Deliver immediately if a message is ready on this node, or else return a coroutine."""
        if not request.is_open:
            return None
        delivered = self._service.consume_now(operation) if forward else None
        if delivered is None:
            return self._wait_and_deliver(operation, forward, request)
        _deliver(delivered, request)
        return None

    async def _wait_and_deliver(self, operation: Consume, forward: bool, request: Request) -> None:
        _deliver(await poll(self._service, operation, forward), request)

    def ack(self, request: Request) -> None:
        """Handle `POST /ack`, and then consume if the request has a `next` field."""
        body = parse_ack(request.body)
        forward = read_forward(request)
        scope = self._access.scope(request.headers)
        if body.next is not None:
            self._mark_waiting(request, scope.require(body.next.queue))

        def on_acked(response: Response) -> None:
            if body.next is not None and set(pending.statuses.values()) == {200}:
                # Defer the consume, because the leader is still completing its batch.
                operation = parse_consume(body.next, consumer_name(request.headers, request.remote))
                consume_next = partial(self._deliver_or_wait, operation, forward)
                self._loop.call_soon(run_handler, consume_next, request)
            else:
                respond_safely(request, response)

        pending = build_pending_ack(body, on_acked, scope.patterns)
        pending.request_id = request.request_id
        settle([pending], self._service, self._metrics, forward)

    async def stream(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle `GET /stream`."""
        return await self._streams.serve(request, self._access)

    # --- Queues -----------------------------------------------------------------------------------

    async def queues(self, request: Request) -> None:
        """Handle `GET /queues`."""
        query = read_query(request.target, QueuesQuery)
        scope = self._access.scope(request.headers)
        if scope is UNLIMITED:
            page = await self._service.queues(query.after, query.most)
        else:
            listing = await self._service.queues(query.after)
            rows = [row for row in listing["queues"] if scope.covers(row["queue"])]
            page = listing | select_page(rows, "queue", query)
        request.respond(
            msgspec.json.encode(
                page | {"queues": msgspec.Raw(await encode_json_list(page["queues"]))}
            )
        )

    async def queue(self, request: Request) -> None:
        """Handle `GET /queues/{queue}`."""
        read_query(request.target, NoQuery)
        name, may_peek = self._queue_name(request), self._access.scope(request.headers).may_peek
        respond(await self._service.describe_queue(name, may_peek=may_peek), request)

    async def configure(self, request: Request) -> None:
        """Handle `PUT /queues/{queue}`."""
        body = decode_json(request.body, _settings_decoder)
        forward = read_forward(request)
        name = self._queue_name(request)
        if isinstance(body.dead_letter, str):
            self._access.scope(request.headers).require(check_name(body.dead_letter, "dead_letter"))
        respond(await self._service.configure(name, msgspec.json.encode(body), forward), request)

    async def peek(self, request: Request) -> None:
        """Handle `GET /queues/{queue}/peek`."""
        self._access.check_reader(request.headers)
        query = read_query(request.target, PeekQuery)
        operation = Peek(self._queue_name(request), query.max, query.state)
        response = await self._service.execute(operation, query.forward)
        # A node of 0.8.0 adds this field to a leader's response too, so the leader cannot.
        if response.messages:
            response = Response(200, b'%b,"omitted":%d}' % (response.body[:-1], response.messages))
        respond(response, request)

    async def purge(self, request: Request) -> None:
        """Handle `DELETE /queues/{queue}/messages`."""
        operation = Purge(self._queue_name(request), delete=False)
        respond(await self._service.execute(operation, read_forward(request)), request)

    async def purge_message(self, request: Request) -> None:
        """Handle `DELETE /queues/{queue}/messages/{id}`."""
        operation = PurgeMessage(self._queue_name(request), path_name(request, "id"))
        respond(await self._service.execute(operation, read_forward(request)), request)

    async def delete(self, request: Request) -> None:
        """Handle `DELETE /queues/{queue}`."""
        operation = Purge(self._queue_name(request), delete=True)
        respond(await self._service.execute(operation, read_forward(request)), request)

    async def redrive(self, request: Request) -> None:
        """Handle `POST /queues/{queue}/redrive`."""
        query = read_query(request.target, RedriveQuery)
        body = decode_json(request.body or b"{}", _redrive_decoder) or RedriveBody()
        limit, message_id = query.max or body.max, query.id or body.id or None
        name, scope = self._queue_name(request), self._access.scope(request.headers)
        if scope is not UNLIMITED:
            await self._check_sources(name, scope)
        respond(
            await self._service.redrive(name, limit, query.forward, scope.patterns, message_id),
            request,
        )

    async def _check_sources(self, queue: str, scope: Scope) -> None:
        """Raise `ApiError` if `queue` is the dead-letter queue of a queue outside `scope`.

        This only gives the caller a clear error. The redrive itself checks each message's source.
        """
        listing = await self._service.queues(explain=False)
        if not listing["complete"]:
            raise ApiError(503, "No quorum", headers={"Retry-After": "1"}, definite=True)
        for row in listing["queues"]:
            if row["settings"]["dead_letter"] == queue and not scope.covers(row["queue"]):
                detail = f"The token has no access to some source queues of {queue}"
                raise ApiError(403, FORBIDDEN, detail=detail)

    # --- Ring -------------------------------------------------------------------------------------

    def ring(self, request: Request) -> None:
        """Handle `GET /ring`."""
        query = read_query(request.target, RingQuery)
        if query.queue is not None:
            self._access.scope(request.headers).require(query.queue)
        request.respond(msgspec.json.encode(self._service.ring(query.queue)))

    async def join(self, request: Request) -> None:
        """Handle `POST /admin/join`."""
        await self._change_ring(request, join=True)

    async def leave(self, request: Request) -> None:
        """Handle `POST /admin/leave`."""
        await self._change_ring(request, join=False)

    async def _change_ring(self, request: Request, *, join: bool) -> None:
        body = decode_json(request.body, _ring_decoder)
        try:
            addr = str(parse_address(body.addr))
        except ValueError as error:
            raise ApiError(400, "Invalid address", field="addr", detail=str(error)) from error
        respond(await self._service.change_ring(join, addr), request)


@lru_cache(maxsize=1024)
def _parse_consume(target: str, consumer: str) -> tuple[Consume, bool]:
    """Return the operation and the `forward` flag of a consume query, or raise `ApiError`."""
    query = read_query(target, ConsumeQuery)
    return parse_consume(query, consumer), query.forward


def _deliver(delivered: Delivered, request: Request) -> None:
    """Send a delivery, and undo its leases if the client has already disconnected."""
    request.on_disconnect = delivered.undo
    respond(delivered.response, request)
