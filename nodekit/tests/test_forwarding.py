"""Tests of the connections over which a node forwards requests."""

import asyncio
from contextlib import AsyncExitStack
from unittest.mock import Mock

import pytest
from aiohttp import TCPConnector, web
from aiohttp.test_utils import RawTestServer

from nodekit.peers import connection_turns
from nodekit.peers.connection_turns import MAX_HANDSHAKES
from nodekit.peers.forwarding import Forwarder

BURST_SIZE = 12


async def forward(forwarder, leader, target):
    """Forward a request, and return the status of its response."""
    request = Mock(
        method="GET", target=target, headers={}, body=b"", request_id="1", remote="127.0.0.1"
    )
    await forwarder.forward(request, str(leader.make_url("")).rstrip("/"))
    return request.respond.call_args.args[1]


async def respond(request):
    return web.json_response({})


@pytest.mark.full
async def test_burst_connects_gradually_and_light_traffic_frees_its_connections(monkeypatch):
    monkeypatch.setattr(connection_turns, "MAX_TURN_S", 3600)
    burst, transports = asyncio.Barrier(BURST_SIZE), []
    connecting, counts = set(), []

    async def count_and_connect(connector, request, *args, connect=TCPConnector.connect, **kwargs):
        if request.url.path == "/burst":
            connecting.add(request)
            counts.append(len(connecting))
        connection = await connect(connector, request, *args, **kwargs)
        connecting.discard(request)
        return connection

    monkeypatch.setattr(TCPConnector, "connect", count_and_connect)

    async def serve(request):
        if request.path != "/healthz":
            transports.append(request.transport)
        if request.path == "/burst":
            await burst.wait()
        return await respond(request)

    async with RawTestServer(serve) as leader, AsyncExitStack() as cleanup:
        forwarder = Forwarder()
        cleanup.push_async_callback(forwarder.close)
        statuses = await asyncio.gather(
            *(forward(forwarder, leader, "/burst") for _ in range(BURST_SIZE))
        )
        for _ in range(BURST_SIZE):
            await asyncio.sleep(0.5)  # The pace of the traffic. A longer pause closes more.
            statuses.append(await forward(forwarder, leader, "/light"))
        assert max(counts) == MAX_HANDSHAKES
        assert statuses == [200] * 2 * BURST_SIZE
        assert len(set(transports[:BURST_SIZE])) == BURST_SIZE
        assert sum(not each.is_closing() for each in set(transports)) <= BURST_SIZE // 2


@pytest.mark.parametrize(
    ("max_turn_s", "targets"),
    [
        (connection_turns.MAX_TURN_S, ["/acquire"] * BURST_SIZE),
        (3600, ["/acquire"] * MAX_HANDSHAKES + ["/keepalive"]),
    ],
    ids=["turns expire", "routes have their own turns"],
)
async def test_slow_handshakes_do_not_block_further_requests(monkeypatch, max_turn_s, targets):
    all_connecting = asyncio.Barrier(len(targets))

    async def connect_together(connector, request, *args, connect=TCPConnector.connect, **kwargs):
        if request.url.path != "/healthz":
            await all_connecting.wait()
        return await connect(connector, request, *args, **kwargs)

    monkeypatch.setattr(TCPConnector, "connect", connect_together)
    monkeypatch.setattr(connection_turns, "MAX_TURN_S", max_turn_s)
    async with RawTestServer(respond) as leader, AsyncExitStack() as cleanup:
        forwarder = Forwarder()
        cleanup.push_async_callback(forwarder.close)
        statuses = await asyncio.gather(*(forward(forwarder, leader, each) for each in targets))
    assert statuses == [200] * len(targets)
