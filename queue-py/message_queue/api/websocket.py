"""The server side of a WebSocket (RFC 6455), with no task or future per frame.

The queue has its own WebSocket server because most stream frames are small, and a client often
waits for each response. aiohttp passes each incoming message through a queue to a task, and each
outgoing message through a coroutine. Here, a frame is handled in the callback that received its
bytes, and output is written directly to the transport.

`python queue-py/bench/websocket_cost.py` compares the server's CPU time per message with aiohttp's,
and with the I/O-free protocol of `websockets`. That script's docstring has the results.
Frames are unmasked by the C extension of the `websockets` package.

`FrameReader` parses frames without doing I/O. `WebSocket` takes over the transport of an HTTP
request. Extensions are not supported.
"""

import asyncio
import base64
import binascii
import hashlib
import struct
from collections.abc import Callable, Mapping
from typing import Final

from aiohttp import WSCloseCode, web

from message_queue.vendor.nodekit.http.routes import COMMON_HEADERS
from message_queue.vendor.nodekit.observability.request_log import log_limit
from message_queue.vendor.nodekit.system.tasks import set_result_if_pending

try:
    from websockets.speedups import apply_mask
except ImportError:  # The package was built without a C compiler.
    from websockets.utils import apply_mask

CONTINUATION: Final = 0
TEXT: Final = 1
BINARY: Final = 2
CLOSE: Final = 8
PING: Final = 9
PONG: Final = 10
_KNOWN_OPCODES = frozenset((CONTINUATION, TEXT, BINARY, CLOSE, PING, PONG))
_GUID = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"  # From RFC 6455, 1.3.
_MAX_CONTROL_BYTES = 125
_FINAL_TEXT: Final = 0x80 | TEXT
_pack_short_header, _pack_medium_header, _pack_long_header = (
    struct.Struct(head).pack for head in ("!BB", "!BBH", "!BBQ")
)
_NO_MASK: Final = b"\0\0\0\0"
_CLOSE_TIMEOUT_S = 1.0
SILENCE_TIMEOUT_S = 30.0
"""How long a client may send nothing. It is long because clients may block their event loop."""
_PROGRESS_INTERVAL_S = 0.25
"""How often a pong confirms that a large frame is still arriving."""
_CLOSE_CODES: Final = frozenset((*range(1000, 1004), *range(1007, 1015)))
_HIGH_WATER_BYTES: Final = 256 * 1024
"""When the transport has buffered this much, senders must wait until it has drained."""


class ProtocolError(Exception):
    """A protocol violation by the peer. `code` is the close code to send."""

    def __init__(self, code: int, reason: str) -> None:
        super().__init__(reason)
        self.code = code


class FrameReader:
    """An incremental parser that turns bytes into (opcode, payload) messages.

    It reassembles fragmented messages, and rejects messages longer than `max_bytes`.
    """

    __slots__ = (
        "_buffered_bytes",
        "_fragments",
        "_max_bytes",
        "_needed_bytes",
        "_opcode",
        "_parts",
    )

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._parts: list[bytes] = []
        """The chunks received so far of an incomplete frame."""
        self._buffered_bytes = 0
        self._needed_bytes = 0
        """How many bytes must be buffered before parsing can make progress."""
        self._opcode = CONTINUATION
        """The opcode of the fragmented message in progress, or `CONTINUATION` if there is none."""
        self._fragments = bytearray()
        """The payload received so far of the fragmented message in progress."""

    def feed(self, data: bytes) -> list[tuple[int, bytes]]:
        """Parse `data` and return the messages that it completes.

        Raises:
            ProtocolError: The input is invalid. The reader cannot be used afterward.
        """
        if self._parts:
            self._parts.append(data)
            self._buffered_bytes += len(data)
            if self._buffered_bytes < self._needed_bytes:
                return []
            data = b"".join(self._parts)
            self._parts.clear()
        messages: list[tuple[int, bytes]] = []
        offset, end = 0, len(data)
        while end - offset >= 2:
            # RFC 6455, 5.2: the first byte holds the FIN bit (0x80) and the opcode. The second
            # holds the mask bit (0x80) and the length, where 126 and 127 announce a 16-bit or
            # 64-bit length. A four-byte mask follows, and the payload begins at `payload_start`.
            first_byte, second_byte = data[offset], data[offset + 1]
            size, payload_start = second_byte & 0x7F, offset + 6
            if size == 126:
                size, payload_start = (
                    data[offset + 2] << 8 | data[offset + 3] if end > offset + 3 else 0,
                    offset + 8,
                )
            elif size == 127:
                size, payload_start = (
                    int.from_bytes(data[offset + 2 : offset + 10], "big"),
                    offset + 14,
                )
            if end < payload_start:
                self._needed_bytes = payload_start - offset
                break
            # Fast path: a masked, unfragmented text frame needs no further header checks.
            is_simple = (
                first_byte == _FINAL_TEXT and second_byte > 0x7F and self._opcode == CONTINUATION
            )
            if not is_simple or size > self._max_bytes:
                self._check_header(first_byte, second_byte, size)
            if end < payload_start + size:
                self._needed_bytes = payload_start + size - offset
                break
            payload = data[payload_start : payload_start + size]
            mask = data[payload_start - 4 : payload_start]
            if mask != _NO_MASK:
                payload = apply_mask(payload, mask)
            offset = payload_start + size
            if is_simple and offset == end:
                messages.append((TEXT, payload))
                return messages
            opcode = first_byte & 0x0F
            if first_byte & 0x80 and opcode != CONTINUATION:
                if opcode == CLOSE:
                    _check_close(payload)
                messages.append((opcode, payload))
            else:
                self._add_fragment(opcode, bool(first_byte & 0x80), payload, messages)
        else:
            self._needed_bytes = 2
        if offset < end:
            self._parts.append(data[offset:] if offset else data)
            self._buffered_bytes = end - offset
        return messages

    def _check_header(self, first_byte: int, second_byte: int, size: int) -> None:
        """Raise `ProtocolError` if a frame header is invalid, or if its message is too long."""
        opcode = first_byte & 0x0F
        if first_byte & 0x70 or opcode not in _KNOWN_OPCODES:
            raise ProtocolError(WSCloseCode.PROTOCOL_ERROR, "reserved bits or unknown opcode")
        if not second_byte & 0x80:
            raise ProtocolError(WSCloseCode.PROTOCOL_ERROR, "frame is not masked")
        if opcode >= CLOSE:
            if size > _MAX_CONTROL_BYTES or not first_byte & 0x80:
                raise ProtocolError(
                    WSCloseCode.PROTOCOL_ERROR, "control frame is fragmented or too long"
                )
            return
        if (opcode == CONTINUATION) is not (self._opcode != CONTINUATION):
            raise ProtocolError(
                WSCloseCode.PROTOCOL_ERROR, "unexpected or missing continuation frame"
            )
        if len(self._fragments) + size > self._max_bytes:
            log_limit("closed a stream that sent a frame larger than --max_body_bytes")
            raise ProtocolError(WSCloseCode.MESSAGE_TOO_BIG, "message too big")

    def _add_fragment(
        self, opcode: int, is_final: bool, payload: bytes, messages: list[tuple[int, bytes]]
    ) -> None:
        if opcode != CONTINUATION:
            self._opcode = opcode
        self._fragments += payload
        if is_final:
            messages.append((self._opcode, bytes(self._fragments)))
            self._opcode = CONTINUATION
            self._fragments.clear()


def _check_close(payload: bytes) -> None:
    """Check that a close payload is empty, or a valid code and UTF-8 reason (RFC 6455, 7.4)."""
    if not payload:
        return
    code = int.from_bytes(payload[:2], "big")
    # The codes from 3000 to 4999 are reserved for libraries and applications.
    if len(payload) < 2 or not (code in _CLOSE_CODES or 3000 <= code < 5000):
        raise ProtocolError(WSCloseCode.PROTOCOL_ERROR, "invalid close code")
    try:
        payload[2:].decode()
    except UnicodeDecodeError:
        raise ProtocolError(WSCloseCode.INVALID_TEXT, "close reason is not valid UTF-8") from None


def encode_frame(payload: bytes, opcode: int) -> bytes:
    """Encode an unfragmented, unmasked server frame."""
    size = len(payload)
    if size < 126:
        return _pack_short_header(0x80 | opcode, size) + payload
    if size < 65536:
        return _pack_medium_header(0x80 | opcode, 126, size) + payload
    return _pack_long_header(0x80 | opcode, 127, size) + payload


def accept_key(headers: Mapping[str, str]) -> str:
    """Validate a client's handshake headers, and return the `Sec-WebSocket-Accept` value.

    Raises:
        web.HTTPBadRequest: The handshake is invalid.
    """
    if headers.get("Upgrade", "").strip().lower() != "websocket":
        raise web.HTTPBadRequest(text="Expected Upgrade: websocket")
    if "upgrade" not in [
        token.strip() for token in headers.get("Connection", "").lower().split(",")
    ]:
        raise web.HTTPBadRequest(text="Expected Connection: Upgrade")
    if headers.get("Sec-WebSocket-Version", "") != "13":
        raise web.HTTPBadRequest(
            text="Unsupported WebSocket version", headers={"Sec-WebSocket-Version": "13"}
        )
    key = headers.get("Sec-WebSocket-Key", "")
    try:
        is_valid = len(base64.b64decode(key, validate=True)) == 16
    except binascii.Error, ValueError:
        is_valid = False
    if not is_valid:
        raise web.HTTPBadRequest(text="Bad Sec-WebSocket-Key")
    digest = hashlib.sha1(key.encode() + _GUID, usedforsecurity=False).digest()
    return base64.b64encode(digest).decode()


class WebSocket(asyncio.Protocol):
    """A server-side WebSocket connection.

    A request handler creates it, which completes the handshake. The handler then awaits
    `wait_closed()` and finally calls `end()`. Each incoming message is passed to `on_message`.

    The connection responds to pings. Every `heartbeat_s` seconds, it sends a ping. It is aborted if
    the peer sends nothing for `SILENCE_TIMEOUT_S`. `subprotocol` is accepted if the client offers
    it.

    Raises:
        web.HTTPBadRequest: The handshake is invalid.
        ConnectionError: The client has already disconnected.
    """

    def __init__(
        self,
        request: web.BaseRequest,
        on_message: Callable[[int, bytes], None],
        *,
        max_bytes: int,
        heartbeat_s: float,
        subprotocol: str | None = None,
    ) -> None:
        response_headers = [
            ("Sec-WebSocket-Accept", accept_key(request.headers)),
            *request[COMMON_HEADERS],
        ]
        offers = request.headers.get("Sec-WebSocket-Protocol", "").replace(",", " ").split()
        self.subprotocol = subprotocol if subprotocol in offers else None
        """The subprotocol that both sides support, if any."""
        if self.subprotocol is not None:
            response_headers.append(("Sec-WebSocket-Protocol", self.subprotocol))
        if request.transport is None:
            raise ConnectionResetError("the client has disconnected")
        self.is_full = False
        """Whether the transport's buffer is full. Use `when_drained` to resume sending."""
        self._on_message = on_message
        """Receives the opcode and payload of each text or binary message once it is parsed."""
        self._on_drained: Callable[[], None] | None = None
        self._pending_pong: bytes | None = None
        """The payload of the latest ping that has arrived while the transport's buffer is full.

        Only that ping gets a response (RFC 6455, 5.5.3). A client that sends pings without reading
        could otherwise grow the buffer without limit.
        """
        self._loop = asyncio.get_running_loop()
        self._reader = FrameReader(max_bytes)
        self._heartbeat_s = heartbeat_s
        self._silent_s = 0.0
        self._next_progress_s = 0.0
        self._closing = False
        self._closed_future: asyncio.Future[None] = self._loop.create_future()
        self._timer = self._loop.call_later(heartbeat_s, self._on_heartbeat_timer)
        self._http_protocol = request.protocol
        """The previous protocol, which must also be notified when the connection is lost."""
        self._transport = request.transport
        header_lines = "".join(f"{name}: {value}\r\n" for name, value in response_headers)
        self._transport.write(
            "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            f"{header_lines}\r\n".encode("latin-1")
        )
        self._transport.set_write_buffer_limits(high=_HIGH_WATER_BYTES)
        self._transport.set_protocol(self)

    async def wait_closed(self) -> None:
        """Wait until the connection is closed."""
        await self._closed_future

    def end(self) -> None:
        """Close the transport and cancel all callbacks. Call this when the handler exits."""
        self._timer.cancel()
        self._on_drained = None
        self._transport.close()
        self._mark_closed()

    # --- Input ------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        """Parse incoming bytes, and dispatch the messages that they complete."""
        self._silent_s = 0.0
        try:
            messages = self._reader.feed(data if type(data) is bytes else bytes(data))
        except ProtocolError as error:
            self.close(error.code, str(error))
            return
        if not messages and (now_s := self._loop.time()) >= self._next_progress_s:
            # On a slow link, the client's ping waits behind a large frame. An unsolicited pong
            # (RFC 6455, 5.5.3) keeps the client from concluding that this node is gone.
            self._next_progress_s = now_s + _PROGRESS_INTERVAL_S
            self._send_control(b"", PONG)
        for opcode, payload in messages:
            if opcode in (TEXT, BINARY):
                if self._closing:
                    continue
                self._on_message(opcode, payload)
            elif opcode == PING and self.is_full:
                self._pending_pong = payload
            elif opcode == PING:
                self._send_control(payload, PONG)
            elif opcode == CLOSE:
                if not self._closing:
                    self._send_control(payload[:2], CLOSE)
                self._transport.close()
                self._mark_closed()
                break

    def connection_lost(self, exc: Exception | None) -> None:
        """Mark the connection as closed, and notify the HTTP protocol."""
        self._mark_closed()
        self._http_protocol.connection_lost(exc)

    def _mark_closed(self) -> None:
        self._closing = True
        set_result_if_pending(self._closed_future, None)

    def _on_heartbeat_timer(self) -> None:
        """Send a ping, or abort the connection if the peer has been silent for too long."""
        if self._silent_s >= SILENCE_TIMEOUT_S:
            self._transport.abort()
            return
        self._silent_s += self._heartbeat_s
        self._timer = self._loop.call_later(self._heartbeat_s, self._on_heartbeat_timer)
        self._send_control(b"", PING)

    def pause_reading(self) -> None:
        """Stop reading from the socket, which applies backpressure to the peer."""
        if not self._transport.is_closing():
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Resume reading from the socket."""
        if not self._transport.is_closing():
            self._transport.resume_reading()

    # --- Output -----------------------------------------------------------------------------------

    def send(self, payload: bytes, opcode: int) -> bool:
        """Write a message immediately.

        Return False, without writing, if the connection is closing.
        """
        if self._closing or self._transport.is_closing():
            return False
        self._transport.write(encode_frame(payload, opcode))
        return True

    def pause_writing(self) -> None:
        """Record that the transport's buffer is full."""
        self.is_full = True

    def resume_writing(self) -> None:
        """Record that the transport's buffer has drained, and run the waiting callback."""
        self.is_full = False
        if self._pending_pong is not None:
            self._send_control(self._pending_pong, PONG)
            self._pending_pong = None
        callback, self._on_drained = self._on_drained, None
        if callback is not None:
            callback()

    def when_drained(self, callback: Callable[[], None]) -> None:
        """Run `callback` once the transport's buffer has drained."""
        self._on_drained = callback

    def _send_control(self, payload: bytes, opcode: int) -> None:
        if not self._transport.is_closing():
            self._transport.write(encode_frame(payload, opcode))

    def close(self, code: int, reason: str) -> None:
        """Send a close frame, and give the peer one second to complete the close handshake."""
        if self._closing:
            return
        self._send_control(
            code.to_bytes(2, "big") + reason.encode()[: _MAX_CONTROL_BYTES - 2], CLOSE
        )
        self._closing = True
        self._timer.cancel()
        self._timer = self._loop.call_later(_CLOSE_TIMEOUT_S, self._on_close_timeout)

    def _on_close_timeout(self) -> None:
        self._transport.abort()
        self._mark_closed()

    def abort(self) -> None:
        """Close the connection immediately, without a close handshake."""
        self._transport.abort()
