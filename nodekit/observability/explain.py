"""Step-by-step explanations of the algorithms, and the message delay for `--classroom`.

Routine steps are logged only with `--log_level=lecture`, a level between debug and info. Rare
events, such as a vote or a new leader, are logged at info level. Both are also published to
`/events`. The results of requests are logged at info level while they arrive at a human pace.

`--classroom` slows a cluster down, so that people can follow the algorithm as it runs.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from time import monotonic

from .logs import LECTURE, PacedLog, RateLimitedLogger

MAX_LINES_PER_SECOND = 20
MESSAGE_DELAY_S = 0.4  # Simulated network latency in classroom mode.


class Explainer:
    """A logger that explains an algorithm's decisions and passes each explanation to `publish`."""

    def __init__(self, log: logging.Logger, publish: Callable[..., None]) -> None:
        self._log = log
        self._publish = publish
        self._rate_limiter = RateLimitedLogger()
        # A flood of denials must not silence the log for as long as it lasts.
        self._events = PacedLog(log, lines_per_s=MAX_LINES_PER_SECOND, resume_after_s=0)
        self.enabled = log.isEnabledFor(LECTURE)
        """Whether `step` has any effect. Check this before formatting a message."""
        self.results = PacedLog(log)

    def step(self, text: str) -> None:
        """Explain a routine step, if the log level is `lecture` or lower."""
        if self.enabled:
            self._log.log(LECTURE, "%s", text)
            self._publish("lecture", text=text)

    def result(self, text: str) -> None:
        """Explain the result of a request, after `results.admit` has allowed it."""
        write = self.step if self.enabled else self.results.write
        write(text)

    def event(self, text: str) -> None:
        """Explain a rare event at info level.

        Unless the log level is `lecture` or lower, a repeated text is logged only once per minute.
        """
        line = text if self.enabled else self._rate_limiter.filter(text, monotonic())
        if line is not None and self._events.admit():
            self._log.info("%s", line)
        self._publish("lecture", text=text)


class SlowMotion:
    """A queue that delays callbacks by a fixed time and preserves their order."""

    def __init__(self, delay_s: float = MESSAGE_DELAY_S) -> None:
        self._delay_s = delay_s
        self._loop = asyncio.get_running_loop()
        self._callbacks: deque[Callable[[], None]] = deque()

    def delay(self, callback: Callable[[], None]) -> None:
        """Call `callback` after the delay."""
        self._callbacks.append(callback)
        self._loop.call_later(self._delay_s, self._run_next)

    def _run_next(self) -> None:
        # Timers with equal deadlines may fire in any order, so each timer runs the oldest callback.
        if self._callbacks:
            self._callbacks.popleft()()

    def stop(self) -> None:
        """Discard all pending callbacks."""
        self._callbacks.clear()
