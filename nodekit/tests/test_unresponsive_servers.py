"""Tests of the clients against a name server or a node that never responds."""

from __future__ import annotations

import asyncio
import socket
import threading

import pytest

from nodekit.client import admin_client
from nodekit.client.arguments import read_settings
from nodekit.client.asyncio_transport import AsyncioTransport
from nodekit.client.errors import UnavailableError
from nodekit.client.failover import Limits
from nodekit.client.group import NodeGroup
from nodekit.client.socket_transport import SocketTransport, run_inline
from nodekit.tests.test_transports import RESPONSE, WRITE, scripted

pytestmark = pytest.mark.full


@pytest.fixture(autouse=True)
def name_server(monkeypatch):
    """Resolve `hung.test` only after the test, and fail for `unknown.test`."""
    test_ended, getaddrinfo = threading.Event(), socket.getaddrinfo

    def resolve(host, port, *args, **options):
        if not host.endswith(".test") or options.get("flags"):
            return getaddrinfo(host, port, *args, **options)
        if host == "hung.test":
            test_ended.wait()
        if host == "node.test":
            return getaddrinfo("127.0.0.1", port, *args, **options)
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    yield
    test_ended.set()


@pytest.fixture(params=["asyncio", "sockets"])
def send(request):
    """Return a blocking function that sends a write to the given URLs."""
    with asyncio.Runner() as runner:
        run = runner.run if request.param == "asyncio" else run_inline
        transport = AsyncioTransport() if request.param == "asyncio" else SocketTransport()

        def send_write(urls, timeout_s):
            group = NodeGroup(read_settings("lock_manager", urls, None, None), transport)
            return run(group.send(WRITE, Limits(timeout_s, retry_s=0)))

        yield send_write
        run(transport.close())


def test_hung_lookup_ends_with_timeout(send):
    with pytest.raises(UnavailableError, match="resolving") as raised:
        send("hung.test:8000", 0.1)
    assert raised.value.definite


def test_request_moves_on_from_failed_and_hung_lookups(send):
    with scripted(RESPONSE) as server:
        port = server.server_address[1]
        urls = [f"{name}.test:{port}" for name in ("unknown", "hung", "node")]
        assert send(urls, 30).url == f"http://node.test:{port}"


async def test_command_sends_its_write_past_a_frozen_node():
    # Like a frozen process, this socket lets the kernel accept connections and receive requests.
    with socket.create_server(("127.0.0.1", 0)) as frozen, scripted(RESPONSE) as server:
        urls = [f"127.0.0.1:{frozen.getsockname()[1]}", server.address]
        assert await admin_client.request(urls, "POST", "/acquire") == {"status": "acquired"}
    assert len(server.requests) == 1
