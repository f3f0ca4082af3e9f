"""The error for a plain `with` statement on an object of an asyncio client."""

from typing import TYPE_CHECKING, NoReturn

_PACKAGE = __name__.partition(".")[0]  # Each service has its own copy of this module.


class AsyncOnly:
    """Base class for asynchronous context managers that have a blocking counterpart.

    The blocking classes have no matching `__aenter__`, because code that accepts both kinds of
    context manager usually looks for that method first, and would then stop working.
    """

    if not TYPE_CHECKING:  # Type checkers must keep rejecting a plain `with`.

        def __enter__(self) -> NoReturn:
            raise TypeError(
                f"this {type(self).__name__} is for asyncio. "
                f"Use `async with`, or import from `{_PACKAGE}.blocking`."
            )

        def __exit__(self, *_: object) -> None:
            """Do nothing. Python calls `__enter__` only if this method exists too."""
