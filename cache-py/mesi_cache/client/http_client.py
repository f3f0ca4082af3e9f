"""An HTTP client with the same methods and exceptions as `CacheNode`.

The client does not add idempotency keys automatically. A node retains up to 100,000 of them for an
hour, so sending one with every write would fill that table at only 28 writes per second.
"""

from __future__ import annotations

import asyncio
import os
import ssl
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from types import EllipsisType
from typing import Any, Self

import aiohttp
import msgspec

from mesi_cache.core.step import Unavailable
from mesi_cache.errors import (
    CacheError,
    CacheUnavailable,
    Entry,
    KeyReused,
    NotAnInteger,
    VersionMismatch,
)
from mesi_cache.validation import check_key, decode, encode, ttl_to_ms
from mesi_cache.vendor.nodekit.client import admin_client
from mesi_cache.vendor.nodekit.config.addresses import strip_markdown_links

MAX_BATCH = 1000
BATCH_BYTES = 1 << 19  # Half of a node's default --max_body_bytes.
NO_SIZE_LIMIT = 1 << 62  # Only the node knows its --max_body_bytes.


class Row(msgspec.Struct, frozen=True):
    """A node's result for one key or for a whole request.

    `value` is JSON text, and is empty if the key is absent. `definite` is None if the node served
    the request. If the key was unavailable, `definite` is True when the request certainly had no
    effect, and False when it may have been applied.
    """

    key: str = ""
    value: msgspec.Raw = msgspec.Raw()
    version: int = 0
    ttl_ms: int | None = None
    deleted: bool = False
    results: tuple[Row, ...] = ()
    error: str = ""
    field: str = ""
    detail: str = ""
    reason: str = ""
    definite: bool | None = None


_encode = msgspec.json.Encoder().encode
_decode_row = msgspec.json.Decoder(Row).decode


class CacheClient:
    """An asyncio client for a running cache cluster.

    The client caches nothing locally. Each request starts at the node that responded last, and
    tries every node at most once. A write that may have been applied is retried on the next node
    only if it has an idempotency key.

    Every method can raise `CacheUnavailable` if no node can serve the request, `CacheError` if the
    token lacks the permission, and `TypeError` or `ValueError` for an invalid key or value.

    Example:
        async with CacheClient("127.0.0.1:8000,127.0.0.1:8001") as cache:
            await cache.set("city", "Balikpapan")

    Args:
        urls: The URLs of one or more nodes, as a list or a comma-separated string.
        token: A bearer token, for nodes that use `--tokens_file`.
        tls: An SSL context, for example to trust a private certificate authority.
        timeout_s: The timeout of each attempt on one node.
    """

    def __init__(
        self,
        urls: str | Sequence[str],
        *,
        token: str | None = None,
        tls: ssl.SSLContext | None = None,
        timeout_s: float = admin_client.REQUEST_TIMEOUT_S,
    ) -> None:
        joined = urls if isinstance(urls, str) else ",".join(urls)
        addresses = strip_markdown_links(joined).replace(",", " ").split()
        self._urls = [(url if "://" in url else f"http://{url}").rstrip("/") for url in addresses]
        if not self._urls or not all(url.startswith(("http://", "https://")) for url in self._urls):
            raise ValueError(f"urls: expected http://host:port, got {urls!r}")
        self._headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        self._tls = tls
        self._timeout = aiohttp.ClientTimeout(
            total=timeout_s, sock_connect=admin_client.CONNECT_TIMEOUT_S
        )
        self._session: aiohttp.ClientSession | None = None
        self._opened_in: tuple[int, asyncio.AbstractEventLoop] | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections. The client reconnects if it is used again."""
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    # --- Reading ---

    async def get(self, key: str, default: Any = None) -> Any:
        """Read a value.

        Args:
            key: The key to read.
            default: The value to return if the key is absent.

        Returns:
            The decoded value, or `default`.
        """
        return (await self.get_many((key,))).get(key, default)

    async def entry(self, key: str) -> Entry | None:
        """Read a value together with its version and remaining time to live.

        Args:
            key: The key to read.

        Returns:
            The entry, or None if the key is absent.
        """
        row = _raise_if_unavailable((await self.rows((key,)))[key])
        if not row.value:
            return None
        ttl = None if row.ttl_ms is None else row.ttl_ms / 1000
        return Entry(decode(row.value), row.version, ttl)

    async def ttl(self, key: str) -> float | None:
        """Read the remaining time to live of a value.

        Args:
            key: The key to read.

        Returns:
            The seconds until the value expires, or None if it does not expire.

        Raises:
            KeyError: The key is absent.
        """
        entry = await self.entry(key)
        if entry is None:
            raise KeyError(key)
        return entry.ttl

    async def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """Read several values.

        Args:
            keys: The keys to read.

        Returns:
            The decoded values by key. Absent keys are omitted.
        """
        rows = await self.rows(keys)
        return {
            key: decode(row.value) for key, row in rows.items() if _raise_if_unavailable(row).value
        }

    async def rows(self, keys: Iterable[str]) -> dict[str, Row]:
        """Read several keys without decoding their values or raising for individual keys.

        Args:
            keys: The keys to read.

        Returns:
            A `Row` for each key, with its JSON text or the reason why it is unavailable.

        Raises:
            CacheUnavailable: No node responded at all.
        """
        unresolved = dict.fromkeys(map(check_key, keys))
        rows: dict[str, Row] = {}
        requested_keys, failures = list(unresolved), []
        for url in self._urls:
            to_request = dict(unresolved)
            while to_request:
                result = await self._post(
                    url, "/mread", {"keys": list(islice(to_request, MAX_BATCH))}
                )
                if result.definite is not None:
                    failures.append(f"{url}: {result.reason}")
                    break
                for row in result.results:
                    # Keys that did not fit in the response stay in `to_request`.
                    if row.error != "Answer is full":
                        rows[row.key] = row
                        del to_request[row.key]
                        if row.definite is None:
                            del unresolved[row.key]
            if not unresolved:
                self._prefer(url)
                break
        for key in requested_keys:
            if key not in rows:
                raise CacheUnavailable(Unavailable(True, "; ".join(failures)), key)
        return {key: rows[key] for key in requested_keys}

    # --- Writing ---

    async def set(
        self, key: str, value: Any, *, ttl: float | None = None, once: str | None = None
    ) -> int:
        """Write a value.

        Args:
            key: The key to write.
            value: Any JSON-serializable value.
            ttl: Seconds until the value expires, or None for no expiry.
            once: An idempotency key of visible ASCII characters. Repeating the call with the same
                key within an hour returns the same result and has no further effect.

        Returns:
            The new version.

        Raises:
            KeyReused: `once` was already used for a different write.
        """
        return (await self._send_write("/write", key, once, **_value_fields(value, ttl))).version

    async def cas(
        self,
        key: str,
        expected_version: int,
        value: Any,
        *,
        ttl: float | EllipsisType | None = ...,
        once: str | None = None,
    ) -> int:
        """Write a value if the key is at the expected version (compare-and-set).

        Args:
            key: The key to write.
            expected_version: The required current version, or 0 if the key must be absent.
            value: Any JSON-serializable value.
            ttl: Seconds until the value expires, or None for no expiry. By default, the current
                expiry time is kept.
            once: An idempotency key. See `set`.

        Returns:
            The new version.

        Raises:
            VersionMismatch: The key is at a different version.
            KeyReused: `once` was already used for a different write.
        """
        fields = _value_fields(value, None if isinstance(ttl, EllipsisType) else ttl)
        if ttl is None:
            fields["ttl_ms"] = 0  # Removes the current expiry time.
        result = await self._send_write(
            "/cas", key, once, expected_version=expected_version, **fields
        )
        if result.error:
            raise VersionMismatch(key, result.version)
        return result.version

    async def delete(self, key: str, *, once: str | None = None) -> bool:
        """Delete a key. When this returns, no node serves the old value.

        Args:
            key: The key to delete.
            once: An idempotency key. See `set`.

        Returns:
            Whether the key existed.
        """
        return (await self._send_write("/delete", key, once)).deleted

    async def incr(
        self, key: str, by: int = 1, *, ttl: float | None = None, once: str | None = None
    ) -> int:
        """Atomically add to an integer. An absent key counts as 0.

        Args:
            key: The key to increment.
            by: The amount to add, which may be negative.
            ttl: Seconds until the value expires. This applies only if the key is created.
            once: An idempotency key. See `set`.

        Returns:
            The new value.

        Raises:
            NotAnInteger: The value is not an integer, or the sum is out of range.
        """
        result = await self._send_write("/incr", key, once, by=by, ttl_ms=ttl_to_ms(ttl) or None)
        if result.error:
            raise NotAnInteger(f"the value of {key!r} is not an integer in range")
        return int(bytes(result.value))

    async def set_many(
        self, values: Mapping[str, Any], *, ttl: float | None = None
    ) -> dict[str, int]:
        """Write several values. The batch is not a transaction.

        Args:
            values: The values by key.
            ttl: Seconds until the values expire, or None for no expiry.

        Returns:
            The new versions by key.

        Raises:
            CacheUnavailable: At least one write failed. The others may have been applied.
        """
        items = {
            key: _encode({"key": check_key(key), **_value_fields(value, ttl)})
            for key, value in values.items()
        }
        versions: dict[str, int] = {}
        for keys in _split_into_batches(items):
            for url in self._urls:
                body = {"items": [msgspec.Raw(items[key]) for key in keys]}
                result = await self._post(url, "/mwrite", body)
                rows = result.results or [msgspec.structs.replace(result, key=key) for key in keys]
                versions |= {row.key: row.version for row in rows if row.definite is None}
                keys = [row.key for row in rows if row.definite is not None]
                # Batches have no idempotency key, so never resend a write that may have been
                # applied.
                for row in rows:
                    if row.definite is False:
                        _raise_if_unavailable(row)
                if not keys:
                    self._prefer(url)
                    break
            for row in rows:
                _raise_if_unavailable(row)
        return versions

    async def _send_write(self, path: str, key: str, once: str | None, **fields: object) -> Row:
        """Send a write to each node in turn until one serves it or a retry would be unsafe."""
        body = {"key": check_key(key), **fields}
        definite, failures = True, []
        for url in self._urls:
            result = await self._post(url, path, body, once)
            if result.definite is None:
                self._prefer(url)
                return result
            definite &= result.definite
            failures.append(f"{url}: {result.reason}")
            if once is None and not definite:
                # A retry could apply the write twice. Later requests try this node last.
                self._urls = [*(other_url for other_url in self._urls if other_url != url), url]
                break
        raise CacheUnavailable(Unavailable(definite, "; ".join(failures)), key)

    # --- Transport ---

    async def _post(
        self, url: str, path: str, body: object, idempotency_key: str | None = None
    ) -> Row:
        """Send one request, and return a row for a success, a 409 or an unavailable node.

        Any other response raises an exception.
        """
        context = os.getpid(), asyncio.get_running_loop()
        if self._session is None:
            self._session = aiohttp.ClientSession(headers=self._headers, timeout=self._timeout)
            self._opened_in = context
        elif context != self._opened_in:
            # Users of a shared connection would receive each other's responses.
            raise RuntimeError(
                "this client is open in another process or event loop: create a separate client"
            )
        try:
            async with self._session.post(
                url + path,
                data=_encode(body),
                ssl=self._tls or True,
                allow_redirects=False,
                headers=None if idempotency_key is None else {"Idempotency-Key": idempotency_key},
            ) as response:
                status, text = response.status, await response.read()
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as e:
            return Row(definite=True, reason=str(e))
        except (aiohttp.ClientError, OSError) as e:
            return Row(definite=False, reason=str(e) or "the request timed out")
        try:
            result = _decode_row(text)
        except (msgspec.MsgspecError, UnicodeError):  # For example, an error page from a proxy.
            result = Row()
        if status >= 500:
            reason = result.reason or result.error or f"HTTP status {status}"
            return Row(definite=bool(result.definite), reason=reason)
        if status in (200, 409) and (result.key or result.results):
            return result
        if status == 422:
            raise KeyReused(f"{idempotency_key!r} was already used for a different write")
        message = ": ".join(filter(None, (result.error, result.field, result.detail)))
        raise (ValueError if status in (400, 413) else CacheError)(
            message or f"{url} returned HTTP {status}, which is not a response of the cache"
        )

    def _prefer(self, url: str) -> None:
        """Move `url` to the front of the list, so that later requests start there."""
        if url != self._urls[0]:  # Build a new list, because other calls may be iterating.
            self._urls = [url, *(other_url for other_url in self._urls if other_url != url)]


def _value_fields(value: Any, ttl: float | None) -> dict[str, object]:
    return {"value": msgspec.Raw(encode(value, NO_SIZE_LIMIT)), "ttl_ms": ttl_to_ms(ttl) or None}


def _raise_if_unavailable(row: Row) -> Row:
    if row.definite is not None:
        raise CacheUnavailable(Unavailable(row.definite, row.reason), row.key)
    return row


def _split_into_batches(items: Mapping[str, bytes]) -> Iterator[list[str]]:
    """Group the keys of `items` into batches of at most `MAX_BATCH` keys and `BATCH_BYTES`."""
    keys: list[str] = []
    size = 0
    for key, item in items.items():
        if keys and (len(keys) == MAX_BATCH or size + len(item) > BATCH_BYTES):
            yield keys
            keys, size = [], 0
        keys.append(key)
        size += len(item)
    if keys:
        yield keys
