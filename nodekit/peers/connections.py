"""Long-lived connections ("links") between the nodes of a cluster.

A link starts as an HTTP upgrade request on a port that the node already listens on. After the 101
response, both sides exchange frames (see `frames.py`):

    initiator                                   acceptor
    GET /peer/link, Upgrade, nonce a   ───────▶
                                       ◀─────── 101, nonce b
    handshake with proof of the secret ───────▶
                                       ◀─────── handshake with proof, or a rejection
    batches of messages                ◀──────▶ batches of messages

Each side announces the range of protocol versions that it supports, and both use the highest common
version. This lets consecutive releases run in one cluster. If the handshake fails, both sides log
the reason as a warning.

A message may be lost if the link is down or its outbox is full, but it is never corrupted. Messages
on one link arrive in order. All messages that are queued for a peer during one event loop iteration
are sent as one frame at the end of that iteration, or earlier by `flush`. While the write buffer is
full, messages accumulate in the outbox. A message sent with `linger` waits up to `LINGER_S` to
share a frame with the next message.

The initiator sends heartbeats, which the acceptor echoes. Both sides drop a link that stays silent
for about 1.5 s, because a peer that has lost power or its network sends no reset.

Each side sends a `PeerReport` with every fourth heartbeat. Such a frame is a MessagePack map,
whereas a batch of messages is an array.

Handshakes, rejections and reports all describe the sender's data directory (see `lifecycle`). Two
nodes therefore learn each other's state even if they cannot open a link.
"""

import asyncio
import logging
import math
import random
import secrets
import ssl
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from enum import Enum, StrEnum
from functools import partial
from urllib.parse import SplitResult, urlsplit

import msgspec
from aiohttp import web

from ..config.addresses import is_ip_address
from ..config.cluster_secret import ClusterSecret
from ..config.reloading import POLL_INTERVAL_S, Reloadable
from ..config.tls import ReloadableContext
from ..http.errors import ApiError
from ..lifecycle.facts import Report
from ..lifecycle.lifecycle import Lifecycle
from ..observability.explain import SlowMotion
from ..observability.logs import RateLimitedLogger
from ..system.polling import next_poll_s
from ..system.tasks import start_restarting, wait_for_event
from . import resolver
from .access_comparison import AccessComparison
from .clock_comparison import ClockComparison, ClockReading
from .cluster_clock import ClusterClock
from .dialing import open_stream
from .frames import FrameStream, OutgoingStream
from .handshake import (
    SELF_CONNECTION,
    Cause,
    Handshake,
    Inquiry,
    LinkFailure,
    NotOpenError,
    PeerReport,
    RejectedError,
    Rejection,
    classify,
)
from .handshake import HandshakeError as HandshakeError
from .handshake import UpgradeError as UpgradeError
from .proofs import LinkProofs, replacement_warnings
from .restarts import PlannedRestart
from .ticker import Ticker

log = logging.getLogger(__name__)

UPGRADE = "nodekit-link"
NONCE_HEADER = "X-Link-Nonce"
# Enforced by the receiver. A single large message may exceed FRAME_TARGET_BYTES.
MAX_FRAME_BYTES = 64 << 20
MAX_MESSAGE_BYTES = MAX_FRAME_BYTES - 8  # Leaves space for the array header of the batch.
MAX_HANDSHAKE_BYTES = 64 << 10
FRAME_TARGET_BYTES = 1 << 20
OUTBOX_BYTES = 32 << 20  # Per link. Messages that do not fit are dropped.
MAX_FRAME_MESSAGES = 0xFFFF  # The largest count that `_encode_array_header` can encode.
HANDSHAKE_TIMEOUT_S = 2.0
# Windows takes 2 s to report a refused connection.
CONNECT_TIMEOUT_S = 4.0 if sys.platform == "win32" else 2.0
HEARTBEAT_INTERVAL_S = 0.25
HEARTBEATS_PER_REPORT = 4
# A link is dropped after this many consecutive intervals without input. That leaves time for two
# TCP retransmissions on a link with a round-trip time of 150 ms.
MAX_SILENT_INTERVALS = 5
RECONNECT_BACKOFF_S = (0.02, 0.2)  # The first and the longest delay between attempts.
# A network error is not logged for this long. Each `Cause` has its own period, because a starting
# peer first refuses connections, and then rejects links until it has opened its data directory.
STARTUP_GRACE_S = 3.0
_DECODE_ERRORS = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
# The errors with which an attempt to connect can end.
LINK_ERRORS = (HandshakeError, OSError, *_DECODE_ERRORS)


class Link[K: Hashable, H: msgspec.Struct, M]:
    """An open connection to a peer, with its outbox."""

    def __init__(
        self,
        stream: FrameStream,
        links: PeerLinks[K, H, M],
        key: K,
        hello: H,
        version: int,
        proofs: LinkProofs,
        *,
        is_outgoing: bool,
    ) -> None:
        self.key = key
        self.hello = hello
        self.version = version  # The negotiated protocol version.
        self.proofs = proofs
        self.is_outgoing = is_outgoing
        self.directory: Report | None = None  # From the handshake. None without a lifecycle.
        self.access_comparison = AccessComparison()
        self.stream = stream
        self._links = links
        self._max_silent_intervals = MAX_SILENT_INTERVALS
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
        encoded = self._links.encode(message)
        # An empty outbox accepts even a message that is larger than OUTBOX_BYTES.
        is_full = self._queued_bytes + len(encoded) > OUTBOX_BYTES and self._messages
        if self._is_closing or is_full or len(encoded) > MAX_MESSAGE_BYTES:
            self._links.dropped += 1
            return False
        self._messages.append(encoded)
        self._queued_bytes += len(encoded)
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._links.request_flush(self)
        return True

    def send_now(self, messages: Sequence[M]) -> None:
        """Write messages immediately, after any that are queued. `send` describes the limits."""
        if self.stream.writable and not (self._messages or self._is_closing):
            # One call of the encoder is much faster than one for each message.
            frame = self._links.encode_all(messages)
            limit = MAX_MESSAGE_BYTES if len(messages) == 1 else FRAME_TARGET_BYTES
            if len(frame) <= limit:
                self._links.frames_sent += 1
                self._links.messages_sent += len(messages)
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
            self._links.frames_sent += 1
            self._links.messages_sent += len(batch)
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

    def expect_heartbeats(self, interval_s: float) -> None:
        """Tolerate longer silence if the initiator sends its heartbeats less frequently."""
        two_heartbeats = math.ceil(2 * interval_s / HEARTBEAT_INTERVAL_S)
        self._max_silent_intervals = max(self._max_silent_intervals, two_heartbeats)

    async def monitor(self) -> None:
        """Send heartbeats until the link closes, and abort it if the peer stays silent.

        This counts intervals instead of measuring time. If the local process is suspended or its
        event loop is blocked, that counts as one interval, so the peer is not blamed for it.
        """
        self._begin_interval()
        with self._links.ticker.subscribe(self._end_interval):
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
        if self._silent_intervals >= self._max_silent_intervals:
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
            report = self._links.report(recipient, self.proofs.create_if_changed())
            self.stream.send(msgspec.msgpack.encode(report))

    def close(self) -> None:
        """Close the link after all queued messages have been written."""
        self._is_closing = True
        self.flush()


class PeerLinks[K: Hashable, H: msgspec.Struct, M]:
    """All incoming and outgoing links of one node.

    There are three type parameters. `K` is the key that identifies a peer. `H` is the service's
    "hello" struct, with which a node describes itself in the handshake. `M` is the message type.

    All methods must be called on the node's event loop, and all callbacks run there.
    """

    def __init__(
        self,
        service: str,
        hello: H,
        *,
        path: str = "/peer/link",
        message_type: object,
        key_of: Callable[[H], K],
        admit: Callable[[H, bytes | None], str | None],
        on_batch: Callable[[Link[K, H, M], Sequence[M]], None],
        on_up: Callable[[Link[K, H, M]], None] = lambda _: None,
        on_down: Callable[[Link[K, H, M]], None] = lambda _: None,
        rejections: Iterable[StrEnum] = (),
        on_rejected: Callable[[K, LinkFailure], None] = lambda *_: None,
        on_connect_failed: Callable[[K, LinkFailure], None] = lambda *_: None,
        secret: ClusterSecret | None = None,
        client_ssl: ssl.SSLContext | Callable[[], ssl.SSLContext] | None = None,
        versions: tuple[int, int] = (1, 1),
        schedule_flush: Callable[[Callable[[], None]], object] | None = None,
        slow_motion: bool = False,
        diagnose: Callable[[str, Exception], Awaitable[None]] | None = None,
        name_of: Callable[[H], str] | None = None,
        cluster_clock: ClusterClock | None = None,
        access_digests: Callable[[], Mapping[str, bytes]] = dict,
        lifecycle: Lifecycle | None = None,
        authenticate: Callable[[bytes | None], str | None] = lambda _: None,
    ) -> None:
        """Create the links of a node. No connection is opened until `connect` is called.

        Args:
            service: Name of the service. Both sides must use the same name.
            hello: The hello struct that describes this node.
            path: The HTTP path of the upgrade request.
            message_type: The tagged union of all message types.
            key_of: Returns the key of a peer, given its hello.
            admit: Takes a peer's hello and TLS certificate, and returns a reason to reject the
                peer, or None to accept it.
            on_batch: Called with the messages of each incoming frame.
            on_up: Called when an incoming or outgoing link opens.
            on_down: Called when a link closes. This suggests that the peer has failed, but does not
                prove it.
            rejections: The results of `admit` that the service reacts to. See `classify`.
            on_rejected: Called as soon as either side has rejected an outgoing handshake.
            on_connect_failed: Called with the reason after each failed connection attempt.
            secret: The cluster secret.
            client_ssl: The TLS context for outgoing links, or a function that returns it for each
                attempt.
            versions: The oldest and newest supported protocol versions.
            schedule_flush: Receives `flush` when there is data to write, and must call it soon. The
                default is `loop.call_soon`.
            slow_motion: Whether to delay incoming messages for classroom mode.
            diagnose: Awaited with the URL and the error after a failed attempt. If it is given, the
                caller reports the state of the links, and this class logs only at debug level.
            name_of: Returns a peer's name for warnings, given its hello. The default is its key.
            cluster_clock: The clock to keep in agreement with the peers.
            access_digests: Returns the digest of each kind of access file that peers must share.
            lifecycle: Sends and receives the reports about data directories.
            authenticate: Takes a peer's TLS certificate, and returns a reason to reject the peer
                before any report is exchanged, or None.
        """
        self.outgoing: dict[K, Link[K, H, M]] = {}  # Only links that are open.
        self.incoming: dict[K, Link[K, H, M]] = {}
        self.missing: dict[K, LinkFailure] = {}  # The peers without an outgoing link.
        self.frames_sent = self.messages_sent = self.dropped = 0
        self.clocks = ClockComparison(cluster_clock)
        self.ticker = Ticker(HEARTBEAT_INTERVAL_S)
        self._name_of = name_of or (lambda hello: str(key_of(hello)))
        self._access_digests = access_digests
        self._service = service
        self._hello = hello
        self._path = path
        self._key_of = key_of
        self._admit = admit
        self._on_batch = on_batch
        self._on_up = on_up
        self._on_down = on_down
        self._rejections = rejections
        self._on_rejected = on_rejected
        self._on_connect_failed = on_connect_failed
        self._secret = secret or ClusterSecret(b"")
        self._client_ssl = client_ssl
        self._diagnose = diagnose
        self._versions = versions
        self._loop = asyncio.get_running_loop()
        self._schedule_flush = schedule_flush or self._loop.call_soon
        self._encoder = msgspec.msgpack.Encoder()
        self._decoder: msgspec.msgpack.Decoder[list[M]] = msgspec.msgpack.Decoder(
            list[message_type]  # type: ignore[valid-type]  # The union is only known at run time.
        )
        self._last_encoded: tuple[M | None, bytes] = (None, b"")
        # The URL that is connected or being tried for each peer.
        self.current_urls: dict[K, str] = {}
        self._urls: dict[K, tuple[str, ...]] = {}
        self._dial_tasks: dict[K, asyncio.Task[None]] = {}
        self._redial_events: dict[K, asyncio.Event] = {}
        # The nonces that this node has sent on its incoming connections. If an outgoing connection
        # receives one of them, the node has connected to itself.
        self._acceptor_nonces: set[str] = set()
        # Links to flush at the end of this loop iteration.
        self._pending_flush: list[Link[K, H, M]] = []
        self._rate_limiter = RateLimitedLogger()
        self._slow_motion = SlowMotion() if slow_motion else None
        self.restart = PlannedRestart(self._loop.time)
        self._is_stop_announced = False
        self._is_stopped = False
        self._lifecycle = lifecycle
        self._authenticate = authenticate
        if lifecycle is not None:
            lifecycle.subscribe(service, self._send_reports)
        self._secret_task: asyncio.Task[None] | None = None
        if self._secret.file is not None:
            self._secret.file.poll(settle=False)
            follow = partial(self._follow_secret_file, self._secret.file)
            self._secret_task = start_restarting("cluster secret", follow)

    def peer_warnings(self) -> list[str]:
        """Describe each peer whose clock, credentials or cluster differ.

        The result also names each certificate of the links that has expired or expires soon.
        """
        proofs = [
            (url, self.outgoing[key].proofs if key in self.outgoing else None)
            for key, url in self.current_urls.items()
        ]
        access_warnings = {
            warning
            for link in (*self.outgoing.values(), *self.incoming.values())
            for warning in link.access_comparison.warnings(self._name_of(link.hello))
        }
        return [
            *self.clocks.warnings(self._loop.time()),
            *sorted(access_warnings),
            *replacement_warnings(self._secret, proofs),
            *(self._lifecycle.warnings() if self._lifecycle else ()),
            *(
                self._client_ssl.warnings()
                if isinstance(self._client_ssl, ReloadableContext)
                else ()
            ),
        ]

    def report(self, recipient: str, proofs: tuple[str, str] | None) -> PeerReport:
        """Return the state that peers compare with their own."""
        reading = self.clocks.reading()
        directory = self._lifecycle.report(recipient) if self._lifecycle else None
        return PeerReport(
            reading.wall_ms,
            reading.cluster,
            self._access_digests(),
            directory,
            proofs,
            self._is_stop_announced,
        )

    def announce_stop(self) -> None:
        """Notify the peers that a requested shutdown begins. Do not call this after a fault."""
        self._is_stop_announced = True
        self._send_reports()

    def is_restart_in_progress(self) -> bool:
        """Return whether a node is restarting or catching up, and no other peer is missing."""
        if self.restart.expects_absence():
            return all(map(self.restart.expects_absence, self.missing))
        is_connected = bool(self.outgoing or self.incoming) and not self.missing
        return is_connected and self.restart.is_in_grace

    def _send_reports(self) -> None:
        for link in (self.incoming | self.outgoing).values():
            link.send_report()

    # --- Sending ---

    def send(self, key: K, message: M) -> bool:
        """Queue a message for a peer. Return False and count a drop if its link is down or full.

        Messages are not stored for a disconnected peer, because they would be stale on arrival. The
        service's core retransmits what is still needed.
        """
        link = self.outgoing.get(key)
        if link is None:
            self.dropped += 1
            return False
        return link.send(message)

    def send_now(self, key: K, messages: Sequence[M]) -> None:
        """Write messages to a peer immediately, and count those that are dropped as in `send`."""
        link = self.outgoing.get(key)
        if link is None:
            self.dropped += len(messages)
        else:
            link.send_now(messages)

    def flush(self) -> None:
        """Write all queued messages now, without waiting for the end of the loop iteration."""
        pending, self._pending_flush = self._pending_flush, []
        for link in pending:
            link.flush()

    def request_flush(self, link: Link[K, H, M]) -> None:
        """Schedule a flush of `link` for the end of this loop iteration."""
        if not self._pending_flush:
            self._schedule_flush(self.flush)
        self._pending_flush.append(link)

    def encode(self, message: M) -> bytes:
        """Encode a message. The last result is cached, so that a broadcast is encoded only once."""
        if self._last_encoded[0] is not message:
            self._last_encoded = message, self._encoder.encode(message)
        return self._last_encoded[1]

    def encode_all(self, messages: Sequence[M]) -> bytes:
        """Encode messages as the payload of one frame."""
        return self._encoder.encode(messages)

    # --- Outgoing links ---

    def connect(self, urls: Mapping[K, str | Sequence[str]]) -> None:
        """Maintain outgoing links to exactly these peers, and close all other outgoing links.

        Each value is an `http://host:port` or `https://host:port` URL, or a list of candidate URLs
        that are tried in rotation. An open link to any of the candidates stays open. The key None
        accepts whichever node is at the URL, provided that `admit` accepts it.
        """
        requested_urls = {
            key: (value,) if isinstance(value, str) else tuple(value) for key, value in urls.items()
        }
        obsolete_keys = [
            key for key, url in self.current_urls.items() if url not in requested_urls.get(key, ())
        ]
        for key in obsolete_keys:
            self._dial_tasks.pop(key).cancel()
            del self._redial_events[key], self.current_urls[key]
            self.missing.pop(key, None)
            if key in self.outgoing:
                self.outgoing[key].close()
        self._urls = requested_urls
        for key, candidates in requested_urls.items():
            if key not in self.current_urls:
                self.current_urls[key] = candidates[0]
                self._redial_events[key] = asyncio.Event()
                self.missing[key] = LinkFailure(Cause.NOT_DIALED, "not connected yet")
                self._dial_tasks[key] = start_restarting(
                    f"link to {candidates[0]}",
                    partial(self._dial, key),
                    partial(self._on_dial_error, key),
                )

    def redial(self) -> None:
        """Skip the backoff of the missing links, because `admit` may accept their peers now."""
        for event in self._redial_events.values():
            event.set()

    async def _dial(self, key: K) -> None:
        """Keep a link to one peer open, reconnecting with backoff until canceled."""
        # The empty reason counts as already logged, so errors without a message are not logged.
        logged_reasons = {""}
        first_seen_s: dict[Enum, float] = {}  # For each cause, since the link was last open.
        backoff_s = RECONNECT_BACKOFF_S[0]
        redial_event = self._redial_events[key]
        while True:
            redial_event.clear()
            url = self.current_urls[key]
            try:
                await self.run_outgoing_link(key, url)
                logged_reasons, first_seen_s, backoff_s = {""}, {}, RECONNECT_BACKOFF_S[0]
            except LINK_ERRORS as exc:
                failure = classify(exc, self._rejections)
                if isinstance(exc, HandshakeError):
                    self._on_rejected(key, failure)
                if self._diagnose is not None:
                    await self._diagnose(url, exc)
            else:
                failure = LinkFailure(Cause.LOST, "connection lost")
                self._log(logging.INFO, "peer_down", url, f"link to {url} is down")
            self.missing[key], now_s = failure, self._loop.time()
            may_be_starting = failure.cause in (Cause.LOST, Cause.NOT_RUNNING, Cause.UNREACHABLE)
            is_recent = now_s - first_seen_s.setdefault(failure.cause, now_s) < STARTUP_GRACE_S
            is_expected = may_be_starting and (is_recent or self.restart.expects_absence(key))
            if failure.text not in logged_reasons and not is_expected:
                # Log each reason once, although attempts repeat five times per second.
                logged_reasons.add(failure.text)
                self._log(
                    logging.WARNING, "peer_unreachable", url, f"no link to {url}: {failure.text}"
                )
            await wait_for_event(redial_event, backoff_s * random.uniform(0.5, 1.0))  # noqa: S311 - jitter
            backoff_s = min(backoff_s * 2, RECONNECT_BACKOFF_S[1])
            if failure.cause is not Cause.LOST:  # A link that had been open keeps its URL.
                self._on_connect_failed(key, failure)
                self._choose_next_url(key)

    def _choose_next_url(self, key: K) -> None:
        url, candidates = self.current_urls[key], self._urls[key]
        index = candidates.index(url) + 1 if url in candidates else 0
        self.current_urls[key] = candidates[index % len(candidates)]

    def _on_dial_error(self, key: K, error: Exception) -> bool:
        """Count an unexpected error as a failed attempt, and leave its logging to the caller."""
        failure = self.missing[key] = LinkFailure(Cause.MISCONFIGURED, repr(error))
        self._choose_next_url(key)
        self._on_connect_failed(key, failure)
        return False

    async def run_outgoing_link(self, key: K, url: str) -> None:
        """Open a link and serve it until it closes. Raise an exception if it cannot be opened."""
        parts = urlsplit(url)
        nonce = secrets.token_hex(16)
        tls = self._client_ssl() if callable(self._client_ssl) else self._client_ssl
        stream = await open_stream(parts, tls, MAX_FRAME_BYTES, CONNECT_TIMEOUT_S)
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                link = await self._initiate_handshake(stream, parts, nonce)
            if key is None:
                link.key = key  # Any node is accepted, and its link is registered under None.
            elif link.key != key:
                # Each attempt replaces this node's own link to the node that it has found.
                raise _reject_address(
                    parts, f"expected node {key!r} at this address, but found {link.key!r}"
                )
            self.outgoing[key] = link
            self.missing.pop(key, None)
            self._log(logging.INFO, "peer_up", url, f"link to {url} is up")
            await self._serve(link, self.outgoing)
        finally:
            stream.close()

    async def _initiate_handshake(
        self, stream: OutgoingStream, url: SplitResult, nonce: str
    ) -> Link[K, H, M]:
        # With TLS 1.3, the peer rejects a client certificate only after the TLS handshake has
        # completed, so the connection may already be closed.
        if stream.transport is None:
            raise ConnectionResetError("connection closed before the upgrade response")
        stream.transport.write(
            f"GET {self._path} HTTP/1.1\r\nHost: {url.netloc}\r\nConnection: Upgrade\r\n"
            f"Upgrade: {UPGRADE}\r\n{NONCE_HEADER}: {nonce}\r\n\r\n".encode()
        )
        status_line, *header_lines = (await stream.response_head).split("\r\n")
        headers = {
            name: value for name, _, value in (line.partition(": ") for line in header_lines)
        }
        if status_line.split(" ")[1:2] != ["101"]:
            error = UpgradeError(status_line, self._service, headers.get("Server", ""))
            is_starting = error.status == "503" and not error.is_other_service
            raise ConnectionError("the peer is not ready") if is_starting else error
        if headers.get(NONCE_HEADER) in self._acceptor_nonces:
            raise _reject_address(url, SELF_CONNECTION)
        proofs = LinkProofs(self._secret, nonce + headers.get(NONCE_HEADER, ""), is_outgoing=True)
        stream.send(self._encode_handshake(proofs))
        await asyncio.wait((stream.first_frame, stream.closed), return_when="FIRST_COMPLETED")
        if not stream.first_frame.done():
            raise ConnectionResetError("connection closed during the handshake")
        handshake = self._read_handshake(stream, proofs)
        return self._open_link(stream, handshake, proofs, is_outgoing=True)

    # --- Incoming links ---

    async def accept(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle a peer's upgrade request, and serve the link until it closes."""
        transport, http_protocol = request.transport, request.protocol
        if self._is_stopped:
            raise ApiError(503, "Not ready", reason="stopping")
        if request.headers.get("Upgrade") != UPGRADE:
            self._log_rejection(request.remote, "the peer uses the protocol of a different release")
            raise ApiError(426, f"Upgrade: {UPGRADE} required", headers={"Upgrade": UPGRADE})
        if transport is None:
            raise ConnectionResetError("the peer has disconnected")
        # aiohttp's protocol must also be notified when the connection closes.
        stream = FrameStream(MAX_HANDSHAKE_BYTES, echo=True, on_lost=http_protocol.connection_lost)
        nonce = secrets.token_hex(16)
        nonces = request.headers.get(NONCE_HEADER, "") + nonce
        transport.write(
            f"HTTP/1.1 101 Switching Protocols\r\nUpgrade: {UPGRADE}\r\nConnection: Upgrade\r\n"
            f"{NONCE_HEADER}: {nonce}\r\n\r\n".encode()
        )
        transport.set_protocol(stream)
        stream.connection_made(transport)
        self._acceptor_nonces.add(nonce)
        try:
            link = await self._accept_handshake(stream, nonces, request.remote)
            if link is not None:
                await self._serve(link, self.incoming)
        finally:
            self._acceptor_nonces.remove(nonce)
            stream.close()
        # aiohttp cancels this handler when the connection is lost, which would hide an exception.
        await asyncio.wait((stream.closed,), timeout=HANDSHAKE_TIMEOUT_S)
        return web.Response()

    async def _accept_handshake(
        self, stream: FrameStream, nonces: str, remote: str | None
    ) -> Link[K, H, M] | None:
        """Complete the handshake of an incoming link. Return the link, or None if that fails."""
        await asyncio.wait(
            (stream.first_frame, stream.closed),
            timeout=HANDSHAKE_TIMEOUT_S,
            return_when="FIRST_COMPLETED",
        )
        if not stream.first_frame.done():
            return None  # The peer disconnected or timed out.
        handshake, proofs = None, LinkProofs(self._secret, nonces, is_outgoing=False)
        try:
            handshake = self._read_handshake(stream, proofs)
            link = self._open_link(stream, handshake, proofs, is_outgoing=False)
        except (HandshakeError, NotOpenError, *_DECODE_ERRORS) as exc:
            rejection, is_inquiry = Rejection(str(exc)), isinstance(exc, NotOpenError)
            if handshake is not None and self._lifecycle is not None:
                proof, next_proof = proofs.create()
                report = self._lifecycle.report()
                rejection = Rejection(str(exc), proof, report, is_inquiry, next_proof)
            if not is_inquiry:
                self._log_rejection(remote, str(exc))
            stream.send(self._encoder.encode(rejection))
            return None
        stream.send(self._encode_handshake(proofs))
        previous_link = self.incoming.get(link.key)
        self.incoming[link.key] = link
        # The peer has reconnected, so its previous connection is obsolete.
        if previous_link is not None:
            previous_link.stream.close()
        # The peer is up, so skip the backoff of the outgoing link.
        if link.key in self._redial_events:
            self._redial_events[link.key].set()
        return link

    # --- Both directions ---

    async def _serve(self, link: Link[K, H, M], registry: dict[K, Link[K, H, M]]) -> None:
        """Deliver a link's messages until it closes or its peer stays silent.

        At the end, the link is removed from `registry`, which is either `outgoing` or `incoming`.
        """
        stream = link.stream

        def on_frame(payload: bytes) -> None:
            try:
                if payload[0] >> 4 == 0x8:  # The "fixmap" format.
                    self._on_report(link, msgspec.msgpack.decode(payload, type=PeerReport))
                    return
                messages = self._decoder.decode(payload)
            except _DECODE_ERRORS as exc:
                log.error("malformed frame from %r, link closed: %s", link.key, exc)
                stream.abort()
                return
            if self._slow_motion is None:
                self._on_batch(link, messages)
            else:
                self._slow_motion.delay(lambda: self._on_batch(link, messages))

        stream.max_bytes = MAX_FRAME_BYTES
        stream.on_writable = link.on_writable
        # A peer has not returned until this node can reach it too. Its new address may resolve
        # only some time after its own link has arrived.
        if link.key not in self.missing:
            self.restart.on_connected(self._name_of(link.hello))
        if self._lifecycle is not None and link.directory is not None:
            self._lifecycle.on_link_up(link.directory)
        try:
            self._on_up(link)
            stream.listen(on_frame)
            await link.monitor()
        finally:
            # Unregister before the callback, so that further sends are dropped.
            if registry.get(link.key) is link:
                del registry[link.key]
            if self._lifecycle is not None and link.directory is not None:
                self._lifecycle.on_link_down(link.directory.member)
            self._on_down(link)

    def _on_report(self, link: Link[K, H, M], report: PeerReport) -> None:
        if report.is_stopping:
            self.restart.on_stopping(self._name_of(link.hello), link.key)
        link.proofs.received = report.proofs or link.proofs.received
        self._on_clock_reading(link, report)
        link.access_comparison.observe(
            self._access_digests(), report.access_digests, self._loop.time()
        )
        if self._observe(report.directory) is not None:
            link.stream.abort()  # The next handshake logs the reason.

    def _observe(self, report: Report | None) -> str | None:
        return self._lifecycle.observe(report) if self._lifecycle and report else None

    def _on_clock_reading(self, link: Link[K, H, M], reading: ClockReading) -> None:
        self.clocks.observe(link.key, self._name_of(link.hello), reading, self._loop.time())

    def _encode_handshake(self, proofs: LinkProofs) -> bytes:
        proof, next_proof = proofs.create()
        hello = msgspec.Raw(self._encoder.encode(self._hello))
        heartbeat_ms = round(HEARTBEAT_INTERVAL_S * 1000)
        return self._encoder.encode(
            Handshake(
                self._service,
                *self._versions,
                proof,
                hello,
                heartbeat_ms,
                self.clocks.reading(),
                self._lifecycle.report() if self._lifecycle else None,
                is_inquiry=isinstance(self._hello, Inquiry),
                next_proof=next_proof,
            )
        )

    def _read_handshake(self, stream: FrameStream, proofs: LinkProofs) -> Handshake:
        """Return the peer's first frame if it is an authentic handshake, or raise an error."""
        if (reason := self._authenticate(_peer_certificate(stream))) is not None:
            raise HandshakeError(reason)
        handshake: Handshake | Rejection = msgspec.msgpack.decode(
            stream.first_frame.result(), type=Handshake | Rejection
        )
        proofs.received = handshake.proof, handshake.next_proof
        if isinstance(handshake, Rejection):
            if proofs.are_valid:
                self._observe(handshake.directory)
            is_inquiry = handshake.is_inquiry and proofs.are_valid
            raise (NotOpenError if is_inquiry else RejectedError)(handshake.reason)
        if handshake.service != self._service:
            raise HandshakeError(
                f"service mismatch: a {handshake.service} node cannot connect to a "
                f"{self._service} node"
            )
        if not proofs.are_valid:
            raise HandshakeError("the cluster secrets differ")
        return handshake

    def _open_link(
        self, stream: FrameStream, handshake: Handshake, proofs: LinkProofs, *, is_outgoing: bool
    ) -> Link[K, H, M]:
        """Return the link to an authenticated peer, or raise `HandshakeError` or `NotOpenError`."""
        if (conflict := self._observe(handshake.directory)) is not None:
            raise HandshakeError(conflict)
        if handshake.is_inquiry or isinstance(self._hello, Inquiry):
            raise NotOpenError("the node has not opened its data directory")
        version = min(self._versions[1], handshake.newest)
        if version < max(self._versions[0], handshake.oldest):
            raise HandshakeError(
                f"protocol {handshake.oldest} to {handshake.newest} on one side, "
                f"{self._versions[0]} to {self._versions[1]} on the other: upgrade the older node"
            )
        hello = msgspec.msgpack.decode(handshake.hello, type=type(self._hello))
        reason = self._admit(hello, _peer_certificate(stream))
        if reason is not None:
            raise HandshakeError(reason, hello)
        link = Link(
            stream, self, self._key_of(hello), hello, version, proofs, is_outgoing=is_outgoing
        )
        link.directory = handshake.directory
        if not is_outgoing:
            link.expect_heartbeats(handshake.heartbeat_ms / 1000)
        # The clocks must agree before the first message.
        self._on_clock_reading(link, handshake.clock)
        return link

    async def _follow_secret_file(self, file: Reloadable[tuple[bytes, ...]]) -> None:
        """Prove new secrets to the peers, and close the links that rely on a removed one."""
        values = None  # After a restart of this task, all links are checked again.
        while True:
            await asyncio.sleep(next_poll_s(POLL_INTERVAL_S))
            file.poll()
            if file.value != values:
                values = file.value
                for link in (*self.outgoing.values(), *self.incoming.values()):
                    if link.proofs.are_valid:
                        link.send_report()
                    else:
                        link.stream.abort()  # The next handshake logs the reason.

    def _log_rejection(self, remote: str | None, reason: str) -> None:
        text = self._rate_limiter.filter(
            f"rejected a link from {remote}: {reason}", self._loop.time()
        )
        if text is not None:
            self._log(logging.WARNING, "peer_rejected", remote or "", text)

    def _log(self, level: int, event: str, peer: str, text: str) -> None:
        fields = {"event": event, "peer": peer}
        log.log(level if self._diagnose is None else logging.DEBUG, "%s", text, extra=fields)

    async def stop(self) -> None:
        """Flush the open links and close them."""
        self._is_stopped = True
        if self._secret_task is not None:
            self._secret_task.cancel()
        if self._slow_motion is not None:
            self._slow_motion.stop()
        self.connect({})
        links = [*self.outgoing.values(), *self.incoming.values()]
        for link in links:
            link.close()
        if links:
            await asyncio.wait([link.stream.closed for link in links], timeout=0.2)
        for link in links:
            link.stream.abort()


def _reject_address(url: SplitResult, problem: str) -> HandshakeError:
    """Forget the addresses of a host that leads to the wrong node, and return the error."""
    host = url.hostname or ""
    resolver.forget(host)
    stale_name = f"{host} may still resolve to an old IP address. If this persists, "
    return HandshakeError(f"{problem}: {'' if is_ip_address(host) else stale_name}check --peers")


def _peer_certificate(stream: FrameStream) -> bytes | None:
    tls = stream.transport and stream.transport.get_extra_info("ssl_object")
    return tls.getpeercert(binary_form=True) if tls else None


def _encode_array_header(count: int) -> bytes:
    """Return the MessagePack header of an array with `count` elements."""
    # 0x90 marks the "fixarray" format, and 0xDC marks "array 16".
    return bytes((0x90 | count,)) if count < 16 else b"\xdc" + count.to_bytes(2, "big")
