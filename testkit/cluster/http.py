"""A minimal HTTP/1.1 JSON client that sends one request at a time over one connection.

Tests use it instead of aiohttp's client because it needs far less CPU time. It also never retries
implicitly and returns network errors as values, so a test can distinguish a failed operation from
one whose outcome is unknown.
"""

import asyncio
import ssl
from dataclasses import dataclass
from typing import Any, Final, Literal, cast
from urllib.parse import quote, urlsplit

import msgspec

type FailureKind = Literal["refused", "reset", "timeout", "protocol"]
MAX_HEADER_BYTES: Final = 65_536
_CONTENT_LENGTH: Final = b"\r\ncontent-length:"


class Reply:
    """An HTTP response. The headers are parsed on first access."""

    __slots__ = ("_head", "_headers", "body", "status")

    def __init__(self, status: int, head: bytes, body: bytes) -> None:
        self.status = status
        self.body = body
        self._head = head
        self._headers: dict[str, str] | None = None

    @property
    def headers(self) -> dict[str, str]:
        """The headers, keyed by lowercase name. Repeated headers are joined with ", "."""
        if self._headers is None:
            headers: dict[str, str] = {}
            for line in self._head.decode("latin-1").split("\r\n")[1:]:
                name, _, value = line.partition(":")
                name, value = name.strip().lower(), value.strip()
                headers[name] = f"{headers[name]}, {value}" if name in headers else value
            self._headers = headers
        return self._headers

    def __repr__(self) -> str:
        return f"Reply({self.status}, {self.headers}, {self.body[:2000]!r})"

    @property
    def json(self) -> Any:
        """The body parsed as JSON. Raises `msgspec.DecodeError` if it is not valid JSON."""
        return msgspec.json.decode(self.body)

    @property
    def text(self) -> str:
        """The body decoded as UTF-8."""
        return self.body.decode(errors="replace")

    @property
    def definite(self) -> bool:
        """Whether the response gives a definite outcome for the request.

        This is false for a 5xx response whose body has `"definite": false` or is not a JSON object.
        """
        if self.status < 500:
            return True
        try:
            parsed = self.json
        except msgspec.DecodeError:
            return False
        return isinstance(parsed, dict) and parsed.get("definite", True) is not False


@dataclass(frozen=True, slots=True)
class NoReply:
    """The outcome of a request that received no response.

    Attributes:
        kind: How the request failed.
        definite: True if the request was never sent, and therefore had no effect.
        reason: A description of the failure.
    """

    kind: FailureKind
    definite: bool
    reason: str = ""


type Outcome = Reply | NoReply


class _ExchangeError(Exception):
    """A failure that occurred after the request was sent, so the outcome is unknown."""

    def __init__(self, kind: FailureKind, reason: str) -> None:
        super().__init__(reason)
        self.kind: FailureKind = kind


class _Connection(asyncio.Protocol):
    """A connection that parses one response at a time.

    The body may be delimited by Content-Length, by chunked encoding or by the end of the stream.
    """

    def __init__(self) -> None:
        self.transport: asyncio.Transport | None = None
        self.closed = False
        self._loop = asyncio.get_running_loop()
        self._buffer = bytearray()
        self._waiter: asyncio.Future[Reply] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._expect_no_body = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Use cast(), because uvloop's transports do not inherit from asyncio.Transport.
        self.transport = cast(asyncio.Transport, transport)

    def send(
        self, request: bytes, *, expect_no_body: bool, timeout_s: float
    ) -> asyncio.Future[Reply]:
        """Send a request and return a future for the response.

        The future raises `_ExchangeError` if the exchange fails or times out.
        """
        assert self.transport is not None
        self._buffer.clear()
        self._expect_no_body = expect_no_body
        self._waiter = self._loop.create_future()
        # Use a plain timer, because asyncio.timeout() costs as much as the rest of the request.
        self._timer = self._loop.call_later(timeout_s, self._on_timeout, timeout_s)
        self.transport.write(request)
        return self._waiter

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        self._try_parse(at_eof=False)

    def eof_received(self) -> None:
        self._try_parse(at_eof=True)

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed = True
        self._try_parse(at_eof=True)
        self._fail(_ExchangeError("reset", str(exc or "connection closed without a response")))

    def close(self) -> None:
        self.closed = True
        self._stop_timer()
        if self.transport is not None:
            self.transport.abort()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_timeout(self, timeout_s: float) -> None:
        self._fail(_ExchangeError("timeout", f"no response within {timeout_s} s"))

    def _fail(self, error: _ExchangeError) -> None:
        self._stop_timer()
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_exception(error)

    def _try_parse(self, *, at_eof: bool) -> None:
        waiter = self._waiter
        if waiter is None or waiter.done():
            return
        try:
            parsed = _parse_response(
                self._buffer, expect_no_body=self._expect_no_body, at_eof=at_eof
            )
        except ValueError as error:
            self.close()
            waiter.set_exception(_ExchangeError("protocol", str(error)))
            return
        if parsed is not None:
            reply, keep_alive = parsed
            self._stop_timer()
            if not keep_alive:
                self.close()
            waiter.set_result(reply)


def _parse_response(
    buffer: bytearray, *, expect_no_body: bool, at_eof: bool
) -> tuple[Reply, bool] | None:
    """Parse the response in `buffer`.

    For speed, this searches for the few headers that affect framing instead of parsing all of them.

    Returns:
        The response and whether the connection can be reused, or None if the response is
        incomplete.

    Raises:
        ValueError: The data is not a valid HTTP response.
    """
    head_end = buffer.find(b"\r\n\r\n")
    if head_end < 0:
        if len(buffer) > MAX_HEADER_BYTES:
            raise ValueError("headers too large")
        return None
    head = bytes(buffer[:head_end])
    if not head.startswith(b"HTTP/1."):
        raise ValueError(f"not HTTP: {head[:80]!r}")
    # The status line has fixed offsets: in "HTTP/1.1 200", the minor version is at offset 7
    # and the status code starts at offset 9.
    status = int(head[9:12])
    lowercase_head = head.lower()
    keep_alive = b"\r\nconnection: close" not in lowercase_head and head[7:8] == b"1"
    body_start = head_end + 4
    if expect_no_body or status in (204, 304):
        return Reply(status, head, b""), keep_alive
    length_offset = lowercase_head.find(_CONTENT_LENGTH)
    if length_offset >= 0:
        line_end = lowercase_head.find(b"\r\n", length_offset + 2)
        value_start = length_offset + len(_CONTENT_LENGTH)
        length = int(lowercase_head[value_start : line_end if line_end >= 0 else None])
        if len(buffer) < body_start + length:
            return None
        return Reply(status, head, bytes(buffer[body_start : body_start + length])), keep_alive
    if b"\r\ntransfer-encoding: chunked" in lowercase_head:
        body = _decode_chunked(bytes(buffer[body_start:]))
        return None if body is None else (Reply(status, head, body), keep_alive)
    return (Reply(status, head, bytes(buffer[body_start:])), False) if at_eof else None


def _decode_chunked(body: bytes) -> bytes | None:
    """Decode a body with chunked transfer encoding, or return None if it is incomplete."""
    chunks: list[bytes] = []
    offset = 0
    while True:
        line_end = body.find(b"\r\n", offset)
        if line_end < 0:
            return None
        size = int(body[offset:line_end].split(b";")[0], 16)
        start = line_end + 2
        if len(body) < start + size + 2:
            return None
        if size == 0:
            return b"".join(chunks)
        chunks.append(body[start : start + size])
        offset = start + size + 2


class HttpClient:
    """A client with one keep-alive connection to one node.

    Concurrent requests need one client each. The client reconnects before a request if necessary,
    but never during one. `headers` are sent with every request.
    """

    def __init__(
        self,
        host: str,
        port: int,
        *,
        tls: ssl.SSLContext | None = None,
        headers: dict[str, str] | None = None,
        timeout_s: float = 10.0,
    ) -> None:
        self._host = host
        self._port = port
        self._tls = tls
        self._timeout_s = timeout_s
        self._connection: _Connection | None = None
        self._host_line = f"Host: {host}:{port}\r\n"
        self._default_headers = "".join(
            f"{name}: {value}\r\n" for name, value in (headers or {}).items()
        )
        self._encode = msgspec.json.Encoder().encode

    @classmethod
    def from_url(
        cls,
        url: str,
        *,
        tls: ssl.SSLContext | None = None,
        headers: dict[str, str] | None = None,
    ) -> HttpClient:
        """Create a client for the host and port of `url`.

        For an https URL, the certificate is not verified unless `tls` is given.
        """
        parts = urlsplit(url)
        if parts.scheme == "https" and tls is None:
            tls = unverified_tls_context()
        port = parts.port or (443 if parts.scheme == "https" else 80)
        return cls(parts.hostname or "127.0.0.1", port, tls=tls, headers=headers)

    @staticmethod
    def path_of(url: str) -> str:
        """Return the path and query string of a URL."""
        parts = urlsplit(url)
        return (parts.path or "/") + (f"?{parts.query}" if parts.query else "")

    async def get(self, path: str, *, timeout_s: float | None = None, **query: object) -> Outcome:
        """Send a GET request. Extra keyword arguments become URL-encoded query parameters."""
        if query:
            path += "?" + "&".join(
                f"{name}={quote(str(value), safe='')}" for name, value in query.items()
            )
        return await self.request("GET", path, timeout_s=timeout_s)

    async def post(self, path: str, body: Any, *, timeout_s: float | None = None) -> Outcome:
        """Send a POST request with `body` encoded as JSON."""
        return await self.request("POST", path, body=self._encode(body), timeout_s=timeout_s)

    async def request(
        self,
        method: str,
        path: str,
        *,
        body: bytes | None = None,
        headers: dict[str, str] | None = None,
        timeout_s: float | None = None,
    ) -> Outcome:
        """Send a request. Network and protocol errors are returned as `NoReply`, not raised.

        `path` is sent unchanged, so the caller must URL-encode it. The Content-Type is
        application/json unless `headers` overrides it.
        """
        effective_timeout_s = self._timeout_s if timeout_s is None else timeout_s
        header_lines = self._host_line
        if headers:
            if "Host" in headers:
                header_lines = ""
            header_lines += "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        if body is not None:
            if headers is None or "Content-Type" not in headers:
                header_lines += "Content-Type: application/json\r\n"
            header_lines += f"Content-Length: {len(body)}\r\n"
        head = f"{method} {path} HTTP/1.1\r\n{self._default_headers}{header_lines}\r\n"
        return await self._exchange(
            head.encode() + (body or b""), method == "HEAD", effective_timeout_s
        )

    async def raw(self, data: bytes, timeout_s: float = 5.0) -> Outcome:
        """Send `data` unchanged on a new connection and read one response."""
        self.close()
        outcome = await self._exchange(data, False, timeout_s)
        self.close()
        return outcome

    async def _exchange(self, request: bytes, expect_no_body: bool, timeout_s: float) -> Outcome:
        """Connect if necessary, send an encoded request, and return the outcome."""
        was_sent = False
        try:
            connection = self._connection
            if connection is None or connection.closed:
                async with asyncio.timeout(timeout_s):
                    connection = await self._connect()
            was_sent = True
            return await connection.send(
                request, expect_no_body=expect_no_body, timeout_s=timeout_s
            )
        except TimeoutError:
            self.close()
            return NoReply("timeout", True, f"could not connect within {timeout_s} s")
        except _ExchangeError as failure:
            self.close()
            return NoReply(failure.kind, False, str(failure))
        except OSError as error:
            self.close()
            kind: FailureKind = "refused" if isinstance(error, ConnectionRefusedError) else "reset"
            return NoReply(kind, not was_sent, str(error))
        except asyncio.CancelledError:
            self.close()
            raise

    async def _connect(self) -> _Connection:
        _, self._connection = await asyncio.get_running_loop().create_connection(
            _Connection, self._host, self._port, ssl=self._tls
        )
        return self._connection

    def close(self) -> None:
        """Close the connection. The next request opens a new one."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    async def __aenter__(self) -> HttpClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


def unverified_tls_context() -> ssl.SSLContext:
    """Return a TLS context that skips verification, for nodes with self-signed certificates."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
