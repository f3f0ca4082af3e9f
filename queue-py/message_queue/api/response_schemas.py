"""Schemas of successful responses, used only to generate `/openapi.json`.

The actual bodies are rendered by the handlers or in `node/`. `tests/test_openapi.py` checks the
responses of a running cluster against these schemas.
"""

from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from message_queue.api.schemas import Headers

type Instant = Annotated[str, Meta(pattern=r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z$")]
type Size = Annotated[int, Meta(ge=0)]


class Created(Struct, forbid_unknown_fields=True):
    """A stored message.

    Attributes:
        id: The ID of the message. For a duplicate, it is the ID of the earlier message. Example:
            "b-1a2b3c4d000400-1-1604"
        queue: The name of the queue. Example: "jobs"
        status: The result of the request.
        duplicate: Present and true if the `dedupe_id` had been used, so that nothing was stored.
    """

    id: str
    queue: str
    status: Literal["created"]
    duplicate: bool = True


class CreatedBatch(Struct, forbid_unknown_fields=True):
    """A stored batch.

    Attributes:
        ids: The IDs of the messages, in the order of the request. Example:
            ["b-1a2b3c4d000400-1-1604"]
        queue: The name of the queue. Example: "jobs"
        status: The result of the request.
        duplicates: The indexes of the messages that were deduplicated. Example: [0]
        duplicate: Whether all messages were deduplicated.
    """

    ids: list[str]
    queue: str
    status: Literal["created"]
    duplicates: list[Size] = []
    duplicate: bool = False


class _Message(Struct, forbid_unknown_fields=True, kw_only=True):
    """The fields that a message has both in a peek and in a delivery.

    Attributes:
        id: The ID of the message. Example: "b-1a2b3c4d000400-1-1604"
        queue: The name of the queue. Example: "jobs"
        body: The content, exactly as it was produced. Example: {"resize": "cat.png"}
        headers: The metadata that the producer set. Example: {"kind": "image"}
        attempt: The number of deliveries that count toward `max_deliveries`. Example: 1
        enqueued_at: The time at which the message was stored. Example: "2026-01-31T12:00:00.000Z"
        source_id: For a dead letter, the ID of the original message. Example:
            "b-1a2b3c4d000400-1-1604"
        source: For a dead letter, the queue that it came from. Example: "jobs"
        reason: For a dead letter, why it was moved. Example: "max_deliveries"
        nack_reason: For a dead letter, and in a peek for any message, the last reason with which it
            was nacked, if any. Example: "KeyError at shop/orders.py:42"
        deliveries: For a dead letter, the number of deliveries in its source queue. Example: 5
        priority: For a dead letter, its priority in its source queue. Example: 0
        group_id: The group, if the message has one. Example: "customer-4"
        topic: The topic to which the message was published, if any. Example: "events"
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
    nack_reason: str = ""
    deliveries: Size = 0
    priority: Size = 0
    group_id: str = ""
    topic: str = ""


class PeekedMessage(_Message, forbid_unknown_fields=True, kw_only=True):
    """A message without a lease.

    Attributes:
        sqs_id: The `MessageId` in the SQS API. A dead letter keeps that of its original. As on
            AWS, it differs from the ID that an SNS publisher receives. Example:
            "6f1c20b0-5e10-41a2-8b3c-4d0004000001"
        consumer: For a leased message, the holder's `X-Consumer` header or else its address, or
            null if neither is known. The Python client sends its host and process ID. Example:
            "worker-2:4711"
        held_ms: For a leased message, the time since its delivery. Example: 4200
    """

    sqs_id: str = ""
    consumer: str | None = None
    held_ms: Size = 0


class Delivery(_Message, forbid_unknown_fields=True, kw_only=True):
    """A leased message.

    Attributes:
        receipt: The token that identifies this delivery in an ack, nack or extend. Example:
            "1024.1"
        suspect: Whether this is the last attempt at a message that may have crashed an earlier
            consumer. Process such a message in isolation.
        postponements: How often consumers have released the message with a delay. Example: 2
    """

    attempt: Annotated[int, Meta(ge=1)]
    receipt: str
    suspect: bool = False
    postponements: Size = 0


class Deliveries(Struct, forbid_unknown_fields=True):
    """A list of leased messages, returned when the request specifies `max`.

    Attributes:
        messages: The messages, in delivery order.
    """

    messages: list[Delivery]


class PeekedMessages(Struct, forbid_unknown_fields=True):
    """Messages in the requested state.

    Ready messages are listed in delivery order, followed by those that wait for an earlier message
    of their group. In-flight messages start with the one that has been held longest.

    Attributes:
        messages: The messages.
        omitted: The number of further messages in this state, which exceed `max` or the size limit
            of 4 MiB. It is absent if the list is complete. Example: 190
    """

    messages: list[PeekedMessage]
    omitted: Size = 0


class Acknowledged(Struct, forbid_unknown_fields=True):
    """Confirmation that a message has been removed permanently.

    Attributes:
        status: The result of the request.
    """

    status: Literal["acknowledged"]


class Settled(Struct, forbid_unknown_fields=True):
    """The result for one message ID in a batch ack.

    Attributes:
        message_id: The ID of the message. Example: "b-1a2b3c4d000400-1-1604"
        status: The result. `overtaken` means that the message was delivered again or became a dead
            letter.
    """

    message_id: str
    status: Literal["acknowledged", "not found", "overtaken"]


class SettledBatch(Struct, forbid_unknown_fields=True):
    """The results of a batch ack, in the order of `message_ids`.

    Attributes:
        results: The result for each ID.
    """

    results: list[Settled]


class Returned(Struct, forbid_unknown_fields=True):
    """Confirmation that a message has been returned to its queue.

    Attributes:
        status: The result of the request.
    """

    status: Literal["returned"]


class Extended(Struct, forbid_unknown_fields=True):
    """Confirmation that a lease has been extended.

    Attributes:
        status: The result of the request.
    """

    status: Literal["extended"]


class QueueSettings(Struct, forbid_unknown_fields=True):
    """The settings of a queue.

    Attributes:
        visibility_ms: How long a delivered message is hidden from other consumers. Example: 30000
        max_deliveries: The number of deliveries after which a message becomes a dead letter, or
            null for no limit. Example: 5
        dead_letter: The queue that receives the dead letters, or null to keep delivering them.
            Example: "jobs.dead"
        retention_ms: The age at which messages are removed, or null for no limit. Example: 86400000
        max_length: The number of messages at which the queue rejects new ones, or null for no
            limit. Example: 100000
        sqs: The attributes and tags that were set through the SQS API. Example: {"DelaySeconds":
            "5"}
        max_deliveries_chosen: Present if `max_deliveries` was set to 5, which is also its default.
            The default does not apply to messages with a group. Example: true
    """

    visibility_ms: Size
    max_deliveries: Size | None
    dead_letter: str | None
    retention_ms: Size | None
    max_length: Size | None
    sqs: dict[str, str] = {}
    max_deliveries_chosen: bool = False


class Configured(Struct, forbid_unknown_fields=True):
    """The settings of a queue after a change.

    Attributes:
        queue: The name of the queue. Example: "jobs"
        settings: All settings, including the unchanged ones.
    """

    queue: str
    settings: QueueSettings


class RedriveStats(Struct, forbid_unknown_fields=True):
    """The progress of a redrive.

    Attributes:
        status: `redriving` means that the move continues in the background. `incomplete` means
            that it ended early, because it had skipped 10,000 messages of other sources or newer
            ones.
        messages: The number of messages moved so far. Example: 3
    """

    status: Literal["redriven", "redriving", "incomplete"]
    messages: Size


class BlockingMessage(Struct, forbid_unknown_fields=True):
    """A message whose failures keep the rest of its group waiting.

    Attributes:
        id: The ID of the message. Example: "b-1a2b3c4d000400-1-1604"
        group_id: The group. Example: "customer-4"
        failures: The number of failed attempts. Example: 6
        nack_reason: The last reason with which the message was nacked, or null. Example: "KeyError
            at shop/orders.py:42"
    """

    id: str
    group_id: str
    failures: Size
    nack_reason: str | None


class Placement(Struct, forbid_unknown_fields=True):
    """The replicas of a partition.

    Attributes:
        partition: The number of the partition, from 0 to 63. Example: 11
        owner: The address of the node that leads the partition, or null during an election.
            Example: "127.0.0.1:8000"
        replicas: The addresses of the nodes that store the partition. Example: ["127.0.0.1:8000",
            "127.0.0.1:8001"]
        epoch: A number that increases with each new owner. Example: 1024
    """

    partition: Size
    owner: str | None
    replicas: list[str]
    epoch: Size


class QueueStats(Placement, forbid_unknown_fields=True):
    """The statistics, settings and placement of a queue.

    Attributes:
        queue: The name of the queue. Example: "jobs"
        ready: The number of messages that wait for a consumer. Example: 12
        in_flight: The number of leased messages. Example: 2
        delayed: The number of messages whose delay has not ended. Example: 0
        oldest_age_ms: The age of the oldest message, or null if the queue is empty. Example: 4200
        dead: The number of messages in the queue's dead-letter queue. Example: 0
        bytes: The total size of the message bodies. Example: 3584
        waiting_consumers: The number of long polls and subscriptions that wait for a message.
            Example: 0
        arrived: The number of messages stored since the current owner took over. Example: 950
        acked: The number of messages acknowledged since then. Example: 936
        failed: The number of nacks and expired leases since then. Example: 3
        consumers: The number of consumers that wait for a message or hold one. Busy HTTP and SQS
            clients count once for each address or `X-Consumer` header. Example: 2
        due_age_ms: How long the oldest message has been due, or 0 if none is. Example: 4200
        stalled_ms: How long the queue has had due messages but no ack. It is 0 if no message is
            ready, and for dead letters without a consumer. Example: 150
        cause: One sentence with the evident cause of a backlog, or null. The wording can change.
            Example: "No consumer is receiving from this queue."
        settings: The queue's settings.
        redrive: For a dead-letter queue, the latest redrive that its current owner has worked on.
            Listings omit this field.
        pending: The number of copies that topics keep for the queue, for example because it is
            full. It is null while one of those topics is unavailable. Listings omit this field.
            Example: 0
        blocking_message: A message that blocks its group, if there is one. Listings omit this
            field, and a token that may only send does not receive it.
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
    settings: QueueSettings
    redrive: RedriveStats | None = None
    pending: Size | None = None
    blocking_message: BlockingMessage | None = None
    acked: Size = 0
    failed: Size = 0
    consumers: Size = 0
    due_age_ms: Size = 0
    stalled_ms: Size = 0
    cause: str | None = None


class QueueList(Struct, forbid_unknown_fields=True):
    """One page of queues.

    Attributes:
        queues: The queues, sorted by name.
        complete: False if some entries are missing, because their owner could not be reached.
        next: The `after` value for the next page. It is absent on the last page. Example: "jobs"
    """

    queues: list[QueueStats]
    complete: bool
    next: str = ""


class Purged(Struct, forbid_unknown_fields=True):
    """The result of a purge or a delete.

    Attributes:
        status: The result of the request.
        queue: The name of the queue. Example: "jobs"
        messages: The number of messages that were removed, including the pending copies that topics
            kept for the queue. Example: 12
    """

    status: Literal["purged", "deleted"]
    queue: str
    messages: Size


class Redriven(RedriveStats, forbid_unknown_fields=True):
    """The result of a redrive.

    Attributes:
        queue: The dead-letter queue. Example: "jobs.dead"
        remaining: The number of messages that are still in the dead-letter queue, including those
            that this redrive does not move. Example: 0
        missing: The deleted source queues whose dead letters were left in place. Example:
            ["old-jobs"]
    """

    queue: str
    remaining: Size
    missing: list[str] = []


class Published(Struct, forbid_unknown_fields=True):
    """The result of a publish.

    Attributes:
        status: The result of the request.
        topic: The name of the topic. Example: "events"
        messages: The number of messages that were published. Example: 1
        copies: The total number of copies that the subscribed queues receive. Example: 2
        duplicate: Whether all messages were deduplicated.
        copies_per_message: For several messages, the number of copies of each. Example: [2, 0]
        duplicates: For several messages, the positions of those that were deduplicated.
            Example: [1]
    """

    status: Literal["published"]
    topic: str
    messages: Size
    copies: Size
    duplicate: bool = False
    copies_per_message: list[Size] = []
    duplicates: list[Size] = []


class TopicSubscription(Struct, forbid_unknown_fields=True):
    """A queue's subscription to a topic.

    Attributes:
        queue: The name of the queue. Example: "jobs"
        filter: The headers or body fields that a message must have, in the syntax of an SNS filter
            policy, or null to accept every message.
            Example: {"kind": ["image", {"prefix": "video."}]}
        envelope: Whether a message that was published through the SNS API arrives in SNS's JSON
            envelope.
        must_exist: Whether copies are dropped if the queue was deleted, as they are for an SNS
            subscription. Otherwise the queue is created again.
        attributes: Further attributes that were set through the SNS API. Example: {}
        pending: The number of published messages that have not reached this queue yet, for example
            because it is full. Example: 0
    """

    queue: str
    filter: dict[str, Any] | None
    envelope: bool
    must_exist: bool
    attributes: dict[str, str]
    pending: Size


class Topic(Struct, forbid_unknown_fields=True):
    """A topic and its subscriptions.

    Attributes:
        topic: The name of the topic. Example: "events"
        attributes: The attributes and tags that were set through the SNS API. Example:
            {"DisplayName": "Events"}
        subscriptions: The subscriptions, one for each queue.
        hidden_subscriptions: The number of further subscriptions, whose queues the token may not
            use. It is absent if there are none. Example: 1
        hidden_pending: The sum of `pending` over those subscriptions. Example: 0
    """

    topic: str
    attributes: dict[str, str]
    subscriptions: list[TopicSubscription]
    hidden_subscriptions: Size = 0
    hidden_pending: Size = 0


class TopicList(Struct, forbid_unknown_fields=True):
    """One page of topics.

    Attributes:
        topics: The topics, sorted by name.
        complete: False if some entries are missing, because their owner could not be reached.
        next: The `after` value for the next page. It is absent on the last page. Example: "jobs"
    """

    topics: list[Topic]
    complete: bool
    next: str = ""


class DeletedTopic(Struct, forbid_unknown_fields=True):
    """Confirmation that a topic does not exist anymore.

    Attributes:
        status: The result of the request.
        topic: The name of the topic. Example: "events"
        messages: The number of pending copies that were discarded. Example: 0
    """

    status: Literal["deleted"]
    topic: str
    messages: Size = 0


class SubscriptionChange(Struct, forbid_unknown_fields=True):
    """Confirmation that a subscription has been stored or removed.

    Attributes:
        status: The result of the request.
        topic: The name of the topic. Example: "events"
        queue: The name of the queue. Example: "jobs"
        messages: For a removal, the number of pending copies that were discarded. Example: 0
    """

    status: Literal["subscribed", "unsubscribed"]
    topic: str
    queue: str
    messages: Size = 0


class RingChange(Struct, forbid_unknown_fields=True):
    """A ring change in progress.

    Attributes:
        kind: Whether the node is joining or leaving.
        position: The number that identifies the node in the ring. Example: 0
        addr: The address of the node. Example: "127.0.0.1:8000"
        moved: The number of partitions that have moved so far. Example: 12
        partitions: The number of partitions that have to move. Example: 48
    """

    kind: Literal["join", "leave"]
    position: Size
    addr: str
    moved: Size
    partitions: Size


class RingNode(Struct, forbid_unknown_fields=True):
    """A member of the ring.

    Attributes:
        position: The number that identifies the node in the ring. Example: 0
        addr: The address of the node. Example: "127.0.0.1:8000"
        id: The `--id` of the node, or null if it is not known yet. Example: "nodeA"
        state: Whether the node is part of a ring change.
        owned: The number of partitions that the node leads. Example: 21
    """

    position: Size
    id: str | None
    addr: str
    state: Literal["member", "joining", "leaving"]
    owned: Size


class Ring(Struct, forbid_unknown_fields=True):
    """The members of the cluster, and the placement of the partitions.

    Attributes:
        version: A number that increases with each step of a ring change. Example: 1
        virtual_nodes: The number of points that each node has on the hash ring. Example: 128
        replication_factor: The number of nodes that store each message. Example: 3
        change: The join or leave in progress, or null.
        nodes: The members.
        partitions: All 64 partitions, or only the one that holds `queue`.
        queue: The queue from the request, if it named one. Example: "jobs"
    """

    version: Size
    virtual_nodes: Size
    replication_factor: Size
    change: RingChange | None
    nodes: list[RingNode]
    partitions: list[Placement]
    queue: str = ""


class RingChangeResponse(Struct, forbid_unknown_fields=True):
    """The result of a join or leave request.

    Attributes:
        status: The state of the node.
        addr: The address of the node. Example: "127.0.0.1:8000"
        position: The number that identifies the node in the ring, or null if it has none. Example:
            3
        version: The ring version that started the change. The change is complete when the ring has
            a higher version. Example: 2
    """

    status: Literal["joining", "leaving", "member", "left"]
    addr: str
    position: Size | None
    version: Size
