"""Reads the heads of requests that say nothing unusual.

The header lines are parsed by llhttp, the parser that aiohttp has as well, once for all requests
that bring the same lines: a client's are the same all day long, but for those that name, trace or
sign each request: these few are cut out before, and the body's length with them. What is not
certain to mean nothing (any header that is not named here, a target with characters beyond RFC
3986, broken HTTP) is None, and somebody else's.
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
# Header -> whether this value is plain. Nothing else in a request's head may matter to a handler.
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
    # Handlers look at these, and must find the same text whichever way they came.
    **dict.fromkeys(
        b"idempotency-key x-read-from x-vault-token x-vault-request x-vault-namespace "
        b"traceparent tracestate "
        # What Amazon's SDKs bring beside their signature.
        b"x-amz-target x-amz-date x-amz-content-sha256 x-amz-security-token x-amz-user-agent "
        b"x-amzn-query-mode x-amzn-trace-id amz-sdk-invocation-id amz-sdk-request".split(),
        str.isascii,
    ),
}

# Whole lines, with nothing in them that a parser could see in another way.
_CHANGING = re.compile(
    rb"\r\n(X-Amz-Date|x-amz-date|amz-sdk-invocation-id|amz-sdk-request|traceparent|"
    rb"Idempotency-Key|idempotency-key|X-Request-Id|X-Request-ID|x-request-id|"
    rb"[Cc]ontent-[Ll]ength(?=: \d{1,9}\r)|[Aa]uthorization(?=: AWS4-)): "
    rb"([!-~][ -~]*)(?=\r\n[^ \t])"
)
_AS_PRINTABLE = bytes(byte if 32 <= byte < 127 else 32 for byte in range(256))


class Fields(msgspec.Struct, frozen=True, gc=False):
    """What the header lines of a plain request say."""

    length: int = 0  # of the body
    request_id: str = ""  # empty: it brought none
    authorization: str | None = None
    headers: Mapping[str, str] = NO_HEADERS  # all, for handlers; names in any case


class Joined(Mapping[str, str]):
    """The headers of a request that are its own, beside those that it shares with others."""

    __slots__ = ("_parts", "_places", "_shared")

    def __init__(
        self, places: Mapping[str, int], parts: Sequence[bytes], shared: Mapping[str, str]
    ) -> None:
        """`places`: where in `parts` the value of each name (in small letters) stands."""
        self._places = places
        self._parts = parts
        self._shared = shared

    def get(self, name: str, default: Any = None) -> Any:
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
    """What llhttp finds."""

    def __init__(self) -> None:
        self.found: list[tuple[bytes, bytes]] = []
        self.is_whole = False

    def on_header(self, name: bytes, value: bytes) -> None:
        self.found.append((name.lower(), value))

    def on_headers_complete(self) -> None:
        self.is_whole = True


def _parse(lines: bytes) -> Fields | None:
    """`lines`: from behind the request line up to and with the empty line. None: not plain."""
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
    """`LIST path …` (Vault's verb, which llhttp does not know) in the form that Vault has for such
    parsers: `GET path?list=true …`."""
    target, space, rest = data[5:].partition(b" ")
    return b"GET %s%slist=true%s%s" % (target, b"&" if b"?" in target else b"?", space, rest)


class _Layout(msgspec.Struct, frozen=True, gc=False):
    """Lines that differ only in some values, which stand at the same places each time."""

    cut: Callable[[bytes], tuple[bytes, ...]]  # into text, value, text, …
    texts: tuple[bytes, ...]
    places: Mapping[str, int]  # for `Joined`
    shared: Fields


_known: dict[bytes, Fields] = {}  # lines that will come again
_layouts: dict[int, _Layout] = {}  # by the length of the lines


def _read_new(lines: bytes) -> Fields | None:
    """The fields of lines that are not known."""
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
    """Parse lines whose layout is new as well, and remember what will come again."""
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
    """Method, target and fields of the head `data[:end]`. None: not plain."""
    first = _FIRST.match(data)
    if first is None:
        return None
    lines = data[first.end() : end]
    fields = _known.get(lines) or _read_new(lines)
    if fields is None:
        return None
    method, target = first.groups()
    return method.decode(), target.decode(), fields
