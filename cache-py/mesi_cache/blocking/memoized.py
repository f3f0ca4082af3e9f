"""`memoize` for regular functions.

The calling thread builds the key, looks for a hit, runs the function and serializes its result.
Only the protocol of `client/memoize/computations.py` runs on the background event loop.
"""

import asyncio
import functools
import inspect
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from msgspec import UNSET

from mesi_cache.client.memoize import Cache
from mesi_cache.client.memoize.cached_function import (
    CachedFunction,
    is_in_progress,
    mark_in_progress,
)
from mesi_cache.client.memoize.computations import ComputationAbandonedError, consume_exception
from mesi_cache.client.memoize.names import NameRegistry
from mesi_cache.client.serializers import Serializer
from mesi_cache.core.step import Found
from mesi_cache.vendor.nodekit.client.runtime.blocking import run, submit
from mesi_cache.vendor.nodekit.system.tasks import set_result_if_pending

_OPTIONS = frozenset({"ttl", "prefix", "key", "type", "rerun_after"})


class ResultSource(NamedTuple):
    """The means by which a memoized function reaches a cache.

    Attributes:
        find: Returns the values of two keys from the calling thread, with None for a key that is
            absent or cannot be read quickly.
        delete: Deletes a key from the calling thread.
        on_loop: Returns the cache to use on the background loop.
        serializer: The serializer of the results, if any.
        names: The names of the cache's memoized functions.
    """

    find: Callable[[str, str], Sequence[Found | None]]
    delete: Callable[[str], bool]
    on_loop: Callable[[], Cache]
    serializer: Serializer | None
    names: NameRegistry


class Memoized[**P, T]:
    """A memoized function.

    The function runs in the calling thread, so it can use thread-local state such as a database
    connection. If another thread is already computing the same result, the caller waits for it.
    """

    def __init__(
        self,
        source: ResultSource,
        function: Callable[P, T],
        options: dict[str, Any],
    ) -> None:
        decorated: Any = function
        function_type = type(decorated)
        if function_type in (classmethod, staticmethod):
            function = decorated.__func__
        if inspect.iscoroutinefunction(function):
            raise TypeError(
                f"memoize: {function!r} is a coroutine function: import the cache class from "
                "mesi_cache instead of mesi_cache.blocking"
            )
        if unknown := options.keys() - _OPTIONS:
            raise TypeError(f"memoize: unknown option {min(unknown)}=")
        functools.update_wrapper(self, function)
        self._function_type = function_type
        self._function = function
        self._source = source
        self._cached = CachedFunction(function, source.serializer, source.names, **options)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        """Return the cached result, or compute and cache it."""
        cached = self._cached
        key = cached.key_of(*args, **kwargs)
        value: T = cached.decode_hit(*self._source.find(key, cached.generation_key))
        if value is not UNSET:
            return value
        call = functools.partial(self._function, *args, **kwargs)
        if not is_in_progress(key):
            text = None
            for _ in range(2):  # The second attempt replaces a result that cannot be decoded.
                text = _Handoff(self._source.on_loop(), cached, key).result(call, text)
                if (value := cached.results.decode(text)) is not UNSET:
                    return value
        return call()

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        """Bind a method, so that `key` and `invalidate` also receive the instance."""
        receiver: Any = owner if self._function_type is classmethod else instance
        if receiver is None or self._function_type is staticmethod:
            return self
        return _BoundMemoized(self, receiver)

    def __reduce__(self) -> str:
        """Pickle the function by its name, like a regular function."""
        return self._function.__qualname__

    def key(self, *args: P.args, **kwargs: P.kwargs) -> str:
        """Return the cache key for a call with these arguments."""
        return self._cached.key_of(*args, **kwargs)

    def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Delete the result for these arguments on all nodes. Return whether there was one."""
        return self._source.delete(self.key(*args, **kwargs))

    def invalidate_all(self) -> None:
        """Invalidate the results for all arguments on all nodes, with a single write.

        For a method, this covers all instances.
        """
        self._source.delete(self._cached.generation_key)


class _BoundMemoized(functools.partial[Any]):
    """A memoized method that is bound to an instance or a class."""

    func: Any

    def key(self, *args: Any, **kwargs: Any) -> str:
        return str(self.func.key(*self.args, *args, **kwargs))

    def invalidate(self, *args: Any, **kwargs: Any) -> bool:
        return bool(self.func.invalidate(*self.args, *args, **kwargs))

    def invalidate_all(self) -> None:
        self.func.invalidate_all()

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (self.args[0], self.func.__name__)


class _Handoff:
    """One call without a hit. The background loop hands the computation to the calling thread."""

    def __init__(self, cache: Cache, cached: CachedFunction, key: str) -> None:
        self._cache = cache
        self._cached = cached
        self._key = key
        # These objects are created and used only on the loop.
        self._task: asyncio.Task[bytes] | None = None
        self._is_needed: asyncio.Future[None]
        self._outcome: asyncio.Future[bytes]

    def result(self, call: Callable[[], Any], unusable: bytes | None) -> bytes:
        """Return the encoded result, and run `call` if no other caller computes it."""
        try:
            text = run(self._start(unusable))
            if text is not None:
                return text
            try:
                with mark_in_progress(self._key):
                    text = self._cached.results.encode(call())
            except Exception as error:
                run(self._finish(error))  # Share the error with the callers that are waiting.
                raise
            run(self._finish(text))
        except BaseException:
            submit(self._abandon())
            raise
        return text

    async def _start(self, unusable: bytes | None) -> bytes | None:
        """Return the encoded result, or None once the calling thread must compute it."""
        loop = asyncio.get_running_loop()
        self._is_needed, self._outcome = loop.create_future(), loop.create_future()
        self._outcome.add_done_callback(consume_exception)
        computations = self._cache.memoized.computations(self._cache)
        task = self._task = loop.create_task(
            computations.result(self._cached, self._key, self._compute, unusable)
        )
        task.add_done_callback(consume_exception)
        events: list[asyncio.Future[Any]] = [task, self._is_needed]
        await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
        if not task.done():
            return None
        await self._abandon()  # Another run may have ended just as this caller's run began.
        return task.result()

    async def _compute(self) -> bytes:
        set_result_if_pending(self._is_needed, None)
        return await self._outcome

    async def _finish(self, outcome: bytes | Exception) -> None:
        """Pass on the calling thread's outcome, and wait until the claim has been replaced."""
        if self._task is None or self._is_inherited() or self._outcome.done():
            return
        if isinstance(outcome, bytes):
            self._outcome.set_result(outcome)
        elif isinstance(outcome, StopIteration):  # A future cannot hold this exception.
            await self._abandon()
        else:
            self._outcome.set_exception(outcome)
        await asyncio.wait((self._task,))

    async def _abandon(self) -> None:
        """Let another caller compute the result, because this one has been interrupted."""
        if self._task is not None and not self._is_inherited():
            self._task.cancel()
            if not self._outcome.done():
                self._outcome.set_exception(ComputationAbandonedError())

    def _is_inherited(self) -> bool:
        """Return whether the function has forked and this is the child, which has no claim."""
        return self._outcome.get_loop() is not asyncio.get_running_loop()
