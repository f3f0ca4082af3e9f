"""Tests of `Trust.context()` with blocking sockets, as `http.client` and `urllib` use it."""

import hashlib
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from secure_store import Trust
from secure_store.transport.tls import make_certificate
from store_support.cluster import MAIN

TIMEOUT_S = 30
GREEN_CLIENT = """
{patch}
import socket
from secure_store import Trust
Trust(pin="00" * 32).context().wrap_socket(socket.create_connection({address})).sendall(b"token")
"""
type Sender = Callable[[ssl.SSLContext, socket.socket], object]


def send_after_handshake(context: ssl.SSLContext, connection: socket.socket) -> None:
    with context.wrap_socket(connection) as tls:
        tls.sendall(b"token")
        tls.recv(1)


def send_without_handshake(context: ssl.SSLContext, connection: socket.socket) -> None:
    with context.wrap_socket(connection, do_handshake_on_connect=False) as tls:
        tls.sendall(b"token")
        tls.recv(1)


def write_without_handshake(context: ssl.SSLContext, connection: socket.socket) -> None:
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = context.wrap_bio(incoming, outgoing)
    with connection:
        for operation in (lambda: tls.write(b"token"), lambda: tls.read(1)):
            while True:
                with suppress(ssl.SSLWantReadError):
                    operation()
                    break
                # Once the server has replied and closed, even an empty send raises an error.
                if outgoing.pending:
                    connection.sendall(outgoing.read())
                incoming.write(connection.recv(65_536))


def receive(context: ssl.SSLContext, connection: socket.socket) -> bytes:
    """Return the first data that a client sends, or nothing if the client disconnects."""
    with suppress(OSError), context.wrap_socket(connection, server_side=True) as tls:
        data = tls.recv(100)
        tls.sendall(b".")
        return data
    return b""


@pytest.mark.parametrize(
    "send", [send_after_handshake, send_without_handshake, write_without_handshake]
)
def test_data_is_sent_only_to_a_pinned_server(tmp_path: Path, send: Sender) -> None:
    certificate, key = tmp_path / "node.crt", tmp_path / "node.key"
    make_certificate(certificate, key, ())
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_context.load_cert_chain(certificate, key)
    pin = hashlib.sha256(ssl.PEM_cert_to_DER_cert(certificate.read_text())).hexdigest()

    def exchange(trust: Trust) -> tuple[type[BaseException] | None, bytes]:
        client, server = socket.socketpair()
        client.settimeout(TIMEOUT_S)
        server.settimeout(TIMEOUT_S)
        with ThreadPoolExecutor(1) as pool:
            sending = pool.submit(send, trust.context(), client)
            received = receive(server_context, server)
            error = sending.exception()
        return error and type(error), received

    assert exchange(Trust(pin=pin)) == (None, b"token")
    assert exchange(Trust(pin="00" * 32)) == (ssl.SSLCertVerificationError, b"")


@pytest.mark.full
@pytest.mark.parametrize(
    "patch",
    ["from gevent import monkey; monkey.patch_all()", "import eventlet; eventlet.monkey_patch()"],
    ids=["gevent", "eventlet"],
)
def test_green_sockets_check_the_pin(tmp_path: Path, patch: str) -> None:
    certificate, key = tmp_path / "node.crt", tmp_path / "node.key"
    make_certificate(certificate, key, ())
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_context.load_cert_chain(certificate, key)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(TIMEOUT_S)
        script = GREEN_CLIENT.format(patch=patch, address=listener.getsockname())
        command = [sys.executable, "-c", script]
        with subprocess.Popen(command, cwd=MAIN.parent, stderr=subprocess.PIPE) as client:
            assert receive(server_context, listener.accept()[0]) == b""
            assert b"does not match any pinned" in client.communicate(timeout=TIMEOUT_S)[1]
