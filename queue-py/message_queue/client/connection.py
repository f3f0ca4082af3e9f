"""The client's connection to the cluster: one WebSocket to one node at a time.

An *item* is one JSON object, such as a request or a response. A response is matched to its request
by a correlation ID, `cid`.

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
RECONNECT_DELAY_RANGE_S = (0.02, 1.0)
RETRY_DELAY_RANGE_S = (0.02, 0.5)
CONNECT_TIMEOUT_S = 2.0
HEARTBEAT_S = 5.0
MAX_IN_FLIGHT = 2048
"""Further requests wait in `request`, so that the client stays below the server's limit."""
MAX_FRAME_ITEMS = 500
MAX_FRAME_BYTES = 512 * 1024
MAX_INCOMING_FRAME_BYTES = 64 << 20
DISCONNECT_TIMEOUT_S = 1.0
AUTH_ERRORS = {401: "Authorization token required or invalid", 403: "Insufficient permissions"}
NOT_A_NODE_STATUSES = (200, 400, 404, 405)
"""Statuses for `GET /stream` which indicate that the server is not a queue node."""

log = logging.getLogger(__name__)
_fork_count = 0


def fork_count() -> int:
    """Return the number of forks that separate this process from the original one.

    An object that was opened at a lower count belongs to a parent process. It must not be used,
    because its sockets and its event loop's selector are shared with that process.
    """
    return _fork_count


def _after_fork() -> None:
    global _fork_count
    _fork_count += 1


if hasattr(os, "register_at_fork"):  # Not available on Windows.
    os.register_at_fork(after_in_child=_after_fork)


class Incoming(msgspec.Struct, frozen=True):
    """A server item: a response (`cid`), a delivery (`messages`) or a subscription error."""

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


_incoming_decoder = msgspec.json.Decoder(list[Incoming])


class Reply(msgspec.Struct, frozen=True):
    """A response, with the status and body of the corresponding HTTP route."""

    status: int
    body: dict[str, Any]
    again: bool = False
    """Whether the request was resent, in which case an earlier attempt may have succeeded."""

    @property
    def definite(self) -> bool:
        """Whether this error response guarantees that the request had no effect."""
        return self.body.get("definite") is not False


class NoResponseError(Exception):
    """A request did not receive a definite response.

    Attributes:
        sent: Whether the request may have taken effect.
        last: The last error response, if there was one.
        reason: Why the request failed early, if further waiting was pointless.
    """

    def __init__(self, sent: bool, last: Reply | None = None, reason: str = "") -> None:
        super().__init__(sent)
        self.sent = sent
        self.last = last
        self.reason = reason


class _PendingRequest:
    __slots__ = ("future", "item", "repeatable", "resent", "sent")

    def __init__(self, item: bytes, repeatable: bool) -> None:
        self.item = item
        self.repeatable = repeatable
        self.sent = self.resent = False
        self.future: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()


class StreamConnection:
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
        on_response: Callable[[int, Reply], None] | None = None,
        on_auth_failure: Callable[[Reply], None] = lambda reply: None,
    ) -> None:
        self._urls = list(urls)
        random.shuffle(self._urls)  # Spread clients over the nodes.
        self._tls = tls
        self._headers = {"Authorization": f"Bearer {token}"} if token is not None else {}
        self._auth_failures: set[str] = set()
        """The nodes that have rejected the token since the last successful connection."""
        self._non_node_urls: set[str] = set()
        self._items_at_connect = items_at_connect
        self._items_at_flush = items_at_flush
        self._on_delivery = on_delivery
        self._on_response = on_response
        self._on_auth_failure = on_auth_failure
        self._pending: dict[int, _PendingRequest] = {}
        self._batched: list[bytes] = []
        self._slots = asyncio.Semaphore(MAX_IN_FLIGHT)
        self._cid = 0
        self.connected = False
        self.closed = False
        self._fork_count = _fork_count
        self._flush_handle: asyncio.Handle | None = None
        self._wake = asyncio.Event()
        self._session: aiohttp.ClientSession | None = None
        self._ws: aiohttp.ClientWebSocketResponse | None = None
        self._runner: asyncio.Task[None] | None = None
        self.connections = 0
        """Number of connections made so far."""
        self.frames = 0
        """Number of frames sent so far."""
        self._last_error = ""

    def start(self) -> None:
        """Start connecting in the background. Requests wait until the connection is ready."""
        connector = aiohttp.TCPConnector(limit=0, ssl=self._tls or True)
        self._session = aiohttp.ClientSession(connector=connector)
        self._runner = asyncio.create_task(self._run(), name="queue-client")

    async def close(self) -> None:
        """Close the connection. Pending requests raise `NoResponseError`."""
        self.closed = True
        if self._flush_handle is not None:
            self._flush_handle.cancel()
        if self._runner is not None:
            self._runner.cancel()
            await asyncio.gather(self._runner, return_exceptions=True)
        if self._session is not None:
            await self._session.close()
        for pending in self._pending.values():
            if not pending.future.done():
                pending.future.set_exception(NoResponseError(pending.sent))
                pending.future.exception()  # Mark it as retrieved, since the caller may be gone.

    def disconnect_threadsafe(self) -> None:
        """Close the connection permanently from another thread, even if its loop is not running.

        This waits briefly for the node to close its side, after which it delivers no more messages.
        """
        self.closed = True
        sock = self._ws.get_extra_info("socket") if self._ws is not None else None
        if sock is None:
            return
        deadline_s = time.monotonic() + DISCONNECT_TIMEOUT_S
        # OSError means that the socket is already closed, or that the node did not respond.
        with suppress(OSError), sock.dup() as duplicate:
            duplicate.shutdown(socket.SHUT_WR)
            while (remaining_s := deadline_s - time.monotonic()) > 0:
                duplicate.settimeout(remaining_s)
                if not duplicate.recv(1 << 16):
                    break

    # --- Requests ---------------------------------------------------------------------------------

    def next_cid(self) -> int:
        """Return a new correlation ID for an item or a subscription."""
        self._cid += 1
        return self._cid

    async def request(self, item: dict[str, Any], *, repeatable: bool, timeout_s: float) -> Reply:
        """Send an item and return its response.

        Temporary errors (429, 503 and 507) are retried until the timeout expires. After a broken
        connection, the item is resent only if it is `repeatable`.

        Raises:
            NoResponseError: No definite response arrived in time.
        """
        in_doubt = False
        last_reply: Reply | None = None
        pending: _PendingRequest | None = None
        try:
            async with asyncio.timeout(timeout_s), self._slots:
                pause_s = RETRY_DELAY_RANGE_S[0]
                while True:
                    if self.closed:
                        raise NoResponseError(in_doubt, last_reply)
                    cid = self.next_cid()
                    pending = _PendingRequest(encode({**item, "cid": cid}), repeatable)
                    reply = await self._attempt(cid, pending)
                    if reply.status not in (429, 503, 507):
                        if in_doubt or pending.resent:
                            return msgspec.structs.replace(reply, again=True)
                        return reply
                    if not reply.definite and not repeatable:
                        raise NoResponseError(sent=True)
                    in_doubt |= not reply.definite
                    last_reply, pending = reply, None
                    await asyncio.sleep(pause_s * random.uniform(0.5, 1.0))  # noqa: S311 - jitter
                    pause_s = min(2 * pause_s, RETRY_DELAY_RANGE_S[1])
        except TimeoutError:
            in_doubt |= pending is not None and pending.sent
            if last_reply is not None and not in_doubt:
                return last_reply
            raise NoResponseError(in_doubt, last_reply) from None

    async def _attempt(self, cid: int, pending: _PendingRequest) -> Reply:
        """Send a request once, and wait for its response."""
        self._pending[cid] = pending
        self._batched.append(pending.item)
        pending.sent = self.connected
        self.flush_soon()
        try:
            return await pending.future
        finally:
            self._pending.pop(cid, None)

    def send_item(self, item: bytes) -> None:
        """Send an item without waiting or retrying. Do nothing if there is no connection."""
        if self.connected:
            self._batched.append(item)
            self.flush_soon()

    def flush_soon(self) -> None:
        """Schedule a flush: immediately if nothing is in flight, or else after `LINGER_S`."""
        if not self.connected or self._flush_handle is not None or self._fork_count != _fork_count:
            return
        loop = asyncio.get_running_loop()
        if len(self._pending) > len(self._batched):
            self._flush_handle = loop.call_later(LINGER_S, self._flush)
        else:
            self._flush_handle = loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_handle = None
        self._wake.set()

    # --- Connection management --------------------------------------------------------------------

    async def _run(self) -> None:
        backoff_s = RECONNECT_DELAY_RANGE_S[0]
        attempt = 0
        while not self.closed:
            url = self._urls[attempt % len(self._urls)]
            attempt += 1
            started_s = asyncio.get_running_loop().time()
            try:
                await self._run_connection(url)
            except (aiohttp.ClientError, OSError, TimeoutError, msgspec.MsgspecError) as error:
                status = error.status if isinstance(error, aiohttp.WSServerHandshakeError) else 0
                if status in AUTH_ERRORS:
                    self._record_auth_failure(url, Reply(status, {"error": AUTH_ERRORS[status]}))
                elif status in NOT_A_NODE_STATUSES and not self.connections:
                    # After an earlier successful connection, this status more likely comes from a
                    # load balancer without backends, so the client keeps retrying in that case.
                    self._record_non_node(url, status)
                description = f"{url}: {str(error) or type(error).__name__}"
                if description != self._last_error:  # Log each error once, not at every attempt.
                    self._last_error = description
                    log.warning("cannot connect to %s", description)
            if asyncio.get_running_loop().time() - started_s > RECONNECT_DELAY_RANGE_S[1]:
                backoff_s = RECONNECT_DELAY_RANGE_S[0]
            await asyncio.sleep(backoff_s * random.uniform(0.5, 1.0))  # noqa: S311 - jitter
            backoff_s = min(2 * backoff_s, RECONNECT_DELAY_RANGE_S[1])

    def _record_auth_failure(self, url: str, reply: Reply) -> None:
        """Record that a node rejected the token. Once all have, fail every pending request."""
        self._auth_failures.add(url)
        if self._auth_failures.issuperset(self._urls):
            self._auth_failures.clear()
            for pending in self._pending.values():
                if not pending.future.done():
                    pending.future.set_result(reply)
            self._on_auth_failure(reply)

    def _record_non_node(self, url: str, status: int) -> None:
        """Record that `url` is not a queue node. If no URL is one, fail every pending request."""
        self._non_node_urls.add(url)
        if self._non_node_urls.issuperset(self._urls):
            self._non_node_urls.clear()
            reason = f"{url} is not a message queue node: it responded to GET /stream with {status}"
            for pending in self._pending.values():
                if not pending.future.done():
                    pending.future.set_exception(NoResponseError(sent=False, reason=reason))

    async def _run_connection(self, url: str) -> None:
        """Connect to `url`, and exchange frames until the connection ends."""
        assert self._session is not None  # noqa: S101 - created by start()
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            ws = await self._session.ws_connect(
                f"{url}/stream",
                heartbeat=HEARTBEAT_S,
                compress=0,
                max_msg_size=MAX_INCOMING_FRAME_BYTES,
                headers=self._headers,
            )
        self._auth_failures.clear()
        self._ws = ws
        self.connections += 1
        self.connected = True
        # Resend the pending requests in their original order.
        self._batched = [*self._items_at_connect()]
        for pending in self._pending.values():
            self._batched.append(pending.item)
            pending.resent = pending.sent
            pending.sent = True
        self._wake.set()
        writer = asyncio.create_task(self._write(ws))
        try:
            async for frame in ws:
                if frame.type is not aiohttp.WSMsgType.TEXT:
                    break
                self._dispatch(_incoming_decoder.decode(frame.data))
        finally:
            self.connected = False
            writer.cancel()
            if self._fork_count == _fork_count:
                await asyncio.gather(writer, return_exceptions=True)
                with suppress(aiohttp.ClientError, OSError, TimeoutError):
                    await ws.close()
                self._on_disconnect(too_big=ws.close_code == aiohttp.WSCloseCode.MESSAGE_TOO_BIG)

    def _dispatch(self, items: list[Incoming]) -> None:
        """Pass each item of an incoming frame to its waiting request or to a callback."""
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
                    if self._on_response is not None:
                        self._on_response(item.cid, reply)
                elif not pending.future.done():
                    pending.future.set_result(reply)
            else:
                log.warning("the node rejected an item: %s", bytes(item.body).decode())
        if self._batched:  # These items were waiting for a response, so send them now.
            if self._flush_handle is not None:
                self._flush_handle.cancel()
            self._flush()

    async def _write(self, ws: aiohttp.ClientWebSocketResponse) -> None:
        """Send the batched items whenever a flush is due, split into frames of limited size."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            items, self._batched = [*self._batched, *self._items_at_flush()], []
            end = 0
            while end < len(items):
                size = 0
                start = end
                while end < len(items) and end - start < MAX_FRAME_ITEMS:
                    size += len(items[end])
                    if size > MAX_FRAME_BYTES and end > start:
                        break
                    end += 1
                text = b"[" + b",".join(items[start:end]) + b"]"
                self.frames += 1
                await ws.send_frame(text, aiohttp.WSMsgType.TEXT)

    def _on_disconnect(self, too_big: bool) -> None:
        """Fail the sent requests that cannot be resent. The others wait for the next connection.

        If the node closed the connection because a frame was too large, the largest request fails
        with 413.
        """
        largest_bytes = max(
            (len(pending.item) for pending in self._pending.values() if pending.sent), default=0
        )
        for pending in self._pending.values():
            if pending.future.done() or not pending.sent:
                continue
            if too_big and len(pending.item) == largest_bytes:
                error = {"error": "Request body too large"}
                pending.future.set_result(Reply(413, error))
            elif not pending.repeatable:
                pending.future.set_exception(NoResponseError(sent=True))
