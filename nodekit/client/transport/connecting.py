"""Opening a connection to a node on an event loop."""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import aiohappyeyeballs

from ..nodes import Node
from ..runtime import forking
from . import dns

HAPPY_EYEBALLS_DELAY_S = 0.1  # The delay before the next address of a host is tried in parallel.


async def open_connection[P: asyncio.BaseProtocol](
    node: Node, protocol_factory: Callable[[], P], on_progress: Callable[[], None] = lambda: None
) -> P:
    """Connect to a node, with TLS if its URL requires it. The caller limits the time.

    A forked child does not keep the connection open. `on_progress` is called after the DNS lookup,
    and again before the TLS handshake.

    Raises:
        OSError: The connection failed. `errors.as_misconfiguration` detects permanent failures.
    """
    loop = asyncio.get_running_loop()
    addresses = await _resolve_host(node)
    on_progress()
    started_s = loop.time()
    sock = await aiohappyeyeballs.start_connection(
        addresses, happy_eyeballs_delay=HAPPY_EYEBALLS_DELAY_S, socket_factory=forking.new_socket
    )
    node.record_connect(loop.time() - started_s)
    on_progress()
    context = node.tls_context()
    _, protocol = await loop.create_connection(
        protocol_factory, sock=sock, ssl=context, server_hostname=node.host if context else None
    )
    return protocol


async def _resolve_host(node: Node) -> list[Any]:
    """Resolve a node's host to a list of `getaddrinfo` results."""
    with suppress(socket.gaierror):  # A numeric address needs no DNS lookup, and so no thread.
        return socket.getaddrinfo(
            node.host, node.port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
        )
    return await dns.resolve_in_thread(node.resolve)
