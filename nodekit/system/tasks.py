"""Background tasks whose exceptions are never silent.

No caller awaits a background task, so asyncio would keep its exception until shutdown. Every
long-lived task of a node or a client therefore has one of two fates:

* If it guards durable state or a safety rule, its failure halts the node (`halting`).
* Otherwise, it is logged and restarted with backoff (`start_restarting`).

A task that serves one request or connection logs its failure and ends only that, so that the other
side retries. A periodic timer schedules its next call before it does any work.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from typing import Any

log = logging.getLogger(__name__)

MIN_RESTART_DELAY_S = 1.0
MAX_RESTART_DELAY_S = 60.0

type Work = Callable[[], Awaitable[None]]
type ReportError = Callable[[Exception], bool]  # Returns whether it has reported the error.


class BackgroundTasks:
    """A set of running tasks. If one raises, `on_failure` is called and the others continue."""

    def __init__(self, on_failure: Callable[[BaseException], None]) -> None:
        self.running: set[asyncio.Task[None]] = set()
        self._on_failure = on_failure
        self._is_stopped = False

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `coroutine` in a new task. After `stop`, the task is canceled before it starts."""
        try:
            task = asyncio.get_running_loop().create_task(coroutine)
        except RuntimeError:
            # The garbage collector runs the `finally` blocks of an abandoned event loop's tasks.
            coroutine.close()
            raise
        self.running.add(task)
        task.add_done_callback(self._on_done)
        if self._is_stopped:
            task.cancel()
        return task

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self.running.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_failure(error)

    def cancel_all(self) -> None:
        """Cancel the running tasks without waiting for them. Tasks spawned later still run."""
        for task in self.running:
            task.cancel()

    async def stop(self) -> None:
        """Cancel all tasks and wait for them."""
        self._is_stopped = True
        self.cancel_all()
        await asyncio.gather(*self.running, return_exceptions=True)


def halting(activity: str, halt: Callable[[str], None]) -> BackgroundTasks:
    """Return a set for tasks without which the node must not serve.

    If one of the tasks raises, the error is logged and `halt` is called with its description.
    """

    def on_failure(error: BaseException) -> None:
        # A traceback indicates a bug, which a failing disk is not.
        # Clients import this module, and their Python may have been built without sqlite3.
        is_io_error = isinstance(error, OSError) or type(error).__name__ == "OperationalError"
        try:
            log.error("%s failed: %s", activity, error, exc_info=None if is_io_error else error)
        finally:
            halt(f"{activity} failed: {error!r}")

    return BackgroundTasks(on_failure)


def start_restarting(
    name: str, work: Work, report_error: ReportError = lambda _: False
) -> asyncio.Task[None]:
    """Start a noncritical task. If it raises, log the error and restart it with backoff.

    A task that reads the database passes `report_error`, so that damage leads to a repair.
    """
    return asyncio.create_task(run_restarting(name, work, report_error), name=name)


async def run_restarting(
    name: str, work: Work, report_error: ReportError = lambda _: False
) -> None:
    """Do the work of `start_restarting` in a task that the caller creates."""
    task, delay_s = asyncio.current_task(), MIN_RESTART_DELAY_S
    while True:
        started_s = time.monotonic()
        try:
            return await work()
        # Awaiting a future that other code has canceled also raises `CancelledError`.
        except (Exception, asyncio.CancelledError) as error:
            if task is None or (task.cancelling() and _follows_cancellation(error)):
                raise
            if time.monotonic() - started_s > MAX_RESTART_DELAY_S:
                delay_s = MIN_RESTART_DELAY_S
            try:
                if not (isinstance(error, Exception) and report_error(error)):
                    log.exception(
                        "the background task %r failed, restarting in %g s", name, delay_s
                    )
            except Exception:
                log.exception("cannot handle the failure of the background task %r", name)
        await asyncio.sleep(delay_s)
        delay_s = min(2 * delay_s, MAX_RESTART_DELAY_S)


def _follows_cancellation(error: BaseException) -> bool:
    """Return whether an error is a cancellation, or was raised by the cleanup after one."""
    return any(isinstance(each, asyncio.CancelledError) for each in (error, error.__context__))


def set_result_if_pending[T](future: asyncio.Future[T], result: T) -> None:
    """Set the result of a future, unless it already has one or was canceled."""
    if not future.done():
        future.set_result(result)


def fail_pending(futures: Iterable[asyncio.Future[Any]], error: Exception) -> None:
    """Set the exception of each future that has no result yet and was not canceled."""
    for future in futures:
        if not future.done():
            future.set_exception(error)


async def wait_for_event(event: asyncio.Event, timeout_s: float) -> None:
    """Wait until `event` is set or the timeout has passed."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
