"""The in-memory state of one queue: its messages, groups and waiting consumers."""

from collections import OrderedDict, deque
from collections.abc import Iterator
from itertools import chain

from msgspec import Struct

from message_queue.core.delivery.activity import Activity
from message_queue.core.delivery.backlog import (
    Backlog,
    ReadyList,
)
from message_queue.core.delivery.message import (
    BEHIND,
    DEAD_SUFFIX,
    GONE,
    LEASED,
    READY,
    SETTLING,
    MessageEntry,
    State,
    default_settings,
    expiry_ms,
)
from message_queue.core.operations import Consume

_NO_ENTRIES: deque[MessageEntry] = deque(maxlen=0)
"""An empty deque that all groups of one message share. Their own would double their memory."""


class Group(Struct, eq=False):
    """The messages of one message group in order. A delivery always starts at `head`."""

    head: MessageEntry | None = None
    """The oldest held message, or None if the group is empty."""
    behind: deque[MessageEntry] = _NO_ENTRIES
    """The later messages in order. It may still list removed ones (see `gone`)."""
    gone: int = 0
    """The number of entries in `behind` that were removed before they became the head."""
    leased: list[MessageEntry] = []
    """The entries that were leased while they were in `behind`. Some may have returned."""

    def is_locked(self, head: MessageEntry) -> bool:
        """Return whether a consumer still has a message other than `head`. Amortized O(1)."""
        leased = self.leased
        while leased and (leased[-1] is head or leased[-1].state not in (LEASED, SETTLING)):
            leased.pop()
        return bool(leased)

    def waiting(self) -> Iterator[MessageEntry]:
        """Yield the entries that directly follow the head and are in the state BEHIND."""
        for entry in self.behind:
            if entry.state is BEHIND:
                yield entry
            elif entry.state is not GONE:
                return

    def record_removal(self) -> None:
        """Count a removed entry in `behind`, and compact the deque in amortized O(1).

        Compaction is needed because a delayed head can block the group for months.
        """
        self.gone += 1
        if self.gone > len(self.behind) // 2 + 64:
            self.behind = deque(entry for entry in self.behind if entry.state is not GONE)
            self.gone = 0


class QueueState:
    """The state of one queue.

    READY entries are in `ready`. Plain messages, which have no group, delay or TTL, wait in
    `backlog` until they need an entry. A message that has an entry or is in an in-flight batch is
    called active.
    """

    __slots__ = (
        "activated",
        "activity",
        "arrivals",
        "backlog",
        "bytes",
        "configured",
        "counts",
        "groups",
        "has_dead_letters",
        "name",
        "purges",
        "ready",
        "settings",
        "used",
        "waiters",
    )

    def __init__(self, name: str) -> None:
        self.name = name
        self.settings = default_settings(name)
        """The committed settings, or the defaults unless `configured` is set."""
        self.configured = False
        """Whether the queue has stored settings. If so, it exists even without messages."""
        self.used = False
        """Whether the queue has held a message in this epoch. If so, it stays listed when empty."""
        self.purges = 0
        """The number of unfinished purges. Nothing is delivered until it is 0."""
        self.ready = ReadyList()
        self.backlog = Backlog()
        self.counts = [0] * len(State)
        """The number of active messages in each state."""
        self.bytes = 0
        """The total body size of the active messages."""
        self.activity = Activity()
        self.has_dead_letters: bool | None = name.endswith(DEAD_SUFFIX) or None
        """Whether this is a dead-letter queue, or None until one of its messages was examined."""
        self.groups: dict[str, Group] = {}
        """The groups that hold a message, by group ID."""
        self.waiters: OrderedDict[int, Consume] = OrderedDict()
        """The consumers in a long poll by token, in the order in which they are served."""
        self.arrivals: deque[MessageEntry] = deque()
        """Entries that were created when their message was stored, roughly in LSN order."""
        self.activated: deque[MessageEntry] = deque()
        """Entries that were created from the backlog or a batch, roughly in LSN order."""

    @property
    def held(self) -> int:
        """The number of messages in any state."""
        return sum(self.counts) + self.backlog.held

    @property
    def ready_count(self) -> int:
        """The number of messages that wait for a consumer or for their turn in their group."""
        return self.counts[READY] + self.counts[BEHIND] + self.backlog.count

    def entries(self) -> Iterator[MessageEntry]:
        """Iterate over all entries, which may include some that are GONE."""
        return chain(self.arrivals, self.activated)

    def compact(self) -> None:
        """Discard references to removed entries, in amortized O(1)."""
        for entries in (self.arrivals, self.activated):
            while entries and entries[0].state is GONE:
                entries.popleft()
        held = sum(self.counts)
        if len(self.arrivals) + len(self.activated) > 2 * held + 64:
            self.arrivals = deque(entry for entry in self.arrivals if entry.state is not GONE)
            self.activated = deque(entry for entry in self.activated if entry.state is not GONE)
        self.ready.trim(held)

    def is_exhausted(self, entry: MessageEntry, additional: int = 0) -> bool:
        """Return whether `entry` has no deliveries left, counting `additional` future ones."""
        settings = self.settings
        limit = settings.max_deliveries if entry.group is None else settings.max_group_deliveries
        # Without a dead letter queue, delivery continues so that no message is dropped.
        return (
            limit is not None
            and entry.counted_attempts + additional >= limit
            and bool(settings.dead_letter)
        )

    def expire_lease(self, entry: MessageEntry) -> bool:
        """Record that an entry's lease expired. Return True if it must be dead-lettered now."""
        self.activity.failed += 1
        self.activity.expired += 1
        if entry.prefetched:
            entry.unseen += 1
        if self.is_exhausted(entry):
            return self.spend(entry)
        entry.suspect = self.is_exhausted(entry, 1)
        return False

    def spend(self, entry: MessageEntry) -> bool:
        """Handle the expiry of an entry's last lease. Return True to dead-letter the entry now.

        SQS moves a message only at the next receive, so that a slow consumer can still delete it.
        """
        entry.spent = self.settings.follows_sqs
        return not entry.spent

    def expires_ms(self, entry: MessageEntry) -> int:
        """Return when an entry expires by its TTL or the queue's retention, or 0 for never."""
        start_ms, retention_ms = entry.enqueued_ms, self.settings.retention_ms
        due_ms = entry.restarted_ms or entry.ready_at_ms
        ttl_end_ms = entry.expires_ms and expiry_ms(start_ms, entry.expires_ms, due_ms)
        if retention_ms is None:
            return ttl_end_ms
        retention_end_ms = expiry_ms(start_ms, start_ms + retention_ms, due_ms)
        return min(ttl_end_ms, retention_end_ms) if ttl_end_ms else retention_end_ms

    def is_expired(self, entry: MessageEntry, now_ms: int) -> bool:
        """Return whether an entry's TTL or the queue's retention has ended."""
        if self.settings.retention_ms is None and not entry.expires_ms:  # The usual case.
            return False
        return 0 < self.expires_ms(entry) <= now_ms


def precedes(entry: MessageEntry, head: tuple[int, int]) -> bool:
    """Return whether an entry is delivered before a backlog's head, given as (priority, LSN)."""
    return entry.lsn < head[1] if entry.priority == head[0] else entry.priority > head[0]
