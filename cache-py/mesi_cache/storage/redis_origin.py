"""Redis as an origin (an external backing store), with plain strings and Redis's own expiry.

The durability of Redis depends on its configuration. By default it loses recent writes when it is
killed, and with `maxmemory` it may evict any key at any time. This module reads the server's
settings and reports their consequences in `warnings` and `loss_window_ms`.

A *home* is a cache node that writes its keys to Redis. A *marker* is an increasing number that a
home stores after its writes, so that it can detect when Redis has lost them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit, urlunsplit

from mesi_cache.config import ConfigError
from mesi_cache.storage.origins import (
    OriginValue,
    OriginWrite,
    PutResult,
    WriteRejectedError,
    as_json,
    matches_digest,
)
from mesi_cache.storage.store import RESERVED_PREFIX, StoreUnavailableError

TIMEOUT_S = 2.0
DEFAULT_PREFIX = "mesi_cache:"
HOMES_KEY = RESERVED_PREFIX + "homes"  # A hash that maps each registered home to its marker.
EVERYSEC_SYNC_MS = 5_000.0  # With `appendfsync everysec`, older writes are on disk.
INFINITE = float("inf")
_SETTINGS = ("appendonly", "appendfsync", "save", "maxmemory", "maxmemory-policy")


class RedisOrigin:
    """An `Origin` for `redis://host:port/db?prefix=...`. Keys are stored under the prefix."""

    def __init__(self, url: str, max_bytes: int) -> None:
        """Create the client. Raise `ConfigError` if redis-py is missing or `url` is invalid."""
        try:
            self._redis = import_module("redis.asyncio")
            self._errors = import_module("redis.exceptions")
        except ImportError:
            raise ConfigError("--store: Redis requires redis-py: pip install redis") from None
        self.warnings: Sequence[str] = ()
        self.loss_window_ms = INFINITE
        self._max_bytes = max_bytes
        self._failure_types = (self._errors.RedisError, OSError, TimeoutError)
        parts = urlsplit(url)
        query = dict(parse_qsl(parts.query, keep_blank_values=True))
        self._prefix = query.pop("prefix", DEFAULT_PREFIX)
        self._description = f"redis at {parts.hostname}:{parts.port or 6379}"
        if query:
            raise ConfigError(f"--store: a Redis URL accepts only ?prefix=, not {', '.join(query)}")
        url_without_prefix = urlunsplit(parts._replace(query=urlencode(query)))
        try:
            self._client = self._redis.Redis.from_url(
                url_without_prefix,
                socket_timeout=TIMEOUT_S,
                socket_connect_timeout=TIMEOUT_S,
                protocol=2,  # Supported by every Redis version.
            )
        except (ValueError, TypeError) as e:
            raise ConfigError(f"--store: {e}") from None

    async def get(self, keys: Sequence[str]) -> list[OriginValue | StoreUnavailableError | None]:
        """Read the values and TTLs of `keys` in one pipeline."""
        try:
            async with asyncio.timeout(TIMEOUT_S), self._client.pipeline(transaction=False) as pipe:
                for key in keys:  # MGET would report a key of another type as absent.
                    pipe.get(self._prefix + key)
                    pipe.pttl(self._prefix + key)
                replies = await pipe.execute(raise_on_error=False)
        except self._failure_types as e:
            return [self._to_unavailable_error(e)] * len(keys)
        return [self._to_value(*pair) for pair in zip(replies[::2], replies[1::2], strict=True)]

    def _to_value(self, value: Any, ttl_ms: Any) -> OriginValue | StoreUnavailableError | None:
        if value is None or ttl_ms == -2:  # -2: the key expired between GET and PTTL.
            return None
        if isinstance(value, Exception):
            if "WRONGTYPE" in str(value):
                return StoreUnavailableError(f"{self._description}: the key does not hold a string")
            return self._to_unavailable_error(value)
        if len(value) > self._max_bytes:
            return StoreUnavailableError(
                f"{self._description}: the value is larger than {self._max_bytes} bytes"
            )
        try:
            return OriginValue(as_json(value), max(0, ttl_ms) if isinstance(ttl_ms, int) else 0)
        except StoreUnavailableError as e:
            return e

    async def put(self, changes: Sequence[OriginWrite]) -> list[PutResult]:
        """Apply `changes`, without overwriting keys that hold another Redis type."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await self._put(changes)
        except self._failure_types as e:
            return [self._to_unavailable_error(e)] * len(changes)

    async def _put(self, changes: Sequence[OriginWrite]) -> list[PutResult]:
        async with self._client.pipeline(transaction=False) as pipe:
            for change in changes:
                pipe.type(self._prefix + change.key)
            types = await pipe.execute()
        results: list[PutResult] = [
            None
            if kind in (b"string", b"none")
            else WriteRejectedError(f"the key holds a Redis {kind.decode()}")
            for kind in types
        ]
        writable = [index for index, rejection in enumerate(results) if rejection is None]
        async with self._client.pipeline(transaction=False) as pipe:
            unconditional = [index for index in writable if changes[index].only_digests is None]
            for index in unconditional:
                change, name = changes[index], self._prefix + changes[index].key
                if change.value is None:
                    pipe.delete(name)
                else:
                    pipe.set(name, change.value, px=change.ttl_ms or None)
            replies = await pipe.execute(raise_on_error=False) if unconditional else []
        for index, reply in zip(unconditional, replies, strict=True):
            if isinstance(reply, Exception):  # For example out of memory, read-only or forbidden.
                results[index] = self._to_unavailable_error(reply)
        for index in writable:
            digests = changes[index].only_digests
            if digests is not None:
                await self._delete_if_unchanged(
                    self._prefix + changes[index].key, digests, changes[index].ttl_ms
                )
        return results

    async def _delete_if_unchanged(self, name: str, digests: frozenset[bytes], ttl_ms: int) -> None:
        """Delete `name` if its digest matches and it expires within `ttl_ms` (0: any TTL)."""
        async with self._client.pipeline() as pipe:
            await pipe.watch(name)
            if not matches_digest(await pipe.get(name), digests):
                return
            if ttl_ms and not 0 <= await pipe.pttl(name) <= ttl_ms:
                return
            pipe.multi()
            pipe.delete(name)
            with suppress(self._errors.WatchError):  # Keep another client's concurrent write.
                await pipe.execute()

    async def register(self, home: str) -> bool:
        """Read the server's settings, register `home`, and return whether it was known."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                self.warnings, self.loss_window_ms = _assess_durability(
                    self._description, await self._read_settings()
                )
                try:
                    return not await self._client.hsetnx(self._prefix + HOMES_KEY, home, 1)
                except self._errors.ResponseError:  # The Redis user is read-only.
                    return False
        except self._failure_types as e:
            raise self._to_unavailable_error(e) from None

    async def get_marker(self, home: str) -> int:
        """Return the last marker of `home`, or 0."""
        return int(await self._execute(self._client.hget(self._prefix + HOMES_KEY, home)) or 0)

    async def set_marker(self, home: str, marker: int) -> None:
        """Store the marker of `home`."""
        await self._execute(self._client.hset(self._prefix + HOMES_KEY, home, marker))

    async def _read_settings(self) -> Mapping[str, str]:
        """Return the durability settings, or {} if CONFIG is forbidden, as is common in clouds."""
        await self._client.ping()
        settings: dict[str, str] = {}
        try:
            for name in _SETTINGS:  # Redis before version 7 accepts only one name.
                settings.update(await self._client.config_get(name))
        except self._errors.ResponseError:
            return {}
        return settings

    async def check(self) -> None:
        """Raise `StoreUnavailableError` if Redis does not respond to PING."""
        await self._execute(self._client.ping())

    async def _execute(self, command: Awaitable[Any]) -> Any:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await command
        except self._failure_types as e:
            raise self._to_unavailable_error(e) from None

    async def stop(self) -> None:
        """Close the connections."""
        await self._client.aclose()

    def _to_unavailable_error(self, error: Exception) -> StoreUnavailableError:
        may_take_effect = not isinstance(
            error, self._errors.ResponseError | self._errors.AuthenticationError
        )
        if isinstance(error, TimeoutError | self._errors.TimeoutError):
            return StoreUnavailableError(f"{self._description}: no response within {TIMEOUT_S:g} s")
        return StoreUnavailableError(
            f"{self._description}: {str(error) or type(error).__name__}",
            may_take_effect=may_take_effect,
        )


def _assess_durability(description: str, settings: Mapping[str, str]) -> tuple[list[str], float]:
    """Return warnings about `settings`, and how long an accepted write can still be lost."""
    if not settings:
        warning = f"{description} does not reveal its settings, so its durability is unknown"
        return [warning], INFINITE
    warnings, loss_window_ms = [], 0.0
    policy = settings.get("maxmemory-policy", "noeviction")
    if settings.get("maxmemory", "0") != "0" and policy != "noeviction":
        warnings.append(
            f"{description} evicts acknowledged values when it is full (maxmemory-policy {policy})"
        )
        loss_window_ms = INFINITE
    if settings.get("appendonly") != "yes":
        scope = "writes since its last snapshot" if settings.get("save") else "all writes"
        warnings.append(f"{description} loses {scope} when it stops (appendonly no)")
        loss_window_ms = INFINITE
    elif settings.get("appendfsync") != "always":
        loss_window_ms = max(
            loss_window_ms,
            EVERYSEC_SYNC_MS if settings.get("appendfsync") == "everysec" else INFINITE,
        )
        if settings.get("appendfsync") == "no":
            warnings.append(f"{description} does not sync its append-only file (appendfsync no)")
    return warnings, loss_window_ms
