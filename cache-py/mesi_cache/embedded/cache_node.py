"""`CacheNode`, a cache node that runs inside your own process.

This is the same node that `main.py` runs. It uses the program's event loop, and listens on its own
port for other members and HTTP clients. It does not install signal handlers, configure logging or
set an event loop policy.

Each key has a *home*, the member that stores it. A *line* is this node's cached copy of a key.

The node runs on the event loop that started it, and calls from other threads' loops are forwarded
there. A program that forks must start the node after the fork. In a child of a process with a
running node, calls raise `NotRunning`.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Mapping,
    Sequence,
)
from pathlib import Path
from threading import get_ident
from types import EllipsisType, TracebackType
from typing import Any, ParamSpec, Self, TypeVar, overload

import msgspec

from mesi_cache.clock import seconds
from mesi_cache.config import Config, ConfigError, parse
from mesi_cache.core.cache.line import Line
from mesi_cache.core.cache.slots import Slots, next_use
from mesi_cache.core.counters import Counters
from mesi_cache.core.records import (
    KEEP_TTL,
    Cas,
    Delete,
    Incr,
    Operation,
    Outcome,
    Write,
)
from mesi_cache.core.step import Found, Missing, Unavailable, WriteResult
from mesi_cache.embedded.lifecycle import EmbeddedMember
from mesi_cache.errors import CacheUnavailable, Entry, KeyReused, NotAnInteger, VersionMismatch
from mesi_cache.memoize import Memoized, Shared, memoize
from mesi_cache.validation import MAX_KEY_BYTES, check_key, decode, encode, ttl_to_ms

log = logging.getLogger(__name__)

HIT_SAMPLE_INTERVAL_MS = 10  # Timing every hit would double its cost.

P = ParamSpec("P")
T = TypeVar("T")
# Everything that a hit needs, in one tuple for speed: the lines, their `touch` method, the
# counters, the configuration conflicts that stop the node from serving, the ID of the node's
# thread, and the JSON decoder.
_HitPath = tuple[
    Slots | dict[str, Line],
    Callable[[str], None],
    Counters,
    dict[str, float],
    int,
    Callable[[bytes], Any],
]
_decode = msgspec.json.Decoder().decode
# Used while the node is not serving. It has no lines, so every lookup misses.
_NO_HIT_PATH: _HitPath = ({}, lambda _: None, Counters(), {}, 0, _decode)


class CacheNode:
    """A member of the cache cluster, running in this process.

    A hit is a dictionary lookup, and never returns a stale value. Keys are strings of 1 to 256
    bytes without NUL. Values can be anything that is JSON-serializable, and every read returns a
    new copy.

    Every method that accesses a key can raise `CacheUnavailable`, within 5 s, if the key's home
    does not respond. An invalid key or value raises `TypeError` or `ValueError`.

    Example:
        async with CacheNode(addr="127.0.0.1:9000", peers=["http://127.0.0.1:9001"]) as cache:
            await cache.set("city", "Balikpapan")
            await cache.get("city")
    """

    def __init__(
        self,
        addr: str | Sequence[str],
        peers: Iterable[str] = (),
        *,
        id: str | None = None,
        data_dir: str | Path | None = None,
        **flags: object,
    ) -> None:
        """Configure the node. It does not run until it is started.

        Args:
            addr: The `host:port` to listen on. For a program with several worker processes, pass
                the same list of addresses in every worker. Each worker claims the first free
                address and uses the others as peers.
            peers: The URLs of the other members.
            id: The node's ID. The default is derived from the address.
            data_dir: The data directory. The default is `data/<id>`.
            **flags: Any flag of `main.py`, such as `capacity=10_000` or `insecure=True`.

        Raises:
            ConfigError: The configuration is invalid. `start` can raise this too.
        """
        addrs = [addr] if isinstance(addr, str) else list(addr)
        peer_urls = [peers] if isinstance(peers, str) else list(peers)
        urls = [f"{'https' if flags.get('tls_cert') else 'http'}://{address}" for address in addrs]
        if not addrs:
            raise ConfigError("addr: expected at least one address")

        def config_for(addr: str) -> Config:
            return parse(
                _to_argv(
                    {
                        "addr": addr,
                        "peers": ",".join(dict.fromkeys((*urls, *peer_urls))),
                        "id": id or addr.translate(_TO_DIRECTORY_NAME),
                        "data_dir": data_dir,
                        **flags,
                    }
                )
            )

        slots = [config_for(address) for address in addrs]
        if len(addrs) > 1 and (id is not None or data_dir is not None):
            raise ConfigError("id and data_dir cannot be used with several addresses: omit them")
        self.memoized = Shared()
        shared_config_for = None if isinstance(addr, str) else config_for
        self._member = EmbeddedMember(slots, shared_config_for, self._update_hit_path)
        self._hit_path: _HitPath = _NO_HIT_PATH
        self._next_sample_ms = 0.0

    # --- Lifecycle ---

    async def start(self) -> Self:
        """Bind the port, open the data directory and start serving.

        Entering the node with `async with` calls this method.

        Returns:
            The node itself.

        Raises:
            ConfigError: The port or the data directory is unavailable.
        """
        await self._member.start()
        return self

    async def stop(self) -> None:
        """Evict all lines, save logged writes and release the port, within 5 s."""
        await self._member.stop()

    def _update_hit_path(self) -> None:
        """Refresh the fast path after the node has started, stopped or halted."""
        node, host = self._member.node, self._member.host
        if node is None or host is None or self._member.halted:
            self._hit_path = _NO_HIT_PATH
            return
        cache, counts = node.machine.cache, node.machine.counts
        self._hit_path = (
            cache.lines,
            cache.lines.touch,
            counts,
            node.conflicts,
            host.thread,
            _decode,
        )

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        tb: TracebackType | None,
    ) -> None:
        await self.stop()

    async def cleanup_ctx(self, app: object) -> AsyncIterator[None]:
        """Run the node for the lifetime of an aiohttp application.

        Register it with `app.cleanup_ctx.append(cache.cleanup_ctx)`.
        """
        async with self:
            yield

    @property
    def url(self) -> str:
        """The URL of this node's HTTP API."""
        return self._member.config.url

    def home(self, key: str) -> str:
        """Return the member name (a URL) of the key's home, or "" if the node is not running."""
        node = self._member.node
        return "" if node is None else node.machine.placement.home(check_key(key))

    def status(self) -> dict[str, object]:
        """Return the same data as `GET /status`."""
        return self._member.require_node().status()

    def metrics(self) -> dict[str, object]:
        """Return the same data as `GET /metrics`."""
        return self._member.require_node().metrics_json()

    # --- Reading ---

    async def get(self, key: str, default: Any = None) -> Any:
        """Read a value.

        Args:
            key: The key to read.
            default: The value to return if the key is absent.

        Returns:
            The decoded value, or `default`.
        """
        # This is `NodeDriver.lookup`, inlined for speed.
        lines, touch, counts, conflicts, thread, fast_decode = self._hit_path
        line = lines.get(key)
        if line is not None and get_ident() == thread:
            now_ms = seconds() * 1000
            if (
                now_ms < line.ttl_deadline_ms
                and (now_ms < line.until_ms or now_ms < line.session.until_ms)
                and not conflicts
            ):
                touch(key)
                line.last_used = next_use()
                counts.reads += 1
                counts.hits += 1
                if now_ms > self._next_sample_ms:
                    self._next_sample_ms = now_ms + HIT_SAMPLE_INTERVAL_MS
                    self._member.require_node().record_hit_latency(now_ms)
                try:
                    return fast_decode(line.record.value)  # type: ignore[arg-type]  # never None
                except msgspec.ValidationError:
                    pass  # Fall back to `decode`, which handles huge numbers.
        found = await self.read(key)
        return decode(found.value) if found is not None else default

    async def entry(self, key: str) -> Entry | None:
        """Read a value together with its version and remaining time to live.

        Args:
            key: The key to read.

        Returns:
            The entry, or None if the key is absent.
        """
        found = await self.read(key)
        if found is None:
            return None
        return Entry(decode(found.value), found.version, _remaining_ttl(found))

    async def ttl(self, key: str) -> float | None:
        """Read the remaining time to live of a value.

        Args:
            key: The key to read.

        Returns:
            The seconds until the value expires, or None if it does not expire.

        Raises:
            KeyError: The key is absent.
        """
        found = await self.read(key)
        if found is None:
            raise KeyError(key)
        return _remaining_ttl(found)

    async def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """Read several values, with one round trip to each home.

        Args:
            keys: The keys to read.

        Returns:
            The decoded values by key. Absent keys are omitted.
        """
        unique_keys = [check_key(key) for key in dict.fromkeys(keys)]
        node = self._member.node_if_ready()
        if node is None:
            if not self._member.is_current():
                return await self._member.call(self.get_many, unique_keys)
            node = await self._member.wait_for_node()
        values: dict[str, Any] = {}
        for key, response in zip(unique_keys, await node.read_many(unique_keys), strict=True):
            match response:
                case Found(value):
                    values[key] = decode(value)
                case Unavailable():
                    raise CacheUnavailable(response, key)
                case Missing():
                    pass
        return values

    async def read(self, key: str) -> Found | None:
        """Read a value without decoding it.

        Args:
            key: The key to read.

        Returns:
            The JSON text with its metadata, or None if the key is absent.
        """
        check_key(key)
        node = self._member.node_if_ready()
        if node is None:
            if not self._member.is_current():
                return await self._member.call(self.read, key)
            node = await self._member.wait_for_node()
        response = node.lookup(key) or await node.read(key)
        if isinstance(response, Unavailable):
            raise CacheUnavailable(response, key)
        return None if isinstance(response, Missing) else response

    def held(self, key: str) -> Found | None:
        """Return the result of `read` if it is a local hit, or else None, without waiting."""
        node = self._member.node
        if node is None or get_ident() != self._hit_path[4]:  # Not on the node's thread.
            return None
        return node.lookup(key)

    # --- Writing ---

    async def set(
        self, key: str, value: Any, *, ttl: float | None = None, once: str | None = None
    ) -> int:
        """Write a value. When this returns, no node serves the previous value.

        Args:
            key: The key to write.
            value: Any JSON-serializable value.
            ttl: Seconds until the value expires, or None for no expiry.
            once: An idempotency key. Repeating the call with the same key on any node within an
                hour returns the same result and has no further effect.

        Returns:
            The new version.

        Raises:
            KeyReused: `once` was already used for a different write.
        """
        operation = Write(self._encode_value(value), ttl_to_ms(ttl))
        return (await self.change(key, operation, once)).version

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
        ttl_ms = KEEP_TTL if isinstance(ttl, EllipsisType) else ttl_to_ms(ttl)
        operation = Cas(expected_version, self._encode_value(value), ttl_ms)
        outcome = await self.change(key, operation, once)
        if outcome.status == "mismatch":
            raise VersionMismatch(key, outcome.version)
        return outcome.version

    async def delete(self, key: str, *, once: str | None = None) -> bool:
        """Delete a key. When this returns, no node serves the old value.

        Args:
            key: The key to delete.
            once: An idempotency key. See `set`.

        Returns:
            Whether the key existed.
        """
        return (await self.change(key, Delete(), once)).status == "done"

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
        if type(by) is not int or abs(by) > 1 << 53:  # `isinstance` would accept a bool.
            raise ValueError(f"by: expected an integer of at most 53 bits, got {by!r}")
        outcome = await self.change(key, Incr(by, ttl_to_ms(ttl)), once)
        if outcome.status == "not_integer" or outcome.value is None:
            raise NotAnInteger(f"the value of {key!r} is not an integer in range")
        return int(outcome.value)

    async def set_many(
        self, values: Mapping[str, Any], *, ttl: float | None = None
    ) -> dict[str, int]:
        """Write several values, with one round trip to each home. This is not a transaction.

        Args:
            values: The values by key.
            ttl: Seconds until the values expire, or None for no expiry.

        Returns:
            The new versions by key.

        Raises:
            CacheUnavailable: At least one write failed. The others may have been applied.
        """
        ttl_ms = ttl_to_ms(ttl)
        changes: list[tuple[str, Operation]] = [
            (check_key(key), Write(self._encode_value(value), ttl_ms))
            for key, value in values.items()
        ]
        if not self._member.is_current():
            return await self._member.call(self._set_many, changes)
        return await self._set_many(changes)

    async def _set_many(self, changes: list[tuple[str, Operation]]) -> dict[str, int]:
        responses = await (await self._member.wait_for_node()).change_many(changes)
        return {
            key: _outcome_or_raise(response, key).version
            for (key, _), response in zip(changes, responses, strict=True)
        }

    async def change(self, key: str, operation: Operation, once: str | None = None) -> Outcome:
        """Apply a low-level operation from `core.records`, and return its outcome."""
        if once is not None and not 0 < len(once) <= MAX_KEY_BYTES:
            raise ValueError(f"once: expected 1 to {MAX_KEY_BYTES} characters")
        check_key(key)
        node = self._member.node_if_ready()
        if node is None:
            if not self._member.is_current():
                return await self._member.call(self.change, key, operation, once)
            node = await self._member.wait_for_node()
        outcome = _outcome_or_raise(await node.change(key, operation, once), key)
        if outcome.status == "reused":
            raise KeyReused(f"{once!r} was already used for a different write")
        return outcome

    # --- Memoization ---

    @overload
    def memoize(self, function: Callable[P, Awaitable[T]], /) -> Memoized[P, T]: ...
    @overload
    def memoize(
        self,
        /,
        *,
        ttl: float | None = None,
        prefix: str | None = None,
        key: Callable[..., str] | None = None,
        type: Any = Any,
    ) -> Callable[[Callable[P, Awaitable[T]]], Memoized[P, T]]: ...
    def memoize(
        self,
        function: Any = None,
        /,
        *,
        ttl: float | None = None,
        prefix: str | None = None,
        key: Callable[..., str] | None = None,
        type: Any = Any,
    ) -> Any:
        """Cache the results of a coroutine function, and compute each one on a single node.

        Call `invalidate(...)` on the decorated function to delete the result for some arguments.

        Args:
            function: The function, if the decorator is used without arguments.
            ttl: Seconds until a result expires, or None to keep it until it is invalidated.
            prefix: The prefix of the cache keys. The default is the function's qualified name.
            key: A function that takes the same arguments and returns a string that identifies them.
            type: The type to decode results as. The default is based on the return annotation.

        Returns:
            A `Memoized` function, or a decorator that returns one.

        Raises:
            TypeError: The function is not a coroutine function, or its name is ambiguous.
        """
        decorate = memoize(self, ttl=ttl, prefix=prefix, key=key, type=type)
        return decorate if function is None else decorate(function)

    async def changed(self, key: str, within_s: float) -> None:
        """Wait until this node's line for `key` changes state, for at most `within_s` seconds."""
        if not self._member.is_current():
            return await self._member.call(self.changed, key, within_s)
        watcher = self._member.require_node().watch(key)
        try:
            async with asyncio.timeout(within_s):
                await watcher
        except TimeoutError:
            pass
        return None

    # --- Helpers ---

    def _encode_value(self, value: Any) -> bytes:
        return encode(value, self._member.config.max_body_bytes)


_TO_DIRECTORY_NAME = str.maketrans({":": "-", "[": "", "]": ""})


def _to_argv(flags: Mapping[str, object]) -> list[str]:
    """Convert keyword arguments to command-line flags. Omit those that are None or False."""
    argv: list[str] = []
    for name, value in flags.items():
        if isinstance(value, list | tuple):  # A repeatable flag, such as `dial`.
            argv += [f"--{name}={item}" for item in value]
        elif value is True:
            argv.append(f"--{name}")
        elif value is not None and value is not False:
            argv.append(f"--{name}={value}")
    return argv


def _remaining_ttl(found: Found) -> float | None:
    return max(0.0, found.expires_ms / 1000 - time.time()) if found.expires_ms else None


def _outcome_or_raise(response: WriteResult | Unavailable, key: str) -> Outcome:
    if isinstance(response, Unavailable):
        raise CacheUnavailable(response, key)
    return response.outcome
