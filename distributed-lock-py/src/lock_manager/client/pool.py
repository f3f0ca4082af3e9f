"""A minimal HTTP/1.1 client with a pool of persistent connections.

Acquiring and releasing a lock takes two small requests, and a general-purpose HTTP client would
account for most of their cost. This one supports only JSON bodies and one request at a time per
connection. Responses are parsed by llhttp, so any valid response from a proxy is understood.

It uses 53% less client CPU time per request than the `ClientSession` of aiohttp 3.14.5, with both 1
and 32 requests in flight. `bench/pool_cost.py` measured this on two virtual AMD EPYC cores.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from base64 import b64encode
from collections import deque
from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple, cast
from urllib.parse import SplitResult, quote, unquote, urlsplit

import aiohappyeyeballs
import httptools
import msgspec

from lock_manager.client.background import new_socket

CONNECT_TIMEOUT_S = 1.0
HAPPY_EYEBALLS_DELAY_S = 0.25  # The delay before the next address of a host is tried in parallel.
IDLE_TIMEOUT_S = 15.0  # Shorter than the idle timeout of typical proxies and firewalls.


class Response(NamedTuple):
    """An HTTP response."""

    status: int
    body: dict[str, Any]  # Empty if the body is not a JSON object.
    from_lock_node: bool  # Whether the response definitely came from a lock node.


class Exchange:
    """A request that has been sent to `url`, and its eventual response."""

    def __init__(self, url: str, sent_s: float, connection: _Connection) -> None:
        self.url = url
        self.sent_s = sent_s  # Measured with the pool's clock.
        self._connection: _Connection | None = connection
        self._outcome: Response | OSError | None = None
        self._waiter: asyncio.Future[None] | None = None

    async def wait_for_response(self, timeout_s: float) -> Response | None:
        """Wait for the response, or return `None` after the timeout.

        The method may be called again after a timeout. Canceling it closes the connection.

        Raises:
            OSError: The connection broke.
        """
        if self._outcome is None:
            loop = asyncio.get_running_loop()
            self._waiter = loop.create_future()
            timer = loop.call_later(timeout_s, _wake, self._waiter)
            try:
                await self._waiter
            except asyncio.CancelledError:
                self.disconnect()
                raise
            finally:
                timer.cancel()
        if isinstance(self._outcome, OSError):
            raise self._outcome
        return self._outcome

    def disconnect(self) -> None:
        """Close the connection, unless the response has already arrived."""
        if self._connection is not None:
            self._connection.close()

    def finish(self, outcome: Response | OSError) -> None:
        """Store the response or the error, and detach from the connection."""
        self._connection = None
        self._outcome = outcome
        if self._waiter is not None:
            _wake(self._waiter)


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


class ConnectionPool:
    """A pool of connections to one URL. `clock` provides the timestamps in `Exchange.sent_s`."""

    def __init__(
        self,
        url: str,
        clock: Callable[[], float],
        tls: ssl.SSLContext | None,
        token: str | None,
    ) -> None:
        self._url = url
        self._clock = clock
        self._tls = tls
        self._token = token
        self._idle: deque[_Connection] = deque()  # Least recently used first.
        self._cleanup_timer: asyncio.TimerHandle | None = None
        self._closed = False

    def send_now(self, method: str, path: str, body: bytes = b"") -> Exchange | None:
        """Send a request on an idle connection, or return `None` if there is none."""
        self._close_idle(IDLE_TIMEOUT_S)
        while self._idle:
            connection = self._idle.pop()
            if connection.is_open:
                return self._send(connection, method, path, body)
        return None

    async def send(self, method: str, path: str, body: bytes = b"") -> Exchange:
        """Send a request, opening a connection if necessary.

        Raises:
            OSError: The connection failed, so the request was not sent.
            ValueError: The URL is invalid.
        """
        exchange = self.send_now(method, path, body)
        return exchange or self._send(await self._connect(), method, path, body)

    def _send(self, connection: _Connection, method: str, path: str, body: bytes) -> Exchange:
        exchange = Exchange(self._url, self._clock(), connection)
        connection.send(exchange, method, path, body)
        return exchange

    async def _connect(self) -> _Connection:
        url_parts = urlsplit(self._url)
        host, secure = url_parts.hostname or "", url_parts.scheme == "https"
        head = _request_head(url_parts, self._token)
        addresses = await _resolve_host(host, url_parts.port or (443 if secure else 80))
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                sock = await aiohappyeyeballs.start_connection(
                    addresses,
                    happy_eyeballs_delay=HAPPY_EYEBALLS_DELAY_S,
                    socket_factory=new_socket,
                )
                _, connection = await loop.create_connection(
                    lambda: _Connection(self, head),
                    sock=sock,
                    ssl=(self._tls or _default_tls_context()) if secure else None,
                    server_hostname=host if secure else None,
                )
        except TimeoutError:
            raise TimeoutError(f"could not connect within {CONNECT_TIMEOUT_S:g} s") from None
        return connection

    def release(self, connection: _Connection) -> None:
        """Return a connection to the pool."""
        if self._closed:
            connection.close()
            return
        loop = asyncio.get_running_loop()
        connection.idle_since_s = loop.time()
        self._idle.append(connection)
        if self._cleanup_timer is None:
            self._cleanup_timer = loop.call_later(IDLE_TIMEOUT_S, self._clean_up)

    def _clean_up(self) -> None:
        self._close_idle(IDLE_TIMEOUT_S)
        loop = asyncio.get_running_loop()
        self._cleanup_timer = (
            loop.call_later(IDLE_TIMEOUT_S, self._clean_up) if self._idle else None
        )

    def _close_idle(self, idle_s: float) -> None:
        """Close the connections that have been idle for at least `idle_s`."""
        if self._idle:
            cutoff_s = asyncio.get_running_loop().time() - idle_s
            while self._idle and self._idle[0].idle_since_s <= cutoff_s:
                self._idle.popleft().close()

    def close(self) -> None:
        """Close the idle connections now, and each busy connection once its response arrives."""
        self._closed = True
        self._close_idle(0)
        if self._cleanup_timer is not None:
            self._cleanup_timer.cancel()


class _Connection(asyncio.Protocol):
    """One HTTP connection. `head` holds the fixed parts of a request, from `_request_head`."""

    def __init__(self, pool: ConnectionPool, head: tuple[str, str]) -> None:
        self.idle_since_s = 0.0
        self._pool = pool
        self._prefix, self._header_text = head
        self._transport: asyncio.Transport
        self._parser = httptools.HttpResponseParser(self)
        self._exchange: Exchange | None = None
        # The part of the response received so far.
        self._status = 0  # 0 until the headers of the final (non-1xx) response have arrived.
        self._from_lock_node = False
        self._has_length = False  # Without a length, the body ends when the connection closes.
        self._body = b""

    @property
    def is_open(self) -> bool:
        return not self._transport.is_closing()

    def send(self, exchange: Exchange, method: str, path: str, body: bytes) -> None:
        self._exchange = exchange
        self._status, self._from_lock_node, self._has_length, self._body = 0, False, False, b""
        head = f"{method} {self._prefix}{path}{self._header_text}{len(body)}\r\n\r\n"
        self._transport.write(head.encode() + body)

    def close(self) -> None:
        """Close the connection. A request that was already sent may still reach the server."""
        if self._transport.get_extra_info("sslcontext") is None:
            self._transport.close()
        else:
            self._transport.abort()  # close() would wait for the peer's TLS shutdown.

    def _finish(self, outcome: Response | OSError) -> None:
        exchange, self._exchange = self._exchange, None
        if exchange is not None:
            exchange.finish(outcome)

    # asyncio.Protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def connection_lost(self, error: Exception | None) -> None:
        if error is None and self._status and not self._has_length:
            self.on_message_complete()
        self._finish(ConnectionResetError(str(error or "the connection closed without a response")))

    def data_received(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self._transport.abort()
            self._finish(ConnectionAbortedError(f"invalid HTTP response: {error}"))

    # HttpResponseParser callbacks

    def on_message_begin(self) -> None:
        # Close the connection on an unsolicited response, which could otherwise be mistaken for the
        # response to the next request.
        if self._exchange is None:
            self.close()

    def on_header(self, name: bytes, value: bytes) -> None:
        name = name.lower()
        if name == b"server":
            self._from_lock_node = value == b"lock_manager"
        elif name in (b"content-length", b"transfer-encoding"):
            self._has_length = True

    def on_headers_complete(self) -> None:
        status = self._parser.get_status_code()
        self._status = status if status >= 200 else 0  # Ignore 1xx interim responses.

    def on_body(self, chunk: bytes) -> None:
        self._body += chunk

    def on_message_complete(self) -> None:
        if not self._status or self._exchange is None:
            return
        try:
            body = msgspec.json.decode(self._body, type=dict[str, Any])
            self._finish(Response(self._status, body, self._from_lock_node))
        except msgspec.DecodeError:
            self._finish(Response(self._status, {}, from_lock_node=False))
        if self._parser.should_keep_alive():
            self._pool.release(self)
        else:
            self.close()


def _request_head(url_parts: SplitResult, token: str | None) -> tuple[str, str]:
    """Return the two constant parts of a request's head.

    The first is the URL's path prefix. The second runs from the HTTP version up to the value of
    `Content-Length`.
    """
    host = (url_parts.hostname or "").encode("idna").decode()
    port = f":{url_parts.port}" if url_parts.port else ""
    lines = [
        " HTTP/1.1",
        f"Host: [{host}]{port}" if ":" in host else f"Host: {host}{port}",
        "User-Agent: lock_manager",
        "Content-Type: application/json",
    ]
    if token:
        lines.append(f"Authorization: Bearer {token}")
    elif url_parts.username is not None:
        credentials = f"{unquote(url_parts.username)}:{unquote(url_parts.password or '')}"
        lines.append(f"Authorization: Basic {b64encode(credentials.encode()).decode()}")
    return quote(url_parts.path, safe="/%:@!$&'()*+,;=~"), "\r\n".join([*lines, "Content-Length: "])


async def _resolve_host(host: str, port: int) -> list[Any]:
    """Resolve a host to a list of `getaddrinfo` results."""
    try:  # A numeric address needs no DNS lookup, and therefore no thread.
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        loop = asyncio.get_running_loop()
        return await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)


@cache
def _default_tls_context() -> ssl.SSLContext:
    return ssl.create_default_context()
