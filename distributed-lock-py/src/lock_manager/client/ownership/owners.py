"""The owner of a hold.

A hold belongs to the thread or task that acquired it, in its `contextvars` context. `owner=`
overrides that. `scopes` narrows the default to one job or generator of the thread or task.

A worker is the running task, or the current thread outside a task.
"""

import asyncio
import inspect
import threading
from collections.abc import Callable, Hashable
from itertools import count
from types import FrameType, FunctionType, MethodType
from typing import Any, cast

from lock_manager.client.errors import invalid_argument
from lock_manager.client.ownership import tasks
from lock_manager.client.ownership.scopes import Scope, Stack, is_generator, read_stack


class _ThreadToken:
    """The identity of a thread. Unlike a thread ID, it is never reused."""


class _Thread(threading.local):
    def __init__(self) -> None:
        self.token = _ThreadToken()


_thread = _Thread()
serial_numbers = count()
"""The source of the numbers that order holds, lookups and owners by their creation."""


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # No event loop is running.
        return None


def calling_frame() -> FrameType | None:
    """Return the frame that called the function which calls this one, if there is one."""
    frame = inspect.currentframe()
    # Rebind the variable. A frame that refers to itself keeps all its callers' variables alive.
    frame = frame and frame.f_back
    return frame and frame.f_back


def check_owner(owner: Hashable) -> None:
    """Raise `InvalidArgument` unless the value can be used as an owner."""
    try:
        hash(owner)
    except TypeError:
        raise invalid_argument(f"expected a hashable value, got {owner!r}", field="owner") from None


class Lookup:
    """One evaluation of an expression such as `lock.acquire`.

    `asyncio.to_thread(lock.acquire)` and `asyncio.wait_for(lock.acquire())` run the method on a
    helper. Only the lookup happens on the worker that will use the lock, which is the requester.

    Attributes:
        call_count: How often the method was called. A method that is called repeatedly has been
            stored, so its lookup does not identify a requester.
    """

    def __init__(self, frame: FrameType | None) -> None:
        self.task = _current_task()
        self.worker = self.task or _thread.token
        self.function = None if frame is None else frame.f_code
        self.number = next(serial_numbers)
        self.call_count = 0


class LookupTarget:
    """An object with methods that use `records_lookup`."""

    __slots__ = ("__dict__", "__weakref__", "_lookup")
    _lookup: Lookup | None


class _RecordingFunction:
    """A proxy for a function. Each lookup of its method binds a copy that remembers the lookup.

    The copies are equal, so the methods compare, hash and pickle like ordinary bound methods.
    """

    __class__: Any = FunctionType  # `inspect` and `mock.create_autospec` check for this.

    def __init__(self, function: Callable[..., Any], lookup: Lookup | None = None) -> None:
        self.__wrapped__ = function
        self.__doc__ = function.__doc__
        self._lookup = lookup

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def __eq__(self, other: object) -> bool:
        return self.__wrapped__ is getattr(other, "__wrapped__", other)

    def __hash__(self) -> int:
        return hash(self.__wrapped__)

    def __get__(self, target: LookupTarget | None, owner: type | None = None) -> object:
        if target is None:
            return self.__wrapped__
        return MethodType(_RecordingFunction(self.__wrapped__, Lookup(calling_frame())), target)

    def __call__(self, target: LookupTarget, /, *args: Any, **kwargs: Any) -> Any:
        alias = object.__new__(type(target))  # It shares all attributes except `_lookup`.
        alias.__dict__, alias._lookup = target.__dict__, self._lookup
        return self.__wrapped__(alias, *args, **kwargs)


_PROXY_CODE = _RecordingFunction.__call__.__code__


def records_lookup[F: Callable[..., Any]](method: F) -> F:
    """Decorate a method, so that `self._lookup` describes where it was looked up."""
    return cast("F", _RecordingFunction(method))


class Caller:
    """The origin of one operation on a lock. It refers to frames, so it must not be stored.

    Attributes:
        name: The lock's `owner` argument, or None.
        runner: The task for the asyncio client, and the thread for the blocking client.
        delegation: The lookup of the method, if another worker has made it.
    """

    def __init__(
        self, frame: FrameType | None, name: Hashable, lookup: Lookup | None, *, is_async: bool
    ) -> None:
        self.frame = frame.f_back if frame is not None and frame.f_code is _PROXY_CODE else frame
        self.name = name
        self.is_async = is_async
        self.task = _current_task()
        self.worker = self.task or _thread.token
        self.runner = self.task if is_async else _thread.token
        self.lookup = lookup
        self.delegation = lookup if lookup and lookup.worker is not self.worker else None
        self._stack: Stack | None = None
        if lookup is not None:
            lookup.call_count += 1

    @property
    def requester(self) -> object:
        """The worker on whose behalf the operation runs."""
        lookup = self.delegation
        return lookup.worker if lookup and lookup.call_count == 1 else self.worker

    @property
    def stack(self) -> Stack:
        """The calls that are in progress."""
        if self._stack is None:
            self._stack = read_stack(self.frame, is_async=self.is_async)
        return self._stack

    def drop_frames(self) -> None:
        """Forget the frames before a wait, during which their calls may end."""
        self.frame = self._stack = None


class Owner:
    """The owner of one hold. The attributes that it shares with `Caller` have the same meaning.

    Attributes:
        scope: The code that shares the hold, or None if the owner has a name.
        occupies_worker: Whether the worker runs nothing but the hold's block until that ends.
    """

    def __init__(self, caller: Caller, *, is_statement: bool) -> None:
        self.name = caller.name
        self.number = next(serial_numbers)
        self.task, self.worker, self.runner = caller.task, caller.worker, caller.runner
        self.delegation = caller.delegation
        self.occupies_worker = is_statement and not is_generator(caller.frame)
        self.scope: Scope | None = None
        if self.name is None:
            acquirer = caller.lookup.function if caller.lookup and not self.delegation else None
            self.scope = Scope(caller.frame, is_statement=is_statement, acquirer=acquirer)

    @property
    def requester(self) -> object:
        """The worker that has had a helper acquire the lock, or None."""
        lookup = self.delegation
        return lookup.worker if lookup and lookup.call_count == 1 and self.name is None else None

    @property
    def is_in_generator(self) -> bool:
        """Whether the hold belongs to an unfinished generator, which any task may resume."""
        return self.scope is not None and self.scope.stream is not None

    def find_task(self, first_task: asyncio.Task[Any] | None) -> asyncio.Task[Any] | None:
        """Return the task that runs that generator's block now. `first_task` has entered it."""
        return None if self.scope is None else tasks.find_task(self.scope, first_task)

    def matches(self, caller: Caller, *, is_in_context: bool, is_exact: bool = True) -> bool:
        """Return whether the caller is this owner. See `_Call.is_same_job` for `is_exact`."""
        scope = self.scope
        if scope is None or caller.name is not None:
            return self.name == caller.name
        is_same_worker = caller.runner is self.runner
        if not is_same_worker and not scope.can_move:
            return False
        if caller.is_async and scope.spans_task(is_exact=is_exact):
            return True  # A task's stack can be incomplete while it is being canceled.
        return scope.includes(
            caller.stack,
            is_same_worker=is_same_worker,
            is_in_context=is_in_context,
            is_exact=is_exact,
        )
