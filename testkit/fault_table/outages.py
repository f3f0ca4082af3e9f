"""Measurement of the time during which a repeated operation fails or is slow."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

SLOW_S: Final = 1.0  # An operation that takes longer counts as an outage for its whole duration.
PAUSE_S: Final = 0.2  # Between two operations of one probe.

type Operation = Callable[[], Awaitable[object]]

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Attempt:
    """One finished operation. `error` is empty if it succeeded."""

    start_s: float
    end_s: float
    error: str = ""

    @property
    def is_good(self) -> bool:
        """Whether the operation succeeded without being slow."""
        return not self.error and self.end_s - self.start_s <= SLOW_S


class Probe:
    """An operation that is repeated until the task is canceled, and its attempts so far."""

    def __init__(self, name: str, operation: Operation) -> None:
        self.name = name
        self.attempts: list[Attempt] = []
        self._operation = operation

    async def run(self) -> None:
        """Repeat the operation and record each attempt."""
        while True:
            start_s, error = time.monotonic(), ""
            try:
                await self._operation()
            except Exception as exc:  # noqa: BLE001 - every failure is recorded and reported
                error = f"{type(exc).__name__}: {exc}"
            attempt = Attempt(start_s, time.monotonic(), error)
            self.attempts.append(attempt)
            if not attempt.is_good:
                log.warning("%s took %.1f s %s", self.name, attempt.end_s - start_s, error)
            await asyncio.sleep(PAUSE_S)

    def is_working(self, now_s: float) -> bool:
        """Return whether the last attempt was good, and the current one is not slow yet."""
        if not self.attempts:
            return False
        last = self.attempts[-1]
        return last.is_good and now_s - last.end_s <= PAUSE_S + SLOW_S

    def outage_s(self, fault_start_s: float) -> float:
        """Return the total time since the fault began during which the operation did not work.

        A slow success ends an outage. After a failure, the outage lasts until the next attempt.
        """
        total_s = 0.0
        for attempt, following in zip(self.attempts, [*self.attempts[1:], None], strict=False):
            if not attempt.is_good:
                end_s = following.start_s if attempt.error and following else attempt.end_s
                total_s += max(0.0, end_s - max(attempt.start_s, fault_start_s))
        return total_s
