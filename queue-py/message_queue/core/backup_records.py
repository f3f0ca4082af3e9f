"""The records of a backup, which describe queues, topics and messages independently of any cluster.

The JSON form of these records is a stored format. Times are Unix times in milliseconds, so
that a delay ends at the same moment after a restore. Bodies and headers are strings that contain
JSON, because they must be restored byte for byte and may contain line breaks.
"""

from typing import Annotated

from msgspec import Meta, Struct

from message_queue.core.delivery.message import Settings, expiry_ms
from message_queue.core.operations import (
    MAX_DELAY_MS,
    MAX_LIFETIME_MS,
    Name,
    NewMessage,
    Subscription,
    TopicPosition,
)
from message_queue.core.pass_through import (
    PassThrough,
    pass_through_values,
)
from message_queue.core.sequence_sets import Count


class _Record(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    pass


class QueueRecord(_Record, frozen=True, tag="queue"):
    """A queue's settings.

    Attributes:
        type: The kind of record.
        queue: The name of the queue. Example: "jobs"
        settings: All settings of the queue.
    """

    queue: Name
    settings: Settings


class TopicRecord(_Record, frozen=True, tag="topic"):
    """A topic with its subscriptions.

    Attributes:
        type: The kind of record.
        topic: The name of the topic. Example: "events"
        attributes: The attributes set through the SNS API. Example: {"DisplayName": "Events"}
        subscriptions: The options of each subscription, by queue. Example: {"jobs": {}}
    """

    topic: Name
    attributes: dict[str, str]
    subscriptions: dict[Name, Subscription]


class MessageRecord(_Record, frozen=True, tag="message"):
    """A message that was not acknowledged.

    Attributes:
        type: The kind of record.
        queue: The name of the queue. Example: "jobs"
        body: The body, as JSON text. Example: "[1, 2]"
        headers: The headers, as the JSON text of an object. Example: "{}"
        origin: The source of a dead letter or of a topic's message, as the JSON text of an object.
            Example: "{}"
        group_id: The message's group. Example: "user-7"
        priority: The message's priority. Example: 5
        enqueued_ms: When the message was stored, or 0 if unknown. Example: 1767225600000
        deliver_ms: When the delay ends, or 0 if there is none. Example: 1767225660000
        expires_ms: When the TTL ends, or 0 if there is none. Example: 1767229200000
        pending: Whether the message was still in a topic. It then follows all other messages of its
            queue.
    """

    queue: Name
    body: str
    headers: str | None = None
    origin: str | None = None
    group_id: Name | None = None
    priority: Annotated[int, Meta(ge=0, le=9)] = 0
    enqueued_ms: Count = 0
    deliver_ms: Count = 0
    expires_ms: Count = 0
    pending: bool = False

    @classmethod
    def of(
        cls, queue: str, message: NewMessage, wall_ms: int, pending: bool = False
    ) -> MessageRecord:
        """Describe a message whose delay and TTL count from `wall_ms`."""
        headers, provenance = pass_through_values(message)
        return cls(
            queue,
            message.body.decode(),
            None if headers is None else headers.decode(),
            None if provenance is None else f"{{{provenance.decode()}}}",
            message.group_id,
            message.priority,
            message.wall_ms,
            message.delay_ms and wall_ms + message.delay_ms,
            message.ttl_ms and wall_ms + message.ttl_ms,
            pending,
        )

    def to_message(self, wall_ms: int) -> NewMessage | None:
        """Return the message to store at the time `wall_ms`, or None if it has expired."""
        expires_ms = expiry_ms(self.enqueued_ms, self.expires_ms, self.deliver_ms)
        if 0 < expires_ms <= wall_ms:
            return None
        provenance = (self.origin or "").strip()[1:-1].strip()  # The fields without the braces.
        return NewMessage(
            self.body.encode(),
            delay_ms=min(max(0, self.deliver_ms - wall_ms), MAX_DELAY_MS),
            priority=self.priority,
            ttl_ms=min(max(0, expires_ms - wall_ms), MAX_LIFETIME_MS),
            group_id=self.group_id,
            wall_ms=self.enqueued_ms,
            age_ms=0 if self.pending else None,
            **PassThrough(
                headers=None if self.headers is None else self.headers.encode(),
                provenance=provenance.encode() or None,
            ).as_keywords(),
        )


type BackupRecord = QueueRecord | TopicRecord | MessageRecord


class BackupPage(Struct, frozen=True, omit_defaults=True):
    """One page of a backup.

    Attributes:
        records: The queues, topics and messages on this page. Example:
            [{"type": "message", "queue": "jobs", "body": "1"}]
        next: The `after` value for the next page. The last page has none. Example: "kwEA3ABA"
        copies: The position of each `pending` message, by its index in `records`. Example: {}
        received: The positions up to which queues have received their copies. Omit a `pending`
            message if any page reports its position or a later one for the same `queue` and `log`.
            Example: []
    """

    records: list[BackupRecord]
    next: str = ""
    copies: dict[int, TopicPosition] = {}
    received: list[TopicPosition] = []
