"""The queues of one partition at its leader.

`PartitionQueues` applies commits and timers to five parts. Callers use the parts directly for all
other operations. Each part uses only parts that are listed before it:

* `table` tracks the location and the state of each message.
* `dispatcher` leases ready messages, and holds the waiting consumers.
* `retention` tracks when messages become too old for their queue.
* `purges` empties queues, and holds the backlog messages whose removal has not committed.
* `leases` handles acks, nacks, extensions and expired leases.

The queues perform no I/O. The caller passes the cluster time as `now_ms` and reads the results from
return values and from `drain`. An instance lasts for one epoch. A new leader rebuilds the messages
from storage, and the leases and attempt counts with `Leases.restore`.

The caller is responsible for durability. It calls `put` once a message has committed. An ack,
expiry or purge first moves a message to SETTLING. The caller then stores the removal and calls
`remove_all`, or `Leases.unsettle_all` if the removal was rejected. A message is therefore never
delivered while the outcome of its ack is unknown.
"""

from collections import deque
from collections.abc import Iterable, Sequence

from message_queue.core.delivery.dispatcher import Dispatcher
from message_queue.core.delivery.in_flight import Grant, InFlightBatch
from message_queue.core.delivery.index import IndexView
from message_queue.core.delivery.leasing import Leases
from message_queue.core.delivery.message import (
    BEHIND,
    DELAYED,
    EXPIRED,
    GONE,
    LEASED,
    READY,
    SETTLING,
    TOPIC_LOG_PREFIX,
    MessageEntry,
    MessageMeta,
    Removal,
    Settings,
    build_entry,
    default_settings,
    is_plain,
)
from message_queue.core.delivery.purges import Purges
from message_queue.core.delivery.queue_state import Group, QueueState
from message_queue.core.delivery.queue_table import SLICE_SIZE, QueueTable
from message_queue.core.delivery.retention import Retention


class PartitionQueues:
    """The delivery state of all queues in one partition.

    Every operation except browsing takes amortized O(log n) time per message. Work that can affect
    all messages, such as a purge, a new retention or expiring timers, is done in slices of
    `SLICE_SIZE`.

    Args:
        epoch: The epoch that this node leads.
        index_view: The index of the messages on disk, or None if all messages stay in memory.
    """

    def __init__(self, epoch: int, index_view: IndexView | None = None) -> None:
        self.table = QueueTable(epoch, index_view)
        self.dispatcher = Dispatcher(self.table)
        self.retention = Retention(self.table)
        self.purges = Purges(self.table, self.dispatcher, self.retention)
        self.leases = Leases(self.table, self.dispatcher, self.purges)

    def drain(self) -> tuple[list[Grant], list[Removal]]:
        """Return and clear the pending grants and the removals that must be made durable."""
        grants, self.dispatcher.grants = self.dispatcher.grants, []
        removals, self.table.removals = self.table.removals, []
        return grants, removals

    # Committed changes

    def put(self, entry: MessageEntry, now_ms: int) -> None:
        """Add a committed message. A new leader must restore its messages in LSN order."""
        queue = self.table.get_or_create_queue(entry.queue)
        if entry.lsn in self.table.entries or queue.backlog.has(entry.lsn, entry.priority):
            return
        queue.used = True
        self.table.add_entry(queue, entry, queue.arrivals)
        if entry.group is not None:
            group = queue.groups.get(entry.group)
            if group is None:
                group = queue.groups[entry.group] = Group()
            if group.head is not None:
                group.behind = group.behind or deque()
                group.behind.append(entry)
                entry.state = BEHIND
                queue.counts[BEHIND] += 1
                return
            group.head = entry
        if entry.ready_at_ms > now_ms:
            entry.state = DELAYED
            queue.counts[DELAYED] += 1
            entry.due_ms = entry.ready_at_ms
            self.table.timers.add(entry.due_ms, entry.lsn)
            return
        entry.state = READY
        queue.counts[READY] += 1
        queue.ready.push(entry)
        if queue.waiters:
            self.dispatcher.serve(queue, now_ms)

    def put_run(
        self, first: int, meta: MessageMeta, bodies: Sequence[bytes], keep_bodies: bool, now_ms: int
    ) -> None:
        """Add committed messages that have consecutive LSNs and share a meta.

        `keep_bodies` is True if the bodies fit in RAM. Plain messages go to the backlog, where
        many cost little more than one. A single message gets an entry instead if it is likely to be
        delivered next. A topic's log has no consumers and uses only the backlog.
        """
        queue = self.table.get_or_create_queue(meta.queue)
        if queue.activity.is_window_old(now_ms) and not queue.held:
            queue.activity.restart_window(now_ms)
        queue.activity.arrived += len(bodies)
        if queue.has_dead_letters is None:
            queue.has_dead_letters = b'"source_id":' in (meta.provenance or b"")
        deliver_next = (
            len(bodies) == 1
            and keep_bodies
            and (queue.waiters or not queue.backlog.count)
            and not meta.queue.startswith(TOPIC_LOG_PREFIX)
        )
        if (
            deliver_next
            or not is_plain(meta)
            or not self.table.waiting_batches.register(first, meta, bodies, keep_bodies)
        ):
            for lsn, body in enumerate(bodies, first):
                self.put(build_entry(lsn, meta, body if keep_bodies else None, len(body)), now_ms)
            return
        queue.used = True
        queue.backlog.add_run(first, len(bodies), meta.priority, sum(map(len, bodies)))
        if queue.settings.retention_ms is not None and queue.name not in self.retention.due_ms:
            self.retention.watch(queue)
        if queue.waiters:
            self.dispatcher.serve(queue, now_ms)

    def restore_backlog(
        self, queue_name: str, base: int, bits: int, priority: int, body_bytes: int
    ) -> None:
        """Restore a chunk of plain messages into a backlog in O(1).

        Bit i of `bits` stands for LSN `base` + i, and `base` is a multiple of 1,024. `body_bytes`
        is the total size of the bodies.
        """
        queue = self.table.get_or_create_queue(queue_name)
        queue.used = True
        queue.backlog.add_chunk(base, bits, priority, body_bytes)
        self.retention.watch(queue)

    def remove_all(self, spans: Iterable[tuple[int, int]], now_ms: int) -> None:
        """Forget the messages in the (first, last) spans, whose removal has committed."""
        table = self.table
        affected_queues: dict[str, QueueState] = {}
        for part in table.split_spans(spans):
            if type(part) is InFlightBatch:
                queue = affected_queues[part.queue] = table.by_name[part.queue]
                table.remove_batch(queue, part)
                queue.counts[part.state] -= part.count
                table.shared_leases.has_changed = True
                continue
            entry = table.entries.pop(part, None)
            if entry is None:
                continue
            queue = affected_queues[entry.queue] = table.by_name[entry.queue]
            queue.counts[entry.state] -= 1
            queue.bytes -= entry.body_bytes
            if table.delivered.pop(part, None) is not None:
                table.shared_leases.remove(part)
            if entry.body is not None:
                table.resident_bytes -= entry.body_bytes
                entry.body = None
            entry.state = GONE
            if entry.group is not None:
                self.dispatcher.advance_group(queue, entry.group, entry, now_ms)
        for queue in affected_queues.values():
            queue.compact()
            queue.activity.update(now_ms)
            table.drop_if_idle(queue)
        table.trim_timers()

    def configure(self, queue_name: str, settings: Settings | None, now_ms: int) -> None:
        """Apply new settings to a queue. None restores the defaults."""
        queue = self.table.get_or_create_queue(queue_name)
        queue.configured = settings is not None
        retention_ms = queue.settings.retention_ms
        queue.settings = settings or default_settings(queue_name)
        self.retention.on_configured(queue, retention_ms)
        self.table.drop_if_idle(queue)

    def forget_queue(self, queue_name: str, now_ms: int) -> None:
        """Forget a deleted queue and its settings. A later message creates a new queue."""
        queue = self.table.get_or_create_queue(queue_name)
        queue.used = queue.held > 0
        self.configure(queue_name, None, now_ms)

    # Time

    def next_due_ms(self) -> int | None:
        """Return the earliest time at which `tick` may have work to do.

        Return 0 if work is due immediately, and None if nothing is scheduled.
        """
        if self.retention.needs_timer or self.dispatcher.expiring:
            return 0
        due_ms = self.table.timers.next_ms()
        if not self.retention.due_ms:
            return due_ms
        retention_due_ms = min(self.retention.due_ms.values())
        return retention_due_ms if due_ms is None else min(due_ms, retention_due_ms)

    def tick(self, now_ms: int) -> None:
        """Process one slice of expired delays, leases and lifetimes. The rest stay due."""
        self.retention.add_timers()
        self.retention.activate_expired(now_ms)
        self._fire_timers(now_ms)
        self.dispatcher.serve_expiring(now_ms)

    def _fire_timers(self, now_ms: int) -> None:
        """Process the timers that are due, up to `SLICE_SIZE` messages."""
        budget = SLICE_SIZE
        while budget > 0 and (lsn := self.table.timers.pop(now_ms)) is not None:
            budget -= 1
            entry = self.table.entries.get(lsn)
            if entry is None:
                batch = self.table.in_flight.find(lsn)
                if batch is not None and not batch.settling and batch.due_ms <= now_ms:
                    budget -= batch.count
                    self.leases.expire_batch(batch, now_ms)
                continue
            queue = self.table.by_name[entry.queue]
            if entry.state is DELAYED and queue.is_expired(entry, entry.due_ms):
                # The retention was shortened after a nack, or a leader of 0.8.0 accepted its delay.
                entry.restarted_ms = entry.due_ms
                self.table.timers.add(queue.expires_ms(entry), lsn)
            if entry.state is DELAYED and entry.due_ms <= now_ms:
                entry.due_ms = 0
                self.dispatcher.make_ready(queue, entry, now_ms)
            elif entry.state is LEASED and entry.due_ms <= now_ms:
                self.leases.expire(queue, entry, now_ms)
            # A LEASED message may still be acked, and a SETTLING one is already being removed.
            elif entry.state not in (LEASED, SETTLING) and queue.is_expired(entry, now_ms):
                self.table.begin_removal(queue, entry, EXPIRED)
