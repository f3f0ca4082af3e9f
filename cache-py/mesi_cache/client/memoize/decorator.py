"""The `memoize` decorator for coroutine functions.

`computations.py` explains how each result is computed once for the whole cluster. Every caller
receives its own copy of the result (see `results.py`). None is cached like any other result.
"""

import asyncio
import functools
import inspect
import weakref
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Concatenate, Protocol, Self, overload

from msgspec import UNSET

from mesi_cache.client.memoize.cached_function import (
    RERUN_AFTER_S,
    CachedFunction,
    is_in_progress,
    mark_in_progress,
)
from mesi_cache.client.memoize.circuit_breaker import KeyAccess
from mesi_cache.client.memoize.computations import Computations
from mesi_cache.client.memoize.methods import MemoizedMethod
from mesi_cache.client.memoize.names import NameRegistry
from mesi_cache.client.operations import CacheOperations
from mesi_cache.client.validation import Duration, ttl_to_ms
from mesi_cache.core.step import Found


class Cache(KeyAccess, Protocol):
    """The part of a cache that `memoize` uses."""

    memoized: Shared

    def held(self, key: str) -> Found | None:
        """Return a local hit without waiting, or None."""


class Memoized[**P, T](Protocol):
    """A memoized coroutine function."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:
        """Return the cached result, or compute and cache it."""

    def key(self, *args: P.args, **kwargs: P.kwargs) -> str:
        """Return the cache key for a call with these arguments."""

    def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, bool]:
        """Delete the result for these arguments on all nodes.

        A result that is currently being computed will not be cached either.

        Returns:
            Whether there was a result, or a computation that is in progress or has just failed.
        """

    def invalidate_all(self) -> Coroutine[Any, Any, None]:
        """Invalidate the results for all arguments on all nodes, with a single write.

        For a method, this covers all instances. Results that are currently being computed will not
        be returned to later callers either.
        """

    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...
    @overload
    def __get__[S, **Q](
        self: Memoized[Concatenate[S, Q], T], instance: S, owner: type
    ) -> Memoized[Q, T]: ...
    def __get__(self, instance: Any, owner: type) -> Any:
        """Bind a method to an instance."""


class Shared:
    """The state that all memoized functions of one cache share.

    Args:
        backlog_moved_s: See `CircuitBreaker`.
    """

    def __init__(self, backlog_moved_s: Callable[[], float] | None = None) -> None:
        self._backlog_moved_s = backlog_moved_s
        self.names = NameRegistry()
        # Tasks belong to one event loop, so each loop has its own state.
        self._by_loop: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, Computations] = (
            weakref.WeakKeyDictionary()
        )

    def computations(self, cache: Cache) -> Computations:
        """Return the computations of the running event loop."""
        loop = asyncio.get_running_loop()
        if loop not in self._by_loop:
            self._by_loop[loop] = Computations(cache, self._backlog_moved_s)
        return self._by_loop[loop]

    async def stop_probing(self) -> None:
        """Stop the background requests that check whether an outage has ended."""
        if (computations := self._by_loop.get(asyncio.get_running_loop())) is not None:
            await computations.breaker.reset()


class Memoizer(CacheOperations):
    """The operations of a cache for asyncio, together with the `memoize` method."""

    _memoize_cache: Cache

    @overload
    def memoize[**P, T](self, function: Callable[P, Awaitable[T]], /) -> Memoized[P, T]: ...
    @overload
    def memoize[**P, T](
        self,
        /,
        *,
        ttl: Duration | None = None,
        prefix: str | None = None,
        key: Callable[..., str] | None = None,
        type: Any = Any,
        rerun_after: Duration | None = RERUN_AFTER_S,
    ) -> Callable[[Callable[P, Awaitable[T]]], Memoized[P, T]]: ...
    def memoize(
        self,
        function: Any = None,
        /,
        *,
        ttl: Duration | None = None,
        prefix: str | None = None,
        key: Callable[..., str] | None = None,
        type: Any = Any,
        rerun_after: Duration | None = RERUN_AFTER_S,
    ) -> Any:
        """Cache the results of a coroutine function, and compute each one in a single process.

        Call `invalidate(...)` on the decorated function to delete the result for some arguments, or
        `invalidate_all()` for all of them. The latter is a single write, so the results occupy
        storage until they expire, are replaced or are evicted. A result whose computation began
        before an invalidation is not cached, and neither is an exception.

        The same arguments produce the same key in every process. Arguments that the function could
        tell apart have different keys even if they are equal, such as 1 and 1.0, `Decimal("5")` and
        `Decimal("5.0")`, or two dictionaries in different orders. Pass `invalidate` the arguments
        in the form that the calls use. Only the order of a set and a `cached_property` are ignored.

        An argument may consist of JSON's types, tuples, sets, the mappings of `collections`, bytes,
        dates and times, decimals, UUIDs, enums, classes, dataclasses, attrs classes, named tuples,
        pydantic models and msgspec structs. Your classes must be importable, or be the parameter's
        annotation. Anything else raises TypeError without a `key` function, including a subclass of
        `dict` or `str`, and usually `self`. Put `@classmethod` below this decorator.

        A cached result has the same types and values as the original, or else the call raises
        TypeError. Dates, decimals, UUIDs, sets, tuples and enums need no declaration. Dataclasses,
        pydantic models and msgspec structs need a return annotation or `type` with their exact
        class. If the cache has a serializer, results are stored with it, and it must restore their
        types. For example, `json` does not restore a tuple.

        A result is a miss if it was stored for another declared type, which includes the names and
        types of nested fields. Other changes to the function need `invalidate_all()`.

        A result that is too large is returned but not cached, and a warning names the limit. That
        is 16 MiB for an embedded node, and the node's `--max_body_bytes` for a client.

        While the cache is unavailable, the function is called directly. Detecting an outage delays
        calls by half a second, once for each node that is down, and logs a warning. A burst of
        calls or a blocked event loop does not count as an outage, but can delay the detection of
        one until the client's `timeout`.

        A run continues if its caller is canceled or its client is closed. If it has not ended
        after `rerun_after`, one waiting caller in the whole cluster starts another run and logs a
        warning. Each such run doubles the wait while it is in progress. By default, runs that hang
        thus start after 30 s, 90 s, 210 s and so on, and runs that fail every 30 s. A caller starts
        at most one run. The first result is cached and returned to all callers, except that a
        blocking caller cannot leave its own run.

        If a run raises or its result is too large, the callers that share its client receive that
        exception or result. Every other client with waiting callers then runs the function once.

        A call that re-enters itself with the same arguments runs the function directly. Two
        computations that need each other's results wait for `rerun_after`, or forever with None.

        Args:
            function: The function, if the decorator is used without arguments.
            ttl: Seconds or a `timedelta` until a result expires, or None to keep it until it is
                invalidated.
            prefix: The prefix of the cache keys. The default is the function's module and qualified
                name. A script counts as the module that it is when imported. A closure, a lambda,
                a bound method and a function without a file, as in a notebook, need a prefix. It
                must name every value that they capture, as in `prefix=f"load:{table}"`.
            key: A function that takes the same arguments and returns a string that identifies them.
            type: The exact type of the results. The default is based on the return annotation.
            rerun_after: Seconds or a `timedelta` after which a waiting caller runs the function
                again, or None to wait for the first run however long it takes.

        Returns:
            A `Memoized` function, or a decorator that returns one.

        Raises:
            TypeError: The function is not a coroutine function, or it needs a `prefix`.
        """
        ttl_to_ms(ttl)  # Reject an invalid value before any function is decorated.
        ttl_to_ms(rerun_after, "rerun_after")
        decorate = functools.partial(
            self._decorate, ttl=ttl, prefix=prefix, key=key, type=type, rerun_after=rerun_after
        )
        return decorate if function is None else decorate(function)

    def _decorate(self, function: Any, /, **options: Any) -> Any:
        if isinstance(function, staticmethod):
            return staticmethod(self._decorate(function.__func__, **options))
        if isinstance(function, classmethod):
            method = self._decorate(function.__func__, **options)
            return MemoizedMethod(method.__wrapped__, is_classmethod=True)
        if not inspect.iscoroutinefunction(function):
            raise TypeError(f"memoize: {function!r} is not a coroutine function")
        cache = self._memoize_cache
        cached = CachedFunction(function, self._codec.serializer, cache.memoized.names, **options)
        key_of = cached.key_of

        @functools.wraps(function)
        async def memoized(*args: Any, **kwargs: Any) -> Any:
            cache_key = key_of(*args, **kwargs)
            value = cached.decode_hit(cache.held(cache_key), cache.held(cached.generation_key))
            if value is not UNSET:
                return value
            call = functools.partial(function, *args, **kwargs)
            return await _load_or_compute(cache, cached, cache_key, call)

        async def invalidate(*args: Any, **kwargs: Any) -> bool:
            return await self.delete(key_of(*args, **kwargs))

        async def invalidate_all() -> None:
            await self.delete(cached.generation_key)

        vars(memoized).update(key=key_of, invalidate=invalidate, invalidate_all=invalidate_all)
        return MemoizedMethod(memoized) if key_of.is_method else memoized


async def _load_or_compute(
    cache: Cache, cached: CachedFunction, key: str, call: Callable[[], Awaitable[Any]]
) -> Any:
    """Return the result of a call that is not a local hit."""

    async def compute() -> bytes:
        with mark_in_progress(key):
            return cached.results.encode(await call())

    if not is_in_progress(key):
        text = None
        for _ in range(2):  # The second attempt replaces a result that cannot be decoded.
            text = await cache.memoized.computations(cache).result(cached, key, compute, text)
            if (value := cached.results.decode(text)) is not UNSET:
                return value
    return await call()
