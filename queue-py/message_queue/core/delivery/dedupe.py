"""The dedupe window."""

from __future__ import annotations

from collections import deque

from msgspec import Struct

from message_queue.core.operations import (
    Produce,
)

Key = tuple[str, str, bool]
"""(queue, id, whether it is a move's)"""


class Mark(Struct, eq=False, gc=False):
    """One id in use."""

    message_lsn: int
    """0: not proposed yet, as `mark_lsn`."""
    mark_lsn: int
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
        """Forget ids whose window closed; the LSNs of their marks, to be acked."""
        closed = []
        while self._order and self._order[0][0] <= now_ms:
            until_ms, key = self._order.popleft()
            mark = self._marks.get(key)
            if mark is not None and mark.until_ms == until_ms:
                del self._marks[key]
                closed.append(mark.mark_lsn)
        return closed

    def keys(self) -> list[Key]:
        """All that are in use, the oldest first."""
        return list(self._marks)

    def purge(self, keys: list[Key], queue: str, upto: int) -> list[int]:
        """Of these ids, forget those of a queue's messages up to an LSN; their marks' LSNs."""
        marks = self._marks
        return [
            marks.pop(key).mark_lsn
            for key in keys
            if key[0] == queue and key in marks and 0 < marks[key].message_lsn <= upto
        ]

    def __len__(self) -> int:
        return len(self._marks)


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
