"""The interface of an origin, and its HTTP implementation.

An origin is an external store that holds plain JSON values and has no notion of versions. Content
that is not JSON is read as a JSON string, or as a binary value if it is not text. Other
applications may write to the origin too, and the cache never undoes their writes. See
`redis_origin.py` for Redis.

A *home* is a cache node that writes its keys to the origin. A *marker* is an increasing number that
a home stores after its writes, so that it can detect when the origin has lost them.
"""

import asyncio
import math
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Protocol
from urllib.parse import quote

import aiohttp
import msgspec
from yarl import URL

from mesi_cache.config import create_tls_context
from mesi_cache.core.records import compact
from mesi_cache.core.stored_form import MAX_VALUE_BYTES, UNREADABLE, is_safe_path, wrap_bytes
from mesi_cache.errors import ListingUnsupportedError
from mesi_cache.storage.store import StoreUnavailableError
from mesi_cache.vendor.nodekit.peers.resolver import LazySession

TIMEOUT_S = 2.0
MIN_BYTES_PER_S = 1 << 20  # The timeout of a write grows with its size at this rate.
MAX_CONCURRENT_REQUESTS = 64
PROBE_KEY = "mesi_cache-probe"  # Need not exist. A 404 also shows that the origin works.

_UNSAFE_KEY = "the key has an empty, '.' or '..' segment"
CANNOT_LIST = "The store is an HTTP origin, which cannot list its keys: delete them by name"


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


type PutResult = WriteRejectedError | StoreUnavailableError | None  # None means success.


class Origin(Protocol):
    """An external key-value store. Batch methods return one result per key, in order.

    No error may name a key, because `/readyz` reports errors to callers without a token.
    """

    warnings: Sequence[str]  # Durability warnings, available after `register`.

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

    async def may_evict(self) -> bool:
        """Return whether the origin may remove a value by itself, and still keep the marker."""

    async def get(self, keys: Sequence[str]) -> list[OriginValue | StoreUnavailableError | None]:
        """Return the values of `keys` as JSON text, with None for absent keys."""

    async def put(self, changes: Sequence[OriginWrite]) -> list[PutResult]:
        """Apply `changes`. Return None for each success and an exception for each failure."""

    async def list_keys(self, prefix: str, cursor: str) -> tuple[list[str], str | None]:
        """Return some keys that start with `prefix`, and the next cursor (None at the end).

        Raises:
            StoreUnavailableError: The origin is unavailable.
        """

    async def check(self) -> None:
        """Raise `StoreUnavailableError` if the origin as a whole is unavailable."""

    async def stop(self) -> None:
        """Close network connections."""


class HttpOrigin:
    """An `Origin` that uses `GET`, `PUT` and `DELETE` on `url/key`.

    Keys are percent-encoded. 404 and 410 mean that a key is absent. A write is rejected permanently
    only if the origin does not support the method (405 or 501). Any other error, such as an expired
    credential or a locked resource, may end, so the write is retried.

    No request is sent for a key that fails `is_safe_path`. A node rejects such a key from a client,
    but can still get one from a member of 0.8.0, or find one among its pending writes.
    """

    warnings: Sequence[str] = ()

    def __init__(
        self, url: str, max_bytes: int, tls_files: Mapping[str, str] | None = None
    ) -> None:
        self._url = url.rstrip("/")
        self._max_bytes = readable_bytes(max_bytes)
        self._session = LazySession(
            create_tls_context(tls_files) if tls_files else None,
            limit=MAX_CONCURRENT_REQUESTS,
            auto_decompress=False,
        )
        self._probed = False
        self._request_slots = asyncio.Semaphore(MAX_CONCURRENT_REQUESTS)

    async def get(self, keys: Sequence[str]) -> list[OriginValue | StoreUnavailableError | None]:
        """Fetch `keys` concurrently."""
        return await asyncio.gather(*(self._call_with_timeout(self._get, key) for key in keys))

    async def put(self, changes: Sequence[OriginWrite]) -> list[PutResult]:
        """Apply `changes` concurrently."""
        timeout_s = write_timeout_s(changes)  # The requests share the link's bandwidth.
        return await asyncio.gather(
            *(self._call_with_timeout(self._put, change, timeout_s=timeout_s) for change in changes)
        )

    async def list_keys(self, prefix: str, cursor: str) -> tuple[list[str], str | None]:
        """Raise `ListingUnsupportedError`, because HTTP has no way to list resources."""
        raise ListingUnsupportedError(CANNOT_LIST)

    async def register(self, home: str) -> bool:
        """Return False, because an HTTP origin has nowhere to record registrations."""
        return False

    async def get_marker(self, home: str) -> int:
        """Return 0, because an HTTP origin does not store markers."""
        return 0

    async def set_marker(self, home: str, marker: int) -> None:
        """Do nothing, because an HTTP origin does not store markers."""

    async def may_evict(self) -> bool:
        """Return False, because an HTTP origin must keep the values that it has accepted."""
        return False

    async def check(self) -> None:
        """Raise `StoreUnavailableError` if a probe request fails."""
        error = await self._call_with_timeout(self._probe)
        if error is not None:
            raise error

    async def stop(self) -> None:
        """Close the HTTP session."""
        await self._session.close()

    async def _call_with_timeout[T](
        self,
        function: Callable[..., Awaitable[T]],
        *args: object,
        timeout_s: float | None = None,
    ) -> T | StoreUnavailableError:
        timeout_s = timeout_s or TIMEOUT_S
        try:
            async with self._request_slots, asyncio.timeout(timeout_s):
                return await function(*args)
        except aiohttp.ClientConnectorError as e:
            return StoreUnavailableError(f"{self._url}: {e}", may_take_effect=False)
        except TimeoutError:
            return StoreUnavailableError(f"{self._url}: no response within {timeout_s:.2g} s")
        except StoreUnavailableError as e:
            return StoreUnavailableError(f"{self._url}: {e}")
        except (aiohttp.ClientError, OSError) as e:
            # aiohttp's messages can quote the URL, which ends with the key.
            return StoreUnavailableError(f"{self._url}: the request failed ({type(e).__name__})")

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
        if not is_safe_path(key):
            raise StoreUnavailableError(_UNSAFE_KEY)
        value, _ = await self._fetch(key)
        return None if value is None else OriginValue(as_json(value, self._max_bytes))

    async def _fetch(self, key: str) -> tuple[bytes | None, str]:
        """Return the body and the ETag. The body is truncated one byte above the size limit."""
        async with self._request("GET", key) as response:
            if response.status in (404, 410):
                return None, ""
            _check_redirect("GET", response)
            if response.status != 200:
                raise StoreUnavailableError(f"GET returned {response.status}")
            body = bytearray()
            while len(body) <= self._max_bytes and not response.content.at_eof():
                body += await response.content.read(self._max_bytes + 1 - len(body))
        return bytes(body), response.headers.get("ETag", "")

    async def _put(self, change: OriginWrite) -> WriteRejectedError | None:
        if not is_safe_path(change.key):
            # An expired value is abandoned. Its retries would hold up the removal of other values.
            return WriteRejectedError(_UNSAFE_KEY) if change.only_digests is None else None
        if change.only_digests is not None:
            return await self._delete_if_unchanged(change.key, change.only_digests)
        method = "DELETE" if change.value is None else "PUT"
        return _interpret_write_status(method, await self._send(method, change.key, change.value))

    async def _delete_if_unchanged(
        self, key: str, digests: frozenset[bytes]
    ) -> WriteRejectedError | None:
        """Delete `key` if its value has one of `digests`. Any other value is left alone."""
        current, etag = await self._fetch(key)
        if current is None or digests.isdisjoint(known_digests(as_json(current, self._max_bytes))):
            return None
        # If-Match uses the strong comparison, so a weak ETag never matches (RFC 9110, 13.1.1).
        if etag and not etag.startswith("W/"):
            status = await self._send("DELETE", key, headers={"If-Match": etag})
            if status != 412:
                return _interpret_write_status("DELETE", status)
            if await self._fetch(key) != (current, etag):
                return None  # Another application has written the key in the meantime.
            # The origin rejected its own ETag, for example because a proxy rewrites ETags.
        return _interpret_write_status("DELETE", await self._send("DELETE", key))

    async def _send(
        self,
        method: str,
        key: str,
        body: bytes | None = None,
        headers: dict[str, str] | None = None,
    ) -> int:
        """Send a write and return the status of the response."""
        async with self._request(method, key, body, headers) as response:
            _check_redirect(method, response)
            status: int = response.status
        return status

    def _request(
        self,
        method: str,
        key: str,
        body: bytes | None = None,
        extra_headers: dict[str, str] | None = None,
    ) -> Any:
        # Without `encoded=True`, aiohttp would decode escapes such as %2F.
        url = URL(f"{self._url}/{quote(key, safe='')}", encoded=True)
        # Disable compression, which could expand a small response beyond the size limit.
        headers = {"Accept-Encoding": "identity", **(extra_headers or {})}
        if body is not None:
            headers["Content-Type"] = "application/json"
        return self._session.get().request(
            method, url, data=body, headers=headers, allow_redirects=False
        )


def _check_redirect(method: str, response: aiohttp.ClientResponse) -> None:
    if 300 <= response.status < 400:
        # The path and the query of the target may contain the key.
        server = re.match(r"https?://[\w.:\[\]-]{1,255}", response.headers.get("Location", ""))
        target = f" to {server[0]}" if server else ""
        raise StoreUnavailableError(
            f"{method} returned {response.status}, a redirect{target}: "
            "set --store to the final URL, or use another key if this one names a directory",
            may_take_effect=False,
        )


def _interpret_write_status(method: str, status: int) -> WriteRejectedError | None:
    """Return None for a success or the permanent error. Raise an error that may be temporary."""
    if status < 300 or (method == "DELETE" and status in (404, 410)):
        return None
    if status in (405, 501):
        return WriteRejectedError(f"{method} returned {status}")
    raise StoreUnavailableError(f"{method} returned {status}")


def readable_bytes(max_body_bytes: int) -> int:
    """Return the size of the largest value to read, which covers all that the cache writes."""
    return max(max_body_bytes, MAX_VALUE_BYTES)


def write_timeout_s(changes: Sequence[OriginWrite]) -> float:
    """Return the time within which the origin must accept all of `changes`."""
    return TIMEOUT_S + sum(len(change.value or b"") for change in changes) / MIN_BYTES_PER_S


def _parse_number(text: str) -> object:
    """Parse a JSON number that has a fraction or an exponent. 1.0 and 1e2 become integers."""
    number = float(text)
    if not math.isfinite(number):
        return msgspec.Raw(text.encode())
    return int(number) if number.is_integer() else number


_decode_normalized = msgspec.json.Decoder(float_hook=_parse_number).decode
_encode_sorted = msgspec.json.Encoder(order="sorted").encode


def digest(value: bytes | None) -> bytes | None:
    """Return the hash that identifies a value stored at an origin, or None if it is absent.

    Many HTTP origins parse a value and serialize it again, which changes the order of object
    members and the spelling of numbers. The hash ignores both, so that the cache recognizes its own
    value.
    """
    if value is None:
        return None
    if not value.startswith(b'"'):  # A compact string has only one spelling.
        with suppress(msgspec.MsgspecError, RecursionError, ValueError):  # Hash it as it is.
            value = _encode_sorted(_decode_normalized(value))
    return _hash(value)


def known_digests(value: bytes | None) -> set[bytes | None]:
    """Return the digests under which `value` may have been recorded.

    Earlier releases hashed the exact text, and their digests remain in data directories.
    """
    return {None} if value is None else {digest(value), _hash(value)}


def _hash(text: bytes) -> bytes:
    return blake2b(text, digest_size=16).digest()


def as_json(body: bytes, max_bytes: int = MAX_VALUE_BYTES) -> bytes:
    """Return the stored form of an origin's content: JSON, plain text or binary data.

    Content above `max_bytes` becomes a placeholder, so that its key can still be overwritten.
    """
    if len(body) > max_bytes:
        return UNREADABLE
    try:
        text = compact(body)
    except msgspec.MsgspecError, UnicodeError, RecursionError, OverflowError:
        try:
            text = msgspec.json.encode(body.decode())
        except UnicodeError:
            text = wrap_bytes(body)
    return text if len(text) <= max_bytes else UNREADABLE
