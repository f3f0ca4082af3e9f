"""The client's connection to the cluster: one WebSocket to one node at a time.

Request items are batched into frames. If no request is in flight, the items of the current event
loop iteration are sent immediately. Otherwise, items accumulate until the next response arrives, or
for at most `LINGER_S`.

When the connection breaks, the client connects to the next node after a jittered delay. It resends
the requests without a response if they are safe to repeat.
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
"""How long an item waits for more items to batch with, while other requests are in flight."""
BACKOFF_S = (0.02, 1.0)
RETRY_S = (0.02, 0.5)
CONNECT_TIMEOUT_S = 2.0
HEARTBEAT_S = 5.0
MAX_UNDER_WAY = 2048
"""Further requests wait in `request`. This is below the server's limit per connection."""
FRAME_ITEMS = 500
FRAME_BYTES = 512 * 1024
MAX_ANSWER_BYTES = 64 << 20
HANG_UP_WITHIN_S = 1.0
SHUT_OUT = {401: "Authorization token required or invalid", 403: "Insufficient permissions"}
NO_NODE = (200, 400, 404, 405)
"""Statuses for `GET /stream` which indicate that the server is not a queue node."""

log = logging.getLogger(__name__)
_forks = 0


def forks() -> int:
    """Return how many forks lie between the original process and this one.

    An object that was opened at a lower count belongs to a parent process. It must not be used,
    because its sockets and its event loop's selector are shared with that process.
    """
    return _forks


def _forked() -> None:
    global _forks
    _forks += 1


if hasattr(os, "register_at_fork"):  # Not available on Windows.
    os.register_at_fork(after_in_child=_forked)


class Incoming(msgspec.Struct, frozen=True):
    """An item from the server: a response (`cid`), a delivery (`messages`) or a subscription error."""

    cid: int | None = None
    status: int = 0
    retry_after_s: int = 0
    body: msgspec.Raw = msgspec.Raw(b"{}")
    subscription: int | None = None
    messages: list[msgspec.Raw] | None = None
    receipt: str | None = None
    """A receipt for all the messages of a delivery."""
    visibility_ms: int | None = None
    """The queue's lease duration, present if the subscription did not specify one."""


_incoming = msgspec.json.Decoder(list[Incoming])


class Reply(msgspec.Struct, frozen=True):
    """A response, with the status and body of the corresponding HTTP route."""

    status: int
    body: dict[str, Any]
    again: bool = False
    """Whether the request was sent more than once, so that an earlier attempt may have succeeded.
    """

    @property
    def definite(self) -> bool:
        """For an error, whether the request definitely had no effect."""
        return self.body.get("definite") is not False


class NotDone(Exception):
    """A request did not receive a definite response.

    Attributes:
        sent: Whether the request may have taken effect.
        last: The last error response, if there was one.
        reason: Why the request failed early, if further waiting was pointless.
    """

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
    """A connection to `/stream` that reconnects and retries automatically.

    Args:
        urls: Base URLs of the nodes.
        tls: The TLS context for `https` URLs.
        token: The bearer token, if the nodes require one.
        items_at_connect: Returns the items to send first on each new connection.
        items_at_flush: Returns additional items to send with each frame.
        on_delivery: Receives the subscription ID and the item of each delivery.
        on_response: Receives responses to items that were not sent with `request`.
        on_auth_failure: Receives the error when all nodes have rejected the token.
    """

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
        random.shuffle(self._urls)  # Spread clients over the nodes.
        self._tls = tls
        self._headers = {"Authorization": f"Bearer {token}"} if token is not None else {}
        self._shut_out: set[str] = set()
        """The nodes that have rejected the token since the last successful connection."""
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
        """Number of connections made so far."""
        self.frames = 0
        """Number of frames sent so far."""
        self._trouble = ""

    def start(self) -> None:
        """Start connecting in the background. Requests wait until the connection is ready."""
        connector = aiohttp.TCPConnector(limit=0, ssl=self._tls or True)
        self._session = aiohttp.ClientSession(connector=connector)
        self._runner = asyncio.create_task(self._run(), name="queue-client")

    async def close(self) -> None:
        """Close the connection. Pending requests raise `NoResponseError`."""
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
                pending.answered.exception()  # Mark it as retrieved, since the caller may be gone.

    def hang_up(self) -> None:
        """Close the connection permanently from another thread, even if its loop is not running.

        This waits briefly for the node to close its side, after which it delivers no more messages.
        """
        self.closed = True
        line = self._ws.get_extra_info("socket") if self._ws is not None else None
        if line is None:
            return
        until_s = time.monotonic() + HANG_UP_WITHIN_S
        # OSError means that the socket is already closed, or that the node did not respond.
        with suppress(OSError), line.dup() as copy:
            copy.shutdown(socket.SHUT_WR)
            while (left_s := until_s - time.monotonic()) > 0:
                copy.settimeout(left_s)
                if not copy.recv(1 << 16):
                    break

    # --- Requests ---------------------------------------------------------------------------------

    def next_cid(self) -> int:
        """Return a new correlation ID for an item or a subscription."""
        self._cid += 1
        return self._cid

    async def ask(self, item: dict[str, Any], *, repeatable: bool, within_s: float) -> Reply:
        """Send an item and return its response.

        Temporary errors (429, 503 and 507) are retried until the timeout expires. After a broken
        connection, the item is resent only if it is `repeatable`.

        Raises:
            NoResponseError: No definite response arrived in time.
        """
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
        """Send an item without waiting or retrying. Do nothing if there is no connection."""
        if self.connected:
            self._batched.append(item)
            self.flush_soon()

    def flush_soon(self) -> None:
        """Schedule a flush: immediately if nothing is in flight, or else after `LINGER_S`."""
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

    # --- Connection management --------------------------------------------------------------------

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
                elif status in NO_NODE and not self.connections:
                    # After a successful connection, this is more likely a load balancer without
                    # backends.
                    self._is_no_node(url, status)
                trouble = f"{url}: {str(e) or type(e).__name__}"
                if trouble != self._trouble:  # Log each error once, not at every attempt.
                    self._trouble = trouble
                    log.warning("cannot connect to %s", trouble)
            if asyncio.get_running_loop().time() - began_s > BACKOFF_S[1]:
                backoff_s = BACKOFF_S[0]
            await asyncio.sleep(backoff_s * random.uniform(0.5, 1.0))  # noqa: S311 - jitter
            backoff_s = min(2 * backoff_s, BACKOFF_S[1])

    def _refused(self, url: str, reply: Reply) -> None:
        """Record that a node rejected the token. Once all have, fail every pending request."""
        self._shut_out.add(url)
        if self._shut_out.issuperset(self._urls):
            self._shut_out.clear()
            for pending in self._pending.values():
                if not pending.answered.done():
                    pending.answered.set_result(reply)
            self._on_shut_out(reply)

    def _is_no_node(self, url: str, status: int) -> None:
        """Record that `url` is not a queue node. Once none is, fail every pending request."""
        self._no_nodes.add(url)
        if self._no_nodes.issuperset(self._urls):
            self._no_nodes.clear()
            why = f"{url} is not a message queue node: it responded to GET /stream with {status}"
            for pending in self._pending.values():
                if not pending.answered.done():
                    pending.answered.set_exception(NotDone(sent=False, why=why))

    async def _converse(self, url: str) -> None:
        """Connect to `url`, and exchange frames until the connection ends."""
        assert self._session is not None  # noqa: S101 - created by start()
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
        # Resend the pending requests in their original order.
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
                log.info(
                    "subscription %d is temporarily unavailable: %s",
                    item.subscription,
                    bytes(item.body).decode(),
                )
            elif item.cid is not None:
                # Remove the request now instead of when its caller resumes. Otherwise, `flush_soon`
                # would count it as in flight and delay the next request.
                pending = self._pending.pop(item.cid, None)
                reply = Reply(item.status, msgspec.json.decode(item.body, type=dict[str, Any]))
                if pending is None:
                    if self._on_answer is not None:
                        self._on_answer(item.cid, reply)
                elif not pending.answered.done():
                    pending.answered.set_result(reply)
            else:
                log.warning("the node rejected an item: %s", bytes(item.body).decode())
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
        """Fail the sent requests that cannot be resent. The others wait for the next connection.

        If the node closed the connection because a frame was too large, the largest request fails
        with 413.
        """
        largest = max((len(p.item) for p in self._pending.values() if p.sent), default=0)
        for pending in self._pending.values():
            if pending.answered.done() or not pending.sent:
                continue
            if too_big and len(pending.item) == largest:
                error = {"error": "Request body too large"}
                pending.answered.set_result(Reply(413, error))
            elif not pending.repeatable:
                pending.answered.set_exception(NotDone(sent=True))
