"""Tests of HTTP connections: request order, disconnects, slow readers and shutdown.

The HTTP server is real and the node is fake. The node holds requests for the queue `wait` until the
test completes them. The queue `ready` always has a message.
"""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from message_queue.core.operations import AckStatuses, Produce, Response
from message_queue.vendor.nodekit.http.server import IDLE_TIMEOUT_S
from queue_support.fake_node import RawConnection, RecordingServer, connected, serving, until
from queue_support.http_requests import (
    COMMON_REQUESTS,
    HEADERS,
    NEXT_CONSUME,
    WAITING_PARTITION,
    ack,
    get,
    post,
    produce,
)

STORED_RESPONSE = Response(201, b'{"id":"i","queue":"wait","status":"created"}')
SETTLED_RESPONSE = Response(200, msgspec.msgpack.encode(AckStatuses((200,))))
CONSUME_REQUEST = get(b"/consume?queue=ready")
LONG_POLL_REQUEST = get(b"/consume?queue=wait&wait_ms=20000")


async def _start_request(
    server: RecordingServer, connection: RawConnection, request: bytes
) -> Callable[[Response], None]:
    """Send a request that the fake node holds, and return the callback that completes it."""
    connection.writer.write(request)
    async with asyncio.timeout(20):
        return await server.node.waiting.get()


# --- Request order --------------------------------------------------------------------------------


async def test_pipelined_requests_wait_for_previous_response(tmp_path: Path) -> None:
    async with serving(tmp_path) as server, connected(server) as connection:
        respond = await _start_request(server, connection, produce("wait"))
        connection.writer.write(CONSUME_REQUEST + produce("q") + get(b"/status"))
        await until(lambda: server.clients[0]._buffer.endswith(get(b"/status")))
        assert [type(op) for op in server.node.operations] == [Produce]
        respond(STORED_RESPONSE)
        # The next request must not start while the leader is still completing its batch.
        assert len(server.node.operations) == 1
        status_lines = [(await connection.read_response())[0] for _ in range(4)]
        assert status_lines == [
            b"HTTP/1.1 201 Created",
            b"HTTP/1.1 200 OK",
            b"HTTP/1.1 201 Created",
            b"HTTP/1.1 200 OK",
        ]


async def test_fragmented_body_is_not_parsed_as_request(
    tmp_path: Path,
) -> None:
    embedded_request = produce("smuggled")
    request = post(b"/produce", {"queue": "q", "body": embedded_request.decode()})
    request_head = b"POST /produce HTTP/1.1\r\n%bContent-Length: %d\r\n\r\n" % (
        HEADERS,
        len(embedded_request),
    )
    async with serving(tmp_path) as server, connected(server) as connection:
        for split_at in (len(request) - 300, len(request) - 1, request.find(b"POST", 9)):
            status_line, _, _ = await connection.request(request[:split_at], request[split_at:])
            assert status_line == b"HTTP/1.1 201 Created"
        assert len(server.node.operations) == 3
        assert (await connection.request(request_head, embedded_request))[
            0
        ] == b"HTTP/1.1 400 Bad Request"
        assert (await connection.request(CONSUME_REQUEST))[0] == b"HTTP/1.1 200 OK"
        assert [getattr(op, "queue", "") for op in server.node.operations] == ["q"] * 3 + ["ready"]


async def test_disconnect_during_body_has_no_effect(tmp_path: Path) -> None:
    async with serving(tmp_path) as server:
        async with connected(server) as connection:
            connection.writer.write(produce("q")[:-4])
            await until(lambda: server.clients and server.clients[0]._buffer)
        await until(lambda: server.clients[0].transport is None)
        assert server.node.operations == []


# --- Disconnects ----------------------------------------------------------------------------------


async def test_disconnect_cancels_long_poll(tmp_path: Path) -> None:
    async with serving(tmp_path) as server:
        async with connected(server) as connection:
            await _start_request(server, connection, LONG_POLL_REQUEST)
            assert server.node.polls == 1
        await until(lambda: not server.node.polls)
        assert server.node.leased == 0
        assert server.node.metrics.errors == 0


async def test_disconnect_during_delivery_releases_message(tmp_path: Path) -> None:
    async with serving(tmp_path) as server:
        async with connected(server) as connection:
            respond = await _start_request(server, connection, LONG_POLL_REQUEST)
            transport = server.clients[0].transport
            assert transport is not None
            respond(Response(200))
            transport.abort()  # The server has not noticed the disconnect yet.
            assert server.node.polls == 1
            await until(lambda: not server.node.polls)
            await until(lambda: server.clients[0].transport is None)
            assert server.node.leased == 0
        async with connected(server) as connection:
            respond = await _start_request(
                server, connection, ack((WAITING_PARTITION, 1), next=NEXT_CONSUME)
            )
            transport = server.clients[1].transport
            assert transport is not None
            respond(SETTLED_RESPONSE)
            transport.abort()
            await until(lambda: server.clients[1].transport is None)
            assert server.node.leased == 0
            assert server.node.metrics.acked == 1


async def test_response_to_disconnected_client_is_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for constant in ("HALF_CLOSED_TIMEOUT_S", "SWEEP_INTERVAL_S"):
        monkeypatch.setattr(f"message_queue.vendor.nodekit.http.server.{constant}", 0.01)
    async with serving(tmp_path) as server:
        async with connected(server) as connection:
            respond = await _start_request(server, connection, produce("wait"))
            connection.writer.write(CONSUME_REQUEST)
        await until(lambda: server.clients[0].transport is None)
        respond(STORED_RESPONSE)
        async with connected(server) as connection:
            assert (await connection.request(CONSUME_REQUEST))[0] == b"HTTP/1.1 200 OK"
        assert len(server.node.operations) == 2


# --- Slow readers ---------------------------------------------------------------------------------


async def test_output_to_slow_reader_is_bounded(tmp_path: Path) -> None:
    async with serving(tmp_path) as server:
        server.node.body = b'"%b"' % (b"x" * 300_000)
        async with connected(server) as connection:
            assert (await connection.request(produce("q")))[0] == b"HTTP/1.1 201 Created"
            client = server.clients[0]
            assert client.transport is not None
            client.transport.set_write_buffer_limits(high=100_000)
            connection.writer.write(CONSUME_REQUEST * 120)
            await until(lambda: client._is_write_paused)
            await asyncio.sleep(0.05)
            assert len(server.node.operations) < 80
            assert client.transport.get_write_buffer_size() < 500_000
            for _ in range(120):
                assert (await connection.read_response())[0] == b"HTTP/1.1 200 OK"


# --- Internal errors ------------------------------------------------------------------------------


async def test_unexpected_exception_returns_500_and_keeps_connection(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(tmp_path) as server, connected(server) as connection:
        for request_name in (
            "produce crashes",
            "consume crashes",
            "ack and fetch crashes",
            "ack, malformed result",
            "acks, one malformed result",
            "malformed owner response",
        ):
            caplog.clear()
            status_line, headers, body = await connection.request(COMMON_REQUESTS[request_name])
            assert status_line == b"HTTP/1.1 500 Internal Server Error"
            assert headers[b"x-request-id"] == b"r-1"
            assert body == b'{"error":"Internal error","definite":false}'
            (record,) = [
                log_record for log_record in caplog.records if log_record.levelno >= logging.ERROR
            ]
            assert "unexpected error in" in record.getMessage()
            assert "(request r-1)" in record.getMessage()
            assert record.exc_info is not None
        assert server.node.metrics.errors == 6
        assert (await connection.request(CONSUME_REQUEST))[0] == b"HTTP/1.1 200 OK"


# --- Closing connections --------------------------------------------------------------------------


async def test_idle_timeout_does_not_apply_to_request_in_flight(
    tmp_path: Path,
) -> None:
    async with serving(tmp_path) as server, connected(server) as connection:
        now_s = asyncio.get_running_loop().time()
        respond = await _start_request(server, connection, produce("wait"))
        server.close_expired(now_s + 2 * IDLE_TIMEOUT_S)
        respond(STORED_RESPONSE)
        assert (await connection.read_response())[0] == b"HTTP/1.1 201 Created"
        server.close_expired(now_s + 2.9 * IDLE_TIMEOUT_S)  # The idle time starts at the response.
        assert (await connection.request(CONSUME_REQUEST))[0] == b"HTTP/1.1 200 OK"
        server.close_expired(now_s + 4 * IDLE_TIMEOUT_S)
        async with asyncio.timeout(20):
            assert await connection.reader.read() == b""


async def test_shutdown_finishes_requests_in_flight(tmp_path: Path) -> None:
    async with (
        serving(tmp_path) as server,
        connected(server) as busy,
        connected(server) as idle,
        connected(server) as incomplete,
    ):
        respond = await _start_request(server, busy, produce("wait"))
        busy.writer.write(produce("q"))
        incomplete.writer.write(produce("q")[:-5])
        await until(lambda: all(client._buffer or client.is_idle for client in server.clients[::2]))
        stopping = asyncio.ensure_future(server.stop(20.0))
        await until(lambda: server.is_stopping)
        respond(STORED_RESPONSE)
        assert (await busy.read_response())[0] == b"HTTP/1.1 201 Created"
        async with asyncio.timeout(20):
            for connection in (busy, idle, incomplete):
                assert await connection.reader.read() == b"", "no further response is expected"
            await stopping
        assert len(server.node.operations) == 1


async def test_shutdown_cancels_long_poll_without_leasing(
    tmp_path: Path,
) -> None:
    async with serving(tmp_path) as server, connected(server) as connection:
        await _start_request(server, connection, LONG_POLL_REQUEST)
        await server.stop(0.05)
        async with asyncio.timeout(20):
            assert await connection.reader.read() == b""
        await until(lambda: not server.node.polls)
        assert server.node.leased == 0
