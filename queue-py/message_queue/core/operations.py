"""The operations that clients request from a partition's leader, and the responses.

An operation addresses one queue, or messages of one partition. The API layer creates it, and any
node can forward it to the leader unchanged. The `Response` already contains the status and the JSON
body for the client, so a forwarding node does not parse or build anything. The leader builds it
outside the core, in `node/responses.py`.
"""

from collections.abc import Callable
from typing import Annotated, Any, Final, Literal, final

import msgspec
from msgspec import Meta, Struct

from message_queue.core.ids import WireLsn
from message_queue.core.messages import RING_PARTITION, PartitionId, Position
from message_queue.core.placement.ring import partition_of
from message_queue.core.sequence_sets import Count

MAX_BATCH: Final = 1000
"""The maximum number of messages that one operation stores, leases or acks."""
MAX_RUNS: Final = 64
"""The maximum number of runs (see `Run`) in one batch receipt."""
MAX_RESPONSE_BYTES: Final = 4 << 20
"""The approximate limit on the message bodies in one response.

A consumer that requests more receives fewer messages, but always at least one.
"""
MAX_REASON_CHARS: Final = 200
"""The length to which the reason of a nack is truncated."""
MAX_WAIT_MS: Final = 20_000
MAX_VISIBILITY_MS: Final = 12 * 3600 * 1000
MAX_DELAY_MS: Final = 90 * 24 * 3600 * 1000
MAX_LIFETIME_MS: Final = 10 * 365 * 24 * 3600 * 1000

type Name = Annotated[str, Meta(min_length=1, max_length=256)]
type Lsn = Annotated[int, Meta(ge=0)]
"""A message's log sequence number (LSN) within its partition, tagged as in its ID."""
type QueuePatterns = tuple[str, ...] | None
"""The queues that the caller may access, with `*` as a wildcard, or None for all queues.

A message ID names no queue, so only the leader can check this. It treats a message of any other
queue as never issued.
"""


class NewMessage(Struct, frozen=True, array_like=True):
    """A message to be stored. `body` and `headers` are encoded JSON."""

    body: bytes
    headers: bytes | None = None
    delay_ms: Annotated[int, Meta(ge=0, le=MAX_DELAY_MS)] = 0
    priority: Annotated[int, Meta(ge=0, le=9)] = 0
    ttl_ms: Annotated[int, Meta(ge=0, le=MAX_LIFETIME_MS)] = 0
    """0 means that the message has no time to live of its own."""
    dedupe_id: Name | None = None
    group_id: Name | None = None
    provenance: bytes | None = None
    """The history of a dead letter or redriven message, as JSON object members."""
    moved: bool = False
    """Whether the service itself is moving the message.

    Its `dedupe_id` is then in a separate namespace from the clients' IDs.
    """
    wall_ms: Count = 0
    """The time to report as `enqueued_at` for a message that is being moved, or 0 for now."""
    age_ms: Count | None = None
    """For a copy that is leaving a topic, the time since its publish. Otherwise None."""


@final
class Produce(Struct, frozen=True, array_like=True, tag=1):
    """An operation that stores messages atomically."""

    queue: Name
    messages: Annotated[tuple[NewMessage, ...], Meta(min_length=1, max_length=MAX_BATCH)]
    batch: bool = False
    """Whether the request had a `messages` list, in which case the response has an `ids` list."""
    must_exist: bool = False
    """Whether to respond with 404 instead of creating a queue that does not exist."""


@final
class Ticket(Struct, frozen=True, array_like=True, gc=False):
    """The label of one delivery, by which `Revoke` finds it if it is lost in the network."""

    consumer: Count = 0
    """A random number that the client chose for one subscription on one connection, or 0."""
    delivery: Count = 0
    """The position of this delivery among those sent to `consumer`, starting at 1."""
    forward: Count = 0
    """A random number for one attempt to forward the request, or 0. The router sets it."""
    name: str = ""
    """The consumer's name, which is only displayed."""


@final
class Consume(Struct, frozen=True, array_like=True, tag=2):
    """An operation that leases up to `limit` messages, waiting up to `wait_ms` for the first."""

    queue: Name
    limit: Annotated[int, Meta(ge=1, le=MAX_BATCH)] = 1
    batch: bool = False
    """Whether the request had a `max` parameter, in which case the response is a list."""
    wait_ms: Annotated[int, Meta(ge=0, le=MAX_WAIT_MS)] = 0
    visibility_ms: Annotated[int, Meta(ge=0, le=MAX_VISIBILITY_MS)] | None = None
    prefetch: bool = False
    """Whether the client buffers messages for later.

    An expired lease then counts as an attempt only if the client reported that work had begun (see
    `Extend.begun`).
    """
    ticket: Ticket | None = None
    whole_groups: bool = False
    """Whether the response may hold several messages of one group, which are then in order."""


class Revoke(Struct, frozen=True, array_like=True, tag=14):
    """An operation that releases deliveries that were lost in the network.

    It applies to the deliveries to `consumer` after the first `received`, and to those whose
    forward number is in `forwards` (see `Ticket`). They do not count as attempts. The leader also
    rejects all waiting and later consumes that have such a ticket.
    """

    queue: Name
    consumer: Count = 0
    received: Count = 0
    forwards: tuple[Count, ...] = ()


@final
class Settle(Struct, frozen=True, array_like=True, tag=3):
    """An operation that acknowledges messages of one partition. It returns `AckStatuses`."""

    partition: PartitionId
    lsns: Annotated[tuple[Lsn, ...], Meta(min_length=1, max_length=MAX_BATCH)]
    receipts: tuple[str | None, ...]
    """One receipt for each LSN. None is allowed only for a message without a group."""
    require_lease: bool = False
    """Whether to reject the ack, with status 409, if the message's lease has ended."""
    queues: QueuePatterns = None
    is_dry_run: bool = False
    """Whether to check only that no receipt is missing. The result then has no statuses.

    A leader of 0.8.0 ignores this field and performs the ack, which is safe to repeat.
    """


class Nack(Struct, frozen=True, array_like=True, tag=4):
    """An operation that returns a leased message to its queue."""

    partition: PartitionId
    lsn: Lsn
    receipt: str | None
    """The leader rejects None, which only a node of 0.8.0 forwards."""
    delay_ms: Annotated[int, Meta(ge=0, le=MAX_DELAY_MS)] = 0
    unseen: bool = False
    """Whether the message is released, so that the delivery does not count as an attempt.

    A release with a delay is a *postponement*. A leader of 0.8.0 would ignore that delay.
    """
    queues: QueuePatterns = None
    reason: str = ""
    """Why the attempt failed, or "" if the consumer gave no reason."""


class Extend(Struct, frozen=True, array_like=True, tag=5):
    """An operation that extends a lease, or ends it if `visibility_ms` is 0."""

    partition: PartitionId
    lsn: Lsn
    receipt: str | None
    """As in `Nack`."""
    visibility_ms: Annotated[int, Meta(ge=0, le=MAX_VISIBILITY_MS)]
    begun: bool = False
    """Whether work on a prefetched message is starting.

    If so, an expired lease counts as an attempt.
    """
    queues: QueuePatterns = None


class ShowQueue(Struct, frozen=True, array_like=True, tag=6):
    """An operation that returns the statistics and settings of one queue."""

    queue: Name
    with_configured: bool = False
    """Whether to add the field `configured`, which is true if the queue's settings are stored."""
    with_details: bool = False
    """Whether to add `pending`, for which the leader queries the topics, and `blocking_message`."""


class Peek(Struct, frozen=True, array_like=True, tag=7):
    """An operation that returns messages without leasing them."""

    queue: Name
    limit: Annotated[int, Meta(ge=1, le=MAX_BATCH)] = 1
    state: Literal["ready", "in_flight", "delayed"] = "ready"


class Configure(Struct, frozen=True, array_like=True, tag=8):
    """An operation that changes a queue's settings. `changes` is the client's validated JSON."""

    queue: Name
    changes: bytes


class Purge(Struct, frozen=True, array_like=True, tag=9):
    """An operation that removes all messages of a queue, and with `delete` its settings too."""

    queue: Name
    delete: bool = False


class Redrive(Struct, frozen=True, array_like=True, tag=10):
    """An operation that sends the dead letters in `queue` back to their original queues.

    If `source` is given, only the dead letters from that queue are moved.
    """

    queue: Name
    source: Name | None = None
    limit: Annotated[int, Meta(ge=1)] | None = None
    """None means all dead letters that are currently in the queue."""
    must_exist: bool = False
    """Whether to leave dead letters whose source queue was deleted, instead of re-creating it."""
    queues: QueuePatterns = None
    """The source queues that the caller may use. The dead letters of other queues stay."""


class RedriveMessage(Redrive, frozen=True, array_like=True, tag=24):
    """A redrive of one dead letter.

    This is a separate operation, because release 0.6.0 would ignore an additional field of
    `Redrive` and move all dead letters.
    """

    message_id: str = ""


class PurgeMessage(Struct, frozen=True, array_like=True, tag=25):
    """An operation that removes one message from a queue, unless the message is in flight."""

    queue: Name
    message_id: str


class ListQueues(Struct, frozen=True, array_like=True, tag=11):
    """An operation that lists the queues of all partitions that the receiving node leads."""

    partition: PartitionId
    """A partition that the node must lead. See `node/routing/listing.py`."""
    explain: bool = True
    """Whether the fields that explain each backlog are needed. Release 0.7.0 always sends them."""
    after: str = ""
    """Only the queues with a later name are needed. Release 0.8.0 always sends all queues."""
    limit: int | None = None
    """Only this many of those queues are needed, in the order of their names."""
    names: frozenset[str] | None = None
    """Only the queues with these names are needed."""


class ChangeRing(Struct, frozen=True, array_like=True, tag=12):
    """An operation that adds a node to the ring or removes one.

    `id` is set when the joining node sends the request itself.
    """

    join: bool
    addr: Name
    id: Annotated[str, Meta(max_length=256)] = ""


class Run(Struct, frozen=True, array_like=True):
    """Consecutive messages of one partition that were delivered together under one receipt."""

    first: Annotated[int, Meta(ge=1)]
    """The LSN of the first message."""
    count: Annotated[int, Meta(ge=1, le=MAX_BATCH)]
    receipt: str


@final
class SettleRuns(Struct, frozen=True, array_like=True, tag=13):
    """An operation that acknowledges whole deliveries. It returns `SettledRuns`."""

    partition: PartitionId
    runs: Annotated[tuple[Run, ...], Meta(min_length=1, max_length=MAX_RUNS)]
    queues: QueuePatterns = None


# Topics


class Subscription(Struct, frozen=True):
    """The options with which a queue subscribes to a topic.

    Attributes:
        filter: The conditions on a message's headers or body, if any. Example: {"kind": "image"}
        envelope: Whether the queue receives a message's SNS envelope instead of the message itself.
        must_exist: Whether to drop messages if the queue was deleted, instead of re-creating it.
        attributes: The attributes set through the SNS API, which the core does not interpret.
            Example: {"RawMessageDelivery": "true"}
    """

    filter: dict[str, Any] | None = None
    envelope: bool = False
    must_exist: bool = False
    attributes: dict[str, str] = {}


class Publication(Struct, frozen=True, array_like=True):
    """A message to be published to a topic."""

    message: NewMessage
    envelope: NewMessage | None = None
    """The form of the message for subscriptions with `envelope`. None means `message` itself."""
    attributes: bytes | None = None
    """The JSON object that filters are matched against. None means the message's headers."""
    provisional_id: str = ""
    """The SNS message ID in `envelope`, if the topic's leader is to replace it.

    The final ID derives from the log entry, so that a duplicate receives the ID of its original.
    The response maps each provisional ID to the final one, in the field `ids`.
    """


@final
class Publish(Struct, frozen=True, array_like=True, tag=15):
    """An operation that stores a copy of each message for every matching subscription."""

    topic: Name
    messages: Annotated[tuple[Publication, ...], Meta(min_length=1, max_length=MAX_BATCH)]


class ConfigureTopic(Struct, frozen=True, array_like=True, tag=16):
    """An operation that creates a topic and merges its attributes. None removes an attribute."""

    topic: Name
    attributes: dict[str, str | None] = {}


class DeleteTopic(Struct, frozen=True, array_like=True, tag=17):
    """An operation that removes a topic with its subscriptions and their pending messages."""

    topic: Name


class Subscribe(Struct, frozen=True, array_like=True, tag=18):
    """An operation that subscribes a queue to a topic, or replaces its subscription."""

    topic: Name
    queue: Name
    subscription: Subscription = msgspec.field(default_factory=Subscription)
    create_topic: bool = True


class Unsubscribe(Struct, frozen=True, array_like=True, tag=19):
    """An operation that removes a subscription and the messages that are pending for it."""

    topic: Name
    queue: Name


class ShowTopic(Struct, frozen=True, array_like=True, tag=20):
    """An operation that returns a topic's attributes and subscriptions."""

    topic: Name
    with_end: bool = False
    """Whether to add the field `end`, the position of a subscriber that has every message."""
    after: tuple[Count, WireLsn] = (0, 0)
    """A (lineage, LSN) position up to which no message counts as `pending`."""
    queues: tuple[str, ...] | None = None
    """If set, the subscriptions of all other queues may be omitted."""


class ListTopics(Struct, frozen=True, array_like=True, tag=21):
    """An operation that lists the topics of all partitions that the receiving node leads."""

    partition: PartitionId
    """As in `ListQueues`."""
    queues: tuple[str, ...] | None = None
    """As in `ShowTopic`. Topics to which none of these queues subscribes may be omitted too."""


class Transfer(Struct, frozen=True, array_like=True, tag=22):
    """An operation that stores a topic's messages in a subscribed queue, each at most once.

    The queue's leader stores the position of the last message that it accepted from the topic, and
    skips messages up to that position. The response body is the new position, encoded as msgpack.
    A queue that is almost full accepts only the leading messages. A restore uses this operation
    too, with the number of its run as `lineage`.
    """

    queue: Name
    topic: Name
    lineage: Count
    """The random number that identifies the bootstrap of the topic's partition."""
    positions: tuple[WireLsn, ...]
    """The untagged LSN of each message in the topic's partition, in ascending order."""
    messages: Annotated[tuple[NewMessage, ...], Meta(min_length=1, max_length=MAX_BATCH)]
    must_exist: bool = False
    ignores_limit: bool = False
    """Whether the queue accepts the messages even beyond its `max_length`."""


class Export(Struct, frozen=True, array_like=True, tag=23):
    """An operation that reads a partition's messages for a backup. It returns an `ExportPage`.

    The page starts after the untagged LSN `after`. If `upto` is 0, the page also contains all
    queue settings and topics, and the leader chooses its last committed LSN as the end.
    """

    partition: PartitionId
    after: WireLsn
    upto: WireLsn
    after_queue: str = ""
    """If the previous page ended among the copies of a topic's message, the last copy's queue.

    That message has the LSN `after` + 1.
    """
    only_dead_letters: bool = False


class TopicPosition(Struct, frozen=True):
    """A position in the sequence of copies that a topic sends to a queue.

    Attributes:
        queue: The name of the queue. Example: "jobs"
        log: The identity of the topic's log. Example: "4711/events"
        position: A text that sorts in the order of the log. Example:
            "00000000000000000000010000000007"
    """

    queue: str
    log: str
    position: str

    @classmethod
    def of(cls, queue: str, topic: str, lineage: int, lsn: int) -> TopicPosition:
        """Describe an LSN, which can be too large for a number in JSON or MessagePack."""
        return cls(queue, f"{lineage}/{topic}", f"{lsn:032x}")


class ExportPage(Struct, frozen=True, array_like=True):
    """The result of an `Export`: JSON records, and the fields of the next `Export`."""

    records: list[bytes]
    position: WireLsn
    upto: WireLsn
    after_queue: str = ""
    copies: dict[int, TopicPosition] = {}
    """The position of each pending copy, by its index in `records`."""
    received: list[TopicPosition] = []
    """On the first page of a pass, the positions of the partition's queues as of `upto`."""


TopicOperation = Publish | ConfigureTopic | DeleteTopic | Subscribe | Unsubscribe | ShowTopic
"""Operations that go to the leader of a topic's partition."""

type DirectOperation = Produce | Settle | SettleRuns | Nack | Extend | Publish
"""Operations that never wait for a message to arrive, so they need no cancellation."""

type Operation = (
    Produce
    | Consume
    | Settle
    | SettleRuns
    | Nack
    | Extend
    | ShowQueue
    | Peek
    | Configure
    | Purge
    | Redrive
    | RedriveMessage
    | PurgeMessage
    | ListQueues
    | ChangeRing
    | Revoke
    | TopicOperation
    | ListTopics
    | Transfer
    | Export
)


def target_partition(op: Operation) -> int:
    """Return an operation's partition, or `RING_PARTITION` if no queue is involved."""
    if type(op) is Produce or type(op) is Consume:
        return partition_of(op.queue)
    if type(op) is Settle or isinstance(op, (SettleRuns, Nack, Extend, Export)):
        return op.partition
    if isinstance(op, (ListQueues, ListTopics)):
        return op.partition
    if isinstance(op, ChangeRing):
        return RING_PARTITION
    return partition_of(op.topic if isinstance(op, TopicOperation) else op.queue)


class Response(Struct, frozen=True, array_like=True):
    """The response to an operation.

    `body` is the JSON for the client. It is msgpack instead for `Settle`, `SettleRuns`, `Transfer`
    and `Export`.
    """

    status: int
    body: bytes = b""
    retry_after_s: int = 0
    messages: int = 0
    """The number of messages stored or leased, so that a forwarding node need not parse the body.

    For a `Peek`, it is the number of messages that were omitted.
    """
    receipt: str = ""
    """For a delivery of several messages, a receipt that acks all of them (see `SettleRuns`)."""


type ResponseCallback = Callable[[Response | None], None]
"""Called once with the leader's response.

None means that the node is no longer the leader and did nothing.
"""
type Cancel = Callable[[], None]
"""Called when a consumer disconnects. It ends the wait and releases any leased messages."""


class Delivered(Struct, frozen=True):
    """The response to a `Consume`. Call `undo` to release the messages if it cannot be sent."""

    response: Response
    undo: Cancel = lambda: None


class AckStatuses(Struct, frozen=True, array_like=True):
    """The status of each LSN in a `Settle`: 200, 404 or 409."""

    statuses: tuple[int, ...]
    moved: tuple[int, ...] = ()
    """The indexes of the messages that have status 409 because they moved to another queue."""


class SettledRuns(Struct, frozen=True, array_like=True):
    """The result of a `SettleRuns`."""

    acknowledged: int
    overtaken: tuple[int, ...]
    """The untagged LSNs of messages that were delivered again or moved to another queue."""
    unknown: tuple[int, ...]
    """The untagged LSNs that were never issued."""
    tags: tuple[int, ...]
    """The tags of `overtaken` followed by those of `unknown`."""


ack_statuses_decoder: Final = msgspec.msgpack.Decoder(AckStatuses)
settled_runs_decoder: Final = msgspec.msgpack.Decoder(SettledRuns)


# Forwarding between nodes


IN_ORDER: Final = 1
"""The operation must not overtake the sender's earlier operations for the same partition.

If the leader rejected one of those, it rejects this one too.
"""
RESUME_ORDER: Final = 2
"""The sender is resending its ordered operations, starting with the first one that was rejected.

The leader accepts the sender's ordered operations again from here on.
"""


@final
class Forward(Struct, frozen=True, array_like=True, tag=101):
    """An operation that a node forwards for a client. The response echoes `number`.

    `order` is `IN_ORDER`, `RESUME_ORDER`, or 0 if the operation needs no ordering.
    """

    number: Count
    operation: Operation
    order: Annotated[int, Meta(ge=0, le=RESUME_ORDER)] = 0
    tags: tuple[Count, ...] = ()
    """The tags of the operation's LSNs, which travel apart because tagged LSNs exceed 64 bits."""
    relay: bool = False
    """Whether the sender cannot reach the leader, so the receiver must pass the operation on."""
    relayed_for: Position | None = None
    """The node that the client is connected to, if the sender is passing the operation on."""


@final
class ForwardResponse(Struct, frozen=True, array_like=True, tag=102):
    """The response to a `Forward`. None means that the node is not the leader and did nothing."""

    number: Count
    response: Response | None


@final
class ForwardCancel(Struct, frozen=True, array_like=True, tag=103):
    """A notice that the client of a `Forward` disconnected.

    The leader ends the client's wait and releases any messages leased to it.
    """

    number: Count


NodeMessage = Forward | ForwardResponse | ForwardCancel
