"""The dedupe window, which remembers the dedupe IDs produced in the last five minutes."""

from __future__ import annotations

from collections import deque

from msgspec import Struct

from message_queue.core.operations import (
    Produce,
)

DedupeKey = tuple[str, str, bool]
"""The queue, the dedupe ID, and whether the service created the ID to move a message."""


class Mark(Struct, eq=False, gc=False):
    """The in-memory record of a dedupe ID that is in use. `DedupeMark` is its stored form."""

    message_lsn: int
    """The log sequence number (LSN) of the message.

    This field and `mark_lsn`, the LSN of the stored mark, are 0 until the message has been proposed
    for replication.
    """
    mark_lsn: int
    until_ms: int
    """The cluster time at which the dedupe ID may be used again."""


class DedupeWindow:
    """The dedupe IDs in use in one partition.

    `_order` lists every mark, sorted by `until_ms`. Appending keeps it sorted, to within the few
    milliseconds for which a batch is open, because every window has the same length. A new leader
    restores marks out of order and then calls `sort`.
    """

    def __init__(self) -> None:
        self._marks: dict[DedupeKey, Mark] = {}
        self._order: deque[tuple[int, DedupeKey]] = deque()

    def find(self, key: DedupeKey, now_ms: int) -> Mark | None:
        """Return the mark of a dedupe ID, or None if there is none or it has expired."""
        mark = self._marks.get(key)
        return mark if mark is not None and mark.until_ms > now_ms else None

    def add(self, key: DedupeKey, mark: Mark) -> None:
        """Record that a dedupe ID is in use."""
        self._marks[key] = mark
        self._order.append((mark.until_ms, key))

    def sort(self) -> None:
        """Restore the expiry order after marks were added out of order."""
        self._order = deque(sorted(self._order))

    def postpone(self, by_ms: int) -> None:
        """Extend all windows after a jump in cluster time. O(marks).

        Clients could not use the skipped time to retry their requests.
        """
        for mark in self._marks.values():
            mark.until_ms += by_ms
        self._order = deque(sorted((mark.until_ms, key) for key, mark in self._marks.items()))

    def next_ms(self) -> int | None:
        """Return when the next mark may expire, or None if there are no marks. O(1)."""
        return self._order[0][0] if self._order else None

    def expire(self, now_ms: int) -> list[int]:
        """Forget expired IDs and return the LSNs of their marks, which the caller must ack."""
        mark_lsns = []
        while self._order and self._order[0][0] <= now_ms:
            until_ms, key = self._order.popleft()
            mark = self._marks.get(key)
            if mark is not None and mark.until_ms == until_ms:
                del self._marks[key]
                mark_lsns.append(mark.mark_lsn)
        return mark_lsns

    def keys(self) -> list[DedupeKey]:
        """Return the keys of all marks, oldest first."""
        return list(self._marks)

    def purge(self, keys: list[DedupeKey], queue: str, upto: int) -> list[int]:
        """Forget those of `keys` that belong to messages of `queue` with an LSN up to `upto`.

        Return the LSNs of their marks.
        """
        marks = self._marks
        return [
            marks.pop(key).mark_lsn
            for key in keys
            if key[0] == queue and key in marks and 0 < marks[key].message_lsn <= upto
        ]

    def __len__(self) -> int:
        return len(self._marks)


def count_new(op: Produce, window: DedupeWindow, now_ms: int) -> int:
    """Count the messages in a request that duplicate neither a stored message nor each other."""
    seen_keys: set[DedupeKey] = set()
    new_count = 0
    for message in op.messages:
        if message.dedupe_id is not None:
            key = (op.queue, message.dedupe_id, message.moved)
            if key in seen_keys or window.find(key, now_ms) is not None:
                continue
            seen_keys.add(key)
        new_count += 1
    return new_count


def is_all_duplicates(op: Produce, window: DedupeWindow, now_ms: int) -> bool:
    """Return whether every message in a request is a duplicate, so that nothing would be stored."""
    return op.messages[0].dedupe_id is not None and not count_new(op, window, now_ms)
