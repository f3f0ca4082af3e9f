"""A heap of deadlines in cluster time that are cheap to change.

An item's `due_ms` may change at any time. Postponing a deadline, as every keepalive does, needs no
heap operation: the old entry fires early and is reinserted then. Setting an earlier deadline adds a
second entry, and the old entry is ignored when it fires.

Entries are sorted by `(due_ms, order)`. If only some of the due items are taken, every node
therefore takes the same ones.
"""

from heapq import heapify, heappop, heappush
from typing import Protocol

_MIN_STALE_ENTRIES = 1024  # Fewer stale entries than this are not worth removing.
NO_LIMIT = 1 << 62


class Timed(Protocol):
    """An item that a `TimerHeap` can track."""

    due_ms: int  # 0 if there is no deadline.
    timer_ms: int  # The time of the item's earliest heap entry, or 0 if it has none.

    @property
    def order(self) -> tuple[int, str]:
        """A unique key that orders items with the same deadline identically on every node."""
        ...


class TimerHeap[T: Timed]:
    """A priority queue of items, ordered by deadline."""

    __slots__ = ("_heap", "_push_count", "_stale_count")

    def __init__(self) -> None:
        # Entries are (due time, *order, push count, item). The push count is unique, so sorting
        # never has to compare two items.
        self._heap: list[tuple[int, int, str, int, T]] = []
        self._push_count = 0
        self._stale_count = 0  # An upper bound on the number of stale entries.

    def schedule(self, item: T) -> None:
        """Track an item's deadline. Call this after setting `item.due_ms`."""
        due_ms = item.due_ms
        if not due_ms:
            self.cancel(item)
        elif not item.timer_ms or due_ms < item.timer_ms:
            if item.timer_ms:
                self._mark_stale()
            item.timer_ms = due_ms
            self._push_count += 1
            heappush(self._heap, (due_ms, *item.order, self._push_count, item))

    def cancel(self, item: T) -> None:
        """Clear an item's deadline."""
        item.due_ms = 0
        if item.timer_ms:
            self._mark_stale()

    def take_due(self, now_ms: int, limit: int = NO_LIMIT) -> list[T]:
        """Remove and return up to `limit` items that are due, sorted by `(due_ms, order)`."""
        heap = self._heap
        due_items: list[T] = []
        while heap and heap[0][0] <= now_ms and len(due_items) < limit:
            entry_ms, rank, name, _, item = heappop(heap)
            if item.timer_ms != entry_ms:
                continue  # An earlier entry superseded this one.
            item.timer_ms = 0
            if item.due_ms == entry_ms and item.order == (rank, name):
                due_items.append(item)
            elif item.due_ms:
                self.schedule(item)  # The item's deadline or order has changed.
        return due_items

    def next_ms(self) -> int | None:
        """Return a lower bound on the next deadline, or `None` if there are no deadlines."""
        heap = self._heap
        while heap:
            entry_ms, _, _, _, item = heap[0]
            if item.timer_ms == entry_ms and item.due_ms:
                return entry_ms
            heappop(heap)
            if item.timer_ms == entry_ms:
                item.timer_ms = 0
        return None

    def discard_entries(self, limit: int) -> bool:
        """Discard up to `limit` arbitrary entries, and return whether any remain."""
        del self._heap[-limit:]
        return bool(self._heap)

    def _mark_stale(self) -> None:
        """Count one more stale entry, and rebuild the heap if most entries may be stale."""
        self._stale_count += 1
        if self._stale_count > _MIN_STALE_ENTRIES and self._stale_count > len(self._heap) // 2:
            self._stale_count = 0
            live_entries = [
                entry for entry in self._heap if entry[-1].due_ms and entry[-1].timer_ms == entry[0]
            ]
            for entry in self._heap:
                if not entry[-1].due_ms:
                    entry[-1].timer_ms = 0
            self._heap = live_entries
            heapify(self._heap)
