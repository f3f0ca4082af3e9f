"""A minimal HTTP/1.1 client with a pool of persistent connections.

Acquiring and releasing a lock takes two small requests, and a general-purpose HTTP client would
account for most of their cost. This one supports only JSON bodies and one request at a time per
connection. Responses are parsed by llhttp, so any valid response from a proxy is understood.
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
OTHER_ADDRESS_S = 0.25  # The delay before the next address of a host is tried in parallel.
IDLE_S = 15.0  # Shorter than the idle timeout of typical proxies and firewalls.


class Answer(NamedTuple):
    """An HTTP response."""

    status: int
    body: dict[str, Any]  # Empty if the body is not a JSON object.
    own: bool  # Whether the response definitely came from a lock node.


class Exchange:
    """A request that has been sent to `url`, and its eventual response."""

    def __init__(self, url: str, sent_s: float, connection: _Connection) -> None:
        self.url = url
        self.sent_s = sent_s  # On the lease clock.
        self._connection: _Connection | None = connection
        self._outcome: Answer | OSError | None = None
        self._waiter: asyncio.Future[None] | None = None

    async def answer(self, within_s: float) -> Answer | None:
        """Wait for the response, or return `None` after the timeout.

        The method may be called again after a timeout. Canceling it closes the connection.

        Raises:
            OSError: The connection broke.
        """
        if self._outcome is None:
            loop = asyncio.get_running_loop()
            self._waiter = loop.create_future()
            timer = loop.call_later(within_s, _wake, self._waiter)
            try:
                await self._waiter
            except asyncio.CancelledError:
                self.hang_up()
                raise
            finally:
                timer.cancel()
        if isinstance(self._outcome, OSError):
            raise self._outcome
        return self._outcome

    def hang_up(self) -> None:
        """Close the connection, unless the response has already arrived."""
        if self._connection is not None:
            self._connection.close()

    def end(self, outcome: Answer | OSError) -> None:
        """Store the response or the error, and detach from the connection."""
        self._connection = None
        self._outcome = outcome
        if self._waiter is not None:
            _wake(self._waiter)


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


class Pool:
    """A pool of connections to one URL. `clock` is the lease clock."""

    def __init__(
        self,
        url: str,
        seconds: Callable[[], float],
        tls: ssl.SSLContext | None,
        token: str | None,
    ) -> None:
        self._url = url
        self._seconds = seconds
        self._tls = tls
        self._token = token
        self._idle: deque[_Connection] = deque()  # Least recently used first.
        self._tidying: asyncio.TimerHandle | None = None
        self._closed = False

    def send_now(self, method: str, path: str, body: bytes = b"") -> Exchange | None:
        """Send a request on an idle connection, or return `None` if there is none."""
        self._close_idle(IDLE_S)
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
        exchange = Exchange(self._url, self._seconds(), connection)
        connection.send(exchange, method, path, body)
        return exchange

    async def _connect(self) -> _Connection:
        where = urlsplit(self._url)
        host, secure = where.hostname or "", where.scheme == "https"
        head = _head(where, self._token)
        addresses = await _addresses(host, where.port or (443 if secure else 80))
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                connected = await aiohappyeyeballs.start_connection(
                    addresses, happy_eyeballs_delay=OTHER_ADDRESS_S, socket_factory=new_socket
                )
                _, connection = await loop.create_connection(
                    lambda: _Connection(self, head),
                    sock=connected,
                    ssl=(self._tls or _usual_tls()) if secure else None,
                    server_hostname=host if secure else None,
                )
        except TimeoutError:
            raise TimeoutError(f"could not connect within {CONNECT_TIMEOUT_S:g} s") from None
        return connection

    def free(self, connection: _Connection) -> None:
        """Return a connection to the pool."""
        if self._closed:
            connection.close()
            return
        loop = asyncio.get_running_loop()
        connection.idle_since_s = loop.time()
        self._idle.append(connection)
        if self._tidying is None:
            self._tidying = loop.call_later(IDLE_S, self._tidy)

    def _tidy(self) -> None:
        self._close_idle(IDLE_S)
        loop = asyncio.get_running_loop()
        self._tidying = loop.call_later(IDLE_S, self._tidy) if self._idle else None

    def _close_idle(self, for_s: float) -> None:
        if self._idle:
            before_s = asyncio.get_running_loop().time() - for_s
            while self._idle and self._idle[0].idle_since_s <= before_s:
                self._idle.popleft().close()

    def close(self) -> None:
        """Close the idle connections now, and each busy connection once its response arrives."""
        self._closed = True
        self._close_idle(0)
        if self._tidying is not None:
            self._tidying.cancel()


class _Connection(asyncio.Protocol):
    """One HTTP connection. `head` holds the fixed parts of a request, from `_request_head`."""

    def __init__(self, pool: Pool, head: tuple[str, str]) -> None:
        self.idle_since_s = 0.0
        self._pool = pool
        self._prefix, self._lines = head
        self._transport: asyncio.Transport
        self._parser = httptools.HttpResponseParser(self)
        self._exchange: Exchange | None = None
        # The part of the response received so far.
        self._status = 0
        self._own = False
        self._has_end = False  # Without a length, the body ends when the connection closes.
        self._body = b""

    @property
    def is_open(self) -> bool:
        return not self._transport.is_closing()

    def send(self, exchange: Exchange, method: str, path: str, body: bytes) -> None:
        self._exchange = exchange
        self._status, self._own, self._has_end, self._body = 0, False, False, b""
        head = f"{method} {self._prefix}{path}{self._lines}{len(body)}\r\n\r\n"
        self._transport.write(head.encode() + body)

    def close(self) -> None:
        """Close the connection. A request that was already sent may still reach the server."""
        if self._transport.get_extra_info("sslcontext") is None:
            self._transport.close()
        else:
            self._transport.abort()  # close() would wait for the peer's TLS shutdown.

    def _end(self, outcome: Answer | OSError) -> None:
        exchange, self._exchange = self._exchange, None
        if exchange is not None:
            exchange.end(outcome)

    # asyncio.Protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def connection_lost(self, error: Exception | None) -> None:
        if error is None and self._status and not self._has_end:
            self.on_message_complete()
        self._end(ConnectionResetError(str(error or "the connection closed without a response")))

    def data_received(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self._transport.abort()
            self._end(ConnectionAbortedError(f"invalid HTTP response: {error}"))

    # HttpResponseParser callbacks

    def on_message_begin(self) -> None:
        # An unsolicited response could be mistaken for the response to the next request.
        if self._exchange is None:
            self.close()

    def on_header(self, name: bytes, value: bytes) -> None:
        name = name.lower()
        if name == b"server":
            self._own = value == b"lock_manager"
        elif name in (b"content-length", b"transfer-encoding"):
            self._has_end = True

    def on_headers_complete(self) -> None:
        status = self._parser.get_status_code()
        self._status = status if status >= 200 else 0  # Ignore 1xx interim responses.

    def on_body(self, part: bytes) -> None:
        self._body += part

    def on_message_complete(self) -> None:
        if not self._status or self._exchange is None:
            return
        try:
            body = msgspec.json.decode(self._body, type=dict[str, Any])
            self._end(Answer(self._status, body, self._own))
        except msgspec.DecodeError:
            self._end(Answer(self._status, {}, own=False))
        if self._parser.should_keep_alive():
            self._pool.free(self)
        else:
            self.close()


def _head(where: SplitResult, token: str | None) -> tuple[str, str]:
    """Return the request text before the path, and from the path to the content length."""
    host = (where.hostname or "").encode("idna").decode()
    port = f":{where.port}" if where.port else ""
    lines = [
        " HTTP/1.1",
        f"Host: [{host}]{port}" if ":" in host else f"Host: {host}{port}",
        "User-Agent: lock_manager",
        "Content-Type: application/json",
    ]
    if token:
        lines.append(f"Authorization: Bearer {token}")
    elif where.username is not None:
        pair = f"{unquote(where.username)}:{unquote(where.password or '')}"
        lines.append(f"Authorization: Basic {b64encode(pair.encode()).decode()}")
    return quote(where.path, safe="/%:@!$&'()*+,;=~"), "\r\n".join([*lines, "Content-Length: "])


async def _addresses(host: str, port: int) -> list[Any]:
    """Resolve a host to a list of `getaddrinfo` results."""
    try:  # A numeric address needs no DNS lookup, and therefore no thread.
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        loop = asyncio.get_running_loop()
        return await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)


@cache
def _usual_tls() -> ssl.SSLContext:
    return ssl.create_default_context()
