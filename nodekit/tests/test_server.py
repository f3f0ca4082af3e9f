"""Tests for the HTTP server: parity with aiohttp, pipelining, timeouts and limits."""

import asyncio
import contextlib
import gc
import io
import itertools
import socket
import ssl

import aiohttp
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from nodekit.http.application import Api
from nodekit.http.chunking import LARGE_BYTES
from nodekit.http.server import (
    HEAD_TIMEOUT_S,
    IDLE_TIMEOUT_S,
    MAX_HEAD_BYTES,
    WRITE_TIMEOUT_S,
    Connection,
    HttpServer,
)
from nodekit.tests.support import Counters, FakeNode, normalize, send_raw, serving, wait_until

pytestmark = pytest.mark.full

HOST = b"Host: a\r\n"
# The server closes the connection after this request, so a test can read until EOF.
FINAL_REQUEST = b"GET /read?key=last HTTP/1.1\r\n" + HOST + b"Connection: close\r\n\r\n"


def post(body: bytes, *headers: bytes) -> bytes:
    lines = b"".join(header + b"\r\n" for header in headers)
    return b"POST /echo HTTP/1.1\r\n%s%sContent-Length: %d\r\n\r\n%s" % (
        HOST,
        lines,
        len(body),
        body,
    )


def get(target: bytes, *headers: bytes) -> bytes:
    lines = b"".join(header + b"\r\n" for header in headers)
    return b"GET %s HTTP/1.1\r\n%s%s\r\n" % (target, HOST, lines)


class RecordingTransport(asyncio.Transport):
    """A transport that records all written data."""

    written = b""

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.written += data

    def is_closing(self) -> bool:
        return False


AWS_SDK_HEADERS = (b"amz-sdk-invocation-id: 1-a", b"amz-sdk-request: attempt=1; max=3")
CORPUS = {
    "read": get(b"/read?key=a"),
    "escaped": get(b"/read?key=caf%C3%A9+x"),
    "not UTF-8": get(b"/read?key=caf%E9"),
    "duplicate parameter": get(b"/read?key=a&key=b"),
    "duplicate unused parameter": get(b"/locks/a?x=1&x=2"),
    "missing parameter": get(b"/read"),
    "path parameter": get(b"/locks/caf%C3%A9"),
    "path parameter not UTF-8": get(b"/locks/caf%E9"),
    "post": post(b'{"a":1}', b"Content-Type: application/json", b"X-Request-Id: mine"),
    "idempotency key": post(b"{}", b"idempotency-key: k"),
    "non-ASCII idempotency key": post(b"{}", b"Idempotency-Key: \xc3\xa9"),
    "signed": post(
        b"{}", *AWS_SDK_HEADERS, b"X-Amz-Date: 20261219T1Z ", b"Authorization: AWS4-HMAC-SHA256 x"
    ),
    "duplicate signed header": post(b"{}", *AWS_SDK_HEADERS, b"X-Amz-Date: 1", b"x-amz-date: 2"),
    "duplicate signed header in uppercase": post(
        b"{}", *AWS_SDK_HEADERS, b"X-Amz-Date: 1", b"X-AMZ-DATE: 2"
    ),
    "non-ASCII signed header": post(b"{}", *AWS_SDK_HEADERS, b"X-Amz-Date: \xc3\xa9"),
    "empty post": post(b""),
    "duplicate request ID": get(b"/read?key=a", b"X-Request-Id: a", b"X-Request-Id: b"),
    "invalid request ID": get(b"/read?key=a", b"X-Request-Id: a b"),
    "duplicate request ID in uppercase": get(
        b"/read?key=a", b"X-REQUEST-ID: a", b"X-REQUEST-ID: b"
    ),
    "charset": post(b'"\xe9"', b"Content-Type: text/plain; charset=latin-1"),
    "chunked": b"POST /echo HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n"
    b"3\r\nabc\r\n0\r\n\r\n",
    "problem": get(b"/read", b"Accept: application/problem+json"),
    "head": b"HEAD /read?key=a HTTP/1.1\r\n" + HOST + b"\r\n",
    "streaming route": get(b"/aiohttp"),
    "no content": get(b"/no_content"),
    "HEAD of unsafe route": b"HEAD /no_content HTTP/1.1\r\n" + HOST + b"\r\n",
    "coroutine": get(b"/coroutine?for=it"),
    "coroutine fails": get(b"/coroutine?fail=1"),
    "coroutine does not respond": get(b"/coroutine?forget=1"),
    "not found": get(b"/nowhere"),
    "absolute URL": get(b"http://elsewhere/read?key=caf%C3%A9"),
    "wrong method": b"POST /read HTTP/1.1\r\n" + HOST + b"\r\n",
    "handler raises": get(b"/broken"),
    "unknown expectation": post(b"abc", b"Expect: foo"),
    "list": get(b"/read?key=a").replace(b"GET", b"LIST"),
    "LIST with unknown header": get(b"/read", b"X-Unknown: 1").replace(b"GET", b"LIST"),
    "leading empty line": b"\r\n" + get(b"/read?key=a"),
    "pipelined": post(b"a") + get(b"/read?key=b"),
}


@pytest.mark.parametrize("sample_request", CORPUS.values(), ids=CORPUS.keys())
async def test_fast_path_matches_aiohttp_for_every_packet_split(
    sample_request: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    raw_request = sample_request + FINAL_REQUEST
    async with serving(FakeNode().api()) as (_, port):
        expected = normalize(await send_raw(port, raw_request))
        assert expected.endswith(b'"last"')
        split_responses = await asyncio.gather(
            *(
                send_raw(port, raw_request[:offset], raw_request[offset:])
                for offset in range(1, len(sample_request))
            )
        )
        assert {normalize(response) for response in split_responses} == {expected}
        # Disable the fast path.
        monkeypatch.setattr("nodekit.http.server.parse_head", lambda *_: None)
        assert normalize(await send_raw(port, raw_request)) == expected


async def test_simple_request_does_not_reach_aiohttp(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HttpServer, "hand_over", None)
    async with serving(FakeNode().api()) as (_, port):
        for name in ("read", "path parameter", "post", "idempotency key", "signed", "pipelined"):
            raw_request = CORPUS[name]
            head, separator, body = raw_request.partition(b"\r\n\r\n")
            response = await send_raw(port, head + separator, body, end=b"\r\n\r\n")
            assert response.startswith(b"HTTP/1.1 200 OK")


async def test_unsupported_upgrade_is_ignored() -> None:
    async with serving(FakeNode().api()) as (_, port):
        raw_request = get(b"/read?key=a", b"Connection: Upgrade, HTTP2-Settings", b"Upgrade: h2c")
        assert (await send_raw(port, raw_request, end=b'"a"')).startswith(b"HTTP/1.1 200 OK")


async def test_websocket_route_is_served_by_aiohttp() -> None:
    async with (
        serving(FakeNode().api()) as (_, port),
        aiohttp.ClientSession() as session,
        session.ws_connect(f"http://127.0.0.1:{port}/websocket") as socket,
    ):
        await socket.send_str("hello")
        assert await socket.receive_str() == "hello!"


async def test_tls_handshake_on_plain_port_fails_immediately() -> None:
    async with serving(FakeNode().api()) as (_, port):
        with pytest.raises(ssl.SSLError):
            await asyncio.open_connection("127.0.0.1", port, ssl=True)


async def test_pipelined_responses_keep_request_order() -> None:
    node = FakeNode()
    async with serving(node.api()) as (_, port):
        raw_request = get(b"/slow?1") + get(b"/read?key=quick") + get(b"/slow?2") + FINAL_REQUEST
        response = asyncio.create_task(send_raw(port, raw_request))
        for number in (b"1", b"2"):
            await wait_until(lambda: node.pending)
            assert len(node.pending) == 1  # The next request starts only after this response.
            node.pending.pop().respond(number)
        bodies = [
            part.partition(b"\r\n\r\n")[2] for part in (await response).split(b"HTTP/1.1 200 OK")
        ]
        assert bodies == [b"", b"1", b'"quick"', b"2", b'"last"']


async def test_large_response_completes_before_next_one() -> None:
    node, large_body = FakeNode(), b'"%b"' % (b"x" * 3 * LARGE_BYTES)
    async with serving(node.api()) as (_, port):
        response_task = asyncio.ensure_future(send_raw(port, get(b"/slow") + FINAL_REQUEST))
        await wait_until(lambda: node.pending)
        node.pending[0].respond(large_body)
        head, _, rest = (await response_task).partition(b"\r\n\r\n")
    assert b"Content-Length: %d\r\n" % len(large_body) in head
    assert rest.startswith(large_body + b"HTTP/1.1 200 OK")
    assert rest.endswith(b'"last"')


async def test_disconnect_notifies_handler() -> None:
    node = FakeNode()
    async with serving(node.api()) as (_, port):
        for headers in ((), (b"Cookie: a=b",)):  # A cookie forces the aiohttp path.
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(get(b"/slow", *headers))
            await wait_until(lambda: node.pending)
            writer.close()
            await wait_until(lambda: node.disconnected)
            node.disconnected.clear()
            request = node.pending.pop()
            assert not request.is_open
            request.respond(b"discarded")


async def test_disconnect_cancels_coroutine_handler() -> None:
    node = FakeNode()
    async with serving(node.api()) as (_, port):
        for headers in ((), (b"Cookie: a=b",)):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(get(b"/coroutine", *headers) + FINAL_REQUEST)
            await wait_until(lambda: node.pending)
            node.pending.clear()
            writer.close()
            await wait_until(lambda: node.disconnected)
            assert node.disconnected.pop() == "coroutine"


async def test_stop_finishes_requests_in_flight_and_closes_idle_connections() -> None:
    node = FakeNode()
    async with serving(node.api()) as (server, port):
        idle_clients = [await asyncio.open_connection("127.0.0.1", port) for _ in range(2)]
        idle_clients[1][1].write(get(b"/aiohttp"))
        await idle_clients[1][0].readuntil(b'"aiohttp"')
        raw_requests = [get(b"/slow"), get(b"/slow", b"Cookie: a=b")]
        responses = [
            asyncio.create_task(send_raw(port, raw_request)) for raw_request in raw_requests
        ]
        await wait_until(lambda: len(node.pending) == 2)
        stop_task = asyncio.create_task(server.stop(60))
        assert [await reader.read() for reader, _ in idle_clients] == [b"", b""]
        for request in node.pending:
            request.respond(b"completed")
        for response in responses:
            assert (await response).endswith(b"completed")
            assert b"\r\nConnection: close\r\n" in await response
        await stop_task
        for _, writer in idle_clients:
            writer.close()
        with pytest.raises(OSError, match=r"refused|Connect"):
            await asyncio.open_connection("127.0.0.1", port)


@pytest.mark.parametrize("iterations", range(5))
def test_stop_closes_a_connection_at_each_stage_of_its_acceptance(iterations: int) -> None:
    """An embedded node runs on the application's event loop, which is usually asyncio's own."""

    async def main() -> None:
        server = HttpServer("test")
        with socket.create_server(("127.0.0.1", 0)) as listener:
            await server.listen(listener, None)
            client = socket.create_connection(listener.getsockname(), timeout=10)
            for _ in range(iterations):
                await asyncio.sleep(0)
            await server.stop(1)
        with client, contextlib.suppress(ConnectionResetError):
            assert await asyncio.to_thread(client.recv, 1) == b""

    asyncio.run(main(), loop_factory=asyncio.EventLoop)
    gc.collect()  # An abandoned transport warns when it is collected.


async def test_server_reports_not_ready_until_it_serves() -> None:
    async with serving(FakeNode().api()) as (server, port):
        server.serve_not_ready("reading its log")
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(get(b"/healthz"))
        assert b"200 OK" in await reader.readuntil(b'{"status":"alive"}')
        writer.write(get(b"/read?key=a"))
        response = await reader.readuntil(b'{"error":"Not ready","reason":"reading its log"}')
        assert b"503" in response
        assert b"Retry-After: 1" in response
        server.serve(FakeNode().api())
        writer.write(get(b"/read?key=a"))  # aiohttp has taken over this connection by now.
        assert b"200 OK" in await reader.readuntil(b'"a"')
        writer.close()


@pytest.mark.parametrize(
    ("raw_request", "status"),
    [
        (b"GET /" + b"a" * 9000, b"414"),
        (get(b"/read?key=" + b"a" * 9000), b"414"),
        (get(b"/read?key=a", b"X: " + b"a" * MAX_HEAD_BYTES)[:-2], b"431"),
        (get(b"/read?key=a", b"Cookie: " + b"a" * MAX_HEAD_BYTES), b"431"),
        (b"POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: 100001\r\n\r\n", b"413"),
        (
            b"POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: 9000001\r\n"
            b"Expect: 100-continue\r\n\r\n",
            b"413",
        ),
        (post(b"no gzip", b"Content-Encoding: gzip"), b"400"),
        (b"nonsense\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\nHost : a\r\n\r\n", b"400"),
    ],
    ids=[
        "unterminated url",
        "url",
        "unterminated head",
        "head",
        "length",
        "length with expect",
        "gzip",
        "nonsense",
        "space before colon",
    ],
)
async def test_oversized_or_malformed_request_is_rejected_immediately(
    raw_request: bytes, status: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(FakeNode().api()) as (_, port):
        response = await send_raw(port, raw_request, end=b"}")
        assert response.partition(b" ")[2].startswith(status)
        assert b'{"error":"' in response
        assert b"\r\nServer: node\r\n" in response
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_expect_100_continue() -> None:
    async with serving(FakeNode().api()) as (_, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(post(b"", b"Expect: 100-continue").replace(b"Length: 0", b"Length: 3"))
        assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        writer.write(b"abc")
        assert b"200 OK" in await reader.readuntil(b'{"body_hex":"616263"}')
        writer.close()


async def test_timeouts_close_slow_idle_and_non_reading_clients() -> None:
    node = FakeNode()
    async with serving(node.api()) as (server, port):
        # Each client is a (reader, writer) pair.
        slow, silent, not_reading, waiting = [
            await asyncio.open_connection("127.0.0.1", port) for _ in range(4)
        ]
        slow[1].write(b"GET /read")
        not_reading[1].write(get(b"/slow?not-reading"))
        await wait_until(lambda: node.pending)
        waiting[1].write(get(b"/slow?waiting"))
        await wait_until(
            lambda: (
                len(node.pending) == 2
                and sum(connection.is_idle for connection in server.connections) == 1
            )
        )
        node.pending[0].respond(bytes(50_000_000))

        now_s = server.loop.time()
        server.close_expired(now_s + HEAD_TIMEOUT_S + 1)
        assert b"408" in await slow[0].readline()
        server.close_expired(now_s + IDLE_TIMEOUT_S + 1)
        assert await silent[0].read() == b""
        server.close_expired(now_s + IDLE_TIMEOUT_S + WRITE_TIMEOUT_S + 2)
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await not_reading[0].readexactly(50_000_000)
        node.pending[1].respond(b"a slow handler causes no timeout")
        await waiting[0].readuntil(b"no timeout")
        for _, writer in (slow, silent, not_reading, waiting):
            writer.close()
        await wait_until(lambda: not server.transports)


async def test_idle_connections_are_evicted_at_limit() -> None:
    async with serving(FakeNode().api()) as (server, port):
        server.max_connections = 20
        clients = [await asyncio.open_connection("127.0.0.1", port) for _ in range(40)]
        assert b"200 OK" in await send_raw(port, get(b"/read?key=a"), end=b'"a"')
        assert len(server.connections) <= 20
        for _, writer in clients:
            writer.close()


async def test_idle_aiohttp_connections_are_evicted_at_limit() -> None:
    async with serving(FakeNode().api()) as (server, port):
        server.max_connections = 20
        clients = []
        for _ in range(40):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            clients.append(writer)
            writer.write(get(b"/nowhere"))
            assert b"404" in await reader.readline()
        assert len(server.transports) <= 20
        for writer in clients:
            writer.close()
        await wait_until(lambda: not server.idle_aiohttp_transports)


@settings(max_examples=60, deadline=None)
@example(["post", "read"], [CORPUS["post"].index(b"\r\n\r\n") + 4])  # The body has its own packet.
@given(
    st.lists(
        st.sampled_from(("read", "escaped", "path parameter", "post", "empty post")), min_size=1
    ),
    st.lists(st.integers(0, 1 << 16), max_size=8),
)
def test_pipelined_requests_can_be_split_anywhere(names: list[str], offsets: list[int]) -> None:
    async def feed(*pieces: bytes) -> bytes:
        server, transport = HttpServer("node"), RecordingTransport()
        server.serve(FakeNode().api())
        connection = Connection(server)
        connection.connection_made(transport)
        for piece in pieces:
            connection.data_received(piece)
        return normalize(transport.written)

    raw_request = b"".join(CORPUS[name] for name in names)
    cuts = sorted(offset % (len(raw_request) + 1) for offset in offsets)
    pieces = [
        raw_request[start:end] for start, end in itertools.pairwise((0, *cuts, len(raw_request)))
    ]
    one_by_one = asyncio.run(feed(*(CORPUS[name] for name in names)))
    assert one_by_one.count(b"HTTP/1.1 200 OK") == len(names)
    assert asyncio.run(feed(*pieces)) == one_by_one


@pytest.mark.parametrize("excess_bytes", [0, 1])
async def test_large_body_does_not_leave_its_connection_with_aiohttp(excess_bytes: int) -> None:
    api = FakeNode().api()
    default_limit = Api("node", (), Counters()).max_body_bytes
    api.max_body_bytes, size = 2 * default_limit, default_limit + excess_bytes
    async with serving(api) as (server, port), aiohttp.ClientSession() as session:
        async with session.post(f"http://127.0.0.1:{port}/echo", data=io.BytesIO(bytes(size))) as r:
            assert await r.json() == {"body_hex": "00" * size}
        async with session.get(f"http://127.0.0.1:{port}/read?key=a") as response:
            assert await response.json() == "a"
        assert len(server.connections) == 1, "the fast path has not served the second request"
        assert r.headers.get("Connection") == ("close" if excess_bytes else None)
