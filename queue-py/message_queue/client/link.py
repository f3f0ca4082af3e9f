"""One WebSocket connection to one node.

Items (see `items.py`) are batched into frames, and `flushing.py` decides when they leave. A caller
that makes one request at a time has nothing to batch, so its requests do not even wait for the end
of the event loop iteration.

A link that is in use pings its node whenever the node has been quiet. The link is *late* if the
response takes much longer than the node's usual round trip. The `websockets` package implements the
protocol without I/O, so no task is involved in sending or receiving a frame.

A delivery can wait in the network or in a blocked client's socket while its lease runs. Each ping
therefore contains the time at which it was sent, and the pong returns it. The node has sent all
later deliveries after that time, so the client counts their leases from it.
"""

import asyncio
import logging
import os
import re
import socket
import time
from contextlib import suppress
from typing import TYPE_CHECKING, cast
from urllib.parse import quote

import msgspec
from websockets import http11
from websockets.client import ClientProtocol
from websockets.frames import CloseCode, Frame, Opcode
from websockets.protocol import State
from websockets.typing import Subprotocol
from websockets.uri import WebSocketURI

from message_queue.client._deadlines import TICK_S
from message_queue.client.items import (
    MAX_FRAME_BYTES,
    PendingRequest,
    Reply,
    decode_frame,
)
from message_queue.clock import monotonic_ms
from message_queue.vendor.nodekit.client.messages import Response
from message_queue.vendor.nodekit.client.nodes import Node
from message_queue.vendor.nodekit.client.runtime import forking
from message_queue.vendor.nodekit.client.transport.connecting import open_connection
from message_queue.vendor.nodekit.client.transport.receiver import Receiver

if TYPE_CHECKING:
    from message_queue.client.connection import StreamConnection
    from message_queue.client.subscription import Subscription

log = logging.getLogger(__name__)

SUBPROTOCOL = Subprotocol("message-queue.2")
"""With this subprotocol, the node reports the partitions' owners and its limit on a frame."""
BUSY_PING_S = 0.25
"""How long a node may be quiet before it is pinged, while a request waits for its response."""
IDLE_PING_S = 0.75
"""The same for a link that has only subscriptions."""
PINGS_PER_LEASE = 6
"""A link with subscriptions is pinged at least this often per lease, even if it is not quiet."""
MAX_PING_INTERVAL_MS = 1000
DEAD_AFTER_S = 10.0
"""How long a ping may stay without a response before the link is closed."""
MAX_FRAME_ITEMS = 500
MAX_INCOMING_FRAME_BYTES = 64 << 20
DISCONNECT_TIMEOUT_S = 1.0
_STATUS_LINE = re.compile(rb"HTTP/1\.[01] (\d{3})")
_TIME_BYTES = 8
_GREETING_BYTES = len(b"HTTP/1.1 101")
_NO_SUBPROTOCOL = "a proxy has removed the Sec-WebSocket-Protocol header"

# At the debug level, `websockets` would log the Authorization header and the message bodies.
_protocol_log = logging.Logger(__name__, logging.CRITICAL)


def _is_ping(event: object) -> bool:
    return type(event) is Frame and event.opcode is Opcode.PING


class HandshakeRejected(Exception):
    """The server responded to `GET /stream` without opening a WebSocket."""

    def __init__(self, response: Response) -> None:
        super().__init__(f"HTTP status {response.status}")
        self.response = response


class NotHttp(ConnectionAbortedError):
    """The server responded to `GET /stream` in another protocol."""


class Link(Receiver):
    """A WebSocket connection to `/stream`. Create it with `open`.

    The node's first item completes the opening, and sets `address`, `owners` and `max_frame_bytes`.

    Attributes:
        token: The bearer token of the handshake.
        address: The address by which the cluster knows the node.
        owners: The address of each partition's owner, or None where the node knows no owner.
        max_frame_bytes: The node's limit on a frame.
        pending: The requests that await a response, by `cid`, oldest first.
        subscriptions: The subscriptions on this link, by `cid`.
        close_code: The code with which the node closed the connection, if it did.
        frames: The number of data frames sent so far.
        echoed_ms: The monotonic time at which the latest answered ping was sent.
    """

    def __init__(self, node: Node, listener: StreamConnection) -> None:
        self.node = node
        self.token = node.token.get()
        self.address = ""
        self.owners: list[str | None] = []
        self.max_frame_bytes = MAX_FRAME_BYTES
        self.pending: dict[int, PendingRequest] = {}
        self.subscriptions: dict[int, Subscription] = {}
        self.is_late = self.is_lost = False
        self.close_code: int | None = None
        self.frames = 0
        self.echoed_ms = self._pinged_ms = monotonic_ms()
        self._listener = listener
        self._loop = asyncio.get_running_loop()
        self._generation = forking.generation()
        uri = WebSocketURI(node.is_secure, node.host, node.port, f"{node.path_prefix}/stream", "")
        self._protocol = ClientProtocol(
            uri, subprotocols=[SUBPROTOCOL], max_size=MAX_INCOMING_FRAME_BYTES, logger=_protocol_log
        )
        self._transport: asyncio.Transport | None = None
        self._opened: asyncio.Future[Exception | None] = self._loop.create_future()
        self._greeting = b""
        """The first bytes that the server has sent."""
        self._batched: list[bytes | PendingRequest] = []
        self._credited: dict[int, None] = {}
        """An ordered set of the `cid` of each subscription that has credit to send."""
        self._fragments: list[bytes] = []
        self._flush_scheduler = listener.flush_scheduler
        self._is_sequential = False
        """Whether the last frame from the node completed the only pending request."""
        self._quiet_s = 0.0
        """The time since the node last sent anything, or since the latest ping."""
        self._ping_sent_s: float | None = None

    async def open(self) -> None:
        """Connect and perform the handshake. The caller limits the time.

        Raises:
            OSError: The connection failed.
            HandshakeRejected: The server sent an ordinary HTTP response.
        """
        try:
            await open_connection(self.node, lambda: self)
            if (error := await self._opened) is not None:
                raise error
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Disconnect without waiting for the node and without notifying the listener."""
        was_open = not self.is_lost and self._protocol.state is State.OPEN
        self.is_lost = True
        if self._is_inherited():
            return
        self._flush_scheduler.remove(self)
        if self._transport is None:
            return
        if was_open:
            self._protocol.send_close(CloseCode.NORMAL_CLOSURE)
            self._write()
        self._transport.abort()

    def disconnect_threadsafe(self) -> None:
        """Close the connection from another thread, even if its event loop is not running.

        This waits briefly for the node to close its side, after which it delivers no more messages.
        """
        sock = self._transport.get_extra_info("socket") if self._transport is not None else None
        if sock is None or self._is_inherited():
            return
        deadline_s = time.monotonic() + DISCONNECT_TIMEOUT_S
        # OSError means that the socket is already closed, or that the node did not respond.
        with suppress(OSError), sock.dup() as duplicate:
            duplicate.shutdown(socket.SHUT_WR)
            while (remaining_s := deadline_s - time.monotonic()) > 0:
                duplicate.settimeout(remaining_s)
                if not duplicate.recv(1 << 16):
                    break

    # --- Sending ----------------------------------------------------------------------------------

    def send_request(self, request: PendingRequest) -> None:
        """Send a request. Its future receives the response."""
        if len(request.item) + 2 > self.max_frame_bytes:
            # The node would close the connection, on which other requests are in flight.
            detail = f"{len(request.item) + 2} bytes exceed the limit of {self.max_frame_bytes}"
            body = {
                "error": "Request body too large",
                "limit": self.max_frame_bytes,
                "detail": detail,
            }
            request.future.set_result(Reply(413, body))
            return
        request.sends += 1
        self.pending[request.cid] = request
        if self._is_sequential and len(self.pending) == 1 and self._can_send_now():
            self._send_frame([request.final_item()])
            self._write()
        else:
            self._batched.append(request)
            if len(self._batched) == 1:
                self.flush_soon()

    def _is_inherited(self) -> bool:
        """Return whether the link belongs to a parent process, which shares its socket."""
        return self._generation != forking.generation()

    def _can_send_now(self) -> bool:
        """Return whether the link is usable and has no earlier item to send first."""
        return (
            self._flush_scheduler.is_idle(self)
            and not self._is_inherited()
            and self._protocol.state is State.OPEN
        )

    def send_item(self, item: bytes) -> None:
        """Send an item that needs no response."""
        self._batched.append(item)
        self.flush_soon()

    def send_credit(self, cid: int) -> None:
        """Send the credit of a subscription with the next frame."""
        if cid not in self._credited:
            self._credited[cid] = None
            self.flush_soon()

    def flush_soon(self) -> None:
        """Schedule a flush."""
        if not (self.is_lost or self._is_inherited()):
            self._flush_scheduler.add(self)

    def flush(self, *, lingers: bool = True) -> None:
        """Send the batched items and the pending credit, in frames of limited size.

        With `lingers`, later items wait for the response (see `flushing.py`).
        """
        self._is_sequential = False
        if self._protocol.state is not State.OPEN:
            return
        if lingers and (requests := list(map(type, self._batched)).count(PendingRequest)):
            self._flush_scheduler.on_requests_sent(self, requests)
        items = [
            entry if isinstance(entry, bytes) else entry.final_item() for entry in self._batched
        ]
        self._batched = []
        for cid in self._credited:
            subscription = self.subscriptions.get(cid)
            if subscription is not None and (credit_item := subscription.take_credit_item()):
                items.append(credit_item)
        self._credited.clear()
        start = size = 0
        max_bytes = min(MAX_FRAME_BYTES, self.max_frame_bytes)
        for end, item in enumerate(items):
            size += len(item) + 1
            if end > start and (size >= max_bytes or end - start == MAX_FRAME_ITEMS):
                self._send_frame(items[start:end])
                start, size = end, len(item) + 1
        if items:
            self._send_frame(items[start:])
            self._write()

    def _send_frame(self, items: list[bytes]) -> None:
        self.frames += 1
        self._protocol.send_text(b"[%b]" % b",".join(items))

    def _write(self) -> None:
        for data in self._protocol.data_to_send():
            if data and self._transport is not None and not self._transport.is_closing():
                self._transport.write(data)

    # --- Receiving --------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the handshake request."""
        self._transport = cast("asyncio.Transport", transport)
        request = self._protocol.connect()
        del request.headers["Host"]
        request.headers.update(self.node.headers(self.token))
        host = quote(socket.gethostname().partition(".")[0], errors="replace")
        request.headers["X-Consumer"] = f"{host[:64]}:{os.getpid()}"
        self._protocol.send_request(request)
        self._write()

    def data_received(self, data: bytes | memoryview) -> None:
        """Parse incoming bytes, and dispatch the frames that they complete."""
        if self.is_lost:
            return
        if len(self._greeting) < _GREETING_BYTES:
            self._greeting = (self._greeting + data)[:_GREETING_BYTES]
        self._protocol.receive_data(bytes(data))
        events = self._protocol.events_received()
        # The node's own pings do not prove that it receives what this client sends.
        if not (events and all(map(_is_ping, events))):
            self._on_sign_of_life()
        try:
            for event in events:
                if isinstance(event, Frame):
                    self._on_frame(event)
                elif isinstance(event, http11.Response):
                    self._on_handshake(event)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            self._fail(ConnectionAbortedError(0, f"the node sent an invalid frame: {error}"))
            return
        self._write()
        failure = self._protocol.handshake_exc or self._protocol.parser_exc
        if failure is not None or self.close_code is not None:
            self._fail(ConnectionAbortedError(0, str(failure or "the node closed the connection")))

    def connection_lost(self, exc: Exception | None) -> None:
        """Report the loss of the connection."""
        if not (self.is_lost or self._opened.done()):
            self._protocol.receive_eof()  # This completes a response that has no length.
            for event in self._protocol.events_received():
                if isinstance(event, http11.Response):
                    self._on_handshake(event)
        is_os_error = isinstance(exc, OSError)
        self._fail(exc if exc and is_os_error else ConnectionResetError(0, "the connection closed"))

    def _fail(self, error: Exception) -> None:
        if self.is_lost:
            return
        self.close()
        if not self._opened.done():
            self._opened.set_result(self._explain_failed_handshake() or error)
        elif not self._is_inherited():
            self._listener.on_change(self)

    def _explain_failed_handshake(self) -> Exception | None:
        """Return the error for a response that `websockets` cannot parse, such as HTTP/1.0."""
        if not b"HTTP/".startswith(self._greeting[:5]):
            return NotHttp(0, "the server does not respond in HTTP")
        match = _STATUS_LINE.match(self._greeting)
        if match is None or match[1] == b"101":
            return None
        return HandshakeRejected(Response(int(match[1]), {}, b""))

    def _on_handshake(self, response: http11.Response) -> None:
        if self._opened.done():  # The caller has given up.
            return
        if response.status_code != 101:
            headers = {
                name.encode(): value.encode("utf-8", "replace")
                for name, value in response.headers.raw_items()
            }
            rejection = Response(response.status_code, headers, bytes(response.body or b""))
            self._opened.set_result(HandshakeRejected(rejection))
        elif self._protocol.handshake_exc is None and self._protocol.subprotocol is None:
            self._fail(ConnectionAbortedError(0, _NO_SUBPROTOCOL))

    def _on_frame(self, frame: Frame) -> None:
        if frame.opcode is Opcode.TEXT and frame.fin:
            self._dispatch(decode_frame(frame.data))
        elif frame.opcode in (Opcode.TEXT, Opcode.CONT):  # A proxy may split a message.
            self._fragments.append(bytes(frame.data))
            if frame.fin:
                fragments, self._fragments = self._fragments, []
                self._dispatch(decode_frame(b"".join(fragments)))
        elif frame.opcode is Opcode.PONG and len(frame.data) == _TIME_BYTES:  # Or unsolicited.
            self.echoed_ms = min(self._pinged_ms, int.from_bytes(frame.data))
        elif frame.opcode is Opcode.CLOSE and self._protocol.close_rcvd is not None:
            self.close_code = self._protocol.close_rcvd.code

    def _dispatch(self, items: list[Reply]) -> None:
        """Pass each response to its waiting request, and the other items to the listener."""
        other_items = []
        was_alone = len(self.pending) == 1
        for item in items:
            # Remove the request now instead of when its caller resumes. Otherwise, `send_request`
            # would count it as in flight and delay the next request.
            request = self.pending.pop(item.cid, None) if item.cid is not None else None
            if request is not None:
                if not request.future.done():
                    request.future.set_result(item)
            elif item.owners is not None:
                self._on_owners(item, item.owners)
            else:
                other_items.append(item)
        # A consumer's requests share their frames with its credit, which follows them.
        self._is_sequential = was_alone and not (self.pending or self.subscriptions)
        if len(other_items) < len(items):
            self._flush_scheduler.on_response(self)
        self._listener.on_items(self, other_items)

    def _on_owners(self, item: Reply, owners: list[str | None]) -> None:
        self.address, self.owners, self.max_frame_bytes = item.node, owners, item.max_frame_bytes
        if self._opened.done():
            self._listener.on_change(self)
        else:
            self._opened.set_result(None)

    # --- Liveness ---------------------------------------------------------------------------------

    @property
    def is_in_use(self) -> bool:
        """Whether the client expects anything from the node, so that `tick` must be called."""
        return bool(self.pending or self.subscriptions) or self._ping_sent_s is not None

    @property
    def silent_s(self) -> float:
        """The time since an unanswered ping was sent, or 0 if there is none."""
        return 0.0 if self._ping_sent_s is None else self._quiet_s

    def tick(self, elapsed_s: float) -> None:
        """Ping a quiet node, and detect a late or a dead one.

        `elapsed_s` must exclude time during which the client's event loop was blocked.
        """
        if not self.is_in_use:
            self._quiet_s = 0.0
            return
        self._quiet_s += elapsed_s
        if self.subscriptions:
            lease_ms = min([item.visibility_ms for item in self.subscriptions.values()])
            self.ping_if_older(min(lease_ms / PINGS_PER_LEASE, MAX_PING_INTERVAL_MS))
        if self._ping_sent_s is None:
            ping_after_s = BUSY_PING_S if self.pending else IDLE_PING_S
            if self._quiet_s >= ping_after_s:
                self._ping_sent_s, self._quiet_s = self._loop.time(), 0.0
                self.ping()
        elif self._quiet_s >= DEAD_AFTER_S:
            self._fail(TimeoutError())
        elif self._quiet_s >= self.node.late_s and not self.is_late:
            log.info("%s has not responded for %.1f s", self.node.url, self._quiet_s)
            self.is_late = True
            self._listener.on_change(self)

    def ping_if_older(self, age_ms: float) -> None:
        """Send a ping if the last one was sent at least `age_ms` ago."""
        if monotonic_ms() - self._pinged_ms >= age_ms:
            self.ping()

    def ping(self) -> None:
        """Send a ping with the current time, ahead of the batched items."""
        if self._protocol.state is State.OPEN:
            self._pinged_ms = monotonic_ms()
            self._protocol.send_ping(self._pinged_ms.to_bytes(_TIME_BYTES))
            self._write()

    def _on_sign_of_life(self) -> None:
        quiet_s, self._quiet_s = self._quiet_s, 0.0
        if self._ping_sent_s is not None:
            now_s = self._loop.time()
            # Unlike the clock, the ticks exclude the time for which the event loop was blocked.
            self.node.record_response(now_s, min(now_s - self._ping_sent_s, quiet_s + TICK_S))
            self._ping_sent_s = None
            if self.is_late:
                self.is_late = False
                self._listener.on_change(self)
