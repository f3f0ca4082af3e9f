"""The stream between the two nodes: a link of nodekit's over mutually authenticated TLS.

The primary dials, both talk. What is added here: only a pinned certificate is let in; nothing is
lost within a link (one that cannot take a message ends, whatever was under way on it is void, and
the machine starts over on the next); and both nodes learn what keeps them apart (node/link_monitor.py).
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import os
import secrets
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import aiohttp
import msgspec
from aiohttp import web
from msgspec.structs import replace

from secure_store.core.audit import Checkpoint
from secure_store.core.messages import DISK_FULL, Hello, Message, Welcome
from secure_store.node.link_monitor import Apart
from secure_store.transport.tls import Tls
from secure_store.vendor.nodekit.config.addresses import Address, parse_address
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.peers import connections

log = logging.getLogger(__name__)

PEER_PATH = "/peer/stream"
NOT_PINNED = "it is not one of the pinned ones (--peer_cert)"
ITSELF = "This is the node itself"
BREAKS = "the connection breaks"
MAX_REFUSED = 64  # hosts whose certificate was refused lately
CLOSE_S = 0.5  # for what is queued on a link that is closed
PROBE_S = 0.5
# How TLS says that a certificate is not taken (RFC 8446, section 6.2), in OpenSSL's words.
_DISTRUST = ("UNKNOWN_CA", "CERTIFICATE", "DECRYPT_ERROR")


class AuditCheckpoint(msgspec.Struct, frozen=True, tag="audit_head"):
    """The end of the sender's audit chain, for safe keeping; `public_key` is pinned at first
    sight."""

    head: Checkpoint
    public_key: str


class _Closing(msgspec.Struct, frozen=True, tag="closing"):
    """The last message of a link."""

    why: str


class _Life(msgspec.Struct, frozen=True):
    """Names one run of a node: who dials itself is told, and a third node displaces nobody."""

    name: str


class _Refusal(msgspec.Struct):
    """What a node says to who is none of its peers."""

    error: str = ""
    detail: str = ""
    reason: str = ""  # why it is not ready


Wire = Message | AuditCheckpoint
_Link = connections.Link[str | None, _Life, Wire | _Closing]


@dataclass(slots=True)
class _Open:
    """What is known of a link that is up."""

    number: int  # names it for the machine; never reused
    other: str  # where the other node is: the URL that was dialed, or the host that it came from
    why: str = ""  # it is closed because of this


class Links:
    """All connections to the other node. Everything is called on the node's event loop."""

    def __init__(
        self,
        tls: Tls,
        apart: Apart,
        *,
        on_up: Callable[[int, bool], None],
        on_down: Callable[[int], None],
        on_frame: Callable[[int, Sequence[Wire]], None],
        is_full: Callable[[], bool] = lambda: False,
    ) -> None:
        """While `is_full()`, this node is away for its primary, which is told why."""
        self._is_full = is_full
        self._tls = tls
        self._apart = apart
        self._life = _Life(secrets.token_hex(8))
        self._on_up = on_up
        self._on_down = on_down
        self._on_frame = on_frame
        self._links: connections.PeerLinks[str | None, _Life, Wire | _Closing] = (
            connections.PeerLinks(
                "secure-store",
                self._life,
                path=PEER_PATH,
                message_type=Wire | _Closing,
                key_of=lambda life: life.name,
                admit=self._admit,
                client_ssl=lambda: tls.client,
                on_up=self._up,
                on_down=self._down,
                on_batch=self._take,
                diagnose=self._diagnose,
            )
        )
        self.flush = self._links.flush
        self._open: dict[_Link, _Open] = {}
        self._usable: dict[int, _Link] = {}  # by number: up, and not being closed
        self._refused: dict[str, str] = {}  # host -> what was wrong with its certificate
        self._target: str | None = None
        self._is_stopped = False
        self.made = 0  # the number of the newest

    # --- what the engine asks for -----------------------------------------------------------------

    def dial(self, url: str | None) -> None:
        """Keep a link to `url`; None: to nobody."""
        if url != self._target and not self._is_stopped:
            self._target = url
            self._links.connect({None: url} if url else {})

    def send(self, number: int, message: Wire) -> None:
        """Queue a message, for `flush` or the end of this turn; nothing happens if the link is
        gone."""
        link = self._usable.get(number)
        if link is not None and not link.send(message):
            self.close(number, "the link does not keep up")

    async def drained(self, number: int) -> bool:
        """Wait until the link has room for more; False: it is gone."""
        link = self._usable.get(number)
        return link is not None and await link.drained()

    def close(self, number: int, why: str) -> None:
        """Close once what is queued has been written; the other side is told why."""
        self._apart.because(why)
        link = self._usable.pop(number, None)
        if link is not None:
            self._open[link].why = why
            link.send(_Closing(why))
            link.close()
            asyncio.get_running_loop().call_later(CLOSE_S, link.stream.abort)

    async def stop(self) -> None:
        """Write what is queued (0.2 s at most), then close everything."""
        self._is_stopped = True
        self._usable.clear()
        await self._links.stop()

    # --- a link's life ----------------------------------------------------------------------------

    async def accept(
        self, request: web.BaseRequest, on_ended: Callable[[], object] = lambda: None
    ) -> web.StreamResponse:
        """The handler of the peer's route: only a pinned client certificate gets past it.
        `on_ended` follows a connection that was upgraded, however that has ended."""
        ssl_object = request.get_extra_info("ssl_object")
        shown = ssl_object.getpeercert(True) if ssl_object is not None else None
        host = request.remote or ""
        if not self._tls.is_peer(shown):
            if shown is not None:
                self._refuse(host, NOT_PINNED)
            refusal = ApiError(403, "Peer certificate required")
            if host in self._refused:
                refusal.details["detail"] = self._refused[host]
            raise refusal
        self._refused.pop(host, None)
        is_upgraded = not self._is_stopped
        if request.headers.get("Upgrade") != connections.UPGRADE:
            is_upgraded = False
            self._apart.because(f"the node from {host} speaks the protocol of another release")
        try:
            return await self._links.accept(request)
        finally:
            if is_upgraded:
                on_ended()

    def _admit(self, life: _Life, certificate: bytes | None) -> str | None:
        if not self._tls.is_peer(certificate):
            return BREAKS if certificate is None else NOT_PINNED
        if life == self._life:
            return ITSELF
        if self._is_full():
            self._apart.because(DISK_FULL)
            return DISK_FULL
        return None

    def _up(self, link: _Link) -> None:
        peer = link.stream.transport and link.stream.transport.get_extra_info("peername")
        other = self._target if link.is_outgoing else peer and peer[0]
        self.made += 1
        self._open[link] = _Open(self.made, other or "")
        self._usable[self.made] = link
        self._on_up(self.made, link.is_outgoing)

    def _take(self, link: _Link, messages: Sequence[Wire | _Closing]) -> None:
        known = self._open.get(link)
        if known is None or known.why:
            return
        if not link.is_outgoing and self._is_full():
            self.close(known.number, DISK_FULL)
            return
        taken: list[Wire] = []
        for message in messages:
            if isinstance(message, _Closing):
                known.why = f"the other node has closed the link: {message.why}"
            elif isinstance(message, (Hello, Welcome)):
                taken.append(replace(message, url=reachable(message.url, known.other)))
            else:
                taken.append(message)
        self._on_frame(known.number, taken)

    def _down(self, link: _Link) -> None:
        known = self._open.pop(link)
        self._usable.pop(known.number, None)
        self._apart.because(known.why or f"the link with {known.other} has ended")
        self._on_down(known.number)

    # --- why there is none ------------------------------------------------------------------------

    async def _diagnose(self, url: str, error: Exception) -> None:
        """An attempt has failed. A node that does not take our certificate breaks the connection
        off without a word; without one we are any client, and are told."""
        why = _why(error)
        if not why:
            said = await self._ask(url + PEER_PATH)
            why = f"{said.error}: {said.detail}" if said.detail else BREAKS
        is_distrusted = isinstance(error, ssl.SSLCertVerificationError)
        verb = "trust" if is_distrusted or why == NOT_PINNED else "reach"
        self._apart.because(f"cannot {verb} {url}: {why}")
        if is_distrusted:
            await asyncio.to_thread(_send_alert, url, self._tls.stranger)
        while why == DISK_FULL:  # each attempt would cost it an audit line, a probe does not
            await asyncio.sleep(PROBE_S)
            why = (await self._ask(url + "/readyz")).reason

    async def _ask(self, url: str) -> _Refusal:
        try:
            async with (
                asyncio.timeout(connections.CONNECT_TIMEOUT_S),
                aiohttp.ClientSession() as session,
                session.get(url, ssl=self._tls.stranger, allow_redirects=False) as response,
            ):
                return msgspec.json.decode(await response.read(), type=_Refusal)
        except (aiohttp.ClientError, OSError, ValueError, msgspec.MsgspecError) as e:
            log.debug("%s does not say why: %r", url, e)
            return _Refusal()

    def on_broken_handshake(self, host: str, error: Exception) -> None:
        """Somebody from there came no further than TLS; if it was the other node, this is why the
        two are apart. A connection that merely ends says nothing of certificates: so do all those
        that were given up during a partition, and arrive when it heals."""
        alert = str(getattr(error, "reason", "")).partition("_ALERT_")[2]
        if isinstance(error, ssl.SSLCertVerificationError):
            self._refuse(host, error.verify_message)
        elif any(word in alert for word in _DISTRUST):
            self._apart.because(
                f"a node from {host} breaks the connection off: it may not know this node's "
                "certificate (--peer_cert there)"
            )

    def _refuse(self, host: str, why: str) -> None:
        """Remember what is wrong with the certificate that came from there, to tell it."""
        self._apart.because(f"the certificate of the node from {host} is refused: {why}")
        if len(self._refused) >= MAX_REFUSED:
            self._refused.clear()
        self._refused[host] = why


def _send_alert(url: str, context: ssl.SSLContext) -> None:
    """Refuse a node's certificate once more, on a blocking socket: the event loop hangs up without
    sending the alert of TLS, by which that node learns of it."""
    where = parse_address(url.removeprefix("https://"))
    try:
        with socket.create_connection(
            (where.host, where.port), connections.CONNECT_TIMEOUT_S
        ) as plain:
            with suppress(ssl.SSLCertVerificationError):
                context.wrap_socket(plain.dup()).close()
            plain.shutdown(socket.SHUT_WR)
            plain.recv(65_536)  # unread bytes would turn the close into a reset
    except OSError as e:
        log.debug("%s was not told of its certificate: %r", url, e)


def reachable(url: str, other: str) -> str:
    """Where a node is that says it is at `url`. One that listens on every address of its machine
    (or on its own loopback, behind something that forwards) does not know how it looks from here:
    it is at the URL that was dialed, or at that port of the host that it came from (`other`)."""
    try:
        said = parse_address(url.removeprefix("https://"))
        if other.startswith("https://"):
            seen = parse_address(other.removeprefix("https://"))
        else:
            seen = Address(_plain(other), said.port)
    except ValueError:
        return url
    is_its_own = said.is_wildcard or (said.is_loopback and not seen.is_loopback)
    return f"https://{seen}" if is_its_own else url


def _plain(host: str) -> str:
    """An IPv4 address as such, also if it came to a socket of both kinds."""
    mapped = getattr(ipaddress.ip_address(host), "ipv4_mapped", None)
    return str(mapped or host)


def _why(e: Exception) -> str:
    """Why a node is not reached, in words; "" if it can only be asked."""
    match e:
        case connections.UpgradeError(status="403"):
            return ""
        case connections.UpgradeError(status="400"):
            return "it speaks the protocol of another release"
        case connections.UpgradeError():
            return f"no node of this store answers there (HTTP {e.status})"
        case connections.HandshakeError() if str(e) == ITSELF:
            return "that is this node itself (--replica, or --advertise_url on the other one)"
        case ssl.SSLCertVerificationError():
            return f"its certificate is refused here: {e.verify_message} (--peer_cert)"
        case ssl.SSLError():
            return "" if "_ALERT_" in str(e) else f"no TLS: {e}"
        case ConnectionResetError() | ConnectionAbortedError() | BrokenPipeError():
            return ""
        case ConnectionRefusedError():  # Windows has other numbers for it, which have no words
            return "Connection refused"
        case TimeoutError():
            return "it does not answer"
        case OSError(errno=int(code)) if not isinstance(e, socket.gaierror):
            return os.strerror(code)
        case _:
            return str(getattr(e, "strerror", None) or e)
