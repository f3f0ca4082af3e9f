"""A pytest plugin that keeps an event loop from sleeping forever under Wine.

A thread wakes an event loop by sending a byte to the loop's own socket. On a busy machine, Wine 8.0
loses about one such wakeup in 10,000, also in a program that only calls `run_in_executor`. Nodes
have timers that wake them anyway, but a unit test without a timer would hang.

Enable it with `pytest -p testkit.wine_wakeups`, and only under Wine, so that the other platforms
still detect a wakeup that the project's own code has left out.
"""

import asyncio
from typing import Final

WAKEUP_INTERVAL_S: Final = 1.0


class _WakingPolicy(asyncio.DefaultEventLoopPolicy):
    """A policy whose event loops always have a timer."""

    def new_event_loop(self) -> asyncio.AbstractEventLoop:
        loop = super().new_event_loop()
        _schedule_wakeup(loop)
        return loop


def _schedule_wakeup(loop: asyncio.AbstractEventLoop) -> None:
    loop.call_later(WAKEUP_INTERVAL_S, _schedule_wakeup, loop)


def pytest_configure() -> None:
    """Install the policy for the test process. The processes that it starts keep the default."""
    asyncio.set_event_loop_policy(_WakingPolicy())
