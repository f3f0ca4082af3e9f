"""The results of operations, as the delivery machine reports them.

A result states what happened. `node/responses.py` chooses the status and builds the body for it.
Results never leave the leader, so they are not part of the peer protocol.
"""

from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto
from typing import final

from msgspec import Struct

from message_queue.core.delivery.message import Settings, Verdict
from message_queue.core.operations import Extend, Nack, SettledRuns, Subscription


class Outcome(Enum):
    """A result that has no details."""

    DONE = auto()
    """An internal change, such as a note, is stored or was unnecessary."""
    UNKNOWN = auto()
    """The leadership ended while the operation was in progress, so it may have taken effect."""
    TRANSFER_PENDING = auto()
    """A transfer was rejected, because the previous one from its topic has not committed yet."""


# Messages and queues


@final
class Produced(Struct, frozen=True, gc=False):
    """A committed produce."""

    queue: str
    ids: Sequence[bytes]
    """The ID of each message in the request. A duplicate has the ID of its original."""
    duplicates: Collection[int]
    """The indexes of the duplicates in `ids`, in ascending order."""
    batch: bool
    """The value of `Produce.batch`."""


@final
class AllAcked(Struct, frozen=True, gc=False):
    """A `Settle` whose messages were all leased under its receipts, which is the usual case."""

    count: int


class AckVerdicts(Struct, frozen=True):
    """The outcome of any other `Settle`."""

    verdicts: Sequence[tuple[Verdict, int]]
    """Each verdict with the number of consecutive messages of the request that it applies to.

    DONE includes messages that were removed earlier, so UNKNOWN means that an ID was never issued.
    """


class LeaseVerdict(Struct, frozen=True):
    """The outcome of a nack or an extension."""

    op: Nack | Extend
    verdict: Verdict


class Configured(Struct, frozen=True):
    """A committed change to a queue's settings."""

    queue: str
    settings: Settings


class Purged(Struct, frozen=True):
    """A completed purge or deletion of a queue."""

    queue: str
    messages: int
    is_deleted: bool


# Topics


class TopicDescription(Struct, frozen=True):
    """A snapshot of a topic."""

    topic: str
    attributes: Mapping[str, str]
    subscriptions: Sequence[tuple[str, Subscription, int]]
    """The (queue, options, number of pending messages) of each subscription, sorted by queue."""
    end: tuple[int, int] | None = None
    """The (lineage, LSN) of the end of the log, if `ShowTopic.with_end` requested it."""


class Subscribed(Struct, frozen=True):
    """A committed `Subscribe`."""

    topic: str
    queue: str


class Unsubscribed(Struct):
    """A committed removal of a subscription, or of a topic with all its subscriptions."""

    topic: str
    queue: str | None
    """The queue of the subscription, or None if the topic was deleted."""
    messages: int = 0
    """The number of pending copies that were discarded. The commit sets it."""


class Transferred(Struct, frozen=True):
    """A committed transfer, which advanced the queue to the LSN `position` in the topic's log."""

    position: int
    messages: int
    """The number of copies that the queue accepted. Expired and repeated copies do not count."""


# Rejections


class InvalidField(Struct, frozen=True):
    """A rejection of an invalid value. At least one of the attributes is set."""

    field: str | None = None
    detail: str | None = None


class Lifetime(Enum):
    """A limit that a delay must not reach. The values are part of an error message."""

    TTL = "the message's ttl_ms"
    RETENTION = "the queue's retention_ms"
    REMAINING = "the rest of the message's TTL or retention"


class DelayTooLong(Struct, frozen=True):
    """A rejection of a delay during which its message would expire."""

    delay_ms: int
    lifetime_ms: int
    lifetime: Lifetime


class MissingReceipt(Struct, frozen=True):
    """A rejection of an operation that could end another consumer's lease. `lsn` is tagged."""

    partition: int
    lsn: int


class NoSuchQueue(Struct, frozen=True):
    """A rejection of messages whose queue must already exist."""

    queue: str


class QueueFull(Struct, frozen=True):
    """A rejection of messages that would exceed their queue's `max_length`."""

    queue: str
    max_length: int
    arrived: int = 0
    """The queue's count of arrivals, which shows a waiting producer whether others succeed."""


class NoSuchTopic(Struct, frozen=True):
    """A rejection of an operation whose topic must already exist."""

    topic: str


class TooManySubscriptions(Struct, frozen=True):
    """A rejection of a subscription to a topic that already has `limit` of them."""

    limit: int


type Rejection = (
    InvalidField
    | DelayTooLong
    | MissingReceipt
    | NoSuchQueue
    | QueueFull
    | NoSuchTopic
    | TooManySubscriptions
)
"""The reason why an operation had no effect."""

type Result = (
    Outcome
    | Produced
    | AllAcked
    | AckVerdicts
    | SettledRuns
    | LeaseVerdict
    | Configured
    | Purged
    | TopicDescription
    | Subscribed
    | Unsubscribed
    | Transferred
    | Rejection
)
