"""The queues of one partition at its leader.

`PartitionQueues` is built in three layers. `QueueTable` tracks where each message is,
`LeasingQueues` adds the consumer operations, and this module adds commits, purges and timers. The
layers are base classes instead of separate objects, so that the hot path makes no extra calls.

The queues perform no I/O. The caller passes the cluster time as `now_ms` and reads the results from
return values and from `drain`. An instance lasts for one epoch. A new leader rebuilds the messages
from storage, and the leases and attempt counts with `restore_lease`.

The caller is responsible for durability. It calls `put` once a message has committed. An ack,
expiry or purge first moves a message to SETTLING. The caller then stores the removal and calls
`remove_all`, or `unsettle_all` if the removal was rejected. A message is therefore never delivered
while the outcome of its ack is unknown.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import groupby, islice
from operator import itemgetter

from message_queue.core.delivery.backlog import (
    PurgedBacklog,
)
from message_queue.core.delivery.in_flight import (
    InFlightBatch,
    Lease,
)
from message_queue.core.delivery.leasing import SLICE_SIZE, LeasingQueues
from message_queue.core.delivery.message import (
    BEHIND,
    DELAYED,
    EXHAUSTED,
    EXPIRED,
    GONE,
    LEASED,
    MAX_LEASE_MS,
    READY,
    SETTLING,
    TOPIC_LOG_PREFIX,
    MessageEntry,
    MessageMeta,
    Move,
    Settings,
    build_entry,
    default_settings,
    is_plain,
)
from message_queue.core.delivery.queue_state import Group, QueueState
from message_queue.core.delivery.queue_table import CHUNK_BITS, MIN_ACTIVATED
from message_queue.core.sequence_sets import SequenceSet

MAX_IDLE_QUEUES = 1000
"""If a partition has more queues than this, it forgets a queue as soon as the queue is empty."""
CHUNK_COST = 50
"""The cost of purging a chunk of the backlog, relative to one entry."""
SPAN_COST = 3
"""The cost of purging a span or an in-flight batch, relative to one entry."""


class PartitionQueues(LeasingQueues):
    """The delivery state of all queues in one partition.

    Every operation except browsing takes amortized O(log n) time per message. Work that can affect
    all messages, such as a purge, a new retention or expiring timers, is done in slices of
    `SLICE_SIZE`.

    These invariants hold:

    * A message is in exactly one place: an entry, an in-flight batch or a backlog.
    * Every DELAYED or LEASED entry and every LEASED batch has a timer at or before its `due_ms`.
    * Every entry that can expire has a timer at or before its expiry, unless it is in
      `_needs_retention_timer`.
    * Every queue with a retention and a backlog is in `_retention_due_ms`.
    """

    # Committed changes

    def put(self, entry: MessageEntry, now_ms: int) -> None:
        """Add a committed message. A new leader must restore its messages in LSN order."""
        queue = self._get_or_create_queue(entry.queue)
        if entry.lsn in self.entries or queue.backlog.has(entry.lsn, entry.priority):
            return
        queue.used = True
        queue.arrived += 1
        self._add_entry(queue, entry, queue.arrivals)
        if entry.group is not None:
            group = queue.groups.get(entry.group)
            if group is None:
                group = queue.groups[entry.group] = Group()
            if group.head is not None:
                group.behind.append(entry)
                entry.state = BEHIND
                queue.counts[BEHIND] += 1
                return
            group.head = entry
        if entry.ready_at_ms > now_ms:
            entry.state = DELAYED
            queue.counts[DELAYED] += 1
            entry.due_ms = entry.ready_at_ms
            self.timers.add(entry.due_ms, entry.lsn)
            return
        entry.state = READY
        queue.counts[READY] += 1
        queue.ready.push(entry)
        if queue.waiters:
            self._serve(queue, now_ms)

    def put_run(
        self, first: int, meta: MessageMeta, bodies: Sequence[bytes], keep_bodies: bool, now_ms: int
    ) -> None:
        """Add committed messages that have consecutive LSNs and share a meta.

        `keep_bodies` is True if the bodies fit in RAM. Plain messages go to the backlog, where
        many cost little more than one. A single message gets an entry instead if it is likely to be
        delivered next. A topic's log has no consumers and uses only the backlog.
        """
        queue = self._get_or_create_queue(meta.queue)
        deliver_next = (
            len(bodies) == 1
            and keep_bodies
            and (queue.waiters or not queue.backlog.count)
            and not meta.queue.startswith(TOPIC_LOG_PREFIX)
        )
        if (
            deliver_next
            or not is_plain(meta)
            or not self.waiting_batches.register(first, meta, bodies, keep_bodies)
        ):
            for lsn, body in enumerate(bodies, first):
                self.put(build_entry(lsn, meta, body if keep_bodies else None, len(body)), now_ms)
            return
        queue.used = True
        queue.arrived += len(bodies)
        queue.backlog.add_run(first, len(bodies), meta.priority, sum(map(len, bodies)))
        if queue.settings.retention_ms is not None and queue.name not in self._retention_due_ms:
            self._watch_retention(queue)
        if queue.waiters:
            self._serve(queue, now_ms)

    def restore_backlog(
        self, queue_name: str, base: int, bits: int, priority: int, body_bytes: int
    ) -> None:
        """Restore a chunk of plain messages into a backlog in O(1).

        Bit i of `bits` stands for LSN `base` + i, and `base` is a multiple of 1,024. `body_bytes`
        is the total size of the bodies.
        """
        queue = self._get_or_create_queue(queue_name)
        queue.used = True
        queue.backlog.add_chunk(base, bits, priority, body_bytes)
        self._watch_retention(queue)

    def remove_all(self, spans: Iterable[tuple[int, int]], now_ms: int) -> None:
        """Forget the messages in the (first, last) spans, whose removal has committed."""
        affected_queues: dict[str, QueueState] = {}
        for part in self._split_spans(spans):
            if type(part) is InFlightBatch:
                queue = affected_queues[part.queue] = self.by_name[part.queue]
                self._remove_batch(queue, part)
                queue.counts[part.state] -= part.count
                self.deliveries_changed += 1
                continue
            entry = self.entries.pop(part, None)
            if entry is None:
                continue
            queue = affected_queues[entry.queue] = self.by_name[entry.queue]
            queue.counts[entry.state] -= 1
            queue.bytes -= entry.body_bytes
            if self.delivered.pop(part, None) is not None:
                self.deliveries_changed += 1
            if entry.body is not None:
                self.resident_bytes -= entry.body_bytes
                entry.body = None
            entry.state = GONE
            if entry.group is not None:
                self._advance_group(queue, entry.group, entry, now_ms)
        for queue in affected_queues.values():
            queue.compact()
            if not queue.held and len(self.by_name) > MAX_IDLE_QUEUES:
                queue.used = False
                self._drop_if_idle(queue)
        self._trim_timers()

    def _advance_group(
        self, queue: QueueState, name: str, removed: MessageEntry, now_ms: int
    ) -> None:
        """Update a group after a message was removed. If it was the head, promote the next one."""
        group = queue.groups[name]
        if group.head is not removed:
            group.record_removal()
            self._unlock_group(queue, group, now_ms)
            return
        while group.behind:
            head = group.behind.popleft()
            if head.state is GONE:
                group.gone -= 1
                continue
            group.head = head
            self._unlock_group(queue, group, now_ms)
            return
        del queue.groups[name]

    def configure(self, queue_name: str, settings: Settings | None, now_ms: int) -> None:
        """Apply new settings to a queue. None restores the defaults."""
        queue = self._get_or_create_queue(queue_name)
        queue.configured = settings is not None
        retention_ms = queue.settings.retention_ms
        queue.settings = settings or default_settings(queue_name)
        if queue.settings.retention_ms not in (None, retention_ms) and any(queue.counts):
            self._needs_retention_timer[queue_name] = queue.activated + queue.arrivals
        self._watch_retention(queue)
        self._drop_if_idle(queue)

    def forget_queue(self, queue_name: str, now_ms: int) -> None:
        """Forget a deleted queue and its settings. A later message creates a new queue."""
        self.configure(queue_name, None, now_ms)
        queue = self.by_name.get(queue_name)
        if queue is not None and not queue.held:
            queue.used = False
            self._drop_if_idle(queue)

    # Restoring state in a new leader

    def restore_lease(self, lease: Lease, now_ms: int) -> None:
        """Restore a lease that the previous leader granted."""
        if lease.epoch >= self.epoch or (lease.count > 1 and self._restore_batch(lease, now_ms)):
            return
        for lsn in range(lease.lsn, lease.lsn + lease.count):
            self._restore_one(lsn, lease, now_ms)

    def _restore_batch(self, lease: Lease, now_ms: int) -> bool:
        """Restore a valid lease of backlog messages as a batch.

        Return False if that is impossible.
        """
        first, last = lease.lsn, lease.lsn + lease.count - 1
        index_entry = self.waiting_batches.entry(first)
        queue = self.by_name.get(index_entry.queue) if index_entry is not None else None
        if (
            index_entry is None
            or queue is None
            or lease.attempt != 1
            or lease.unseen
            or lease.due_ms <= now_ms
            or queue.settings.retention_ms is not None
            or first >> CHUNK_BITS != last >> CHUNK_BITS
            or not queue.backlog.take_span(index_entry.priority, first, last)
        ):
            return False
        leased_ms = min(lease.leased_ms, now_ms)
        due_ms = min(lease.due_ms, leased_ms + MAX_LEASE_MS)
        while first <= last:
            batch = self.waiting_batches.take_batch(queue.name, index_entry.priority, first, last)
            self._lease_batches(queue, [batch], leased_ms, due_ms, lease.prefetched, lease.ticket)
            batch.epoch = lease.epoch
            first += batch.count
        return True

    def _restore_one(self, lsn: int, lease: Lease, now_ms: int) -> None:
        entry = self._get_entry(lsn)
        if entry is None or entry.state not in (READY, BEHIND):
            return
        queue = self.by_name[entry.queue]
        entry.epoch, entry.attempt, entry.unseen = lease.epoch, lease.attempt, lease.unseen
        self.delivered[entry.lsn] = entry
        entry.prefetched, entry.ticket = lease.prefetched, lease.ticket
        # Record the lease even if it has expired, because its holder may still extend it.
        entry.leased_ms = entry.due_ms = min(lease.leased_ms, now_ms)
        if lease.due_ms > now_ms:
            due_ms = min(lease.due_ms, entry.leased_ms + MAX_LEASE_MS)
            self._resume_lease(queue, entry, due_ms)
        # A `due_ms` of 0 means that the lease had already ended under the previous leader.
        elif (
            queue.expire_lease(entry)
            if lease.due_ms
            else queue.is_exhausted(entry) and queue.spend(entry)
        ):
            self._begin_removal(queue, entry, EXHAUSTED)
        elif lease.delayed_until_ms > now_ms:
            self._delay_retry(queue, entry, lease.delayed_until_ms)

    def exhaust(self, lsn: int, attempts: int) -> None:
        """Resume dead-lettering a message that the previous leader may already have copied."""
        entry = self._get_entry(lsn)
        if entry is None:
            return
        if entry.state is not SETTLING:
            entry.attempt = max(entry.attempt, attempts)
            self.delivered[lsn] = entry  # A later leader needs the attempt count too.
            self.deliveries_changed += 1
            self._begin_removal(self.by_name[entry.queue], entry, EXHAUSTED)
        if entry.move is Move.PLANNED:
            entry.move = Move.STARTED

    # Purges

    def purge(
        self, queue_name: str, upto: int, budget: int
    ) -> tuple[list[tuple[int, int]], PurgedBacklog | None, int]:
        """Start removing a queue's messages up to an LSN, at the cost of about `budget` entries.

        Returns:
            A tuple of three items. The first lists the (first, last) spans of the active messages
            that are now SETTLING. The second holds the messages taken from the backlog, if any,
            which must later be passed to `commit_purged` or `restore_purged`. The third is the
            unused budget, which is positive only if no messages are left.
        """
        queue = self.by_name.get(queue_name)
        if queue is None:
            return [], None, budget
        held = (entry for entry in queue.entries() if entry.state < SETTLING and entry.lsn <= upto)
        spans: list[tuple[int, int]] = []
        for entry in islice(held, budget):
            self._transition(queue, entry, SETTLING)
            spans.append((entry.lsn, entry.lsn))
        budget -= len(spans)
        for batch in self.in_flight:
            if budget <= 0:
                break
            if batch.queue == queue_name and not batch.settling and batch.first <= upto:
                self._set_settling(batch, settling=True)
                spans.append((batch.first, batch.last))
                budget -= SPAN_COST + (CHUNK_COST * batch.count >> CHUNK_BITS)
        return spans, *self._purge_backlog(queue, upto, budget)

    def _purge_backlog(
        self, queue: QueueState, upto: int, budget: int
    ) -> tuple[PurgedBacklog | None, int]:
        levels: defaultdict[int, SequenceSet] = defaultdict(SequenceSet)
        body_bytes = 0
        for base, chunks in groupby(queue.backlog.chunks(upto), itemgetter(0)):
            if budget <= 0:
                break
            bits = 0
            for _, priority, level_bits in chunks:
                levels[priority].add_chunk(base, level_bits)
                bits |= level_bits
            self.purging.add_chunk(base, bits)
            body_bytes += self.waiting_batches.body_bytes(base, bits)
            span_count = (bits & ~(bits << 1)).bit_count()  # Count the first bit of each span.
            budget -= (
                CHUNK_COST
                + SPAN_COST * span_count
                + self.waiting_batches.batches_in_chunk(base) // 2
            )
        if not levels:
            return None, budget
        purged = PurgedBacklog(queue.name, tuple(levels.items()), body_bytes)
        queue.backlog.begin_purge(purged)
        return purged, budget

    def begin_purge(self, queue_name: str) -> None:
        """Suspend delivery from a queue until all slices of a purge have been taken."""
        self._get_or_create_queue(queue_name).purges += 1

    def end_purge(self, queue_name: str, now_ms: int) -> None:
        """Resume delivery after the last slice of a purge."""
        queue = self.by_name[queue_name]
        queue.purges -= 1
        self._watch_retention(queue)
        self._serve(queue, now_ms)
        self._drop_if_idle(queue)

    def commit_purged(self, purged: PurgedBacklog) -> None:
        """Forget purged backlog messages whose removal has committed."""
        self._get_or_create_queue(purged.queue).backlog.finish_purge(purged)
        removed = purged.all()
        self.purging = self.purging.difference(removed)
        if self.waiting_batches.bytes:
            self.waiting_batches.drop(removed)

    def restore_purged(self, purged: PurgedBacklog, now_ms: int) -> None:
        """Return purged messages to the backlog, because their removal was rejected."""
        queue = self._get_or_create_queue(purged.queue)
        queue.backlog.cancel_purge(purged)
        self.purging = self.purging.difference(purged.all())
        self._watch_retention(queue)
        self._serve(queue, now_ms)

    # Time

    def next_due_ms(self) -> int | None:
        """Return the earliest time at which `tick` may have work to do.

        Return 0 if work is due immediately, and None if nothing is scheduled.
        """
        if self._needs_retention_timer or self._expiring:
            return 0
        due_ms = self.timers.next_ms()
        if not self._retention_due_ms:
            return due_ms
        retention_due_ms = min(self._retention_due_ms.values())
        return retention_due_ms if due_ms is None else min(due_ms, retention_due_ms)

    def tick(self, now_ms: int) -> None:
        """Process one slice of expired delays, leases and lifetimes. The rest stay due."""
        self._add_retention_timers()
        self._activate_expired(now_ms)
        self._fire_timers(now_ms)
        expiring, self._expiring = self._expiring, {}
        for queue in expiring.values():
            self._serve(queue, now_ms)

    def _fire_timers(self, now_ms: int) -> None:
        """Process the timers that are due, up to `SLICE_SIZE` messages."""
        budget = SLICE_SIZE
        while budget > 0 and (lsn := self.timers.pop(now_ms)) is not None:
            budget -= 1
            entry = self.entries.get(lsn)
            if entry is None:
                batch = self.in_flight.find(lsn)
                if batch is not None and not batch.settling and batch.due_ms <= now_ms:
                    budget -= batch.count
                    self._expire_batch_lease(batch, now_ms)
                continue
            queue = self.by_name[entry.queue]
            if entry.state is DELAYED and entry.due_ms <= now_ms:
                entry.due_ms = 0
                self._make_ready(queue, entry, now_ms)
            elif entry.state is LEASED and entry.due_ms <= now_ms:
                self._expire_lease(queue, entry, now_ms)
            # A LEASED message may still be acked, and a SETTLING one is already being removed.
            elif entry.state not in (LEASED, SETTLING) and queue.is_expired(entry, now_ms):
                self._begin_removal(queue, entry, EXPIRED)

    def _expire_batch_lease(self, batch: InFlightBatch, now_ms: int) -> None:
        """Requeue or dead-letter the messages of a batch whose lease has expired."""
        queue = self.by_name[batch.queue]
        returned: list[MessageEntry] = []
        for entry in self._dissolve_batch(batch):
            if queue.expire_lease(entry):
                self._begin_removal(queue, entry, EXHAUSTED)
            else:
                returned.append(entry)
        self._make_all_ready(queue, returned, now_ms)

    def postpone(self, by_ms: int) -> None:
        """Postpone all leases after a jump in cluster time. O(deliveries), but jumps are rare.

        Consumers could not use the skipped time to process their messages.
        """
        for batch in self.in_flight:
            batch.leased_ms += by_ms
            batch.due_ms += by_ms
            self.timers.add(batch.due_ms, batch.first)
        for entry in self.delivered.values():
            if entry.state is LEASED or entry.state is SETTLING:
                entry.leased_ms += by_ms
                entry.due_ms += by_ms
                self.timers.add(entry.due_ms, entry.lsn)
        self.deliveries_changed += 1

    def _add_retention_timers(self) -> None:
        """Add timers for entries that existed before their queue's retention was set."""
        budget = SLICE_SIZE
        for name, entries in list(self._needs_retention_timer.items()):
            while entries and budget:
                entry, budget = entries.popleft(), budget - 1
                if entry.state is not GONE and (at_ms := self.by_name[name].expires_ms(entry)):
                    self.timers.add(at_ms, entry.lsn)
            if not entries:
                del self._needs_retention_timer[name]

    def _activate_expired(self, now_ms: int) -> None:
        """Activate backlog messages whose retention has ended, so that timers remove them."""
        budget = SLICE_SIZE // 2  # Each message is processed here and again by its timer.
        for name in [name for name, due_ms in self._retention_due_ms.items() if due_ms <= now_ms]:
            queue = self.by_name[name]
            while budget > 0 and (oldest := self._watch_retention(queue)) is not None:
                if self._retention_due_ms[name] > now_ms:
                    break
                self._activate_first(queue, oldest.priority, MIN_ACTIVATED)
                budget -= MIN_ACTIVATED
