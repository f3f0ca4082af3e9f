"""The `memoize` decorator, which computes each result once for the whole cluster.

A caller that finds no result first *claims* the key: it uses compare-and-set to write a marker with
a unique token. Only that caller runs the function, while the others wait for the marker to change.
A second compare-and-set replaces the marker with the result.

An invalidation in between deletes the marker, so the second compare-and-set fails and the outdated
result is not cached. This is a strict version of the leases in "Scaling Memcache at Facebook" (NSDI
2013). Callers that were already waiting still receive that result. Later callers find no marker and
start a new computation.

A marker expires after `CLAIM_TTL_S` and is renewed while the function runs, so a crashed node
delays the waiting callers by at most that time.

Callers always receive a copy of the result that has been through JSON (see `results.py`). None is
cached like any other result. An exception is not cached, and is raised to all callers in this
process that were waiting for the computation. While the node that stores the key is unavailable
(see `circuit_breaker.py`), every caller runs the function and nothing is cached.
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
from mesi_cache.memoize.call_keys import CallKeys, NameRegistry, function_name
from mesi_cache.memoize.circuit_breaker import Cache as GuardedCache
from mesi_cache.memoize.circuit_breaker import CircuitBreaker
from mesi_cache.memoize.methods import MemoizedMethod
from mesi_cache.memoize.results import ResultCodec, StoredResult
from mesi_cache.validation import ttl_to_ms

log = logging.getLogger(__name__)

CLAIM_TTL_S = 5.0
MAX_RESULT_BYTES = 16 << 20  # Larger values would hold up other peer messages.
RECHECK_INTERVAL_S = 0.05  # A waiter rereads the key this often, even without a notification.

P = ParamSpec("P")
Q = ParamSpec("Q")
S = TypeVar("S")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
_encode = msgspec.json.Encoder().encode


class Cache(GuardedCache, Protocol):
    """The part of `CacheNode` that `memoize` uses."""

    memoized: Shared

    def held(self, key: str) -> Found | None:
        """Return a local hit without waiting, or None."""

    async def delete(self, key: str) -> bool:
        """Delete `key`, and return whether it existed."""

    async def changed(self, key: str, within_s: float) -> None:
        """Wait until the local copy of `key` changes state, for at most `within_s` seconds."""


class Memoized(Protocol[P, T_co]):
    """A memoized coroutine function."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T_co]:
        """Return the cached result, or compute and cache it."""

    def key(self, *args: P.args, **kwargs: P.kwargs) -> str:
        """Return the cache key for a call with these arguments."""

    def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, bool]:
        """Delete the result for these arguments on all nodes.

        A result that is currently being computed will not be cached either.

        Returns:
            Whether there was a result or a computation in progress.
        """

    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...
    @overload
    def __get__(
        self: Memoized[Concatenate[S, Q], T_co], instance: S, owner: type
    ) -> Memoized[Q, T_co]: ...
    def __get__(self, instance: Any, owner: type) -> Any:
        """Bind a method to an instance."""


class Shared:
    """The state that all memoized functions of one node share."""

    def __init__(self) -> None:
        self.names = NameRegistry()
        # One breaker per event loop, so that each loop detects an outage only once.
        self._breakers: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, CircuitBreaker]
        self._breakers = weakref.WeakKeyDictionary()

    def breaker(self, cache: Cache) -> CircuitBreaker:
        """Return the circuit breaker of the running event loop."""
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
    """Create the decorator. `CacheNode.memoize` documents the arguments."""
    ttl_ms = ttl_to_ms(ttl)

    def decorate(function: Callable[P, Awaitable[T]]) -> Memoized[P, T]:
        decorated: Any = function
        if isinstance(decorated, staticmethod):
            return cast("Memoized[P, T]", staticmethod(decorate(decorated.__func__)))
        if isinstance(decorated, classmethod):
            method: Any = decorate(decorated.__func__)
            return cast("Memoized[P, T]", MemoizedMethod(method.__wrapped__, is_classmethod=True))
        if not inspect.iscoroutinefunction(function):
            raise TypeError(f"memoize: {function!r} is not a coroutine function")
        key_of = CallKeys(function, prefix, key)
        results: ResultCodec[T] = ResultCodec(function, type)
        # Tasks belong to one event loop, so each loop has its own state.
        computations_by_loop: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _Computations[T]]
        computations_by_loop = weakref.WeakKeyDictionary()

        @functools.wraps(function)
        async def memoized(*args: P.args, **kwargs: P.kwargs) -> T:
            cache_key = key_of(*args, **kwargs)
            local_hit = cache.held(cache_key)
            if local_hit is not None:
                value = _decode_stored(results, local_hit)[0].result()
                if value is not UNSET:
                    return value  # type: ignore[no-any-return]  # decoded from a T
            loop = asyncio.get_running_loop()
            computations = computations_by_loop.get(loop)
            if computations is None:
                computations = computations_by_loop[loop] = _Computations(cache, ttl_ms, results)
            return await computations.result(
                cache_key, functools.partial(function, *args, **kwargs)
            )

        async def invalidate(*args: P.args, **kwargs: P.kwargs) -> bool:
            return await cache.delete(key_of(*args, **kwargs))

        memoized.key = key_of  # type: ignore[attr-defined]  # see Memoized
        memoized.invalidate = invalidate  # type: ignore[attr-defined]  # see Memoized
        if prefix is None:
            cache.memoized.names.register(function_name(function), function, memoized)
        return cast("Memoized[P, T]", MemoizedMethod(memoized) if key_of.is_method else memoized)

    return decorate


def _decode_stored(
    results: ResultCodec[Any], found: Found | None
) -> tuple[StoredResult[Any, Any], int]:
    """Return the stored result and its version. Treat a missing or invalid value as unclaimed."""
    if found is None:
        return StoredResult(pending=""), 0
    try:
        return results.decode(found.value), found.version
    except msgspec.MsgspecError:  # Stored by another version of the program.
        return StoredResult(pending=""), found.version


class _Computations(Generic[T]):
    """The computations in progress for one function on one event loop.

    The function is called only after its token has been stored under the key. Any caller that reads
    that token may therefore use the computation's result.
    """

    def __init__(self, cache: Cache, ttl_ms: int, results: ResultCodec[T]) -> None:
        self._node = cache
        self._breaker = cache.memoized.breaker(cache)
        self._ttl_ms = ttl_ms
        self._results = results
        self._token_prefix = secrets.token_hex(8)
        self._token_numbers = count()
        self._running: dict[str, asyncio.Task[T]] = {}  # By token.
        self._claims: dict[str, asyncio.Task[asyncio.Task[T] | None]] = {}  # By cache key.

    async def result(self, key: str, compute: Callable[[], Awaitable[T]]) -> T:
        """Return the cached result for `key`, or else claim the key and call `compute`."""
        try:
            while True:
                stored, version = _decode_stored(self._results, await self._breaker.read(key))
                value = stored.result()
                if value is not UNSET:
                    return cast("T", value)
                token = "" if isinstance(stored.pending, UnsetType) else stored.pending
                computation = self._running.get(token)
                if computation is None:
                    claim = self._claims.get(key)
                    if claim is not None:
                        # Another task in this process is claiming the key. Its result may be
                        # invalidated before this task resumes, so read the key again.
                        await asyncio.wait((claim,))
                        continue
                    # Wait only for a claim of another process. A token of this process that has no
                    # running computation was orphaned by an outage, so it is replaced below.
                    if token and not token.startswith(self._token_prefix):
                        await self._node.changed(key, RECHECK_INTERVAL_S)
                        continue
                    computation = await asyncio.shield(self._start_claim(key, version, compute))
                if computation is not None:
                    break
        except CacheUnavailable:
            return self._results.encode(await compute())[1]
        # Canceling one caller must not cancel the computation for the others.
        return await asyncio.shield(computation)

    def _start_claim(
        self, key: str, version: int, compute: Callable[[], Awaitable[T]]
    ) -> asyncio.Task[asyncio.Task[T] | None]:
        claim = asyncio.ensure_future(self._claim(key, version, compute))
        self._claims[key] = claim
        claim.add_done_callback(lambda _: self._claims.pop(key, None))
        claim.add_done_callback(_consume_exception)
        return claim

    async def _claim(
        self, key: str, version: int, compute: Callable[[], Awaitable[T]]
    ) -> asyncio.Task[T] | None:
        """Claim the key and start the computation. Return None if another caller was first.

        The function is called only after the claim has been stored, so the data that it reads is at
        least as new as the last invalidation.
        """
        token = f"{self._token_prefix}-{next(self._token_numbers)}"
        version = await self._replace(key, version, _encode_claim(token), CLAIM_TTL_S)
        if not version:
            return None
        computation = asyncio.ensure_future(self._compute(key, token, version, compute))
        self._running[token] = computation
        computation.add_done_callback(lambda _: self._running.pop(token, None))
        computation.add_done_callback(_consume_exception)
        return computation

    async def _compute(
        self, key: str, token: str, version: int, compute: Callable[[], Awaitable[T]]
    ) -> T:
        """Run `compute`, renew the claim until it finishes, and replace the claim with its result.

        `version` is the version of the claim. It becomes 0 once the claim has been lost.
        """
        task = asyncio.ensure_future(compute())
        try:
            while not (await asyncio.wait((task,), timeout=CLAIM_TTL_S / 3))[0]:
                version = await self._try_replace(key, version, _encode_claim(token), CLAIM_TTL_S)
            encoded, result = self._results.encode(task.result())
            if len(encoded) > MAX_RESULT_BYTES:
                log.warning("%s: a result of %d bytes is too large to cache", key, len(encoded))
                encoded = b""  # Cache nothing, and release the claim.
                await self._try_replace(key, version, _encode_claim(""), 0.001)
        except BaseException:
            task.cancel()
            # Release the claim, so that the next caller can take it. An empty token marks the key
            # as unclaimed, and expires after 1 ms.
            await self._try_replace(key, version, _encode_claim(""), 0.001)
            raise
        if encoded:
            await self._try_replace(key, version, encoded, self._ttl_ms / 1000)
        return result

    async def _try_replace(self, key: str, version: int, value: bytes, ttl: float) -> int:
        """Like `_replace`, but return 0 if the claim is already lost or the cache is down."""
        try:
            return await self._replace(key, version, value, ttl) if version else 0
        except CacheUnavailable:
            return 0

    async def _replace(self, key: str, version: int, value: bytes, ttl: float) -> int:
        """Compare-and-set `key`. Return the new version, or 0 if `version` is outdated."""
        outcome = await self._breaker.change(key, Cas(version, value, round(ttl * 1000)))
        return outcome.version if outcome.status == "done" else 0


def _encode_claim(token: str) -> bytes:
    return _encode(StoredResult(pending=token))


def _consume_exception(task: asyncio.Task[Any]) -> None:
    """Mark the task's exception as retrieved. Waiting callers have already received it."""
    if not task.cancelled():
        task.exception()
