"""Tests of the asyncio client and the server on a multiplexed connection."""

import asyncio
import errno
import socket
import ssl
import struct
from contextlib import asynccontextmanager
from dataclasses import dataclass

import pytest
from aiohttp import web

from nodekit.client import nodes
from nodekit.client.failover import Limits
from nodekit.client.group import NodeGroup
from nodekit.client.messages import Request, Safety, encode_headers
from nodekit.client.settings import read_settings
from nodekit.client.transport.asyncio_transport import AsyncioTransport
from nodekit.client.transport.multiplexer import MULTIPLEX_AFTER_REQUESTS
from nodekit.formats.multiplexing import (
    DECLINED,
    MAX_REQUEST_BYTES,
    MAX_REQUESTS_IN_FLIGHT,
    PREFACE,
    ClientFrame,
    FrameReader,
    NodeFrame,
    ResponseEntry,
    encode_frame,
)
from nodekit.http.application import Api
from nodekit.http.multiplexed import MultiplexedConnection
from nodekit.http.server import HttpServer
from nodekit.tests.support import FakeNode, send_raw, serving, wait_until
from nodekit.tests.test_tls import make_certificate, save_pem

SERVICE = "lock_manager"
LIMITS = Limits(30)


@pytest.fixture(autouse=True)
def _tolerate_stalls(monkeypatch):
    """Keep the client from repeating a request on a plain connection because it is late."""
    for limit in ("MIN_LATE_S", "INITIAL_LATE_S"):
        monkeypatch.setattr(nodes, limit, 30.0)


@dataclass
class Pair:
    """A server, and a client that has a multiplexed connection to it."""

    node: FakeNode
    server: HttpServer
    group: NodeGroup

    @property
    def connections(self):
        return [each for each in self.server.connections if type(each) is MultiplexedConnection]

    async def get(self, target):
        return await self.group.send(Request("GET", target, Safety.READ), LIMITS)

    async def start_waiting(self, target="/slow"):
        """Start a request, and return its task and the node's request once it has arrived."""
        count = len(self.node.pending)
        task = asyncio.create_task(self.get(target))
        await wait_until(lambda: len(self.node.pending) > count)
        return task, self.node.pending[-1]


def create_api(node):
    return Api(SERVICE, node.routes(), node.counters, max_body_bytes=100_000)


@asynccontextmanager
async def connected(tls=(None, None)):
    node = FakeNode()
    async with serving(create_api(node), tls[0], SERVICE) as (server, port):
        url = f"https://localhost:{port}" if tls[0] else f"http://127.0.0.1:{port}"
        group = NodeGroup(read_settings(SERVICE, url, None, tls[1]), AsyncioTransport())
        pair = Pair(node, server, group)
        try:
            async with asyncio.timeout(10):
                # Only a response on a multiplexed connection lacks the `Date` header.
                while (await pair.get("/read?key=a")).header("Date"):
                    pass
            yield pair
        finally:
            await group.close()


@asynccontextmanager
async def raw_connection(node):
    """Yield the server, a function that sends a frame, and one that receives responses."""
    async with serving(create_api(node)) as (server, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(PREFACE)
        assert await reader.readexactly(len(PREFACE)) == PREFACE
        frames = FrameReader(NodeFrame, 1 << 30)

        def send(*requests):
            writer.write(encode_frame(ClientFrame(list(requests), [])))

        async def receive(count=1):
            responses: list[ResponseEntry] = []
            while len(responses) < count and (data := await reader.read(1 << 20)):
                responses += [each for frame in frames.feed(data) for each in frame.responses]
            return responses

        try:
            yield server, send, receive
        finally:
            writer.close()


def head(target, method="GET"):
    return f"{method} {target} HTTP/1.1\r\nHost: a\r\n\r\n".encode()


@pytest.mark.parametrize("uses_tls", [False, True])
async def test_concurrent_requests_share_one_connection(uses_tls, tmp_path):
    context = trust = None
    if uses_tls:
        authority = make_certificate("ca")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(save_pem(tmp_path, "node", make_certificate("node", authority)))
        trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        trust.load_verify_locations(save_pem(tmp_path, "ca", authority))
    async with connected(tls=(context, trust)) as pair:
        transports = set(pair.server.transports)
        responses = await asyncio.gather(*(pair.get(f"/read?key={n}") for n in range(3000)))
        assert [response.body for response in responses] == [b'"%d"' % n for n in range(3000)]
        assert set(pair.server.transports) == transports


@pytest.mark.parametrize(
    "request_",
    [
        Request("GET", "/read?key=caf%C3%A9", Safety.READ),
        Request("GET", "/read?key=caf%E9", Safety.READ),
        Request("GET", "/read", Safety.READ),
        Request("GET", "/read", Safety.READ, headers=b"Accept: application/problem+json\r\n"),
        Request("GET", "/locks/a%2F..%2Fb", Safety.READ),
        Request("GET", "/nowhere", Safety.READ),
        Request("GET", "/no_content", Safety.READ),
        Request("GET", "/aiohttp", Safety.READ),
        Request("GET", "/coroutine?fail=1", Safety.READ),
        Request("POST", "/read", Safety.IDEMPOTENT),
        Request("POST", "/echo", Safety.IDEMPOTENT, b"\xff\0"),
        Request("POST", "/echo", Safety.IDEMPOTENT, b"x" * MAX_REQUEST_BYTES),
        Request("POST", "/echo", Safety.IDEMPOTENT, b"1", encode_headers({"Idempotency-Key": "k"})),
    ],
    ids=lambda request: f"{request.method} {request.target} {len(request.body)}",
)
async def test_response_equals_the_one_on_a_plain_connection(request_):
    def describe(response):
        content_type = response.header("Content-Type") if response.body else None
        return response.status, response.body, content_type, response.header("X-Echo")

    async with connected() as pair:
        plain = pair.group.transport.start(pair.group.nodes.preferred, request_)
        await pair.group.transport.wait((plain,), 30)
        assert describe(await pair.group.send(request_, LIMITS)) == describe(plain.response)


async def test_waiting_request_delays_no_other_and_keeps_its_own_result():
    async with connected() as pair:
        first, first_request = await pair.start_waiting()
        second, second_request = await pair.start_waiting()
        assert (await pair.get("/read?key=b")).body == b'"b"'
        second_request.respond(b"2")
        assert (await second).body == b"2"
        assert not first.done()
        first_request.respond(b"1")
        assert (await first).body == b"1"


async def test_cancellation_disconnects_only_its_own_request():
    async with connected() as pair:
        kept, other_request = await pair.start_waiting("/slow?kept")
        canceled, _ = await pair.start_waiting("/slow?canceled")
        canceled.cancel()
        await wait_until(lambda: pair.node.disconnected)
        other_request.respond(b"1")
        assert (await kept).body == b"1"
        assert pair.node.disconnected == ["/slow?canceled"]


async def test_burst_is_sent_in_frames_of_growing_size():
    async with connected() as pair:
        waiting, waiting_request = await pair.start_waiting()
        sent, sent_counts, attempts = [], set(), []
        request = Request("GET", "/read?key=a", Safety.READ, on_send=lambda: sent.append(True))
        for _ in range(100):
            attempts.append(pair.group.transport.start_first(pair.group.nodes.preferred, request))
            sent_counts.add(len(sent))
        assert sorted(sent_counts) == [0, 16, 33, 67]
        waiting_request.respond(b"1")
        await waiting
        await wait_until(lambda: all(attempt.response for attempt in attempts))


async def test_request_that_is_canceled_before_its_frame_is_never_sent():
    async with connected() as pair:
        waiting, waiting_request = await pair.start_waiting()
        sent = []
        request = Request("GET", "/slow", Safety.READ, on_send=lambda: sent.append(True))
        pair.group.transport.start_first(pair.group.nodes.preferred, request).close()
        await pair.get("/read?key=a")
        assert (sent, pair.node.pending) == ([], [waiting_request])
        waiting_request.respond(b"1")
        await waiting


async def test_broken_connection_disconnects_its_requests_and_the_client_repeats_them():
    async with connected() as pair:
        task, _ = await pair.start_waiting()
        pair.connections[0].abort()
        await wait_until(lambda: len(pair.node.pending) == 2)
        assert pair.node.disconnected == ["/slow"]
        pair.node.pending[1].respond(b"1")
        assert (await task).body == b"1"


async def test_request_that_must_not_be_repeated_survives_a_broken_shared_connection():
    async with connected() as pair:
        task = asyncio.create_task(pair.group.send(Request("GET", "/slow", Safety.ONCE), LIMITS))
        await wait_until(lambda: pair.node.pending)
        pair.connections[0].abort()
        await wait_until(lambda: not pair.connections)
        pair.node.pending[0].respond(b"1")
        assert (await task).body == b"1"


async def test_closed_client_completes_the_requests_in_flight_and_disconnects():
    async with connected() as pair:
        task, request = await pair.start_waiting()
        await pair.group.close()
        request.respond(b"1")
        assert (await task).body == b"1"
        await wait_until(lambda: not pair.server.transports)


async def test_connection_that_times_out_does_not_disconnect_an_answered_request():
    async with connected() as pair:
        task, request = await pair.start_waiting()
        request.respond(b"1")
        (connection,) = pair.connections
        transport = connection.transport
        connection.connection_lost(TimeoutError(errno.ETIMEDOUT, "timed out"))
        transport.close()
        assert (await task).body == b"1"
        assert pair.node.disconnected == []


async def test_client_stays_on_plain_connections_if_the_server_rejects_the_preface():
    async def handle(request):
        return web.Response(body=b"1", headers={"Server": SERVICE})

    runner = web.ServerRunner(web.Server(handle))
    await runner.setup()
    listener = socket.create_server(("127.0.0.1", 0))
    await web.SockSite(runner, listener).start()
    url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    group = NodeGroup(read_settings(SERVICE, url, None, None), AsyncioTransport())
    try:
        for _ in range(10 * MULTIPLEX_AFTER_REQUESTS):
            assert (await group.send(Request("GET", "/", Safety.READ), LIMITS)).body == b"1"
    finally:
        await group.close()
        await runner.cleanup()


@pytest.mark.parametrize(
    "data",
    [struct.pack("!I", 1 << 31), struct.pack("!I", 1) + b"\xc1", struct.pack("!I", 1) + b"\x01"],
    ids=["too long", "not MessagePack", "wrong type"],
)
async def test_invalid_frame_closes_only_its_connection(data):
    async with connected() as pair:
        reader, writer = await asyncio.open_connection("127.0.0.1", pair.group.nodes.preferred.port)
        writer.write(PREFACE)
        assert await reader.readexactly(len(PREFACE)) == PREFACE
        writer.write(data)
        assert await reader.read() == b""
        writer.close()
        assert (await pair.get("/read?key=b")).body == b'"b"'


async def test_preface_with_other_data_is_a_bad_request():
    async with serving(FakeNode().api()) as (_, port):
        assert b" 400 " in await send_raw(port, PREFACE + b"x")


@pytest.mark.parametrize(
    "entry",
    [
        (1, b"", b""),
        (1, head("/read?key=a")[:-2], b""),
        (1, head("/read?key=a") * 2, b""),
        (1, head("/read?key=a")[:-2] + b"Origin: https://example.com\r\n\r\n", b""),
        (1, head("/echo", "POST"), b"x" * MAX_REQUEST_BYTES),
    ],
    ids=["empty", "incomplete", "two heads", "from a browser", "too long"],
)
async def test_unusual_request_is_declined(entry):
    async with raw_connection(FakeNode()) as (_, send, receive):
        send(entry)
        assert [response[:2] for response in await receive()] == [(1, DECLINED)]


async def test_requests_beyond_the_limit_are_declined():
    async with raw_connection(FakeNode()) as (_, send, receive):
        send(*((n, head("/slow"), b"") for n in range(MAX_REQUESTS_IN_FLIGHT + 1)))
        assert [response[:2] for response in await receive()] == [
            (MAX_REQUESTS_IN_FLIGHT, DECLINED)
        ]


async def test_client_that_does_not_read_gets_no_further_responses_until_it_does():
    node, count = FakeNode(), 4000
    async with raw_connection(node) as (server, send, receive):
        for number in range(count):
            send((number, head("/echo", "POST"), b"x" * 7000))
        (transport,) = server.transports
        await wait_until(lambda: not transport.is_reading())
        assert node.counters.requests < count
        assert [response[0] for response in await receive(count)] == list(range(count))
