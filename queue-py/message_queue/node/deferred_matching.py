"""Matching of the filters for which the budget of a publish did not suffice.

Such a match is *deferred*: the entry in the topic's log names the subscriber, and the filter runs
before the subscriber's transfer. The cost then delays neither the producer nor the subscribers
whose copies are already decided.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from message_queue.core.delivery.copies import LoggedMessage
from message_queue.core.delivery.topics import Subscriber
from message_queue.core.topic_filter import (
    CHARS_PER_STEP,
    MAX_STEPS,
    Budget,
    BudgetExceededError,
    Candidate,
)
from message_queue.vendor.nodekit.observability.logs import RateLimitedLogger

log = logging.getLogger(__name__)

SLICE_STEPS: Final = MAX_STEPS // 4
PAUSE_PER_STEP_S: Final = 0.1 / MAX_STEPS
"""The pause after a slice leaves the event loop to other work for about half of the time."""


class MatchingSlice:
    """Deferred matches that run without yielding to the event loop."""

    def __init__(self, rate_limiter: RateLimitedLogger) -> None:
        self.steps = 0
        self._rate_limiter = rate_limiter

    @property
    def is_full(self) -> bool:
        """Whether the caller must leave any further matches to another slice."""
        return self.steps >= SLICE_STEPS

    def matches(self, topic: str, subscriber: Subscriber, logged: LoggedMessage) -> bool:
        """Return whether a subscriber receives an entry.

        Each match has a whole budget, so its result depends only on the filter and the message. If
        it exceeds that budget, the subscriber receives the message, which might otherwise be lost.
        """
        if subscriber.filter is None or not logged.is_deferred_for(subscriber.queue):
            return logged.is_for(subscriber.queue)
        headers, body = logged.attributes or logged.message.headers, logged.message.body
        budget = Budget()
        try:
            return subscriber.filter.matches(Candidate(headers, body), budget)
        except BudgetExceededError:
            message = (
                f"topic {topic}: the filter of {subscriber.queue} is too costly for a message, "
                "which the queue receives unfiltered. Simplify the filter"
            )
            if text := self._rate_limiter.filter(message, asyncio.get_running_loop().time()):
                log.warning("%s", text)
            return True
        finally:
            self.steps += budget.spent + (len(headers or b"") + len(body)) // CHARS_PER_STEP


class DeferredMatcher:
    """The scheduler of the deferred matches of one partition."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._rate_limiter = RateLimitedLogger()

    def new_slice(self) -> MatchingSlice:
        """Return a slice for a request that cannot wait for its turn."""
        return MatchingSlice(self._rate_limiter)

    @asynccontextmanager
    async def take_turn(self) -> AsyncIterator[MatchingSlice]:
        """Provide a slice to one subscriber at a time, and pause after each."""
        async with self._lock:
            matching = self.new_slice()
            yield matching
            await asyncio.sleep(matching.steps * PAUSE_PER_STEP_S)
