"""Tests of the connections over which a node forwards requests."""

import asyncio
from contextlib import AsyncExitStack
from unittest.mock import Mock

import pytest
from aiohttp import TCPConnector, web
from aiohttp.test_utils import RawTestServer

from nodekit.peers.connection_turns import MAX_HANDSHAKES
from nodekit.peers.forwarding import Forwarder

BURST_SIZE = 12


@pytest.mark.full
async def test_burst_connects_gradually_and_light_traffic_frees_its_connections(monkeypatch):
    burst, transports, statuses = asyncio.Barrier(BURST_SIZE), [], []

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
        return web.Response()

    async def forward(target):
        request = Mock(
            method="GET",
            target=target,
            headers={},
            body=b"",
            request_id="1",
            remote="127.0.0.1",
            respond=lambda body, status, *_: statuses.append(status),
        )
        await forwarder.forward(request, str(leader.make_url("")).rstrip("/"))

    async with RawTestServer(serve) as leader, AsyncExitStack() as cleanup:
        forwarder = Forwarder()
        cleanup.push_async_callback(forwarder.close)
        await asyncio.gather(*(forward("/burst") for _ in range(BURST_SIZE)))
        for _ in range(BURST_SIZE):
            await asyncio.sleep(0.5)  # The pace of the traffic. A longer pause closes more.
            await forward("/light")
        assert max(counts) == MAX_HANDSHAKES
        assert statuses == [200] * 2 * BURST_SIZE
        assert len(set(transports[:BURST_SIZE])) == BURST_SIZE
        assert sum(not each.is_closing() for each in set(transports)) <= BURST_SIZE // 2
