"""A minimal WebSocket client for the queue's `/stream` endpoint, for generating load.

Outgoing frames use an all-zero mask, which the server accepts and which costs no CPU time. See
`testkit/bench/lean_client.py` for why the benchmarks avoid general-purpose clients.
"""

from __future__ import annotations

import asyncio
import base64
import os
from collections import deque
from typing import Any, cast

import msgspec


class Item(msgspec.Struct, frozen=True):
    """A response or a delivery from the node."""

    cid: int | None = None
    status: int = 0
    subscription: int | None = None
    receipt: str | None = None
    messages: list[Delivery] | None = None


class Delivery(msgspec.Struct, frozen=True):
    """The fields of a delivered message that the benchmarks use."""

    id: str
    receipt: str
    body: str


_OPCODE_TEXT, _OPCODE_PING, _OPCODE_PONG = 1, 9, 10
_items_decoder = msgspec.json.Decoder(list[Item])


class LeanStream(asyncio.Protocol):
    """One `/stream` connection.

    Attributes:
        deliveries: The received batches, as pairs of the batch's receipt (or None) and its
            messages.
        arrived: While a consumer is waiting, a future that the next delivery resolves.
        rejected: The number of error responses.
    """

    def __init__(self, address: str) -> None:
        self._address = address
        self._transport: asyncio.Transport
        self._buffer = b""
        self._handshake_done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._pending: dict[int, asyncio.Future[int]] = {}
        self.last_cid = 0
        """The correlation ID of the most recent request."""
        self.deliveries: deque[tuple[str | None, list[Delivery]]] = deque()
        self.arrived: asyncio.Future[None] | None = None
        self.rejected = 0

    @classmethod
    async def connect(cls, address: str) -> LeanStream:
        """Connect to `host:port` and complete the WebSocket handshake."""
        host, _, port = address.rpartition(":")
        loop = asyncio.get_running_loop()
        _, stream = await loop.create_connection(lambda: cls(address), host, int(port))
        await stream._handshake_done
        return stream

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the upgrade request."""
        self._transport = cast("asyncio.Transport", transport)
        key = base64.b64encode(os.urandom(16)).decode()
        self._transport.write(
            f"GET /stream HTTP/1.1\r\nHost: {self._address}\r\nUpgrade: websocket\r\n"
            f"Connection: Upgrade\r\nSec-WebSocket-Key: {key}\r\n"
            f"Sec-WebSocket-Version: 13\r\n\r\n".encode()
        )

    def request(self, item: bytes, extra_item: bytes = b"") -> asyncio.Future[int]:
        """Send a request and return a future for the status of its response.

        `item` is a JSON object without its closing brace. `extra_item` is a complete object that
        needs no response and is sent in the same frame.
        """
        self.last_cid += 1
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._pending[self.last_cid] = future
        text = b'%b,"cid":%d}' % (item, self.last_cid)
        self.send_frame(b"[%b,%b]" % (text, extra_item) if extra_item else text)
        return future

    def send_frame(self, text: bytes, opcode: int = _OPCODE_TEXT) -> None:
        """Send one WebSocket frame (RFC 6455, section 5.2)."""
        size = len(text)
        if size < 126:
            head = bytes((0x80 | opcode, 0x80 | size))
        elif size < 65536:
            head = bytes((0x80 | opcode, 0xFE)) + size.to_bytes(2, "big")
        else:
            head = bytes((0x80 | opcode, 0xFF)) + size.to_bytes(8, "big")
        self._transport.write(head + b"\0\0\0\0" + text)

    def data_received(self, data: bytes) -> None:
        """Parse the handshake response, and then text and ping frames."""
        buffer = self._buffer + data if self._buffer else data
        if not self._handshake_done.done():
            end = buffer.find(b"\r\n\r\n")
            if end < 0:
                self._buffer = buffer
                return
            assert buffer.startswith(b"HTTP/1.1 101"), buffer[:200]
            self._handshake_done.set_result(None)
            buffer = buffer[end + 4 :]
        offset = 0
        while len(buffer) - offset >= 2:
            size, start = buffer[offset + 1] & 0x7F, offset + 2
            if size == 126:
                size, start = int.from_bytes(buffer[offset + 2 : offset + 4], "big"), offset + 4
            elif size == 127:
                size, start = int.from_bytes(buffer[offset + 2 : offset + 10], "big"), offset + 10
            if len(buffer) < start + size:
                break
            opcode, text = buffer[offset] & 0x0F, buffer[start : start + size]
            offset = start + size
            if opcode == _OPCODE_TEXT:
                self._handle_items(_items_decoder.decode(text))
            elif opcode == _OPCODE_PING:
                self.send_frame(text, _OPCODE_PONG)
        self._buffer = buffer[offset:]

    def _handle_items(self, items: list[Item]) -> None:
        for item in items:
            if item.messages is not None:
                self.deliveries.append((item.receipt, item.messages))
                if self.arrived is not None and not self.arrived.done():
                    self.arrived.set_result(None)
            elif item.cid is not None:
                future = self._pending.pop(item.cid, None)
                if future is not None and not future.done():
                    future.set_result(item.status)
            if item.status >= 400:
                self.rejected += 1

    async def wait_for_delivery(self, timeout_s: float) -> bool:
        """Wait until a delivery is available. Return False on timeout."""
        if self.deliveries:
            return True
        self.arrived = asyncio.get_running_loop().create_future()
        arrival: asyncio.Future[Any] = self.arrived
        try:
            await asyncio.wait_for(arrival, timeout_s)
        except TimeoutError:
            return False
        return True

    def connection_lost(self, error: Exception | None) -> None:
        """Fail all pending requests."""
        for future in self._pending.values():
            if not future.done():
                future.set_exception(ConnectionError("closed"))
                # Avoid asyncio's warning about an exception that was never retrieved.
                future.exception()

    def close(self) -> None:
        """Close the connection."""
        self._transport.close()
