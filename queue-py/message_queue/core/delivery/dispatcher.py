"""The delivery of ready messages to consumers: leasing, long polls and the order within groups.

A group offers only its first message, unless the consume has `whole_groups`. Streams do not use
that option, because their handlers run concurrently. The group's next message becomes ready only
after the ack of its predecessor has committed.
"""

from collections.abc import Iterable
from itertools import islice, takewhile
from operator import attrgetter

from message_queue.core.delivery.in_flight import Grant, Leased
from message_queue.core.delivery.message import (
    BEHIND,
    DELAYED,
    EXHAUSTED,
    EXPIRED,
    GONE,
    LEASED,
    MIN_PREFETCH_LEASE_MS,
    READY,
    MessageEntry,
)
from message_queue.core.delivery.queue_state import Group, QueueState
from message_queue.core.delivery.queue_table import SLICE_SIZE, QueueTable
from message_queue.core.operations import MAX_RESPONSE_BYTES, Consume

MIN_BATCH_LEASE = 16
"""Requests for at least this many messages lease whole batches from the backlog.

Smaller requests use entries, which are created at least 64 at a time.
"""


def _lease_duration_ms(queue: QueueState, op: Consume) -> int:
    """Return the requested length of a lease, or else the queue's default."""
    if op.visibility_ms is not None:
        return op.visibility_ms
    default_ms = queue.settings.visibility_ms
    return max(default_ms, MIN_PREFETCH_LEASE_MS) if op.prefetch else default_ms


class Dispatcher:
    """The waiting consumers of a partition, and the choice of the messages that each one receives.

    No consumer waits while its queue has a ready message, unless the dispatcher is `paused` or the
    queue `is_clearing`. Code that makes a message available must call `make_ready` or `serve`.
    """

    def __init__(self, table: QueueTable) -> None:
        self._table = table
        self.paused = False
        """Whether delivery to waiting consumers is suspended because the leader lease is in doubt.
        """
        self.expiring: dict[str, QueueState] = {}
        """Queues in which a consume stopped because it met `SLICE_SIZE` expired messages.

        The next tick serves their waiting consumers through `serve_expiring`.
        """
        self._queue_by_token: dict[int, QueueState] = {}
        """The queue in which each long poll waits."""
        self.grants: list[Grant] = []
        """The deliveries to waiting consumers that the machine has not collected yet."""

    # Leasing

    def take(self, op: Consume, now_ms: int) -> list[Leased]:
        """Lease up to `op.limit` ready messages without waiting."""
        queue = self._table.by_name.get(op.queue)
        if queue is None or queue.waiters:
            # Waiting consumers go first, and would already have received any ready message.
            return []
        return self._take(queue, op, now_ms)

    def take_cached(self, op: Consume, now_ms: int) -> MessageEntry | None:
        """Lease the next message if its body is in memory, which is the usual case.

        This is the fast path for consumers of single messages. If it returns None, nothing was
        leased, and `take` handles the request.
        """
        queue = self._table.by_name.get(op.queue)
        if queue is None or queue.waiters or queue.purges:
            return None
        entry = self._table.next_entry(queue, 1)
        if entry is None or entry.body is None or entry.spent or queue.is_expired(entry, now_ms):
            return None
        due_ms = now_ms + _lease_duration_ms(queue, op)
        self._start_delivery(queue, entry, now_ms, due_ms, op)
        return entry

    def _start_delivery(
        self, queue: QueueState, entry: MessageEntry, now_ms: int, due_ms: int, op: Consume
    ) -> None:
        if entry.attempt > entry.unseen and not entry.first_attempt_ms:
            entry.first_attempt_ms = entry.leased_ms
        entry.epoch = self._table.epoch
        entry.attempt += 1
        entry.prefetched, entry.ticket, entry.leased_ms = op.prefetch, op.ticket, now_ms
        entry.extended_ms = 0
        self._table.transition_until(queue, entry, LEASED, due_ms)

    def _take(self, queue: QueueState, op: Consume, now_ms: int) -> list[Leased]:
        """Lease messages in delivery order, as whole batches where possible."""
        due_ms = now_ms + _lease_duration_ms(queue, op)
        leased: list[Leased] = []
        remaining, remaining_bytes = 0 if queue.purges else op.limit, MAX_RESPONSE_BYTES
        while remaining and remaining_bytes > 0:
            if remaining >= MIN_BATCH_LEASE and (
                batches := self._table.take_batches(queue, remaining, remaining_bytes)
            ):
                remaining -= self._table.lease_batches(
                    queue, batches, now_ms, due_ms, op.prefetch, op.ticket
                )
                remaining_bytes -= sum([batch.body_bytes for batch in batches])
                leased += batches
                continue
            entry = self._table.next_entry(queue, remaining)
            if entry is None:
                break
            if entry.spent or queue.is_expired(entry, now_ms):
                if len(self._table.removals) >= SLICE_SIZE or queue.name in self.expiring:
                    self.expiring[queue.name] = queue
                    break
                self._discard(queue, entry, now_ms)
                continue
            entries = [entry]
            if op.whole_groups and entry.group is not None:
                entries += self._take_behind(
                    queue, entry.group, remaining - 1, remaining_bytes - entry.body_bytes, now_ms
                )
            for entry in entries:
                self._start_delivery(queue, entry, now_ms, due_ms, op)
                remaining_bytes -= entry.body_bytes
            leased += entries
            remaining -= len(entries)
        return leased

    def _discard(self, queue: QueueState, entry: MessageEntry, now_ms: int) -> None:
        """Start removing a READY entry that has expired or is spent, instead of delivering it."""
        if queue.is_expired(entry, now_ms):
            self._table.begin_removal(queue, entry, EXPIRED)
            return
        behind = queue.groups[entry.group].waiting() if entry.group is not None else ()
        for spent in [entry, *takewhile(attrgetter("spent"), behind)]:
            spent.spent = False
            if queue.is_exhausted(spent):  # The limit may have been raised since.
                self._table.begin_removal(queue, spent, EXHAUSTED)

    def _take_behind(
        self, queue: QueueState, group_name: str, limit: int, max_bytes: int, now_ms: int
    ) -> list[MessageEntry]:
        """Select the messages to lease together with a group's head, without skipping any."""
        group = queue.groups[group_name]
        entries: list[MessageEntry] = []
        for entry in islice(group.waiting(), limit):
            is_due = entry.ready_at_ms <= now_ms
            if max_bytes <= 0 or not is_due or entry.spent or queue.is_expired(entry, now_ms):
                break
            max_bytes -= entry.body_bytes
            entries.append(entry)
        group.leased += entries
        return entries

    def is_clearing(self, queue_name: str) -> bool:
        """Return whether an unfinished purge or expiry may be hiding ready messages."""
        queue = self._table.by_name.get(queue_name)
        return queue is not None and (queue.purges > 0 or queue_name in self.expiring)

    # Long polls

    def wait(self, token: int, op: Consume) -> None:
        """Register a waiting consumer. At most one `Grant` with its token appears in `grants`."""
        queue = self._table.get_or_create_queue(op.queue)
        queue.waiters[token] = op
        self._queue_by_token[token] = queue

    def cancel(self, token: int) -> None:
        """Remove a waiting consumer after a timeout or a disconnect. Unknown tokens are ignored."""
        queue = self._queue_by_token.pop(token, None)
        if queue is not None:
            del queue.waiters[token]
            self._table.drop_if_idle(queue)

    def resume(self, now_ms: int) -> None:
        """End a pause and serve the consumers that waited during it. O(waiters)."""
        self.paused = False
        for queue in list({queue.name: queue for queue in self._queue_by_token.values()}.values()):
            self.serve(queue, now_ms)

    def serve(self, queue: QueueState, now_ms: int) -> None:
        """Lease ready messages to waiting consumers in the order in which they arrived."""
        while queue.waiters and not self.paused:
            token, op = next(iter(queue.waiters.items()))
            leased = self._take(queue, op, now_ms)
            if not leased:
                return
            del queue.waiters[token], self._queue_by_token[token]
            self.grants.append(Grant(token, leased))

    def serve_expiring(self, now_ms: int) -> None:
        """Continue serving the queues in which expired messages interrupted a consume."""
        expiring, self.expiring = self.expiring, {}
        for queue in expiring.values():
            self.serve(queue, now_ms)

    # Making messages available

    def make_ready(self, queue: QueueState, entry: MessageEntry, now_ms: int) -> None:
        """Call `make_all_ready` for one entry."""
        self.make_all_ready(queue, (entry,), now_ms)

    def make_all_ready(
        self, queue: QueueState, entries: Iterable[MessageEntry], now_ms: int
    ) -> None:
        """Make entries READY, and only then serve waiters, so that one consumer can get several."""
        for entry in entries:
            group = None if entry.group is None else queue.groups[entry.group]
            if group is not None and (group.head is not entry or group.is_locked(entry)):
                self.move_behind(queue, entry)
                self.unlock_group(queue, group, now_ms)
                continue
            self._table.transition(queue, entry, READY)
            if queue.is_expired(entry, now_ms):
                self._table.begin_removal(queue, entry, EXPIRED)
            else:
                queue.ready.push(entry)
        if queue.waiters:
            self.serve(queue, now_ms)

    def move_behind(self, queue: QueueState, entry: MessageEntry) -> None:
        """Make an entry wait for its turn in its group."""
        self._table.transition(queue, entry, BEHIND)
        if expires_ms := queue.expires_ms(entry):  # Its first timer may have fired in vain.
            self._table.timers.add(expires_ms, entry.lsn)

    def unlock_group(self, queue: QueueState, group: Group, now_ms: int) -> None:
        """Offer a group's head to consumers, if it is waiting and the group has no consumer."""
        head = group.head
        if head is None or head.state is not BEHIND or group.is_locked(head):
            return
        if head.ready_at_ms > now_ms:
            self._table.transition_until(queue, head, DELAYED, head.ready_at_ms)
        else:
            self.make_ready(queue, head, now_ms)

    def advance_group(
        self, queue: QueueState, name: str, removed: MessageEntry, now_ms: int
    ) -> None:
        """Update a group after a message was removed. If it was the head, promote the next one."""
        group = queue.groups[name]
        if group.head is not removed:
            group.record_removal()
            self.unlock_group(queue, group, now_ms)
            return
        while group.behind:
            head = group.behind.popleft()
            if head.state is GONE:
                group.gone -= 1
                continue
            group.head = head
            self.unlock_group(queue, group, now_ms)
            return
        del queue.groups[name]
