"""Tests of how long a replica waits for the primary's response to a forwarded request."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from secure_store.transport.forwarder import Forwarder
from secure_store.transport.peer_proxy import PeerProxy
from secure_store.vendor.nodekit.http.errors import ApiError


async def test_replica_waits_while_its_link_is_up(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()
    real_time = loop.time

    async def respond_after_an_hour(request: web.BaseRequest) -> web.Response:
        await request.read()
        monkeypatch.setattr(loop, "time", lambda: real_time() + 3600)
        await asyncio.sleep(0.001)  # All timers that were due within the hour run first.
        return web.Response()

    async with RawTestServer(respond_after_an_hour) as primary:
        url = str(primary.make_url("")).rstrip("/")
        forwarder = Forwarder(SimpleNamespace(anonymous=True), lambda: url)
        async with forwarder.request("POST", "/terraform/a", {}, b"{}") as response:
            assert response.status == 200
        await forwarder.stop()


async def test_peer_is_unreachable_during_shutdown() -> None:
    async def respond(request: web.BaseRequest) -> web.Response:
        return web.Response()

    async with RawTestServer(respond) as primary:
        arguments = SimpleNamespace(anonymous=True), lambda: str(primary.make_url("")).rstrip("/")
        forwarder, proxy = Forwarder(*arguments), PeerProxy(*arguments)
        async with forwarder.request("GET", "/status", {}, b""):
            assert await proxy.get("/status", "") == (200, b"")
        await forwarder.stop()
        await proxy.stop()
        assert await proxy.get("/status", "") is None
        with pytest.raises(ApiError, match="Primary is not reached"):
            await forwarder.request("GET", "/status", {}, b"").__aenter__()
