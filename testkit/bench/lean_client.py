"""A minimal HTTP/1.1 client for generating load.

A general-purpose client uses more CPU time per request than the servers under test, so a benchmark
would mostly measure the client. This client supports only what the benchmarks need: one persistent
connection, pipelining, and response bodies with `Content-Length` or chunked encoding.
"""

import asyncio
from collections import deque
from typing import cast

type Response = tuple[int, bytes]
"""The status code and the body."""


class LeanClient(asyncio.Protocol):
    """One HTTP connection whose request methods each return a future for the response."""

    def __init__(self, host: str, port: int) -> None:
        self._head_middle = f" HTTP/1.1\r\nHost: {host}:{port}\r\nContent-Length: ".encode()
        """The part of every request head between the path and the content length."""
        self._pending: deque[asyncio.Future[Response]] = deque()
        self._buffer = b""
        self._transport: asyncio.Transport | None = None
        self._loop = asyncio.get_running_loop()

    @classmethod
    async def connect(cls, address: str) -> LeanClient:
        """Connect to `host:port`, or raise `OSError`."""
        host, _, port = address.rpartition(":")
        loop = asyncio.get_running_loop()
        _, client = await loop.create_connection(lambda: cls(host, int(port)), host, int(port))
        return client

    def post(self, path: bytes, body: bytes) -> asyncio.Future[Response]:
        """Send a POST request."""
        return self._send(b"POST " + path + self._head_middle + b"%d\r\n\r\n" % len(body) + body)

    def get(self, path: bytes) -> asyncio.Future[Response]:
        """Send a GET request."""
        return self._send(b"GET " + path + self._head_middle + b"0\r\n\r\n")

    def request(self, method: bytes, path: bytes) -> asyncio.Future[Response]:
        """Send a request without a body."""
        return self._send(method + b" " + path + self._head_middle + b"0\r\n\r\n")

    def close(self) -> None:
        """Close the connection."""
        if self._transport is not None:
            self._transport.close()

    def _send(self, request: bytes) -> asyncio.Future[Response]:
        future: asyncio.Future[Response] = self._loop.create_future()
        if self._transport is None or self._transport.is_closing():
            future.set_exception(ConnectionError("the connection is closed"))
            return future
        self._pending.append(future)
        self._transport.write(request)
        return future

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        # uvloop's transports implement asyncio.Transport without inheriting from it.
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Resolve the oldest pending future for each complete response."""
        buffer = self._buffer + data if self._buffer else data
        while buffer and (parsed := _parse_response(buffer)) is not None:
            response, length = parsed
            buffer = buffer[length:]
            future = self._pending.popleft()
            if not future.done():
                future.set_result(response)
        self._buffer = buffer

    def connection_lost(self, error: Exception | None) -> None:
        """Fail all pending requests."""
        for future in self._pending:
            if not future.done():
                future.set_exception(ConnectionError("the connection is closed"))
        self._pending.clear()


def _parse_response(buffer: bytes) -> tuple[Response, int] | None:
    """Return the first response in `buffer` and its size in bytes, or None if it is incomplete."""
    head_end = buffer.find(b"\r\n\r\n")
    if head_end < 0:
        return None
    head, status, body_start = buffer[:head_end].lower(), int(buffer[9:12]), head_end + 4
    offset = head.find(b"content-length:")
    if offset < 0 and b"transfer-encoding: chunked" in head:
        return _parse_chunks(buffer, status, body_start)
    length = (
        int(head[offset + len(b"content-length:") :].split(b"\r\n", 1)[0]) if offset >= 0 else 0
    )
    end = body_start + length
    return ((status, buffer[body_start:end]), end) if len(buffer) >= end else None


def _parse_chunks(buffer: bytes, status: int, offset: int) -> tuple[Response, int] | None:
    chunks: list[bytes] = []
    while (line_end := buffer.find(b"\r\n", offset)) >= 0:
        size = int(buffer[offset:line_end].split(b";")[0], 16)
        start, offset = line_end + 2, line_end + 2 + size + 2
        if len(buffer) < offset:
            return None
        if not size:
            return (status, b"".join(chunks)), offset
        chunks.append(buffer[start : start + size])
    return None
