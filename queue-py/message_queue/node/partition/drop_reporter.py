"""The log lines and counters for messages that were dropped without an ack."""

import asyncio
import logging
from collections import Counter
from typing import Final

from message_queue.core.delivery.drops import Drop, DropReason
from message_queue.metrics import Metrics

log = logging.getLogger(__name__)

INTERVAL_S: Final = 60.0
"""Each queue and reason is logged at most this often. The next line covers the drops in between."""
type _Cause = tuple[DropReason, str, str | None]


class DropReporter:
    """The reporter of one partition leader's drops."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._unlogged: Counter[_Cause] = Counter()
        """For each cause that was logged recently, the number of messages dropped since."""
        self._timer: asyncio.TimerHandle | None = None

    def report(self, drop: Drop) -> None:
        """Count a drop, and log it now or with the next summary."""
        if drop.topic is not None:
            self._metrics.copies_dropped += drop.count
        elif drop.reason is DropReason.EXPIRED:
            self._metrics.expired += drop.count
        else:
            self._metrics.purged += drop.count
        cause = drop.reason, drop.queue, drop.topic
        if cause in self._unlogged:
            self._unlogged[cause] += drop.count
            return
        _log(cause, drop.count)
        self._unlogged[cause] = 0
        self._schedule()

    def _schedule(self) -> None:
        if self._timer is None and self._unlogged:
            self._timer = asyncio.get_running_loop().call_later(INTERVAL_S, self._summarize)

    def _summarize(self) -> None:
        recurring = +self._unlogged
        self.flush()
        self._unlogged = Counter(dict.fromkeys(recurring, 0))
        self._schedule()

    def flush(self) -> None:
        """Log the drops that are waiting for the next summary."""
        for cause, count in (+self._unlogged).items():
            _log(cause, count)
        self._unlogged.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def _log(cause: _Cause, count: int) -> None:
    reason, queue, topic = cause
    if topic is None:
        level = logging.INFO if reason is DropReason.PURGED else logging.WARNING
        log.log(level, "queue %s: dropped %d message(s), because %s", queue, count, reason.value)
    else:
        log.warning(
            "topic %s: dropped %d message(s) for %s, because %s", topic, count, queue, reason.value
        )
