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


_items = msgspec.json.Decoder(list[Item])


class LeanStream(asyncio.Protocol):
    """One `/stream` connection.

    Attributes:
        deliveries: The received batches. Each has the receipt for the whole batch, if there is one.
        arrived: A future that is resolved by the next delivery, while a consumer is waiting.
        rejected: The number of error responses.
    """

    def __init__(self, address: str) -> None:
        self._address = address
        self._transport: asyncio.Transport
        self._buffer = b""
        self._open: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._asked: dict[int, asyncio.Future[int]] = {}
        self.asked = 0
        """The correlation ID of the most recent request."""
        self.deliveries: deque[tuple[str | None, list[Delivery]]] = deque()
        self.arrived: asyncio.Future[None] | None = None
        self.refused = 0

    @classmethod
    async def connect(cls, address: str) -> LeanStream:
        """Connect to `host:port` and complete the WebSocket handshake."""
        host, _, port = address.rpartition(":")
        loop = asyncio.get_running_loop()
        _, stream = await loop.create_connection(lambda: cls(address), host, int(port))
        await stream._open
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

    def ask(self, item: bytes, beside: bytes = b"") -> asyncio.Future[int]:
        """Send a request and return a future for the status of its response.

        `item` is a JSON object without its closing brace. `extra_item` is a complete object that
        needs no response and is sent in the same frame.
        """
        self.asked += 1
        answered: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._asked[self.asked] = answered
        text = b'%b,"cid":%d}' % (item, self.asked)
        self.say(b"[%b,%b]" % (text, beside) if beside else text)
        return answered

    def say(self, text: bytes, kind: int = 1) -> None:
        """Send one WebSocket frame."""
        size = len(text)
        if size < 126:
            head = bytes((0x80 | kind, 0x80 | size))
        elif size < 65536:
            head = bytes((0x80 | kind, 0xFE)) + size.to_bytes(2, "big")
        else:
            head = bytes((0x80 | kind, 0xFF)) + size.to_bytes(8, "big")
        self._transport.write(head + b"\0\0\0\0" + text)

    def data_received(self, data: bytes) -> None:
        """Parse the handshake response, and then text and ping frames."""
        buffer = self._buffer + data if self._buffer else data
        if not self._open.done():
            end = buffer.find(b"\r\n\r\n")
            if end < 0:
                self._buffer = buffer
                return
            assert buffer.startswith(b"HTTP/1.1 101"), buffer[:200]
            self._open.set_result(None)
            buffer = buffer[end + 4 :]
        at = 0
        while len(buffer) - at >= 2:
            size, start = buffer[at + 1] & 0x7F, at + 2
            if size == 126:
                size, start = int.from_bytes(buffer[at + 2 : at + 4], "big"), at + 4
            elif size == 127:
                size, start = int.from_bytes(buffer[at + 2 : at + 10], "big"), at + 10
            if len(buffer) < start + size:
                break
            kind, text = buffer[at] & 0x0F, buffer[start : start + size]
            at = start + size
            if kind == 1:
                self._take(_items.decode(text))
            elif kind == 9:
                self.say(text, 10)
        self._buffer = buffer[at:]

    def _take(self, items: list[Item]) -> None:
        for item in items:
            if item.messages is not None:
                self.deliveries.append((item.receipt, item.messages))
                if self.arrived is not None and not self.arrived.done():
                    self.arrived.set_result(None)
            elif item.cid is not None:
                answered = self._asked.pop(item.cid, None)
                if answered is not None and not answered.done():
                    answered.set_result(item.status)
            if item.status >= 400:
                self.refused += 1

    async def some(self, within_s: float) -> bool:
        """Wait until a delivery is available. Return False on timeout."""
        if self.deliveries:
            return True
        self.arrived = asyncio.get_running_loop().create_future()
        waiting: asyncio.Future[Any] = self.arrived
        try:
            await asyncio.wait_for(waiting, within_s)
        except TimeoutError:
            return False
        return True

    def connection_lost(self, error: Exception | None) -> None:
        """Fail all pending requests."""
        for answered in self._asked.values():
            if not answered.done():
                answered.set_exception(ConnectionError("closed"))
                # Avoid asyncio's warning about an exception that was never retrieved.
                answered.exception()

    def close(self) -> None:
        """Close the connection."""
        self._transport.close()
