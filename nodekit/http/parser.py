"""A caching parser for the heads of simple HTTP requests.

A request is simple if it has only headers listed in `_SIMPLE_HEADERS` and its target has only
characters that RFC 3986 allows. For any other request, including malformed ones, the parser returns
None and the server falls back to aiohttp.

Headers are parsed by llhttp, which aiohttp uses too. A client sends nearly the same header block
with every request, so each distinct block is parsed once and then cached. A few headers differ per
request because they identify, trace or sign it. Their values and the content length are extracted
by position, and only the rest of the block is cached.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import Any

import httptools
import msgspec
from multidict import CIMultiDict, CIMultiDictProxy

from .errors import PROBLEM, REQUEST_ID
from .request import NO_HEADERS

MAX_LINES_BYTES = 2048
MAX_KNOWN = 4096
_FIRST = re.compile(
    rb"(GET|POST|PUT|DELETE) (/[A-Za-z0-9._~:/?@!$&'()*+,;=%-]*) HTTP/1\.1\r\n", re.ASCII
)
_CHARSET = re.compile(r"[^;]*(?:;\s*charset=\"?utf-?8\"?\s*)?", re.ASCII | re.IGNORECASE)
# Maps each supported header to a check of its value. The fast path must reject any header or value
# that could change how a request is handled.
_PLAIN: dict[bytes, Callable[[str], object]] = {
    b"host": bool,
    b"content-length": str.isdigit,
    b"content-type": _CHARSET.fullmatch,
    b"connection": lambda value: value.lower() == "keep-alive",
    b"accept": lambda value: PROBLEM not in value,
    b"authorization": bool,
    b"x-request-id": REQUEST_ID.fullmatch,
    **dict.fromkeys(
        b"user-agent accept-encoding accept-language cache-control pragma via forwarded x-real-ip "
        b"baggage sentry-trace sec-fetch-mode x-forwarded-for x-forwarded-host x-forwarded-port "
        b"x-forwarded-proto x-forwarded-server".split(),
        lambda _: True,
    ),
    # Handlers read these headers. Restricting them to ASCII ensures that the fast path and aiohttp
    # decode them identically.
    **dict.fromkeys(
        b"idempotency-key x-read-from x-vault-token x-vault-request x-vault-namespace "
        b"traceparent tracestate "
        # Sent by the AWS SDKs along with the signature.
        b"x-amz-target x-amz-date x-amz-content-sha256 x-amz-security-token x-amz-user-agent "
        b"x-amzn-query-mode x-amzn-trace-id amz-sdk-invocation-id amz-sdk-request".split(),
        str.isascii,
    ),
}

# Matches only whole lines of printable ASCII without folding, which all parsers interpret alike.
_CHANGING = re.compile(
    rb"\r\n(X-Amz-Date|x-amz-date|amz-sdk-invocation-id|amz-sdk-request|traceparent|"
    rb"Idempotency-Key|idempotency-key|X-Request-Id|X-Request-ID|x-request-id|"
    rb"[Cc]ontent-[Ll]ength(?=: \d{1,9}\r)|[Aa]uthorization(?=: AWS4-)): "
    rb"([!-~][ -~]*)(?=\r\n[^ \t])"
)
_AS_PRINTABLE = bytes(byte if 32 <= byte < 127 else 32 for byte in range(256))


class Fields(msgspec.Struct, frozen=True, gc=False):
    """The headers of a simple request."""

    length: int = 0  # Content-Length.
    request_id: str = ""  # Empty if the client sent none.
    authorization: str | None = None
    headers: Mapping[str, str] = NO_HEADERS  # All headers, with case-insensitive names.


class Joined(Mapping[str, str]):
    """A view that combines the per-request headers with the cached ones."""

    __slots__ = ("_parts", "_places", "_shared")

    def __init__(
        self, places: Mapping[str, int], parts: Sequence[bytes], shared: Mapping[str, str]
    ) -> None:
        """Create the view.

        `positions` maps each lowercase name to the index of its value in `parts`.
        """
        self._places = places
        self._parts = parts
        self._shared = shared

    def get(self, name: str, default: Any = None) -> Any:
        """Return the value of a header, ignoring the case of its name."""
        place = self._places.get(name.lower())
        if place is None:
            return self._shared.get(name, default)
        return self._parts[place].decode().strip()

    def __getitem__(self, name: str) -> str:
        found: str | None = self.get(name)
        if found is None:
            raise KeyError(name)
        return found

    def __iter__(self) -> Iterator[str]:
        yield from self._places
        yield from self._shared

    def __len__(self) -> int:
        return len(self._places) + len(self._shared)


class _Lines:
    """The callback object for llhttp."""

    def __init__(self) -> None:
        self.found: list[tuple[bytes, bytes]] = []
        self.is_whole = False

    def on_header(self, name: bytes, value: bytes) -> None:
        self.found.append((name.lower(), value))

    def on_headers_complete(self) -> None:
        self.is_whole = True


def _parse(lines: bytes) -> Fields | None:
    """Parse a header block, including its final empty line. Return None if it is not simple."""
    parsed = _Lines()
    try:
        httptools.HttpRequestParser(parsed).feed_data(b"POST / HTTP/1.1\r\n" + lines)
    except (httptools.HttpParserError, httptools.HttpParserUpgrade):
        return None
    headers = {name: value.decode("latin-1") for name, value in parsed.found}
    if not parsed.is_whole or len(headers) < len(parsed.found) or b"host" not in headers:
        return None
    if not all(name in _PLAIN and _PLAIN[name](value) for name, value in headers.items()):
        return None
    return Fields(
        int(headers.get(b"content-length", 0)),
        headers.get(b"x-request-id", ""),
        headers.get(b"authorization"),
        CIMultiDictProxy(CIMultiDict((n.decode(), value) for n, value in headers.items())),
    )


def without_list(data: bytes) -> bytes:
    """Rewrite `LIST path` to `GET path?list=true`.

    llhttp does not support Vault's LIST method. Vault defines the second form for such parsers.
    """
    target, space, rest = data[5:].partition(b" ")
    return b"GET %s%slist=true%s%s" % (target, b"&" if b"?" in target else b"?", space, rest)


class _Layout(msgspec.Struct, frozen=True, gc=False):
    """A template for header blocks that differ only in values at fixed offsets."""

    cut: Callable[[bytes], tuple[bytes, ...]]  # Returns fixed parts and values alternately.
    texts: tuple[bytes, ...]
    places: Mapping[str, int]  # See `MergedHeaders`.
    shared: Fields


_known: dict[bytes, Fields] = {}  # Header blocks that are likely to recur unchanged.
_layouts: dict[int, _Layout] = {}  # Indexed by the length of the block.


def _read_new(lines: bytes) -> Fields | None:
    """Parse a header block that is not in the cache, using a known layout if one matches."""
    layout = _layouts.get(len(lines))
    if layout is None or (parts := layout.cut(lines))[::2] != layout.texts:
        return _learn(lines)
    values = b"".join(parts[1::2])
    if values.translate(_AS_PRINTABLE) != values:
        return None
    places, shared = layout.places, layout.shared
    length, request_id, authorization = shared.length, shared.request_id, shared.authorization
    if place := places.get("content-length"):
        if not parts[place].isdigit():
            return None
        length = int(parts[place])
    if place := places.get("x-request-id"):
        request_id = parts[place].decode()
        if not REQUEST_ID.fullmatch(request_id):
            return None
    if place := places.get("authorization"):
        authorization = parts[place].decode().strip()
    return Fields(length, request_id, authorization, Joined(places, parts, shared.headers))


def _learn(lines: bytes) -> Fields | None:
    """Parse a header block with a new layout, and cache the block or its layout."""
    if len(lines) > MAX_LINES_BYTES:
        return None
    changing = list(_CHANGING.finditer(lines))
    places = {line[1].decode().lower(): 2 * nth + 1 for nth, line in enumerate(changing)}
    if places.keys() <= {"content-length"}:
        fields = _parse(lines)
        if fields is not None:
            if len(_known) >= MAX_KNOWN:
                _known.clear()
            _known[lines] = fields
        return fields
    shared = _parse_shared(_CHANGING.sub(b"", lines))
    if shared is None or len(places) < len(changing) or any(n in shared.headers for n in places):
        return None
    ends = [0, *(end for line in changing for end in line.span(2)), len(lines)]
    cut = struct.Struct("".join(f"{end - start}s" for start, end in pairwise(ends))).unpack
    _layouts[len(lines)] = _Layout(cut, cut(lines)[::2], places, shared)
    return _read_new(lines)


_parse_shared = lru_cache(maxsize=MAX_KNOWN)(_parse)


def read_head(data: bytes, end: int) -> tuple[str, str, Fields] | None:
    """Return the method, target and headers in `data[:end]`, or None if the request is not simple."""
    first = _FIRST.match(data)
    if first is None:
        return None
    lines = data[first.end() : end]
    fields = _known.get(lines) or _read_new(lines)
    if fields is None:
        return None
    method, target = first.groups()
    return method.decode(), target.decode(), fields
