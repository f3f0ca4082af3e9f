"""The stream between the two nodes: one long-lived WebSocket over mutually authenticated TLS.

The primary dials, both talk. Frames are batches: everything that gathered while the last frame was
being written goes into the next (a msgpack array of tagged structs). In order, nothing lost within
a link; when a link breaks, whatever was under way on it is void and the machine starts over on the
next.

A frame is written in the turn of the loop that made its messages, without a task that would have to
be woken first: `flush` takes the first step of `send_bytes` itself, as an eager task would (asyncio
has those from 3.12 on). Nearly always it is also the last one.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import os
import random
import secrets
import ssl
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from functools import partial

import aiohttp
import msgspec
from aiohttp import web
from msgspec.structs import replace

from secure_store.apart import Apart
from secure_store.core.audit import Checkpoint
from secure_store.core.messages import Hello, Message, Welcome
from secure_store.nodekit.addresses import Address, read_address
from secure_store.nodekit.errors import ApiError
from secure_store.transport.tls import Tls

log = logging.getLogger(__name__)

PEER_PATH = "/peer/stream"
MAX_FRAME_BYTES = 64 << 20
FRAME_TARGET_BYTES = 1 << 20
OUTBOX_BYTES = 64 << 20
MAX_FRAME_MESSAGES = 0xFFFF
CONNECT_TIMEOUT_S = 2.0
RECONNECT_S = (0.02, 0.15)
LIFE = "X-Peer-Life"  # names this life of the node that dials: who dials itself is told
NOT_PINNED = "it is not one of the pinned ones (--peer_cert)"
MAX_REFUSED = 64  # hosts whose certificate was refused lately
MAX_REASON_BYTES = 120  # RFC 6455, section 5.5
_CERTIFICATE = (aiohttp.ClientConnectorCertificateError, ssl.SSLCertVerificationError)
_BROKEN = (aiohttp.ClientError, OSError, RuntimeError)  # the last: closed already


class AuditCheckpoint(msgspec.Struct, frozen=True, tag="audit_head"):
    """The end of the sender's audit chain, for safe keeping; `public_key` is pinned at first
    sight."""

    head: Checkpoint
    public_key: str


Wire = Message | AuditCheckpoint


class _Refusal(msgspec.Struct, omit_defaults=True):
    """What a node says to who is none of its peers."""

    error: str
    detail: str = ""


class Refused(Exception):
    """The other side is not who it should be; the text says why."""


class Link:
    """One open connection. `number` names it for the machine; never reused."""

    def __init__(
        self,
        number: int,
        ws: web.WebSocketResponse | aiohttp.ClientWebSocketResponse,
        dialed: bool,
    ) -> None:
        self.number = number
        self.dialed = dialed
        self._ws = ws
        self._outbox: deque[bytes] = deque()
        self._outbox_bytes = 0
        # The last frame is in the transport's buffer, which is too full for another one.
        self._sending: Coroutine[asyncio.Future[None], None, None] | None = None
        self._drained = asyncio.Event()
        self._drained.set()
        self._closing = False
        self._ended = asyncio.Event()
        self.why = ""
        """It is closed because of this; the other side is told."""

    def put(self, encoded: bytes) -> None:
        """Queue one message. A link whose outbox is full is not keeping up: it is closed."""
        if self._outbox_bytes > OUTBOX_BYTES:
            self._closing = True
        self._outbox.append(encoded)
        self._outbox_bytes += len(encoded)
        self._drained.clear()

    def close(self, why: str = "") -> None:
        """Close once what is queued has been written."""
        self.why = self.why or why
        self._closing = True
        self.flush()

    async def drained(self) -> None:
        """Wait until everything queued has been handed to the socket."""
        await self._drained.wait()

    async def ended(self) -> None:
        """Wait until it was closed and everything is written, or it broke."""
        await self._ended.wait()

    def flush(self) -> None:
        """Write what waits; what does not fit into the transport's buffer leaves later."""
        if self._sending is not None or self._ended.is_set():
            return
        while self._outbox:
            sending = self._ws.send_bytes(self._take_frame())
            try:
                room = sending.send(None)
            except StopIteration:
                continue
            except _BROKEN:
                self._break()
                return
            self._sending = sending
            room.add_done_callback(partial(self._go_on, sending))
            return
        self._drained.set()
        if self._closing:
            self._ended.set()

    def _go_on(
        self, sending: Coroutine[asyncio.Future[None], None, None], _: asyncio.Future[None]
    ) -> None:
        """There is room again, or the connection broke."""
        if self._sending is not sending:
            return
        self._sending = None
        try:
            sending.send(None)
        except StopIteration:
            self.flush()
        except _BROKEN:
            self._break()
        else:
            sending.close()
            self._break()  # it waits for something else: nothing that aiohttp does

    def _break(self) -> None:
        self._outbox.clear()
        self._outbox_bytes = 0
        self._ended.set()

    def abandon(self) -> None:
        """Nothing is written any more."""
        self._break()
        if self._sending is not None:
            self._sending.close()
            self._sending = None

    def _take_frame(self) -> bytes:
        taken: list[bytes] = []
        size = 0
        while self._outbox and size < FRAME_TARGET_BYTES and len(taken) < MAX_FRAME_MESSAGES:
            encoded = self._outbox.popleft()
            taken.append(encoded)
            size += len(encoded)
        self._outbox_bytes -= size
        return _array_header(len(taken)) + b"".join(taken)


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
    ) -> None:
        self._tls = tls
        self._apart = apart
        self._life = secrets.token_hex(8)
        self._on_up = on_up
        self._on_down = on_down
        self._on_frame = on_frame
        self._encoder = msgspec.msgpack.Encoder()
        self._decoder = msgspec.msgpack.Decoder(list[Wire])
        self._links: dict[int, Link] = {}
        self._touched: list[Link] = []
        self._refused: dict[str, str] = {}  # host -> what was wrong with its certificate
        self._loop = asyncio.get_running_loop()
        self.made = 0  # the number of the newest
        self._session: aiohttp.ClientSession | None = None
        self._dialing: asyncio.Task[None] | None = None
        self._target: str | None = None

    # --- sending ------------------------------------------------------------------------------

    def send(self, number: int, message: Wire) -> None:
        """Queue a message, for `flush` or the end of this turn; nothing happens if the link is
        gone."""
        link = self._links.get(number)
        if link is not None:
            if not self._touched:
                self._loop.call_soon(self.flush)
            if link not in self._touched:
                self._touched.append(link)
            link.put(self._encoder.encode(message))

    def flush(self) -> None:
        """Write what was queued."""
        touched, self._touched = self._touched, []
        for link in touched:
            link.flush()

    def close(self, number: int, why: str) -> None:
        self._apart.because(why)
        link = self._links.get(number)
        if link is not None:
            link.close(why)

    def get(self, number: int) -> Link | None:
        return self._links.get(number)

    # --- dialing ------------------------------------------------------------------------------

    def dial(self, url: str | None) -> None:
        """Keep a link to `url`; None: to nobody."""
        if url == self._target:
            return
        self._target = url
        if self._dialing is not None:
            self._dialing.cancel()
            self._dialing = None
        if url is not None:
            self._dialing = asyncio.create_task(self._keep(url), name="link")

    async def _keep(self, url: str) -> None:
        backoff_s = RECONNECT_S[0]
        while True:
            try:
                await self._connect(url)
                backoff_s = RECONNECT_S[0]
            except (Refused, aiohttp.ClientError, OSError, TimeoutError) as e:
                verb = "trust" if isinstance(e, (Refused, *_CERTIFICATE)) else "reach"
                why = _why(e) or await self._ask_why(url) or "the connection breaks"
                self._apart.because(f"cannot {verb} {url}: {why}")
            await asyncio.sleep(backoff_s * random.uniform(0.5, 1.0))  # noqa: S311 - jitter
            backoff_s = min(backoff_s * 2, RECONNECT_S[1])

    async def _connect(self, url: str) -> None:
        """Dial once, then serve the link until it breaks."""
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=0), auto_decompress=False
            )
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            ws = await self._session.ws_connect(
                url + PEER_PATH, compress=0, max_msg_size=MAX_FRAME_BYTES, ssl=self._tls.client,
                headers={LIFE: self._life},
            )  # fmt: skip
        ssl_object = ws.get_extra_info("ssl_object")
        if ssl_object is None or not self._tls.is_peer(ssl_object.getpeercert(True)):
            await ws.close()
            raise Refused(NOT_PINNED)
        await self._serve(ws, url, dialed=True)

    async def _ask_why(self, url: str) -> str:
        """A node that does not take our certificate breaks the connection off without a word.
        Without one we are any client, and are told."""
        if self._session is None:
            return ""
        try:
            async with (
                asyncio.timeout(CONNECT_TIMEOUT_S),
                self._session.get(url + PEER_PATH, ssl=self._tls.stranger) as response,
            ):
                said = msgspec.json.decode(await response.read(), type=_Refusal)
                return f"{said.error}: {said.detail}" if said.detail else ""
        except (aiohttp.ClientError, OSError, TimeoutError, msgspec.MsgspecError) as e:
            log.debug("%s does not say why: %r", url, e)
            return ""

    # --- accepting ----------------------------------------------------------------------------

    async def accept(self, request: web.BaseRequest) -> web.StreamResponse:
        """The handler of the peer's route: only a pinned client certificate gets past it."""
        transport = request.transport
        ssl_object = transport.get_extra_info("ssl_object") if transport else None
        shown = ssl_object.getpeercert(True) if ssl_object is not None else None
        host = request.remote or ""
        if not self._tls.is_peer(shown):
            if shown is not None:
                self._refuse(host, NOT_PINNED)
            refusal = _Refusal("Peer certificate required", self._refused.get(host, ""))
            return web.Response(
                body=msgspec.json.encode(refusal), status=403, content_type="application/json"
            )
        if request.headers.get(LIFE) == self._life:
            raise ApiError(409, "This is the node itself")
        ws = web.WebSocketResponse(max_msg_size=MAX_FRAME_BYTES, compress=False)
        await ws.prepare(request)
        await self._serve(ws, host, dialed=False)
        return ws

    def on_broken_handshake(self, host: str, error: Exception) -> None:
        """Somebody from there came no further than TLS; if it was the other node, this is why the
        two are apart."""
        if isinstance(error, ssl.SSLCertVerificationError):
            self._refuse(host, error.verify_message)
        elif isinstance(error, ConnectionError):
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

    # --- both ---------------------------------------------------------------------------------

    async def _serve(
        self,
        ws: web.WebSocketResponse | aiohttp.ClientWebSocketResponse,
        other: str,
        *,
        dialed: bool,
    ) -> None:
        """`other`: where the other node is, as seen from here: the URL that was dialed, or the host
        that it came from."""
        self.made += 1
        link = self._links[self.made] = Link(self.made, ws, dialed)
        ended = asyncio.create_task(link.ended())
        reader = asyncio.create_task(self._read(ws, link, other))
        self._on_up(link.number, dialed)
        try:
            await asyncio.wait((ended, reader), return_when=asyncio.FIRST_COMPLETED)
        finally:
            ended.cancel()
            reader.cancel()
            link.abandon()
            self._apart.because(link.why or f"the link with {other} has ended")
            del self._links[link.number]
            self._on_down(link.number)
            results = await asyncio.gather(ended, reader, return_exceptions=True)
            for result in results:
                if isinstance(result, Exception) and not isinstance(result, ConnectionError):
                    log.debug("link %d ended: %r", link.number, result)
            try:
                async with asyncio.timeout(0.5):
                    await ws.close(message=link.why.encode()[:MAX_REASON_BYTES])
            except TimeoutError:
                log.debug("link %d did not close in time", link.number)

    async def _read(
        self,
        ws: web.WebSocketResponse | aiohttp.ClientWebSocketResponse,
        link: Link,
        other: str,
    ) -> None:
        has_greeted = False
        while (frame := await ws.receive()).type is aiohttp.WSMsgType.BINARY:
            try:
                messages = self._decoder.decode(frame.data)
            except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as e:
                link.close(f"malformed frame: {e}")
                self._apart.because(f"the other node sent a malformed frame: {e}")
                return
            if not has_greeted:
                for index, message in enumerate(messages):
                    if isinstance(message, Hello | Welcome):
                        has_greeted = True
                        messages[index] = replace(message, url=reachable(message.url, other))
            self._on_frame(link.number, messages)
        if frame.type is aiohttp.WSMsgType.CLOSE and frame.extra:
            self._apart.because(f"the other node has closed the link: {frame.extra}")

    def hang_up(self) -> None:
        """Close every link once what is queued on it has been written."""
        self.dial(None)
        for link in self._links.values():
            link.close()

    async def stop(self) -> None:
        """Write what is queued (0.2 s at most), then close everything."""
        waiting = [asyncio.ensure_future(link.drained()) for link in self._links.values()]
        if waiting:
            await asyncio.wait(waiting, timeout=0.2)
        for future in waiting:
            future.cancel()
        if self._dialing is not None:
            self._dialing.cancel()
            await asyncio.gather(self._dialing, return_exceptions=True)
        for link in list(self._links.values()):
            link.close()
        if self._session is not None:
            await self._session.close()


def reachable(url: str, other: str) -> str:
    """Where a node is that says it is at `url`. One that listens on every address of its machine
    (or on its own loopback, behind something that forwards) does not know how it looks from here:
    it is at the URL that was dialed, or at that port of the host that it came from (`other`)."""
    try:
        said = read_address(url.removeprefix("https://"))
        if other.startswith("https://"):
            seen = read_address(other.removeprefix("https://"))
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
        case Refused():
            return str(e)
        case aiohttp.ClientConnectorCertificateError():
            found = e.certificate_error
            reason = getattr(found, "verify_message", "") or str(found)
            return f"its certificate is refused here: {reason} (--peer_cert)"
        case aiohttp.WSServerHandshakeError(status=409):
            return "that is this node itself (--replica, or --advertise_url on the other one)"
        case aiohttp.WSServerHandshakeError(status=403):
            return ""
        case aiohttp.WSServerHandshakeError():
            return f"no node of this store answers there (HTTP {e.status})"
        case aiohttp.ClientSSLError():
            return f"no TLS: {e.os_error}"
        case aiohttp.ClientConnectorError() if not isinstance(e.os_error, ConnectionResetError):
            code = e.os_error.errno or 0  # (negative ones are getaddrinfo's, about a name)
            return os.strerror(code) if code > 0 else str(e.os_error.strerror)
        case _:
            return ""


def _array_header(n: int) -> bytes:
    return bytes((0x90 | n,)) if n < 16 else b"\xdc" + n.to_bytes(2, "big")
