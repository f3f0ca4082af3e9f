"""Matching of the filters for which the budget of a publish did not suffice.

Such a match is *deferred*: the entry in the topic's log names the subscriber, and the filter runs
before the subscriber's transfer. The cost then delays neither the producer nor the subscribers
whose copies are already decided.

Deferred matches run in *slices*, between which the event loop does other work. A match that exceeds
a whole budget by itself is *long*. It has its own task, and takes as many slices as it needs.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, Protocol

from message_queue.core.delivery.copies import LoggedMessage, logged_message_decoder
from message_queue.core.delivery.topics import Subscriber, Topic
from message_queue.core.topic_filter import (
    CHARS_PER_STEP,
    MAX_STEPS,
    Budget,
    BudgetExceededError,
    Candidate,
    Steps,
)
from message_queue.node.dead_letters import MovingLeader, MovingNode
from message_queue.vendor.nodekit.observability.logs import RateLimitedLogger

log = logging.getLogger(__name__)

SLICE_STEPS: Final = MAX_STEPS // 4
PAUSE_PER_STEP_S: Final = 0.1 / MAX_STEPS
"""The pause after a slice leaves the event loop to other work for about half of the time."""
MAX_LONG_MATCHES: Final = 4
"""The limit on a node's running long matches, each of which holds a decoded message in memory."""


class MatchingSlice:
    """Deferred matches that run without yielding to the event loop."""

    def __init__(self) -> None:
        self.steps = 0

    @property
    def is_full(self) -> bool:
        """Whether the caller must leave any further matches to another slice."""
        return self.steps >= SLICE_STEPS

    def matches(self, subscriber: Subscriber, lsn: int, logged: LoggedMessage) -> bool | None:
        """Return whether a subscriber receives an entry, or None if that needs a long match."""
        if lsn in subscriber.matches:
            return subscriber.matches[lsn]
        if subscriber.filter is None or not logged.is_deferred_for(subscriber.queue):
            return logged.is_for(subscriber.queue)
        if lsn in subscriber.long_matches:
            return None
        candidate, budget = _candidate(logged), Budget()
        try:
            return subscriber.filter.matches(candidate, budget)
        except BudgetExceededError:
            return None
        finally:
            self.steps += budget.spent + candidate.size_bytes // CHARS_PER_STEP

    def resume(self, match: Steps[bool]) -> bool | None:
        """Continue a long match. Return its result, or None if the slice fills up first."""
        try:
            while not self.is_full:
                # The estimate for one search in a string can far exceed its actual cost.
                self.steps += min(next(match), SLICE_STEPS)
        except StopIteration as end:
            return bool(end.value)
        return None


class MatchScheduler:
    """The limits on deferred matches, which all partitions of a node share."""

    def __init__(self) -> None:
        self.long_slots = asyncio.Semaphore(MAX_LONG_MATCHES)
        self._lock = asyncio.Lock()

    @asynccontextmanager
    async def take_turn(self) -> AsyncIterator[MatchingSlice]:
        """Provide a slice to one subscriber at a time, and pause after each."""
        async with self._lock:
            matching = MatchingSlice()
            yield matching
            await asyncio.sleep(matching.steps * PAUSE_PER_STEP_S)


class MatchingNode(MovingNode, Protocol):
    """The part of `QueueNode` that `Fanout` and `LongMatcher` use."""

    match_scheduler: MatchScheduler


class LongMatcher:
    """The long matches of one partition, which its transfers and backups share."""

    def __init__(self, leader: MovingLeader, node: MatchingNode) -> None:
        self._leader = leader
        self._node = node
        self._ended: dict[tuple[Subscriber, int], asyncio.Event] = {}
        self._rate_limiter = RateLimitedLogger()

    async def wait(self, topic: Topic, subscriber: Subscriber, lsn: int) -> None:
        """Start a match if necessary, and wait for its end. Canceling this call does not stop it.

        The result is then in `subscriber.matches`, unless the entry is unreadable, the subscription
        has changed or the leadership has ended.
        """
        if lsn in subscriber.matches:
            return
        if lsn not in subscriber.long_matches:
            subscriber.long_matches.add(lsn)
            self._ended[subscriber, lsn] = asyncio.Event()
            self._node.spawn(self._run(topic, subscriber, lsn))
        await self._ended[subscriber, lsn].wait()

    async def _run(self, topic: Topic, subscriber: Subscriber, lsn: int) -> None:
        message = (
            f"topic {topic.name}: the filter of {subscriber.queue} is costly for a message, "
            "which delays that queue's copies. Simplify the filter"
        )
        if text := self._rate_limiter.filter(message, asyncio.get_running_loop().time()):
            log.warning("%s", text)
        async with self._node.match_scheduler.long_slots:
            if (result := await self._match(topic, subscriber, lsn)) is not None:
                subscriber.matches[lsn] = result
        subscriber.long_matches.remove(lsn)
        self._ended.pop((subscriber, lsn)).set()

    async def _match(self, topic: Topic, subscriber: Subscriber, lsn: int) -> bool | None:
        leader = self._leader
        bodies = None if leader.ended else await leader.reader.backlog_bodies([lsn])
        message_filter = subscriber.filter
        if bodies is None or message_filter is None:
            return None
        match = message_filter.start(_candidate(logged_message_decoder.decode(bodies[0])))
        while (
            not leader.ended
            and topic.subscribers.get(subscriber.queue) is subscriber
            and subscriber.filter is message_filter
        ):
            async with self._node.match_scheduler.take_turn() as matching:
                if (result := matching.resume(match)) is not None:
                    return result
        return None


def _candidate(logged: LoggedMessage) -> Candidate:
    return Candidate(logged.attributes or logged.message.headers, logged.message.body)
