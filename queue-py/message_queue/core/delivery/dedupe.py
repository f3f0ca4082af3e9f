"""The dedupe window, which remembers the dedupe IDs produced in the last five minutes.

The clients give every message an ID, so a busy partition has millions of them. The window therefore
keeps only a 128-bit digest of each ID, and one object for all IDs of a batch.

The IDs themselves are in the index of every replica (see `message.DedupeMark`). A duplicate
succeeds even if the queue is full, because its original may be the message that filled the queue.
"""

from collections import deque
from hashlib import blake2b
from operator import attrgetter
from typing import Final

from msgspec import Struct

from message_queue.core.delivery.digest_table import DIGEST_BYTES, DigestTable
from message_queue.core.operations import Produce

ID_BYTES: Final = 36
"""The measured memory use of one ID in the window."""
GROUP_BYTES: Final = 350
"""The measured memory use of one `MarkGroup`."""
_HASHER: Final = blake2b(digest_size=DIGEST_BYTES)


class MarkGroup(Struct, eq=False, gc=False):
    """The dedupe IDs that one put stores, as a `DedupeMark` or as `DedupeMarks`."""

    number: int
    """The group's key in its window, which is never reused."""
    queue: str
    until_ms: int
    """The cluster time at which the dedupe IDs may be used again."""
    ids: int = 0
    """The number of dedupe IDs."""
    has_chosen_id: bool = False
    """Whether any ID lacks `GENERATED_ID_PREFIX`, so that an application may use it again."""
    base_lsn: int = 0
    """The log sequence number (LSN) from which the offsets of the IDs' messages count."""
    lsn: int = 0
    """The LSN of the put. Both LSNs are 0 until the put has been proposed for replication."""


class Mark(Struct, frozen=True, gc=False):
    """A reference to the message that has used a dedupe ID."""

    group: MarkGroup
    offset: int

    @property
    def message_lsn(self) -> int:
        """The LSN of the message, once it has been proposed."""
        return self.group.base_lsn + self.offset


def dedupe_key(queue: str, dedupe_id: str, moved: bool) -> bytes:
    """Return the digest of a dedupe ID. `moved` is whether the service created it for a move."""
    text = f"{'m' if moved else 'c'}{len(queue)}:{queue}{dedupe_id}"
    hasher = _HASHER.copy()  # This is faster than creating one with a digest size.
    hasher.update(text.encode())
    return hasher.digest()


class DedupeWindow:
    """The dedupe IDs in use in one partition."""

    def __init__(self) -> None:
        self._groups: dict[int, MarkGroup] = {}
        """The groups that were neither expired nor removed, by number."""
        self._order: deque[MarkGroup] = deque()
        """Those groups and the removed ones, sorted by `until_ms`.

        Appending keeps it sorted, because every window has the same length. A new leader restores
        groups out of order and then calls `sort`.
        """
        self._table = DigestTable(self._groups)
        """The group's number and the message's offset for each `dedupe_key`."""
        self._last_number = 0
        self.memory_bytes = 0
        """The approximate memory used by the window."""
        self.bytes_by_queue: dict[str, int] = {}
        """The share of `memory_bytes` of each queue that has a group."""

    def find(self, key: bytes, now_ms: int) -> Mark | None:
        """Return the mark of a `dedupe_key`, or None if there is none or it has expired."""
        record = self._table.find(key)
        if record is None:
            return None
        group = self._groups[record[0]]
        return Mark(group, record[1]) if group.until_ms > now_ms else None

    def start_group(self, queue: str, until_ms: int) -> MarkGroup:
        """Add an empty group and return it."""
        self._last_number += 1
        group = self._groups[self._last_number] = MarkGroup(self._last_number, queue, until_ms)
        self._order.append(group)
        self._charge(queue, GROUP_BYTES)
        return group

    def add(self, key: bytes, group: MarkGroup, offset: int) -> None:
        """Record that the message at `offset` from the group's `base_lsn` uses a `dedupe_key`."""
        if group.number in self._groups:
            self._table.add(key, group.number, offset)
            group.ids += 1
            self._charge(group.queue, ID_BYTES)

    def restore(self, group: MarkGroup, keys: list[tuple[bytes, int]]) -> None:
        """Fill a new group with (`dedupe_key`, offset) pairs, faster than with `add`."""
        self._table.add_all(keys, group.number)
        group.ids = len(keys)
        self._charge(group.queue, ID_BYTES * group.ids)

    def sort(self) -> None:
        """Restore the expiry order after groups were added out of order."""
        self._order = deque(sorted(self._order, key=attrgetter("until_ms")))

    def postpone(self, by_ms: int) -> None:
        """Extend all windows after a jump in cluster time. O(groups).

        Clients could not use the skipped time to retry their requests.
        """
        for group in self._order:
            group.until_ms += by_ms

    def next_ms(self) -> int | None:
        """Return when the next group may expire, or None if there are no groups. O(1)."""
        return self._order[0].until_ms if self._order else None

    def expire(self, now_ms: int) -> list[int]:
        """Forget expired IDs and return the LSNs of their marks, which the caller must ack."""
        expired = []
        while self._order and self._order[0].until_ms <= now_ms:
            expired.append(self._order.popleft())
        return self.remove(expired)

    def groups_to_purge(self, queue: str, upto: int) -> list[MarkGroup]:
        """Return the groups that a purge of a queue's LSNs up to `upto` removes. O(groups).

        Generated IDs stay, because a late copy of a request would otherwise undo the purge.
        """
        return [
            group
            for group in self._groups.values()
            if group.queue == queue and group.has_chosen_id and 0 < group.lsn <= upto
        ]

    def remove(self, groups: list[MarkGroup]) -> list[int]:
        """Forget groups and return the LSNs of their marks, which the caller must ack."""
        mark_lsns = []
        for group in groups:
            if self._groups.pop(group.number, None) is not None:
                self._charge(group.queue, -GROUP_BYTES - ID_BYTES * group.ids)
                if group.lsn:
                    mark_lsns.append(group.lsn)
        if groups and not self._groups:  # Only insertions reclaim the table's memory.
            self._table = DigestTable(self._groups)
        return mark_lsns

    def _charge(self, queue: str, size_bytes: int) -> None:
        self.memory_bytes += size_bytes
        if total := self.bytes_by_queue.pop(queue, 0) + size_bytes:
            self.bytes_by_queue[queue] = total


def count_new(op: Produce, window: DedupeWindow, now_ms: int) -> int:
    """Count the messages in a request that duplicate neither a stored message nor each other."""
    seen_keys: set[bytes] = set()
    new_count = 0
    for message in op.messages:
        if message.dedupe_id is not None:
            key = dedupe_key(op.queue, message.dedupe_id, message.moved)
            if key in seen_keys or window.find(key, now_ms) is not None:
                continue
            seen_keys.add(key)
        new_count += 1
    return new_count


def is_all_duplicates(op: Produce, window: DedupeWindow, now_ms: int) -> bool:
    """Return whether every message in a request is a duplicate, so that nothing would be stored."""
    return op.messages[0].dedupe_id is not None and not count_new(op, window, now_ms)
