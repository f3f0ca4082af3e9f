"""The delay before a failed message is retried, and the warning about retries that are too fast."""

import logging
from collections import OrderedDict
from typing import Final

log = logging.getLogger(__name__)

MAX_RETRY_DELAY_S: Final = 3_600
MAX_DOUBLINGS: Final = 64  # Keeps the factor within the range of a float.
RAPID_RETRY_S: Final = 0.99
"""Slightly less than a second, because a node's rounding can shorten `retry_delay=1`."""


def backoff_ms(first_delay_s: float, attempt: int) -> int:
    """Return the delay after a failed attempt. It doubles with each attempt, up to one hour."""
    factor = 2.0 ** min(attempt - 1, MAX_DOUBLINGS)
    return round(min(first_delay_s * factor, MAX_RETRY_DELAY_S) * 1000)


class RetryMonitor:
    """A detector of messages that use up their attempts too quickly to outlast an outage."""

    def __init__(self) -> None:
        self._failed_at_s: OrderedDict[str, float] = OrderedDict()
        """The times of the failures within the last `RAPID_RETRY_S` by message ID, oldest first."""
        self._reported_queues: set[str] = set()

    def on_failure(self, queue: str, message_id: str, now_s: float) -> None:
        """Record a failed attempt, and log at most one warning for each queue."""
        if queue in self._reported_queues:
            return
        failed_at_s = self._failed_at_s
        while failed_at_s and next(iter(failed_at_s.values())) <= now_s - RAPID_RETRY_S:
            failed_at_s.popitem(last=False)
        if message_id not in failed_at_s:
            failed_at_s[message_id] = now_s
            return
        self._reported_queues.add(queue)
        log.warning(
            "message %s of queue %r has used up two attempts within a second, so a short outage "
            "can create dead letters. To wait between attempts, pass retry_delay=2 to consume()",
            message_id,
            queue,
        )
