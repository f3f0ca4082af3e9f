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

GRANTED = b'{"status":"acquired"}'
LENGTH = b"Content-Length: %d\r\n" % len(GRANTED)
WHOLE = b"HTTP/1.1 200 OK\r\nServer: lock_manager\r\n" + LENGTH + b"\r\n" + GRANTED


class Peer:
    """A server that sends one of `responses` after each request, split into two writes.

    It stops responding when the list is empty.
    """

    def __init__(self, *answers: bytes, hasty: bool = False) -> None:
        self.answers = list(answers)
        self.hasty = hasty
        self.requests: list[bytes] = []  # The bytes received on each connection.
        self.ended: list[int] = []  # The connections that the client has closed.

    async def __call__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        number = len(self.requests)
        self.requests.append(b"")
        while data := await reader.read(65536):
            self.requests[number] += data
            if self.answers:
                answer = self.answers.pop(0)
                writer.write(answer[:20])
                writer.write(answer[20:])
                if self.hasty:
                    writer.close()
                    return
        self.ended.append(number)


def play(
    peer: Peer,
    main: Callable[[ConnectionPool], Coroutine[Any, Any, None]],
    url: str = "http://10.0.0.1:80",
) -> None:
    async def begin(loop: StreamLoop) -> None:
        await asyncio.start_server(peer, "10.0.0.1", 80)
        await main(ConnectionPool(url, loop.time, None, None))

    run_streaming(begin, Random(1))


async def ask(pool: ConnectionPool) -> Response | None:
    return await (await pool.send("POST", "/acquire", b"{}")).wait_for_response(5)


@pytest.mark.parametrize(
    ("answer", "own"),
    [
        (WHOLE, True),
        (b"HTTP/1.1 100 Continue\r\n\r\n" + WHOLE, True),
        (
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
            b"8\r\n" + GRANTED[:8] + b"\r\nd\r\n" + GRANTED[8:] + b"\r\n0\r\n\r\n",
            False,
        ),
    ],
    ids=["content-length", "100-continue", "chunked"],
)
def test_an_answer_is_read_to_its_end_and_the_connection_is_used_again(
    answer: bytes, own: bool
) -> None:
    peer = Peer(answer, answer)

    async def main(pool: ConnectionPool) -> None:
        for _ in range(2):
            assert await ask(pool) == Response(200, {"status": "acquired"}, own)
        assert len(peer.requests) == 1
        await asyncio.sleep(2 * IDLE_TIMEOUT_S + 1)
        assert peer.ended == [0]  # The idle connection was closed.

    play(peer, main)


def test_an_answer_may_end_with_its_connection() -> None:
    async def main(pool: ConnectionPool) -> None:
        for _ in range(2):
            assert await ask(pool) == Response(200, {"status": "acquired"}, from_lock_node=False)

    answer = b"HTTP/1.0 200 OK\r\n\r\n" + GRANTED
    play(Peer(answer, answer, hasty=True), main)


@pytest.mark.parametrize("answer", [b"", WHOLE[:-1], b"HTTP/1.1 200 OK\r\n", b"SSH-2.0-x\r\n"])
def test_half_an_answer_is_none(answer: bytes) -> None:
    async def main(pool: ConnectionPool) -> None:
        with pytest.raises(OSError, match=r"closed|HTTP"):
            await ask(pool)
        assert await ask(pool) == Response(200, {"status": "acquired"}, from_lock_node=True)

    play(Peer(answer, WHOLE, hasty=True), main)


def test_a_connection_that_says_what_nobody_asked_for_is_not_used_again() -> None:
    late = b"HTTP/1.1 408 Request Timeout\r\nContent-Length: 2\r\n\r\n{}"
    peer = Peer(WHOLE + late, WHOLE)

    async def main(pool: ConnectionPool) -> None:
        for _ in range(2):
            assert await ask(pool) == Response(200, {"status": "acquired"}, from_lock_node=True)
        assert len(peer.requests) == 2

    play(peer, main)


def test_who_stops_waiting_hangs_up() -> None:
    peer = Peer()

    async def main(pool: ConnectionPool) -> None:
        exchange = await pool.send("POST", "/acquire")
        assert await exchange.wait_for_response(1) is None  # A timeout leaves the connection open.
        waits = asyncio.create_task(exchange.wait_for_response(60))
        await asyncio.sleep(1)
        assert peer.ended == []
        waits.cancel()
        await asyncio.sleep(1)
        assert peer.ended == [0]

    play(peer, main)


def test_a_url_may_have_a_path_and_a_password() -> None:
    peer = Peer(WHOLE)

    async def main(pool: ConnectionPool) -> None:
        await ask(pool)
        head = peer.requests[0].decode()
        assert head.startswith("POST /locks%20here/acquire HTTP/1.1\r\nHost: 10.0.0.1:80\r\n")
        assert "\r\nAuthorization: Basic YW5uOmE6Yg==\r\n" in head
        assert head.endswith("\r\nContent-Length: 2\r\n\r\n{}")

    play(peer, main, "http://ann:a%3Ab@10.0.0.1:80/locks here")
