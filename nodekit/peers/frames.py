"""Frames of bytes over one connection: what a peer link is made of once HTTP has let it in.

A frame is its length (4 bytes, little-endian) and so many bytes; an empty frame is a sign of life,
which the accepting side gives back. Nothing here is a task: a frame is handed on in the turn of the
loop in which its last byte came.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import cast

MAX_HEAD_BYTES = 8192
_LENGTH = 4
_ALIVE = bytes(_LENGTH)


class FrameStream(asyncio.Protocol):
    """One connection, from the moment when it speaks in frames. `max_bytes` bounds a frame."""

    def __init__(
        self,
        max_bytes: int,
        *,
        echo: bool = False,
        on_lost: Callable[[Exception | None], None] = lambda _: None,
    ) -> None:
        """`echo`: give signs of life back."""
        loop = asyncio.get_running_loop()
        self.max_bytes = max_bytes
        self.writable = True  # the transport's buffer has room
        self.heard = True  # something came since `heard` was last set to False
        self.first: asyncio.Future[bytes] = loop.create_future()  # the first frame
        self.closed: asyncio.Future[None] = loop.create_future()
        self.on_writable: Callable[[], None] = lambda: None
        self.transport: asyncio.Transport | None = None
        self._on_frame: Callable[[bytes], None] = self._keep
        self._early: list[bytes] = []
        self._echo = echo
        self._on_lost = on_lost
        self._buffer = bytearray()
        self._missing = _LENGTH  # so many bytes must be there before it is worth a look

    def _keep(self, payload: bytes) -> None:
        if self.first.done():
            self._early.append(payload)
        else:
            self.first.set_result(payload)

    def listen(self, on_frame: Callable[[bytes], None]) -> None:
        """Hand every frame but the first to `on_frame`, beginning with those that came already."""
        self._on_frame = on_frame
        early, self._early = self._early, []
        for payload in early:
            on_frame(payload)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports are not registered as asyncio.Transport, but behave like it.
        self.transport = cast("asyncio.Transport", transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        if not self.closed.done():
            self.closed.set_result(None)
        self._on_lost(exc)

    def pause_writing(self) -> None:
        self.writable = False

    def resume_writing(self) -> None:
        self.writable = True
        self.on_writable()

    def data_received(self, data: bytes) -> None:
        self.heard = True
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._missing:
                return
            data, self._buffer = bytes(self._buffer), bytearray()
        at, size = 0, len(data)
        while size - at >= _LENGTH:
            length = int.from_bytes(data[at : at + _LENGTH], "little")
            if length > self.max_bytes:
                self.abort()
                return
            end = at + _LENGTH + length
            if end > size:
                break
            if length:
                self._on_frame(bytes(data[at + _LENGTH : end]))
            elif self._echo:
                self.alive()
            if self.transport is None or self.transport.is_closing():
                return
            at = end
        if at < size:
            self._buffer += data[at:]
            length = int.from_bytes(self._buffer[:_LENGTH], "little") if size - at >= _LENGTH else 0
            self._missing = _LENGTH + length

    def send(self, *parts: bytes) -> None:
        """Write one frame; lost if the connection is."""
        if self.transport is not None:
            length = sum(map(len, parts)).to_bytes(_LENGTH, "little")
            self.transport.write(b"".join((length, *parts)))

    def alive(self) -> None:
        """Say that this side is there."""
        if self.transport is not None:
            self.transport.write(_ALIVE)

    def close(self) -> None:
        """After what was written has left."""
        # asyncio's TLS transport, closed twice, can no longer be aborted.
        if self.transport is not None and not self.transport.is_closing():
            self.transport.close()

    def abort(self) -> None:
        """At once."""
        if self.transport is not None:
            self.transport.abort()


class DialledStream(FrameStream):
    """The dialling side: before the frames comes the answer to its HTTP upgrade."""

    def __init__(self, max_bytes: int) -> None:
        super().__init__(max_bytes)
        # The answer's head, e.g. `HTTP/1.1 101 Switching Protocols` and its header lines.
        self.answered: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._head = b""

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.answered.done():
            self.answered.set_exception(exc or ConnectionResetError("closed before its answer"))
            self.answered.exception()  # whoever waits is told; if nobody does, nobody minds
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        if self.answered.done():
            super().data_received(data)
            return
        self._head += data
        head, end, rest = self._head.partition(b"\r\n\r\n")
        if end:
            self.answered.set_result(head.decode("latin-1"))
            if rest:
                super().data_received(rest)
        elif len(self._head) > MAX_HEAD_BYTES:
            self.abort()
