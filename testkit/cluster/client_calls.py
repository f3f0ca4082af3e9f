"""Calls that work the same way with an asyncio client and with a blocking client."""

import asyncio
import inspect
import signal
import threading
from collections.abc import Awaitable, Callable
from typing import Any

from testkit.cluster.waiting import until, until_blocking


async def resolve(result: Any) -> Any:
    """Return the result of a blocking call, or await that of an asyncio call."""
    return await result if inspect.isawaitable(result) else result


def public_methods(*classes: type) -> set[str]:
    """Return the names of the methods that users of these classes can call."""
    return {
        name
        for each in classes
        for name, _ in inspect.getmembers(each, callable)
        if not name.startswith("_")
    }


async def cancel_when(condition: Callable[[], object], call: Awaitable[object]) -> BaseException:
    """Cancel an asyncio call once `condition` is true, and return its `CancelledError`."""
    task = asyncio.ensure_future(call)
    await until(condition)
    task.cancel()
    try:
        await task
    except asyncio.CancelledError as error:
        return error
    raise AssertionError("the call has ended before it was canceled")


async def interrupt_when(condition: Callable[[], object], call: Awaitable[object]) -> BaseException:
    """Raise `KeyboardInterrupt` in a blocking call once `condition` is true, and return it.

    This needs POSIX and the main thread. It uses SIGUSR1, because asyncio handles SIGINT.
    """
    thread_id = threading.get_ident()

    def send_signal() -> None:
        until_blocking(condition)
        signal.pthread_kill(thread_id, signal.SIGUSR1)

    previous_handler = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    sender = threading.Thread(target=send_signal)
    sender.start()
    try:
        await call
    except KeyboardInterrupt as error:
        return error
    finally:
        sender.join()
        signal.signal(signal.SIGUSR1, previous_handler)
    raise AssertionError("the call has ended before it was interrupted")
