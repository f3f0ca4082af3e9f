"""A memoized function in a class body: `api.page.invalidate(2)` is about that `api`."""

from __future__ import annotations

import functools
from types import MethodType
from typing import Any


class MemoizedMethod:
    """What stands in the class. From there, `Api.page` is the memoized function itself, which is
    given the object first, and `api.page` the object's own. `of_class`: the class is the object."""

    def __init__(self, function: Any, *, of_class: bool = False) -> None:
        functools.update_wrapper(self, function)
        self.__wrapped__ = function
        self._of_class = of_class

    async def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return await self.__wrapped__(*args, **kwargs)

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        if self._of_class:
            instance = owner
        return self.__wrapped__ if instance is None else BoundMemoized(self.__wrapped__, instance)

    def __getattr__(self, name: str) -> Any:
        if name == "__wrapped__":  # an object that is being copied has none yet
            raise AttributeError(name)
        return getattr(self.__wrapped__, name)


class BoundMemoized:
    # A memoized method with its object. In all else it looks like Python's own bound method, so its
    # docstring is the function's.
    __slots__ = ("__func__", "__self__")
    __doc__ = property(lambda self: self.__func__.__doc__)

    def __init__(self, function: Any, instance: Any) -> None:
        self.__func__ = function
        self.__self__ = instance

    async def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return await self.__func__(self.__self__, *args, **kwargs)

    def key(self, *args: Any, **kwargs: Any) -> str:
        """As Memoized.key."""
        return self.__func__.key(self.__self__, *args, **kwargs)  # type: ignore[no-any-return]

    async def invalidate(self, *args: Any, **kwargs: Any) -> bool:
        """As Memoized.invalidate."""
        return await self.__func__.invalidate(self.__self__, *args, **kwargs)  # type: ignore[no-any-return]

    @property
    def __wrapped__(self) -> MethodType:
        """The function as it was, for whoever wants its signature."""
        return MethodType(self.__func__.__wrapped__, self.__self__)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, BoundMemoized):
            return NotImplemented
        return self.__self__ is other.__self__ and self.__func__ is other.__func__

    def __hash__(self) -> int:
        return hash((id(self.__self__), self.__func__))

    def __getattr__(self, name: str) -> Any:
        return getattr(MethodType(self.__func__, self.__self__), name)
