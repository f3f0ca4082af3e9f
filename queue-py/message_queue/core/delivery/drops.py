"""Records of confirmed messages that were removed although no consumer acked them."""

from enum import Enum

from msgspec import Struct


class DropReason(Enum):
    """The cause of a drop. Each value completes the sentence "messages were dropped because"."""

    EXPIRED = "their TTL or the queue's retention period ended"
    PURGED = "they were purged, or the queue was deleted"
    COPY_EXPIRED = "their TTL or the queue's retention period ended before the queue had room"
    COPY_PURGED = "their queue was purged or deleted"
    UNSUBSCRIBED = "the subscription or the topic was removed"
    QUEUE_DELETED = "the queue was deleted: create the queue again, or unsubscribe it"


class Drop(Struct, frozen=True):
    """Some messages of one queue that were dropped for the same reason."""

    reason: DropReason
    queue: str
    count: int
    topic: str | None = None
    """The topic in which the messages were pending, or None if they were in the queue."""
