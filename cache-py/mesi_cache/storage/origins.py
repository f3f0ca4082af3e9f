"""Main memory elsewhere: whatever answers GET, PUT and DELETE by HTTP. (Redis: redis_origin.py.)

An `Origin` keeps plain JSON values and knows nothing of versions. What is not JSON there is text,
and becomes a JSON string here. It is somebody else's too: what others put there is never undone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Protocol, TypeVar
from urllib.parse import quote

import aiohttp
import msgspec
from yarl import URL

from mesi_cache.core.records import compact
from mesi_cache.storage.store import StoreUnavailable

TIMEOUT_S = 2.0
AT_ONCE = 64
PROBE = "mesi_cache-probe"  # a key that nobody needs to have: any answer shows that the store works

# Percent-encoded or not, servers take these for the folder above: it is not ours to touch.
_DOTS = frozenset({".", ".."})

T = TypeVar("T")


class Refused(Exception):
    """The origin will not take this change, now or later."""


@dataclass(frozen=True, slots=True)
class Held:
    """What an origin has of a key. `left_ms`: until it forgets that by itself; 0: never; None: it
    knows no deadlines."""

    value: bytes
    left_ms: int | None = None


@dataclass(frozen=True, slots=True)
class Change:
    """What an origin is asked to have from now on; `value` None: nothing.

    `left_ms`: for how long (0: for ever), where it knows deadlines. `only`: the digests of what may
    be removed; anything else there is somebody else's, and so is, if `left_ms` is given as well,
    what would stay there longer.
    """

    key: str
    value: bytes | None
    left_ms: int = 0
    only: frozenset[bytes] | None = None


Taken = Refused | StoreUnavailable | None


class Origin(Protocol):
    """Values by key. Each call answers for each key on its own, in the order asked for."""

    warnings: Sequence[str]  # in what it promises less than a store should; known after `meet`
    keep_ms: float  # how long what it has taken may still be lost with its process; inf: always

    async def meet(self, home: str) -> bool:
        """Comes first, once. Has `home` been here before, as far as the store can tell? From now on
        it has. Raises StoreUnavailable."""

    async def mark(self, home: str) -> int:
        """The last `set_mark` that it remembers. Raises StoreUnavailable."""

    async def set_mark(self, home: str, mark: int) -> None:
        """While it remembers this, it has lost no earlier change. Raises StoreUnavailable."""

    async def get(self, keys: Sequence[str]) -> list[Held | StoreUnavailable | None]:
        """The values as JSON text; None where there is none."""

    async def put(self, changes: Sequence[Change]) -> list[Taken]:
        """Make each change."""

    async def check(self) -> None:
        """Raises StoreUnavailable, with the reason, if nothing at all can be had there now."""

    async def stop(self) -> None:
        """Close connections."""


class HttpOrigin:
    """`GET url/key` (404 and 410: absent), `PUT url/key`, `DELETE url/key`, keys percent-encoded.
    An origin that answers a change with another 4xx, or 501, does not take it."""

    warnings: Sequence[str] = ()
    keep_ms = 0.0

    def __init__(self, url: str, max_bytes: int) -> None:
        self._url = url.rstrip("/")
        self._max_bytes = max_bytes
        self._session: aiohttp.ClientSession | None = None
        self._probed = False
        self._at_once = asyncio.Semaphore(AT_ONCE)

    async def get(self, keys: Sequence[str]) -> list[Held | StoreUnavailable | None]:
        return await asyncio.gather(*(self._guarded(self._get, key) for key in keys))

    async def put(self, changes: Sequence[Change]) -> list[Taken]:
        return await asyncio.gather(*(self._guarded(self._put, each) for each in changes))

    async def meet(self, home: str) -> bool:
        return False  # there is no place for such a note

    async def mark(self, home: str) -> int:
        return 0

    async def set_mark(self, home: str, mark: int) -> None:
        pass

    async def check(self) -> None:
        answer = await self._guarded(self._probe)
        if answer is not None:
            raise answer

    async def stop(self) -> None:
        if self._session is not None:
            await self._session.close()

    async def _guarded(
        self, call: Callable[..., Awaitable[T]], *arguments: object
    ) -> T | StoreUnavailable:
        try:
            async with self._at_once, asyncio.timeout(TIMEOUT_S):
                return await call(*arguments)
        except aiohttp.ClientConnectorError as e:
            return StoreUnavailable(f"{self._url}: {e}", late=False)
        except TimeoutError:
            return StoreUnavailable(f"{self._url}: no answer within {TIMEOUT_S:g} s")
        except (aiohttp.ClientError, OSError, StoreUnavailable) as e:
            return StoreUnavailable(f"{self._url}: {str(e) or type(e).__name__}")

    async def _probe(self) -> None:
        if not self._probed:  # the look at the start costs a sound origin no fetch
            self._probed = True
            async with self._request("HEAD", PROBE) as answer:
                if answer.status < 300 or answer.status in (404, 410):
                    return
        async with self._request("GET", PROBE) as answer:
            if answer.status >= 500 or answer.status in (401, 403, 407, 429):
                raise StoreUnavailable(f"GET answered {answer.status}")
            _check_redirect("GET", answer)

    async def _get(self, key: str) -> Held | None:
        if key in _DOTS:
            return None
        value, _ = await self._found(key)
        if value is not None and len(value) > self._max_bytes:
            raise StoreUnavailable(f"a value of more than {self._max_bytes} bytes")
        return None if value is None else Held(as_json(value))

    async def _found(self, key: str) -> tuple[bytes | None, str]:
        """The body, cut off just above the limit, and the origin's name for it (ETag)."""
        async with self._request("GET", key) as answer:
            if answer.status in (404, 410):
                return None, ""
            _check_redirect("GET", answer)
            if answer.status != 200:
                raise StoreUnavailable(f"GET answered {answer.status}")
            body = await answer.content.read(self._max_bytes + 1)
            while len(body) <= self._max_bytes and not answer.content.at_eof():
                body += await answer.content.read(self._max_bytes + 1 - len(body))
        return body, answer.headers.get("ETag", "")

    async def _put(self, change: Change) -> Refused | None:
        if change.key in _DOTS:
            return Refused("no path can end in this key")
        headers = {}
        if change.only is not None:
            there, etag = await self._found(change.key)
            if not is_among(there, change.only):
                return None
            if etag:
                headers["If-Match"] = etag
        method = "DELETE" if change.value is None else "PUT"
        async with self._request(method, change.key, change.value, headers) as answer:
            status = answer.status
            _check_redirect(method, answer)
        if status < 300 or (change.value is None and status in (404, 410, 412)):
            return None
        if status in (408, 425, 429) or (status >= 500 and status != 501):
            raise StoreUnavailable(f"{method} answered {status}")
        return Refused(f"{method} answered {status}")

    def _request(
        self, method: str, key: str, body: bytes | None = None, more: dict[str, str] | None = None
    ) -> Any:
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=AT_ONCE),
                auto_decompress=False,
                cookie_jar=aiohttp.DummyCookieJar(),
            )
        # `encoded`: aiohttp would turn %2F and the like back into what they stand for.
        url = URL(f"{self._url}/{quote(key, safe='')}", encoded=True)
        # A little that unpacks into a lot is no value.
        headers = {"Accept-Encoding": "identity", **(more or {})}
        if body is not None:
            headers["Content-Type"] = "application/json"
        return self._session.request(method, url, data=body, headers=headers, allow_redirects=False)


def _check_redirect(method: str, answer: aiohttp.ClientResponse) -> None:
    if 300 <= answer.status < 400:
        where = answer.headers.get("Location", "")[:256]
        raise StoreUnavailable(
            f"{method} answered {answer.status}, a redirect{where and f' to {where}'}: "
            "--store has to name the place itself",
            late=False,
        )


def digest(value: bytes | None) -> bytes | None:
    """By what a value is recognised that is stored elsewhere; None: absent."""
    return None if value is None else blake2b(value, digest_size=16).digest()


def is_among(body: bytes | None, digests: frozenset[bytes]) -> bool:
    """Whether what an origin has is one of these values."""
    try:
        return body is not None and digest(as_json(body)) in digests
    except StoreUnavailable:  # no value at all
        return False


def as_json(body: bytes) -> bytes:
    """`body` compact if it is JSON, else as a JSON string; StoreUnavailable if it is no text."""
    try:
        return compact(body)
    except (msgspec.MsgspecError, UnicodeError, RecursionError, OverflowError):
        pass
    try:
        return msgspec.json.encode(body.decode())
    except (UnicodeError, msgspec.MsgspecError):
        raise StoreUnavailable("a value that is neither JSON nor text") from None
