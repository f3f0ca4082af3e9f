"""The implementation of `@cache.memoize`. Start with `decorator.py`."""

from mesi_cache.client.memoize.decorator import Cache, Memoizer, Shared

__all__ = ["Cache", "Memoizer", "Shared"]
