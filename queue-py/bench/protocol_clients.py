"""Minimal clients for RESP, NATS, the beanstalkd protocol and AMQP 0-9-1.

They implement only what the benchmark needs, so that no system is measured through a slow client
library. Each client is one connection.
"""

from __future__ import annotations

import asyncio
import struct
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Self, cast


class ProtocolClient(asyncio.Protocol):
    """Base class for connections whose responses arrive in request order.

    Subclasses parse the input in `data_received` and call `resolve_next` for each response.
    """

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.transport: asyncio.Transport
        self.buffer = b""
        self.pending: deque[asyncio.Future[Any]] = deque()

    @classmethod
    async def connect(cls, port: int) -> Self:
        """Connect to a local port and perform the protocol's handshake."""
        _, connection = await asyncio.get_running_loop().create_connection(cls, "127.0.0.1", port)
        await connection.handshake()
        return connection

    async def handshake(self) -> None:
        """Perform the handshake, if the protocol has one."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        self.transport = cast("asyncio.Transport", transport)

    def connection_lost(self, error: Exception | None) -> None:
        """Fail all pending requests."""
        for future in self.pending:
            if not future.done():
                future.set_exception(ConnectionError("closed"))
                # Avoid asyncio's warning about an exception that was never retrieved.
                future.exception()

    def send(self, request: bytes) -> asyncio.Future[Any]:
        """Send a request and return a future for its response."""
        future = self.loop.create_future()
        self.pending.append(future)
        self.transport.write(request)
        return future

    def resolve_next(self, value: object) -> None:
        """Complete the oldest pending request."""
        future = self.pending.popleft()
        if not future.done():
            future.set_result(value)

    def close(self) -> None:
        """Close the connection."""
        self.transport.close()


class Resp(ProtocolClient):
    """A Redis client."""

    def command(self, *parts: bytes) -> asyncio.Future[Any]:
        """Send one command."""
        return self.send(self.encode(*parts))

    def commands(self, commands: Sequence[tuple[bytes, ...]]) -> list[asyncio.Future[Any]]:
        """Send several commands in one write."""
        futures = [self.loop.create_future() for _ in commands]
        self.pending.extend(futures)
        self.transport.write(b"".join(self.encode(*parts) for parts in commands))
        return futures

    @staticmethod
    def encode(*parts: bytes) -> bytes:
        """Encode a command as an array of bulk strings."""
        return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%b\r\n" % (len(p), p) for p in parts)

    def data_received(self, data: bytes) -> None:
        """Resolve a request for each complete reply."""
        self.buffer += data
        offset = 0
        while (parsed := self._parse_value(offset)) is not None:
            value, offset = parsed
            self.resolve_next(value)
        self.buffer = self.buffer[offset:]

    def _parse_value(self, offset: int) -> tuple[Any, int] | None:
        end = self.buffer.find(b"\r\n", offset)
        if end < 0:
            return None
        kind, text, offset = (
            self.buffer[offset : offset + 1],
            self.buffer[offset + 1 : end],
            end + 2,
        )
        if kind == b"$":
            size = int(text)
            if size < 0:
                return None if offset > len(self.buffer) else (None, offset)
            return (
                (self.buffer[offset : offset + size], offset + size + 2)
                if offset + size + 2 <= len(self.buffer)
                else None
            )
        if kind == b"*":
            items: list[Any] = []
            for _ in range(max(0, int(text))):
                parsed = self._parse_value(offset)
                if parsed is None:
                    return None
                items.append(parsed[0])
                offset = parsed[1]
            return items, offset
        return (int(text) if kind == b":" else text), offset


class Beanstalk(ProtocolClient):
    """A beanstalkd client.

    Each response is a list of fields, ending with the body if it has one.
    """

    def data_received(self, data: bytes) -> None:
        """Resolve a request for each complete response."""
        buffer, offset = self.buffer + data, 0
        while (end := buffer.find(b"\r\n", offset)) >= 0:
            fields = buffer[offset:end].split()
            next_offset = end + 2
            if fields[0] in (b"RESERVED", b"OK"):
                size = int(fields[-1])
                if len(buffer) < end + size + 4:
                    break
                fields[-1] = buffer[end + 2 : end + 2 + size]
                next_offset = end + size + 4
            offset = next_offset
            self.resolve_next(fields)
        self.buffer = buffer[offset:]


class Nats(ProtocolClient):
    """A NATS client.

    Messages other than replies to `request` go to `on_message(reply_to, body)`.
    """

    instance_count = 0

    async def handshake(self) -> None:
        """Send CONNECT and subscribe to this client's inbox."""
        Nats.instance_count += 1
        self.inbox = b"_INBOX.%d." % Nats.instance_count
        self.request_count = 0
        self.pending_replies: dict[bytes, asyncio.Future[bytes]] = {}
        self.on_message: Callable[[bytes, bytes], None] = lambda _reply_to, _body: None
        hello = b'CONNECT {"verbose":false,"headers":true,"no_responders":true,"protocol":1}\r\n'
        await self.send(hello + b"SUB %b* 1\r\nPING\r\n" % self.inbox)

    def request(self, subject: bytes, body: bytes) -> asyncio.Future[bytes]:
        """Publish a message and return a future for the reply."""
        self.request_count += 1
        future = self.pending_replies[b"%d" % self.request_count] = self.loop.create_future()
        inbox = b"%b%d" % (self.inbox, self.request_count)
        self.transport.write(b"PUB %b %b %d\r\n%b\r\n" % (subject, inbox, len(body), body))
        return future

    def data_received(self, data: bytes) -> None:
        """Handle each complete MSG, HMSG, PING and PONG."""
        buffer, offset = self.buffer + data, 0
        while (end := buffer.find(b"\r\n", offset)) >= 0:
            fields = buffer[offset:end].split()
            if fields[0] in (b"MSG", b"HMSG"):
                size = int(fields[-1])
                if len(buffer) < end + size + 4:
                    break
                header_size = int(fields[-2]) if fields[0] == b"HMSG" else 0
                body = buffer[end + 2 + header_size : end + 2 + size]
                size_fields = 2 if fields[0] == b"HMSG" else 1
                reply_to = fields[3] if len(fields) - size_fields == 4 else b""
                self._handle_message(fields[1], reply_to, body)
                offset = end + size + 4
                continue
            offset = end + 2
            if fields[0] == b"PING":
                self.transport.write(b"PONG\r\n")
            elif fields[0] == b"PONG" and self.pending:
                self.resolve_next(None)
        self.buffer = buffer[offset:]

    def _handle_message(self, subject: bytes, reply_to: bytes, body: bytes) -> None:
        if subject.startswith(b"_INBOX."):
            future = self.pending_replies.pop(subject.rsplit(b".", 1)[1], None)
            if future is not None and not future.done():
                future.set_result(body)
        else:
            self.on_message(reply_to, body)


class Amqp(ProtocolClient):
    """An AMQP client with one channel and publisher confirms. Deliveries collect in `delivered`."""

    async def handshake(self) -> None:
        """Open the connection and a channel, and enable publisher confirms."""
        self.sequence = 0
        self.next_to_confirm = 1
        self.unconfirmed: dict[int, asyncio.Future[None]] = {}
        self.delivered: deque[tuple[int, bytes]] = deque()
        self.arrived: asyncio.Future[None] | None = None
        self._tag = 0  # The delivery tag of the message whose body comes next.
        await self.send(b"AMQP\x00\x00\x09\x01")
        start_ok = (
            struct.pack(">I", 0) + b"\x05PLAIN" + _long_string(b"\0guest\0guest") + b"\x05en_US"
        )
        await self.call(10, 11, start_ok, 0)  # connection.start-ok
        limits = struct.pack(">HIH", 2047, 131072, 0)  # Channels, frame size and heartbeat.
        self.transport.write(_encode_method(10, 31, limits, 0))  # connection.tune-ok
        await self.call(10, 40, b"\x01/\0\0", 0)  # connection.open
        await self.call(20, 10, b"\0")  # channel.open
        await self.call(85, 10, b"\0")  # confirm.select

    def call(self, class_id: int, method_id: int, arguments: bytes, channel: int = 1) -> Any:
        """Send a method frame and return a future for the arguments of the reply.

        The class and method IDs are those of the AMQP 0-9-1 specification.
        """
        return self.send(_encode_method(class_id, method_id, arguments, channel))

    async def declare(self, queue: bytes) -> int:
        """Declare a durable quorum queue and return its number of ready messages."""
        kind = b"\x0cx-queue-typeS" + _long_string(b"quorum")
        body = await self.call(
            50, 10, b"\0\0" + _short_string(queue) + b"\x02" + _long_string(kind)
        )
        return int(struct.unpack_from(">I", body, 1 + body[0])[0])

    async def delete(self, queue: bytes) -> None:
        """Delete a queue."""
        await self.call(50, 40, b"\0\0" + _short_string(queue) + b"\0")

    async def subscribe(self, queue: bytes, prefetch: int) -> None:
        """Set the prefetch limit and start consuming."""
        await self.call(60, 10, struct.pack(">IHB", 0, prefetch, 0))
        await self.call(
            60, 20, b"\0\0" + _short_string(queue) + b"\x01c" + b"\0" + _long_string(b"")
        )

    def publish(self, queue: bytes, bodies: Sequence[bytes]) -> list[asyncio.Future[None]]:
        """Publish persistent messages in one write, and return a future for each confirmation."""
        parts, confirms = [], []
        method = _encode_method(60, 40, b"\0\0\0" + _short_string(queue) + b"\0", 1)
        for body in bodies:
            self.sequence += 1
            confirm = self.unconfirmed[self.sequence] = self.loop.create_future()
            confirms.append(confirm)
            head = struct.pack(">HHQHB", 60, 0, len(body), 0x1000, 2)
            parts += [method, _encode_frame(2, head, 1), _encode_frame(3, body, 1)]
        self.transport.write(b"".join(parts))
        return confirms

    def ack(self, tag: int, multiple: bool) -> None:
        """Acknowledge a delivery and, if `multiple`, all earlier ones."""
        self.transport.write(_encode_method(60, 80, struct.pack(">QB", tag, multiple), 1))

    def data_received(self, data: bytes) -> None:
        """Handle each complete method or body frame."""
        buffer, offset = self.buffer + data, 0
        while len(buffer) - offset >= 8:
            kind, _, size = struct.unpack_from(">BHI", buffer, offset)
            if len(buffer) - offset < size + 8:
                break
            payload = buffer[offset + 7 : offset + 7 + size]
            offset += size + 8
            if kind == 1:  # A method frame.
                self._handle_method(payload)
            elif kind == 3:  # A body frame.
                self.delivered.append((self._tag, payload))
                if self.arrived is not None and not self.arrived.done():
                    self.arrived.set_result(None)
        self.buffer = buffer[offset:]

    def _handle_method(self, payload: bytes) -> None:
        method = struct.unpack_from(">HH", payload)
        if method == (60, 80):  # basic.ack
            tag, multiple = struct.unpack_from(">QB", payload, 4)
            for sequence in range(self.next_to_confirm, tag + 1) if multiple else (tag,):
                confirm = self.unconfirmed.pop(sequence, None)
                if confirm is not None:
                    confirm.set_result(None)
            if multiple:
                self.next_to_confirm = tag + 1
        elif method == (60, 60):  # basic.deliver
            self._tag = struct.unpack_from(">Q", payload, 5 + payload[4])[0]
        elif method in ((10, 50), (20, 40)):  # connection.close and channel.close
            raise ConnectionError(f"RabbitMQ closed the connection or channel: {payload[4:]!r}")
        elif self.pending:
            self.resolve_next(payload[4:])


def _short_string(text: bytes) -> bytes:
    return bytes((len(text),)) + text


def _long_string(text: bytes) -> bytes:
    return struct.pack(">I", len(text)) + text


def _encode_frame(kind: int, payload: bytes, channel: int) -> bytes:
    return struct.pack(">BHI", kind, channel, len(payload)) + payload + b"\xce"


def _encode_method(class_id: int, method_id: int, arguments: bytes, channel: int) -> bytes:
    return _encode_frame(1, struct.pack(">HH", class_id, method_id) + arguments, channel)
