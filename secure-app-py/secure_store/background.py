"""Background tasks whose unexpected exceptions are never silent.

No caller awaits a background task, so asyncio would keep its exception until shutdown. Each task
therefore either halts the process or is restarted, depending on the function that started it.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable

log = logging.getLogger(__name__)

MIN_RESTART_DELAY_S = 1.0
MAX_RESTART_DELAY_S = 60.0

Work = Callable[[], Awaitable[None]]
ReportError = Callable[[Exception], bool]  # Returns whether it has reported the error.


def start_critical(name: str, work: Work, on_fatal: Callable[[str], None]) -> asyncio.Task[None]:
    """Start a task without which the node must not serve. Call `on_fatal` if it raises."""

    async def run() -> None:
        try:
            await work()
        except Exception as e:
            log.exception("the background task %r failed", name)
            on_fatal(f"the background task {name!r} failed: {e!r}")

    return asyncio.create_task(run(), name=name)


def start_restarting(
    name: str, work: Work, report_error: ReportError = lambda _: False
) -> asyncio.Task[None]:
    """Start a task that may be late. If it raises, log the error and restart it with backoff.

    A task that reads the database passes `report_error`, so that damage leads to a repair.
    """

    async def run() -> None:
        delay_s = MIN_RESTART_DELAY_S
        while True:
            started_s = time.monotonic()
            try:
                return await work()
            except Exception as e:
                if time.monotonic() - started_s > MAX_RESTART_DELAY_S:
                    delay_s = MIN_RESTART_DELAY_S
                if not report_error(e):
                    log.exception(
                        "the background task %r failed, restarting in %g s", name, delay_s
                    )
            await asyncio.sleep(delay_s)
            delay_s = min(2 * delay_s, MAX_RESTART_DELAY_S)

    return asyncio.create_task(run(), name=name)
