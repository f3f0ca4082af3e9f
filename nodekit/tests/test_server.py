"""Tests for the HTTP server: parity with aiohttp, pipelining, timeouts and limits."""

from __future__ import annotations

import asyncio
import errno
import itertools
import ssl
from collections.abc import Callable

import aiohttp
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from nodekit.http.application import Api
from nodekit.http.chunking import LARGE_BYTES
from nodekit.http.request import Request
from nodekit.http.routes import Route
from nodekit.http.server import (
    HEAD_TIMEOUT_S,
    IDLE_TIMEOUT_S,
    MAX_HEAD_BYTES,
    WRITE_TIMEOUT_S,
    Connection,
    HttpServer,
)
from nodekit.http.unconfirmed_responses import UnconfirmedResponses
from nodekit.tests.support import Counts, Node, ask, serving, undated, until

HOST = b"Host: a\r\n"
LAST = b"GET /read?key=last HTTP/1.1\r\n" + HOST + b"Connection: close\r\n\r\n"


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


class Transport(asyncio.Transport):
    """A transport that records all written data."""

    written = b""

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.written += data

    def is_closing(self) -> bool:
        return False


SDK = (b"amz-sdk-invocation-id: 1-a", b"amz-sdk-request: attempt=1; max=3")
CORPUS = {
    "read": get(b"/read?key=a"),
    "escaped": get(b"/read?key=caf%C3%A9+x"),
    "not UTF-8": get(b"/read?key=caf%E9"),
    "twice": get(b"/read?key=a&key=b"),
    "duplicate unused parameter": get(b"/locks/a?x=1&x=2"),
    "missing": get(b"/read"),
    "a name": get(b"/locks/caf%C3%A9"),
    "path parameter not UTF-8": get(b"/locks/caf%E9"),
    "post": post(b'{"a":1}', b"Content-Type: application/json", b"X-Request-Id: mine"),
    "named": post(b"{}", b"idempotency-key: k"),
    "non-ASCII idempotency key": post(b"{}", b"Idempotency-Key: \xc3\xa9"),
    "signed": post(b"{}", *SDK, b"X-Amz-Date: 20261219T1Z ", b"Authorization: AWS4-HMAC-SHA256 x"),
    "duplicate signed header": post(b"{}", *SDK, b"X-Amz-Date: 1", b"x-amz-date: 2"),
    "duplicate signed header in uppercase": post(b"{}", *SDK, b"X-Amz-Date: 1", b"X-AMZ-DATE: 2"),
    "non-ASCII signed header": post(b"{}", *SDK, b"X-Amz-Date: \xc3\xa9"),
    "empty post": post(b""),
    "ids": get(b"/read?key=a", b"X-Request-Id: a", b"X-Request-Id: b"),
    "invalid request ID": get(b"/read?key=a", b"X-Request-Id: a b"),
    "duplicate request ID in uppercase": get(
        b"/read?key=a", b"X-REQUEST-ID: a", b"X-REQUEST-ID: b"
    ),
    "charset": post(b'"\xe9"', b"Content-Type: text/plain; charset=latin-1"),
    "chunked": b"POST /echo HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n"
    b"3\r\nabc\r\n0\r\n\r\n",
    "problem": get(b"/read", b"Accept: application/problem+json"),
    "head": b"HEAD /read?key=a HTTP/1.1\r\n" + HOST + b"\r\n",
    "aiohttp's": get(b"/aiohttp"),
    "nothing": get(b"/nothing"),
    "HEAD of unsafe route": b"HEAD /nothing HTTP/1.1\r\n" + HOST + b"\r\n",
    "waits": get(b"/waits?for=it"),
    "coroutine fails": get(b"/waits?fail=1"),
    "coroutine does not respond": get(b"/waits?forget=1"),
    "nowhere": get(b"/nowhere"),
    "absolute URL": get(b"http://elsewhere/read?key=caf%C3%A9"),
    "wrong method": b"POST /read HTTP/1.1\r\n" + HOST + b"\r\n",
    "fails": get(b"/broken"),
    "expects": post(b"abc", b"Expect: foo"),
    "list": get(b"/read?key=a").replace(b"GET", b"LIST"),
    "LIST with unknown header": get(b"/read", b"Colour: red").replace(b"GET", b"LIST"),
    "leading empty line": b"\r\n" + get(b"/read?key=a"),
    "two and one": post(b"a") + get(b"/read?key=b"),
}


@pytest.mark.parametrize("request_", CORPUS.values(), ids=CORPUS.keys())
async def test_both_ways_give_the_same_bytes_wherever_the_request_is_cut(
    request_: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = request_ + LAST
    async with serving(Node().api()) as (_, port):
        whole = undated(await ask(port, asked))
        assert whole.endswith(b'"last"')
        cut = await asyncio.gather(
            *(ask(port, asked[:at], asked[at:]) for at in range(1, len(request_)))
        )
        assert {undated(answer) for answer in cut} == {whole}
        # Disable the fast path.
        monkeypatch.setattr("nodekit.http.server.parse_head", lambda *_: None)
        assert undated(await ask(port, asked)) == whole


async def test_a_plain_request_never_reaches_aiohttp(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HttpServer, "hand_over", None)
    async with serving(Node().api()) as (_, port):
        for name in ("read", "a name", "post", "named", "signed", "two and one"):
            asked = CORPUS[name]
            head, empty, body = asked.partition(b"\r\n\r\n")
            answer = await ask(port, head + empty, body, end=b"\r\n\r\n")
            assert answer.startswith(b"HTTP/1.1 200 OK")


async def test_an_upgrade_that_nobody_wants_is_answered_as_if_it_were_none() -> None:
    async with serving(Node().api()) as (_, port):
        asked = get(b"/read?key=a", b"Connection: Upgrade, HTTP2-Settings", b"Upgrade: h2c")
        assert (await ask(port, asked, end=b'"a"')).startswith(b"HTTP/1.1 200 OK")


async def test_a_websocket_is_a_stream() -> None:
    async with (
        serving(Node().api()) as (_, port),
        aiohttp.ClientSession() as session,
        session.ws_connect(f"http://127.0.0.1:{port}/websocket") as socket,
    ):
        await socket.send_str("halo")
        assert await socket.receive_str() == "halo!"


async def test_tls_on_a_plain_port_fails_at_once() -> None:
    async with serving(Node().api()) as (_, port):
        with pytest.raises(ssl.SSLError):
            await asyncio.open_connection("127.0.0.1", port, ssl=True)


async def test_answers_keep_the_order_of_their_requests() -> None:
    node = Node()
    async with serving(node.api()) as (_, port):
        asked = get(b"/slow?1") + get(b"/read?key=quick") + get(b"/slow?2") + LAST
        answer = asyncio.create_task(ask(port, asked))
        for number in (b"1", b"2"):
            await until(lambda: node.slow)
            assert len(node.slow) == 1  # The next request starts only after this response.
            node.slow.pop().respond(number)
        order = [
            part.partition(b"\r\n\r\n")[2] for part in (await answer).split(b"HTTP/1.1 200 OK")
        ]
        assert order == [b"", b"1", b'"quick"', b"2", b'"last"']


async def test_a_large_answer_is_whole_before_the_next_begins() -> None:
    node, large = Node(), b'"%b"' % (b"x" * 3 * LARGE_BYTES)
    async with serving(node.api()) as (_, port):
        asking = asyncio.ensure_future(ask(port, get(b"/slow") + LAST))
        await until(lambda: node.slow)
        node.slow[0].respond(large)
        head, _, rest = (await asking).partition(b"\r\n\r\n")
    assert b"Content-Length: %d\r\n" % len(large) in head
    assert rest.startswith(large + b"HTTP/1.1 200 OK")
    assert rest.endswith(b'"last"')


async def test_who_hangs_up_is_not_waited_for() -> None:
    node = Node()
    async with serving(node.api()) as (_, port):
        for headers in ((), (b"Cookie: a=b",)):  # A cookie forces the aiohttp path.
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(get(b"/slow", *headers))
            await until(lambda: node.slow)
            writer.close()
            await until(lambda: node.gone)
            node.gone.clear()
            call = node.slow.pop()
            assert not call.is_open
            call.respond(b"to nobody")


async def test_a_coroutine_is_cancelled_when_its_client_hangs_up() -> None:
    node = Node()
    async with serving(node.api()) as (_, port):
        for headers in ((), (b"Cookie: a=b",)):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(get(b"/waits", *headers) + LAST)
            await until(lambda: node.slow)
            node.slow.clear()
            writer.close()
            await until(lambda: node.gone)
            assert node.gone.pop() == "waits"


async def test_a_stopping_node_answers_what_is_under_way_and_closes_the_rest() -> None:
    node = Node()
    async with serving(node.api()) as (front, port):
        idle = [await asyncio.open_connection("127.0.0.1", port) for _ in range(2)]
        idle[1][1].write(get(b"/aiohttp"))
        await idle[1][0].readuntil(b'"aiohttp"')
        asked = [get(b"/slow"), get(b"/slow", b"Cookie: a=b")]
        answers = [asyncio.create_task(ask(port, each)) for each in asked]
        await until(lambda: len(node.slow) == 2)
        stopping = asyncio.create_task(front.stop(60))
        assert [await reader.read() for reader, _ in idle] == [b"", b""]
        for call in node.slow:
            call.respond(b"after all")
        for answer in answers:
            assert (await answer).endswith(b"after all")
            assert b"\r\nConnection: close\r\n" in await answer
        await stopping
        for _, writer in idle:
            writer.close()
        with pytest.raises(OSError, match=r"refused|Connect"):
            await asyncio.open_connection("127.0.0.1", port)


async def test_until_it_serves_a_node_says_why_not() -> None:
    async with serving(Node().api()) as (front, port):
        front.serve_not_ready("reading its log")
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(get(b"/healthz"))
        assert b"200 OK" in await reader.readuntil(b'{"status":"alive"}')
        writer.write(get(b"/read?key=a"))
        answer = await reader.readuntil(b'{"error":"Not ready","reason":"reading its log"}')
        assert b"503" in answer
        assert b"Retry-After: 1" in answer
        front.serve(Node().api())
        writer.write(get(b"/read?key=a"))  # aiohttp has taken over this connection by now.
        assert b"200 OK" in await reader.readuntil(b'"a"')
        writer.close()


@pytest.mark.parametrize(
    ("asked", "status"),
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
        "blank",
    ],
)
async def test_what_is_too_much_or_no_http_is_refused_at_once(
    asked: bytes, status: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(Node().api()) as (_, port):
        answer = await ask(port, asked, end=b"}")
        assert answer.partition(b" ")[2].startswith(status)
        assert b'{"error":"' in answer
        assert b"\r\nServer: node\r\n" in answer
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_a_body_is_asked_for_when_the_client_waits_for_that() -> None:
    async with serving(Node().api()) as (_, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(post(b"", b"Expect: 100-continue").replace(b"Length: 0", b"Length: 3"))
        assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        writer.write(b"abc")
        assert b"200 OK" in await reader.readuntil(b'{"got":"616263"}')
        writer.close()


async def test_slow_silent_and_deaf_clients_are_shown_out() -> None:
    node = Node()
    async with serving(node.api()) as (front, port):
        slow, silent, deaf, patient = [
            await asyncio.open_connection("127.0.0.1", port) for _ in range(4)
        ]
        slow[1].write(b"GET /read")
        deaf[1].write(get(b"/slow?deaf"))
        await until(lambda: node.slow)
        patient[1].write(get(b"/slow?patient"))
        await until(lambda: len(node.slow) == 2 and sum(c.is_idle for c in front.connections) == 1)
        node.slow[0].respond(bytes(50_000_000))

        now_s = front.loop.time()
        front.close_expired(now_s + HEAD_TIMEOUT_S + 1)
        assert b"408" in await slow[0].readline()
        front.close_expired(now_s + IDLE_TIMEOUT_S + 1)
        assert await silent[0].read() == b""
        front.close_expired(now_s + IDLE_TIMEOUT_S + WRITE_TIMEOUT_S + 2)
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await deaf[0].readexactly(50_000_000)
        node.slow[1].respond(b"it was the node that took its time")
        await patient[0].readuntil(b"took its time")
        for _, writer in (slow, silent, deaf, patient):
            writer.close()
        await until(lambda: not front.transports)


async def test_a_crowd_of_idle_clients_keeps_nobody_out() -> None:
    async with serving(Node().api()) as (front, port):
        front.max_connections = 20
        crowd = [await asyncio.open_connection("127.0.0.1", port) for _ in range(40)]
        assert b"200 OK" in await ask(port, get(b"/read?key=a"), end=b'"a"')
        assert len(front.connections) <= 20
        for _, writer in crowd:
            writer.close()


async def test_nor_does_a_crowd_that_aiohttp_has_answered() -> None:
    async with serving(Node().api()) as (front, port):
        front.max_connections = 20
        crowd = []
        for _ in range(40):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            crowd.append(writer)
            writer.write(get(b"/nowhere"))
            assert b"404" in await reader.readline()
        assert len(front.transports) <= 20
        for writer in crowd:
            writer.close()
        await until(lambda: not front.answered)


@settings(max_examples=60, deadline=None)
@example(["post", "read"], [CORPUS["post"].index(b"\r\n\r\n") + 4])  # The body has its own packet.
@given(
    st.lists(st.sampled_from(("read", "escaped", "a name", "post", "empty post")), min_size=1),
    st.lists(st.integers(0, 1 << 16), max_size=8),
)
def test_a_stream_of_requests_may_be_cut_anywhere(names: list[str], places: list[int]) -> None:
    async def answers(*pieces: bytes) -> bytes:
        front, transport = HttpServer("node"), Transport()
        front.serve(Node().api())
        connection = Connection(front)
        connection.connection_made(transport)
        for piece in pieces:
            connection.data_received(piece)
        return undated(transport.written)

    asked = b"".join(CORPUS[name] for name in names)
    cuts = sorted(place % (len(asked) + 1) for place in places)
    pieces = [asked[a:b] for a, b in itertools.pairwise((0, *cuts, len(asked)))]
    one_by_one = asyncio.run(answers(*(CORPUS[name] for name in names)))
    assert one_by_one.count(b"HTTP/1.1 200 OK") == len(names)
    assert asyncio.run(answers(*pieces)) == one_by_one


async def test_windows_brings_bytearrays() -> None:
    async with serving(Node().api()) as (front, port):
        await asyncio.open_connection("127.0.0.1", port)
        await until(lambda: front.connections)
        (connection,) = front.connections
        connection.data_received(bytearray(get(b"/read?key=a")))  # type: ignore[arg-type]
        connection.data_received(bytearray(get(b"/aiohttp")))  # type: ignore[arg-type]


@pytest.mark.parametrize("unusual", [b"", b"X-Other: 1\r\n"])
@pytest.mark.parametrize(
    ("ended", "undone"),
    [
        (TimeoutError(errno.ETIMEDOUT, "timed out"), 1),
        (OSError(errno.EHOSTUNREACH, "no route"), 1),
        (ConnectionResetError(errno.ECONNRESET, "reset"), 0),
        (None, 0),
    ],
)
async def test_a_handler_may_ask_to_hear_that_its_answer_reached_nobody(
    unusual: bytes, ended: OSError | None, undone: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    undo: list[str] = []

    def grant(call: Request) -> None:
        call.on_undelivered = lambda: undo.append("grant")
        call.respond(b"{}")

    lost: list[Callable[[], None]] = []
    answered = UnconfirmedResponses.track

    def watched(
        self: UnconfirmedResponses, transport: asyncio.BaseTransport, undo: Callable[[], object]
    ) -> None:
        answered(self, transport, undo)
        lost.append(lambda: self.connection_lost(transport, ended))

    monkeypatch.setattr(UnconfirmedResponses, "track", watched)
    request = b"GET /grant HTTP/1.1\r\n" + HOST + unusual + b"\r\n"
    async with serving(Api("node", (Route("GET", "/grant", grant, ""),), Counts())) as (_, port):
        await ask(port, request, end=b"{}")
        lost[0]()
        assert len(undo) == undone
        await ask(port, request, LAST)  # A further request confirms the delivery.
        lost[1]()
        assert len(undo) == undone
