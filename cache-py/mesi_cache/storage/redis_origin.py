"""Main memory in a Redis: plain string values, with the deadlines that Redis itself keeps.

A Redis promises what it was set to promise. With its defaults it forgets the last seconds when it
is killed, and with `maxmemory` it may drop any key at any time. So it is asked for its settings,
and what they mean for acknowledged changes is said (`warnings`, `keep_ms`).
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
HOMES = RESERVED + "homes"  # a hash of the homes that keep their keys here, with their marks
SYNCED_MS = 5_000.0  # with `appendfsync everysec`, what is older than this is on its disk
FOREVER = float("inf")
_SETTINGS = ("appendonly", "appendfsync", "save", "maxmemory", "maxmemory-policy")


class RedisOrigin:
    """Plain string values under `prefix` + key; `redis://host:port/db?prefix=…`."""

    def __init__(self, url: str, max_bytes: int) -> None:
        """Raises ConfigError if redis-py is not installed or the URL is none."""
        try:
            self._redis = import_module("redis.asyncio")
            self._errors = import_module("redis.exceptions")
        except ImportError:
            raise ConfigError("--store: redis needs redis-py: pip install redis") from None
        self.warnings: Sequence[str] = ()
        self.keep_ms = FOREVER
        self._max_bytes = max_bytes
        self._failures = (self._errors.RedisError, OSError, TimeoutError)
        parts = urlsplit(url)
        query = dict(parse_qsl(parts.query, keep_blank_values=True))
        self._prefix = query.pop("prefix", DEFAULT_PREFIX)
        self._where = f"redis at {parts.hostname}:{parts.port or 6379}"
        if query:
            raise ConfigError(f"--store: redis URLs take ?prefix=, not {', '.join(query)}")
        plain = urlunsplit(parts._replace(query=urlencode(query)))
        try:
            self._client = self._redis.Redis.from_url(
                plain,
                socket_timeout=TIMEOUT_S,
                socket_connect_timeout=TIMEOUT_S,
                protocol=2,  # which every Redis speaks
            )
        except (ValueError, TypeError) as e:
            raise ConfigError(f"--store: {e}") from None

    async def get(self, keys: Sequence[str]) -> list[Held | StoreUnavailable | None]:
        try:
            async with asyncio.timeout(TIMEOUT_S), self._client.pipeline(transaction=False) as p:
                for key in keys:  # not MGET: for a key of another type that says "absent"
                    p.get(self._prefix + key)
                    p.pttl(self._prefix + key)
                answers = await p.execute(raise_on_error=False)
        except self._failures as e:
            return [self._unavailable(e)] * len(keys)
        return [self._held(*pair) for pair in zip(answers[::2], answers[1::2], strict=True)]

    def _held(self, value: Any, left_ms: Any) -> Held | StoreUnavailable | None:
        if value is None or left_ms == -2:  # its time ran out between the two questions
            return None
        if isinstance(value, Exception):
            if "WRONGTYPE" in str(value):
                return StoreUnavailable(f"{self._where}: the key holds something else than text")
            return self._unavailable(value)
        if len(value) > self._max_bytes:
            return StoreUnavailable(f"{self._where}: a value of more than {self._max_bytes} bytes")
        try:
            return Held(as_json(value), max(0, left_ms) if isinstance(left_ms, int) else 0)
        except StoreUnavailable as e:
            return e

    async def put(self, changes: Sequence[Change]) -> list[Taken]:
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
            None if kind in (b"string", b"none") else Refused(f"it is a {kind.decode()} there")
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
            if isinstance(answer, Exception):  # no memory left, a replica, not allowed …
                taken[at] = self._unavailable(answer)
        for at in ours:
            only = changes[at].only
            if only is not None:
                await self._remove(self._prefix + changes[at].key, only, changes[at].left_ms)
        return taken

    async def _remove(self, name: str, only: frozenset[bytes], left_ms: int) -> None:
        """Remove the value if it is one of `only`, and has at most `left_ms` (0: any)."""
        async with self._client.pipeline() as p:
            await p.watch(name)
            if not is_among(await p.get(name), only):
                return
            if left_ms and not 0 <= await p.pttl(name) <= left_ms:
                return
            p.multi()
            p.delete(name)
            with suppress(self._errors.WatchError):  # somebody writes there now: that is his
                await p.execute()

    async def meet(self, home: str) -> bool:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                self.warnings, self.keep_ms = _promises(self._where, await self._settings())
                try:
                    return not await self._client.hsetnx(self._prefix + HOMES, home, 1)
                except self._errors.ResponseError:  # this user may only read
                    return False
        except self._failures as e:
            raise self._unavailable(e) from None

    async def mark(self, home: str) -> int:
        return int(await self._ask(self._client.hget(self._prefix + HOMES, home)) or 0)

    async def set_mark(self, home: str, mark: int) -> None:
        await self._ask(self._client.hset(self._prefix + HOMES, home, mark))

    async def _settings(self) -> Mapping[str, str]:
        """Those that matter; empty if this user may not ask (managed services often forbid it)."""
        await self._client.ping()
        found: dict[str, str] = {}
        try:
            for name in _SETTINGS:  # one by one: a Redis before 7 takes no list
                found.update(await self._client.config_get(name))
        except self._errors.ResponseError:
            return {}
        return found

    async def check(self) -> None:
        await self._ask(self._client.ping())

    async def _ask(self, command: Awaitable[Any]) -> Any:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await command
        except self._failures as e:
            raise self._unavailable(e) from None

    async def stop(self) -> None:
        await self._client.aclose()

    def _unavailable(self, e: Exception) -> StoreUnavailable:
        late = not isinstance(e, self._errors.ResponseError | self._errors.AuthenticationError)
        if isinstance(e, TimeoutError | self._errors.TimeoutError):
            return StoreUnavailable(f"{self._where}: no answer within {TIMEOUT_S:g} s")
        return StoreUnavailable(f"{self._where}: {str(e) or type(e).__name__}", late=late)


def _promises(where: str, settings: Mapping[str, str]) -> tuple[list[str], float]:
    """What these settings mean for a change that Redis has acknowledged: sentences for people, and
    how long it may still be lost."""
    if not settings:
        return [f"{where} does not tell its settings: whether it keeps what it takes is unknown"], (
            FOREVER
        )
    warnings, keep_ms = [], 0.0
    policy = settings.get("maxmemory-policy", "noeviction")
    if settings.get("maxmemory", "0") != "0" and policy != "noeviction":
        warnings.append(
            f"{where} forgets acknowledged values when it is full (maxmemory-policy {policy})"
        )
        keep_ms = FOREVER
    if settings.get("appendonly") != "yes":
        often = "since its last snapshot" if settings.get("save") else "ever"
        warnings.append(f"{where} forgets what was written {often} when it stops (appendonly no)")
        keep_ms = FOREVER
    elif settings.get("appendfsync") != "always":
        keep_ms = max(keep_ms, SYNCED_MS if settings.get("appendfsync") == "everysec" else FOREVER)
        if settings.get("appendfsync") == "no":
            warnings.append(f"{where} leaves it open when it is durable (appendfsync no)")
    return warnings, keep_ms
