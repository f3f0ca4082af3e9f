"""Redis as an origin. Values are stored as plain strings and use Redis's own expiry.

The durability of Redis depends on its configuration. By default it loses recent writes when it is
killed, and with `maxmemory` it may evict any key at any time. This module reads the server's
settings and reports their consequences in `warnings` and `loss_window_ms`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit, urlunsplit

from mesi_cache.config import ConfigError
from mesi_cache.storage.origins import Change, Held, Refused, Taken, as_json, is_among
from mesi_cache.storage.store import RESERVED, StoreUnavailable

TIMEOUT_S = 2.0
DEFAULT_PREFIX = "mesi_cache:"
HOMES = RESERVED + "homes"  # A hash that maps each registered home to its marker.
SYNCED_MS = 5_000.0  # With `appendfsync everysec`, older writes are on disk.
FOREVER = float("inf")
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
        self.keep_ms = FOREVER
        self._max_bytes = max_bytes
        self._failures = (self._errors.RedisError, OSError, TimeoutError)
        parts = urlsplit(url)
        query = dict(parse_qsl(parts.query, keep_blank_values=True))
        self._prefix = query.pop("prefix", DEFAULT_PREFIX)
        self._where = f"redis at {parts.hostname}:{parts.port or 6379}"
        if query:
            raise ConfigError(f"--store: a Redis URL accepts only ?prefix=, not {', '.join(query)}")
        plain = urlunsplit(parts._replace(query=urlencode(query)))
        try:
            self._client = self._redis.Redis.from_url(
                plain,
                socket_timeout=TIMEOUT_S,
                socket_connect_timeout=TIMEOUT_S,
                protocol=2,  # Supported by every Redis version.
            )
        except (ValueError, TypeError) as e:
            raise ConfigError(f"--store: {e}") from None

    async def get(self, keys: Sequence[str]) -> list[Held | StoreUnavailable | None]:
        """Read the values and TTLs of `keys` in one pipeline."""
        try:
            async with asyncio.timeout(TIMEOUT_S), self._client.pipeline(transaction=False) as p:
                for key in keys:  # MGET would report a key of another type as absent.
                    p.get(self._prefix + key)
                    p.pttl(self._prefix + key)
                answers = await p.execute(raise_on_error=False)
        except self._failures as e:
            return [self._unavailable(e)] * len(keys)
        return [self._held(*pair) for pair in zip(answers[::2], answers[1::2], strict=True)]

    def _held(self, value: Any, left_ms: Any) -> Held | StoreUnavailable | None:
        if value is None or left_ms == -2:  # -2: the key expired between GET and PTTL.
            return None
        if isinstance(value, Exception):
            if "WRONGTYPE" in str(value):
                return StoreUnavailable(f"{self._where}: the key does not hold a string")
            return self._unavailable(value)
        if len(value) > self._max_bytes:
            return StoreUnavailable(
                f"{self._where}: the value is larger than {self._max_bytes} bytes"
            )
        try:
            return Held(as_json(value), max(0, left_ms) if isinstance(left_ms, int) else 0)
        except StoreUnavailable as e:
            return e

    async def put(self, changes: Sequence[Change]) -> list[Taken]:
        """Apply `changes`, without overwriting keys that hold another Redis type."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await self._put(changes)
        except self._failures as e:
            return [self._unavailable(e)] * len(changes)

    async def _put(self, changes: Sequence[Change]) -> list[Taken]:
        async with self._client.pipeline(transaction=False) as p:
            for change in changes:
                p.type(self._prefix + change.key)
            types = await p.execute()
        taken: list[Taken] = [
            None
            if kind in (b"string", b"none")
            else Refused(f"the key holds a Redis {kind.decode()}")
            for kind in types
        ]
        ours = [at for at, refused in enumerate(taken) if refused is None]
        async with self._client.pipeline(transaction=False) as p:
            plain = [at for at in ours if changes[at].only is None]
            for at in plain:
                change, name = changes[at], self._prefix + changes[at].key
                if change.value is None:
                    p.delete(name)
                else:
                    p.set(name, change.value, px=change.left_ms or None)
            answers = await p.execute(raise_on_error=False) if plain else []
        for at, answer in zip(plain, answers, strict=True):
            if isinstance(answer, Exception):  # For example out of memory, read-only or forbidden.
                taken[at] = self._unavailable(answer)
        for at in ours:
            only = changes[at].only
            if only is not None:
                await self._remove(self._prefix + changes[at].key, only, changes[at].left_ms)
        return taken

    async def _remove(self, name: str, only: frozenset[bytes], left_ms: int) -> None:
        """Delete `name` if its digest matches and it expires within `ttl_ms` (0: any TTL)."""
        async with self._client.pipeline() as p:
            await p.watch(name)
            if not is_among(await p.get(name), only):
                return
            if left_ms and not 0 <= await p.pttl(name) <= left_ms:
                return
            p.multi()
            p.delete(name)
            with suppress(self._errors.WatchError):  # Keep another client's concurrent write.
                await p.execute()

    async def meet(self, home: str) -> bool:
        """Read the server's settings, register `home`, and return whether it was known."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                self.warnings, self.keep_ms = _promises(self._where, await self._settings())
                try:
                    return not await self._client.hsetnx(self._prefix + HOMES, home, 1)
                except self._errors.ResponseError:  # The Redis user is read-only.
                    return False
        except self._failures as e:
            raise self._unavailable(e) from None

    async def mark(self, home: str) -> int:
        """Return the last marker of `home`, or 0."""
        return int(await self._ask(self._client.hget(self._prefix + HOMES, home)) or 0)

    async def set_mark(self, home: str, mark: int) -> None:
        """Store the marker of `home`."""
        await self._ask(self._client.hset(self._prefix + HOMES, home, mark))

    async def _settings(self) -> Mapping[str, str]:
        """Return the durability settings, or {} if CONFIG is forbidden, as is common in clouds."""
        await self._client.ping()
        found: dict[str, str] = {}
        try:
            for name in _SETTINGS:  # Redis before version 7 accepts only one name.
                found.update(await self._client.config_get(name))
        except self._errors.ResponseError:
            return {}
        return found

    async def check(self) -> None:
        """Raise `StoreUnavailableError` if Redis does not respond to PING."""
        await self._ask(self._client.ping())

    async def _ask(self, command: Awaitable[Any]) -> Any:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await command
        except self._failures as e:
            raise self._unavailable(e) from None

    async def stop(self) -> None:
        """Close the connections."""
        await self._client.aclose()

    def _unavailable(self, e: Exception) -> StoreUnavailable:
        late = not isinstance(e, self._errors.ResponseError | self._errors.AuthenticationError)
        if isinstance(e, TimeoutError | self._errors.TimeoutError):
            return StoreUnavailable(f"{self._where}: no response within {TIMEOUT_S:g} s")
        return StoreUnavailable(f"{self._where}: {str(e) or type(e).__name__}", late=late)


def _promises(where: str, settings: Mapping[str, str]) -> tuple[list[str], float]:
    """Return warnings about `settings`, and how long an accepted write can still be lost."""
    if not settings:
        return [f"{where} does not reveal its settings, so its durability is unknown"], (FOREVER)
    warnings, keep_ms = [], 0.0
    policy = settings.get("maxmemory-policy", "noeviction")
    if settings.get("maxmemory", "0") != "0" and policy != "noeviction":
        warnings.append(
            f"{where} evicts acknowledged values when it is full (maxmemory-policy {policy})"
        )
        keep_ms = FOREVER
    if settings.get("appendonly") != "yes":
        often = "writes since its last snapshot" if settings.get("save") else "all writes"
        warnings.append(f"{where} loses {often} when it stops (appendonly no)")
        keep_ms = FOREVER
    elif settings.get("appendfsync") != "always":
        keep_ms = max(keep_ms, SYNCED_MS if settings.get("appendfsync") == "everysec" else FOREVER)
        if settings.get("appendfsync") == "no":
            warnings.append(f"{where} does not sync its append-only file (appendfsync no)")
    return warnings, keep_ms
