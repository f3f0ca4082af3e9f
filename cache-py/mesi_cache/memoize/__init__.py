"""`@cache.memoize`: a function computed once for all nodes. Begin with decorator.py."""

from mesi_cache.memoize.decorator import Cache, Memoized, Shared, memoize

__all__ = ["Cache", "Memoized", "Shared", "memoize"]
