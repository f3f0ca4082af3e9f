"""The in-memory state of one queue: its messages, groups and waiting consumers."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterator
from itertools import chain
from typing import NamedTuple

from message_queue.core.delivery.backlog import (
    Backlog,
    ReadyList,
)
from message_queue.core.delivery.message import (
    GONE,
    Entry,
    State,
    default_settings,
)


class Waiter(NamedTuple):
    """A consumer in a long poll."""

    token: int
    most: int
    visibility_ms: int | None
    prefetch: bool


class Group:
    """The messages of one message group in order. Only `head` may be delivered."""

    __slots__ = ("behind", "gone", "head")

    def __init__(self) -> None:
        self.head: Entry | None = None
        self.behind: deque[Entry] = deque()
        self.gone = 0
        """The number of entries in `behind` that were removed before their turn."""

    def lost_one(self) -> None:
        """Count a removed entry in `behind`, and compact the deque in amortized O(1).

        Compaction is needed because a delayed head can block the group for months.
        """
        self.gone += 1
        if self.gone > len(self.behind) // 2 + 64:
            self.behind = deque(e for e in self.behind if e.state is not GONE)
            self.gone = 0


class Queue:
    """The state of one queue.

    READY entries are in `ready`. Plain messages that have no entry yet are in `backlog`. A message
    that has an entry or is in an in-flight batch is called active.
    """

    __slots__ = (
        "arrivals",
        "arrived",
        "backlog",
        "bytes",
        "configured",
        "counts",
        "groups",
        "line",
        "name",
        "purges",
        "recalled",
        "settings",
        "used",
        "waiters",
    )

    def __init__(self, name: str) -> None:
        self.name = name
        self.settings = default_settings(name)
        self.configured = False
        self.used = False
        """Whether the queue has held a message in this epoch. If so, it stays listed when empty."""
        self.purges = 0
        """The number of unfinished purges. Nothing is delivered until it is 0."""
        self.line = ReadyList()
        self.backlog = Backlog()
        self.counts = [0] * len(State)
        """The number of active messages in each state."""
        self.bytes = 0
        """The total body size of the active messages."""
        self.arrived = 0
        """The number of messages added during this epoch."""
        self.groups: dict[str, Group] = {}
        self.waiters: OrderedDict[int, Waiter] = OrderedDict()
        self.arrivals: deque[Entry] = deque()
        self.recalled: deque[Entry] = deque()
        """Entries that came from the backlog. This and `arrivals` are roughly in LSN order."""

    @property
    def held(self) -> int:
        """The number of messages in any state."""
        return sum(self.counts) + self.backlog.held

    def entries(self) -> Iterator[Entry]:
        """Iterate over all entries, which may include some that are GONE."""
        return chain(self.arrivals, self.recalled)

    def tidy(self) -> None:
        """Discard references to removed entries, in amortized O(1)."""
        for entries in (self.arrivals, self.recalled):
            while entries and entries[0].state is GONE:
                entries.popleft()
        held = sum(self.counts)
        if len(self.arrivals) + len(self.recalled) > 2 * held + 64:
            self.arrivals = deque(e for e in self.arrivals if e.state is not GONE)
            self.recalled = deque(e for e in self.recalled if e.state is not GONE)
        self.line.trim(held)

    def exhausted(self, entry: Entry, more: int = 0) -> bool:
        """Return whether `entry` has no deliveries left, counting `additional` future ones."""
        most = self.settings.max_deliveries
        # Without a dead letter queue, delivery continues so that no message is dropped.
        return most is not None and entry.seen + more >= most and bool(self.settings.dead_letter)

    def lapsed(self, entry: Entry) -> bool:
        """Record that an entry's lease expired. Return True if it must be dead-lettered."""
        if entry.prefetched:
            entry.unseen += 1
        if self.exhausted(entry):
            return True
        entry.suspect = self.exhausted(entry, 1)
        return False

    def expires_ms(self, entry: Entry) -> int:
        """Return when an entry expires by its TTL or the queue's retention, or 0 for never."""
        if self.settings.retention_ms is None:
            return entry.expires_ms
        kept_until = entry.enqueued_ms + self.settings.retention_ms
        return min(entry.expires_ms, kept_until) if entry.expires_ms else kept_until

    def expired(self, entry: Entry, now_ms: int) -> bool:
        """Return whether an entry's TTL or the queue's retention has ended."""
        if self.settings.retention_ms is None:
            return 0 < entry.expires_ms <= now_ms
        return 0 < self.expires_ms(entry) <= now_ms


def before(entry: Entry, head: tuple[int, int]) -> bool:
    """Return whether an entry is delivered before a backlog's head, given as (priority, LSN)."""
    return entry.lsn < head[1] if entry.priority == head[0] else entry.priority > head[0]
