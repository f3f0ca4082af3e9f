"""An asyncio event loop that runs on virtual time and simulates whole processes.

Ordinary asyncio code runs on this loop unmodified, and can be paused, resumed or killed at any
`await`.

A simulated *process* is a context. Every task, timer and callback that is created in that context
belongs to the process. The callbacks of a paused process are deferred. Those of a killed process
never run, not even `finally` blocks, which matches the effect of SIGKILL.

Blocking calls passed to `run_in_executor()` run immediately, and their result is delivered after a
short virtual delay. The loop never waits for the real clock or for a socket, so a run takes only as
long as its computation. A run is reproducible as long as the code derives all of its randomness
from the seed.
"""

import asyncio
import heapq
import logging
import math
import random
import selectors
import sys
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import Executor
from contextlib import ExitStack, contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from itertools import count
from random import Random
from types import CoroutineType
from typing import Any
from unittest import mock

from testkit.sim.hashing import NumberedTask, numbered_hashes

POLL_INTERVAL_S = 0.05
_START_THREAD = "start_thread_or_greenlet"  # The source of earlier releases lacks it.

_current_process: ContextVar[Process | None] = ContextVar("process", default=None)


class Process:
    """A simulated process, from its start until it is killed.

    Create it with `VirtualLoop.process()`. To simulate a restart, create a new process.
    """

    def __init__(self, loop: VirtualLoop, name: str, rate: float, offset_ms: int) -> None:
        self.name = name
        self.alive = True
        self.paused = False
        self.blocked_output: list[Callable[[], None]] | None = None
        """What the process has sent since `block`, or None if it is not blocked."""
        self._loop = loop
        self._rate = rate
        self._offset_ms = offset_ms
        self._deferred: list[asyncio.Handle] = []
        self.context: Context = copy_context()
        self.context.run(_current_process.set, self)

    def now_ms(self) -> int:
        """Return the process's monotonic clock, including its drift and offset."""
        return self._offset_ms + int(self._loop.time() * 1000 * self._rate)

    def call(self, function: Callable[..., object], *arguments: Any) -> None:
        """Schedule a call in this process.

        The call is deferred while the process is paused, and dropped if the process is dead.
        """
        self._loop.call_soon(function, *arguments, context=self.context)

    def later(self, delay_s: float, function: Callable[..., object], *arguments: Any) -> None:
        """Schedule a call in this process after `delay_s` of virtual time."""
        self._loop.call_later(delay_s, function, *arguments, context=self.context)

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task in this process."""
        return self._loop.create_task(coroutine, context=self.context)

    def pause(self) -> None:
        """Suspend the process, like SIGSTOP."""
        self.paused = True

    def resume(self) -> None:
        """Resume the process, like SIGCONT. Its deferred callbacks run in order."""
        self.paused = False
        self._run_deferred()

    def block(self) -> None:
        """Hold back the process's callbacks and output, as a system call on its event loop does."""
        if self.blocked_output is None:
            self.blocked_output = []

    def unblock(self) -> None:
        """End the effect of `block`. A paused process stays paused."""
        output, self.blocked_output = self.blocked_output, None
        for send in output or ():
            send()
        self._run_deferred()

    def _run_deferred(self) -> None:
        deferred, self._deferred = self._deferred, []
        self._loop.run_deferred(deferred)

    def kill(self) -> None:
        """Kill the process, like SIGKILL."""
        self.alive = False
        self._deferred.clear()
        self._loop.retain_tasks()
        self._loop.on_process_killed(self)

    def defer(self, handle: asyncio.Handle) -> None:
        """Hold a callback until the process resumes. The event loop calls this method."""
        self._deferred.append(handle)


def current_process() -> Process | None:
    """Return the simulated process whose code is running, if any."""
    return _current_process.get()


class DeadlockError(AssertionError):
    """The loop has no ready callback and no timer, so it can never make progress."""


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop that advances virtual time instead of sleeping.

    Use it through `run_virtually()` or `asyncio.Runner(loop_factory=...)`. `executor_ms` is the
    range of the virtual time that a blocking call takes.
    """

    def __init__(self, rng: Random, executor_ms: tuple[float, float] = (0.05, 2.0)) -> None:
        super().__init__(selectors.SelectSelector())
        self._now_s = 0.0
        self._rng = rng
        self._executor_ms = executor_ms
        self._task_numbers = count()
        self.iterations = 0
        self.executor_waits: list[Callable[[], bool]] | None = None
        """The conditions that must hold before the current `run_in_executor` call completes.

        It is None outside such a call. A simulated disk adds a condition for a long sync.
        """
        self.failures: list[Mapping[str, Any]] = []
        """Contexts of unhandled exceptions. Any entry ends the run."""
        self.set_exception_handler(lambda _, context: self.failures.append(context))
        self.after_iteration: Callable[[], None] = lambda: None
        """Hook that runs after every event loop iteration, typically to check invariants."""
        self._retained_tasks: list[asyncio.Task[Any]] = []
        """Strong references to the tasks of simulated processes.

        Garbage-collecting a coroutine runs its `finally` blocks, which must not happen when a
        process is killed.
        """
        self.set_task_factory(self._create_retained_task)

    def time(self) -> float:
        """Return the virtual time in seconds."""
        return self._now_s

    def call_later(  # type: ignore[override]  # The base class uses a variadic type variable.
        self,
        delay: float,
        callback: Callable[..., object],
        *arguments: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        """Schedule a call. A positive delay always advances the time.

        Otherwise, code that sleeps for the rounding error of a deadline would loop forever.
        """
        earliest_s = math.nextafter(self._now_s, math.inf) if delay > 0 else -math.inf
        when_s = max(self._now_s + delay, earliest_s)
        return self.call_at(when_s, callback, *arguments, context=context)

    def process(self, name: str, *, drift: float = 0.0, offset_ms: int = 0) -> Process:
        """Create a process. A `drift` of 0.001 makes its clock run 0.1% fast."""
        return Process(self, name, 1 + drift, offset_ms)

    def on_process_killed(self, process: Process) -> None:
        """Handle the death of a process. Subclasses override this to release its resources."""

    def retain_tasks(self) -> None:
        """Keep references to all tasks, including those that bypassed the task factory.

        aiohttp creates such tasks.
        """
        retained = set(self._retained_tasks)
        self._retained_tasks += [task for task in asyncio.all_tasks(self) if task not in retained]

    def run_deferred(self, handles: list[asyncio.Handle]) -> None:
        """Add the deferred callbacks of a resumed process to the ready queue."""
        self._internals["_ready"].extend(handles)

    def close_tasks(self) -> None:
        """Close all unfinished coroutines at the end of a run, and ignore their errors."""
        self.retain_tasks()
        closed_count = 0
        with (
            # The nodes would log hundreds of tracebacks, which hide the cause of a failed run.
            mock.patch.object(logging.Logger, "handle"),
            mock.patch.object(asyncio, "gather", _refuse_to_start),
            mock.patch.object(asyncio, "create_task", _refuse_to_start),
        ):
            while tasks := self._retained_tasks[closed_count:]:
                closed_count += len(tasks)
                for task in tasks:
                    coroutine = task.get_coro()
                    if isinstance(coroutine, CoroutineType) and not task.done():
                        with suppress(Exception):
                            copy_context().run(coroutine.close)
                self.retain_tasks()  # A `finally` block may have created further tasks.
        self._retained_tasks = []

    def run_in_executor[T](  # type: ignore[override]  # Narrower than the base class's overloads.
        self, executor: Executor | None, function: Callable[..., T], *arguments: Any
    ) -> asyncio.Future[T]:
        """Call `function` immediately, and deliver its result after a short virtual delay."""
        future: asyncio.Future[T] = self.create_future()
        waits = self.executor_waits = []
        try:
            complete = partial(_set_result, future, function(*arguments))
        except Exception as error:  # noqa: BLE001 - every exception is passed on to the caller
            complete = partial(_set_exception, future, error)
        finally:
            self.executor_waits = None
        self.call_later(self._executor_delay_s(), self.call_when, waits, complete)
        return future

    def call_when(
        self, conditions: Sequence[Callable[[], bool]], callback: Callable[[], object]
    ) -> None:
        """Make a call as soon as all conditions hold, which may be immediately."""
        if all(condition() for condition in conditions):
            callback()
        else:
            self.call_later(POLL_INTERVAL_S, self.call_when, conditions, callback)

    def _executor_delay_s(self) -> float:
        return self._rng.uniform(*self._executor_ms) / 1000

    def _create_retained_task[T](
        self, _: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, T], **options: Any
    ) -> asyncio.Task[T]:
        task: asyncio.Task[T] = NumberedTask(
            next(self._task_numbers), coroutine, loop=self, **options
        )
        # The tasks of a killed process never finish, so suppress asyncio's warning.
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        if current_process() is not None or options.get("context") is not None:
            self._retained_tasks.append(task)
        return task

    def _asyncgen_finalizer_hook(self, generator: AsyncGenerator[Any, Any]) -> None:
        """Close an abandoned generator, unless its process is killed or the run ends first.

        asyncio calls `aclose()` immediately, and warns if the result is then never awaited.
        """
        self._internals["_asyncgens"].discard(generator)
        if not self.is_closed():
            self.call_soon_threadsafe(lambda: self.create_task(generator.aclose()))

    @property
    def _internals(self) -> dict[str, Any]:
        """The loop's attributes, for access to private asyncio state that has no type stubs."""
        return self.__dict__

    def _run_once(self) -> None:
        """Run one iteration like `BaseEventLoop._run_once()`, with processes but no selector."""
        internals = self._internals
        ready, scheduled = internals["_ready"], internals["_scheduled"]
        while scheduled and scheduled[0]._cancelled:
            heapq.heappop(scheduled)._scheduled = False
            internals["_timer_cancelled_count"] -= 1
        if not ready and not internals["_stopping"]:
            if not scheduled:
                raise DeadlockError("no callback is ready and no timer is scheduled")
            self._now_s = max(self._now_s, scheduled[0]._when)
        while scheduled and scheduled[0]._when <= self._now_s:
            timer = heapq.heappop(scheduled)
            timer._scheduled = False
            ready.append(timer)
        for _ in range(len(ready)):
            handle = ready.popleft()
            if handle._cancelled:
                continue
            process = handle._context.get(_current_process)
            if process is not None and not process.alive:
                continue
            if process is not None and (process.paused or process.blocked_output is not None):
                process.defer(handle)
                continue
            handle._run()
        self.iterations += 1
        if self.failures:
            failure = self.failures.pop()
            raise failure.get("exception") or AssertionError(str(failure))
        self.after_iteration()


def _refuse_to_start(*awaitables: object, **_: object) -> None:
    """Fail as asyncio does without a running loop, but close the coroutines that it would drop."""
    for awaitable in awaitables:
        if isinstance(awaitable, CoroutineType):
            awaitable.close()
    raise RuntimeError("no running event loop")


def _set_result[T](future: asyncio.Future[T], result: T) -> None:
    if not future.done():
        future.set_result(result)


def _set_exception(future: asyncio.Future[Any], error: Exception) -> None:
    if not future.done():
        future.set_exception(error)


@contextmanager
def _inline_token_functions() -> Iterator[None]:
    """Make clients call token functions directly, because virtual time would outrun a thread."""
    with ExitStack() as stack:
        for name, module in list(sys.modules.items()):
            if name.endswith("nodekit.client.credentials") and hasattr(module, _START_THREAD):
                stack.enter_context(mock.patch.object(module, _START_THREAD, lambda run, _: run()))
        yield


def run_virtually[L: VirtualLoop, T](
    main: Callable[[L], Coroutine[Any, Any, T]],
    rng: Random,
    loop_factory: Callable[[Random], L] = VirtualLoop,  # type: ignore[assignment]
) -> T:
    """Run `main(loop)` to completion on a new virtual loop and return its result.

    An unhandled exception in any callback is raised from this function.
    """
    # The services' clients use the global generator for their retry jitter, so seed it too.
    random.setstate(rng.getstate())
    loop = loop_factory(rng)
    try:
        with numbered_hashes([asyncio.BaseProtocol, asyncio.Timeout]), _inline_token_functions():
            return loop.run_until_complete(main(loop))
    finally:
        loop.after_iteration = lambda: None
        loop.close_tasks()
        loop.close()
