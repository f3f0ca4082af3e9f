"""An open link to a peer, with its outbox and its heartbeats.

A message may be lost if the link is down or its outbox is full, but it is never corrupted. Messages
on one link arrive in order. All messages that are queued for a peer during one event loop iteration
are sent as one frame at the end of that iteration, or earlier by `flush`. While the write buffer is
full, messages accumulate in the outbox.

The initiator sends heartbeats, which the acceptor echoes. Both sides drop a link that stays silent
for about 1.5 s, because a peer that has lost power or its network sends no reset.

Each side sends a `PeerReport` with every fourth heartbeat. Such a frame is a MessagePack map,
whereas a batch of messages is an array.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Hashable, Sequence

import msgspec

from .access_comparison import AccessComparison
from .frames import FrameStream
from .handshake import Peer, PeerReport
from .ticker import Ticker

# Enforced by the receiver. A single large message may exceed FRAME_TARGET_BYTES.
MAX_FRAME_BYTES = 64 << 20
MAX_MESSAGE_BYTES = MAX_FRAME_BYTES - 8  # Leaves space for the array header of the batch.
FRAME_TARGET_BYTES = 1 << 20
OUTBOX_BYTES = 32 << 20  # Per link. Messages that do not fit are dropped.
MAX_FRAME_MESSAGES = 0xFFFF  # The largest count that `_encode_array_header` can encode.
HEARTBEAT_INTERVAL_S = 0.25
HEARTBEATS_PER_REPORT = 4
# A link is dropped after this many consecutive intervals without input. That leaves time for two
# TCP retransmissions on a link with a round-trip time of 150 ms.
MAX_SILENT_INTERVALS = 5


class Sender[M]:
    """The encoder, the counters and the timers that all links of a node share.

    Args:
        report: Returns the report for a recipient, given the proofs to include.
        schedule_flush: Receives `flush` when there is data to write, and must call it soon.
    """

    def __init__(
        self,
        report: Callable[[str, tuple[str, str] | None], PeerReport],
        schedule_flush: Callable[[Callable[[], None]], object],
    ) -> None:
        self.report = report
        self.frames_sent = self.messages_sent = self.dropped = 0
        self.ticker = Ticker(HEARTBEAT_INTERVAL_S)
        self._schedule_flush = schedule_flush
        self._encoder = msgspec.msgpack.Encoder()
        self._last_encoded: tuple[M | None, bytes] = (None, b"")
        self._pending_flush: list[Callable[[], None]] = []

    def flush(self) -> None:
        """Write all queued messages now, without waiting for the end of the loop iteration."""
        pending, self._pending_flush = self._pending_flush, []
        for flush in pending:
            flush()

    def request_flush(self, flush: Callable[[], None]) -> None:
        """Schedule the flush of one link for the end of this loop iteration."""
        if not self._pending_flush:
            self._schedule_flush(self.flush)
        self._pending_flush.append(flush)

    def encode(self, message: M) -> bytes:
        """Encode a message. The last result is cached, so that a broadcast is encoded only once."""
        if self._last_encoded[0] is not message:
            self._last_encoded = message, self._encoder.encode(message)
        return self._last_encoded[1]

    def encode_all(self, messages: Sequence[M]) -> bytes:
        """Encode messages as the payload of one frame."""
        return self._encoder.encode(messages)


class Link[K: Hashable, H: msgspec.Struct, M]:
    """An open connection to a peer, with its outbox."""

    def __init__(
        self,
        stream: FrameStream,
        sender: Sender[M],
        key: K,
        peer: Peer[H],
        *,
        is_outgoing: bool,
    ) -> None:
        self.key = key
        self.hello = peer.hello
        self.version = peer.version  # The negotiated protocol version.
        self.proofs = peer.proofs
        self.is_outgoing = is_outgoing
        self.directory = peer.handshake.directory  # None without a lifecycle.
        self.access_comparison = AccessComparison()
        self.stream = stream
        self._sender = sender
        self._silent_intervals = 0  # Consecutive intervals without input.
        self._heartbeats = 0  # The intervals in which this side has shown that it is running.
        self._messages: deque[bytes] = deque()
        self._queued_bytes = 0
        self._is_closing = False
        self._is_flush_scheduled = False
        self._writable_waiter: asyncio.Future[None] | None = None  # Awaited by `drained`.

    def send(self, message: M) -> bool:
        """Queue a message, and return whether it was accepted.

        The message is dropped if it is too large, the outbox is full or the link is closing.
        """
        encoded = self._sender.encode(message)
        # An empty outbox accepts even a message that is larger than OUTBOX_BYTES.
        is_full = self._queued_bytes + len(encoded) > OUTBOX_BYTES and self._messages
        if self._is_closing or is_full or len(encoded) > MAX_MESSAGE_BYTES:
            self._sender.dropped += 1
            return False
        self._messages.append(encoded)
        self._queued_bytes += len(encoded)
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._sender.request_flush(self.flush)
        return True

    def send_now(self, messages: Sequence[M]) -> None:
        """Write messages immediately, after any that are queued. `send` describes the limits."""
        if self.stream.writable and not (self._messages or self._is_closing):
            # One call of the encoder is much faster than one for each message.
            frame = self._sender.encode_all(messages)
            limit = MAX_MESSAGE_BYTES if len(messages) == 1 else FRAME_TARGET_BYTES
            if len(frame) <= limit:
                self._sender.frames_sent += 1
                self._sender.messages_sent += len(messages)
                self.stream.send(frame)
                return
        for message in messages:
            self.send(message)
        self.flush()

    def flush(self) -> None:
        """Write queued messages until the write buffer is full. `on_writable` sends the rest."""
        self._is_flush_scheduled = False
        while self._messages and self.stream.writable:
            batch: list[bytes] = []
            size = 0
            while self._messages and size < FRAME_TARGET_BYTES and len(batch) < MAX_FRAME_MESSAGES:
                encoded = self._messages.popleft()
                batch.append(encoded)
                size += len(encoded)
            self._queued_bytes -= size
            self._sender.frames_sent += 1
            self._sender.messages_sent += len(batch)
            self.stream.send(_encode_array_header(len(batch)), *batch)
        if self._is_closing and not self._messages:
            self.stream.close()

    def on_writable(self) -> None:
        """Resume sending after the write buffer has drained."""
        self.flush()
        waiter, self._writable_waiter = self._writable_waiter, None
        if waiter is not None:
            waiter.set_result(None)

    async def drained(self) -> bool:
        """Wait until the outbox is empty and the link is writable. Return False if it closes."""
        self.flush()
        while not (self.stream.writable or self.stream.closed.done()):
            if self._writable_waiter is None:
                self._writable_waiter = asyncio.get_running_loop().create_future()
            await asyncio.wait(
                (self._writable_waiter, self.stream.closed), return_when="FIRST_COMPLETED"
            )
        return not (self._is_closing or self.stream.closed.done())

    async def monitor(self) -> None:
        """Send heartbeats until the link closes, and abort it if the peer stays silent.

        This counts intervals instead of measuring time. If the local process is suspended or its
        event loop is blocked, that counts as one interval, so the peer is not blamed for it.
        """
        self._begin_interval()
        with self._sender.ticker.subscribe(self._end_interval):
            await asyncio.wait((self.stream.closed,))

    def _begin_interval(self) -> None:
        stream = self.stream
        # The initiator's heartbeats may be queued behind a large transfer. The acceptor therefore
        # confirms any input in an interval in which it has echoed no heartbeat.
        if self.is_outgoing or self._silent_intervals == 0:
            is_report_due = self._heartbeats % HEARTBEATS_PER_REPORT == 0
            # The acceptor's report replaces its heartbeat. If the peer has just stopped, a second
            # write would fail and discard the unread input, including the peer's announcement.
            if not stream.has_echoed and (self.is_outgoing or not is_report_due):
                stream.send_heartbeat()
            if is_report_due:
                self.send_report()
            self._heartbeats += 1
        stream.has_received = stream.has_echoed = False

    def _end_interval(self) -> None:
        self._silent_intervals = 0 if self.stream.has_received else self._silent_intervals + 1
        if self._silent_intervals >= MAX_SILENT_INTERVALS:
            self.stream.abort()
        else:
            self._begin_interval()

    def send_report(self) -> None:
        """Send a `PeerReport`."""
        # A reading that waits in a full write buffer would look like a slow clock.
        transport = self.stream.transport
        is_open = transport is not None and not transport.is_closing()
        if is_open and self.stream.writable:
            recipient = self.directory.member if self.directory else ""
            report = self._sender.report(recipient, self.proofs.create_if_changed())
            self.stream.send(msgspec.msgpack.encode(report))

    def close(self) -> None:
        """Close the link after all queued messages have been written."""
        self._is_closing = True
        self.flush()


def _encode_array_header(count: int) -> bytes:
    """Return the MessagePack header of an array with `count` elements."""
    # 0x90 marks the "fixarray" format, and 0xDC marks "array 16".
    return bytes((0x90 | count,)) if count < 16 else b"\xdc" + count.to_bytes(2, "big")
