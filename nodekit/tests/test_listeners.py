"""A listener outlives a connection that is reset before it is accepted."""

import asyncio
import errno
import socket
import struct
import sys

import pytest

from nodekit.system import listeners


class Greeter(asyncio.Protocol):
    def connection_made(self, transport):
        transport.write(b"hello")
        transport.close()


async def assert_serves_until_stopped(listener):
    stop = await listeners.start_accepting(listener, Greeter)
    reader, writer = await asyncio.open_connection(*listener.getsockname())
    assert await reader.read() == b"hello"
    writer.close()
    stop()
    assert listener.fileno() == -1


async def test_reset_connections_do_not_close_the_listener(caplog):
    linger = struct.pack("hh" if sys.platform == "win32" else "ii", 1, 0)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        for _ in range(20):
            with socket.create_connection(listener.getsockname()) as client:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        await assert_serves_until_stopped(listener)
    assert "cannot accept" not in caplog.text


@pytest.mark.parametrize(("winerror", "is_exhausted"), [(64, False), (59, False), (10024, True)])
async def test_windows_listener_pauses_only_without_resources(
    winerror, is_exhausted, monkeypatch, caplog
):
    loop, error = asyncio.get_running_loop(), OSError(errno.EINVAL, "accept failed")
    monkeypatch.setattr(error, "winerror", winerror, raising=False)

    async def fail_once(_, accept=loop.sock_accept):
        monkeypatch.setattr(loop, "sock_accept", accept)
        raise error

    monkeypatch.setattr(loop, "sock_accept", fail_once)
    monkeypatch.setattr(listeners, "_is_proactor", lambda _: True)
    monkeypatch.setattr(listeners, "EXHAUSTED_PAUSE_S", 0)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        await assert_serves_until_stopped(listener)
    assert ("cannot accept" in caplog.text) == is_exhausted
