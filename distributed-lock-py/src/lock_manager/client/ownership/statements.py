"""The pairing of a block's exit with its entry.

One lock object can have several holds, and their blocks can end in any order and on any thread.
`with` statements and exit stacks look up the exit method just before they enter the block. Each
lookup returns a new object, which can therefore remember the hold of its own block.
"""

import functools
import threading
import weakref
from collections.abc import Callable
from types import TracebackType
from typing import Any, cast

type ExitMethod[R] = Callable[
    [type[BaseException] | None, BaseException | None, TracebackType | None], R
]


class Statement:
    """One lookup of a lock's exit method.

    Attributes:
        exit_method: The result of the lookup.
        hold: What the statement has acquired, or None if the program calls the methods itself.
        is_direct: Whether this is a `with` statement, and not an exit stack.
        was_dropped: Whether the callback of `call_when_dropped` has run.
    """

    exit_method: weakref.ref[functools.partial[Any]]
    hold: Any = None
    is_direct = was_dropped = False

    def call_when_dropped(self, callback: Callable[[], None]) -> object:
        """Call `callback` when a `with` statement ends, for as long as the result is referenced.

        An exception from a signal handler can arrive after `__enter__` has acquired the lock but
        before the block starts, or on the first instruction of `__exit__`. No `try` statement
        covers those places, but the `with` statement drops its exit method however it ends. An exit
        stack is not watched, because a program may discard it in order to keep the lock.
        """

        def on_dropped(_: object) -> None:
            self.was_dropped = True
            callback()

        exit_method = self.exit_method()
        return weakref.ref(exit_method, on_dropped) if exit_method and self.is_direct else None

    @staticmethod
    def take(lock: object) -> Statement | None:
        """Return the statement that is entering a lock, or None if the method is called by hand."""
        statement, _entering.statement = _find_entering(lock), None
        return statement


class _Entering(threading.local):
    """The latest lookup of an exit method on this thread."""

    statement: Statement | None = None


_entering = _Entering()


def _find_entering(lock: object) -> Statement | None:
    exit_method = (statement := _entering.statement) and statement.exit_method()
    return statement if exit_method and exit_method.args == (lock,) else None


class PairedExit[R]:
    """A descriptor for an exit method, which passes the block's `Statement` as `statement`."""

    def __init__(self, method: Callable[..., R]) -> None:
        self._method = method

    def __get__(self, lock: object, owner: type | None = None) -> ExitMethod[R]:
        _entering.statement = statement = Statement()
        arguments = () if lock is None else (lock,)
        method = functools.partial(self._method, *arguments, statement=statement)
        statement.exit_method = weakref.ref(method)
        return method


class PairedEnter[R]:
    """A descriptor for `__enter__`, which recognizes a `with` statement.

    A `with` statement looks up this method after the exit method, and an exit stack before it.
    """

    def __init__(self, method: Callable[..., R]) -> None:
        self._method = method

    def __get__(self, lock: object, owner: type | None = None) -> Callable[[], R]:
        if (statement := _find_entering(lock)) is not None:
            statement.is_direct = True
        return cast("Callable[[], R]", self._method.__get__(lock, owner))
