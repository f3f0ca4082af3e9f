"""Tests of the client's connection pool against valid, unusual and broken HTTP responses."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

import pytest

from lock_manager.client.pool import IDLE_TIMEOUT_S, ConnectionPool, Response
from testkit.sim.streams import StreamLoop, run_streaming

pytestmark = pytest.mark.sim

GRANT_BODY = b'{"status":"acquired"}'
LENGTH_HEADER = b"Content-Length: %d\r\n" % len(GRANT_BODY)
RESPONSE = b"HTTP/1.1 200 OK\r\nServer: lock_manager\r\n" + LENGTH_HEADER + b"\r\n" + GRANT_BODY


class ScriptedServer:
    """A server that sends one of `responses` after each request, split into two writes.

    It stops responding when the list is empty.
    """

    def __init__(self, *responses: bytes, close_after_response: bool = False) -> None:
        self.responses = list(responses)
        self.close_after_response = close_after_response
        self.requests: list[bytes] = []  # The bytes received on each connection.
        self.closed: list[int] = []  # The indexes of the connections that the client has closed.

    async def __call__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection_index = len(self.requests)
        self.requests.append(b"")
        while data := await reader.read(65536):
            self.requests[connection_index] += data
            if self.responses:
                response = self.responses.pop(0)
                writer.write(response[:20])
                writer.write(response[20:])
                if self.close_after_response:
                    writer.close()
                    return
        self.closed.append(connection_index)


def simulate(
    server: ScriptedServer,
    main: Callable[[ConnectionPool], Coroutine[Any, Any, None]],
    url: str = "http://10.0.0.1:80",
) -> None:
    async def begin(loop: StreamLoop) -> None:
        await asyncio.start_server(server, "10.0.0.1", 80)
        await main(ConnectionPool(url, loop.time, None, None))

    run_streaming(begin, Random(1))


async def post(pool: ConnectionPool) -> Response | None:
    return await (await pool.send("POST", "/acquire", b"{}")).wait_for_response(5)


@pytest.mark.parametrize(
    ("response", "from_lock_node"),
    [
        (RESPONSE, True),
        (b"HTTP/1.1 100 Continue\r\n\r\n" + RESPONSE, True),
        (
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
            b"8\r\n" + GRANT_BODY[:8] + b"\r\nd\r\n" + GRANT_BODY[8:] + b"\r\n0\r\n\r\n",
            False,
        ),
    ],
    ids=["content-length", "100-continue", "chunked"],
)
def test_connection_is_reused_after_complete_response(
    response: bytes, from_lock_node: bool
) -> None:
    server = ScriptedServer(response, response)

    async def main(pool: ConnectionPool) -> None:
        for _ in range(2):
            assert await post(pool) == Response(200, {"status": "acquired"}, from_lock_node)
        assert len(server.requests) == 1
        await asyncio.sleep(2 * IDLE_TIMEOUT_S + 1)
        assert server.closed == [0]  # The idle connection was closed.

    simulate(server, main)


def test_body_may_end_when_connection_closes() -> None:
    async def main(pool: ConnectionPool) -> None:
        for _ in range(2):
            assert await post(pool) == Response(200, {"status": "acquired"}, from_lock_node=False)

    response = b"HTTP/1.0 200 OK\r\n\r\n" + GRANT_BODY
    simulate(ScriptedServer(response, response, close_after_response=True), main)


@pytest.mark.parametrize("response", [b"", RESPONSE[:-1], b"HTTP/1.1 200 OK\r\n", b"SSH-2.0-x\r\n"])
def test_incomplete_response_is_an_error(response: bytes) -> None:
    async def main(pool: ConnectionPool) -> None:
        with pytest.raises(OSError, match=r"closed|HTTP"):
            await post(pool)
        assert await post(pool) == Response(200, {"status": "acquired"}, from_lock_node=True)

    simulate(ScriptedServer(response, RESPONSE, close_after_response=True), main)


def test_connection_is_discarded_after_unsolicited_response() -> None:
    unsolicited = b"HTTP/1.1 408 Request Timeout\r\nContent-Length: 2\r\n\r\n{}"
    server = ScriptedServer(RESPONSE + unsolicited, RESPONSE)

    async def main(pool: ConnectionPool) -> None:
        for _ in range(2):
            assert await post(pool) == Response(200, {"status": "acquired"}, from_lock_node=True)
        assert len(server.requests) == 2

    simulate(server, main)


def test_canceling_wait_closes_connection() -> None:
    server = ScriptedServer()

    async def main(pool: ConnectionPool) -> None:
        exchange = await pool.send("POST", "/acquire")
        assert await exchange.wait_for_response(1) is None  # A timeout leaves the connection open.
        waiting = asyncio.create_task(exchange.wait_for_response(60))
        await asyncio.sleep(1)
        assert server.closed == []
        waiting.cancel()
        await asyncio.sleep(1)
        assert server.closed == [0]

    simulate(server, main)


def test_url_may_contain_path_and_credentials() -> None:
    server = ScriptedServer(RESPONSE)

    async def main(pool: ConnectionPool) -> None:
        await post(pool)
        head = server.requests[0].decode()
        assert head.startswith("POST /locks%20here/acquire HTTP/1.1\r\nHost: 10.0.0.1:80\r\n")
        assert "\r\nAuthorization: Basic YW5uOmE6Yg==\r\n" in head
        assert head.endswith("\r\nContent-Length: 2\r\n\r\n{}")

    simulate(server, main, "http://ann:a%3Ab@10.0.0.1:80/locks here")
