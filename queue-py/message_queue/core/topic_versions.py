"""The options of topics and subscriptions that need version 3 of the peer protocol.

An older leader skips a subscription whose filter it cannot parse, so that queue would miss
messages. An older node also ignores `FifoThroughputScope`, and would drop a message as the
duplicate of one in another group. These options are therefore rejected until every node is known to
support them.
"""

from __future__ import annotations

from collections.abc import Mapping

from message_queue.core.delivery.topics import Topic
from message_queue.core.operations import ConfigureTopic, Subscribe
from message_queue.core.topic_filter import parse_filter


def needs_version_3(op: Subscribe | ConfigureTopic) -> bool:
    """Return whether an operation stores an option that older nodes do not support."""
    if isinstance(op, ConfigureTopic):
        return _deduplicates_per_group(op.attributes)
    try:
        return parse_filter(op.subscription.filter or {}).needs_version_3
    except ValueError:
        return False  # The leader rejects an invalid filter, whatever its version.


def uses_version_3(topic: Topic) -> bool:
    """Return whether a topic has such an option, which proves that all nodes were upgraded."""
    return _deduplicates_per_group(topic.attributes) or any(
        subscriber.filter is not None and subscriber.filter.needs_version_3
        for subscriber in topic.subscribers.values()
    )


def _deduplicates_per_group(attributes: Mapping[str, str | None]) -> bool:
    return attributes.get("FifoThroughputScope") == "MessageGroup"
