"""The publishes that wait at a topic's leader until all of their filters have been matched.

Matching can take far longer than a leader lease. It therefore runs in *slices*, between which the
event loop does other work. A publish that does not fit into the current slice waits in its topic's
*line*, and all later publishes of that topic wait behind it. A waiting publish has had no effect.

If the leadership ends meanwhile, the router retries the publish. Its commit deadline starts only
after the match. Filters run before the entry is stored, because a later match could use a filter
that did not exist at the time of the publish.

Release 0.5.0 stored some entries with *deferred* matches. Each of those runs against the current
filter when a transfer or a backup reads the entry.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from message_queue.core.delivery.topics import Matches, PartitionTopics
from message_queue.core.operations import Publish, ResponseCallback
from message_queue.core.topic_filter import Steps
from message_queue.node.responses import definite_failure, error_response
from message_queue.vendor.nodekit.observability.logs import RateLimitedLogger
from message_queue.vendor.nodekit.observability.request_log import log_limit

if TYPE_CHECKING:
    from message_queue.node.node import QueueNode

log = logging.getLogger(__name__)

SLICE_STEPS: Final = 30_000
"""The size of a slice, which takes about 10 ms."""
PAUSE_S: Final = 0.003
"""The pause between two slices."""
COSTLY_AFTER_S: Final = 1.0
"""The wait of a publish after which the leader logs a warning."""
MAX_MATCH_WAIT_S: Final = 50.0
"""The wait after which a publish is rejected. It is below the router's `LONG_TIMEOUT_S`."""
_TOO_COSTLY: Final = definite_failure("Filters are too costly", "Simplify the topic's filters")


class MatchScheduler:
    """The slices for matching, which all partitions of a node share."""

    def __init__(self) -> None:
        self._steps = 0
        """The cost of the matching since the last pause."""
        self._lock = asyncio.Lock()

    def advance[T](self, match: Steps[T]) -> T | None:
        """Continue a match. Return its result, or None if the slice fills up first."""
        try:
            self._steps += next(match)  # A match without any cost needs no slice.
            while self._steps < SLICE_STEPS:
                self._steps += next(match)
        except StopIteration as end:
            return cast("T", end.value)
        return None

    async def next_slice(self) -> None:
        """Wait for the caller's turn and for a pause, and then start a new slice."""
        async with self._lock:
            await asyncio.sleep(PAUSE_S)
        self._steps = 0


class _WaitingPublish(NamedTuple):
    op: Publish
    done: ResponseCallback
    match: Steps[Matches]
    size_bytes: int
    started_s: float


class Publisher:
    """The lines of one partition's topics.

    Args:
        partition: The partition number.
        topics: The partition's topics.
        node: The node that leads the partition.
        store: Stores a publish whose matches are all decided, and responds to it.
    """

    def __init__(
        self,
        partition: int,
        topics: PartitionTopics,
        node: QueueNode,
        store: Callable[[Publish, Matches, ResponseCallback], None],
    ) -> None:
        self._partition = partition
        self._topics = topics
        self._node = node
        self._store = store
        self._loop = asyncio.get_running_loop()
        self._lines: dict[str, deque[_WaitingPublish]] = {}
        """The waiting publishes of each topic, oldest first. Each line has one task."""
        self._waiting_bytes = 0
        """The total size of the messages in all lines."""
        self._rate_limiter = RateLimitedLogger()

    def begin(self, op: Publish, done: ResponseCallback) -> None:
        """Match and store a publish, after the earlier ones of its topic."""
        match, line = self._topics.match(op), self._lines.get(op.topic)
        if not line and (matches := self._node.match_scheduler.advance(match)) is not None:
            self._store(op, matches, done)
            return
        if self._node.is_busy_storing(self._waiting_bytes):
            done(error_response(429, "Node is busy storing", 1))
            return
        if line is None:
            line = self._lines[op.topic] = deque()
            self._node.spawn(self._drain(op.topic, line))
        size = sum(
            len(item.message.body) + len(item.message.headers or b"") for item in op.messages
        )
        self._waiting_bytes += size
        line.append(_WaitingPublish(op, done, match, size, self._loop.time()))

    def return_waiting(self) -> None:
        """Return all waiting publishes to the router in order, because this node cannot serve."""
        for line in self._lines.values():
            while line:
                self._pop(line).done(None)

    def _pop(self, line: deque[_WaitingPublish]) -> _WaitingPublish:
        self._waiting_bytes -= line[0].size_bytes
        return line.popleft()

    async def _drain(self, topic: str, line: deque[_WaitingPublish]) -> None:
        scheduler = self._node.match_scheduler
        while line:
            await scheduler.next_slice()
            while line and (matches := scheduler.advance(line[0].match)) is not None:
                if self._node.may_serve(self._partition):
                    publish = self._pop(line)
                    self._store(publish.op, matches, publish.done)
                else:
                    self.return_waiting()
            if line and self._loop.time() > line[0].started_s + COSTLY_AFTER_S:
                self._report_costly(topic)
            while line and self._loop.time() > line[0].started_s + MAX_MATCH_WAIT_S:
                log_limit("refused a publish: its topic's filters are too costly")
                self._pop(line).done(_TOO_COSTLY)
        del self._lines[topic]

    def _report_costly(self, topic: str) -> None:
        if subscribers := self._topics.subscribers(topic):
            costliest = max(subscribers, key=attrgetter("match_steps"))
            message = (
                f"topic {topic}: matching its {len(subscribers)} subscriptions is costly for a "
                "message, which delays the topic's publishes. Split the topic, or use fewer or "
                f"simpler filters, starting with that of {costliest.queue}"
            )
            self._rate_limiter.log(log, message)
