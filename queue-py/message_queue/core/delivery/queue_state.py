"""The state of one queue."""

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
    """The members of one group in order; `head` is the only one that may be delivered."""

    __slots__ = ("behind", "gone", "head")

    def __init__(self) -> None:
        self.head: Entry | None = None
        self.behind: deque[Entry] = deque()
        self.gone = 0
        """Of these, left before their turn came."""

    def lost_one(self) -> None:
        """One that waits behind the head is gone. A head may stay for months: amortised O(1)."""
        self.gone += 1
        if self.gone > len(self.behind) // 2 + 64:
            self.behind = deque(e for e in self.behind if e.state is not GONE)
            self.gone = 0


class Queue:
    """One queue of the partition. Messages in play stand in `line` when they are READY; the others
    are in the `backlog`."""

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
        """It held a message in this epoch: it stays listed, empty or not."""
        self.purges = 0
        """Under way, with slices to come: until then nothing is delivered."""
        self.line = ReadyList()
        self.backlog = Backlog()
        self.counts = [0] * len(State)
        """Of messages in play, by state."""
        self.bytes = 0
        """Of their bodies."""
        self.arrived = 0
        """So many messages came since this partition has its leader."""
        self.groups: dict[str, Group] = {}
        self.waiters: OrderedDict[int, Waiter] = OrderedDict()
        self.arrivals: deque[Entry] = deque()
        self.recalled: deque[Entry] = deque()
        """Entries that came out of the backlog; both deques are in the order of LSNs, nearly."""

    @property
    def held(self) -> int:
        return sum(self.counts) + self.backlog.held

    def entries(self) -> Iterator[Entry]:
        """All that have an object, ended ones too."""
        return chain(self.arrivals, self.recalled)

    def tidy(self) -> None:
        """Something is gone. Amortised O(1)."""
        for entries in (self.arrivals, self.recalled):
            while entries and entries[0].state is GONE:
                entries.popleft()
        held = sum(self.counts)
        if len(self.arrivals) + len(self.recalled) > 2 * held + 64:
            self.arrivals = deque(e for e in self.arrivals if e.state is not GONE)
            self.recalled = deque(e for e in self.recalled if e.state is not GONE)
        self.line.trim(held)

    def exhausted(self, entry: Entry, more: int = 0) -> bool:
        """Whether another delivery of `entry` would be too many; `more`: after so many others."""
        most = self.settings.max_deliveries
        # Without a place for dead letters a message is delivered on: nothing is ever dropped.
        return most is not None and entry.seen + more >= most and bool(self.settings.dead_letter)

    def lapsed(self, entry: Entry) -> bool:
        """Nobody settled `entry` before its lease ended. Whether that makes it a dead letter."""
        if entry.prefetched:
            entry.unseen += 1
        if self.exhausted(entry):
            return True
        entry.suspect = self.exhausted(entry, 1)
        return False

    def expires_ms(self, entry: Entry) -> int:
        """When its lifetime ends, by its own ttl or the queue's retention; 0: never."""
        if self.settings.retention_ms is None:
            return entry.expires_ms
        kept_until = entry.enqueued_ms + self.settings.retention_ms
        return min(entry.expires_ms, kept_until) if entry.expires_ms else kept_until

    def expired(self, entry: Entry, now_ms: int) -> bool:
        if self.settings.retention_ms is None:
            return 0 < entry.expires_ms <= now_ms
        return 0 < self.expires_ms(entry) <= now_ms


def before(entry: Entry, head: tuple[int, int]) -> bool:
    """Whether a message in play is delivered before a backlog's head, (priority, LSN)."""
    return entry.lsn < head[1] if entry.priority == head[0] else entry.priority > head[0]
