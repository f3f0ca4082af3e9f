"""The implementation of `@cache.memoize`. Start with `decorator.py`."""

from mesi_cache.memoize.decorator import Cache, Memoized, Shared, memoize

__all__ = ["Cache", "Memoized", "Shared", "memoize"]
