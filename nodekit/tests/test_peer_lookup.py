"""Tests of dialing a peer by name under uvloop."""

from __future__ import annotations

import asyncio
import gc
import socket
from urllib.parse import urlsplit

import pytest

from nodekit.peers.dialing import open_stream

uvloop = pytest.importorskip("uvloop")

INVALID_NAME = "not a host"  # The resolver rejects it without sending a query.


def test_abandoned_lookup_logs_no_error() -> None:
    errors: list[object] = []

    async def dial() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: errors.append(context))
        for _ in range(20):
            with pytest.raises((TimeoutError, socket.gaierror)):
                await open_stream(urlsplit(f"http://{INVALID_NAME}:1"), None, 100, timeout_s=0)
        with pytest.raises(socket.gaierror):  # The earlier lookups are ahead of this one.
            await loop.getaddrinfo(INVALID_NAME, 1)
        gc.collect()

    uvloop.run(dial())
    assert not errors


def test_name_leads_to_the_address_that_listens() -> None:
    async def dial(port: int) -> None:
        (await open_stream(urlsplit(f"http://localhost:{port}"), None, 100, timeout_s=20)).abort()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        uvloop.run(dial(listener.getsockname()[1]))
        connection, (host, _) = listener.accept()
        connection.close()
    assert host == "127.0.0.1"
