"""Tests of both transports against real sockets, with valid, unusual and broken responses."""

import asyncio
import os
import socket
import socketserver
import ssl
import threading
import time
from contextlib import contextmanager, suppress
from typing import Any

import pytest

from nodekit.client import nodes
from nodekit.client.errors import (
    MisconfiguredError,
    UnavailableError,
    UntrustedError,
    WrongServiceError,
)
from nodekit.client.failover import Limits, machine
from nodekit.client.group import NodeGroup
from nodekit.client.messages import Request, Safety, build_target, encode_headers
from nodekit.client.settings import read_settings
from nodekit.client.transport.asyncio_transport import AsyncioTransport
from nodekit.client.transport.socket_transport import SocketTransport, run_inline
from nodekit.client.transport.transport import IDLE_TIMEOUT_S
from nodekit.tests.test_tls import make_certificate, save_pem

BODY = b'{"status":"acquired"}'
HEAD = b"HTTP/1.1 200 OK\r\nServer: lock_manager\r\nContent-Length: %d\r\n\r\n"
RESPONSE = HEAD % len(BODY) + BODY
WRITE = Request("POST", "/acquire", Safety.ONCE, b"{}")
ONE_ROUND = Limits(30, retry_s=0)


class Handler(socketserver.StreamRequestHandler):
    """Sends the next scripted response, in two parts, after each request."""

    server: Server

    def handle(self):
        server = self.server
        server.connection_count += 1
        while (head := self._read_head()) is not None:
            length = head.partition(b"Content-Length: ")[2].partition(b"\r")[0]
            body = self.rfile.read(int(length or 0))
            if b"/healthz " in head:
                self.wfile.write(RESPONSE)
                continue
            server.requests.append(head + body)
            response = server.responses.pop(0)
            self.wfile.write(response[:20])
            self.wfile.write(response[20:])
            if server.closes_after_response:
                self.connection.shutdown(socket.SHUT_RDWR)
                server.closed.set()
                return

    def _read_head(self):
        head = b""
        while not head.endswith(b"\r\n\r\n"):
            if not (line := self.rfile.readline()):
                return None
            head += line
        return head


class Server(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def __init__(self, responses, closes_after_response, context):
        super().__init__(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.responses = list(responses)
        self.closes_after_response = closes_after_response
        self.context = context
        self.requests: list[bytes] = []
        self.connection_count = 0
        self.closed = threading.Event()

    def finish_request(self, request, client_address):
        with suppress(OSError):  # Several tests make the client abort the connection.
            if self.context is None:
                Handler(request, client_address, self)
            else:
                with self.context.wrap_socket(request, server_side=True) as secured:
                    Handler(secured, client_address, self)


@contextmanager
def scripted(*responses, closes=False, context=None):
    with Server(responses, closes, context) as server:
        threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


@pytest.fixture(params=["asyncio", "sockets"])
def connect(request):
    """Return a function that creates a group, and returns a blocking function that sends to it."""
    with asyncio.Runner() as runner:
        run: Any = runner.run if request.param == "asyncio" else run_inline
        transport = AsyncioTransport() if request.param == "asyncio" else SocketTransport()

        def create(urls, **options):
            settings = read_settings("lock_manager", urls, options.get("token"), options.get("tls"))
            group = NodeGroup(settings, transport)
            return lambda message=WRITE: run(group.send(message, ONE_ROUND))

        yield create
        run(transport.close())


def tolerate_stalls(monkeypatch):
    """Keep the client from treating a response as late, which would open a probe connection."""
    for limit in ("MIN_LATE_S", "INITIAL_LATE_S"):
        monkeypatch.setattr(nodes, limit, 30.0)


@pytest.fixture(scope="module")
def certificate(tmp_path_factory):
    cert = save_pem(tmp_path_factory.mktemp("tls"), "node", make_certificate("node"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cert)
    return cert, context


@pytest.mark.parametrize(
    "response",
    [
        RESPONSE,
        b"HTTP/1.1 100 Continue\r\n\r\n" + RESPONSE,
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
        b"8\r\n" + BODY[:8] + b"\r\nd\r\n" + BODY[8:] + b"\r\n0\r\n\r\n",
    ],
    ids=["content-length", "100-continue", "chunked"],
)
def test_connection_is_reused_after_complete_response(connect, response, monkeypatch):
    tolerate_stalls(monkeypatch)
    with scripted(response, response) as server:
        send = connect(server.address)
        assert [send().body, send().body] == [BODY, BODY]
        assert server.connection_count == 1


def test_body_may_end_when_connection_closes(connect):
    with scripted(*[b"HTTP/1.0 200 OK\r\n\r\n" + BODY] * 2, closes=True) as server:
        send = connect(server.address)
        assert [send().body, send().body] == [BODY, BODY]


@pytest.mark.parametrize(
    ("response", "error_class"),
    [
        (b"", UnavailableError),
        (RESPONSE[:-1], UnavailableError),
        (b"HTTP/1.1 200 OK\r\n", UnavailableError),
        (b"SSH-2.0-x\r\n", WrongServiceError),
    ],
)
def test_incomplete_response_has_unknown_outcome(connect, response, error_class):
    with scripted(response, RESPONSE, closes=True) as server:
        send = connect(server.address)
        with pytest.raises(error_class, match=r"closed|HTTP") as raised:
            send()
        assert not raised.value.definite
        assert send().body == BODY


def test_connection_is_discarded_after_unsolicited_response(connect, monkeypatch):
    tolerate_stalls(monkeypatch)
    unsolicited = b"HTTP/1.1 408 Request Timeout\r\nContent-Length: 2\r\n\r\n{}"
    with scripted(RESPONSE + unsolicited, RESPONSE) as server:
        send = connect(server.address)
        assert [send().body, send().body] == [BODY, BODY]
        assert server.connection_count == 2


def test_write_avoids_idle_connection_that_the_node_has_closed():
    with scripted(RESPONSE, RESPONSE, closes=True) as server:
        group = NodeGroup(
            read_settings("lock_manager", server.address, None, None), SocketTransport()
        )
        run_inline(group.send(WRITE, ONE_ROUND))
        assert server.closed.wait(30)
        assert run_inline(group.send(WRITE, ONE_ROUND)).definite


def test_connections_from_a_burst_are_closed_while_one_stays_in_use():
    now_s = 0.0
    with scripted(*[RESPONSE] * 5) as server:
        transport = SocketTransport(lambda: now_s)
        group = NodeGroup(read_settings("lock_manager", server.address, None, None), transport)
        burst = [transport.start(group.nodes.preferred, WRITE) for _ in range(2)]
        connections: list[Any] = [exchange.connection for exchange in burst]
        for exchange in burst:
            run_inline(transport.wait((exchange,), 30))
        for _ in range(3):
            now_s += IDLE_TIMEOUT_S / 2
            run_inline(group.send(WRITE, ONE_ROUND))
        assert [len(connection.sockets) for connection in connections] == [0, 1]
        run_inline(transport.close())


@pytest.mark.full
def test_dns_lookup_may_take_longer_than_the_connect_timeout(connect, monkeypatch):
    real_lookup, slow_lookups = socket.getaddrinfo, []

    def look_up(host, port, **options):
        if host == "slow.test" and "flags" not in options:
            slow_lookups.append(host)
            time.sleep(1.5)
            host = "127.0.0.1"
        return real_lookup(host, port, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(machine, "CONNECT_TIMEOUT_S", 1.0)
    monkeypatch.setattr(nodes, "SLOW_LOOKUP_TTL_S", 600)
    with scripted(*[b"HTTP/1.0 200 OK\r\n\r\n" + BODY] * 2, closes=True) as server:
        send = connect(server.address.replace("127.0.0.1", "slow.test"))
        assert [send().body, send().body] == [BODY, BODY]
    assert len(slow_lookups) == 1


def test_url_may_contain_path_and_credentials(connect):
    with scripted(RESPONSE) as server:
        response = connect(f"http://ann:a%3Ab@{server.address}/löcks/")()
        request = server.requests[0].decode()
    assert request.startswith(f"POST /l%C3%B6cks/acquire HTTP/1.1\r\nHost: {server.address}\r\n")
    assert "\r\nAuthorization: Basic YW5uOmE6Yg==\r\n" in request
    assert "ann" not in response.url


@pytest.mark.parametrize("use_tls", [False, True])
def test_large_bodies_pass_in_both_directions(connect, certificate, use_tls):
    cert, context = certificate
    body = os.urandom(6 << 20)
    with scripted(*[HEAD % len(body) + body] * 2, context=context if use_tls else None) as server:
        send = connect(
            server.address.replace("127.0.0.1", "localhost"), tls=cert if use_tls else None
        )
        for _ in range(2):
            assert send(Request("POST", "/", Safety.ONCE, body)).body == body
        assert server.requests[1].endswith(body)


def test_refused_connection_is_definite_and_the_next_node_is_tried(connect):
    with socket.socket() as unused, scripted(RESPONSE) as server:
        unused.bind(("127.0.0.1", 0))
        closed_address = f"127.0.0.1:{unused.getsockname()[1]}"
        with pytest.raises(UnavailableError, match="refused") as raised:
            connect(closed_address)()
        assert raised.value.definite
        assert connect(f"{closed_address},{server.address}")().body == BODY


def test_frozen_node_is_overtaken(connect):
    with socket.create_server(("127.0.0.1", 0)) as frozen, scripted(RESPONSE) as server:
        send = connect([f"127.0.0.1:{frozen.getsockname()[1]}", server.address])
        assert send(Request("GET", "/", Safety.READ)).body == BODY


def test_unknown_certificate_authority_is_named_and_nothing_is_sent(connect, certificate):
    with scripted(context=certificate[1]) as server:
        with pytest.raises(UntrustedError, match="certificate verify failed"):
            connect(f"https://{server.address}", token="secret")()
        assert not server.requests


def test_https_to_plain_server_is_named(connect):
    class Rejecting(socketserver.BaseRequestHandler):
        def handle(self):
            self.request.recv(65536)
            self.request.sendall(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")

    with socketserver.TCPServer(("127.0.0.1", 0), Rejecting) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        with pytest.raises(MisconfiguredError, match="does not use TLS"):
            connect(f"https://127.0.0.1:{server.server_address[1]}")()


def test_web_server_is_not_mistaken_for_a_node(connect):
    page = (
        b"HTTP/1.1 404 X\r\nServer: nginx\r\nContent-Type: text/html\r\nContent-Length: 0\r\n\r\n"
    )
    with scripted(page) as server, pytest.raises(WrongServiceError, match="404 from 'nginx'"):
        connect(server.address)()


@pytest.mark.skipif(not hasattr(os, "fork"), reason="requires fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_uses_its_own_connection(monkeypatch):
    tolerate_stalls(monkeypatch)
    with scripted(RESPONSE, RESPONSE, RESPONSE) as server:
        group = NodeGroup(
            read_settings("lock_manager", server.address, None, None), SocketTransport()
        )
        run_inline(group.send(WRITE, ONE_ROUND))
        if not (pid := os.fork()):
            try:
                os._exit(0 if run_inline(group.send(WRITE, ONE_ROUND)).body == BODY else 1)
            finally:
                os._exit(2)
        assert os.waitpid(pid, 0)[1] == 0
        assert run_inline(group.send(WRITE, ONE_ROUND)).body == BODY
        assert server.connection_count == 2


def test_user_text_cannot_add_headers_or_parameters():
    assert build_target("/get", {"key": "a&b=c d\r\n", "x": None}) == "/get?key=a%26b%3Dc%20d%0D%0A"
    with pytest.raises(ValueError, match="Idempotency-Key"):
        encode_headers({"Idempotency-Key": "a\r\nAuthorization: x"})


@pytest.mark.parametrize("name", [b"X-Request-Id", b"x-request-id"])
def test_response_to_another_request_is_never_accepted(connect, name):
    foreign = RESPONSE.replace(b"\r\n", b"\r\n%b: py-0123456789abcdef\r\n" % name, 1)
    with scripted(foreign) as server, pytest.raises(UnavailableError, match="another") as error:
        connect(server.address)()
    assert not error.value.definite


def test_proxy_may_replace_the_request_id(connect):
    with scripted(RESPONSE.replace(b"\r\n", b"\r\nX-Request-Id: 17\r\n", 1)) as server:
        assert connect(server.address)().body == BODY


@pytest.mark.parametrize("status", [401, 403, 413])
def test_error_page_of_a_proxy_is_a_rejection(connect, status):
    page = b"HTTP/1.1 %d No\r\nServer: proxy\r\nContent-Length: 6\r\n\r\n<html>" % status
    with scripted(page) as server:
        response = connect(f"{server.address},127.0.0.1:1")()
    assert (response.status, response.definite) == (status, True)
    assert "proxy" in response.fields()["detail"]


def test_forbidden_page_at_one_url_does_not_hide_the_nodes(connect):
    page = b"HTTP/1.1 403 Forbidden\r\nContent-Length: 6\r\n\r\n<html>"
    with scripted(page) as web_server, scripted(RESPONSE) as node:
        assert connect(f"{web_server.address},{node.address}")().body == BODY
