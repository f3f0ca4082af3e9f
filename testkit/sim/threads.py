"""Threads that take turns with the virtual event loop.

A simulated thread is a real thread, but it runs only while the event loop waits for it. It returns
control whenever it waits, uses a `Condition` or calls `pause`. The seed therefore determines how
its steps interleave with the event loop's, and its process can be paused or killed between them.
"""

import asyncio
import threading
from collections.abc import Callable
from contextvars import copy_context
from queue import SimpleQueue
from random import Random
from typing import Any

from testkit.sim.virtual_loop import VirtualLoop

SWITCH_RANGE_S = (0.00002, 0.0005)
"""The range of the virtual time that passes when a thread is woken or preempted."""


class _RunEnded(BaseException):
    """The exception that unwinds a thread when the simulation is over."""


class Threads:
    """The simulated threads of one run. It can stand in for the `threading` module."""

    def __init__(self, loop: VirtualLoop, rng: Random) -> None:
        self.loop = loop
        self.running: Thread | None = None
        """The thread that has control, or None if the event loop has it."""
        self.started: list[Thread] = []
        self._rng = rng

    def Thread(self, *, target: Callable[[], object], **_: Any) -> Thread:
        """Create a thread in the current simulated process."""
        return Thread(self, target)

    def Condition(self) -> Condition:
        """Create a condition variable."""
        return Condition(self)

    def Lock(self) -> Lock:
        """Create a lock."""
        return Lock(self)

    def switch_delay_s(self) -> float:
        """Return a random time for a switch between threads."""
        return self._rng.uniform(*SWITCH_RANGE_S)

    def pause(self, duration_s: float | None = None) -> None:
        """Let virtual time pass in the current thread. On the event loop, do nothing."""
        if self.running is not None:
            self.running.wait(self.switch_delay_s() if duration_s is None else duration_s)

    def close(self) -> None:
        """End the real threads. Call this after the run."""
        for thread in self.started:
            thread.abort()


class Thread:
    """A replacement for `threading.Thread`."""

    def __init__(self, threads: Threads, target: Callable[[], object]) -> None:
        self._threads = threads
        self._target = target
        self._context = copy_context()  # It determines the process.
        self._thread = threading.Thread(target=copy_context().run, args=(self._run,), daemon=True)
        # These queues serve as semaphores, because `threading.Semaphore` is much slower.
        self._may_run: SimpleQueue[None] = SimpleQueue()
        self._has_stopped: SimpleQueue[None] = SimpleQueue()
        self._timer: asyncio.TimerHandle | None = None
        self._is_finished = False
        self._is_aborted = False
        self._failure: BaseException | None = None

    def start(self) -> None:
        """Start the thread after a short delay."""
        self._threads.started.append(self)
        self._thread.start()
        self.wake_after(self._threads.switch_delay_s())

    def join(self, timeout: float | None = None) -> None:
        """Run the thread to its end, without letting virtual time pass, so no timeout expires."""
        self.run_until(lambda: self._is_finished)

    def run_until(self, condition: Callable[[], bool]) -> None:
        """Block the event loop, and run the thread until `condition` holds."""
        while not condition():
            assert self._timer is not None, "the event loop would wait for a thread forever"
            self._resume()

    def wake_after(self, delay_s: float) -> None:
        """Give the thread control after a delay, instead of at the time that was set before."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._threads.loop.call_later(delay_s, self._resume, context=self._context)

    def wait(self, timeout_s: float | None) -> None:
        """Return control until the thread is woken. Only the thread itself may call this."""
        if self._is_aborted:
            raise _RunEnded
        if timeout_s is not None:
            self.wake_after(timeout_s)
        self._has_stopped.put(None)
        self._may_run.get()
        if self._is_aborted:
            raise _RunEnded

    def abort(self) -> None:
        """Unwind the thread, unless it has finished."""
        self._is_aborted = True
        self._may_run.put(None)
        self._thread.join()

    def _resume(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._threads.running = self
        self._may_run.put(None)
        self._has_stopped.get()
        self._threads.running = None
        if self._failure is not None:
            raise self._failure

    def _run(self) -> None:
        self._may_run.get()
        try:
            if not self._is_aborted:
                self._target()
        except BaseException as error:  # noqa: BLE001 - `_resume` raises it on the event loop
            self._failure = error
        self._is_finished = True
        self._has_stopped.put(None)


class Lock:
    """A replacement for `threading.Lock`, which a thread may hold while it is preempted."""

    def __init__(self, threads: Threads) -> None:
        self._threads = threads
        self._is_locked = False
        self._owner: Thread | None = None  # None if the lock is free, or the event loop holds it.

    def acquire(self, blocking: bool = True) -> bool:
        """Take the lock, and return whether that succeeded."""
        while self._is_locked:
            if not blocking:
                return False
            if self._threads.running is not None:
                self._threads.pause()
            else:
                assert self._owner is not None, "the event loop already holds this lock"
                self._owner.run_until(lambda: not self._is_locked)
        self._is_locked, self._owner = True, self._threads.running
        return True

    def release(self) -> None:
        """Release the lock."""
        self._is_locked, self._owner = False, None

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()


class Condition:
    """A replacement for `threading.Condition`.

    It needs no lock, because a thread is preempted only just before and just after its block.
    """

    def __init__(self, threads: Threads) -> None:
        self._threads = threads
        self._waiting: list[Thread] = []

    def __enter__(self) -> None:
        self._threads.pause()

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:
            self._threads.pause()

    def wait(self, timeout: float | None = None) -> None:
        """Wait for `notify` or the timeout."""
        thread = self._threads.running
        assert thread is not None, "the event loop must not wait for a condition"
        self._waiting.append(thread)
        thread.wait(timeout)
        if thread in self._waiting:
            self._waiting.remove(thread)

    def notify(self) -> None:
        """Wake the thread that has waited longest, if any."""
        if self._waiting:
            self._waiting.pop(0).wake_after(self._threads.switch_delay_s())
