"""A message: the states of its life at its leader, and what is stored of it.

Every change of state goes through this table:

```
            stored                 delay ends / group's turn
  (nothing) ──────▶ DELAYED ───────────────────────────────▶ READY ◀─────────────┐
      │                ▲                                     │   ▲               │
      │                │ nack with delay                taken│   │lease ends,    │the settling
      ├──────▶ BEHIND ─┼──▶ (READY or DELAYED)               ▼   │nack           │was refused
      │     (its group │                                   LEASED┘               │
      │      is busy)  └─────────────────────────────────────┤                   │
      │                                                      │ack, dead letter   │
      └──────▶ READY          ack, ttl, purge: from anywhere ▼                   │
                                                          SETTLING ──────────────┘
                                                             │ its end is stored on a majority
                                                             ▼
                                                           GONE
```

What is stored is a put of the replication: a body, and a `meta` that is small, kept in memory on
every replica, and opaque to the replication.
"""

from __future__ import annotations

from enum import IntEnum, StrEnum
from functools import lru_cache
from typing import Final, final

import msgspec
from msgspec import Struct

from message_queue.core.operations import NewMessage
from message_queue.core.placement.ring import stable_hash

MAX_LEASE_MS = 12 * 3600 * 1000
"""A delivery may be extended to this long in total, as in SQS."""
MIN_PREFETCH_LEASE_MS = 100
"""A client that fetches ahead needs time to extend, whatever the queue's `visibility_ms`."""
DEFAULT_VISIBILITY_MS = 30_000
DEFAULT_MAX_DELIVERIES = 5
DEAD_SUFFIX = ".dead"
MAX_NAME_BYTES = 256
PRIORITIES = 10
DEDUPE_WINDOW_MS = 5 * 60 * 1000


class State(IntEnum):
    """Where a message stands. The leader's memory only: what is durable is stored or gone."""

    BEHIND = 0
    """An earlier message of its group has not left yet."""
    DELAYED = 1
    READY = 2
    LEASED = 3
    SETTLING = 4
    """Its end (ack, expiry, dead letter, purge) was decided and is being made durable."""
    GONE = 5


# Looking a member up in its class costs as much as three calls (Python 3.11).
BEHIND, DELAYED, READY, LEASED, SETTLING, GONE = State

ALLOWED: dict[State, frozenset[State]] = {
    BEHIND: frozenset({DELAYED, READY, SETTLING}),
    DELAYED: frozenset({DELAYED, READY, SETTLING}),
    READY: frozenset({DELAYED, LEASED, SETTLING}),
    LEASED: frozenset({LEASED, DELAYED, READY, SETTLING}),
    SETTLING: frozenset({READY, LEASED, DELAYED, BEHIND, GONE}),
    GONE: frozenset(),
}
"""From each state, the states that may follow. A record of another node's ack (takeover) goes
through SETTLING like any other."""


class Settings(msgspec.Struct, frozen=True, omit_defaults=False):
    """What `PUT /queues/{q}` sets. None: no limit. A message is dead-lettered when it has both a
    number of deliveries and a place to go to."""

    visibility_ms: int = DEFAULT_VISIBILITY_MS
    max_deliveries: int | None = DEFAULT_MAX_DELIVERIES
    dead_letter: str | None = None
    retention_ms: int | None = None
    max_length: int | None = None
    sqs: dict[str, str] | msgspec.UnsetType = msgspec.UNSET
    """What only clients of SQS set: its attributes and tags. Nothing here goes by it."""


def default_settings(queue: str) -> Settings:
    """Settings of a queue that nobody configured. A dead letter queue keeps what it holds."""
    if queue.endswith(DEAD_SUFFIX):
        return Settings(max_deliveries=None)
    return Settings(dead_letter=dead_letter_queue(queue))


def dead_letter_queue(queue: str) -> str:
    """`<queue>.dead`; of a name too long for that, its beginning and a hash of the whole."""
    name = queue + DEAD_SUFFIX
    if len(name.encode()) <= MAX_NAME_BYTES:
        return name
    tail = f"~{stable_hash(queue):016x}{DEAD_SUFFIX}"
    kept = queue.encode()[: MAX_NAME_BYTES - len(tail)].decode(errors="ignore")
    return kept + tail


@final
class Entry(msgspec.Struct, eq=False, gc=False):
    """One held message. Mutable, owned by exactly one `PartitionQueues`.

    `lsn` orders messages: it packs the epoch and the sequence number under which the record was
    stored. `body` and `headers` are JSON texts; `body` is None while it lies only on disk.
    Times are cluster time in milliseconds.
    """

    lsn: int
    queue: str
    body: bytes | None
    body_bytes: int
    enqueued_ms: int
    wall_ms: int = 0
    """The leader's wall clock when it was enqueued: for people, decides nothing."""
    headers: bytes | None = None
    origin: bytes | None = None
    """JSON members that tell a dead letter's past."""
    group: str | None = None
    priority: int = 0
    ready_at_ms: int = 0
    expires_ms: int = 0
    """0: never (the queue's retention may still end it)."""

    state: State = GONE
    attempt: int = 0
    """How often it was delivered."""
    unseen: int = 0
    """Deliveries of these of which no work came: they do not count, but no other bears their
    number. Invariant: unseen <= attempt."""
    prefetched: bool = False
    """Its last consumer is not known to have begun. In READY: so that delivery is in `unseen`."""
    suspect: bool = False
    """Its last consumer vanished at work, and one more failure will be the last."""
    epoch: int = 0
    """Of the leader that made the last delivery; with `attempt` it is the receipt."""
    leased_ms: int = 0
    due_ms: int = 0
    """When the present delay or lease ends. In READY: when the last lease ended, 0 if the message
    was given back: then its old holder cannot take the lease up again."""

    @property
    def seen(self) -> int:
        """The attempt that consumers are told of, and `max_deliveries` is held against."""
        return self.attempt - self.unseen

    def given_back(self) -> None:
        """By its consumer, before the lease ended."""
        self.due_ms = 0
        self.prefetched = False


class Receipt(msgspec.Struct, frozen=True, order=True, gc=False):
    """Names one delivery of a message. Order: a greater receipt is a later delivery."""

    epoch: int
    attempt: int

    def __str__(self) -> str:
        return f"{self.epoch}.{self.attempt}"


NEVER_GIVEN = Receipt(-1, -1)
"""Overtaken by whatever was or will be delivered."""


@lru_cache(maxsize=256)
def parse_receipt(text: str) -> Receipt:
    """The receipt that `str` gave; `NEVER_GIVEN` when the text is none of ours."""
    epoch, lsn, attempt = text.partition(".")
    if not (lsn and len(text) <= 40 and epoch.isdecimal() and attempt.isdecimal()):
        return NEVER_GIVEN
    if not (epoch.isascii() and attempt.isascii()):
        return NEVER_GIVEN
    return Receipt(int(epoch), int(attempt))


class Verdict(StrEnum):
    """What became of an ack, nack or extend."""

    DONE = "done"
    UNKNOWN = "unknown"
    """Not held. Whether it ever was is the replication's to say."""
    SETTLING = "settling"
    """Its end is already under way: wait for that one."""
    OVERTAKEN = "overtaken"
    """A later delivery of it exists; this receipt settles nothing."""
    NOT_LEASED = "not leased"
    TOO_LONG = "too long"
    """The extension would pass `MAX_LEASE_MS` in total."""


DONE: Final = Verdict.DONE


class Ended(StrEnum):
    """Why the machine itself ends a message."""

    EXPIRED = "expired"
    EXHAUSTED = "max_deliveries"


EXPIRED, EXHAUSTED = Ended


class Ending(msgspec.Struct, frozen=True, gc=False):
    """A message that the machine decided to end; already SETTLING. The node makes it durable
    (for EXHAUSTED: stores it in the dead letter queue first), then calls `gone`."""

    entry: Entry
    reason: Ended


class Counts(msgspec.Struct, frozen=True):
    """What `GET /queues/{q}` shows."""

    ready: int
    in_flight: int
    delayed: int
    bytes: int
    oldest_ms: int | None
    waiters: int
    arrived: int = 0


# --- what is stored ------------------------------------------------------------------------------


class MessageMeta(Struct, frozen=True, array_like=True, tag=1):
    """A message but for its body. Times as in `Entry`."""

    queue: str
    enqueued_ms: int
    wall_ms: int
    headers: bytes | None = None
    group: str | None = None
    priority: int = 0
    ready_at_ms: int = 0
    expires_ms: int = 0
    origin: bytes | None = None


class DedupeMark(Struct, frozen=True, array_like=True, tag=2):
    """Remembers that a `dedupe_id` was used, after its message is long acked. It is a put of its
    own, stored in one batch with its message and acked when the window closes: so the window
    survives whatever messages survive, with no machinery of its own."""

    queue: str
    dedupe_id: str
    back: int
    """The message's seq is the mark's minus this."""
    until_ms: int
    moved: bool = False
    """A move's, not a client's: the same text means something else."""


class Plain(Struct, frozen=True, gc=False):
    """A message of which nothing else matters until it is delivered: no group, no delay, no
    lifetime of its own."""

    queue: str
    priority: int
    enqueued_ms: int


Meta = MessageMeta | DedupeMark
PRIORITY_BITS: Final = 4
SHORT_BYTES: Final = 128
UNREADABLE_BYTES: Final = 256
"""Kept of a meta that nobody can read, to report it."""
_decoder: Final[msgspec.msgpack.Decoder[Meta]] = msgspec.msgpack.Decoder(Meta)
_encoder: Final = msgspec.msgpack.Encoder()


def encode_meta(meta: Meta) -> bytes:
    """For `PutDraft.meta`."""
    return _encoder.encode(meta)


def decode_meta(raw: bytes) -> Meta:
    """What `encode_meta` gave. Raises msgspec.MsgspecError."""
    return _decoder.decode(raw)


def digest(raw: bytes) -> Plain | bytes:
    """What a node keeps in memory of a stored put: a million of them must fit. Of a message that is
    not plain: its meta without headers and past, which stay on disk beside the body."""
    # Plain messages that were stored together have one and the same meta.
    return _digest_short(raw) if len(raw) <= SHORT_BYTES else _digest(raw)


def _digest(raw: bytes) -> Plain | bytes:
    try:
        meta = _decoder.decode(raw)
    except msgspec.MsgspecError:
        return raw[:UNREADABLE_BYTES]
    if not isinstance(meta, MessageMeta):
        return raw
    if waits_for_nothing(meta):
        return Plain(meta.queue, min(max(meta.priority, 0), 9), max(0, meta.enqueued_ms))
    if meta.headers is None and meta.origin is None:
        return raw
    return _encoder.encode(msgspec.structs.replace(meta, headers=None, origin=None))


_digest_short = lru_cache(maxsize=256)(_digest)


def waits_for_nothing(meta: MessageMeta) -> bool:
    """Whether it is `Plain`."""
    return meta.group is None and not (meta.ready_at_ms or meta.expires_ms)


def alike(one: NewMessage, other: NewMessage) -> bool:
    """Whether two messages that are sent together have the same meta."""
    return (
        one.headers == other.headers
        and one.priority == other.priority
        and one.delay_ms == other.delay_ms
        and one.ttl_ms == other.ttl_ms
        and one.group_id == other.group_id
        and one.origin == other.origin
    )


def meta_of(queue: str, message: NewMessage, now_ms: int, wall_ms: int) -> MessageMeta:
    """The meta of a message that is enqueued now."""
    return MessageMeta(
        queue=queue,
        enqueued_ms=now_ms,
        wall_ms=wall_ms,
        headers=message.headers,
        group=message.group_id,
        priority=message.priority,
        ready_at_ms=now_ms + message.delay_ms if message.delay_ms else 0,
        expires_ms=now_ms + message.ttl_ms if message.ttl_ms else 0,
        origin=message.origin,
    )


def complete(entry: Entry, raw: bytes) -> None:
    """An entry whose body was read from disk learns the rest of its meta with it. Raises
    msgspec.MsgspecError."""
    meta = _decoder.decode(raw)
    if isinstance(meta, MessageMeta):
        entry.wall_ms, entry.headers, entry.origin = meta.wall_ms, meta.headers, meta.origin


def entry_of(lsn: int, meta: MessageMeta, body: bytes | None, body_bytes: int) -> Entry:
    """The leader's view of a stored message."""
    return Entry(
        lsn,
        meta.queue,
        body,
        body_bytes,
        meta.enqueued_ms,
        meta.wall_ms,
        meta.headers,
        meta.origin,
        meta.group,
        meta.priority and min(max(meta.priority, 0), 9),
        meta.ready_at_ms,
        meta.expires_ms,
    )
