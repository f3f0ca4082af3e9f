"""Tests of the clients against name servers and nodes that do not respond."""

import asyncio
import os
import socket
import ssl
import threading
import time

import pytest

from nodekit.client import admin_client
from nodekit.client.errors import MisconfiguredError, UnavailableError
from nodekit.client.failover import Limits
from nodekit.client.group import NodeGroup
from nodekit.client.nodes import MIN_LATE_S
from nodekit.client.settings import read_settings
from nodekit.client.transport import dns
from nodekit.client.transport.asyncio_transport import AsyncioTransport
from nodekit.client.transport.socket_transport import SocketTransport, run_inline
from nodekit.tests.test_tls import make_certificate, save_pem
from nodekit.tests.test_transports import RESPONSE, WRITE, scripted, tolerate_stalls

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


async def test_slow_lookup_precedes_the_timeout_of_a_readiness_check(monkeypatch):
    events = []

    def resolve(_, port):
        events.append("lookup")
        time.sleep(MIN_LATE_S + 0.05)
        return socket.getaddrinfo("127.0.0.1", port, type=socket.SOCK_STREAM)

    def start_timeout(_, **options):
        events.append("timeout")
        return Limits(30, **options)

    monkeypatch.setattr(dns, "resolve", resolve)
    monkeypatch.setattr(admin_client, "Limits", start_timeout)
    with scripted(RESPONSE) as server:
        url = f"http://node.test:{server.server_address[1]}"
        assert await admin_client.not_ready_reason(url) is None
    assert events == ["lookup", "timeout"]


def test_plain_request_to_tls_server_is_named(send, tmp_path, monkeypatch):
    tolerate_stalls(monkeypatch)  # The same limit applies to the handshake that detects TLS.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(save_pem(tmp_path, "node", make_certificate("node")))
    with (
        scripted(context=context) as server,
        pytest.raises(MisconfiguredError, match="uses TLS") as raised,
    ):
        send(server.address, 30)
    assert raised.value.definite
    assert not server.requests


@pytest.mark.skipif(not hasattr(os, "fork"), reason="requires fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_fork_waits_for_running_lookup(monkeypatch):
    library_lock = threading.Lock()
    is_looking_up, fork_is_waiting = threading.Event(), threading.Event()

    def getaddrinfo(*args, **options):
        with library_lock:
            is_looking_up.set()
            fork_is_waiting.wait()
        return []

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(dns, "native_sleep", lambda _: fork_is_waiting.set())
    monkeypatch.setattr(dns, "MAX_FORK_DELAY_S", 60)
    monkeypatch.setattr(dns, "MAX_LOOKUP_DELAY_S", 60)
    lookup = threading.Thread(target=dns.resolve, args=("node.test", 8000))
    lookup.start()
    is_looking_up.wait()
    if (pid := os.fork()) == 0:
        os._exit(library_lock.locked())
    fork_is_waiting.set()
    lookup.join()
    assert os.waitpid(pid, 0)[1] == 0


async def test_command_sends_its_write_past_a_frozen_node():
    # Like a frozen process, this socket lets the kernel accept connections and receive requests.
    with socket.create_server(("127.0.0.1", 0)) as frozen, scripted(RESPONSE) as server:
        urls = [f"127.0.0.1:{frozen.getsockname()[1]}", server.address]
        assert await admin_client.request(urls, "POST", "/acquire") == {"status": "acquired"}
    assert len(server.requests) == 1
