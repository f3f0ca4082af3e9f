"""The implementation of `@cache.memoize`. Start with `decorator.py`."""

from mesi_cache.memoize.decorator import Cache, Memoized, MemoizeState, memoize

__all__ = ["Cache", "MemoizeState", "Memoized", "memoize"]
