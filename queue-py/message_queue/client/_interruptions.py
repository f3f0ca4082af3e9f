"""The distinction between a job that was interrupted and a job that has failed.

Both can end with `SystemExit` and any exit code, so the client checks where the exception was
raised. Python runs a signal handler on top of the interrupted code, which puts the handler into the
traceback. A handler that only sets a flag leaves no such trace. An exit with code 0, and any exit
of a worker thread, is therefore presumed to be a shutdown.

An interruption does not count as an attempt until the message has had `MAX_UNCOUNTED_DELIVERIES`,
so a job that always hangs or exits still becomes a dead letter.
"""

import asyncio
import inspect
import signal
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
"""After a message has had this many deliveries that did not count, an interruption counts.

Each shutdown also releases the prefetched messages, so the limit exceeds the default `prefetch`.
The server keeps the count, so the limit also holds if every interruption ends its client.
"""


def is_interruption(error: BaseException, worker: object = None) -> bool:
    """Return whether an exception means that a job was canceled or that the program shuts down.

    Args:
        error: The exception that has ended the job.
        worker: The task or thread that ran the job.
    """
    if isinstance(error, Exception):
        return False
    if isinstance(error, BaseExceptionGroup):
        return any(is_interruption(inner, worker) for inner in error.exceptions)
    thread = worker if isinstance(worker, Thread) else current_thread()
    return (
        isinstance(error, asyncio.CancelledError | GeneratorExit)
        or type(error).__name__ == "GreenletExit"  # The cancellation of gevent and eventlet.
        or (isinstance(error, SystemExit) and (error.code in (None, 0) or thread != main_thread()))
        or _is_caused_by_signal(error)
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
