"""The rule that no message expires before it is due.

A message's *lifetime* is its TTL or its queue's retention, which both count from the time it was
enqueued. The message is *due* when its delay ends.

The leader rejects a produce, a publish or a nack whose delay would outlast a lifetime. Only the
leader knows the retention, and whether a request repeats one that it has already accepted.

Other conflicts arise when no request is left to reject. A topic's copy meets the settings of its
queue after the publish, a retention can be shortened later, and release 0.8.0 has accepted any
delay. Such a lifetime counts from the time at which the message is due (`message.expiry_ms`). A
dead letter would be no substitute, because a queue need not have a dead-letter queue.

Only the leader evaluates the rule. Its followers store the resulting removals.
"""

from collections.abc import Iterable

from message_queue.core.delivery.dedupe import DedupeWindow, dedupe_key
from message_queue.core.delivery.results import DelayTooLong, Lifetime
from message_queue.core.operations import NewMessage


def check_delays(
    messages: Iterable[NewMessage],
    queue: str,
    retention_ms: int | None,
    window: DedupeWindow,
    now_ms: int,
) -> DelayTooLong | None:
    """Return a rejection if a message would not be due within its lifetime.

    A duplicate is never rejected, because its original has been stored.
    """
    for message in messages:
        if 0 < message.ttl_ms <= message.delay_ms:
            rejection = DelayTooLong(message.delay_ms, message.ttl_ms, Lifetime.TTL)
        elif retention_ms is not None and retention_ms <= message.delay_ms:
            rejection = DelayTooLong(message.delay_ms, retention_ms, Lifetime.RETENTION)
        else:
            continue
        if message.dedupe_id is None or not window.find(
            dedupe_key(queue, message.dedupe_id, message.moved), now_ms
        ):
            return rejection
    return None
