"""Schemas of successful responses, used only to generate `/openapi.json`.

The actual bodies are rendered by `rendering.py` or by the queue's owner. `tests/test_openapi.py`
checks the responses of a running cluster against these schemas.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from message_queue.api.schemas import Headers

Instant = Annotated[str, Meta(pattern=r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z$")]
Size = Annotated[int, Meta(ge=0)]


class Created(Struct, forbid_unknown_fields=True):
    """A stored message. If `duplicate` is true, `id` is the ID of the earlier message."""

    id: str
    queue: str
    status: Literal["created"]
    duplicate: bool = True


class CreatedBatch(Struct, forbid_unknown_fields=True):
    """A stored batch.

    `duplicates` lists the indexes of the messages that were deduplicated. `duplicate` is true if
    all of them were.
    """

    ids: list[str]
    queue: str
    status: Literal["created"]
    duplicates: list[Size] = []
    duplicate: bool = False


class PeekedMessage(Struct, forbid_unknown_fields=True, kw_only=True):
    """A message without a lease.

    A dead letter also has fields that describe its source, and a published message has its `topic`.
    """

    id: str
    queue: str
    body: Any
    headers: Headers
    attempt: Size
    enqueued_at: Instant
    source_id: str = ""
    source: str = ""
    reason: str = ""
    deliveries: Size = 0
    priority: Size = 0
    group_id: str = ""
    topic: str = ""


class Delivery(PeekedMessage, forbid_unknown_fields=True, kw_only=True):
    """A leased message."""

    attempt: Annotated[int, Meta(ge=1)]
    receipt: str
    suspect: bool = False


class Deliveries(Struct, forbid_unknown_fields=True):
    """A list of leased messages, returned when the request specifies `max`."""

    messages: list[Delivery]


class PeekedMessages(Struct, forbid_unknown_fields=True):
    """Messages in the requested state. Ready messages are listed in delivery order."""

    messages: list[PeekedMessage]


class Acknowledged(Struct, forbid_unknown_fields=True):
    """Confirmation that a message has been removed permanently."""

    status: Literal["acknowledged"]


class Settled(Struct, forbid_unknown_fields=True):
    """The result for one message ID in a batch ack."""

    message_id: str
    status: Literal["acknowledged", "not found", "overtaken"]


class SettledBatch(Struct, forbid_unknown_fields=True):
    """The results of a batch ack, in the order of `message_ids`."""

    results: list[Settled]


class Returned(Struct, forbid_unknown_fields=True):
    """Confirmation that a message has been returned to its queue."""

    status: Literal["returned"]


class Extended(Struct, forbid_unknown_fields=True):
    """Confirmation that a lease has been extended."""

    status: Literal["extended"]


class QueueSettings(Struct, forbid_unknown_fields=True):
    """The settings of a queue. Null means no limit, or no dead-letter queue."""

    visibility_ms: Size
    max_deliveries: Size | None
    dead_letter: str | None
    retention_ms: Size | None
    max_length: Size | None
    sqs: dict[str, str] = {}


class Configured(Struct, forbid_unknown_fields=True):
    """The settings of a queue after a change."""

    queue: str
    settings: QueueSettings


class QueueStats(Struct, forbid_unknown_fields=True):
    """The statistics, settings and placement of a queue.

    `dead` is the number of messages in its dead-letter queue. `oldest_age_ms` is null if the queue
    is empty. `arrived` counts the messages stored since the current leader took over.
    """

    queue: str
    ready: Size
    in_flight: Size
    delayed: Size
    dead: Size
    oldest_age_ms: Size | None
    bytes: Size
    waiting_consumers: Size
    arrived: Size
    partition: Size
    settings: QueueSettings
    owner: str | None
    replicas: list[str]
    epoch: Size


class QueueList(Struct, forbid_unknown_fields=True):
    """One page of queues.

    `complete` is false if an owner could not be reached. `next` is present if there is another
    page.
    """

    queues: list[QueueStats]
    complete: bool
    next: str = ""


class Purged(Struct, forbid_unknown_fields=True):
    """The result of a purge or a delete. `messages` is the number of messages removed."""

    status: Literal["purged", "deleted"]
    queue: str
    messages: Size


class Redriven(Struct, forbid_unknown_fields=True):
    """The result of a redrive.

    `queue` is the dead-letter queue. The status `redriving` means that the move continues in the
    background.
    """

    status: Literal["redriven", "redriving"]
    queue: str
    messages: Size
    remaining: Size
    missing: list[str] = []


class Published(Struct, forbid_unknown_fields=True):
    """The result of a publish.

    `messages` is the number of messages in the request, and `copies` is the number of copies that
    the subscribed queues receive. `duplicate` is true if all messages were deduplicated.
    """

    status: Literal["published"]
    topic: str
    messages: Size
    copies: Size
    duplicate: bool = False


class TopicSubscription(Struct, forbid_unknown_fields=True):
    """A queue's subscription to a topic.

    `pending` is the number of messages that have not reached the queue yet, for example because it
    is full. `must_exist` and `attributes` are set by the SNS API.
    """

    queue: str
    filter: dict[str, Any] | None
    envelope: bool
    must_exist: bool
    attributes: dict[str, str]
    pending: Size


class Topic(Struct, forbid_unknown_fields=True):
    """A topic and its subscriptions. `attributes` are set by the SNS API."""

    topic: str
    attributes: dict[str, str]
    subscriptions: list[TopicSubscription]


class TopicList(Struct, forbid_unknown_fields=True):
    """One page of topics, with the same `complete` and `next` as a page of queues."""

    topics: list[Topic]
    complete: bool
    next: str = ""


class DeletedTopic(Struct, forbid_unknown_fields=True):
    """Confirmation that a topic does not exist anymore."""

    status: Literal["deleted"]
    topic: str


class SubscriptionChange(Struct, forbid_unknown_fields=True):
    """Confirmation that a subscription has been stored or removed."""

    status: Literal["subscribed", "unsubscribed"]
    topic: str
    queue: str


class RingChange(Struct, forbid_unknown_fields=True):
    """A ring change in progress, in which `moved` out of `partitions` have moved so far."""

    kind: Literal["join", "leave"]
    position: Size
    addr: str
    moved: Size
    partitions: Size


class RingNode(Struct, forbid_unknown_fields=True):
    """A member of the ring. `owned` is the number of partitions that it leads."""

    position: Size
    id: str | None
    addr: str
    state: Literal["member", "joining", "leaving"]
    owned: Size


class Placement(Struct, forbid_unknown_fields=True):
    """The replicas of a partition. `owner` is null while the partition has no leader."""

    partition: Size
    owner: str | None
    replicas: list[str]
    epoch: Size


class Ring(Struct, forbid_unknown_fields=True):
    """The ring. `partitions` lists all 64 partitions, or only the one that holds `queue`."""

    version: Size
    virtual_nodes: Size
    replication_factor: Size
    change: RingChange | None
    nodes: list[RingNode]
    partitions: list[Placement]
    queue: str = ""


class RingChangeResponse(Struct, forbid_unknown_fields=True):
    """The result of a join or leave request.

    `version` is the ring version that started the change. The change is complete when the ring has
    a higher version.
    """

    status: Literal["joining", "leaving", "member", "left"]
    addr: str
    position: Size | None
    version: Size
