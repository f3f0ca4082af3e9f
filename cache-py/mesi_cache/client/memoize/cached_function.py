"""The parts of a memoized function that do not depend on how the cache is reached."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from msgspec import UNSET

from mesi_cache.client.memoize.call_keys import CallKeys
from mesi_cache.client.memoize.names import NameRegistry
from mesi_cache.client.memoize.results import ResultCodec
from mesi_cache.client.serializers import Serializer
from mesi_cache.client.validation import MAX_TTL_S, Duration, ttl_to_ms
from mesi_cache.core.step import Found

RERUN_AFTER_S = 30

# The keys whose results the current call stack is computing.
_keys_in_progress: ContextVar[frozenset[str]] = ContextVar("keys_in_progress", default=frozenset())


class CachedFunction:
    """The keys, result encoding and time to live of one memoized function.

    `CacheNode.memoize` documents the arguments.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        serializer: Serializer | None,
        names: NameRegistry,
        *,
        ttl: Duration | None = None,
        prefix: str | None = None,
        key: Callable[..., str] | None = None,
        type: Any = Any,
        rerun_after: Duration | None = RERUN_AFTER_S,
    ) -> None:
        self.ttl_ms = ttl_to_ms(ttl)
        self.rerun_after_s = ttl_to_ms(rerun_after, "rerun_after") / 1000 or MAX_TTL_S
        self.key_of = CallKeys(function, prefix, key, names)
        self.generation_key = self.key_of.generation_key
        self.results = ResultCodec(function, type, serializer)

    def decode_hit(self, stored: Found | None, generation: Found | None) -> Any:
        """Return the result in `stored` if it belongs to `generation`, or else UNSET."""
        if stored is None or generation is None:
            return UNSET
        return self.results.decode(stored.value, generation.value.decode())


def is_in_progress(key: str) -> bool:
    """Return whether the caller is running inside the computation of `key`.

    Such a caller must call the function directly. It would otherwise wait for its own claim.
    """
    return key in _keys_in_progress.get()


@contextmanager
def mark_in_progress(key: str) -> Iterator[None]:
    """Record that the block computes the result of `key`."""
    token = _keys_in_progress.set(_keys_in_progress.get() | {key})
    try:
        yield
    finally:
        _keys_in_progress.reset(token)
