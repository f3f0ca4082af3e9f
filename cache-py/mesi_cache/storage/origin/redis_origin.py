"""Redis as an origin (an external backing store), with plain strings and Redis's own expiry.

The durability of Redis depends on its configuration. By default it loses recent writes when it is
killed, and with `maxmemory` it may evict any key at any time. This module reads the server's
settings and reports their consequences in `warnings`. No setting makes a write survive a failover,
because Redis replicates asynchronously.

A *home* is a cache node that writes its keys to Redis. A *marker* is an increasing number that a
home stores after its writes, so that it can detect when Redis has lost them.
"""

import asyncio
import re
import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from importlib import import_module
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from mesi_cache.config import ConfigError
from mesi_cache.core.stored_form import MAX_STORED_KEY_BYTES
from mesi_cache.storage.origin.origin_address import DEFAULT_REDIS_PREFIX
from mesi_cache.storage.origin.origins import (
    PROBE_KEY,
    TIMEOUT_S,
    OriginValue,
    OriginWrite,
    PutResult,
    WriteRejectedError,
    as_json,
    known_digests,
    readable_bytes,
    write_timeout_s,
)
from mesi_cache.storage.store import RESERVED_PREFIX, StoreUnavailableError

STARTUP_TIMEOUT_S = 0.5  # For the check at startup. An unreachable server is checked later.
SCAN_COUNT = 1_000
HOMES_KEY = RESERVED_PREFIX + "homes"  # A hash that maps each registered home to its marker.
_SETTINGS = ("appendonly", "appendfsync", "save", "maxmemory", "maxmemory-policy")


class RedisOrigin:
    """An `Origin` for `redis://host:port/db?prefix=...`. Keys are stored under the prefix."""

    def __init__(
        self, url: str, max_bytes: int, tls_files: Mapping[str, str] | None = None
    ) -> None:
        """Create the client, and check the kind of server. This blocks on the network.

        `url` and `tls_files` come from `config.py`, which has validated them.

        Raises:
            ConfigError: redis-py cannot be imported or rejects `url`, or the server is part of a
                Redis Cluster or is a Sentinel.
        """
        try:
            self._redis = import_module("redis.asyncio")
            self._errors = import_module("redis.exceptions")
        except ImportError:
            raise ConfigError("--store: Redis requires redis-py: pip install redis") from None
        self.warnings: Sequence[str] = ()
        self._max_bytes = readable_bytes(max_bytes)
        self._failure_types = (self._errors.RedisError, OSError, TimeoutError)
        parts = urlsplit(url)
        query = dict(parse_qsl(parts.query, keep_blank_values=True))
        self._prefix = query.get("prefix", DEFAULT_REDIS_PREFIX)
        self._description = f"redis at {parts.hostname}:{parts.port or 6379}"
        server_url = parts._replace(query="").geturl()
        options: dict[str, object] = {"protocol": 2}  # Supported by every Redis version.
        if tls_files:  # redis-py builds its own context, which must match `create_tls_context`.
            options |= {**tls_files, "ssl_exclude_verify_flags": [ssl.VERIFY_X509_STRICT]}
        try:
            self._client = self._redis.Redis.from_url(
                server_url,
                socket_timeout=None,  # Each operation has a timeout that depends on its size.
                socket_connect_timeout=TIMEOUT_S,
                **options,
            )
        except (ValueError, TypeError) as e:
            raise ConfigError(f"--store: {e}") from None
        # These keys are in different hash slots, so every node of a Redis Cluster rejects a command
        # that names both. Unlike INFO and PING, EXISTS needs no permission beyond reading keys.
        self._probe_names = (f"{self._prefix}{PROBE_KEY}", f"{self._prefix}{PROBE_KEY}-2")
        self._reject_unsupported_server(server_url, options)

    def _reject_unsupported_server(self, url: str, options: Mapping[str, object]) -> None:
        with import_module("redis").Redis.from_url(
            url,
            socket_timeout=STARTUP_TIMEOUT_S,
            socket_connect_timeout=STARTUP_TIMEOUT_S,
            **options,
        ) as client:
            try:
                client.exists(*self._probe_names)
            except self._failure_types as e:  # `check` reports all other failures.
                if reason := self._unsupported_server_reason(e):
                    raise ConfigError(f"--store: {reason}") from None

    def _unsupported_server_reason(self, error: Exception) -> str:
        """Return why the server cannot be a store if `error` reveals that, or else ""."""
        errors = self._errors
        cluster_errors = (errors.AskError, errors.ClusterCrossSlotError, errors.ClusterDownError)
        is_cluster = isinstance(error, cluster_errors) or "in cluster mode" in str(error)
        if is_cluster and not isinstance(error, errors.MasterDownError):
            return (
                f"{self._description} is part of a Redis Cluster, which is not supported: use a "
                "standalone Redis server"
            )
        if re.search(r"unknown command .(exists|select)", str(error), re.IGNORECASE):
            return (
                f"{self._description} is a Redis Sentinel, which is not supported: use the address "
                "of the primary"
            )
        return ""

    async def get(self, keys: Sequence[str]) -> list[OriginValue | StoreUnavailableError | None]:
        """Read the values and TTLs of `keys` in one pipeline."""
        names = [self._prefix + key for key in keys]
        try:
            async with self._operation(), self._client.pipeline(transaction=False) as pipe:
                for name in names:
                    # MGET would report a key of another type as absent, and GET would download an
                    # oversized value in full.
                    pipe.getrange(name, 0, self._max_bytes)
                    pipe.pttl(name)
                replies = await pipe.execute(raise_on_error=False)
                values, ttls_ms = replies[::2], replies[1::2]
                for index, name in enumerate(names):
                    # GETRANGE returns b"" both for an empty string and for an absent key.
                    if values[index] == b"" and ttls_ms[index] != -2:
                        values[index] = await self._client.get(name)
        except StoreUnavailableError as e:
            return [e] * len(keys)
        await self._reconnect_if_demoted(values)
        return [self._to_value(*pair) for pair in zip(values, ttls_ms, strict=True)]

    def _to_value(self, value: Any, ttl_ms: Any) -> OriginValue | StoreUnavailableError | None:
        """Convert the replies to GETRANGE and PTTL, either of which can be an error."""
        # PTTL returns -2 for an absent key, and 0 in the last millisecond before a key expires.
        if value is None or ttl_ms in (-2, 0):
            return None
        for reply in (value, ttl_ms):
            if isinstance(reply, Exception):
                return self._to_unavailable_error(reply)
        return OriginValue(as_json(value, self._max_bytes), 0 if ttl_ms == -1 else ttl_ms)

    async def put(self, changes: Sequence[OriginWrite]) -> list[PutResult]:
        """Apply `changes`, without overwriting keys that hold another Redis type."""
        try:
            async with self._operation(write_timeout_s(changes)):
                return await self._put(changes)
        except StoreUnavailableError as e:
            return [e] * len(changes)

    async def _read_types(self, names: Sequence[str]) -> list[bytes]:
        async with self._client.pipeline(transaction=False) as pipe:
            for name in names:
                pipe.type(name)
            types: list[bytes] = await pipe.execute()
        return types

    async def _put(self, changes: Sequence[OriginWrite]) -> list[PutResult]:
        types = await self._read_types([self._prefix + change.key for change in changes])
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
        await self._reconnect_if_demoted(replies)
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
        try:
            async with self._client.pipeline() as pipe:
                await pipe.watch(name)
                if await self._is_unchanged(pipe, name, digests, ttl_ms):
                    pipe.multi()
                    pipe.delete(name)
                    with suppress(self._errors.WatchError):  # Keep another client's write.
                        await pipe.execute()
        except self._errors.NoPermissionError:
            # The user's ACL lacks @transaction, so the check and the delete cannot be atomic.
            if await self._is_unchanged(self._client, name, digests, ttl_ms):
                await self._client.delete(name)

    async def _is_unchanged(
        self, connection: Any, name: str, digests: frozenset[bytes], ttl_ms: int
    ) -> bool:
        body = await connection.getrange(name, 0, self._max_bytes)
        if digests.isdisjoint(known_digests(as_json(body, self._max_bytes))):
            return False
        return not ttl_ms or bool(0 <= await connection.pttl(name) <= ttl_ms)

    async def list_keys(self, prefix: str, cursor: str) -> tuple[list[str], str | None]:
        """Return the cache's keys in one step of a SCAN, and the next cursor (None at the end)."""
        pattern = re.sub(r"[\[\]*?\\]", r"\\\g<0>", self._prefix + prefix) + "*"
        async with self._operation():
            position, names = await self._client.scan(cursor or 0, match=pattern, count=SCAN_COUNT)
            types = await self._read_types(names)
        keys = [
            key
            for name, kind in zip(names, types, strict=True)
            if kind == b"string" and (key := self._to_key(name))
        ]
        return keys, str(position) if position else None

    def _to_key(self, name: bytes) -> str:
        """Return the cache key that Redis stores under `name`, or "" if no key has that name."""
        try:
            key = name.decode().removeprefix(self._prefix)
        except UnicodeError:
            return ""
        return "" if "\x00" in key or len(key.encode()) > MAX_STORED_KEY_BYTES else key

    async def register(self, home: str) -> bool:
        """Read the server's settings, register `home`, and return whether it was known."""
        await self.check()
        async with self._operation():
            self.warnings = _describe_risks(self._description, await self._read_settings())
            try:
                return not await self._client.hsetnx(self._prefix + HOMES_KEY, home, 1)
            except self._errors.ResponseError:  # The Redis user is read-only.
                return False

    async def get_marker(self, home: str) -> int:
        """Return the last marker of `home`, or 0."""
        async with self._operation():
            return int(await self._client.hget(self._prefix + HOMES_KEY, home) or 0)

    async def set_marker(self, home: str, marker: int) -> None:
        """Store the marker of `home`."""
        async with self._operation():
            await self._client.hset(self._prefix + HOMES_KEY, home, marker)

    async def may_evict(self) -> bool:
        """Return whether Redis is configured to evict keys, or does not reveal its settings."""
        async with self._operation():
            settings = await self._read_settings()
        return not settings or _evicts(settings)

    async def _read_settings(self) -> Mapping[str, str]:
        """Return the durability settings, or {} if CONFIG is forbidden, as is common in clouds."""
        settings: dict[str, str] = {}
        try:
            for name in _SETTINGS:  # Redis before version 7 accepts only one name.
                settings.update(await self._client.config_get(name))
        except self._errors.ResponseError:
            return {}
        return settings

    async def check(self) -> None:
        """Raise `StoreUnavailableError` unless a standalone Redis server responds."""
        async with self._operation():
            await self._client.exists(*self._probe_names)

    @asynccontextmanager
    async def _operation(self, timeout_s: float = TIMEOUT_S) -> AsyncIterator[None]:
        """Limit the time of a block, and convert its failures to `StoreUnavailableError`."""
        try:
            async with asyncio.timeout(timeout_s):
                yield
        except TimeoutError, self._errors.TimeoutError:
            reason = f"{self._description}: no response within {timeout_s:.2g} s"
            raise StoreUnavailableError(reason) from None
        except self._failure_types as e:
            await self._reconnect_if_demoted([e])
            raise self._to_unavailable_error(e) from None

    async def _reconnect_if_demoted(self, replies: Sequence[object]) -> None:
        """Close all connections if one of `replies` shows that the server is now a replica.

        After a failover behind a single address, open connections still lead to the former primary.
        """
        demoted = (self._errors.ReadOnlyError, self._errors.MasterDownError)
        if any(isinstance(reply, demoted) for reply in replies):
            with suppress(*self._failure_types):  # The connections are unusable either way.
                await self._client.connection_pool.disconnect()

    async def stop(self) -> None:
        """Close the connections."""
        await self._client.aclose()

    def _to_unavailable_error(self, error: Exception) -> StoreUnavailableError:
        may_take_effect = not isinstance(
            error, self._errors.ResponseError | self._errors.AuthenticationError
        )
        reason = self._unsupported_server_reason(error)
        # redis-py quotes the failed command of a pipeline, and Redis an unknown one, with its key.
        message = str(error).rpartition(" of pipeline caused error: ")[2]
        message = message.partition(", with args beginning with")[0]
        if "WRONGTYPE" in message:
            message = "the key does not hold a string"
        return StoreUnavailableError(
            reason or f"{self._description}: {message or type(error).__name__}",
            may_take_effect=may_take_effect,
        )


def _evicts(settings: Mapping[str, str]) -> bool:
    has_limit = settings.get("maxmemory", "0") != "0"
    return has_limit and settings.get("maxmemory-policy", "noeviction") != "noeviction"


def _describe_risks(description: str, settings: Mapping[str, str]) -> list[str]:
    """Return a warning for each of the `settings` with which Redis can lose accepted writes."""
    if not settings:
        return [f"{description} does not reveal its settings, so its durability is unknown"]
    warnings = []
    if _evicts(settings):
        policy = settings["maxmemory-policy"]
        warnings.append(
            f"{description} evicts acknowledged values when it is full (maxmemory-policy {policy})"
        )
    if settings.get("appendonly") != "yes":
        scope = "writes since its last snapshot" if settings.get("save") else "all writes"
        warnings.append(f"{description} loses {scope} when it stops (appendonly no)")
    elif settings.get("appendfsync") == "no":
        warnings.append(f"{description} does not sync its append-only file (appendfsync no)")
    return warnings
