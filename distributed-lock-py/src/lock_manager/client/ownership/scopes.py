"""The inference of which code on one thread or task shares a hold. Do not add rules to it.

The jobs of a pool and suspended generators do not share a hold, even on one thread and in one
context. Only the call stack shows these boundaries. A lock with `owner=` does not use this module.

Jobs are recognized by the identity of frames and by the names in code objects. No frame is ever
modified. These are the rules:

* The innermost call that is still running since the grant decides. It shares the hold if it calls
  the acquiring function by name, or has moved on to another place. Otherwise it is a pool's loop. A
  scheduler that runs its jobs from several places counts as one caller.
* Only bytecode distinguishes `take()` from `jobs.pop()()` in a function that also mentions `take`.
  It is read when such a loop uses a lock that an earlier iteration has left held.
* A reference to its frame identifies a call, because addresses are reused and tracers own
  `f_trace`. Frames that have returned are dropped after the next renewal.
* A suspended generator shares its hold only through `with`, `yield from` or the body of a loop. The
  body is the code that runs while the iterator is on the value stack. This also reads bytecode.

The inference exists because `ThreadPoolExecutor` runs all jobs of a thread in one context, and the
manual promises that those jobs exclude each other.
"""

import gc
import inspect
import queue
import threading
import weakref
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future
from functools import lru_cache, partial
from types import CodeType, FrameType, MethodType
from typing import Any

from lock_manager.client.ownership import bytecode

_GENERATOR_FLAGS = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
_ASYNC_FLAGS = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
_RESUMABLE_FLAGS = _GENERATOR_FLAGS | _ASYNC_FLAGS
# These modules run unrelated jobs, so a hold never passes to them.
_SCHEDULER_MODULES = ("asyncio.", "concurrent.futures.", "multiprocessing.pool")
# The other frames of these modules only pass a call on.
_TRANSPARENT_MODULES = ("contextlib", "asyncio.tasks")
# The loops in these modules run the hooks of one request.
_REQUEST_MODULES = ("flask.app", "django.core.handlers.base")
# This module carries the context of one request from each of its jobs to the next.
_CONTEXT_CARRYING_MODULE = "asgiref.sync"
_ENTER_METHODS = ("__enter__", "__aenter__")
_EXIT_STACK_METHODS = ("enter_context", "enter_async_context")
_COMPREHENSIONS = ("<listcomp>", "<setcomp>", "<dictcomp>", "<genexpr>")
# The names that a pool uses for its own purposes. A job may happen to have one of them.
_POOL_NAMES = frozenset().union(
    *map(dir, (queue.Queue, deque, Future, threading.Semaphore, threading.Event, threading.Thread))
)

type _Path = tuple[tuple[CodeType, int], ...]
type Stack = dict[int, FrameType]
"""The running frames by their IDs. Top-level code is also listed by the ID of its globals."""


def read_stack(frame: FrameType | None, *, is_async: bool) -> Stack:
    """Return the calls that are in progress. For the asyncio client, return those of one task."""
    stack = {}
    # An eager task starts on the stack of its parent, but is a separate caller.
    while frame is not None and not (is_async and _is_scheduler(frame)):
        stack[id(frame)] = frame
        if frame.f_code.co_name == "<module>":
            stack[id(frame.f_globals)] = frame
        frame = frame.f_back
    return stack


def is_generator(frame: FrameType | None) -> bool:
    """Return whether a frame can be suspended while its thread or task runs other code."""
    return frame is not None and bool(frame.f_code.co_flags & _GENERATOR_FLAGS)


class _Call:
    """One call that was in progress when a lock was requested.

    Attributes:
        offset: The instruction that the call was executing.
        is_pinned: Whether `frame` identifies the call. Otherwise only its address does, which a
            later call can reuse.
        frame: The frame of a pinned call. It is dropped some time after the call has returned.
        is_acquirer: Whether the function acquires the lock, or names a function that does.
        helpers: The calls through which it does so, outermost first, each with its instruction.
        is_stream: Whether it is a generator that does not implement a context manager.
    """

    helpers: _Path = ()

    def __init__(self, frame: FrameType, *, is_pinned: bool, is_acquirer: bool) -> None:
        self.frame_id = id(frame)
        self.code = frame.f_code
        self.offset = frame.f_lasti
        self.module = frame.f_globals.get("__name__")
        self.namespace_id = id(frame.f_globals) if self.code.co_name == "<module>" else None
        self.is_pinned = is_pinned
        self.frame = frame if is_pinned else None
        self.is_acquirer = is_acquirer
        self.is_stream = _is_stream(frame)

    @property
    def has_returned(self) -> bool:
        frame = self.frame
        if frame is None:
            return self.is_pinned
        if self.code.co_flags & _RESUMABLE_FLAGS:
            return frame.f_generator is None
        # CPython starts to track a frame when its call ends and it takes over the variables.
        return gc.is_tracked(frame)

    def find(self, stack: Stack) -> FrameType | None:
        frame = stack.get(self.frame_id)
        is_same = frame is self.frame if self.is_pinned else frame and frame.f_code is self.code
        return frame if is_same else None

    def is_same_job(self, frame: FrameType, *, is_exact: bool) -> bool:
        """Return whether the running call still does the work for which the lock was acquired.

        A function that calls what it was given, again from the same place, is the loop of a pool.
        Without `is_exact`, no bytecode is read, and a pool that names its jobs counts as one job.
        """
        return (
            (self.is_acquirer and not (is_exact and self.helpers))
            or self.module in _REQUEST_MODULES
            or bytecode.site(self.code, self.offset) != bytecode.site(self.code, frame.f_lasti)
            or (self.is_acquirer and self._calls_helpers_by_name())
        )

    def _calls_helpers_by_name(self) -> bool:
        names, is_named = bytecode.called_names(self.code, self.offset), True
        for code, offset in self.helpers:  # One that is not named may be a decorator's wrapper.
            name = _split_name(code.co_qualname)[0]
            if is_named := name in names or (is_named and name in _COMPREHENSIONS):
                names = bytecode.called_names(code, offset)
        return is_named


class Scope:
    """The code that shares one hold.

    Args:
        frame: The frame that requests the lock.
        is_statement: Whether that frame is entering a `with` statement on the lock itself.
        acquirer: The function of this thread or task that has looked up `acquire`, if any.

    Attributes:
        can_move: Whether a generator is involved, which any thread or task may resume.
        keys: The keys of a `Stack` that can share the hold from another context.
        exit_stacks: The exit stacks that have entered the block.
    """

    def __init__(
        self, frame: FrameType | None, *, is_statement: bool, acquirer: CodeType | None
    ) -> None:
        self.can_move = False
        self.keys: list[int] = []
        self._blocks: dict[int, CodeType] = {}  # The frames that outlive the hold, by their IDs.
        self._calls: list[_Call] = []  # The calls that the hold may outlive, innermost first.
        self._helper_count = 0  # How many of the first calls are named by the next one.
        self._streams: list[_Call] = []  # Those that have `is_stream`.
        self._job: _Call | None = None  # The call with which a standard pool runs the job.
        self.exit_stacks: list[weakref.ref[object]] = []
        if is_statement and frame is not None:
            self.add_block(frame)
            if not self.can_move:
                return  # No other code of this thread or task runs until the block ends.
        self._add_calls(frame, acquirer)

    def add_block(self, frame: FrameType) -> None:
        """Share the hold with everything that runs in `frame`, which must outlive the hold."""
        self._blocks[id(frame)] = frame.f_code
        self.keys.append(id(frame))
        self.can_move |= is_generator(frame)

    def _add_calls(self, innermost: FrameType | None, acquirer: CodeType | None) -> None:
        """Record the enclosing calls, and pin as few as possible.

        A pinned frame keeps its variables after it has returned, until `sweep` drops it. The
        consumer of a generator is not pinned, so that dropping the generator releases the lock.
        """
        calls, may_pin = self._calls, True
        callee: CodeType | None = None  # A function that names this one is also an acquirer.
        helpers: _Path = ()
        for frame in _job_frames(innermost):
            code = frame.f_code
            can_move = bool(code.co_flags & _GENERATOR_FLAGS)
            if _is_scheduler(frame):
                if calls and not calls[-1].is_stream:
                    self._job = _Call(frame, is_pinned=True, is_acquirer=False)
                return
            if frame.f_globals.get("__name__") in _TRANSPARENT_MODULES:
                if code.co_name in _EXIT_STACK_METHODS:
                    callee, helpers = code, ((code, frame.f_lasti),)
                    # A context manager keeps the hold in its own block, even after `pop_all`.
                    if not _is_called_by_enter(frame):
                        self.exit_stacks.append(weakref.ref(frame.f_locals["self"]))
                continue
            is_direct = _is_acquirer(frame, acquirer, None) or (
                frame is innermost and acquirer is not None and "acquire" in code.co_names
            )
            is_acquirer = is_direct or _is_acquirer(frame, None, callee)
            follows_helper = len(calls) == self._helper_count + 1 and calls[-1].is_acquirer
            if is_acquirer and follows_helper and not self.keys:
                self._helper_count += 1
            call = _Call(frame, is_pinned=may_pin or can_move, is_acquirer=is_acquirer)
            calls.append(call)
            call.helpers = () if is_direct else helpers
            is_first = callee is None or code.co_name == "acquire"
            helpers = ((code, call.offset), *(() if is_first else call.helpers))
            if is_acquirer or code.co_name == "acquire":
                callee, acquirer = code, None
            if call.namespace_id is not None:
                self.keys.append(call.namespace_id)
            if call.is_stream:
                self._streams.append(call)
            if can_move:
                self.can_move = True
                self.keys.append(call.frame_id)
                if code.co_name != "<genexpr>":  # Closing an expression releases nothing.
                    callee = acquirer = None
                    may_pin = may_pin and not call.is_stream

    @property
    def function(self) -> CodeType | None:
        """The function that has acquired the lock for itself, or None if it has returned."""
        calls = self._calls[self._helper_count :]
        for call in calls:
            if call.is_acquirer and not call.has_returned:
                return call.code
        for call in calls:
            if call.code.co_name not in _ENTER_METHODS and (
                call.is_stream or not call.code.co_flags & _GENERATOR_FLAGS
            ):
                return None if call.has_returned else call.code
        return next(iter(self._blocks.values()), None)

    def spans_task(self, *, is_exact: bool) -> bool:
        """Return whether all code that the acquiring task can run now shares the hold."""
        if self.can_move or self.exit_stacks:
            return False
        for call in self._calls[: self._helper_count + 1]:
            if (frame := call.frame) is not None and not call.has_returned:
                return call.is_acquirer and call.is_same_job(frame, is_exact=is_exact)
        return not self._calls and bool(self._blocks)

    @property
    def has_left_context(self) -> bool:
        """Whether the hold's job has ended, so that later code in its context cannot share it."""
        if self._job is None:
            return not self._calls and not self._blocks
        return self._job.has_returned and all(
            call.module != _CONTEXT_CARRYING_MODULE for call in self._calls
        )

    @property
    def stream(self) -> FrameType | None:
        """The frame of the unfinished generator to which the hold belongs, if there is one."""
        return next((call.frame for call in self._streams if not call.has_returned), None)

    def includes(
        self, stack: Stack, *, is_same_worker: bool, is_in_context: bool, is_exact: bool
    ) -> bool:
        """Return whether the calls on `stack` share the hold."""
        if any(key in stack and stack[key].f_code is code for key, code in self._blocks.items()):
            return True
        if self.exit_stacks:
            self.unpin_returned_calls()  # Their variables may refer to the exit stacks.
            if any(exit_stack() is None for exit_stack in self.exit_stacks):
                return False  # `pop_all` has moved the hold to a stack that any thread may own.
        is_owner = is_same_worker and is_in_context
        steps_stream = False
        for call in self._calls:
            body = bytecode.loop_body(call.code, call.offset) if steps_stream else None
            if steps_stream and body is None:
                return False  # After `next`, the generator may have passed to another thread.
            if frame := call.find(stack):
                # A pool may run each step of a generator in a different context.
                if not is_generator(frame) and not is_owner:
                    return False
                if not call.is_pinned and self._job is not None and self._job.has_returned:
                    return False
                if body is not None:
                    return frame.f_lasti in body
                return call.is_same_job(frame, is_exact=is_exact)
            if steps_stream and not call.is_stream:
                return False
            if call.namespace_id in stack and is_same_worker:
                return True  # An interactive shell runs a later input.
            if call.module == _CONTEXT_CARRYING_MODULE:
                return is_owner
            steps_stream = call.is_stream and (steps_stream or not call.has_returned)
        return False

    def unpin_returned_calls(self) -> list[FrameType | None]:
        """Remove and return the frames of calls that have ended. Dropping them runs finalizers."""
        frames: list[FrameType | None] = []
        for call in (*self._calls, self._job):
            if call is not None and call.frame is not None and call.has_returned:
                frames.append(call.frame)
                call.frame = None
        return frames


def _job_frames(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield the frames of the current thread or task, from the innermost outward."""
    is_in_task = False
    while frame is not None:
        flags = frame.f_code.co_flags
        if is_in_task and not flags & _RESUMABLE_FLAGS:
            return  # A plain function that resumes a coroutine is an event loop.
        is_in_task = is_in_task or bool(flags & _ASYNC_FLAGS)
        yield frame
        frame = frame.f_back


def _is_scheduler(frame: FrameType) -> bool:
    if frame.f_code.co_flags & _RESUMABLE_FLAGS:
        return False  # For example `asyncio.wait_for`, which runs in the task of its caller.
    return str(frame.f_globals.get("__name__")).startswith(_SCHEDULER_MODULES)


def _is_called_by_enter(frame: FrameType) -> bool:
    return frame.f_back is not None and frame.f_back.f_code.co_name in _ENTER_METHODS


def _is_stream(frame: FrameType) -> bool:
    code = frame.f_code
    if not code.co_flags & _GENERATOR_FLAGS:
        return False
    is_awaitable = code.co_name == "__await__" or code.co_flags & inspect.CO_ITERABLE_COROUTINE
    return not is_awaitable and not _is_called_by_enter(frame)


def _is_acquirer(frame: FrameType, acquirer: CodeType | None, callee: CodeType | None) -> bool:
    """Return whether a frame runs `acquirer`, or names `callee` anywhere in its code."""
    if frame.f_code is acquirer or (callee is not None and _names(frame, callee)):
        return True
    # A comprehension is part of its function, whether or not the compiler has inlined it.
    outer = frame.f_back if frame.f_code.co_name in _COMPREHENSIONS else None
    return outer is not None and _is_acquirer(outer, acquirer, callee)


def _names(frame: FrameType, callee: CodeType) -> bool:
    code = frame.f_code
    name, parent, definer = _split_name(callee.co_qualname)
    if name in code.co_freevars or definer == code.co_qualname:
        return True
    if name not in code.co_names or parent.endswith("<locals>"):
        return False
    return name not in _POOL_NAMES or not any(
        _runs(value, callee) for value in list(frame.f_locals.values())
    )


@lru_cache(maxsize=1024)
def _split_name(qualified_name: str) -> tuple[str, str, str]:
    """Return the name by which a function is called, its prefix, and the code that defines it."""
    parent, _, name = qualified_name.removesuffix(".__init__").rpartition(".")
    return name, parent, (parent or "<module>").removesuffix(".<locals>")


def _runs(value: Any, code: CodeType) -> bool:
    # `isinstance` would evaluate the lazy proxies among the application's variables.
    while type(value) in (partial, MethodType):
        value = value.func if type(value) is partial else value.__func__
    return type(value) is type(_runs) and value.__code__ is code
