"""The server side of a WebSocket (RFC 6455), with no task or future per frame.

The sans-I/O protocol of the `websockets` package validates the handshake, and parses and encodes
the frames. `WebSocket` connects that protocol to the transport of an HTTP request.

aiohttp's WebSocket would pass each incoming message through a queue to a task, and each outgoing
message through a coroutine. Most stream frames are small, and a client often waits for each
response. A frame is therefore handled in the callback that received its bytes, and output is
written directly to the transport.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final, cast

from aiohttp import web
from websockets.datastructures import Headers
from websockets.exceptions import InvalidHandshake, InvalidHeader, PayloadTooBig
from websockets.frames import CloseCode, Frame, Opcode
from websockets.http11 import Request, Response
from websockets.protocol import State
from websockets.server import ServerProtocol
from websockets.typing import Subprotocol

from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.routes import COMMON_HEADERS
from message_queue.vendor.nodekit.observability.request_log import log_limit
from message_queue.vendor.nodekit.system.tasks import set_result_if_pending

# At the debug level, `websockets` would log the message bodies.
_protocol_log = logging.getLogger(__name__)
_protocol_log.setLevel(logging.WARNING)

_CLOSE_TIMEOUT_S = 1.0
SILENCE_TIMEOUT_S = 30.0
"""How long a client may send nothing. It is long because clients may block their event loop."""
_PROGRESS_INTERVAL_S = 0.25
"""How often a pong confirms that a large frame is still arriving."""
_HIGH_WATER_BYTES: Final = 256 * 1024
"""When the transport has buffered this much, senders must wait until it has drained."""
_PONG_PREFIX: Final = bytes([0x80 | Opcode.PONG])
"""The first byte of an encoded pong: the FIN bit and the opcode (RFC 6455, 5.2)."""
_HANDSHAKE_ERRORS: Final = {
    "connection": "Expected Connection: Upgrade",
    "sec-websocket-key": "Bad Sec-WebSocket-Key",
    "sec-websocket-version": "Unsupported WebSocket version",
}
"""The stable `error` of the response, by the invalid header."""


def _accept(protocol: ServerProtocol, request: web.BaseRequest) -> Response:
    """Return the response to a client's handshake, or raise `ApiError` (400)."""
    headers = [
        (name, value)
        for name, value in request.headers.items()
        if name.lower().startswith(("connection", "upgrade", "sec-websocket-"))
    ]
    try:
        response = protocol.accept(Request("/stream", Headers(headers)))
        if protocol.handshake_exc is not None:
            raise protocol.handshake_exc
    except InvalidHandshake as error:
        header = error.name.lower() if isinstance(error, InvalidHeader) else ""
        raise ApiError(
            400,
            _HANDSHAKE_ERRORS.get(header, "Invalid WebSocket handshake"),
            headers={"Sec-WebSocket-Version": "13"},
            detail=str(error).encode(errors="replace").decode(),
        ) from None
    response.headers.update(request[COMMON_HEADERS])
    return response


class WebSocket(asyncio.Protocol):
    """A server-side WebSocket connection.

    A request handler creates it, which completes the handshake. The handler then awaits
    `wait_closed()` and finally calls `end()`. Each text message is passed to `on_message`. A binary
    message, or one that is longer than `max_bytes`, closes the connection.

    The connection responds to pings. Every `heartbeat_s` seconds, it sends a ping. It is aborted if
    the peer sends nothing for `SILENCE_TIMEOUT_S`. `subprotocol` is accepted if the client offers
    it.

    Raises:
        ApiError: The handshake is invalid.
        ConnectionError: The client has already disconnected.
    """

    def __init__(
        self,
        request: web.BaseRequest,
        on_message: Callable[[bytes], None],
        on_drained: Callable[[], None],
        *,
        max_bytes: int,
        heartbeat_s: float,
        subprotocol: Subprotocol,
    ) -> None:
        self._protocol = ServerProtocol(
            select_subprotocol=lambda _, offers: subprotocol if subprotocol in offers else None,
            state=State.OPEN,  # aiohttp has already read the request.
            max_size=max_bytes,
            logger=_protocol_log,
        )
        response = _accept(self._protocol, request)
        self.subprotocol = self._protocol.subprotocol
        """The subprotocol that both sides support, if any."""
        if request.transport is None:
            raise ConnectionResetError("the client has disconnected")
        self.is_full = False
        """Whether the transport's buffer is full. `on_drained` is called when that ends."""
        self._on_message = on_message
        self._on_drained = on_drained
        self._pending_pong: bytes | None = None
        """The response to the latest ping that has arrived while the transport's buffer is full.

        Only that ping gets a response (RFC 6455, 5.5.3). A client that sends pings without reading
        could otherwise grow the buffer without limit.
        """
        self._loop = asyncio.get_running_loop()
        self._fragments = bytearray()
        """The payload received so far of a fragmented message."""
        self._heartbeat_s = heartbeat_s
        self._silent_s = 0.0
        self._next_progress_s = 0.0
        self._closing = False
        self._closed_future: asyncio.Future[None] = self._loop.create_future()
        self._timer = self._loop.call_later(heartbeat_s, self._on_heartbeat_timer)
        self._http_protocol = request.protocol
        """The previous protocol, which must also be notified when the connection is lost."""
        self._transport = request.transport
        self._transport.write(response.serialize())
        self._transport.set_write_buffer_limits(high=_HIGH_WATER_BYTES)
        self._transport.set_protocol(self)

    async def wait_closed(self) -> None:
        """Wait until the connection is closed."""
        await self._closed_future

    def end(self) -> None:
        """Close the transport and cancel the timer. Call this when the handler exits."""
        self._timer.cancel()
        self._transport.close()
        self._mark_closed()

    # --- Input ------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        """Parse incoming bytes, and dispatch the messages that they complete."""
        self._silent_s = 0.0
        protocol = self._protocol
        protocol.receive_data(data)
        self._write()  # The protocol itself replies to a ping, a close frame and an error.
        frames = cast("list[Frame]", protocol.events_received())
        for frame in frames:
            if not self._closing:
                self._on_frame(frame)
        if protocol.close_rcvd is not None:
            self._transport.close()
            self._mark_closed()
        elif protocol.parser_exc is not None:
            if isinstance(protocol.parser_exc, PayloadTooBig) and not self._closing:
                log_limit("closed a stream that sent a frame larger than --max_body_bytes")
            self._start_closing()
        elif not (frames and frames[-1].fin):
            self._report_progress()

    def _report_progress(self) -> None:
        """Send an unsolicited pong (RFC 6455, 5.5.3) while a message is incomplete.

        On a slow link, the client's ping waits behind a large frame. Without this pong, the client
        would conclude that this node is gone.
        """
        if self._pending_pong is None and (now_s := self._loop.time()) >= self._next_progress_s:
            self._next_progress_s = now_s + _PROGRESS_INTERVAL_S
            self._protocol.send_pong(b"")
            self._write()

    def _on_frame(self, frame: Frame) -> None:
        if frame.opcode is Opcode.TEXT and frame.fin:
            self._on_message(bytes(frame.data))
        elif frame.opcode is Opcode.BINARY:
            self.close(CloseCode.UNSUPPORTED_DATA, "only text frames are supported")
        elif frame.opcode in (Opcode.TEXT, Opcode.CONT):
            self._fragments += frame.data
            if frame.fin:
                message, self._fragments = bytes(self._fragments), bytearray()
                self._on_message(message)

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
        self._protocol.send_ping(b"")
        self._write()

    def pause_reading(self) -> None:
        """Stop reading from the socket, which applies backpressure to the peer."""
        if not self._transport.is_closing():
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Resume reading from the socket."""
        if not self._transport.is_closing():
            self._transport.resume_reading()

    # --- Output -----------------------------------------------------------------------------------

    def send(self, payload: bytes) -> bool:
        """Write a text message immediately.

        Return False, without writing, if the connection is closing.
        """
        if self._protocol.state is not State.OPEN or self._transport.is_closing():
            return False
        self._protocol.send_text(payload)
        self._write()
        return True

    def pause_writing(self) -> None:
        """Record that the transport's buffer is full."""
        self.is_full = True

    def resume_writing(self) -> None:
        """Record that the transport's buffer has drained, and call `on_drained`."""
        self.is_full = False
        if self._pending_pong is not None and not self._transport.is_closing():
            self._transport.write(self._pending_pong)
            self._pending_pong = None
        self._on_drained()

    def _write(self) -> None:
        for data in self._protocol.data_to_send():
            if self.is_full and data.startswith(_PONG_PREFIX):
                self._pending_pong = data
            elif not self._transport.is_closing():
                self._transport.write(data)

    def close(self, code: CloseCode, reason: str) -> None:
        """Start the close handshake, unless the connection is already closing."""
        if self._protocol.state is State.OPEN:
            self._protocol.send_close(code, reason)
            self._write()
        self._start_closing()

    def _start_closing(self) -> None:
        """Give the peer one second to read the close frame and to close its side."""
        if self._closing:
            return
        self._closing = True
        self._timer.cancel()
        self._timer = self._loop.call_later(_CLOSE_TIMEOUT_S, self.abort)

    def abort(self) -> None:
        """Close the connection immediately, without a close handshake."""
        self._transport.abort()
