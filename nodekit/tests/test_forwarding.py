"""Tests of the connections over which a node forwards requests."""

import asyncio
from contextlib import AsyncExitStack
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from nodekit.peers.forwarding import Forwarder

BURST_SIZE = 12


@pytest.mark.full
async def test_light_traffic_does_not_keep_the_connections_of_a_burst():
    burst, transports, statuses = asyncio.Barrier(BURST_SIZE), [], []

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
        assert statuses == [200] * 2 * BURST_SIZE
        assert len(set(transports[:BURST_SIZE])) == BURST_SIZE
        assert sum(not each.is_closing() for each in set(transports)) <= BURST_SIZE // 2
