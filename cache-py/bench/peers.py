"""Redis and memcached servers for comparison, and minimal clients for their protocols.

Neither server writes to disk in this setup, whereas the cache logs every change at the key's home
node. Keep this in mind when comparing writes.
"""

from __future__ import annotations

import asyncio
import shutil
import socket
from collections import deque
from pathlib import Path
from typing import cast

from nodes import ProcessGroup, free_ports, wait_until


def _is_listening(port: int) -> bool:
    with socket.create_connection(("127.0.0.1", port), timeout=1):
        return True


class Redis(ProcessGroup):
    """A temporary Redis server without persistence. Check `available()` first."""

    def __init__(self, root: Path) -> None:
        super().__init__()
        (self.port,) = free_ports(1)
        self.start(
            [
                "redis-server",
                "--port",
                str(self.port),
                "--bind",
                "127.0.0.1",
                "--save",
                "",
                "--appendonly",
                "no",
                "--daemonize",
                "no",
                "--set-proc-title",
                "no",
                "--dir",
                str(root),
            ]
        )

    @staticmethod
    def available() -> bool:
        """Return whether `redis-server` is installed."""
        return shutil.which("redis-server") is not None

    def __enter__(self) -> Redis:
        wait_until(lambda: _is_listening(self.port), "redis-server")
        return self


class Memcached(ProcessGroup):
    """A temporary memcached server. Check `available()` first."""

    def __init__(self) -> None:
        super().__init__()
        (self.port,) = free_ports(1)
        self.start(["memcached", "-l", "127.0.0.1", "-p", str(self.port), "-u", "root", "-t", "2"])

    @staticmethod
    def available() -> bool:
        """Return whether `memcached` is installed."""
        return shutil.which("memcached") is not None

    def __enter__(self) -> Memcached:
        wait_until(lambda: _is_listening(self.port), "memcached")
        return self


class _RawClient(asyncio.Protocol):
    """Base class for clients of protocols that respond in request order."""

    def __init__(self) -> None:
        self._pending: deque[asyncio.Future[bytes]] = deque()
        self._buffer = b""
        self._transport: asyncio.Transport | None = None

    @classmethod
    async def connect(cls, port: int, count: int) -> list[_RawClient]:
        loop = asyncio.get_running_loop()
        connections = [await loop.create_connection(cls, "127.0.0.1", port) for _ in range(count)]
        return [protocol for _, protocol in connections]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def _send(self, request: bytes) -> asyncio.Future[bytes]:
        future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        if self._transport is None:
            raise ConnectionError("not connected")
        self._pending.append(future)
        self._transport.write(request)
        return future

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer + data
        while buffer and (end := self._response_end(buffer)):
            self._pending.popleft().set_result(buffer[:end])
            buffer = buffer[end:]
        self._buffer = buffer

    def _response_end(self, buffer: bytes) -> int:
        """Return the offset at which the first response ends, or 0 if it is incomplete."""
        raise NotImplementedError

    async def get(self, key: str) -> bytes:
        raise NotImplementedError

    async def set(self, key: str, value: bytes) -> bytes:
        raise NotImplementedError


class RawRedis(_RawClient):
    """A RESP2 client that supports only GET and SET."""

    def _response_end(self, buffer: bytes) -> int:
        line_end = buffer.find(b"\r\n") + 2
        if line_end < 2:
            return 0
        if buffer[:1] != b"$" or buffer[1:2] == b"-":  # A status, an error or a null value.
            return line_end
        end = line_end + int(buffer[1 : line_end - 2]) + 2
        return end if len(buffer) >= end else 0

    async def get(self, key: str) -> bytes:
        """Send GET and return the raw response."""
        return await self._send(b"*2\r\n$3\r\nGET\r\n$%d\r\n%b\r\n" % (len(key), key.encode()))

    async def set(self, key: str, value: bytes) -> bytes:
        """Send SET and return the raw response."""
        return await self._send(
            b"*3\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n"
            % (len(key), key.encode(), len(value), value)
        )


class RawMemcached(_RawClient):
    """A client for memcached's text protocol that supports only get and set."""

    def _response_end(self, buffer: bytes) -> int:
        line_end = buffer.find(b"\r\n") + 2
        if line_end < 2:
            return 0
        if not buffer.startswith(b"VALUE"):
            return line_end
        end = line_end + int(buffer[: line_end - 2].rsplit(b" ", 1)[1]) + len(b"\r\nEND\r\n")
        return end if len(buffer) >= end else 0

    async def get(self, key: str) -> bytes:
        """Send get and return the raw response."""
        return await self._send(b"get %b\r\n" % key.encode())

    async def set(self, key: str, value: bytes) -> bytes:
        """Send set and return the raw response."""
        return await self._send(b"set %b 0 0 %d\r\n%b\r\n" % (key.encode(), len(value), value))
