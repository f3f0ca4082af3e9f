"""The cache inside a program that is not asynchronous: the same names, arguments and errors.

    from mesi_cache.blocking import CacheNode

    cache = CacheNode(addr=["127.0.0.1:9000", "127.0.0.1:9001"])  # as many as there are processes

    @cache.memoize(ttl=60)
    def profile(user: int) -> dict: ...

    profile.invalidate(7)  # from here on no process shows the old one

Any thread may use it. Each process has a node of its own, which starts when it is first used: so a
server may load the program and fork its workers afterwards. Close it when the process ends
(`cache.close()`): for others, one that just ends was killed, and they wait 2 s for its keys.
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
INTERRUPTED = "the thread that computed this was interrupted"


class CacheClient(Blocking[client.CacheClient]):
    """Asks the cluster by HTTP, and is no member of it."""

    @signature_of(client.CacheClient)
    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(partial(client.CacheClient, *arguments, **named))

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
    """One member of the cluster, in this process."""

    closes_at_exit = False

    @signature_of(embedded.CacheNode)
    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(partial(embedded.CacheNode, *arguments, **named))

    @property
    def url(self) -> str:
        """This member's name, and where its HTTP API is."""
        return self.inner().url

    def start(self) -> Self:
        """Take the port and the data directory, and serve. (The first call does it, too.)"""
        self.inner()
        return self

    def stop(self) -> None:
        """Give the lines back, store what is logged, free the port; within 5 s."""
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
    def memoize(self, /, **how: Any) -> Callable[[Callable[P, T]], Memoized[P, T]]: ...
    def memoize(self, function: Any = None, /, **how: Any) -> Any:
        """Decorate a function: its results are kept, and computed once for all nodes. Takes what
        the asynchronous one takes: `ttl` (seconds), `prefix`, `key`, `type`."""
        return (
            partial(Memoized, self, how=how) if function is None else Memoized(self, function, how)
        )


class Memoized(Generic[P, T]):
    """The function as the decorator leaves it. It is computed in the thread that calls it (so it
    has that one's database connection), unless another one computes the same already."""

    def __init__(self, cache: CacheNode, function: Callable[P, T], how: dict[str, Any]) -> None:
        given: Any = function
        self._kind = type(given)
        if self._kind in (classmethod, staticmethod):
            function = given.__func__
        functools.update_wrapper(self, function)
        self._cache = cache
        self._how = how
        self._of: embedded.CacheNode | None = None  # a forked process has another one
        self._inner: AsyncMemoized[P, T]

        @functools.wraps(function)
        async def computed(*arguments: P.args, **named: P.kwargs) -> T:
            return await _caller.get().compute(partial(function, *arguments, **named))

        self._computed = computed

    def __call__(self, *arguments: P.args, **named: P.kwargs) -> T:
        """The kept result of this call, or a new one."""
        memoized = self._memoized()
        caller = _Caller()
        _caller.set(caller)
        return caller.wait(submit(memoized(*arguments, **named)))

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        """Of a method: `api.page(2)` and `api.page.invalidate(2)` are about that `api`."""
        first: Any = owner if self._kind is classmethod else instance
        if first is None or self._kind is staticmethod:
            return self
        bound: Any = partial(self, first)
        bound.key, bound.invalidate = partial(self.key, first), partial(self.invalidate, first)
        return bound

    def key(self, *arguments: P.args, **named: P.kwargs) -> str:
        """Under which key this call's result is kept."""
        return self._memoized().key(*arguments, **named)

    def invalidate(self, *arguments: P.args, **named: P.kwargs) -> bool:
        """Forget this call's result on all nodes, before this returns. False if there was none."""
        return run(self._memoized().invalidate(*arguments, **named))

    def _memoized(self) -> AsyncMemoized[P, T]:
        node = self._cache.inner()
        if self._of is not node:
            self._inner = node.memoize(**self._how)(self._computed)
            self._of = node
        return self._inner


class _Caller:
    """A thread that waits for a result, and computes it if it is asked to."""

    def __init__(self) -> None:
        self._asked: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._left = False

    async def compute(self, function: Callable[[], T]) -> T:
        """What `function` gives in that thread. Called in the background."""
        result: Future[T] = Future()
        self._asked.put(partial(self._compute, function, result))
        if self._left:
            self._refuse()
        return await asyncio.wrap_future(result)

    def wait(self, future: Future[T]) -> T:
        """The result. Called in that thread."""
        future.add_done_callback(lambda _: self._asked.put(None))
        try:
            while (compute := self._asked.get()) is not None:
                compute()
            return future.result()
        finally:
            future.cancel()  # unless it is done
            self._left = True
            self._refuse()  # others may wait for what an interrupted thread was to compute

    def _refuse(self) -> None:
        with suppress(Empty):
            while True:
                if (compute := self._asked.get_nowait()) is not None:
                    compute()

    def _compute(self, function: Callable[[], T], result: Future[T]) -> None:
        if not result.set_running_or_notify_cancel():
            return
        try:
            if self._left:
                raise RuntimeError(INTERRUPTED)
            value = function()
        except Exception as e:  # noqa: BLE001 - it goes to whoever waits for it
            result.set_exception(e)
        except BaseException:
            result.set_exception(RuntimeError(INTERRUPTED))
            raise
        else:
            result.set_result(value)


_caller: ContextVar[_Caller] = ContextVar("caller")
