"""The node's end of a connection to a client's near cache."""

import asyncio
import logging
from collections.abc import Callable
from typing import Annotated

import msgspec
from aiohttp import web

from mesi_cache.core.near_messages import MAX_BATCH, PROTOCOL, Borrow, Lend, ToBorrower, ToLender
from mesi_cache.vendor.nodekit.peers.frames import FrameStream

log = logging.getLogger(__name__)

MAX_CLIENT_FRAME_BYTES = 1 << 20
MAX_UNSENT_BYTES = 80 << 20  # More than a client can hold, so that client has stopped reading.
FLUSH_BYTES = 256 << 10
# No caller waits for a `Lend`, so it waits to share a frame, and thus a wakeup of the client. The
# value that replaces a revoked one waits longer, unless a `Borrow` shows that the client missed.
BORROW_DELAY_S = 0.002
REFILL_DELAY_S = 0.05

_decode = msgspec.msgpack.Decoder(
    Annotated[list[ToLender], msgspec.Meta(max_length=MAX_BATCH)]
).decode


class NearConnection:
    """An upgraded HTTP connection. Each of its frames is a list of messages in MessagePack."""

    def __init__(self, request: web.BaseRequest) -> None:
        transport = request.transport
        if transport is None:
            raise ConnectionResetError("the client has disconnected")
        self._loop = asyncio.get_running_loop()
        self._transport = transport
        self._stream = FrameStream(MAX_CLIENT_FRAME_BYTES, on_lost=request.protocol.connection_lost)
        self._queued: list[ToBorrower] = []
        self._queued_bytes = 0
        self._is_flush_scheduled = False
        self._lend_timer: asyncio.TimerHandle | None = None
        transport.write(
            b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: %b\r\nConnection: Upgrade\r\n\r\n"
            % PROTOCOL.encode()
        )
        transport.set_protocol(self._stream)
        self._stream.connection_made(transport)

    async def serve(self, on_messages: Callable[[list[ToLender]], None]) -> None:
        """Pass the client's messages to `on_messages` until the connection closes."""

        def on_frame(payload: bytes) -> None:
            try:
                messages = _decode(payload)
            except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
                log.debug("closing the connection of a near cache: %r", error)
                self.close()
            else:
                on_messages(messages)
                if Borrow in map(type, messages):
                    self._loop.call_later(BORROW_DELAY_S, self._flush)

        stream = self._stream
        await asyncio.wait((stream.first_frame, stream.closed), return_when="FIRST_COMPLETED")
        if stream.first_frame.done():
            on_frame(stream.first_frame.result())
            stream.listen(on_frame)
        await stream.closed

    def send(self, message: ToBorrower) -> None:
        """Queue a message for the next frame."""
        self._queued.append(message)
        if isinstance(message, Lend):
            self._queued_bytes += len(message.value)
            if self._queued_bytes >= FLUSH_BYTES:
                self._flush()
            elif self._lend_timer is None:
                self._lend_timer = self._loop.call_later(REFILL_DELAY_S, self._flush)
        elif not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        if self._lend_timer is not None:
            self._lend_timer.cancel()
        messages, self._queued, self._queued_bytes = self._queued, [], 0
        self._is_flush_scheduled, self._lend_timer = False, None
        if messages and not self._transport.is_closing():
            self._stream.send(msgspec.msgpack.encode(messages))
            if self._transport.get_write_buffer_size() > MAX_UNSENT_BYTES:
                self.close()

    def close(self) -> None:
        """Disconnect without waiting for the client."""
        self._stream.abort()
