"""The replication link between the two nodes, over mutual TLS.

The primary dials, and both nodes send messages. This module adds three things to nodekit's peer
connections:

* Only peers with a pinned certificate are accepted.
* A link never drops a message. If it cannot queue one, it closes, and the state machine starts over
  on the next link.
* The primary learns why a connection fails, and the replica records why it rejects one (see
  `transport/link_monitor.py`). The reasons are written to the audit log, so do not reword them.

Records travel as plaintext inside TLS. Each node has to encrypt them again, but the nodes share no
data key that could be stolen.
"""

import asyncio
import ipaddress
import logging
import os
import secrets
import socket
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, StrEnum
from functools import partial

import aiohttp
import msgspec
from aiohttp import web
from msgspec.structs import replace

from secure_store.core.audit import Checkpoint
from secure_store.core.replication.messages import DISK_FULL, DISK_SLOW, Hello, Message, Welcome
from secure_store.transport.link_monitor import LinkMonitor
from secure_store.transport.tls import Tls
from secure_store.vendor.nodekit.config.addresses import Address, parse_address
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from secure_store.vendor.nodekit.peers import connections
from secure_store.vendor.nodekit.peers.cluster_clock import ClusterClock
from secure_store.vendor.nodekit.peers.handshake import (
    SELF_CONNECTION,
    UPGRADE,
    HandshakeError,
    UpgradeError,
    classify,
)
from secure_store.vendor.nodekit.peers.link import Link
from secure_store.vendor.nodekit.peers.resolver import new_session

log = logging.getLogger(__name__)

PEER_NAME = "the peer"  # In warnings.
PEER_SERVICE = "secure-store"
PEER_PATH = "/peer/stream"
PROTOCOL_VERSION = 5
CONNECTION_BROKEN = "the connection breaks"  # The peer closed it without giving a reason.
MAX_REJECTED_HOSTS = 64  # How many hosts' certificate errors are remembered.
CLOSE_TIMEOUT_S = 0.5  # Time to flush a closing link.
PROBE_INTERVAL_S = 0.5


class LinkRejection(StrEnum):
    """The rejections that a dialing node reacts to. The values are part of the peer protocol."""

    NOT_PINNED = "it is not one of the pinned ones (--peer_cert)"  # "It" is the certificate.
    SELF_CONNECTION = SELF_CONNECTION
    FULL = DISK_FULL
    SLOW = DISK_SLOW


class AuditCheckpoint(msgspec.Struct, frozen=True, tag="audit_head"):
    """A signed checkpoint of the sender's audit log. The receiver pins the first `public_key`."""

    head: Checkpoint
    public_key: str


class _Closing(msgspec.Struct, frozen=True, tag="closing"):
    """The last message on a link, with the reason for closing it."""

    reason: str = msgspec.field(name="why")


class _Incarnation(msgspec.Struct):
    """A random name for one run of a node.

    It lets a node detect that it has dialed itself, and keeps a third node from displacing the
    peer's link.
    """

    name: str
    sync_delay_ms: int  # See `DiskCondition.sync_delay_ms`.


class _ErrorBody(msgspec.Struct):
    """The error response that a node sends to a client that is not its peer."""

    error: str = ""
    detail: str = ""
    reason: LinkRejection | None = None  # From /readyz. Any other reason fails to decode.


WireMessage = Message | AuditCheckpoint
type _Link = Link[str | None, _Incarnation, WireMessage | _Closing]


@dataclass(slots=True)
class _LinkInfo:
    """Bookkeeping for an open link."""

    number: int  # Identifies the link to the state machine. Never reused.
    peer: str  # The URL that was dialed, or the host that connected.
    close_reason: str = ""  # Set once the link is closing.


class ReplicationLinks:
    """The links to the peer. Use it only on the event loop.

    While `is_full()` returns True, this node rejects its primary and reports a full disk. While
    `is_slow()` does, it keeps an open link but rejects new ones. So does a reason from
    `suspension()`.

    With `on_other_tokens`, a peer whose static tokens differ is reported to that function, and none
    of its messages are delivered.
    """

    def __init__(
        self,
        tls: Tls,
        monitor: LinkMonitor,
        *,
        on_up: Callable[[int, bool], None],
        on_down: Callable[[int], None],
        on_frame: Callable[[int, Sequence[WireMessage]], None],
        is_full: Callable[[], bool] = lambda: False,
        is_slow: Callable[[], bool] = lambda: False,
        clock: ClusterClock | None = None,
        access_digests: Callable[[], dict[str, bytes]] = dict,
        on_other_tokens: Callable[[], None] | None = None,
        lifecycle: Lifecycle | None = None,
        suspension: Callable[[], str] = str,
    ) -> None:
        self._suspension = suspension
        self._on_other_tokens = on_other_tokens
        self._is_slow = is_slow
        self._is_full = is_full
        self._tls = tls
        self._monitor = monitor
        self._incarnation = _Incarnation(secrets.token_hex(8), sync_delay_ms=0)
        self._on_up = on_up
        self._on_down = on_down
        self._on_frame = on_frame
        self._links = connections.PeerLinks[str | None, _Incarnation, WireMessage | _Closing](
            PEER_SERVICE,
            self._incarnation,
            path=PEER_PATH,
            message_type=WireMessage | _Closing,
            key_of=lambda incarnation: incarnation.name,
            admit=self._admit,
            client_ssl=lambda: tls.current.client,
            versions=(PROTOCOL_VERSION, PROTOCOL_VERSION),
            on_up=self._on_link_up,
            on_down=self._on_link_down,
            on_batch=self._on_batch,
            diagnose=self._diagnose,
            name_of=lambda _: PEER_NAME,
            cluster_clock=clock,
            access_digests=access_digests,
            lifecycle=lifecycle,
            authenticate=partial(check_pin, tls),
        )
        self.flush = self._links.flush
        self.announce_stop = self._links.announce_stop
        self.expects_absence = self._links.restart.expects_absence
        self.is_restart_in_progress = self._links.is_restart_in_progress
        self.peer_warnings = self._links.peer_warnings
        self._open: dict[_Link, _LinkInfo] = {}
        self._usable: dict[int, _Link] = {}  # Open links that are not closing, by number.
        self._certificate_errors: dict[str, str] = {}  # By host.
        self._target: str | None = None
        self._is_stopped = False
        self.peer_sync_delay_ms = 0  # What the peer has announced in the latest handshake.
        # Whether this node should time a sync, because a slow replica has rejected it. The disk
        # monitor clears the flag.
        self.needs_sync_delay = False
        self.opened_count = 0  # Also the number of the newest link.

    # Interface for the engine

    def dial(self, url: str | None) -> None:
        """Keep a link to `url` open, or stop dialing if `url` is None."""
        if url != self._target and not self._is_stopped:
            self._target = url
            self._links.connect({None: url} if url else {})

    def announce_sync_delay(self, delay_ms: int) -> None:
        """Set the duration of this node's slow syncs, or 0, for the next handshakes."""
        self._incarnation.sync_delay_ms = delay_ms

    def send(self, number: int, message: WireMessage) -> None:
        """Queue a message until `flush` or the end of the loop iteration. Ignore a closed link."""
        link = self._usable.get(number)
        if link is not None and not link.send(message):
            # The send queue is full. The reason keeps its released wording.
            self.close(number, "the link does not keep up")

    async def drained(self, number: int) -> bool:
        """Wait until the link can take more data. Return False if it has closed."""
        link = self._usable.get(number)
        return link is not None and await link.drained()

    def close(self, number: int, reason: str) -> None:
        """Send the reason to the peer, and close the link after flushing it."""
        self._monitor.reason = reason
        link = self._usable.pop(number, None)
        if link is not None:
            self._open[link].close_reason = reason
            link.send(_Closing(reason))
            link.close()
            asyncio.get_running_loop().call_later(CLOSE_TIMEOUT_S, link.stream.abort)

    async def stop(self) -> None:
        """Flush queued messages for up to 0.2 s, then close all links."""
        self._is_stopped = True
        self._usable.clear()
        await self._links.stop()

    # Link lifecycle

    async def accept(
        self, request: web.BaseRequest, on_ended: Callable[[], object] = lambda: None
    ) -> web.StreamResponse:
        """Handle an incoming peer connection, which must present a pinned client certificate.

        `on_ended` is called when an upgraded connection ends, for whatever reason.
        """
        ssl_object = request.get_extra_info("ssl_object")
        certificate = ssl_object.getpeercert(True) if ssl_object is not None else None
        host = request.remote or ""
        if not self._tls.is_peer(certificate):
            if certificate is not None:
                self._record_certificate_error(host, LinkRejection.NOT_PINNED, is_node=True)
            error = ApiError(403, "Peer certificate required")
            if host in self._certificate_errors:
                error.details["detail"] = self._certificate_errors[host]
            raise error
        self._certificate_errors.pop(host, None)
        is_upgraded = not self._is_stopped and request.headers.get("Upgrade") == UPGRADE
        try:
            return await self._links.accept(request)
        finally:
            if is_upgraded:
                on_ended()

    def _admit(self, incarnation: _Incarnation, _: bytes | None) -> str | None:
        """Return the reason for rejecting a peer, or None to accept it."""
        self.peer_sync_delay_ms = incarnation.sync_delay_ms
        if self._is_full() or self._is_slow():
            reason = DISK_FULL if self._is_full() else DISK_SLOW
            self._monitor.reason = reason
            return reason
        return self._suspension() or None

    def _on_link_up(self, link: _Link) -> None:
        peer = link.stream.transport and link.stream.transport.get_extra_info("peername")
        peer_location = self._target if link.is_outgoing else peer and peer[0]
        self.opened_count += 1
        self._open[link] = _LinkInfo(self.opened_count, peer_location or "")
        self._usable[self.opened_count] = link
        self._on_up(self.opened_count, link.is_outgoing)

    def _on_batch(self, link: _Link, messages: Sequence[WireMessage | _Closing]) -> None:
        info = self._open.get(link)
        if info is None or info.close_reason:
            return
        if not link.is_outgoing and self._is_full():
            self.close(info.number, DISK_FULL)
            return
        # A peer reports its digests as soon as the link is up, before it can send any data.
        if self._on_other_tokens is not None and link.access_comparison.differs("tokens"):
            self.close(info.number, "it has no --tokens_file")
            self._on_other_tokens()
            return
        received: list[WireMessage] = []
        for message in messages:
            if isinstance(message, _Closing):
                info.close_reason = f"the other node has closed the link: {message.reason}"
            elif isinstance(message, (Hello, Welcome)):
                received.append(replace(message, url=resolve_peer_url(message.url, info.peer)))
            else:
                received.append(message)
        self._on_frame(info.number, received)

    def _on_link_down(self, link: _Link) -> None:
        info = self._open.pop(link)
        self._usable.pop(info.number, None)
        self._monitor.reason = info.close_reason or f"the link with {info.peer} has ended"
        self._on_down(info.number)

    # Diagnosing connection failures

    async def _diagnose(self, url: str, error: Exception) -> None:
        """Find out why a connection attempt failed, and report it.

        A node that rejects our certificate drops the connection without an explanation. We then
        reconnect without a certificate, as an ordinary client, to receive its error response.
        """
        cause: Enum | None = classify(error, LinkRejection).cause
        reason = describe_connection_error(error)
        if not reason:
            body = await self._probe(url + PEER_PATH)
            reason = f"{body.error}: {body.detail}" if body.detail else CONNECTION_BROKEN
        is_distrusted = isinstance(error, ssl.SSLCertVerificationError)
        verb = "trust" if is_distrusted or cause is LinkRejection.NOT_PINNED else "reach"
        self._monitor.reason = f"cannot {verb} {url}: {reason}"
        # Poll /readyz, because each link attempt costs an audit entry.
        while cause in (LinkRejection.FULL, LinkRejection.SLOW):
            self.needs_sync_delay = cause is LinkRejection.SLOW
            await asyncio.sleep(PROBE_INTERVAL_S)
            if cause is LinkRejection.SLOW and self._incarnation.sync_delay_ms:
                return  # The replica compares the two disks only in a handshake.
            cause = (await self._probe(url + "/readyz")).reason

    async def _probe(self, url: str) -> _ErrorBody:
        try:
            async with (
                asyncio.timeout(connections.CONNECT_TIMEOUT_S),
                new_session() as session,
                session.get(
                    url, ssl=self._tls.current.anonymous, allow_redirects=False
                ) as response,
            ):
                return msgspec.json.decode(await response.read(), type=_ErrorBody)
        except (aiohttp.ClientError, OSError, ValueError, msgspec.MsgspecError) as e:
            log.debug("cannot get a reason from %s: %r", url, e)
            return _ErrorBody()

    def on_handshake_failed(self, host: str, error: Exception, is_node: bool) -> None:
        """Record a failed incoming TLS handshake if this node has rejected the certificate.

        Other failures are ignored. A node that rejects this node's certificate simply closes the
        connection, and so does an attempt that timed out during a partition. Clients can present
        certificates too, so only a node's failure counts as the reason for a disconnection.
        """
        if isinstance(error, ssl.SSLCertVerificationError):
            self._record_certificate_error(host, error.verify_message, is_node=is_node)

    def _record_certificate_error(self, host: str, reason: str, *, is_node: bool) -> None:
        """Remember why a host's certificate was rejected, to report it in a later 403 response."""
        if is_node:
            self._monitor.reason = f"the certificate of the node from {host} is refused: {reason}"
        if len(self._certificate_errors) >= MAX_REJECTED_HOSTS:
            self._certificate_errors.clear()
        self._certificate_errors[host] = reason


def check_pin(tls: Tls, certificate: bytes | None) -> str | None:
    """Return the reason for rejecting a certificate, or None if it is pinned."""
    if tls.is_peer(certificate):
        return None
    return CONNECTION_BROKEN if certificate is None else LinkRejection.NOT_PINNED


def resolve_peer_url(url: str, peer: str) -> str:
    """Return the URL at which this node can reach a peer that advertises `url`.

    A node that listens on a wildcard address, or on loopback behind a port forwarder, does not know
    its external address. In that case, use `peer`: the URL that was dialed, or the host that
    connected, with the advertised port.
    """
    try:
        advertised = parse_address(url)
        if peer.startswith("https://"):
            observed = parse_address(peer)
        else:
            observed = Address(_unmap_ipv4(peer), advertised.port)
    except ValueError:
        return url
    is_local_address = advertised.is_wildcard or (
        advertised.is_loopback and not observed.is_loopback
    )
    return f"https://{observed}" if is_local_address else url


def _unmap_ipv4(host: str) -> str:
    """Convert an IPv4-mapped IPv6 address from a dual-stack socket to plain IPv4."""
    mapped = getattr(ipaddress.ip_address(host), "ipv4_mapped", None)
    return str(mapped or host)


def describe_connection_error(e: Exception) -> str:
    """Describe a connection error, or return "" if only the peer knows the cause.

    The result follows "cannot reach <URL>:" in the audit log, so it keeps its released wording.
    """
    match e:
        case UpgradeError(status="403"):
            return ""
        case UpgradeError():
            return f"no node of this store answers there (HTTP {e.status})"
        case HandshakeError() if classify(e, LinkRejection).cause is LinkRejection.SELF_CONNECTION:
            return "that is this node itself (--replica, or --advertise_url on the other one)"
        case ssl.SSLCertVerificationError():
            return f"its certificate is refused here: {e.verify_message} (--peer_cert)"
        case ssl.SSLError():
            return "" if "_ALERT_" in str(getattr(e, "reason", "")) else f"no TLS: {e}"
        case ConnectionResetError() | ConnectionAbortedError() | BrokenPipeError():
            return ""
        case ConnectionRefusedError():  # On Windows, os.strerror() has no text for this code.
            return "Connection refused"
        case TimeoutError():
            return "it does not answer"
        case OSError(errno=int(code)) if not isinstance(e, socket.gaierror):
            return os.strerror(code)
        case _:
            return str(getattr(e, "strerror", None) or e)
