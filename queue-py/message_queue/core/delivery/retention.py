"""The expiry of messages that are older than their queue's `retention_ms`.

Only an entry can have a timer. For a backlog, this module tracks when the oldest message expires,
and converts the message to an entry at that time.
"""

from collections import deque

from message_queue.core.delivery.index import IndexEntry
from message_queue.core.delivery.message import GONE, MessageEntry
from message_queue.core.delivery.queue_state import QueueState
from message_queue.core.delivery.queue_table import MIN_ACTIVATED, SLICE_SIZE, QueueTable


class Retention:
    """The messages of a partition that will expire but have no timer yet.

    These invariants hold:

    * Every entry that can expire has a timer at or before its expiry, unless it is in
      `needs_timer`.
    * Every queue with a retention and a backlog is in `due_ms`.
    * Every queue in `due_ms` has a retention. It is therefore configured, and stays in the table.
    """

    def __init__(self, table: QueueTable) -> None:
        self._table = table
        self.due_ms: dict[str, int] = {}
        """Maps a queue to the time when the oldest message in its backlog may expire."""
        self.needs_timer: dict[str, deque[MessageEntry]] = {}
        """Maps a queue to the entries that have no timer for its new retention yet."""

    def on_configured(self, queue: QueueState, old_retention_ms: int | None) -> None:
        """Apply a queue's new settings to the messages that it already holds."""
        if queue.settings.retention_ms not in (None, old_retention_ms) and any(queue.counts):
            self.needs_timer[queue.name] = queue.activated + queue.arrivals
        self.watch(queue)

    def watch(self, queue: QueueState) -> IndexEntry | None:
        """Schedule a check for when a backlog's oldest message expires, and return that message.

        Return None if the queue has no retention or no backlog.
        """
        retention_ms = queue.settings.retention_ms
        lsn = queue.backlog.oldest() if retention_ms is not None else None
        index_entry = self._table.waiting_batches.entry(lsn) if lsn is not None else None
        if index_entry is None or retention_ms is None:
            self.due_ms.pop(queue.name, None)
        else:
            self.due_ms[queue.name] = index_entry.enqueued_ms + retention_ms
        return index_entry

    def add_timers(self) -> None:
        """Add timers for entries that existed before their queue's retention was set."""
        budget = SLICE_SIZE
        for name, entries in list(self.needs_timer.items()):
            while entries and budget:
                entry, budget = entries.popleft(), budget - 1
                if entry.state is not GONE and (
                    at_ms := self._table.by_name[name].expires_ms(entry)
                ):
                    self._table.timers.add(at_ms, entry.lsn)
            if not entries:
                del self.needs_timer[name]

    def activate_expired(self, now_ms: int) -> None:
        """Activate backlog messages whose retention has ended, so that timers remove them."""
        budget = SLICE_SIZE // 2  # Each message is processed here and again by its timer.
        for name in [name for name, due_ms in self.due_ms.items() if due_ms <= now_ms]:
            queue = self._table.by_name[name]
            while budget > 0 and (oldest := self.watch(queue)) is not None:
                if self.due_ms[name] > now_ms:
                    break
                self._table.activate_first(queue, oldest.priority, MIN_ACTIVATED)
                budget -= MIN_ACTIVATED
