"""The cache inside your own process: a hit is a look into a dict, and never an old value.

    async with CacheNode(addr="127.0.0.1:9000", peers=["http://127.0.0.1:9001"]) as cache:
        await cache.set("city", "Balikpapan")
        await cache.get("city")

It is the same node that `main.py` runs, on the event loop of the process that embeds it, with a
port of its own for the other members (and for anyone who prefers HTTP). It installs no signal
handler, no logging, no event loop policy. All of it happens on the event loop that started it;
calls from other loops, in other threads, are done there. A process that forks starts its node
afterwards: in a copy of a running one, it says so.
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

from mesi_cache import config as configuration
from mesi_cache.clock import seconds
from mesi_cache.config import Config, ConfigError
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
from mesi_cache.validation import MAX_KEY_BYTES, check_key, decode, encode, milliseconds

log = logging.getLogger(__name__)

TIMED_MS = 10  # so often a hit is timed: timing each would double it

P = ParamSpec("P")
T = TypeVar("T")
# What a hit needs, as near as it gets: the lines, how to touch one, what is counted, members with
# another list, the thread, the decoder.
_Hit = tuple[
    Slots | dict[str, Line],
    Callable[[str], None],
    Counters,
    dict[str, float],
    int,
    Callable[[bytes], Any],
]
_decode = msgspec.json.Decoder().decode
_NO_HIT: _Hit = ({}, lambda _: None, Counters(), {}, 0, _decode)


class CacheNode:
    """One member of the cluster. Values are whatever JSON can carry, and every read gives a copy of
    its own. Keys are 1 to 256 bytes of text without NUL.

    Every call raises CacheUnavailable within 5 s if its key's home does not answer, and ValueError
    or TypeError for what is no key or value.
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
        """`addr` is `host:port`, `peers` are the URLs of the other members; every flag of `main.py`
        may be given by its name (`capacity=…`, `store=…`, `lease_ms=…`, `insecure=True`).
        `id` defaults to the address, `data_dir` to `data/<id>`.

        One node per worker process: give the addresses of all of them as a list, in every worker
        the same. Each takes the first that is free, the rest are its peers.

        Raises ConfigError for what `main.py` would refuse, here or when it starts.
        """
        addrs = [addr] if isinstance(addr, str) else list(addr)
        others = [peers] if isinstance(peers, str) else list(peers)
        urls = [f"{'https' if flags.get('tls_cert') else 'http'}://{each}" for each in addrs]
        if not addrs:
            raise ConfigError("addr: no address")

        def place(addr: str) -> Config:
            return configuration.parse(
                _argv(
                    {
                        "addr": addr,
                        "peers": ",".join(dict.fromkeys((*urls, *others))),
                        "id": id or addr.translate(_FOLDER),
                        "data_dir": data_dir,
                        **flags,
                    }
                )
            )

        places = [place(each) for each in addrs]
        if len(addrs) > 1 and (id is not None or data_dir is not None):
            raise ConfigError("id and data_dir belong to one node: leave them out for several")
        self.memoized = Shared()
        shared = None if isinstance(addr, str) else place
        self._member = EmbeddedMember(places, shared, self._changed)
        self._hit: _Hit = _NO_HIT
        self._timed_ms = 0.0

    # --- its life -----------------------------------------------------------------------------

    async def start(self) -> Self:
        """Take the port and the data directory, and serve. (`async with` does it.)"""
        await self._member.start()
        return self

    async def stop(self) -> None:
        """Give the lines back, store what is logged, free the port; within 5 s."""
        await self._member.stop()

    def _changed(self) -> None:
        """There is a node, or none any more."""
        node, host = self._member.node, self._member.host
        if node is None or host is None or self._member.halted:
            self._hit = _NO_HIT
            return
        cache, counts = node.machine.cache, node.machine.counts
        self._hit = cache.lines, cache.lines.touch, counts, node.conflicts, host.thread, _decode

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(
        self, kind: type[BaseException] | None, e: BaseException | None, tb: TracebackType | None
    ) -> None:
        await self.stop()

    async def cleanup_ctx(self, app: object) -> AsyncIterator[None]:
        """For aiohttp: `app.cleanup_ctx.append(cache.cleanup_ctx)`."""
        async with self:
            yield

    @property
    def url(self) -> str:
        """This member's name, and where its HTTP API is."""
        return self._member.config.url

    def home(self, key: str) -> str:
        """The URL of the member that keeps `key`; "" while this node is none."""
        node = self._member.node
        return "" if node is None else node.machine.placement.home(check_key(key))

    def status(self) -> dict[str, object]:
        """What GET /status says."""
        return self._member.running().status()

    def metrics(self) -> dict[str, object]:
        """What GET /metrics says."""
        return self._member.running().metrics_json()

    # --- reading ------------------------------------------------------------------------------

    async def get(self, key: str, default: Any = None) -> Any:
        """The value of `key`, or `default` if it is absent."""
        # All of a hit stands here, for speed; `Node.lookup` is the same in readable form.
        lines, touch, counts, differ, thread, quickly = self._hit
        line = lines.get(key)
        if line is not None and get_ident() == thread:
            now_ms = seconds() * 1000
            if (
                now_ms < line.ttl_deadline_ms
                and (now_ms < line.until_ms or now_ms < line.session.until_ms)
                and not differ
            ):
                touch(key)
                line.last_used = next_use()
                counts.reads += 1
                counts.hits += 1
                if now_ms > self._timed_ms:
                    self._timed_ms = now_ms + TIMED_MS
                    self._member.running().record_hit_latency(now_ms)
                try:
                    return quickly(line.record.value)  # type: ignore[arg-type]  # a slot has one
                except msgspec.ValidationError:
                    pass  # `decode` can
        found = await self.read(key)
        return decode(found.value) if found is not None else default

    async def entry(self, key: str) -> Entry | None:
        """The value with its version and time left; None if the key is absent."""
        found = await self.read(key)
        if found is None:
            return None
        return Entry(decode(found.value), found.version, _ttl(found))

    async def ttl(self, key: str) -> float | None:
        """Seconds until `key` is forgotten, None for never; KeyError if it is absent."""
        found = await self.read(key)
        if found is None:
            raise KeyError(key)
        return _ttl(found)

    async def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """The values of those keys that are not absent; one round to each home."""
        names = [check_key(key) for key in dict.fromkeys(keys)]
        node = self._member.here()
        if node is None:
            if not self._member.is_here():
                return await self._member.call(self.get_many, names)
            node = await self._member.arrived()
        values: dict[str, Any] = {}
        for key, answer in zip(names, await node.read_many(names), strict=True):
            match answer:
                case Found(value):
                    values[key] = decode(value)
                case Unavailable():
                    raise CacheUnavailable(answer, key)
                case Missing():
                    pass
        return values

    async def read(self, key: str) -> Found | None:
        """What is stored, as JSON text: for those who decode it themselves."""
        check_key(key)
        node = self._member.here()
        if node is None:
            if not self._member.is_here():
                return await self._member.call(self.read, key)
            node = await self._member.arrived()
        answer = node.lookup(key) or await node.read(key)
        if isinstance(answer, Unavailable):
            raise CacheUnavailable(answer, key)
        return None if isinstance(answer, Missing) else answer

    def held(self, key: str) -> Found | None:
        """`read` without waiting: what this node may show at once, None if it has to ask."""
        node = self._member.node
        if node is None or get_ident() != self._hit[4]:
            return None
        return node.lookup(key)

    # --- changing -----------------------------------------------------------------------------

    async def set(
        self, key: str, value: Any, *, ttl: float | None = None, once: str | None = None
    ) -> int:
        """Write `value`, for `ttl` seconds (None: for ever). Returns its version.

        `once`, here and in the next three, is an idempotency key: the same call again with the same
        key, on any node, within an hour, has the same result and no further effect. Another call
        with that key raises KeyReused."""
        operation = Write(self._value(value), milliseconds(ttl))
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
        """Write `value` if the key is still at `expected_version` (0: absent). Without `ttl` its
        deadline stays. Returns the new version; raises VersionMismatch."""
        ttl_ms = KEEP_TTL if isinstance(ttl, EllipsisType) else milliseconds(ttl)
        operation = Cas(expected_version, self._value(value), ttl_ms)
        outcome = await self.change(key, operation, once)
        if outcome.status == "mismatch":
            raise VersionMismatch(key, outcome.version)
        return outcome.version

    async def delete(self, key: str, *, once: str | None = None) -> bool:
        """Forget `key`, on every node, before this returns. False if there was nothing."""
        return (await self.change(key, Delete(), once)).status == "done"

    async def incr(
        self, key: str, by: int = 1, *, ttl: float | None = None, once: str | None = None
    ) -> int:
        """Add `by` to an integer, at once for all nodes. An absent key counts as 0, and lives for
        `ttl` seconds from then on. Returns the sum; raises NotAnInteger."""
        if type(by) is not int or abs(by) > 1 << 53:  # a bool is no number here
            raise ValueError("by: expected a whole number within 53 bits")
        outcome = await self.change(key, Incr(by, milliseconds(ttl)), once)
        if outcome.status == "not_integer" or outcome.value is None:
            raise NotAnInteger(f"{key!r} holds no integer in range")
        return int(outcome.value)

    async def set_many(
        self, values: Mapping[str, Any], *, ttl: float | None = None
    ) -> dict[str, int]:
        """Write all of them, one round to each home; a batch, not a transaction. Returns their
        versions; CacheUnavailable names one that failed, the others may have been written."""
        ttl_ms = milliseconds(ttl)
        changes: list[tuple[str, Operation]] = [
            (check_key(key), Write(self._value(v), ttl_ms)) for key, v in values.items()
        ]
        if not self._member.is_here():
            return await self._member.call(self._set_many, changes)
        return await self._set_many(changes)

    async def _set_many(self, changes: list[tuple[str, Operation]]) -> dict[str, int]:
        answers = await (await self._member.arrived()).change_many(changes)
        return {
            key: _outcome(answer, key).version
            for (key, _), answer in zip(changes, answers, strict=True)
        }

    async def change(self, key: str, operation: Operation, once: str | None = None) -> Outcome:
        """One change in the core's own words."""
        if once is not None and not 0 < len(once) <= MAX_KEY_BYTES:
            raise ValueError(f"once: expected 1 to {MAX_KEY_BYTES} characters")
        check_key(key)
        node = self._member.here()
        if node is None:
            if not self._member.is_here():
                return await self._member.call(self.change, key, operation, once)
            node = await self._member.arrived()
        outcome = _outcome(await node.change(key, operation, once), key)
        if outcome.status == "reused":
            raise KeyReused(f"{once!r} was used for another change")
        return outcome

    # --- functions ----------------------------------------------------------------------------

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
        """Decorate a coroutine function: its results are kept for `ttl` seconds (None: until
        `f.invalidate(…)`), computed once for all nodes. `prefix` names the function, `key` makes a
        text of its arguments, `type` says what to make of a result's JSON; see memoize/."""
        decorate = memoize(self, ttl=ttl, prefix=prefix, key=key, type=type)
        return decorate if function is None else decorate(function)

    async def changed(self, key: str, within_s: float) -> None:
        """Wait until the line of `key` changes its state on this node, or `within_s` is over."""
        if not self._member.is_here():
            return await self._member.call(self.changed, key, within_s)
        watcher = self._member.running().watch(key)
        try:
            async with asyncio.timeout(within_s):
                await watcher
        except TimeoutError:
            pass
        return None

    # --- small parts --------------------------------------------------------------------------

    def _value(self, value: Any) -> bytes:
        return encode(value, self._member.config.max_body_bytes)


_FOLDER = str.maketrans({":": "-", "[": "", "]": ""})


def _argv(flags: Mapping[str, object]) -> list[str]:
    argv: list[str] = []
    for name, value in flags.items():
        if isinstance(value, list | tuple):  # `dial`, which may be repeated
            argv += [f"--{name}={each}" for each in value]
        elif value is True:
            argv.append(f"--{name}")
        elif value is not None and value is not False:
            argv.append(f"--{name}={value}")
    return argv


def _ttl(found: Found) -> float | None:
    return max(0.0, found.expires_ms / 1000 - time.time()) if found.expires_ms else None


def _outcome(answer: WriteResult | Unavailable, key: str) -> Outcome:
    if isinstance(answer, Unavailable):
        raise CacheUnavailable(answer, key)
    return answer.outcome
