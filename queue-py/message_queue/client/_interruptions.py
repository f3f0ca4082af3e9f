"""The distinction between a job that was interrupted and a job that has failed.

Both can end with `SystemExit` and any exit code, so the client checks where the exception was
raised. Python runs a signal handler on top of the interrupted code, which puts the handler into the
traceback. A handler that only sets a flag leaves no such trace, so the client also records whether
a stop signal has arrived.

Neither check is reliable for a worker thread, because only the main thread can wrap handlers and
receives `KeyboardInterrupt`. The exit of such a thread is therefore presumed to be a shutdown,
until the message has returned to its queue too often.
"""

from __future__ import annotations

import asyncio
import inspect
import signal
from collections.abc import Callable
from itertools import pairwise
from threading import Thread, current_thread, main_thread
from traceback import walk_tb
from types import FrameType
from typing import Final

_STOP_SIGNALS: Final = frozenset(
    number
    for number in signal.Signals
    if number.name in ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGBREAK", "SIGUSR1", "SIGUSR2")
)
"""SIGALRM and gunicorn's SIGABRT are left out, because they end a job that has taken too long."""
MAX_UNCOUNTED_DELIVERIES: Final = 15
"""After a message has had this many deliveries that did not count, a thread's exit counts.

Each shutdown also releases the prefetched messages, so the limit exceeds the default `prefetch`.
"""


class SignalRecorder:
    """A signal handler that records the signal, and then calls the application's handler."""

    has_received = False  # Shared by all instances, because the handler may uninstall itself.

    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        self._handler = handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        SignalRecorder.has_received = True
        self._handler(number, frame)

    def install(self, number: int) -> None:
        """Install this recorder as the handler of the signal `number`."""
        signal.signal(number, self)
        # An event loop's `add_signal_handler` sets SA_RESTART, which `signal.signal` clears. A C
        # library's blocking call would then fail with EINTR.
        if getattr(self._handler, "__module__", None) in ("asyncio.unix_events", "uvloop.loop"):
            signal.siginterrupt(number, False)


def is_interruption(error: BaseException) -> bool:
    """Return whether an exception means that a job was canceled or stopped by a signal."""
    if isinstance(error, Exception):
        return False
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_interruption, error.exceptions))
    return (
        isinstance(error, asyncio.CancelledError | GeneratorExit)
        or type(error).__name__ == "GreenletExit"  # The cancellation of gevent and eventlet.
        or SignalRecorder.has_received
        or _is_caused_by_signal(error)
    )


def may_be_shutdown(error: BaseException, worker: object, uncounted_deliveries: int) -> bool:
    """Return whether to presume that an unrecorded signal has made a worker thread exit.

    The server keeps the count of deliveries, so the limit also holds if every exit ends its client.
    """
    thread = worker if isinstance(worker, Thread) else current_thread()
    return (
        isinstance(error, SystemExit)
        and thread is not main_thread()
        and uncounted_deliveries < MAX_UNCOUNTED_DELIVERIES
    )


def _is_caused_by_signal(error: BaseException | None) -> bool:
    # A job can catch the handler's exception and then exit, as click does after Ctrl-C.
    return error is not None and (
        isinstance(error, KeyboardInterrupt)
        or any(_is_stop_handler(frame) for frame, _ in walk_tb(error.__traceback__))
        or _is_caused_by_signal(error.__context__)
    )


def _is_stop_handler(frame: FrameType) -> bool:
    """Return whether a frame belongs to a call of a stop signal's handler.

    The arguments, a signal number and a frame, identify any kind of callable, even if it has
    uninstalled itself. A handler that has deleted its arguments is recognized by its code.
    """
    names, varargs_name, _, values = inspect.getargvalues(frame)
    arguments = [values.get(name) for name in names]
    if varargs_name and isinstance(varargs := values.get(varargs_name), tuple):
        arguments += varargs
    for number, interrupted_frame in pairwise(arguments):
        if isinstance(number, int) and isinstance(interrupted_frame, FrameType):
            return number in _STOP_SIGNALS
    handlers = map(signal.getsignal, _STOP_SIGNALS)
    return any(getattr(handler, "__code__", None) is frame.f_code for handler in handlers)
