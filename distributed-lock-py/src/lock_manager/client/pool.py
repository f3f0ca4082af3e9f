"""Connections to nodes, kept open: a request leaves by one that is idle, or by a new one.

A lock's way is two small requests, and most of their cost would be a general HTTP client. This one
knows what a lock client needs: JSON out, JSON back, one request at a time on a connection. Answers
are read by llhttp, so whatever a gateway says in between is understood.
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
OTHER_ADDRESS_S = 0.25  # a name's next address is tried beside the one before after so long
IDLE_S = 15.0  # shorter than whatever is in between forgets a connection


class Answer(NamedTuple):
    """What came back."""

    status: int
    body: dict[str, Any]  # empty if it is no JSON object
    own: bool  # certainly a lock node's


class Exchange:
    """One request that left for `url`, until it is answered or given up."""

    def __init__(self, url: str, sent_s: float, connection: _Connection) -> None:
        self.url = url
        self.sent_s = sent_s  # on the clock of leases
        self._connection: _Connection | None = connection
        self._outcome: Answer | OSError | None = None
        self._waiter: asyncio.Future[None] | None = None

    async def answer(self, within_s: float) -> Answer | None:
        """None: not yet; ask again. Raises OSError if the connection broke. Who is cancelled here
        hangs up."""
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
        """Nobody wants the answer any more, unless it is there."""
        if self._connection is not None:
            self._connection.close()

    def end(self, outcome: Answer | OSError) -> None:
        """Called by the connection, which is free for another one."""
        self._connection = None
        self._outcome = outcome
        if self._waiter is not None:
            _wake(self._waiter)


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


class Pool:
    """Connections to one URL. `seconds`: the clock of leases."""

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
        self._idle: deque[_Connection] = deque()  # the one that was used last is last
        self._tidying: asyncio.TimerHandle | None = None
        self._closed = False

    def send_now(self, method: str, path: str, body: bytes = b"") -> Exchange | None:
        """By an idle connection. None: there is none."""
        self._close_idle(IDLE_S)
        while self._idle:
            connection = self._idle.pop()
            if connection.is_open:
                return self._send(connection, method, path, body)
        return None

    async def send(self, method: str, path: str, body: bytes = b"") -> Exchange:
        """By a new connection if need be. Raises OSError or ValueError: it did not leave."""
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
            raise TimeoutError(f"no connection within {CONNECT_TIMEOUT_S:g} s") from None
        return connection

    def free(self, connection: _Connection) -> None:
        """It may be used again."""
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
        """What is under way goes on; its connection is closed after that."""
        self._closed = True
        self._close_idle(0)
        if self._tidying is not None:
            self._tidying.cancel()


class _Connection(asyncio.Protocol):
    """One connection, and what llhttp finds in the answers on it. `head`: of every request."""

    def __init__(self, pool: Pool, head: tuple[str, str]) -> None:
        self.idle_since_s = 0.0
        self._pool = pool
        self._prefix, self._lines = head
        self._transport: asyncio.Transport
        self._parser = httptools.HttpResponseParser(self)
        self._exchange: Exchange | None = None
        # Of the answer to that, as far as it is there:
        self._status = 0
        self._own = False
        self._has_end = False  # else it ends with the connection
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
        """What left may still arrive."""
        if self._transport.get_extra_info("sslcontext") is None:
            self._transport.close()
        else:
            self._transport.abort()  # `close` would wait for the other side's goodbye

    def _end(self, outcome: Answer | OSError) -> None:
        exchange, self._exchange = self._exchange, None
        if exchange is not None:
            exchange.end(outcome)

    # --- called by the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def connection_lost(self, error: Exception | None) -> None:
        if error is None and self._status and not self._has_end:
            self.on_message_complete()
        self._end(ConnectionResetError(str(error or "closed without an answer")))

    def data_received(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self._transport.abort()
            self._end(ConnectionAbortedError(f"no answer in HTTP: {error}"))

    # --- called by the parser

    def on_message_begin(self) -> None:
        if self._exchange is None:  # nobody asked; what follows could be taken for an answer
            self.close()

    def on_header(self, name: bytes, value: bytes) -> None:
        name = name.lower()
        if name == b"server":
            self._own = value == b"lock_manager"
        elif name in (b"content-length", b"transfer-encoding"):
            self._has_end = True

    def on_headers_complete(self) -> None:
        status = self._parser.get_status_code()
        self._status = status if status >= 200 else 0  # else the answer is yet to come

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
    """What stands in every request's head before its path, and after it up to the body's length."""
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
    """As `getaddrinfo` has them."""
    try:  # an address needs no name server, hence no thread
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        loop = asyncio.get_running_loop()
        return await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)


@cache
def _usual_tls() -> ssl.SSLContext:
    return ssl.create_default_context()
