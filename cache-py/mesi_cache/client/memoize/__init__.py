"""The implementation of `@cache.memoize`. Start with `decorator.py`."""

from mesi_cache.client.memoize.decorator import Cache, Memoized, Memoizer, Shared, memoize

__all__ = ["Cache", "Memoized", "Memoizer", "Shared", "memoize"]
