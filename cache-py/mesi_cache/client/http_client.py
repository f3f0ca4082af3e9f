"""The cache by HTTP, for a program that is no member: the calls and errors of `CacheNode`.

    async with CacheClient("http://127.0.0.1:8000,http://127.0.0.1:8001", token=token) as cache:
        await cache.set("city", "Balikpapan")

It keeps no copies. A call begins at the node that answered last and asks each node once. A change
that may have happened goes on to the next only if `once` names it. (A name for every change would
use up the homes' room for names, at 28 changes a second.)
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
from mesi_cache.validation import check_key, decode, encode, milliseconds
from mesi_cache.vendor.nodekit.client import admin_client
from mesi_cache.vendor.nodekit.config.addresses import strip_markdown_links

MAX_BATCH = 1000
BATCH_BYTES = 1 << 19  # half of what a node takes by default
ANY_SIZE = 1 << 62  # only the node knows its --max_body_bytes


class Row(msgspec.Struct, frozen=True):
    """What a node says about one key, or about a whole request. `value` is JSON text, empty if
    there is none. `definite` is None unless the key is unavailable."""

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
    """`urls`: one node or several, as a list or with commas. `token`: for nodes with a
    --tokens_file. `tls`: for https with a private authority. `timeout_s`: for each node asked.

    Every call raises CacheUnavailable if no node can do it now, CacheError if the token does not
    allow it, and ValueError or TypeError for what is no key or value.
    """

    def __init__(
        self,
        urls: str | Sequence[str],
        *,
        token: str | None = None,
        tls: ssl.SSLContext | None = None,
        timeout_s: float = admin_client.REQUEST_TIMEOUT_S,
    ) -> None:
        named = strip_markdown_links(urls if isinstance(urls, str) else ",".join(urls)).replace(
            ",", " "
        )
        self._urls = [(u if "://" in u else f"http://{u}").rstrip("/") for u in named.split()]
        if not self._urls or not all(u.startswith(("http://", "https://")) for u in self._urls):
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
        """Disconnect. It connects again if it is used again."""
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    # --- reading ------------------------------------------------------------------------------

    async def get(self, key: str, default: Any = None) -> Any:
        """The value of `key`, or `default` if it is absent."""
        return (await self.get_many((key,))).get(key, default)

    async def entry(self, key: str) -> Entry | None:
        """The value with its version and time left; None if the key is absent."""
        row = _available((await self.rows((key,)))[key])
        if not row.value:
            return None
        ttl = None if row.ttl_ms is None else row.ttl_ms / 1000
        return Entry(decode(row.value), row.version, ttl)

    async def ttl(self, key: str) -> float | None:
        """Seconds until `key` is forgotten, None for never; KeyError if it is absent."""
        entry = await self.entry(key)
        if entry is None:
            raise KeyError(key)
        return entry.ttl

    async def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """The values of those keys that are not absent."""
        rows = await self.rows(keys)
        return {key: decode(row.value) for key, row in rows.items() if _available(row).value}

    async def rows(self, keys: Iterable[str]) -> dict[str, Row]:
        """What is stored, as JSON text, or why each key is unavailable. Raises CacheUnavailable
        only if no node answers at all."""
        left = dict.fromkeys(map(check_key, keys))
        rows: dict[str, Row] = {}
        order, trouble = list(left), []
        for url in self._urls:
            wanted = dict(left)
            while wanted:
                said = await self._post(url, "/mread", {"keys": list(islice(wanted, MAX_BATCH))})
                if said.definite is not None:
                    trouble.append(f"{url}: {said.reason}")
                    break
                for row in said.results:
                    if row.error != "Answer is full":
                        rows[row.key] = row
                        del wanted[row.key]
                        if row.definite is None:
                            del left[row.key]
            if not left:
                self._prefer(url)
                break
        for key in order:
            if key not in rows:
                raise CacheUnavailable(Unavailable(True, "; ".join(trouble)), key)
        return {key: rows[key] for key in order}

    # --- changing -----------------------------------------------------------------------------

    async def set(
        self, key: str, value: Any, *, ttl: float | None = None, once: str | None = None
    ) -> int:
        """Write `value`, for `ttl` seconds (None: for ever). Returns its version.

        `once`, here and in the next three, is an idempotency key of visible ASCII: the same call
        again within an hour has the same result and no further effect; another raises KeyReused."""
        return (await self._change("/write", key, once, **_value(value, ttl))).version

    async def cas(
        self,
        key: str,
        expected_version: int,
        value: Any,
        *,
        ttl: float | EllipsisType | None = ...,
        once: str | None = None,
    ) -> int:
        """Write `value` if the key is still at `expected_version` (0: absent). Without `ttl` its
        deadline stays. Returns the new version; raises VersionMismatch."""
        fields = _value(value, None if isinstance(ttl, EllipsisType) else ttl)
        if ttl is None:
            fields["ttl_ms"] = 0
        said = await self._change("/cas", key, once, expected_version=expected_version, **fields)
        if said.error:
            raise VersionMismatch(key, said.version)
        return said.version

    async def delete(self, key: str, *, once: str | None = None) -> bool:
        """Forget `key`, on every node, before this returns. False if there was nothing."""
        return (await self._change("/delete", key, once)).deleted

    async def incr(
        self, key: str, by: int = 1, *, ttl: float | None = None, once: str | None = None
    ) -> int:
        """Add `by` to an integer. An absent key counts as 0, and lives for `ttl` seconds from then
        on. Returns the sum; raises NotAnInteger."""
        said = await self._change("/incr", key, once, by=by, ttl_ms=milliseconds(ttl) or None)
        if said.error:
            raise NotAnInteger(f"{key!r} holds no integer in range")
        return int(bytes(said.value))

    async def set_many(
        self, values: Mapping[str, Any], *, ttl: float | None = None
    ) -> dict[str, int]:
        """Write all of them; a batch, not a transaction. Returns their versions; CacheUnavailable
        names one that failed, the others may have been written."""
        items = {k: _encode({"key": check_key(k), **_value(v, ttl)}) for k, v in values.items()}
        versions: dict[str, int] = {}
        for keys in _batches(items):
            for url in self._urls:
                body = {"items": [msgspec.Raw(items[key]) for key in keys]}
                said = await self._post(url, "/mwrite", body)
                rows = said.results or [msgspec.structs.replace(said, key=key) for key in keys]
                versions |= {row.key: row.version for row in rows if row.definite is None}
                keys = [row.key for row in rows if row.definite is not None]
                # No Idempotency-Key covers a batch: what may have happened is not sent again.
                for row in rows:
                    if row.definite is False:
                        _available(row)
                if not keys:
                    self._prefer(url)
                    break
            for row in rows:
                _available(row)
        return versions

    async def _change(self, path: str, key: str, once: str | None, **fields: object) -> Row:
        body = {"key": check_key(key), **fields}
        definite, trouble = True, []
        for url in self._urls:
            said = await self._post(url, path, body, once)
            if said.definite is None:
                self._prefer(url)
                return said
            definite &= said.definite
            trouble.append(f"{url}: {said.reason}")
            if once is None and not definite:
                self._urls = [*(each for each in self._urls if each != url), url]
                break
        raise CacheUnavailable(Unavailable(definite, "; ".join(trouble)), key)

    # --- asking -------------------------------------------------------------------------------

    async def _post(self, url: str, path: str, body: object, name: str | None = None) -> Row:
        """A success, a 409, or why this node cannot do it now. Raises for other refusals."""
        here = os.getpid(), asyncio.get_running_loop()
        if self._session is None:
            self._session = aiohttp.ClientSession(headers=self._headers, timeout=self._timeout)
            self._opened_in = here
        elif here != self._opened_in:  # on a shared connection each would read the other's answers
            raise RuntimeError("this client is open in another process or event loop: make another")
        try:
            async with self._session.post(
                url + path,
                data=_encode(body),
                ssl=self._tls or True,
                allow_redirects=False,
                headers=None if name is None else {"Idempotency-Key": name},
            ) as answer:
                status, text = answer.status, await answer.read()
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as e:
            return Row(definite=True, reason=str(e))
        except (aiohttp.ClientError, OSError) as e:
            return Row(definite=False, reason=str(e) or "no answer in time")
        try:
            said = _decode_row(text)
        except (msgspec.MsgspecError, UnicodeError):  # a proxy's page
            said = Row()
        if status >= 500:
            reason = said.reason or said.error or f"answered {status}"
            return Row(definite=bool(said.definite), reason=reason)
        if status in (200, 409) and (said.key or said.results):
            return said
        if status == 422:
            raise KeyReused(f"{name!r} was used for another change")
        why = ": ".join(filter(None, (said.error, said.field, said.detail)))
        raise (ValueError if status in (400, 413) else CacheError)(
            why or f"{url} answered {status}, and not as a cache does"
        )

    def _prefer(self, url: str) -> None:
        if url != self._urls[0]:  # a new list: other calls are going through the old one
            self._urls = [url, *(each for each in self._urls if each != url)]


def _value(value: Any, ttl: float | None) -> dict[str, object]:
    return {"value": msgspec.Raw(encode(value, ANY_SIZE)), "ttl_ms": milliseconds(ttl) or None}


def _available(row: Row) -> Row:
    if row.definite is not None:
        raise CacheUnavailable(Unavailable(row.definite, row.reason), row.key)
    return row


def _batches(items: Mapping[str, bytes]) -> Iterator[list[str]]:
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
