"""Helpers for polling a condition and for recording HTTP outcomes in a history."""

import asyncio
import inspect
import os
import time
from collections.abc import Awaitable, Callable, Container
from typing import Any, Final, overload

from testkit.cluster.http import Outcome, Reply
from testkit.history import History, Operation

# A factor for every timeout. Increase it on an emulator or a heavily loaded machine.
TIMEOUT_SCALE: Final = float(os.environ.get("TEST_TIMEOUT_SCALE", "1"))
DEFAULT_TIMEOUT_S: Final = 20.0
SUCCESS_STATUSES: Final = range(200, 300)


@overload
async def until[T](
    condition: Callable[[], Awaitable[T | None]],
    what: str = "",
    *,
    timeout_s: float = DEFAULT_TIMEOUT_S,
    poll_s: float = 0.02,
) -> T: ...
@overload
async def until[T](
    condition: Callable[[], T | None],
    what: str = "",
    *,
    timeout_s: float = DEFAULT_TIMEOUT_S,
    poll_s: float = 0.02,
) -> T: ...
async def until(
    condition: Callable[[], Any],
    what: str = "",
    *,
    timeout_s: float = DEFAULT_TIMEOUT_S,
    poll_s: float = 0.02,
) -> Any:
    """Poll a sync or async `condition` until it returns a truthy value, and return that value.

    Raises:
        AssertionError: The condition was still false after `timeout_s` multiplied by
            `TIMEOUT_SCALE`. The message includes `what`, which describes the condition.
    """
    deadline = time.monotonic() + timeout_s * TIMEOUT_SCALE
    while True:
        result = condition()
        if inspect.isawaitable(result):
            result = await result
        if result:
            return result
        assert time.monotonic() < deadline, (
            f"timed out after {timeout_s} s waiting for: {what or condition}"
        )
        await asyncio.sleep(poll_s)


def until_blocking[T](
    condition: Callable[[], T | None],
    what: str = "",
    *,
    timeout_s: float = DEFAULT_TIMEOUT_S,
    poll_s: float = 0.02,
) -> T:
    """Poll a sync `condition` as `until` does, but block the calling thread.

    Raises:
        AssertionError: The condition was still false after `timeout_s` multiplied by
            `TIMEOUT_SCALE`.
    """
    deadline = time.monotonic() + timeout_s * TIMEOUT_SCALE
    while not (result := condition()):
        assert time.monotonic() < deadline, (
            f"timed out after {timeout_s} s waiting for: {what or condition}"
        )
        time.sleep(poll_s)
    return result


def record_outcome(
    history: History,
    operation: Operation,
    outcome: Outcome,
    result: Callable[[Reply], Any] = lambda reply: None,
    *,
    success: Container[int] = SUCCESS_STATUSES,
) -> bool:
    """Record the HTTP outcome of `operation` in `history`, and return whether it succeeded.

    If the status is in `success`, the operation is recorded as `ok` with the value `result(reply)`.
    If the response is a definite error or the request was never sent, it is recorded as `fail`.
    Otherwise it is `unknown`, because it may still take effect at any later time.
    """
    if isinstance(outcome, Reply) and outcome.status in success:
        history.ok(operation, result(outcome), outcome.status)
        return True
    summary = f"{outcome}"[:200]
    if outcome.definite:
        history.fail(operation, info=summary)
    else:
        history.unknown(operation, info=summary)
    return False
