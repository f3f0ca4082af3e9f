"""A minimal HTTPS client for generating load, with one request in flight per connection.

An aiohttp client would use more CPU time than the server under test.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Sample:
    """The result of one measurement.

    `cpu_us` is the servers' CPU time per operation (Linux only).
    """

    per_s: float
    p50_ms: float
    p99_ms: float
    cpu_us: float


class RequestFailedError(Exception):
    """The server responded with a status other than 200."""


class Client(asyncio.Protocol):
    """One keep-alive connection with one request in flight."""

    def __init__(self) -> None:
        self._buffer = b""
        self._pending: asyncio.Future[bytes] | None = None
        self.transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        self.transport = transport  # type: ignore[assignment]  # uvloop uses its own class.

    def data_received(self, data: bytes) -> None:
        """Resolve the pending request once its response is complete."""
        self._buffer += data
        end = self._buffer.find(b"\r\n\r\n")
        if end < 0:
            return
        head = self._buffer[:end].lower()
        offset = head.find(b"content-length:")
        stop = head.find(b"\r\n", offset)
        length = int(head[offset + len(b"content-length:") : stop if stop > 0 else None])
        size = end + 4 + length
        if len(self._buffer) >= size and self._pending is not None:
            response, self._buffer = self._buffer[:size], self._buffer[size:]
            pending, self._pending = self._pending, None
            if not pending.done():
                pending.set_result(response)

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail the pending request."""
        if self._pending is not None and not self._pending.done():
            self._pending.set_exception(exc or ConnectionResetError("closed"))

    async def send(self, request: bytes) -> bytes:
        """Send a request and return the raw response.

        Raises:
            RequestFailedError: The status of the response is not 200.
        """
        if self.transport is None:
            raise ConnectionError("not connected")
        self._pending = asyncio.get_running_loop().create_future()
        self.transport.write(request)
        response = await self._pending
        if not response.startswith(b"HTTP/1.1 200"):
            raise RequestFailedError(response[:300].decode(errors="replace"))
        return response


def client_context() -> ssl.SSLContext:
    """Return the TLS 1.3 context for all contenders. It does not verify certificates."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    tls.minimum_version = ssl.TLSVersion.TLSv1_3
    return tls


async def connect(port: int, tls: ssl.SSLContext) -> Client:
    """Open a TLS connection to a local port."""
    loop = asyncio.get_running_loop()
    _, client = await loop.create_connection(Client, "127.0.0.1", port, ssl=tls)
    return client


async def closed_loop(
    clients: int,
    seconds: float,
    pids: Sequence[int],
    prepare: Callable[[int], Awaitable[Callable[[], Awaitable[object]]]],
) -> Sample:
    """Measure a closed-loop load.

    `prepare(number)` returns the operation that one client repeats.
    """
    operations = [await prepare(number) for number in range(clients)]
    latencies_s: list[float] = []
    clock = time.perf_counter
    deadline = clock() + seconds

    async def repeat(operation: Callable[[], Awaitable[object]]) -> None:
        while (start := clock()) < deadline:
            await operation()
            latencies_s.append(clock() - start)

    cpu_before_s, start = sum(map(read_cpu_time_s, pids)), clock()
    await asyncio.gather(*(repeat(operation) for operation in operations))
    cpu_used_s, elapsed_s = sum(map(read_cpu_time_s, pids)) - cpu_before_s, clock() - start
    latencies_s.sort()
    return Sample(
        len(latencies_s) / elapsed_s,
        latencies_s[len(latencies_s) // 2] * 1e3,
        latencies_s[int(len(latencies_s) * 0.99)] * 1e3,
        cpu_used_s / len(latencies_s) * 1e6,
    )


async def measure_requests(
    port: int,
    pids: Sequence[int],
    clients: int,
    seconds: float,
    make_request: Callable[[int], bytes],
) -> Sample:
    """Measure sequential requests on each of `clients` persistent connections."""
    tls = client_context()
    connections: list[Client] = []

    async def prepare(number: int) -> Callable[[], Awaitable[object]]:
        client = await connect(port, tls)
        connections.append(client)
        request = make_request(number)
        await client.send(request)  # Warm up, to exclude one-time costs.
        return lambda: client.send(request)

    try:
        return await closed_loop(clients, seconds, pids, prepare)
    finally:
        for client in connections:
            if client.transport is not None:
                client.transport.abort()


async def measure_connections(
    port: int, pids: Sequence[int], clients: int, seconds: float, request: bytes
) -> Sample:
    """Measure full TLS handshakes, without session resumption, each followed by one request."""

    async def prepare(_: int) -> Callable[[], Awaitable[object]]:
        tls = client_context()

        async def connect_and_send() -> None:
            client = await connect(port, tls)
            await client.send(request)
            if client.transport is not None:
                client.transport.abort()

        return connect_and_send

    return await closed_loop(clients, seconds, pids, prepare)


def read_cpu_time_s(pid: int) -> float:
    """Return a process's CPU time so far, or 0 on systems without /proc."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0.0
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
