"""What a produce stores: its messages in runs of those that are alike, then its dedupe marks; and
the dedupe window, which knows what was produced within the last five minutes."""

from __future__ import annotations

from collections import deque
from typing import Final, final

import msgspec
from msgspec import Struct

from message_queue.core.delivery.message import (
    DEDUPE_WINDOW_MS,
    DedupeMark,
    MessageMeta,
    alike,
    encode_meta,
    meta_of,
)
from message_queue.core.operations import NewMessage, Produce
from message_queue.core.replication import Draft, PutDraft, RunDraft

SHARED_MS: Final = 5
"""So long may a message pass for enqueued together with one before it."""
Key = tuple[str, str, bool]
"""(queue, id, whether it is a move's)"""


class Mark(Struct, eq=False, gc=False):
    """One id in use."""

    message_dot: int
    """0: not proposed yet, as `mark_dot`."""
    mark_dot: int
    until_ms: int


class DedupeWindow:
    """Invariant: `_order` names every mark in `_marks`, sorted by `until_ms` (the window has one
    length; after a takeover, `sort` sees to it)."""

    def __init__(self) -> None:
        self._marks: dict[Key, Mark] = {}
        self._order: deque[tuple[int, Key]] = deque()

    def find(self, key: Key, now_ms: int) -> Mark | None:
        """The mark of an id, if its window is open."""
        mark = self._marks.get(key)
        return mark if mark is not None and mark.until_ms > now_ms else None

    def add(self, key: Key, mark: Mark) -> None:
        """An id is used from now on."""
        self._marks[key] = mark
        self._order.append((mark.until_ms, key))

    def sort(self) -> None:
        """Marks were added out of order."""
        self._order = deque(sorted(self._order))

    def postpone(self, by_ms: int) -> None:
        """Cluster time jumped: whoever may repeat what was not answered had no time for it.
        O(marks)."""
        for mark in self._marks.values():
            mark.until_ms += by_ms
        self._order = deque(sorted((mark.until_ms, key) for key, mark in self._marks.items()))

    def next_ms(self) -> int | None:
        """When `expire` next has something to do; None: never. O(1)."""
        return self._order[0][0] if self._order else None

    def expire(self, now_ms: int) -> list[int]:
        """Forget ids whose window closed; the dots of their marks, to be acked."""
        closed = []
        while self._order and self._order[0][0] <= now_ms:
            until_ms, key = self._order.popleft()
            mark = self._marks.get(key)
            if mark is not None and mark.until_ms == until_ms:
                del self._marks[key]
                closed.append(mark.mark_dot)
        return closed

    def keys(self) -> list[Key]:
        """All that are in use, the oldest first."""
        return list(self._marks)

    def purge(self, keys: list[Key], queue: str, upto: int) -> list[int]:
        """Of these ids, forget those of a queue's messages up to a dot; the dots of their marks."""
        marks = self._marks
        return [
            marks.pop(key).mark_dot
            for key in keys
            if key[0] == queue and key in marks and 0 < marks[key].message_dot <= upto
        ]

    def __len__(self) -> int:
        return len(self._marks)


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
        """Its drafts have the dots from `first` on. How many they are."""
        for dot, (offset, _, mark) in enumerate(self.marks, first + self.messages):
            mark.message_dot, mark.mark_dot = first + offset, dot
        return self.messages + len(self.marks)


def count_new(op: Produce, window: DedupeWindow, now_ms: int) -> int:
    """How many of a request's messages repeat none that is stored, nor each other."""
    used: set[Key] = set()
    new = 0
    for message in op.messages:
        if message.dedupe_id is not None:
            key = (op.queue, message.dedupe_id, message.moved)
            if key in used or window.find(key, now_ms) is not None:
                continue
            used.add(key)
        new += 1
    return new


def repeats(op: Produce, window: DedupeWindow, now_ms: int) -> bool:
    """Whether a request stores nothing: all of it is there."""
    return op.messages[0].dedupe_id is not None and not count_new(op, window, now_ms)
