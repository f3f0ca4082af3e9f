"""`@cache.memoize(ttl=…)`: a coroutine function computed once for all nodes, until somebody says
otherwise.

Who finds nothing under a call's key first *claims* it: a compare-and-set writes a marker with a
token of its own, so one process in the cluster computes, the rest wait for the marker to change.
The result replaces the marker by another compare-and-set. An invalidation meanwhile has removed the
marker, so that set fails and the result, computed before it, is not kept (the leases of "Scaling
Memcache at Facebook", NSDI 2013, made exact). Callers who joined before the invalidation get that
result; who comes after it finds no marker, and a new computation begins. A marker lives CLAIM_S and
is renewed while the function runs, so the death of a node costs its waiters that long.

call_keys.py says what the keys are, results.py how results are kept: the caller always gets the
copy that went through JSON. None is a result like any other. An exception is not kept: it goes to
those who waited for that computation in this process. While the key's home is away
(circuit_breaker.py), the function is called for each caller and nothing is kept.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
import secrets
import weakref
from collections.abc import Awaitable, Callable, Coroutine
from itertools import count
from typing import (
    Any,
    Concatenate,
    Generic,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
    cast,
    overload,
)

import msgspec
from msgspec import UNSET, UnsetType

from mesi_cache.core.records import Cas
from mesi_cache.core.step import Found
from mesi_cache.errors import CacheUnavailable
from mesi_cache.memoize.call_keys import CallKeys, Names, name_of
from mesi_cache.memoize.circuit_breaker import Cache as GuardedCache
from mesi_cache.memoize.circuit_breaker import CircuitBreaker
from mesi_cache.memoize.methods import MemoizedMethod
from mesi_cache.memoize.results import Kept, Results
from mesi_cache.validation import milliseconds

log = logging.getLogger(__name__)

CLAIM_S = 5.0
MAX_RESULT_BYTES = 16 << 20  # members talk of other things, too
CHECK_S = 0.05  # how long a waiter relies on being told

P = ParamSpec("P")
Q = ParamSpec("Q")
S = TypeVar("S")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
_encode = msgspec.json.Encoder().encode


class Cache(GuardedCache, Protocol):
    """What this needs of CacheNode."""

    memoized: Shared

    def held(self, key: str) -> Found | None:
        """The copy that this node has, if it may be shown; no message is needed."""

    async def delete(self, key: str) -> bool:
        """Forget `key`; False if there was nothing."""

    async def changed(self, key: str, within_s: float) -> None:
        """Wait until the line of `key` changes here, or `within_s` is over."""


class Memoized(Protocol[P, T_co]):
    """The function as the decorator leaves it."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T_co]:
        """The kept result of this call, or a new one."""

    def key(self, *args: P.args, **kwargs: P.kwargs) -> str:
        """Under which key this call's result is kept."""

    def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, bool]:
        """Forget this call's result on all nodes, before this returns; also one that is being
        computed. False if there was none."""

    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...
    @overload
    def __get__(
        self: Memoized[Concatenate[S, Q], T_co], instance: S, owner: type
    ) -> Memoized[Q, T_co]: ...
    def __get__(self, instance: Any, owner: type) -> Any:
        """Of a method, `api.page` is the one of `api`."""


class Shared:
    """What all memoized functions on a node have in common."""

    def __init__(self) -> None:
        self.names = Names()
        # An outage is found out once, on each event loop that calls.
        self._breakers: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, CircuitBreaker]
        self._breakers = weakref.WeakKeyDictionary()

    def breaker(self, cache: Cache) -> CircuitBreaker:
        """That of the running event loop."""
        loop = asyncio.get_running_loop()
        breaker = self._breakers.get(loop)
        if breaker is None:
            breaker = self._breakers[loop] = CircuitBreaker(cache)
        return breaker


def memoize(
    cache: Cache,
    *,
    ttl: float | None,
    prefix: str | None,
    key: Callable[..., str] | None,
    type: Any,
) -> Callable[[Callable[P, Awaitable[T]]], Memoized[P, T]]:
    """The decorator that `CacheNode.memoize` gives; see the top of this file."""
    ttl_ms = milliseconds(ttl)

    def decorate(function: Callable[P, Awaitable[T]]) -> Memoized[P, T]:
        given: Any = function
        if isinstance(given, staticmethod):
            return cast("Memoized[P, T]", staticmethod(decorate(given.__func__)))
        if isinstance(given, classmethod):
            method: Any = decorate(given.__func__)
            return cast("Memoized[P, T]", MemoizedMethod(method.__wrapped__, of_class=True))
        if not inspect.iscoroutinefunction(function):
            raise TypeError(f"memoize: {function!r} is no coroutine function")
        key_of = CallKeys(function, prefix, key)
        results: Results[T] = Results(function, type)
        # What waits for an event loop belongs to it: each has its own.
        calls: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _Calls[T]]
        calls = weakref.WeakKeyDictionary()

        @functools.wraps(function)
        async def memoized(*args: P.args, **kwargs: P.kwargs) -> T:
            under = key_of(*args, **kwargs)
            found = cache.held(under)
            if found is not None:
                value = _look(results, found)[0].result()
                if value is not UNSET:
                    return value  # type: ignore[no-any-return]  # what `function` gave
            loop = asyncio.get_running_loop()
            mine = calls.get(loop)
            if mine is None:
                mine = calls[loop] = _Calls(cache, ttl_ms, results)
            return await mine.result(under, functools.partial(function, *args, **kwargs))

        async def invalidate(*args: P.args, **kwargs: P.kwargs) -> bool:
            return await cache.delete(key_of(*args, **kwargs))

        memoized.key = key_of  # type: ignore[attr-defined]  # a function with two more names
        memoized.invalidate = invalidate  # type: ignore[attr-defined]  # the other
        if prefix is None:
            cache.memoized.names.take(name_of(function), function, memoized)
        return cast("Memoized[P, T]", MemoizedMethod(memoized) if key_of.is_method else memoized)

    return decorate


def _look(results: Results[Any], found: Found | None) -> tuple[Kept[Any, Any], int]:
    if found is None:
        return Kept(pending=""), 0
    try:
        return results.decode(found.value), found.version
    except msgspec.MsgspecError:  # of another version of the program
        return Kept(pending=""), found.version


class _Calls(Generic[T]):
    """The calls of one function on one event loop. Invariant: a flight's token stood under its key,
    in this object's name, when the function was called, so whoever reads that token may have its
    result."""

    def __init__(self, cache: Cache, ttl_ms: int, results: Results[T]) -> None:
        self._node = cache
        self._cache = cache.memoized.breaker(cache)
        self._ttl_ms = ttl_ms
        self._results = results
        self._me = secrets.token_hex(8)
        self._numbers = count()
        self._flights: dict[str, asyncio.Task[T]] = {}
        self._claims: dict[str, asyncio.Task[asyncio.Task[T] | None]] = {}

    async def result(self, key: str, compute: Callable[[], Awaitable[T]]) -> T:
        """What is kept under `key`, or what `compute` gives."""
        try:
            while True:
                kept, version = _look(self._results, await self._cache.read(key))
                value = kept.result()
                if value is not UNSET:
                    return cast("T", value)
                token = "" if isinstance(kept.pending, UnsetType) else kept.pending
                flight = self._flights.get(token)
                if flight is None:
                    claim = self._claims.get(key)
                    if claim is not None:
                        # Somebody here is claiming it. What that leads to may be over when we
                        # hear of it, so look again rather than take it.
                        await asyncio.wait((claim,))
                        continue
                    # A claim of ours that nobody computes for was lost in an outage.
                    if token and not token.startswith(self._me):
                        await self._node.changed(key, CHECK_S)  # another process computes
                        continue
                    flight = await asyncio.shield(self._claiming(key, version, compute))
                if flight is not None:
                    break
        except CacheUnavailable:
            return self._results.encode(await compute())[1]
        # A caller that leaves does not take the others' result with it.
        return await asyncio.shield(flight)

    def _claiming(
        self, key: str, version: int, compute: Callable[[], Awaitable[T]]
    ) -> asyncio.Task[asyncio.Task[T] | None]:
        claim = asyncio.ensure_future(self._claim(key, version, compute))
        self._claims[key] = claim
        claim.add_done_callback(lambda _: self._claims.pop(key, None))
        claim.add_done_callback(_retrieve)
        return claim

    async def _claim(
        self, key: str, version: int, compute: Callable[[], Awaitable[T]]
    ) -> asyncio.Task[T] | None:
        """Begin to compute, if nobody else has. The function is called only once the claim stands:
        what it reads is then at least as new as the last invalidation."""
        token = f"{self._me}-{next(self._numbers)}"
        version = await self._replace(key, version, _marker(token), CLAIM_S)
        if not version:
            return None
        flight = asyncio.ensure_future(self._compute(key, token, version, compute))
        self._flights[token] = flight
        flight.add_done_callback(lambda _: self._flights.pop(token, None))
        flight.add_done_callback(_retrieve)
        return flight

    async def _compute(
        self, key: str, token: str, version: int, compute: Callable[[], Awaitable[T]]
    ) -> T:
        work = asyncio.ensure_future(compute())
        try:
            while not (await asyncio.wait((work,), timeout=CLAIM_S / 3))[0]:
                version = await self._keep_trying(key, version, _marker(token), CLAIM_S)
            encoded, result = self._results.encode(work.result())
            if len(encoded) > MAX_RESULT_BYTES:
                log.warning("%s: a result of %d bytes is too large to be kept", key, len(encoded))
                encoded = b""
                await self._keep_trying(key, version, _marker(""), 0.001)
        except BaseException:
            work.cancel()
            # Nobody computes any more: give the claim back, to be taken by whoever comes next.
            await self._keep_trying(key, version, _marker(""), 0.001)
            raise
        if encoded:
            await self._keep_trying(key, version, encoded, self._ttl_ms / 1000)
        return result

    async def _keep_trying(self, key: str, version: int, value: bytes, ttl: float) -> int:
        """As `_replace`, for a claim that may be lost already (version 0), or while the cache does
        not answer: then it is."""
        try:
            return await self._replace(key, version, value, ttl) if version else 0
        except CacheUnavailable:
            return 0

    async def _replace(self, key: str, version: int, value: bytes, ttl: float) -> int:
        """The new version, or 0 if what stands under `key` is no longer what it was."""
        outcome = await self._cache.change(key, Cas(version, value, round(ttl * 1000)))
        return outcome.version if outcome.status == "done" else 0


def _marker(token: str) -> bytes:
    return _encode(Kept(pending=token))


def _retrieve(task: asyncio.Task[Any]) -> None:
    """Whoever wanted to know of its failure has been told."""
    if not task.cancelled():
        task.exception()
