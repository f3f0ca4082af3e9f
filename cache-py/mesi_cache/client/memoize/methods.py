"""Descriptors that bind a memoized method, including its `key` and `invalidate`."""

import functools
from types import MethodType
from typing import Any


class MemoizedMethod:
    """The class attribute for a memoized method.

    Access through the class returns the memoized function, which takes the instance as its first
    argument. Access through an instance returns a `BoundMemoized`. If `is_classmethod` is true, the
    class is bound instead of the instance.
    """

    def __init__(self, function: Any, *, is_classmethod: bool = False) -> None:
        functools.update_wrapper(self, function)
        self.__wrapped__ = function
        self._is_classmethod = is_classmethod

    async def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the memoized function."""
        return await self.__wrapped__(*args, **kwargs)

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        if self._is_classmethod:
            instance = owner
        return self.__wrapped__ if instance is None else BoundMemoized(self.__wrapped__, instance)

    def __getattr__(self, name: str) -> Any:
        if name == "__wrapped__":  # Not set yet while the object is being copied.
            raise AttributeError(name)
        return getattr(self.__wrapped__, name)


class BoundMemoized:  # noqa: D101 - see the comment below
    # A memoized method that is bound to an instance. It behaves like a regular bound method. The
    # class has no docstring because `__doc__` returns that of the function.
    __slots__ = ("__func__", "__self__")
    __doc__ = property(lambda self: self.__func__.__doc__)

    def __init__(self, function: Any, instance: Any) -> None:
        self.__func__ = function
        self.__self__ = instance

    async def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the memoized method."""
        return await self.__func__(self.__self__, *args, **kwargs)

    def key(self, *args: Any, **kwargs: Any) -> str:
        """Return the cache key for a call with these arguments."""
        return self.__func__.key(self.__self__, *args, **kwargs)  # type: ignore[no-any-return]

    async def invalidate(self, *args: Any, **kwargs: Any) -> bool:
        """Delete the result for these arguments on all nodes."""
        return await self.__func__.invalidate(self.__self__, *args, **kwargs)  # type: ignore[no-any-return]

    @property
    def __wrapped__(self) -> MethodType:
        """The original function bound to the instance, for `inspect.signature`."""
        return MethodType(self.__func__.__wrapped__, self.__self__)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, BoundMemoized):
            return NotImplemented
        return self.__self__ is other.__self__ and self.__func__ is other.__func__

    def __hash__(self) -> int:
        return hash((id(self.__self__), self.__func__))

    def __getattr__(self, name: str) -> Any:
        return getattr(MethodType(self.__func__, self.__self__), name)
