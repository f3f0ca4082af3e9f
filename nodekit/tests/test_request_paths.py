"""Revocation, refusals, disconnects and shutdown work alike on all three request paths."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count

import pytest

from nodekit.config import reloading
from nodekit.formats.multiplexing import PREFACE, ClientFrame, FrameReader, NodeFrame, encode_frame
from nodekit.http.application import Api
from nodekit.http.auth import Tokens
from nodekit.http.multiplexed import MultiplexedConnection
from nodekit.http.server import Connection
from nodekit.tests.support import FakeNode, serving, wait_until
from nodekit.tests.test_reloading import create_token, run_token_command

# The connection objects that the server has while each path serves a request.
PATHS = {"fast": [Connection], "aiohttp": [], "multiplexed": [MultiplexedConnection]}


class Client:
    """One raw connection, whose requests all take the same path."""

    def __init__(self, path, streams, token):
        self.reader, self.writer = streams
        self._path, self._token = path, token
        self._numbers, self._frames = count(1), FrameReader(NodeFrame, 1 << 20)

    def send(self, target, method="GET"):
        head = f"{method} {target} HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {self._token}\r\n"
        if self._path == "multiplexed":
            request = next(self._numbers), f"{head}\r\n".encode(), b""
            self.writer.write(encode_frame(ClientFrame([request], [])))
        elif self._path == "aiohttp":  # The fast path does not decode chunks.
            self.writer.write(f"{head}Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n".encode())
        else:
            self.writer.write(f"{head}Content-Length: 0\r\n\r\n".encode())

    async def receive_status(self):
        if self._path == "multiplexed":
            while not (frames := self._frames.feed(await self.reader.readexactly(1))):
                pass
            return frames[0].responses[0][1]
        head = await self.reader.readuntil(b"\r\n\r\n")
        await self.reader.readexactly(int(head.partition(b"Content-Length: ")[2].split()[0]))
        return int(head.split()[1])

    async def request(self, target, method="GET"):
        self.send(target, method)
        return await self.receive_status()


@pytest.fixture(params=PATHS)
def connect(request, tmp_path, monkeypatch):
    """Return a context manager that yields a node, its server and a client with read access."""
    monkeypatch.setattr(reloading, "POLL_INTERVAL_S", 0.005)
    monkeypatch.setattr(reloading, "SETTLE_S", 0.02)
    token = create_token(tmp_path / "tokens.json", "reader", "--right=read")

    @asynccontextmanager
    async def connected():
        node, tokens = FakeNode(), Tokens.load(tmp_path / "tokens.json", "node")
        routes = [replace(route, permission=route.permission or "read") for route in node.routes()]
        api = Api("node", routes, node.counters, tokens=tokens)
        async with serving(api) as (server, port), asyncio.timeout(30):
            client = Client(request.param, await asyncio.open_connection("127.0.0.1", port), token)
            try:
                if request.param == "multiplexed":
                    client.writer.write(PREFACE)
                    await client.reader.readexactly(len(PREFACE))
                assert await client.request("/read?key=a") == 200
                assert list(map(type, server.connections)) == PATHS[request.param]
                yield node, server, client
            finally:
                client.writer.close()

    return connected


def revoke(tmp_path):
    assert run_token_command(tmp_path / "tokens.json", "revoke", "reader").exit_code == 0


async def test_revoked_token_is_rejected_on_an_open_connection(connect, tmp_path):
    async with connect() as (_, _, client):
        assert await client.request("/echo", "POST") == 403
        revoke(tmp_path)
        while (status := await client.request("/read?key=a")) == 200:
            pass
        assert status == 401


@pytest.mark.parametrize("target", ["/slow", "/coroutine"])
async def test_revocation_ends_a_waiting_request(connect, tmp_path, target):
    async with connect() as (node, _, client):
        client.send(target)
        await wait_until(lambda: node.pending)
        revoke(tmp_path)
        assert await client.receive_status() == 401
        await wait_until(lambda: node.disconnected)


async def test_revocation_lets_an_accepted_write_finish(connect, tmp_path):
    async with connect() as (node, server, client):
        client.send("/commit")
        await wait_until(lambda: node.pending)
        version = server.api.tokens.version
        revoke(tmp_path)
        await wait_until(lambda: server.api.tokens.version != version)
        node.pending[0].respond(b"1")
        assert (await client.receive_status(), node.disconnected) == (200, [])


@pytest.mark.parametrize("method", ["close", "write_eof"])
@pytest.mark.parametrize("target", ["/slow", "/coroutine"])
async def test_disconnect_notifies_a_waiting_handler_once(connect, target, method):
    async with connect() as (node, server, client):
        client.send(target)
        await wait_until(lambda: node.pending)
        getattr(client.writer, method)()
        await wait_until(lambda: node.disconnected and not server.transports)
        assert (len(node.disconnected), node.pending[0].is_open) == (1, False)


async def test_first_refusal_of_each_kind_is_logged(connect, logged_limits):
    refusals = [(429, "Full"), (507, "Full"), (413, "Large"), (503, "Too+many+waits"), (409, "No")]
    async with connect() as (_, _, client):
        for status, error in refusals * 2:
            assert await client.request(f"/refuse?status={status}&error={error}") == status
    assert logged_limits() == [
        "refused a request with status 429: Full",
        "refused a request with status 507: Full",
        "refused a request with status 413: Large",
        "refused a request with status 503: Too many waits",
    ]


async def test_shutdown_completes_the_request_in_flight(connect):
    async with connect() as (node, server, client):
        client.send("/commit")
        await wait_until(lambda: node.pending)
        stopping = asyncio.create_task(server.stop(600))
        await wait_until(lambda: server.is_stopping)
        node.pending[0].respond(b"1")
        assert (await client.receive_status(), await client.reader.read()) == (200, b"")
        await stopping


async def test_shutdown_closes_an_idle_connection(connect):
    async with connect() as (_, server, client):
        await server.stop(600)
        assert await client.reader.read() == b""


async def test_shutdown_disconnects_a_request_that_does_not_end(connect):
    async with connect() as (node, server, client):
        client.send("/slow")
        await wait_until(lambda: node.pending)
        await server.stop(0.02)
        await wait_until(lambda: node.disconnected == ["/slow"])
