"""Pending changes that the delivery machine batches and proposes for replication.

Each proposal builds its drafts, which are log entries that have no sequence number yet, and stores
the results to report when those entries commit.

Consecutive produce requests for one queue are combined, and so are consecutive removals.
"""

from collections.abc import Callable, Iterable
from typing import Final, final

from msgspec import Struct

from message_queue.core.delivery.backlog import PurgedBacklog
from message_queue.core.delivery.dedupe import DedupeWindow, Mark, MarkGroup, dedupe_key
from message_queue.core.delivery.message import (
    DEDUPE_WINDOW_MS,
    DedupeMark,
    DedupeMarks,
    MessageMeta,
    Settings,
    build_meta,
    encode_meta,
    meta_key,
)
from message_queue.core.delivery.results import Result
from message_queue.core.ids import GENERATED_ID_PREFIX, unpack_lsn
from message_queue.core.operations import NewMessage, Produce, Purge
from message_queue.core.replication import AckDraft, Draft, RunDraft, SetDraft
from message_queue.core.sequence_sets import SequenceSet, Spans

META_SHARING_MS: Final = 5
"""How long a meta, including its timestamp, may be reused for new messages."""
type LsnSpans = Iterable[tuple[int, int]]
"""Ranges of consecutive packed LSNs, each as (first, last)."""


class MetaCache:
    """A cache that lets similar messages, enqueued within `META_SHARING_MS`, share one meta.

    Messages that many clients send one at a time can then form a run, which is a single entry on
    the wire and in the log. Without sharing, every millisecond would start a new run.

    The cost is that a message's timestamp may be slightly earlier than its request. Messages with a
    delay or a TTL always get their own meta, so that neither ends early.
    """

    def __init__(self) -> None:
        self._key: object = None
        self._meta = MessageMeta("", 0, 0)
        self._encoded = b""

    def meta_for(
        self, queue: str, message: NewMessage, key: object, now_ms: int, wall_ms: int
    ) -> tuple[MessageMeta, bytes]:
        """Return the meta for a message that is enqueued now, and its encoding.

        `key` is the `meta_key` of the message.
        """
        meta = self._meta
        if (
            key == self._key
            and meta.queue == queue
            and 0 <= now_ms - meta.enqueued_ms <= META_SHARING_MS
        ):
            return meta, self._encoded
        meta = build_meta(queue, message, now_ms, wall_ms)
        encoded = encode_meta(meta)
        if not (message.delay_ms or message.ttl_ms):
            self._key, self._meta, self._encoded = key, meta, encoded
        return meta, encoded


class NewRun(Struct, eq=False, gc=False):
    """Consecutive new messages that share a meta."""

    meta: MessageMeta
    encoded: bytes
    bodies: list[bytes]


class ProduceRequest(Struct, frozen=True, gc=False):
    """One client's request within a `ProduceBatch`."""

    token: int
    batch: bool
    """The value of `Produce.batch`."""
    offset: int
    """The index of the request's first new message within the batch."""
    new_count: int
    """The number of the request's messages that are not duplicates."""
    duplicates: dict[int, Mark]
    """The marks of the request's duplicate messages, by their index in the request."""


@final
class ProduceBatch(Struct, eq=False):
    """Consecutive produce requests for one queue, which are stored as if they were one request."""

    queue: str
    requests: list[ProduceRequest] = []
    runs: list[NewRun] = []
    marks: list[tuple[int, str, bool]] = []
    """For each new dedupe ID, the index of its message within the batch, the ID, and `moved`."""
    mark_group: MarkGroup | None = None
    """The group of all `marks`, which are stored in one put. It is None if there are no marks."""
    messages: int = 0
    body_bytes: int = 0
    first_lsn: int = 0
    """The LSN of the first message, once the batch has been proposed."""

    def add(
        self,
        token: int,
        op: Produce,
        window: DedupeWindow,
        metas: MetaCache,
        now_ms: int,
        wall_ms: int,
    ) -> tuple[int, int]:
        """Add a request and reserve its dedupe IDs.

        Return the number of new messages and the total size of their bodies.
        """
        queue, runs = self.queue, self.runs
        offset = count = self.messages
        size = 0
        duplicates: dict[int, Mark] = {}
        run_key = None
        for message in op.messages:
            if message.dedupe_id is not None:
                key = dedupe_key(queue, message.dedupe_id, message.moved)
                mark = window.find(key, now_ms)
                if mark is not None:
                    duplicates[count - offset + len(duplicates)] = mark
                    continue
                if self.mark_group is None:
                    self.mark_group = window.start_group(queue, now_ms + DEDUPE_WINDOW_MS)
                window.add(key, self.mark_group, count)
                if not message.dedupe_id.startswith(GENERATED_ID_PREFIX):
                    self.mark_group.has_chosen_id = True
                self.marks.append((count, message.dedupe_id, message.moved))
            if (message_key := meta_key(message)) != run_key:
                run_key = message_key
                meta, encoded = metas.meta_for(queue, message, run_key, now_ms, wall_ms)
                if not runs or runs[-1].meta is not meta:
                    runs.append(NewRun(meta, encoded, []))
                bodies = runs[-1].bodies
            bodies.append(message.body)
            size += len(message.body)
            count += 1
        self.messages = count
        self.body_bytes += size
        self.requests.append(ProduceRequest(token, op.batch, offset, count - offset, duplicates))
        return count - offset, size

    def drafts(self) -> list[Draft]:
        """Return the drafts: first the runs of messages, then their dedupe marks."""
        drafts: list[Draft] = [RunDraft(run.encoded, tuple(run.bodies)) for run in self.runs]
        if self.mark_group is None:
            return drafts
        until_ms = self.mark_group.until_ms
        marks = tuple(
            [(dedupe_id, self.messages - offset, moved) for offset, dedupe_id, moved in self.marks]
        )
        meta: DedupeMark | DedupeMarks
        if len(marks) == 1:
            dedupe_id, distance, moved = marks[0]
            meta = DedupeMark(self.queue, dedupe_id, distance, until_ms, moved)
        else:
            meta = DedupeMarks(self.queue, marks, until_ms)
        return [*drafts, RunDraft(encode_meta(meta), (b"",))]

    def assign_lsns(self, first: int) -> int:
        """Assign consecutive LSNs, starting at `first`, and return the number of LSNs used."""
        self.first_lsn = first
        if self.mark_group is None:
            return self.messages
        self.mark_group.base_lsn, self.mark_group.lsn = first, first + self.messages
        return self.messages + 1


class PurgeProgress(Struct, eq=False):
    """A purge in progress.

    A purge removes messages in slices, with one record per slice. The next slice starts when the
    previous one has committed. This keeps every step short on both the leader and the followers.
    """

    token: int
    op: Purge
    upto: int
    """The last committed LSN when the purge began. Later messages and their marks are kept."""
    groups: list[MarkGroup]
    """The queue's dedupe IDs that have not been removed yet."""
    messages: int = 0
    """The number of messages that the purge has removed so far."""


@final
class RemovalBatch(Struct, eq=False):
    """Consecutive removals of messages, which are stored as one ack record."""

    spans: list[tuple[int, int]] = []
    """The (first, last) LSN spans. `drafts` sorts and merges them."""
    results: list[tuple[int, Result | None]] = []
    """The (token, result) pairs to report on commit."""
    purged: PurgedBacklog | None = None
    """Backlog messages that the same record removes."""
    purging: PurgeProgress | None = None
    """The purge to continue on commit."""
    expired: list[str] = []
    """The queue of each message that is removed because it expired."""
    purged_count: tuple[str, int] | None = None
    """The queue and the number of the messages that a purge removes with this record."""

    def drafts(self) -> list[Draft]:
        """Return the single ack draft that removes all the messages."""
        self.spans = merge_lsn_spans(self.spans)
        spans = unpack_spans(self.spans)
        if self.purged is not None:
            removed = self.purged.all()
            removed.update(SequenceSet(spans))
            spans = removed.spans()
        return [AckDraft(spans)]


class SettingChange(Struct, frozen=True):
    """A change to a queue's settings or to another setting of the partition, such as a note.

    `token` is 0 if no client awaits a result.
    """

    token: int
    result: Result
    draft: SetDraft
    queue: str | None = None
    settings: Settings | None = None
    """The new settings, or None if the queue is being deleted."""
    on_commit: Callable[[], object] | None = None
    on_reject: Callable[[], object] | None = None

    def drafts(self) -> list[Draft]:
        """Return the single draft that stores the setting."""
        return [self.draft]


type Proposal = ProduceBatch | RemovalBatch | SettingChange
"""A change that waits for its drafts to commit."""


# Spans of LSNs


def merge_lsn_spans(spans: LsnSpans) -> list[tuple[int, int]]:
    """Sort spans of packed LSNs and merge those that touch or overlap."""
    merged: list[tuple[int, int]] = []
    for first, last in sorted(spans):
        # Spans of different epochs never touch, because no epoch uses all its sequence numbers.
        if merged and first <= merged[-1][1] + 1:
            if last > merged[-1][1]:
                merged[-1] = (merged[-1][0], last)
        else:
            merged.append((first, last))
    return merged


def unpack_spans(spans: LsnSpans) -> Spans:
    """Convert merged spans of packed LSNs to the (epoch, first, last) form used in records."""
    return tuple([(*unpack_lsn(first), unpack_lsn(last)[1]) for first, last in spans])


def single_spans(lsns: Iterable[int]) -> list[tuple[int, int]]:
    """Return a span of length one for each LSN."""
    return [(lsn, lsn) for lsn in lsns]
