"""The test for whether a request for a lock is nested in an earlier hold.

A thread is not a caller. A pool enters a block for one caller, leaves it suspended in a generator
or a context manager, and then serves another caller on the same thread. A task can do the same.

A hold therefore records the calls that were in progress when it was acquired. A later request is
nested in the hold if the innermost of these calls that is still in progress has moved on to another
place in its code. A call that is still at the same place is a loop that runs one job after another.
A generator's hold passes to the function that steps it only in the ways that `stepping.py` lists.
"""

from __future__ import annotations

import dis
import inspect
import operator
import weakref
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack
from contextvars import ContextVar
from functools import cached_property, lru_cache
from itertools import islice
from types import CodeType, FrameType

from lock_manager.client.stepping import GENERATOR_FLAGS, enters_block, is_iterated, tied_offsets

_ASYNC_FLAGS = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
_RESUMABLE_FLAGS = GENERATOR_FLAGS | _ASYNC_FLAGS
# The functions in these modules run jobs for others, so a hold never passes to them.
_SCHEDULER_MODULES = ("asyncio.", "concurrent.futures.", "multiprocessing.pool")
_EXIT_STACK_METHODS = frozenset({"enter_context", "enter_async_context"})
# The methods that acquire a lock and leave it to the function that called them.
_ACQUIRING_METHODS = _EXIT_STACK_METHODS | {"acquire"}

_context_callers: ContextVar[tuple[weakref.ref[Caller], ...]] = ContextVar("callers", default=())
"""The callers that have acquired a lock in this context, or in one that it was copied from."""


def calling_frame() -> FrameType | None:
    """Return the frame that called the function which calls this one, if there is one."""
    frame = inspect.currentframe()
    # Rebind the variable. A frame that refers to itself keeps all its callers' variables alive.
    frame = frame and frame.f_back
    return frame and frame.f_back


class CallStack:
    """The calls that are in progress during one operation on a lock. It must not be stored.

    Args:
        frame: The frame that called the lock's method.
        worker: The ID of the current thread, or the current task for the asyncio client.
    """

    def __init__(self, frame: FrameType | None, worker: object) -> None:
        self.frame = frame
        self.worker = worker

    @cached_property
    def frames(self) -> dict[int, FrameType]:
        """The frames by their IDs."""
        frames = {}
        for frame in _walk(self.frame):
            if not isinstance(self.worker, int) and _is_scheduler(frame):
                break  # An eager task starts on the stack of its parent, but is a separate caller.
            frames[id(frame)] = frame
        return frames


class _FrameMark:
    """An object that lives as long as one frame. It is a trace function that does nothing."""

    def __call__(self, *_: object) -> None:
        return None


class _Call:
    """One call of a function, and the instruction that it was executing.

    This object must not refer to the frame. That would keep the function's variables alive after it
    has returned, so an abandoned generator would never be closed and never release its lock.
    """

    def __init__(self, frame: FrameType) -> None:
        self.frame_id = id(frame)
        self.code = frame.f_code
        self.offset = frame.f_lasti
        self.loop_body: range | None = None  # Set if the call iterates over the holding generator.
        self._namespace_id = _top_level_namespace(frame)
        self._has_returned: list[bool] = []  # A list, so that the callback needs no cycle.
        self._mark: weakref.ref[_FrameMark] | None = None

    def watch(self, frame: FrameType) -> None:
        """Detect the end of the call, after which another call may get the same frame ID.

        Frames do not support weak references, and `f_trace` is their only slot for an object. If a
        debugger or a coverage tool uses that slot, the ID and the code have to be enough.
        """
        if frame.f_trace is None:
            frame.f_trace = _FrameMark()
        if not isinstance(mark := frame.f_trace, _FrameMark):
            return
        frame_id, has_returned = self.frame_id, self._has_returned

        def on_dropped(_: object) -> None:
            # If the frame is still running, a debugger has replaced the mark.
            if frame_id not in map(id, _walk(calling_frame())):
                has_returned.append(True)

        self._mark = weakref.ref(mark, on_dropped)

    def find(self, stack: CallStack) -> FrameType | None:
        """Return the frame of this call if it is on the stack."""
        frame = stack.frames.get(self.frame_id)
        return frame if frame and frame.f_code is self.code and not self._has_returned else None

    def is_continued(self, stack: CallStack) -> bool:
        """Return whether this call was an input of an interactive shell that runs a later one."""
        return self._namespace_id is not None and any(
            _top_level_namespace(frame) == self._namespace_id for frame in stack.frames.values()
        )


class Caller:
    """The code on whose behalf a lock was acquired.

    Args:
        stack: The calls that are acquiring the lock.
        is_statement: Whether the innermost call is entering a `with` statement on the lock itself.

    Attributes:
        worker: The thread or task that acquired the lock.
        can_move: Whether a generator is involved, which any thread or task may resume.
    """

    def __init__(self, stack: CallStack, *, is_statement: bool) -> None:
        self.worker = stack.worker
        self.can_move = False
        self._stream: _Call | None = None  # The innermost generator that is iterated over.
        self._blocks: list[_Call] = []  # The calls that end the hold before they return.
        self._calls: list[_Call] = []  # The calls that the hold may outlive, innermost first.
        self._exit_stacks: list[weakref.ref[object]] = []  # Those that have entered the block.
        frames = _owning_frames(stack.frame)
        if is_statement and (frame := next(frames, None)):
            self.add_block(frame)
            if not self.can_move:
                return  # No other code of this thread or task runs until the block ends.
        self._add_calls(frames)
        others = filter(operator.call, _context_callers.get())  # Drop the dead references.
        _context_callers.set((*others, weakref.ref(self)))

    @property
    def can_be_abandoned(self) -> bool:
        """Whether the hold belongs to a generator that is iterated over, and may not be closed."""
        return self._stream is not None

    def is_stream(self, frame: FrameType) -> bool:
        """Return whether `frame` belongs to that generator."""
        stream = self._stream
        return stream is not None and (id(frame), frame.f_code) == (stream.frame_id, stream.code)

    def _add_calls(self, frames: Iterator[FrameType]) -> None:
        """Record the enclosing calls to which the hold passes."""
        # The generator that the next frame steps, if any.
        generator = next((block for block in self._blocks if is_iterated(block.code)), None)
        for frame in frames:
            call = _Call(frame)
            if generator is not None and not enters_block(call.code):
                self._stream = self._stream or generator
                call.loop_body = tied_offsets(call.code, call.offset)
                if call.loop_body is None:
                    return
            self._calls.append(call)
            call.watch(frame)
            if (exit_stack := _exit_stack_in(frame)) is not None:
                self._exit_stacks.append(weakref.ref(exit_stack))
            self.can_move |= bool(call.code.co_flags & GENERATOR_FLAGS)
            generator = call if is_iterated(call.code) else None
            if call.loop_body is not None and generator is None:
                return
        self._stream = self._stream or generator

    def add_block(self, frame: FrameType) -> None:
        """Count everything that runs in `frame` as nested. The frame must outlive the hold."""
        self._blocks.append(_Call(frame))
        self.can_move |= bool(frame.f_code.co_flags & GENERATOR_FLAGS)

    def encloses(self, stack: CallStack) -> bool:
        """Return whether the calls on `stack` run on behalf of this caller."""
        if not self.can_move:
            if stack.worker != self.worker:
                return False
            if self._blocks and not isinstance(self.worker, int):
                return True  # A task's stack can be incomplete while it is being canceled.
        if any(block.find(stack) for block in self._blocks):
            return True
        if any(exit_stack() is None for exit_stack in self._exit_stacks):
            return False  # `pop_all` has moved the hold to a stack that any thread may now own.
        for depth, call in enumerate(self._calls):
            if frame := call.find(stack):
                # A pool may run each step of a generator in a different context.
                if not call.code.co_flags & GENERATOR_FLAGS and not self._is_in_context():
                    return False
                if call.loop_body is not None:
                    return frame.f_lasti in call.loop_body
                has_moved_on = _site(call.code, call.offset) != _site(call.code, frame.f_lasti)
                return has_moved_on or self._acquires_by_name(depth)
            if call.loop_body is None and call.is_continued(stack):
                return True
        return False

    def _is_in_context(self) -> bool:
        return weakref.ref(self) in _context_callers.get()

    def _acquires_by_name(self, depth: int) -> bool:
        """Return whether the loop in the call at `depth` acquires locks for itself.

        Such a loop names `acquire`, or names a function that does. In contrast, a scheduler resumes
        generators or calls functions that it was given.
        """
        names = _names_at(self._calls[depth].code, self._calls[depth].offset)
        is_named = True  # Whether `names` belongs to the call that was visited last.
        for call in reversed([*self._blocks, *self._calls[:depth]]):
            if call.code.co_flags & GENERATOR_FLAGS:
                return False
            if is_named := call.code.co_name in names:
                if call.code.co_name in _ACQUIRING_METHODS:
                    return True
                names = _names_at(call.code, call.offset)
        return is_named and "acquire" in names


def _walk(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _owning_frames(innermost: FrameType | None) -> Iterator[FrameType]:
    """Yield the frames of the current job, from the innermost outward."""
    is_in_task = False
    for frame in _walk(innermost):
        flags = frame.f_code.co_flags
        # A plain function that resumes a coroutine is an event loop.
        if _is_scheduler(frame) or (is_in_task and not flags & _RESUMABLE_FLAGS):
            return
        is_in_task = is_in_task or bool(flags & _ASYNC_FLAGS)
        yield frame


def _exit_stack_in(frame: FrameType) -> object:
    """Return the exit stack that is entering a block in `frame`, or None.

    A stack that a context manager fills in its `__enter__` is ignored. That manager's own block
    keeps the hold, even after `pop_all`.
    """
    if frame.f_code.co_name not in _EXIT_STACK_METHODS:
        return None
    if frame.f_back is not None and enters_block(frame.f_back.f_code):
        return None
    exit_stack = frame.f_locals.get("self")
    return exit_stack if isinstance(exit_stack, ExitStack | AsyncExitStack) else None


def _is_scheduler(frame: FrameType) -> bool:
    if frame.f_code.co_flags & _RESUMABLE_FLAGS:
        return False  # For example `asyncio.wait_for`, which runs in the task of its caller.
    return str(frame.f_globals.get("__name__")).startswith(_SCHEDULER_MODULES)


def _top_level_namespace(frame: FrameType) -> int | None:
    """Return the ID of the frame's globals, or None if the frame belongs to a function."""
    return id(frame.f_globals) if frame.f_code.co_name == "<module>" else None


@lru_cache(maxsize=1024)
def _names_at(code: CodeType, offset: int) -> frozenset[str]:
    """Return the functions that the source lines of a call name, other than through a variable."""
    first, last, _, _ = next(islice(code.co_positions(), offset // 2, None))
    operands: list[object] = []
    for instruction in dis.get_instructions(code):
        line = instruction.positions and instruction.positions.lineno
        if first and last and line and first <= line <= last:
            operand = instruction.argval
            operands += operand if isinstance(operand, tuple) else [operand]
    local_functions = (each.co_name for each in code.co_consts if isinstance(each, CodeType))
    names = (*code.co_names, *code.co_freevars, *local_functions)
    return frozenset(name for name in names if name in operands)


@lru_cache(maxsize=1024)
def _site(code: CodeType, offset: int) -> object:
    """Return a value that identifies the place in the source of the instruction at `offset`.

    One call in the source can have several offsets, because the compiler duplicates the conditions
    of loops and the interpreter specializes calls. Other instructions can share their position with
    a whole statement, so they are identified by their offset.
    """
    while (name := dis.opname[code.co_code[offset]]) == "CACHE":
        offset -= 2
    return next(islice(code.co_positions(), offset // 2, None)) if "CALL" in name else offset
