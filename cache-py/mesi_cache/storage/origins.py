"""The interface of an origin, and its HTTP implementation.

An origin is an external store that holds plain JSON values and has no notion of versions. Content
that is not JSON is read as a JSON string. Other applications may write to the origin too, and the
cache never undoes their writes. See `redis_origin.py` for Redis.

A *home* is a cache node that writes its keys to the origin. A *marker* is an increasing number that
a home stores after its writes, so that it can detect when the origin has lost them.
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
from mesi_cache.storage.store import StoreUnavailableError

TIMEOUT_S = 2.0
MAX_CONCURRENT_REQUESTS = 64
PROBE_KEY = "mesi_cache-probe"  # Need not exist. A 404 also shows that the origin works.

# Servers treat these as relative path segments even when they are percent-encoded, so a request for
# them would reach a resource outside of the store.
_DOT_SEGMENTS = frozenset({".", ".."})

T = TypeVar("T")


class WriteRejectedError(Exception):
    """The origin has rejected a write permanently."""


@dataclass(frozen=True, slots=True)
class OriginValue:
    """A value read from an origin.

    `ttl_ms` is the time until the origin expires it. It is 0 if the value does not expire, and None
    if the origin does not support expiry.
    """

    value: bytes
    ttl_ms: int | None = None


@dataclass(frozen=True, slots=True)
class OriginWrite:
    """A write to an origin, or a delete if `value` is None.

    For a write, `ttl_ms` is the time to live on origins that support expiry (0 for none).

    A delete with `only_digests` is conditional: it removes the value only if its digest is in that
    set and, if `ttl_ms` is not 0, only if it expires within `ttl_ms`. Any other value was written
    by another application.
    """

    key: str
    value: bytes | None
    ttl_ms: int = 0
    only_digests: frozenset[bytes] | None = None


PutResult = WriteRejectedError | StoreUnavailableError | None  # None means success.


class Origin(Protocol):
    """An external key-value store. Batch methods return one result per key, in order."""

    warnings: Sequence[str]  # Durability warnings, available after `register`.
    loss_window_ms: float  # How long an accepted write can still be lost. May be infinite.

    async def register(self, home: str) -> bool:
        """Register `home` with the origin. This is called once, before any other method.

        Returns:
            Whether the origin knows that `home` has registered before.

        Raises:
            StoreUnavailableError: The origin is unavailable.
        """

    async def get_marker(self, home: str) -> int:
        """Return the last marker of `home` that the origin has, or 0."""

    async def set_marker(self, home: str, marker: int) -> None:
        """Store a marker. As long as the origin has it, no earlier write has been lost."""

    async def get(self, keys: Sequence[str]) -> list[OriginValue | StoreUnavailableError | None]:
        """Return the values of `keys` as JSON text, with None for absent keys."""

    async def put(self, changes: Sequence[OriginWrite]) -> list[PutResult]:
        """Apply `changes`. Return None for each success and an exception for each failure."""

    async def check(self) -> None:
        """Raise `StoreUnavailableError` if the origin as a whole is unavailable."""

    async def stop(self) -> None:
        """Close network connections."""


class HttpOrigin:
    """An `Origin` that uses `GET`, `PUT` and `DELETE` on `url/key`.

    Keys are percent-encoded. 404 and 410 mean that a key is absent. A write is rejected permanently
    if the response is 501 or a 4xx status other than 408, 425 and 429.
    """

    warnings: Sequence[str] = ()
    loss_window_ms = 0.0

    def __init__(self, url: str, max_bytes: int) -> None:
        self._url = url.rstrip("/")
        self._max_bytes = max_bytes
        self._session: aiohttp.ClientSession | None = None
        self._probed = False
        self._request_slots = asyncio.Semaphore(MAX_CONCURRENT_REQUESTS)

    async def get(self, keys: Sequence[str]) -> list[OriginValue | StoreUnavailableError | None]:
        """Fetch `keys` concurrently."""
        return await asyncio.gather(*(self._call_with_timeout(self._get, key) for key in keys))

    async def put(self, changes: Sequence[OriginWrite]) -> list[PutResult]:
        """Apply `changes` concurrently."""
        return await asyncio.gather(
            *(self._call_with_timeout(self._put, change) for change in changes)
        )

    async def register(self, home: str) -> bool:
        """Return False, because an HTTP origin has nowhere to record registrations."""
        return False

    async def get_marker(self, home: str) -> int:
        """Return 0, because an HTTP origin does not store markers."""
        return 0

    async def set_marker(self, home: str, marker: int) -> None:
        """Do nothing, because an HTTP origin does not store markers."""

    async def check(self) -> None:
        """Raise `StoreUnavailableError` if a probe request fails."""
        error = await self._call_with_timeout(self._probe)
        if error is not None:
            raise error

    async def stop(self) -> None:
        """Close the HTTP session."""
        if self._session is not None:
            await self._session.close()

    async def _call_with_timeout(
        self, function: Callable[..., Awaitable[T]], *args: object
    ) -> T | StoreUnavailableError:
        try:
            async with self._request_slots, asyncio.timeout(TIMEOUT_S):
                return await function(*args)
        except aiohttp.ClientConnectorError as e:
            return StoreUnavailableError(f"{self._url}: {e}", may_take_effect=False)
        except TimeoutError:
            return StoreUnavailableError(f"{self._url}: no response within {TIMEOUT_S:g} s")
        except (aiohttp.ClientError, OSError, StoreUnavailableError) as e:
            return StoreUnavailableError(f"{self._url}: {str(e) or type(e).__name__}")

    async def _probe(self) -> None:
        if not self._probed:  # Try HEAD first, so that a startup costs a healthy origin no GET.
            self._probed = True
            async with self._request("HEAD", PROBE_KEY) as response:
                if response.status < 300 or response.status in (404, 410):
                    return
        async with self._request("GET", PROBE_KEY) as response:
            if response.status >= 500 or response.status in (401, 403, 407, 429):
                raise StoreUnavailableError(f"GET returned {response.status}")
            _check_redirect("GET", response)

    async def _get(self, key: str) -> OriginValue | None:
        if key in _DOT_SEGMENTS:
            return None
        value, _ = await self._fetch(key)
        if value is not None and len(value) > self._max_bytes:
            raise StoreUnavailableError(f"the value is larger than {self._max_bytes} bytes")
        return None if value is None else OriginValue(as_json(value))

    async def _fetch(self, key: str) -> tuple[bytes | None, str]:
        """Return the body and the ETag. The body is truncated one byte above the size limit."""
        async with self._request("GET", key) as response:
            if response.status in (404, 410):
                return None, ""
            _check_redirect("GET", response)
            if response.status != 200:
                raise StoreUnavailableError(f"GET returned {response.status}")
            body = await response.content.read(self._max_bytes + 1)
            while len(body) <= self._max_bytes and not response.content.at_eof():
                body += await response.content.read(self._max_bytes + 1 - len(body))
        return body, response.headers.get("ETag", "")

    async def _put(self, change: OriginWrite) -> WriteRejectedError | None:
        if change.key in _DOT_SEGMENTS:
            return WriteRejectedError("the key is not a valid URL path segment")
        headers = {}
        if change.only_digests is not None:
            current, etag = await self._fetch(change.key)
            if not matches_digest(current, change.only_digests):
                return None
            if etag:
                headers["If-Match"] = etag
        method = "DELETE" if change.value is None else "PUT"
        async with self._request(method, change.key, change.value, headers) as response:
            status = response.status
            _check_redirect(method, response)
        # A delete is also complete if the key is absent, or another application changed it (412).
        if status < 300 or (change.value is None and status in (404, 410, 412)):
            return None
        if status in (408, 425, 429) or (status >= 500 and status != 501):
            raise StoreUnavailableError(f"{method} returned {status}")
        return WriteRejectedError(f"{method} returned {status}")

    def _request(
        self,
        method: str,
        key: str,
        body: bytes | None = None,
        extra_headers: dict[str, str] | None = None,
    ) -> Any:
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=MAX_CONCURRENT_REQUESTS),
                auto_decompress=False,
                cookie_jar=aiohttp.DummyCookieJar(),
            )
        # Without `encoded=True`, aiohttp would decode escapes such as %2F.
        url = URL(f"{self._url}/{quote(key, safe='')}", encoded=True)
        # Disable compression, which could expand a small response beyond the size limit.
        headers = {"Accept-Encoding": "identity", **(extra_headers or {})}
        if body is not None:
            headers["Content-Type"] = "application/json"
        return self._session.request(method, url, data=body, headers=headers, allow_redirects=False)


def _check_redirect(method: str, response: aiohttp.ClientResponse) -> None:
    if 300 <= response.status < 400:
        location = response.headers.get("Location", "")[:256]
        raise StoreUnavailableError(
            f"{method} returned {response.status}, a redirect{location and f' to {location}'}: set "
            "--store to the final URL",
            may_take_effect=False,
        )


def digest(value: bytes | None) -> bytes | None:
    """Return the hash that identifies a value stored at an origin, or None if it is absent."""
    return None if value is None else blake2b(value, digest_size=16).digest()


def matches_digest(body: bytes | None, digests: frozenset[bytes]) -> bool:
    """Return whether the digest of `body` is one of `digests`."""
    try:
        return body is not None and digest(as_json(body)) in digests
    except StoreUnavailableError:  # The body is neither JSON nor text.
        return False


def as_json(body: bytes) -> bytes:
    """Return `body` as compact JSON, or as a JSON string if it is plain text.

    Raises:
        StoreUnavailableError: The body is not valid UTF-8.
    """
    try:
        return compact(body)
    except (msgspec.MsgspecError, UnicodeError, RecursionError, OverflowError):
        pass
    try:
        return msgspec.json.encode(body.decode())
    except (UnicodeError, msgspec.MsgspecError):
        raise StoreUnavailableError("the value is neither JSON nor text") from None
