"""Eviction policies: containers for the cached lines that choose which line to evict.

Both policies are dicts from key to line, so a hit is a single lookup. Every operation takes O(1)
time. For S3-FIFO this is amortized, because skipping a line during eviction consumes one of its
recorded accesses. Only `touch` raises a line's priority, and only client calls use it.

Callers of `touch` also set `Line.last_used`, which lets `ranked` sort the lines incrementally.
Copying the order from the OrderedDict instead would block the event loop for 70 ms with 100,000
lines.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import chain, count

from mesi_cache.core.cache.line import Line
from mesi_cache.core.settings import Policy

SORT_CHUNK_SIZE = 1_000
next_use = count().__next__  # Returns an increasing timestamp for `Line.last_used`.


class Lru(OrderedDict[str, Line]):
    """Exact least-recently-used eviction. The dict's order is the order of use."""

    touch = OrderedDict.move_to_end  # Every hit calls this, so avoid a Python-level wrapper.

    def add(self, line: Line) -> None:
        """Insert `line` as the most recently used one."""
        line.last_used = next_use()
        self[line.key] = line

    def remove(self, line: Line) -> None:
        """Remove `line`."""
        del self[line.key]

    def victim(self) -> Line:
        """Return the next line to evict. The caller must remove it before any other operation."""
        return next(iter(self.values()))

    def in_order(self) -> Iterable[Line]:
        """Return the lines in eviction order."""
        return self.values()

    def ranked(self) -> Iterator[Line | None]:
        """Yield a snapshot of the lines in eviction order, in small increments of work.

        Unlike with `in_order`, the cache may change during the iteration. None is yielded after
        each chunk has been sorted, so that the caller can return to the event loop.
        """
        lines = list(dict.values(self))
        lines_by_last_use: dict[int, Line] = {}
        runs: list[list[int]] = []  # The sorted `last_used` values of each chunk.
        while lines:
            chunk = {line.last_used: line for line in lines[-SORT_CHUNK_SIZE:]}
            del lines[-SORT_CHUNK_SIZE:]
            lines_by_last_use |= chunk
            runs.append(sorted(chunk))
            yield None
        yield from map(lines_by_last_use.pop, merge(*runs))


class S3Fifo(dict[str, Line]):
    """S3-FIFO eviction.

    See Yang, Zhang, Qiu, Yue and Rashmi, "FIFO queues are all you need for cache eviction", SOSP
    2023. New lines enter a small queue that has a tenth of the slots. A line that is not accessed
    twice while it is there is evicted, so scans never reach the main queue. A ghost queue remembers
    the keys, but not the values, evicted from the small queue. A key that is found in the ghost
    queue is inserted directly into the main queue. A line at the head of the main queue is
    reinserted if it still has recorded accesses, and evicted otherwise.

    This implementation has one addition. When another node's write invalidates a line in the main
    queue, its key is added to the ghost queue, because the key is still popular.

    Each line is in exactly one of `small` and `main`. No key in `ghost` is cached.
    """

    MAX_FREQUENCY = 3

    def __init__(self, capacity: int) -> None:
        super().__init__()
        self.small_capacity = max(1, capacity // 10)
        self.ghost_capacity = max(1, capacity - self.small_capacity)
        self.small: OrderedDict[str, Line] = OrderedDict()
        self.main: OrderedDict[str, Line] = OrderedDict()
        self.ghost: OrderedDict[str, None] = OrderedDict()

    def touch(self, key: str) -> None:
        """Record an access to `key`."""
        line = self[key]
        if line.frequency < self.MAX_FREQUENCY:
            line.frequency += 1

    def add(self, line: Line) -> None:
        """Insert `line` into the main queue if its key is a ghost, or else into the small queue."""
        line.frequency = 0
        self[line.key] = line
        if line.key in self.ghost:
            del self.ghost[line.key]
            self.main[line.key] = line
        else:
            self.small[line.key] = line

    def remove(self, line: Line) -> None:
        """Remove `line`. If it was in the main queue, keep its key as a ghost."""
        del self[line.key]
        if self.small.pop(line.key, None) is None and self.main.pop(line.key, None) is not None:
            self._add_ghost(line.key)

    def victim(self) -> Line:
        """Dequeue and return the next line to evict. The caller must remove it immediately."""
        while True:
            if len(self.small) >= self.small_capacity or not self.main:
                key, line = self.small.popitem(last=False)
                if line.frequency <= 1:
                    self._add_ghost(key)
                    return line
                self.main[key] = line
                line.frequency = 0
            else:
                key, line = self.main.popitem(last=False)
                if not line.frequency:
                    return line
                self.main[key] = line
                line.frequency -= 1

    def in_order(self) -> Iterable[Line]:
        """Return the lines of the small queue and then those of the main queue, oldest first."""
        # Lines are never moved within a queue, so the underlying dict has the same order, and it is
        # faster to iterate.
        return chain(dict.values(self.small), dict.values(self.main))

    def ranked(self) -> Iterator[Line | None]:
        """Iterate over a snapshot of the lines in eviction order. See `Lru.ranked`."""
        return iter(list(self.in_order()))

    def _add_ghost(self, key: str) -> None:
        self.ghost[key] = None
        if len(self.ghost) > self.ghost_capacity:
            self.ghost.popitem(last=False)


type Slots = Lru | S3Fifo


def create_slots(policy: Policy, capacity: int) -> Slots:
    """Create an empty container for `policy`.

    The caller enforces `capacity`, which is at least 1.
    """
    return Lru() if policy == "lru" else S3Fifo(capacity)
