"""The client's way to the cluster: one WebSocket (`GET /stream`) to one node at a time.

Items go out in frames: a lone one at once, together with whatever else was asked in the same turn
of the event loop; while answers are under way, what gathers until the next answer comes, or for
`LINGER_S`. When the connection breaks it is made again, to the next node, after a pause with
jitter, and what was not answered is sent again if that is safe.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import socket
import ssl
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

import aiohttp
import msgspec

from message_queue.vendor.nodekit.formats.json_codec import encode

LINGER_S = 0.002
"""How long an item waits for company while others are under way."""
BACKOFF_S = (0.02, 1.0)
RETRY_S = (0.02, 0.5)
CONNECT_TIMEOUT_S = 2.0
HEARTBEAT_S = 5.0
MAX_UNDER_WAY = 2048
"""Below what a node takes from one connection; beyond it `ask` waits."""
FRAME_ITEMS = 500
FRAME_BYTES = 512 * 1024
MAX_ANSWER_BYTES = 64 << 20
HANG_UP_WITHIN_S = 1.0
SHUT_OUT = {401: "Authorization token required or invalid", 403: "Insufficient permissions"}
NO_NODE = (200, 400, 404, 405)
"""What other servers answer to `GET /stream`."""

log = logging.getLogger(__name__)
_forks = 0


def forks() -> int:
    """How often the processes that led to this one were forked. What was opened before the last
    time belongs to the parent: its sockets, and its event loop's selector, are shared with it."""
    return _forks


def _forked() -> None:
    global _forks
    _forks += 1


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_forked)


class Incoming(msgspec.Struct, frozen=True):
    """From a node: an answer (`cid`), a delivery (`messages`) or a subscription's trouble."""

    cid: int | None = None
    status: int = 0
    retry_after_s: int = 0
    body: msgspec.Raw = msgspec.Raw(b"{}")
    subscription: int | None = None
    messages: list[msgspec.Raw] | None = None
    receipt: str | None = None
    """Of all the messages."""
    visibility_ms: int | None = None
    """The queue's, where the subscription has none of its own."""


_incoming = msgspec.json.Decoder(list[Incoming])


class Reply(msgspec.Struct, frozen=True):
    """An answer: the status and body of the HTTP row."""

    status: int
    body: dict[str, Any]
    again: bool = False
    """The item was sent more than once: an earlier one may have been done."""

    @property
    def definite(self) -> bool:
        """Nothing was done, for certain (of a refusal)."""
        return self.body.get("definite") is not False


class NotDone(Exception):
    """No answer in time. `sent`: it may have been done all the same; `last`: the last refusal;
    `why`: the reason, if waiting was of no use."""

    def __init__(self, sent: bool, last: Reply | None = None, why: str = "") -> None:
        super().__init__(sent)
        self.sent = sent
        self.last = last
        self.why = why


class _Pending:
    __slots__ = ("again", "answered", "item", "repeatable", "sent")

    def __init__(self, item: bytes, repeatable: bool) -> None:
        self.item = item
        self.repeatable = repeatable
        self.sent = self.again = False
        self.answered: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()


class Link:
    """`items_at_connect()` gives what a fresh connection must hear first; `items_at_flush()` what
    rides along with each frame; `on_delivery(subscription, item)` takes what comes by
    itself, `on_answer(cid, reply)` the answers to what was not asked with `ask`;
    `on_shut_out(reply)`: no node takes the token."""

    def __init__(
        self,
        urls: Sequence[str],
        *,
        tls: ssl.SSLContext | None,
        token: str | None = None,
        items_at_connect: Callable[[], Iterable[bytes]] = tuple,
        items_at_flush: Callable[[], Iterable[bytes]] = tuple,
        on_delivery: Callable[[int, Incoming], None] | None = None,
        on_answer: Callable[[int, Reply], None] | None = None,
        on_shut_out: Callable[[Reply], None] = lambda reply: None,
    ) -> None:
        self._urls = list(urls)
        random.shuffle(self._urls)  # many clients spread over the nodes
        self._tls = tls
        self._headers = {"Authorization": f"Bearer {token}"} if token is not None else {}
        self._shut_out: set[str] = set()
        """Nodes that refused the token, one after the other."""
        self._no_nodes: set[str] = set()
        self._items_at_connect = items_at_connect
        self._items_at_flush = items_at_flush
        self._on_delivery = on_delivery
        self._on_answer = on_answer
        self._on_shut_out = on_shut_out
        self._pending: dict[int, _Pending] = {}
        self._batched: list[bytes] = []
        self._slots = asyncio.Semaphore(MAX_UNDER_WAY)
        self._cid = 0
        self.connected = False
        self.closed = False
        self._forks = _forks
        self._flush_at: asyncio.Handle | None = None
        self._wake = asyncio.Event()
        self._session: aiohttp.ClientSession | None = None
        self._ws: aiohttp.ClientWebSocketResponse | None = None
        self._runner: asyncio.Task[None] | None = None
        self.connections = 0
        """Made so far."""
        self.frames = 0
        """Sent so far."""
        self._trouble = ""

    def start(self) -> None:
        """Begin to connect; what is asked meanwhile waits."""
        connector = aiohttp.TCPConnector(limit=0, ssl=self._tls or True)
        self._session = aiohttp.ClientSession(connector=connector)
        self._runner = asyncio.create_task(self._run(), name="queue-client")

    async def close(self) -> None:
        """End the connection. What was not answered fails."""
        self.closed = True
        if self._flush_at is not None:
            self._flush_at.cancel()
        if self._runner is not None:
            self._runner.cancel()
            await asyncio.gather(self._runner, return_exceptions=True)
        if self._session is not None:
            await self._session.close()
        for pending in self._pending.values():
            if not pending.answered.done():
                pending.answered.set_exception(NotDone(pending.sent))
                pending.answered.exception()  # whoever waited for it may be gone

    def hang_up(self) -> None:
        """End the connection from another thread, for good, whether this loop runs or not. When
        this returns, the node has seen it, and delivers nothing more."""
        self.closed = True
        line = self._ws.get_extra_info("socket") if self._ws is not None else None
        if line is None:
            return
        until_s = time.monotonic() + HANG_UP_WITHIN_S
        with suppress(OSError), line.dup() as copy:  # OSError: it has ended, or nobody answers
            copy.shutdown(socket.SHUT_WR)
            while (left_s := until_s - time.monotonic()) > 0:
                copy.settimeout(left_s)
                if not copy.recv(1 << 16):
                    break

    # ── asking ──────────────────────────────────────────────────────────────────────────────────

    def next_cid(self) -> int:
        """A number for an item, or the name of a subscription."""
        self._cid += 1
        return self._cid

    async def ask(self, item: dict[str, Any], *, repeatable: bool, within_s: float) -> Reply:
        """The answer to an item. Passing trouble (429, 503, 507) is tried again until the time is
        over, and so is a broken connection if the item is `repeatable`. Raises NotDone."""
        in_doubt = False
        last: Reply | None = None
        pending: _Pending | None = None
        try:
            async with asyncio.timeout(within_s), self._slots:
                pause_s = RETRY_S[0]
                while True:
                    if self.closed:
                        raise NotDone(in_doubt, last)
                    cid = self.next_cid()
                    pending = _Pending(encode({**item, "cid": cid}), repeatable)
                    reply = await self._once(cid, pending)
                    if reply.status not in (429, 503, 507):
                        if in_doubt or pending.again:
                            return msgspec.structs.replace(reply, again=True)
                        return reply
                    if not reply.definite and not repeatable:
                        raise NotDone(sent=True)
                    in_doubt |= not reply.definite
                    last, pending = reply, None
                    await asyncio.sleep(pause_s * random.uniform(0.5, 1.0))  # noqa: S311 - jitter
                    pause_s = min(2 * pause_s, RETRY_S[1])
        except TimeoutError:
            in_doubt |= pending is not None and pending.sent
            if last is not None and not in_doubt:
                return last
            raise NotDone(in_doubt, last) from None

    async def _once(self, cid: int, pending: _Pending) -> Reply:
        self._pending[cid] = pending
        self._batched.append(pending.item)
        pending.sent = self.connected
        self.flush_soon()
        try:
            return await pending.answered
        finally:
            self._pending.pop(cid, None)

    def say(self, item: bytes) -> None:
        """Send an item that is not asked again; nothing happens without a connection."""
        if self.connected:
            self._batched.append(item)
            self.flush_soon()

    def flush_soon(self) -> None:
        """Send the batch: now-ish, or with the next answer."""
        if not self.connected or self._flush_at is not None or self._forks != _forks:
            return
        loop = asyncio.get_running_loop()
        if len(self._pending) > len(self._batched):
            self._flush_at = loop.call_later(LINGER_S, self._flush)
        else:
            self._flush_at = loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_at = None
        self._wake.set()

    # ── the connection ──────────────────────────────────────────────────────────────────────────

    async def _run(self) -> None:
        backoff_s = BACKOFF_S[0]
        attempt = 0
        while not self.closed:
            url = self._urls[attempt % len(self._urls)]
            attempt += 1
            began_s = asyncio.get_running_loop().time()
            try:
                await self._converse(url)
            except (aiohttp.ClientError, OSError, TimeoutError, msgspec.MsgspecError) as e:
                status = e.status if isinstance(e, aiohttp.WSServerHandshakeError) else 0
                if status in SHUT_OUT:
                    self._refused(url, Reply(status, {"error": SHUT_OUT[status]}))
                elif status in NO_NODE and not self.connections:  # else a balancer, for a while
                    self._is_no_node(url, status)
                trouble = f"{url}: {str(e) or type(e).__name__}"
                if trouble != self._trouble:  # once, not at every attempt
                    self._trouble = trouble
                    log.warning("no stream to %s", trouble)
            if asyncio.get_running_loop().time() - began_s > BACKOFF_S[1]:
                backoff_s = BACKOFF_S[0]
            await asyncio.sleep(backoff_s * random.uniform(0.5, 1.0))  # noqa: S311 - jitter
            backoff_s = min(2 * backoff_s, BACKOFF_S[1])

    def _refused(self, url: str, reply: Reply) -> None:
        """A node does not take the token. When none does, that is the answer to everything."""
        self._shut_out.add(url)
        if self._shut_out.issuperset(self._urls):
            self._shut_out.clear()
            for pending in self._pending.values():
                if not pending.answered.done():
                    pending.answered.set_result(reply)
            self._on_shut_out(reply)

    def _is_no_node(self, url: str, status: int) -> None:
        """Another server is there. When that goes for all, waiting is of no use."""
        self._no_nodes.add(url)
        if self._no_nodes.issuperset(self._urls):
            self._no_nodes.clear()
            why = f"{url} is no node of a message queue: it answers {status} to GET /stream"
            for pending in self._pending.values():
                if not pending.answered.done():
                    pending.answered.set_exception(NotDone(sent=False, why=why))

    async def _converse(self, url: str) -> None:
        """Connect and talk until the connection ends."""
        assert self._session is not None  # noqa: S101 - start() made it
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            ws = await self._session.ws_connect(
                f"{url}/stream",
                heartbeat=HEARTBEAT_S,
                compress=0,
                max_msg_size=MAX_ANSWER_BYTES,
                headers=self._headers,
            )
        self._shut_out.clear()
        self._ws = ws
        self.connections += 1
        self.connected = True
        # Once more, in the order in which they were asked first.
        self._batched = [*self._items_at_connect()]
        for pending in self._pending.values():
            self._batched.append(pending.item)
            pending.again = pending.sent
            pending.sent = True
        self._wake.set()
        writer = asyncio.create_task(self._write(ws))
        try:
            async for frame in ws:
                if frame.type is not aiohttp.WSMsgType.TEXT:
                    break
                self._take(_incoming.decode(frame.data))
        finally:
            self.connected = False
            writer.cancel()
            if self._forks == _forks:
                await asyncio.gather(writer, return_exceptions=True)
                with suppress(aiohttp.ClientError, OSError, TimeoutError):
                    await ws.close()
                self._broken(too_big=ws.close_code == aiohttp.WSCloseCode.MESSAGE_TOO_BIG)

    def _take(self, items: list[Incoming]) -> None:
        for item in items:
            if item.messages is not None and item.subscription is not None:
                if self._on_delivery is not None:
                    self._on_delivery(item.subscription, item)
            elif item.subscription is not None:
                log.info("subscription %d waits: %s", item.subscription, bytes(item.body).decode())
            elif item.cid is not None:
                # Out with it now: its caller resumes later, and what that one asks next must not
                # wait for company of those who are answered already.
                pending = self._pending.pop(item.cid, None)
                reply = Reply(item.status, msgspec.json.decode(item.body, type=dict[str, Any]))
                if pending is None:
                    if self._on_answer is not None:
                        self._on_answer(item.cid, reply)
                elif not pending.answered.done():
                    pending.answered.set_result(reply)
            else:
                log.warning("a node refused an item: %s", bytes(item.body).decode())
        if self._batched:
            if self._flush_at is not None:
                self._flush_at.cancel()
            self._flush()

    async def _write(self, ws: aiohttp.ClientWebSocketResponse) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            items, self._batched = [*self._batched, *self._items_at_flush()], []
            at = 0
            while at < len(items):
                size = 0
                start = at
                while at < len(items) and at - start < FRAME_ITEMS:
                    size += len(items[at])
                    if size > FRAME_BYTES and at > start:
                        break
                    at += 1
                text = b"[" + b",".join(items[start:at]) + b"]"
                self.frames += 1
                await ws.send_frame(text, aiohttp.WSMsgType.TEXT)

    def _broken(self, too_big: bool) -> None:
        """Who may ask again waits for the next connection; the others are told."""
        largest = max((len(p.item) for p in self._pending.values() if p.sent), default=0)
        for pending in self._pending.values():
            if pending.answered.done() or not pending.sent:
                continue
            if too_big and len(pending.item) == largest:
                error = {"error": "Request body too large"}
                pending.answered.set_result(Reply(413, error))
            elif not pending.repeatable:
                pending.answered.set_exception(NotDone(sent=True))
