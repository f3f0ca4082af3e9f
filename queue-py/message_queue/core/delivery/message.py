"""The states of a message at its leader, and the metadata that is stored with it.

```
 stored ──▶ BEHIND ──▶ DELAYED ──▶ READY ──▶ LEASED ──▶ SETTLING ──▶ GONE
                          ▲          ▲         │
                          │          └─────────┤ lease expires, or nack
                          └────────────────────┘ nack with a delay
```

A message starts in BEHIND if an earlier message of its group is still held. Otherwise it starts in
DELAYED if it has a delay, and in READY if it has none.

A consumer may lease the messages behind a group's first message together with it. Such a message
goes from BEHIND to LEASED, and back when its lease ends. The first message waits in BEHIND too
while any of the others is still leased, so that a group never has two consumers.

An ack, expiry or purge moves a message to SETTLING from any earlier state. It becomes GONE when its
removal commits, or returns to its previous state if the removal is rejected. `TRANSITIONS` lists
every allowed change.

Replication stores a message as a record called a put, which has a body and a small `meta` with the
other fields. Replication treats both as opaque. The put's log sequence number (LSN) identifies the
message, and the message is held until its removal commits.
"""

from collections.abc import Callable
from enum import IntEnum, StrEnum
from functools import lru_cache
from operator import attrgetter
from typing import Final, final

import msgspec
from msgspec import Struct

from message_queue.core.operations import MAX_DELAY_MS, NewMessage, Ticket
from message_queue.core.pass_through import (
    NO_PASS_THROUGH,
    NO_VALUES,
    PassThrough,
    check_format,
    pass_through_of,
    pass_through_values,
)
from message_queue.core.placement.ring import stable_hash

MAX_LEASE_MS = 12 * 3600 * 1000
"""The maximum total length of a lease including its extensions, as in SQS."""
MIN_PREFETCH_LEASE_MS = 100
"""The shortest default lease for a prefetching client, which needs time to extend it."""
DEFAULT_VISIBILITY_MS = 30_000
DEFAULT_MAX_DELIVERIES = 5
KEPT_KEY = "kept"
"""The SQS or SNS attribute for a reference to a queue. See `node/partition/queue_keeper.py`."""
DEAD_SUFFIX = ".dead"
TOPIC_LOG_PREFIX = "\0"
"""The start of the name of a topic's log, which is an internal queue. Clients cannot use NUL."""
MAX_NAME_BYTES = 256
PRIORITIES = 10
DEDUPE_WINDOW_MS = 5 * 60 * 1000


class State(IntEnum):
    """The delivery state of a message. It exists only in the leader's memory."""

    BEHIND = 0
    """An earlier message of the same group is still held, or a later one is still leased."""
    DELAYED = 1
    """The message's delay, or the delay of a nack, has not ended yet."""
    READY = 2
    """The message can be delivered."""
    LEASED = 3
    """The message was delivered and is hidden from other consumers until its lease expires."""
    SETTLING = 4
    """The message was acked, expired, dead-lettered or purged, and its removal is being stored."""
    GONE = 5
    """The message is not held. Lists that still refer to its entry skip it."""


BEHIND, DELAYED, READY, LEASED, SETTLING, GONE = State

TRANSITIONS: dict[State, frozenset[State]] = {
    BEHIND: frozenset({DELAYED, READY, LEASED, SETTLING}),
    DELAYED: frozenset({BEHIND, DELAYED, READY, SETTLING}),
    READY: frozenset({BEHIND, DELAYED, LEASED, SETTLING}),
    LEASED: frozenset({BEHIND, LEASED, DELAYED, READY, SETTLING}),
    SETTLING: frozenset({READY, LEASED, DELAYED, BEHIND, GONE}),
    GONE: frozenset(),
}
"""The states that may follow each state. Every removal passes through SETTLING."""


class Move(IntEnum):
    """The progress of moving a SETTLING message to another queue."""

    NONE = 0
    PLANNED = 1
    """The other queue certainly does not have the message yet, so an ack cancels the move."""
    STARTED = 2
    """The other queue may have the message, so an ack is rejected."""


class Settings(msgspec.Struct, frozen=True, omit_defaults=False):
    """The settings of a queue, as set by `PUT /queues/{q}`. None means no limit.

    Messages are dead-lettered only if both `max_deliveries` and `dead_letter` are set. A grouped
    message is dead-lettered only if a user has chosen `max_deliveries`.

    Attributes:
        visibility_ms: The default length of a lease. Example: 30000
        max_deliveries: The number of attempts after which a message is dead-lettered. Example: 5
        dead_letter: The queue that receives dead letters. Example: "jobs.dead"
        retention_ms: The age at which a message expires. Example: 86400000
        max_length: The number of messages at which produces are rejected. Example: 100000
        sqs: The attributes and tags set through the SQS API. Example: {"DelaySeconds": "5"}
        max_deliveries_chosen: Present if a user has set `max_deliveries` to its default of 5.
    """

    visibility_ms: int = DEFAULT_VISIBILITY_MS
    max_deliveries: int | None = DEFAULT_MAX_DELIVERIES
    dead_letter: str | None = None
    retention_ms: int | None = None
    max_length: int | None = None
    sqs: dict[str, str] | msgspec.UnsetType = msgspec.UNSET
    # Release 0.8.0 ignores this field, and drops it when it changes the queue's settings.
    max_deliveries_chosen: bool | msgspec.UnsetType = msgspec.UNSET

    @property
    def max_group_deliveries(self) -> int | None:
        """The limit for a grouped message. The default would let the rest of its group skip it."""
        is_chosen = self.max_deliveries != DEFAULT_MAX_DELIVERIES or self.max_deliveries_chosen
        # 0.8.0 stores no mark. A FIFO queue's redrive policy names another FIFO queue.
        has_redrive_policy = self.follows_sqs and (self.dead_letter or "").endswith(".fifo")
        return self.max_deliveries if is_chosen or has_redrive_policy else None

    @property
    def follows_sqs(self) -> bool:
        """Whether the queue was created or configured through the SQS API, and has its rules."""
        return self.sqs is not msgspec.UNSET

    @property
    def delay_ms(self) -> int:
        """The SQS attribute `DelaySeconds` in milliseconds, or 0 if it is not set or invalid."""
        text = (self.sqs or {}).get("DelaySeconds", "")
        return min(int(text[:12]) * 1000, MAX_DELAY_MS) if text.isdecimal() else 0

    @property
    def is_dead_letter_kept(self) -> bool:
        """Whether the dead-letter queue was made permanent, so that only a deletion removes it."""
        return self.dead_letter is not None and (self.sqs or {}).get(KEPT_KEY) == self.dead_letter


def is_fifo(name: str) -> bool:
    """Return whether SQS and SNS treat a queue or topic as FIFO."""
    return name.endswith(".fifo")


def strict_dead_letter_queue(queue: str, settings: Settings) -> str | None:
    """Return a queue's dead-letter queue if dead letters may not re-create it after a deletion.

    An SQS queue exists only if it was created. The default dead-letter queue never is.
    """
    is_strict = settings.follows_sqs and settings.dead_letter != dead_letter_queue(queue)
    return settings.dead_letter if is_strict else None


def default_settings(queue: str) -> Settings:
    """Return the settings of an unconfigured queue. Dead letter queues have no delivery limit."""
    if queue.endswith(DEAD_SUFFIX):
        return Settings(max_deliveries=None)
    return Settings(dead_letter=dead_letter_queue(queue))


def dead_letter_queue(queue: str) -> str:
    """Return `<queue>.dead`, shortened with a hash of the name if it would be too long."""
    name = queue + DEAD_SUFFIX
    if len(name.encode()) <= MAX_NAME_BYTES:
        return name
    suffix = f"~{stable_hash(queue):016x}{DEAD_SUFFIX}"
    prefix = queue.encode()[: MAX_NAME_BYTES - len(suffix)].decode(errors="ignore")
    return prefix + suffix


def expiry_ms(start_ms: int, end_ms: int, due_ms: int) -> int:
    """Return when a lifetime from `start_ms` to `end_ms` expires a message.

    If the message is not due before `end_ms`, the lifetime starts at `due_ms` instead (see
    `lifetimes`). An `end_ms` of 0 stands for no limit, and so does a result of 0.
    """
    return due_ms + end_ms - start_ms if 0 < end_ms <= due_ms else end_ms


@final
class MessageEntry(msgspec.Struct, eq=False, gc=False):
    """The mutable delivery state of one held message, owned by one `PartitionQueues`.

    Times are cluster time in milliseconds.
    """

    lsn: int
    """The packed LSN of the message's put, which determines the delivery order."""
    queue: str
    body: bytes | None
    """The body as encoded JSON, or None while it is only on disk."""
    body_bytes: int
    """The size of the body, even while `body` is None."""
    enqueued_ms: int
    """When the message was enqueued. The queue's retention counts from this time."""
    wall_ms: int = 0
    """The leader's wall clock when the message was enqueued. It is used only for display."""
    pass_through: PassThrough = NO_PASS_THROUGH
    """The headers and similar fields. They are empty while they are only on disk."""
    group: str | None = None
    """The message group, whose messages are delivered in order, or None."""
    priority: int = 0
    """From 0 to 9. A higher priority is delivered first."""
    ready_at_ms: int = 0
    """When the delay that the producer requested ends, or 0 if there is none."""
    expires_ms: int = 0
    """When the message's TTL ends, or 0 if it has none. See also `QueueState.expires_ms`."""

    state: State = GONE
    """The delivery state. It changes only as `TRANSITIONS` allows."""
    attempt: int = 0
    """The number of deliveries so far, including the `unseen` ones."""
    unseen: int = 0
    """The number of those deliveries in which no work began.

    They do not count as attempts, but their receipt numbers are not reused.
    """
    postponements: int = 0
    """The number of `unseen` deliveries that a consumer has released with a delay."""
    prefetched: bool = False
    """Whether the last consumer prefetched the message and has not reported starting work.

    In READY, this means that the last delivery is counted in `unseen`.
    """
    suspect: bool = False
    """Whether the last lease expired and one more failure would dead-letter the message.

    Such a message may be what crashed its consumer, so a client processes it alone.
    """
    epoch: int = 0
    """The epoch of the last delivery, or 0. Together with `attempt`, it forms the receipt."""
    leased_ms: int = 0
    """When the last lease began, or 0. The limit on extensions counts from this time."""
    extended_ms: int = 0
    """The value of `requested_ms` once the last lease has been extended, and otherwise 0."""
    first_attempt_ms: int = 0
    """When the first failed attempt that this leader knows began, or 0 until the next delivery."""
    due_ms: int = 0
    """When the current delay or lease ends.

    In READY, it is when the last lease ended, or 0 if the consumer returned the message and
    therefore cannot resume the lease.
    """
    ticket: Ticket | None = None
    """The label by which the last delivery can be revoked, or None if it has none."""
    spent: bool = False
    """Whether the last allowed lease has expired, so that the next consume dead-letters it."""
    move: Move = Move.NONE
    """The progress of a move to another queue, or NONE if the message is not being moved."""
    restarted_ms: int = 0
    """The end of the last nack's delay that has outlasted the message's lifetime, or 0 if none has.

    The lifetime then counts from this time (see `lifetimes`).
    """
    nack_reason: str = ""
    """The last reason that a nack has given in this epoch, or ""."""

    @property
    def counted_attempts(self) -> int:
        """The attempt number that consumers see and that is compared with `max_deliveries`."""
        return self.attempt - self.unseen

    @property
    def requested_ms(self) -> int:
        """The time that the consumer has requested for its job, counted from `leased_ms`.

        An extension that is no longer than this time is a heartbeat, and does not add to it.
        """
        return self.extended_ms or self.due_ms - self.leased_ms

    @property
    def is_returned(self) -> bool:
        """Whether the last consumer has returned the message, as opposed to losing its lease."""
        return self.state is DELAYED or (self.attempt > 0 and not self.due_ms)

    def mark_returned(self) -> None:
        """Record that the consumer returned the message before its lease expired."""
        self.due_ms = 0
        self.prefetched = False


class Receipt(msgspec.Struct, frozen=True, order=True, gc=False):
    """The identifier of one delivery of a message. Later deliveries have greater receipts."""

    epoch: int
    attempt: int


INVALID_RECEIPT = Receipt(-1, -1)
"""A receipt that is older than every real delivery, so it is always rejected."""


@lru_cache(maxsize=256)
def parse_receipt(text: str) -> Receipt:
    """Parse the string form of a receipt. Return `INVALID_RECEIPT` if it is malformed."""
    epoch, separator, attempt = text.partition(".")
    if not (separator and len(text) <= 40 and epoch.isdecimal() and attempt.isdecimal()):
        return INVALID_RECEIPT
    if not (epoch.isascii() and attempt.isascii()):
        return INVALID_RECEIPT
    return Receipt(int(epoch), int(attempt))


class Verdict(StrEnum):
    """The outcome of an ack, nack or extension."""

    DONE = "done"
    UNKNOWN = "unknown"
    """The message is not held. Only the replication layer knows whether it ever existed."""
    SETTLING = "settling"
    """The message is already being removed."""
    MOVED = "moved"
    """The message was moved to another queue, or may have been."""
    OVERTAKEN = "overtaken"
    """The message was delivered again, so this receipt is no longer valid."""
    NOT_LEASED = "not leased"
    """There is no lease to extend, for example because the consumer returned the message."""
    TOO_LONG = "too long"
    """The lease would exceed `MAX_LEASE_MS`, or the nack's delay would outlast the message."""


DONE: Final = Verdict.DONE


class RemovalReason(StrEnum):
    """The reason for removing a message that no client acked."""

    EXPIRED = "expired"
    EXHAUSTED = "max_deliveries"


EXPIRED, EXHAUSTED = RemovalReason


class Removal(msgspec.Struct, frozen=True, gc=False):
    """A SETTLING message that expired or used up its deliveries, and must be removed.

    The caller makes the removal durable and then calls `PartitionQueues.remove_all`. An EXHAUSTED
    message is first stored in its dead letter queue.
    """

    entry: MessageEntry
    reason: RemovalReason


class Counts(msgspec.Struct, frozen=True):
    """The statistics that `GET /queues/{q}` reports."""

    ready: int
    in_flight: int
    delayed: int
    bytes: int
    oldest_ms: int | None
    waiters: int


# Stored metadata


@final
class MessageMeta(Struct, frozen=True, array_like=True, tag=1):
    """The stored fields of a message other than its body. See `MessageEntry` for their meaning."""

    queue: str
    enqueued_ms: int
    wall_ms: int
    headers: bytes | None = None
    group: str | None = None
    priority: int = 0
    ready_at_ms: int = 0
    expires_ms: int = 0
    provenance: bytes | None = None


check_format(NewMessage, "body delay_ms priority ttl_ms dedupe_id group_id moved wall_ms age_ms")
check_format(MessageMeta, "queue enqueued_ms wall_ms group priority ready_at_ms expires_ms")


class DedupeMark(Struct, frozen=True, array_like=True, tag=2):
    """The stored record of a used `dedupe_id`, which outlives its message.

    A mark is a separate put. It is stored in the same batch as its message and acked when its
    window closes. Dedupe IDs are therefore as durable as messages and need no storage mechanism of
    their own.
    """

    queue: str
    dedupe_id: str
    distance: int
    """The message's sequence number is the mark's minus this distance."""
    until_ms: int
    moved: bool = False
    """Whether the service created the ID to move a message. Such IDs never match a client's."""


class DedupeMarks(Struct, frozen=True, array_like=True, tag=3):
    """The `DedupeMark` records of one batch of messages, combined into a single put."""

    queue: str
    marks: tuple[tuple[str, int, bool], ...]
    """The `dedupe_id`, `distance` and `moved` of each mark."""
    until_ms: int


@final
class PlainMeta(Struct, frozen=True, gc=False):
    """The indexed fields of a plain message, which has no group, delay or TTL.

    Nothing else about such a message matters until it is delivered.
    """

    queue: str
    priority: int
    enqueued_ms: int


type Meta = MessageMeta | DedupeMark | DedupeMarks
PRIORITY_BITS: Final = 4
UNREADABLE_BYTES: Final = 256
"""The number of bytes kept from a meta that cannot be decoded, so that it can be reported."""
_decoder: Final[msgspec.msgpack.Decoder[Meta]] = msgspec.msgpack.Decoder(Meta)
_WITHOUT_PASS_THROUGH: Final = NO_PASS_THROUGH.as_keywords()
_MARK_PREFIXES: Final = (
    msgspec.msgpack.encode(DedupeMark("", "", 0, 0))[:2],
    msgspec.msgpack.encode(DedupeMarks("", (), 0))[:2],
)
"""The array header and the tag by which a mark is recognized without decoding it."""


encode_meta: Final[Callable[[Meta], bytes]] = msgspec.msgpack.encode
"""Encodes a meta for `RunDraft.meta`."""


def decode_meta(raw: bytes) -> Meta:
    """Decode the output of `encode_meta`. Raise `msgspec.MsgspecError` if it is invalid."""
    return _decoder.decode(raw)


def reduce_meta(raw: bytes) -> PlainMeta | bytes:
    """Reduce a stored meta to the part that the index keeps in memory for each put.

    A plain message yields a `PlainMeta`. Any other put yields its encoded meta without the
    pass-through fields, which stay on disk with the body.
    """
    if raw.startswith(_MARK_PREFIXES):
        return raw
    try:
        meta = _decoder.decode(raw)
    except msgspec.MsgspecError:
        return raw[:UNREADABLE_BYTES]
    if type(meta) is not MessageMeta:
        return raw
    if is_plain(meta):
        priority = meta.priority and min(max(meta.priority, 0), 9)
        return PlainMeta(meta.queue, priority, meta.enqueued_ms if meta.enqueued_ms > 0 else 0)
    if pass_through_values(meta) == NO_VALUES:
        return raw
    return msgspec.msgpack.encode(msgspec.structs.replace(meta, **_WITHOUT_PASS_THROUGH))


def is_plain(meta: MessageMeta) -> bool:
    """Return whether a message has no group, delay or TTL."""
    return meta.group is None and not (meta.ready_at_ms or meta.expires_ms)


meta_key: Final = attrgetter(
    *(name for name in NewMessage.__struct_fields__ if name not in ("body", "dedupe_id", "moved"))
)
"""Returns equal tuples for new messages that would have the same meta if enqueued together."""


def build_meta(queue: str, message: NewMessage, now_ms: int, wall_ms: int) -> MessageMeta:
    """Build the meta of a message that is enqueued now. A copy is dated back to its publish."""
    age_ms = min(message.age_ms, now_ms) if message.age_ms else 0
    # Keyword arguments would be slower. `check_format` has verified the order of these fields.
    headers, *last_fields = pass_through_values(message)
    return MessageMeta(
        queue,
        now_ms - age_ms,
        message.wall_ms or wall_ms - age_ms,
        headers,
        message.group_id,
        message.priority,
        now_ms + message.delay_ms if message.delay_ms else 0,
        now_ms + message.ttl_ms if message.ttl_ms else 0,
        *last_fields,
    )


def complete_entry(entry: MessageEntry, raw: bytes) -> None:
    """Fill in the fields of an entry that the index omits, from a meta read from disk.

    Raise `msgspec.MsgspecError` if the meta is invalid.
    """
    meta = _decoder.decode(raw)
    if isinstance(meta, MessageMeta):
        entry.wall_ms, entry.pass_through = meta.wall_ms, pass_through_of(meta)


def build_entry(lsn: int, meta: MessageMeta, body: bytes | None, body_bytes: int) -> MessageEntry:
    """Build the entry for a stored message."""
    values = pass_through_values(meta)
    return MessageEntry(
        lsn,
        meta.queue,
        body,
        body_bytes,
        meta.enqueued_ms,
        meta.wall_ms,
        # This inlines `pass_through_of`, because a failover builds an entry for each message.
        NO_PASS_THROUGH if values == NO_VALUES else PassThrough(*values),
        meta.group,
        meta.priority and min(max(meta.priority, 0), 9),
        meta.ready_at_ms,
        meta.expires_ms,
    )
