"""The cache for programs without asyncio, with the same methods and exceptions.

Example:
    from mesi_cache.blocking import CacheNode

    cache = CacheNode(addr=["127.0.0.1:9000", "127.0.0.1:9001"])  # One per process.

    @cache.memoize(ttl=60)
    def profile(user: int) -> dict: ...

    profile.invalidate(7)  # After this, no process returns the old profile.

The classes are thread-safe. Each process gets its own node, which starts on first use, so a server
can import the program before it forks its workers.

Call `cache.close()` before the process exits. Otherwise the other nodes treat the exit as a crash
and wait up to 2 s for the leases on its cached copies to expire.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Generic, ParamSpec, Self, TypeVar, overload

from mesi_cache import client, config, embedded
from mesi_cache.errors import (
    CacheError,
    CacheUnavailable,
    Entry,
    KeyReused,
    NotAnInteger,
    VersionMismatch,
)
from mesi_cache.memoize import Memoized as AsyncMemoized
from mesi_cache.vendor.nodekit.client.blocking import (
    Blocking,
    run,
    signature_of,
    submit,
    wrap_coroutine,
    wrap_method,
)

ConfigError = config.ConfigError

__all__ = [
    "CacheClient",
    "CacheError",
    "CacheNode",
    "CacheUnavailable",
    "ConfigError",
    "Entry",
    "KeyReused",
    "Memoized",
    "NotAnInteger",
    "VersionMismatch",
]

P = ParamSpec("P")
T = TypeVar("T")
INTERRUPTED = "the thread that was computing this result was interrupted"


class CacheClient(Blocking[client.CacheClient]):
    """A blocking HTTP client. See `mesi_cache.CacheClient` for the arguments and methods."""

    @signature_of(client.CacheClient)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(partial(client.CacheClient, *args, **kwargs))

    get = wrap_coroutine(client.CacheClient.get)
    entry = wrap_coroutine(client.CacheClient.entry)
    ttl = wrap_coroutine(client.CacheClient.ttl)
    get_many = wrap_coroutine(client.CacheClient.get_many)
    set = wrap_coroutine(client.CacheClient.set)
    cas = wrap_coroutine(client.CacheClient.cas)
    delete = wrap_coroutine(client.CacheClient.delete)
    incr = wrap_coroutine(client.CacheClient.incr)
    set_many = wrap_coroutine(client.CacheClient.set_many)


class CacheNode(Blocking[embedded.CacheNode]):
    """A blocking embedded node. See `mesi_cache.CacheNode` for the arguments and methods."""

    closes_at_exit = False

    @signature_of(embedded.CacheNode)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(partial(embedded.CacheNode, *args, **kwargs))

    @property
    def url(self) -> str:
        """The URL of this node's HTTP API."""
        return self.inner().url

    def start(self) -> Self:
        """Start the node and return it. The first use of the node also starts it."""
        self.inner()
        return self

    def stop(self) -> None:
        """Evict all cached values, save logged writes and release the port, within 5 s."""
        self.close()

    home = wrap_method(embedded.CacheNode.home)
    status = wrap_method(embedded.CacheNode.status)
    metrics = wrap_method(embedded.CacheNode.metrics)

    get = wrap_coroutine(embedded.CacheNode.get)
    entry = wrap_coroutine(embedded.CacheNode.entry)
    ttl = wrap_coroutine(embedded.CacheNode.ttl)
    get_many = wrap_coroutine(embedded.CacheNode.get_many)
    set = wrap_coroutine(embedded.CacheNode.set)
    cas = wrap_coroutine(embedded.CacheNode.cas)
    delete = wrap_coroutine(embedded.CacheNode.delete)
    incr = wrap_coroutine(embedded.CacheNode.incr)
    set_many = wrap_coroutine(embedded.CacheNode.set_many)

    @overload
    def memoize(self, function: Callable[P, T], /) -> Memoized[P, T]: ...
    @overload
    def memoize(self, /, **options: Any) -> Callable[[Callable[P, T]], Memoized[P, T]]: ...
    def memoize(self, function: Any = None, /, **options: Any) -> Any:
        """Cache the results of a regular function, and compute each one on a single node.

        Args:
            function: The function, if the decorator is used without arguments.
            **options: `ttl`, `prefix`, `key` and `type`, as for `mesi_cache.CacheNode.memoize`.

        Returns:
            A `Memoized` function, or a decorator that returns one.
        """
        return (
            partial(Memoized, self, options=options)
            if function is None
            else Memoized(self, function, options)
        )


class Memoized(Generic[P, T]):
    """A memoized function.

    The function runs in the calling thread, so it can use thread-local state such as a database
    connection. If another thread is already computing the same result, the caller waits for it.
    """

    def __init__(self, cache: CacheNode, function: Callable[P, T], options: dict[str, Any]) -> None:
        decorated: Any = function
        self._function_type = type(decorated)
        if self._function_type in (classmethod, staticmethod):
            function = decorated.__func__
        functools.update_wrapper(self, function)
        self._cache = cache
        self._options = options
        self._bound_node: embedded.CacheNode | None = None  # Changes after a fork.
        self._inner: AsyncMemoized[P, T]

        @functools.wraps(function)
        async def async_wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
            return await _caller.get().compute(partial(function, *args, **kwargs))

        self._async_wrapper = async_wrapper

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        """Return the cached result, or compute and cache it."""
        memoized = self._get_async_memoized()
        caller = _Caller()
        _caller.set(caller)
        return caller.wait(submit(memoized(*args, **kwargs)))

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        """Bind a method, so that `key` and `invalidate` also receive the instance."""
        receiver: Any = owner if self._function_type is classmethod else instance
        if receiver is None or self._function_type is staticmethod:
            return self
        bound: Any = partial(self, receiver)
        bound.key, bound.invalidate = (
            partial(self.key, receiver),
            partial(self.invalidate, receiver),
        )
        return bound

    def key(self, *args: P.args, **kwargs: P.kwargs) -> str:
        """Return the cache key for a call with these arguments."""
        return self._get_async_memoized().key(*args, **kwargs)

    def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Delete the result for these arguments on all nodes. Return whether there was one."""
        return run(self._get_async_memoized().invalidate(*args, **kwargs))

    def _get_async_memoized(self) -> AsyncMemoized[P, T]:
        """Return the asynchronous memoized function, and recreate it if the node has changed."""
        node = self._cache.inner()
        if self._bound_node is not node:
            self._inner = node.memoize(**self._options)(self._async_wrapper)
            self._bound_node = node
        return self._inner


class _Caller:
    """A calling thread that waits for a result and runs the function when requested.

    The background event loop puts jobs in a queue, and None in the queue ends the wait.
    """

    def __init__(self) -> None:
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._abandoned = False

    async def compute(self, function: Callable[[], T]) -> T:
        """Run `function` in the calling thread. This is awaited on the background loop."""
        result: Future[T] = Future()
        self._jobs.put(partial(self._compute, function, result))
        if self._abandoned:
            self._fail_queued_jobs()
        return await asyncio.wrap_future(result)

    def wait(self, future: Future[T]) -> T:
        """Run jobs in the calling thread until `future` is done, and return its result."""
        future.add_done_callback(lambda _: self._jobs.put(None))
        try:
            while (job := self._jobs.get()) is not None:
                job()
            return future.result()
        finally:
            future.cancel()  # Has no effect if it is done.
            self._abandoned = True
            self._fail_queued_jobs()  # Other callers may be waiting for this thread's jobs.

    def _fail_queued_jobs(self) -> None:
        """Drain the queue. Each job fails, because the calling thread has stopped waiting."""
        with suppress(Empty):
            while True:
                if (job := self._jobs.get_nowait()) is not None:
                    job()

    def _compute(self, function: Callable[[], T], result: Future[T]) -> None:
        """Run `function`, and store its return value or exception in `result`."""
        if not result.set_running_or_notify_cancel():
            return
        try:
            if self._abandoned:
                raise RuntimeError(INTERRUPTED)
            value = function()
        except Exception as e:  # noqa: BLE001 - passed to the waiting callers
            result.set_exception(e)
        except BaseException:
            result.set_exception(RuntimeError(INTERRUPTED))
            raise
        else:
            result.set_result(value)


_caller: ContextVar[_Caller] = ContextVar("caller")
