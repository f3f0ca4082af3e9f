"""The limits on an asyncio client's connections, against the real server in virtual time."""

import asyncio
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from nodekit.client.errors import UnavailableError
from nodekit.client.failover import Limits
from nodekit.client.group import NodeGroup
from nodekit.client.messages import Lane, Request, Safety
from nodekit.client.settings import Settings
from nodekit.client.transport import node_pool
from nodekit.client.transport.asyncio_transport import AsyncioTransport
from nodekit.formats.multiplexing import MAX_REQUEST_BYTES
from nodekit.http.application import Api
from nodekit.http.multiplexed import MultiplexedConnection
from nodekit.http.routes import Route
from nodekit.http.server import HttpServer
from nodekit.tests.support import FakeNode
from testkit.sim.streams import run_streaming

pytestmark = pytest.mark.sim

SERVICE = "lock_manager"
WAIT = Request("GET", "/slow", Safety.IDEMPOTENT, wait_s=60)
SLOW_CALL = Request("POST", "/upload", Safety.ONCE, bytes(MAX_REQUEST_BYTES))  # Too large to share.
READ = Request("GET", "/read?key=a", Safety.READ)
RELEASE = Request("GET", "/read?key=a", Safety.IDEMPOTENT, lane=Lane.URGENT)


@pytest.fixture(autouse=True)
def few_connections(monkeypatch):
    monkeypatch.setattr(node_pool, "CALL_CONNECTIONS", 64)


def simulate(script, *, is_proxied=False):
    """Run `script` with a node, its server and a function that starts calls on a fresh client."""

    async def main(loop):
        node, server = FakeNode(), HttpServer(SERVICE)
        prefix = "/lock" * is_proxied  # The client does not multiplex to such a URL.
        health = Route("GET", "/healthz", lambda request: request.respond(b"{}"), "")
        upload = Route("POST", "/upload", node.pending.append, "", waits=True)
        routes = [
            Route(
                each.method,
                prefix + each.path,
                each.handler,
                "",
                waits=each.waits,
                body_is_raw=True,
            )
            for each in (*node.routes(), health, upload)
        ]
        server.serve(Api(SERVICE, routes, node.counters))
        listener: Any = SimpleNamespace(getsockname=lambda: ("10.0.0.1", 80))
        await server.listen(listener, None)
        group = NodeGroup(Settings(SERVICE, (f"http://10.0.0.1{prefix}",)), AsyncioTransport())

        def start(request, count=1, timeout_s=30):
            calls = (group.send(request, Limits(timeout_s)) for _ in range(count))
            return asyncio.gather(*calls, return_exceptions=True)

        await script(node, server, start)

    run_streaming(main, Random(1))


async def finish(node, calls):
    while not calls.done():
        while node.pending:
            node.pending.pop().respond(b"1")
        await asyncio.sleep(0.01)
    assert {response.status for response in calls.result()} == {200}


def test_thousands_of_waits_share_a_few_connections_and_are_not_repeated():
    async def script(node, server, start):
        calls = start(WAIT, 5000)
        await asyncio.sleep(10)
        assert sum(request.is_open for request in node.pending) == 5000
        assert len(node.pending) <= 5000 + node_pool.MIN_CONNECTIONS
        assert len(server.transports) <= 4
        await finish(node, calls)

    simulate(script)


def test_waits_leave_a_shared_connection_that_has_died_silently():
    async def script(node, server, start):
        calls = start(WAIT, 100)
        await asyncio.sleep(5)
        (shared,) = (each for each in server.connections if type(each) is MultiplexedConnection)
        assert shared.transport is not None
        shared.transport.pause_reading()
        node.pending.clear()
        await asyncio.sleep(3)
        assert len(node.pending) >= 100
        assert len(server.transports) <= 8
        await finish(node, calls)

    simulate(script)


@pytest.mark.parametrize("is_proxied", [False, True])
def test_release_overtakes_queued_calls_which_end_by_their_deadline(is_proxied, monkeypatch):
    monkeypatch.setattr(node_pool, "MAX_WAIT_CONNECTIONS", 16)

    async def script(node, server, start):
        waits, calls = start(WAIT, 100), start(SLOW_CALL, 300, timeout_s=3)
        await asyncio.sleep(2)
        assert len(server.transports) <= node_pool.CALL_CONNECTIONS + 16 + 2
        async with asyncio.timeout(0.05):
            assert (await start(RELEASE))[0].status == 200
        async with asyncio.timeout(1.01):
            errors = await calls
        assert all(isinstance(error, UnavailableError) for error in errors)
        assert sum(error.definite for error in errors) == 300 - node_pool.CALL_CONNECTIONS
        await finish(node, waits)

    simulate(script, is_proxied=is_proxied)


def test_waits_through_a_proxy_cannot_starve_the_call_on_which_they_depend(monkeypatch):
    monkeypatch.setattr(node_pool, "MAX_WAIT_CONNECTIONS", 16)

    async def script(node, server, start):
        waits = start(WAIT, 40)
        await asyncio.sleep(5)
        async with asyncio.timeout(3):
            (response,) = await start(Request("GET", "/read?key=a", Safety.IDEMPOTENT, wait_s=60))
        assert response.status == 200
        await finish(node, waits)

    simulate(script, is_proxied=True)


@pytest.mark.parametrize("is_proxied", [False, True])
def test_canceled_calls_return_their_connections(is_proxied):
    async def script(node, server, start):
        for delay_s in (0, 0.0001, 0.001, 0.01, 1) * 3:
            calls = start(SLOW_CALL, 100)
            await asyncio.sleep(delay_s)
            calls.cancel()
            with pytest.raises(asyncio.CancelledError):
                await calls
        calls = start(SLOW_CALL, 100)
        await asyncio.sleep(1)
        assert sum(request.is_open for request in node.pending) == node_pool.CALL_CONNECTIONS
        await finish(node, calls)
        await finish(node, start(READ, 1000))

    simulate(script, is_proxied=is_proxied)
