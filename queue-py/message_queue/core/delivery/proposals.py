"""Proposals."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, final

import msgspec
from msgspec import Struct

from message_queue.core.delivery.backlog import PurgedBacklog
from message_queue.core.delivery.dedupe import DedupeWindow, Key, Mark
from message_queue.core.delivery.message import (
    DEDUPE_WINDOW_MS,
    DedupeMark,
    MessageMeta,
    Settings,
    alike,
    encode_meta,
    meta_of,
)
from message_queue.core.ids import unpack_lsn
from message_queue.core.operations import (
    Answer,
    NewMessage,
    Produce,
    Purge,
)
from message_queue.core.replication import AckDraft, Draft, PutDraft, RunDraft, SetDraft
from message_queue.core.sequence_sets import SequenceSet, Spans

SHARED_MS: Final = 5
"""So long may a message pass for enqueued together with one before it."""
LsnSpans = Iterable[tuple[int, int]]
"""(first, last) of LSNs that follow each other."""


class Metas:
    """Gives messages their metas, and those that come within `SHARED_MS` and differ in nothing but
    their bodies the same one. So what many clients send one by one becomes a run as well, of one
    entry on the wire, in the log and in every index, where each millisecond would begin another.
    The price: a message's time may be that much before its request came. What has a delay or a
    lifetime, which are to last as long as they were asked for, has a meta of its own."""

    __slots__ = ("_encoded", "_like", "_meta")

    def __init__(self) -> None:
        self._like: NewMessage | None = None
        self._meta = MessageMeta("", 0, 0)
        self._encoded = b""

    def of(
        self, queue: str, message: NewMessage, now_ms: int, wall_ms: int
    ) -> tuple[MessageMeta, bytes]:
        """The meta of a message that is enqueued now, and its encoding."""
        like, meta = self._like, self._meta
        if (
            like is not None
            and meta.queue == queue
            and 0 <= now_ms - meta.enqueued_ms <= SHARED_MS
            and alike(like, message)
        ):
            return meta, self._encoded
        meta = meta_of(queue, message, now_ms, wall_ms)
        encoded = encode_meta(meta)
        if not (message.delay_ms or message.ttl_ms):
            self._like = msgspec.structs.replace(message, body=b"")
            self._meta, self._encoded = meta, encoded
        return meta, encoded


class NewRun(Struct, eq=False, gc=False):
    """Messages that follow each other and share a meta."""

    meta: MessageMeta
    encoded: bytes
    bodies: list[bytes]


class ProduceRequest(Struct, frozen=True, gc=False):
    """One client's part of an `Intake`."""

    token: int
    batch: bool
    """Its answer names a list."""
    offset: int
    """Of its first new message's seq, from the intake's first."""
    new: int
    repeated: dict[int, Mark]
    """By their place in the request: messages that repeat an earlier one."""


@final
class Intake(Struct, eq=False):
    """Produces for one queue that came one after the other. They are stored, and enter the queue,
    as if one client had sent them all."""

    queue: str
    requests: list[ProduceRequest] = []
    runs: list[NewRun] = []
    marks: list[tuple[int, Key, Mark]] = []
    """With the offset of their message's seq."""
    messages: int = 0
    body_bytes: int = 0

    def add(
        self, token: int, op: Produce, window: DedupeWindow, metas: Metas, now_ms: int, wall_ms: int
    ) -> tuple[int, int]:
        """One more request. Its dedupe ids are in use from now on. How many messages are new, and
        the bytes of their bodies."""
        queue, runs = self.queue, self.runs
        offset = count = self.messages
        size = 0
        repeated: dict[int, Mark] = {}
        like: NewMessage | None = None
        for message in op.messages:
            if message.dedupe_id is not None:
                key = (queue, message.dedupe_id, message.moved)
                mark = window.find(key, now_ms)
                if mark is not None:
                    repeated[count - offset + len(repeated)] = mark
                    continue
                mark = Mark(0, 0, now_ms + DEDUPE_WINDOW_MS)
                window.add(key, mark)
                self.marks.append((count, key, mark))
            if like is None or not alike(like, message):
                like = message
                meta, encoded = metas.of(queue, message, now_ms, wall_ms)
                if not runs or runs[-1].meta is not meta:
                    runs.append(NewRun(meta, encoded, []))
                bodies = runs[-1].bodies
            bodies.append(message.body)
            size += len(message.body)
            count += 1
        self.messages = count
        self.body_bytes += size
        self.requests.append(ProduceRequest(token, op.batch, offset, count - offset, repeated))
        return count - offset, size

    def drafts(self) -> list[Draft]:
        drafts: list[Draft] = [RunDraft(run.encoded, tuple(run.bodies)) for run in self.runs]
        for at, (offset, (queue, dedupe_id, moved), mark) in enumerate(self.marks, self.messages):
            meta = DedupeMark(queue, dedupe_id, at - offset, mark.until_ms, moved)
            drafts.append(PutDraft(encode_meta(meta), b""))
        return drafts

    def proposed(self, first: int) -> int:
        """Its drafts have the LSNs from `first` on. How many they are."""
        for lsn, (offset, _, mark) in enumerate(self.marks, first + self.messages):
            mark.message_lsn, mark.mark_lsn = first + offset, lsn
        return self.messages + len(self.marks)


class Purging(Struct, eq=False):
    """A purge. Each slice is a record, and the next is cut when it is stored, so that neither the
    leader nor a follower has much to do in one step."""

    token: int
    op: Purge
    upto: int
    """The last LSN that was stored when it began. A message that was on its way to the disks stays,
    and so does its mark."""
    keys: list[Key]
    """Of the dedupe window, yet to be looked at."""
    messages: int = 0


@final
class Settling(Struct, eq=False):
    """Ends of messages that came one after the other: one record for all of them."""

    spans: list[tuple[int, int]] = []
    """(first, last) of LSNs; sorted and disjoint once the record is made."""
    answers: list[tuple[int, Answer | None]] = []
    """By token, for when it is stored."""
    purged: PurgedBacklog | None = None
    """Messages of a backlog that end with it."""
    purging: Purging | None = None
    """Goes on when it is stored."""
    expired: int = 0
    """How many of them time has ended."""

    def drafts(self) -> list[Draft]:
        self.spans = joined(self.spans)
        spans = unpacked(self.spans)
        if self.purged is not None:
            ending = self.purged.all()
            ending.update(SequenceSet(spans))
            spans = ending.spans()
        return [AckDraft(spans)]


class Configuring(Struct, frozen=True):
    """A setting: of a queue, or a note for the next leader. `token` 0: nobody asked."""

    token: int
    answer: Answer
    draft: SetDraft
    queue: str | None = None
    settings: Settings | None = None
    """None: the queue is deleted."""

    def drafts(self) -> list[Draft]:
        return [self.draft]


Proposal = Intake | Settling | Configuring
"""What waits for its drafts to be stored."""


# --- spans of LSNs --------------------------------------------------------------------------------


def joined(spans: LsnSpans) -> list[tuple[int, int]]:
    """(first, last) of packed LSNs: sorted, joined where they touch or overlap."""
    out: list[tuple[int, int]] = []
    for first, last in sorted(spans):
        # No epoch has so many records that the next one's LSNs would follow on its own.
        if out and first <= out[-1][1] + 1:
            if last > out[-1][1]:
                out[-1] = (out[-1][0], last)
        else:
            out.append((first, last))
    return out


def unpacked(spans: LsnSpans) -> Spans:
    """What `joined` gave, as records have it."""
    return tuple([(*unpack_lsn(first), unpack_lsn(last)[1]) for first, last in spans])


def singly(lsns: Iterable[int]) -> list[tuple[int, int]]:
    """LSNs as spans of one each."""
    return [(lsn, lsn) for lsn in lsns]
