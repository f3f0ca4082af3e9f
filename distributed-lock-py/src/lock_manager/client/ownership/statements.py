"""The pairing of a block's exit with its entry.

One lock object can have several holds, and their blocks can end in any order and on any thread.
`with` statements and exit stacks look up the exit method just before they enter the block. Each
lookup returns a new object, which can therefore remember the hold of its own block.
"""

import functools
import threading
import weakref
from collections.abc import Callable
from types import FrameType, TracebackType
from typing import Any

from lock_manager.client.ownership.owners import calling_frame

type ExitMethod[R] = Callable[
    [type[BaseException] | None, BaseException | None, TracebackType | None], R
]


class Statement:
    """One execution of a `with` statement, or one entry of an exit stack.

    Attributes:
        is_direct: Whether it is a `with` statement, and not an exit stack.
        call_site: Identifies the call that looked up the exit method.
        exit_method: The statement's own exit method.
        hold: What the statement has acquired.
        was_dropped: Whether the callback of `call_when_dropped` has run.
    """

    exit_method: weakref.ref[Callable[..., object]]
    hold: Any = None
    was_dropped = False

    def __init__(self, frame: FrameType | None, *, is_direct: bool) -> None:
        self.is_direct = is_direct
        self.call_site = _identify(frame)

    def call_when_dropped(self, callback: Callable[[], None]) -> object:
        """Call `callback` when the statement ends, for as long as the result is referenced.

        An exception from a signal handler can arrive after `__enter__` has acquired the lock but
        before the block starts, or on the first instruction of `__exit__`. No `try` statement
        covers those places, but the `with` statement drops its exit method however it ends.
        """

        def on_dropped(_: object) -> None:
            self.was_dropped = True
            callback()

        exit_method = self.exit_method()
        return None if exit_method is None else weakref.ref(exit_method, on_dropped)


class _Entering(threading.local):
    """The statement that enters its block next on this thread."""

    statement: Statement | None = None


_entering = _Entering()


class PairedExit[R]:
    """A descriptor for an exit method, which passes the block's `Statement` as `statement`."""

    def __init__(self, method: Callable[..., R]) -> None:
        self._method = method

    def __get__(self, lock: object, owner: type | None = None) -> ExitMethod[R]:
        frame, is_direct = calling_frame(), lock is not None
        # In Python 3.15, an exit stack binds the method through a helper, which calls `inspect`.
        if frame is not None and frame.f_globals.get("__name__") == "inspect":
            frame, is_direct = frame.f_back and frame.f_back.f_back, False
        statement = Statement(frame, is_direct=is_direct)
        arguments = () if lock is None else (lock,)
        method = functools.partial(self._method, *arguments, statement=statement)
        statement.exit_method = weakref.ref(method)
        _entering.statement = statement
        return method


def take_statement(frame: FrameType | None) -> Statement | None:
    """Return the statement that `frame` is entering, or None if it calls the method by hand."""
    statement, _entering.statement = _entering.statement, None
    if statement is None or statement.call_site != _identify(frame) or not statement.exit_method():
        return None
    return statement


def _identify(frame: FrameType | None) -> object:
    return frame and (id(frame), id(frame.f_code))
