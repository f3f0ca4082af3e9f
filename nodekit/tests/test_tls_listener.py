"""Tests of the limit on unfinished TLS handshakes."""

import asyncio
import select
import socket
import ssl
from contextlib import ExitStack, suppress

from nodekit.http.tls_listener import TlsListener


async def test_burst_of_stalled_handshakes_stays_within_the_limit():
    loop, context = asyncio.get_running_loop(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with socket.create_server(("127.0.0.1", 0)) as server, ExitStack() as stack:
        server.setblocking(False)
        address = server.getsockname()
        clients = [stack.enter_context(socket.create_connection(address)) for _ in range(10)]
        for client in clients:
            client.send(b"\x16")
            client.setblocking(False)
        listener = TlsListener(lambda: context, max_pending=3)
        stack.callback(await listener.accept(server, asyncio.Protocol, None))
        for client in clients[:-3]:
            with suppress(ConnectionResetError):
                assert await loop.sock_recv(client, 1) == b""
        assert select.select(clients[-3:], [], [], 0)[0] == []
