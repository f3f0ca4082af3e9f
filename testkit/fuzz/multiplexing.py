"""The fuzz target for both sides of a multiplexed connection."""

import asyncio
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from typing import cast

import msgspec

from nodekit.client import messages
from nodekit.client.credentials import BearerToken
from nodekit.client.nodes import Node
from nodekit.client.transport import multiplexed as client_side
from nodekit.client.transport.transport import Exchange
from nodekit.formats.multiplexing import (
    DECLINED,
    MAX_CLIENT_FRAME_BYTES,
    PREFACE,
    ClientFrame,
    NodeFrame,
    encode_frame,
)
from nodekit.http import multiplexed as server_side
from nodekit.http import parser
from nodekit.http.application import Api
from nodekit.http.request import Request
from nodekit.http.routes import Route
from nodekit.http.server import Connection, HttpServer
from testkit.fuzz.harness import (
    RAW,
    Case,
    MemoryTransport,
    Outcome,
    Piece,
    Splitter,
    check_same_outcome,
    run_ready_callbacks,
    unsplit,
)

CODEC = msgspec.msgpack
_PREFIX_BYTES = 4
_CLIENT_REQUESTS = (
    messages.Request("GET", "/read?key=a&b=%C3%A9", messages.Safety.READ),
    messages.Request("GET", "/wait", messages.Safety.READ, wait_s=5),
    messages.Request("GET", "/locks/caf%C3%A9", messages.Safety.READ),
    messages.Request(
        "POST",
        "/locks/a%2F..%2Fb",
        messages.Safety.ONCE,
        body=b'{"a":1}',
        headers=messages.encode_headers({"Idempotency-Key": "k", "X-Request-Id": "r"}),
        is_cancelable=True,
    ),
)


def _create_exchanges(node: Node) -> list[Exchange]:
    return [Exchange(node, request, 0.0) for request in _CLIENT_REQUESTS]


def _create_node() -> Node:
    return Node("http://node", service="fuzz", token=BearerToken("t"), tls=None, is_configured=True)


def seeds() -> Iterator[Case]:
    """Yield frames for the node, and then frames for the client."""
    requests = [
        (number, exchange.head + b"\r\n", exchange.request.body)
        for number, exchange in enumerate(_create_exchanges(_create_node()), 1)
    ]
    to_node = [ClientFrame(requests, []), ClientFrame(requests[:2], [2])]
    to_client = [
        NodeFrame("fuzz", [(1, 200, (("ETag", "é"),), "application/json", b"{}")], [1], False),
        NodeFrame("fuzz", [(3, DECLINED, (), "", b""), (4, 409, (), "", b"no")], [], True),
        NodeFrame("fuzz", [(2, 204, (), "", b"")], [], True),
    ]
    for frames, is_client in ((to_node, False), (to_client, True)):
        start = [Piece(RAW, PREFACE)] if is_client else []
        pieces = [Piece(0, CODEC.encode(frame)) for frame in frames]
        yield Case([*start, *pieces], is_client, is_stalled=not is_client)
        yield Case([*start, *(Piece(RAW, encode_frame(frame)) for frame in frames)], is_client)
    for request in requests[2:]:
        yield Case([Piece(0, CODEC.encode(ClientFrame([request], [1, 2])))] * 2)


def _encode(pieces: Sequence[Piece]) -> bytes:
    return b"".join(
        payload if kind == RAW else len(payload).to_bytes(_PREFIX_BYTES) + payload
        for kind, payload in pieces
    )


def _decode[F: (ClientFrame, NodeFrame)](
    traffic: bytes, frame_type: type[F]
) -> tuple[list[F], bytes]:
    """Return the leading valid frames and the remaining bytes, without using `FrameReader`."""
    frames = []
    while len(traffic) >= (end := _PREFIX_BYTES + int.from_bytes(traffic[:_PREFIX_BYTES])):
        try:
            frames.append(CODEC.decode(traffic[_PREFIX_BYTES:end], type=frame_type))
        except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
            break
        traffic = traffic[end:]
    return frames, traffic


async def check(case: Case) -> int:
    """Send the traffic to a node or to a client."""
    run = _run_client if case.is_client else _run_node
    whole, split = await run(case, unsplit), await run(case, case.split)
    check_same_outcome(whole, split)
    return len(split.messages)


async def _run_node(case: Case, split: Splitter) -> Outcome:
    """Return the node's responses."""
    waiting: list[Request] = []
    disconnected: list[Request] = []

    def echo(request: Request) -> None:
        headers = sorted((name.lower(), value) for name, value in request.headers.items())
        request.respond(
            repr((request.query(), request.path_params, headers, request.body)).encode()
        )

    def wait(request: Request) -> None:
        waiting.append(request)
        request.on_disconnect = partial(disconnected.append, request)

    routes = (
        Route("GET", "/read", echo, "", prepare=lambda target: target.encode),
        Route("GET", "/wait", wait, "", waits=True),
        Route("GET", "/locks/{name}", echo, ""),
        Route(
            "POST",
            "/locks/{name}",
            echo,
            "",
            "write",
            body_is_raw=True,
            headers=[{"name": "Idempotency-Key"}],
        ),
    )
    # A cached layout can make the node decline a later request, so runs must not share the cache.
    parser._layouts.clear()
    server = HttpServer("fuzz")
    server.serve(Api("fuzz", routes, server, max_body_bytes=100))
    transport = MemoryTransport(Connection(server))
    await transport.receive(split(PREFACE), lambda: None)
    connection = cast("server_side.MultiplexedConnection", transport.get_protocol())
    transport.is_stalled = case.is_stalled

    def check_buffer() -> None:
        if not transport.is_closing():
            assert len(connection._reader._buffer) < _PREFIX_BYTES + MAX_CLIENT_FRAME_BYTES

    traffic = _encode(case.pieces)
    await transport.receive(split(traffic), check_buffer)
    is_closed = transport.is_closing()
    transport.close()
    await run_ready_callbacks()
    assert not server.connections
    assert not server.transports
    assert Counter(disconnected) == Counter(waiting), "a handler has missed the disconnect"

    sent, rest = _decode(bytes(transport.output).removeprefix(PREFACE), NodeFrame)
    assert not rest, "the node has sent an invalid frame"
    responses = [response for frame in sent for response in frame.responses]
    received, rest = _decode(traffic, ClientFrame)
    numbers = Counter(number for frame in received for number, _, _ in frame.requests)
    assert Counter(number for number, *_ in responses) <= numbers
    if not is_closed:
        assert len(responses) + len(waiting) == numbers.total(), "a request has no response"
        _check_incomplete(rest, MAX_CLIENT_FRAME_BYTES)
    elif not rest:
        assert max(numbers.values()) > 1, "the node has rejected valid traffic"
    return Outcome(responses, is_closed)


def _check_incomplete(rest: bytes, max_bytes: int) -> None:
    """Check that the bytes after the last valid frame can still become a valid frame."""
    length = int.from_bytes(rest[:_PREFIX_BYTES])
    assert len(rest) < _PREFIX_BYTES + length, "a malformed frame was not rejected"
    assert length <= max_bytes or len(rest) < _PREFIX_BYTES, "a long frame was not rejected"


async def _run_client(case: Case, split: Splitter) -> Outcome:
    """Return the responses that the client's callers receive. The first piece is the preface."""
    node, resubmitted = _create_node(), list[Exchange]()
    clock = asyncio.get_running_loop().time
    connection = client_side.MultiplexedConnection(node, clock, resubmitted.append, lambda: None)
    transport = MemoryTransport(connection)
    # A node sends no frame before the client's first request, which follows the preface.
    preface, traffic = _encode(case.pieces[:1])[: len(PREFACE)], _encode(case.pieces[1:])
    await transport.receive(split(preface), lambda: None)
    if preface != PREFACE:
        assert transport.is_closing() != PREFACE.startswith(preface)
        return Outcome([], transport.is_closing())
    assert connection.accepted.result()

    exchanges, ready = _create_exchanges(node), list[Exchange]()
    for exchange in exchanges:
        exchange.on_ready = partial(ready.append, exchange)
        connection.send(exchange)
    await run_ready_callbacks()
    await transport.receive(split(traffic), lambda: None)
    is_closed = transport.is_closing()
    transport.close()
    await run_ready_callbacks()
    assert Counter(ready + resubmitted) == Counter(exchanges), "each exchange must end once"
    assert not _decode(bytes(transport.output).removeprefix(PREFACE), ClientFrame)[1]

    received, rest = _decode(traffic, NodeFrame)
    # If a number is repeated, its first response counts.
    entries = [entry for frame in received for entry in frame.responses]
    expected = {number: (status, body) for number, status, _, _, body in reversed(entries)}
    for number, exchange in enumerate(exchanges, 1):
        if (response := exchange.response) is not None:
            assert (response.status, response.body) == expected[number]
        elif exchange in resubmitted:  # That is safe only if the request had no effect.
            assert expected[number][0] == DECLINED
        else:
            assert number not in expected or (is_closed and rest), "a response was lost"
    if not is_closed:
        _check_incomplete(rest, client_side.MAX_NODE_FRAME_BYTES)
    responses = [exchange.response for exchange in ready if exchange.response is not None]
    return Outcome([(each.status, each.raw_headers, each.body) for each in responses], is_closed)
