"""The methods that the blocking node and the blocking client share."""

import functools
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, overload

from mesi_cache.blocking.memoized import Memoized, ResultSource
from mesi_cache.client.operations import CacheOperations
from mesi_cache.vendor.nodekit.client.transport.socket_transport import run_inline


def _in_calling_thread[**P, T](
    method: Callable[Concatenate[CacheOperations, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[BlockingCache, P], T]:
    """Turn a cache operation into a blocking method."""

    @functools.wraps(method)
    def call(self: BlockingCache, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run_inline(method(self._operations(), *args, **kwargs))

    return call


class BlockingCache(ABC):
    """A cache whose methods block.

    Values are serialized in the calling thread, because pickling an object such as a Django
    queryset can use that thread's database connection.
    """

    _source: ResultSource  # The means by which memoized functions reach the cache.

    @abstractmethod
    def _operations(self) -> CacheOperations:
        """Return operations that block the calling thread instead of suspending."""

    @abstractmethod
    def _home(self, key: str) -> str:
        """Return the name of the key's home without waiting, or "" if it is not known."""

    get = _in_calling_thread(CacheOperations.get)
    entry = _in_calling_thread(CacheOperations.entry)
    ttl = _in_calling_thread(CacheOperations.ttl)
    get_many = _in_calling_thread(CacheOperations.get_many)
    set = _in_calling_thread(CacheOperations.set)
    add = _in_calling_thread(CacheOperations.add)
    cas = _in_calling_thread(CacheOperations.cas)
    touch = _in_calling_thread(CacheOperations.touch)
    delete = _in_calling_thread(CacheOperations.delete)
    incr = _in_calling_thread(CacheOperations.incr)
    _incr_existing = _in_calling_thread(CacheOperations._incr_existing)
    set_many = _in_calling_thread(CacheOperations.set_many)
    delete_many = _in_calling_thread(CacheOperations.delete_many)
    clear = _in_calling_thread(CacheOperations.clear)

    @overload
    def memoize[**P, T](self, function: Callable[P, T], /) -> Memoized[P, T]: ...
    @overload
    def memoize[**P, T](self, /, **options: Any) -> Callable[[Callable[P, T]], Memoized[P, T]]: ...
    def memoize(self, function: Any = None, /, **options: Any) -> Any:
        """Cache the results of a regular function, and compute each one in a single process.

        Args:
            function: The function, if the decorator is used without arguments.
            **options: `ttl`, `prefix`, `key`, `type` and `rerun_after`, as for
                `mesi_cache.CacheNode.memoize`.

        Returns:
            A `Memoized` function, or a decorator that returns one.

        Raises:
            TypeError: The function is a coroutine function, or an option is unknown.
        """
        decorate: Any = functools.partial(Memoized, self._source, options=options)
        return decorate if function is None else decorate(function)
