"""Tests of the replica's HTTP client when the primary is slow or unreachable."""

import asyncio
import json
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from secure_store.api.pipeline.forwarding import _read_response
from secure_store.transport.forwarder import Forwarder
from secure_store.transport.peer_proxy import PeerProxy
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.peers import connection_turns
from secure_store.vendor.nodekit.peers.connection_turns import MAX_HANDSHAKES

STUB_TLS = SimpleNamespace(current=SimpleNamespace(anonymous=True))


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
        forwarder = Forwarder(STUB_TLS, lambda: url)
        async with forwarder.request("POST", "/terraform/a", {}, b"{}") as response:
            assert response.status == 200
        await forwarder.stop()


async def test_success_of_another_program_is_not_relayed() -> None:
    async def respond(request: web.BaseRequest) -> web.Response:
        return web.json_response({"status": "ok"})

    async with RawTestServer(respond) as stranger:
        forwarder = Forwarder(STUB_TLS, lambda: str(stranger.make_url("")).rstrip("/"))
        with pytest.raises(ApiError, match="Primary is not reached") as error:
            async with forwarder.request("POST", "/set", {}, b"{}") as response:
                await _read_response(response)
        await forwarder.stop()
    assert json.loads(error.value.to_json())["definite"] is False


async def test_peer_is_unreachable_during_shutdown() -> None:
    async def respond(request: web.BaseRequest) -> web.Response:
        return web.Response()

    async with RawTestServer(respond) as primary:
        arguments = STUB_TLS, lambda: str(primary.make_url("")).rstrip("/")
        forwarder, proxy = Forwarder(*arguments), PeerProxy(*arguments)
        async with forwarder.request("GET", "/status", {}, b""):
            assert await proxy.get("/status", "") == (200, b"")
        await forwarder.stop()
        await proxy.stop()
        assert await proxy.get("/status", "") is None
        with pytest.raises(ApiError, match="Primary is not reached"):
            await forwarder.request("GET", "/status", {}, b"").__aenter__()


@pytest.mark.parametrize(("method", "has_crashed"), [("PUT", False), ("DELETE", True)])
async def test_write_is_not_repeated_after_disconnect(method: str, has_crashed: bool) -> None:
    writes = []

    async def drop_response_to_write(request: web.BaseRequest) -> web.Response:
        if request.method == method:
            writes.append(await request.read())
            if has_crashed:
                primary.close()
            request.transport.abort()
        return web.Response()

    loop = asyncio.get_running_loop()
    async with await loop.create_server(web.Server(drop_response_to_write), "127.0.0.1") as primary:
        url = f"http://127.0.0.1:{primary.sockets[0].getsockname()[1]}"
        forwarder = Forwarder(STUB_TLS, lambda: url)
        async with forwarder.request("GET", "/list", {}, b""):
            pass  # The write reuses this connection.
        with pytest.raises(ApiError) as raised:
            await forwarder.request(method, "/v1/secret/data/k", {}, b"{}").__aenter__()
        await forwarder.stop()
    assert (writes, raised.value.details["definite"]) == ([b"{}"], False)


async def test_burst_connects_gradually_and_slow_requests_block_no_other(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connection_turns, "MAX_TURN_S", 3600)
    all_arrived = asyncio.Barrier(10 * MAX_HANDSHAKES)
    connect, connecting, counts = aiohttp.TCPConnector.connect, set(), []

    async def count_and_connect(*args, **kwargs):
        connecting.add(asyncio.current_task())
        counts.append(len(connecting))
        connection = await connect(*args, **kwargs)
        connecting.remove(asyncio.current_task())
        return connection

    async def respond(request: web.BaseRequest) -> web.Response:
        await all_arrived.wait()
        return web.Response()

    async def forward() -> None:
        async with forwarder.request("POST", "/set", {}, b"{}") as response:
            assert response.status == 200

    monkeypatch.setattr(aiohttp.TCPConnector, "connect", count_and_connect)
    async with RawTestServer(respond) as primary:
        url = str(primary.make_url("")).rstrip("/")
        forwarder = Forwarder(STUB_TLS, lambda: url)
        for _ in range(2):  # The second burst reuses the connections.
            await asyncio.gather(*(forward() for _ in range(all_arrived.parties)))
        await forwarder.stop()
    assert max(counts) == MAX_HANDSHAKES
