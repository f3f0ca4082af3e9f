"""A pytest plugin that keeps an event loop from sleeping forever under Wine.

A thread wakes an event loop by sending a byte to the loop's own socket. On a busy machine, Wine 8.0
loses about one such wakeup in 10,000, also in a program that only calls `run_in_executor`. Nodes
have timers that wake them anyway, but a unit test without a timer would hang.

Enable it with `pytest -p testkit.wine_wakeups`, and only under Wine, so that the other platforms
still detect a wakeup that the project's own code has left out.
"""

import asyncio
import sys
from typing import Any, Final

WAKEUP_INTERVAL_S: Final = 1.0


def _schedule_wakeup(loop: asyncio.AbstractEventLoop) -> None:
    loop.call_later(WAKEUP_INTERVAL_S, _schedule_wakeup, loop)


if sys.platform == "win32":

    def pytest_configure() -> None:
        """Give each real event loop of the test process a timer. Its children are not affected."""
        initialize = asyncio.ProactorEventLoop.__init__

        def initialize_with_timer(loop: asyncio.ProactorEventLoop, proactor: Any = None) -> None:
            initialize(loop, proactor)
            _schedule_wakeup(loop)

        asyncio.ProactorEventLoop.__init__ = initialize_with_timer
