"""Find the code that decided each step of a recording, by tracing the run.

The trace covers every function in a service's `core` package. `_rank()` defines which of a step's
functions is shown first.

The tracer uses `sys.settrace()`, which affects only the current thread. It passes every event
on to the trace function that it replaces, so coverage and debuggers keep working.
"""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Final

from testkit.visualize import sources
from testkit.visualize.recording import Code, Execution, Recording
from testkit.visualize.sources import Function, TableRow

type TraceFunction = Callable[[FrameType, Any, Any], Any]

# Files outside the cores whose functions are all observers.
_OBSERVER_FILES: Final = ("view.py", "invariants.py", "explain.py")
# The factor for the weight of a core's entry points, and of the calls that collect its effects.
_PLUMBING_FACTOR: Final = 0.3
_observer_code: set[CodeType] = set()


def observer[F: Callable[..., Any]](function: F) -> F:
    """Mark a function that only displays or checks the state. Its calls of a core are not shown."""
    _observer_code.add(function.__code__)
    return function


class _Untraced(Enum):
    OBSERVER = auto()
    OTHER = auto()


@dataclass(slots=True)
class _Activity:
    """The combined record of all calls of one function during the current step."""

    function: Function
    depth: int  # The number of traced functions that enclose the first call.
    is_follow_up: bool  # Whether the first call came after the core had handled the input.
    lines: set[int] = field(default_factory=set)
    has_raised: bool = False  # Whether an exception ended the latest call.


class Tracer:
    """A collector of the lines that run between two frames of a recording."""

    def __init__(self, recording: Recording, preferred: Iterable[str | Path] = ()) -> None:
        self._recording = recording
        self._preferred_files = {Path(file).resolve() for file in preferred}
        self._preferred: set[Function] = set()
        self._functions: dict[tuple[str, str, int], Function | _Untraced] = {}
        # The lines that ran in events without a visible effect, such as idle ticks.
        self._routine_lines: dict[Function, set[int]] = {}
        self._activities: dict[Function, _Activity] = {}  # In the order of the first calls.
        self._table_rows: dict[TableRow, None] = {}  # An ordered set.
        self._has_handled_input = False  # Whether the first call into the core has returned.
        self._depth = 0
        self._is_observing = False
        self._previous: TraceFunction | None = None

    @contextmanager
    def running(self) -> Iterator[None]:
        """Trace the current thread for the duration of the block."""
        self._previous = sys.gettrace()
        self._recording.tracer = self
        sys.settrace(self._on_call)
        has_completed = False
        try:
            yield
            has_completed = True
        finally:
            # A debugger that was started in the block stays attached. None means that Python has
            # removed the tracer, as it does after a RecursionError.
            if sys.gettrace() in (self._on_call, None):
                sys.settrace(self._previous)
            self._record_failed_step(has_completed=has_completed)
            self._recording.tracer = None

    def _record_failed_step(self, *, has_completed: bool) -> None:
        """Add a frame for a step that failed before its runner could record it."""
        recording, activities = self._recording, self._activities.values()
        has_failed = bool(recording.failure) or not has_completed
        if any(has_failed or activity.has_raised for activity in activities):
            rows = recording.frames[-1].rows if recording.frames else {}
            recording.frame("the step that failed (the table shows the state before it)", rows)

    # Collecting

    def _on_call(self, frame: FrameType, event: str, argument: Any) -> TraceFunction | None:
        other: TraceFunction | None = None
        if self._previous is not None:
            other = self._previous(frame, event, argument)
            if sys.gettrace() != self._on_call:  # Coverage reinstalls itself on every call.
                self._previous = sys.gettrace()
                sys.settrace(self._on_call)
        if self._is_observing or self._recording.is_truncated:
            return other
        code = frame.f_code
        key = (code.co_filename, code.co_name, code.co_firstlineno)
        function = self._functions.get(key)
        if function is None:
            function = self._functions[key] = self._classify(frame)
        if function is _Untraced.OTHER:
            return other
        if function is _Untraced.OBSERVER:
            self._is_observing = True
            return _chain(self._on_observer_event, other)
        return _chain(self._enter(function), other)

    def _classify(self, frame: FrameType) -> Function | _Untraced:
        file = frame.f_code.co_filename
        is_preferred = bool(self._preferred_files) and Path(file).resolve() in self._preferred_files
        is_core = str(frame.f_globals.get("__name__")).split(".")[1:2] == ["core"]
        if is_preferred or is_core:
            function = sources.read_function(frame)
            if function and is_preferred:
                self._preferred.add(function)
            return function or _Untraced.OTHER
        if frame.f_code in _observer_code or file.endswith(_OBSERVER_FILES):
            return _Untraced.OBSERVER
        return _Untraced.OTHER

    def _on_observer_event(self, frame: FrameType, event: str, argument: Any) -> None:
        if event == "return":
            self._is_observing = False

    def _enter(self, function: Function) -> TraceFunction:
        """Record a call, and return the handler of the events inside it."""
        activity = self._activities.setdefault(
            function, _Activity(function, self._depth, self._has_handled_input)
        )
        self._depth += 1

        def on_event(frame: FrameType, event: str, argument: Any) -> None:
            if event == "line":
                activity.lines.add(frame.f_lineno)
                activity.has_raised = False
                lookup = function.lookups.get(frame.f_lineno)
                if lookup and (row := sources.read_table_row(frame, *lookup)):
                    self._table_rows[row] = None
            elif event == "exception":
                activity.has_raised = argument[0] not in (GeneratorExit, StopIteration)
            elif event == "return":
                self._depth -= 1
                self._has_handled_input |= self._depth == 0 and not function.is_auxiliary

        return on_event

    # Ending a step

    def skip_step(self, *, is_routine: bool = False) -> None:
        """Discard what has run since the last step."""
        if is_routine:
            for function, activity in self._activities.items():
                self._routine_lines.setdefault(function, set()).update(activity.lines)
        self._activities, self._table_rows = {}, {}
        self._has_handled_input = False

    def finish_step(self, delivered_kind: str) -> Code | None:
        """Return what has run since the last step, and add its source to the recording.

        `delivered_kind` names the types of the messages that the step delivered, joined by "+".
        """
        activities = list(self._activities.values())
        table_rows = tuple(row.source for row in self._table_rows)
        ranks = [self._rank(activity, delivered_kind.split("+")) for activity in activities]
        has_decision = any(
            activity.has_raised
            or activity.function in self._preferred
            or not activity.function.is_auxiliary
            for activity in activities
        )
        self.skip_step()
        if not has_decision:
            return None
        executions = []
        for activity in activities:
            source = activity.function.source
            key = f"{source.path.rpartition('/core/')[2]}:{source.first_line}"
            self._recording.sources[key] = source
            executions.append(Execution(key, tuple(sorted(activity.lines)), activity.depth))
        return Code(tuple(executions), ranks.index(max(ranks)), table_rows)

    def _rank(self, activity: _Activity, message_types: list[str]) -> tuple[float, ...]:
        """Return the criteria for the deciding function, starting with the most important one."""
        function = activity.function
        lines = activity.lines - self._routine_lines.get(function, set())
        weight: float = sum(function.weights.get(line, 0) for line in lines)
        if function not in self._preferred:  # A test may call a preferred function directly.
            if activity.depth == 0:
                weight *= _PLUMBING_FACTOR
            if activity.is_follow_up:
                weight *= _PLUMBING_FACTOR
        selects_table_row = any(
            constant is row.event and line in activity.lines
            for line, constant in function.constants
            for row in self._table_rows
        )
        handles_message = not function.parameter_types.isdisjoint(message_types)
        return (
            function in self._preferred,
            activity.depth if activity.has_raised else -1,
            not function.is_auxiliary,
            selects_table_row,
            handles_message,
            weight,
        )


def _chain(handler: TraceFunction, other: TraceFunction | None) -> TraceFunction:
    """Return a frame's trace function that calls `handler`, and then another tool's function."""

    def trace(frame: FrameType, event: str, argument: Any) -> TraceFunction:
        nonlocal other
        handler(frame, event, argument)
        if other is not None:
            other = other(frame, event, argument) or other
        return trace

    return trace


@contextmanager
def trace_code(recording: Recording, preferred: Iterable[str | Path] = ()) -> Iterator[None]:
    """Attach the code that runs in the block to the frames that `recording` gains in it.

    Exceptions propagate. If one was raised, or the block has set `recording.failure`, the
    code that ran after the last frame gets a frame of its own.

    Args:
        recording: The recording that the block fills.
        preferred: Files whose functions are shown first. They need not belong to a core.
    """
    with Tracer(recording, preferred).running():
        yield
