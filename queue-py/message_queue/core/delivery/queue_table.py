"""The bookkeeping of a partition's messages as entries, in-flight batches and backlogs.

A message that has an entry or is in an in-flight batch is called active. Activating a backlog
message means creating an entry for it. Messages are identified by their log sequence number (LSN).
The package docstring describes the three representations.
"""

from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from operator import attrgetter, itemgetter

from message_queue.core.delivery.backlog import SLOT_BYTES, WaitingBatches
from message_queue.core.delivery.in_flight import (
    IN_FLIGHT_BYTES,
    InFlightBatch,
    InFlightBatches,
    Leased,
    Timers,
    batch_entries,
)
from message_queue.core.delivery.index import IndexView
from message_queue.core.delivery.message import (
    BEHIND,
    DELAYED,
    EXHAUSTED,
    LEASED,
    PRIORITIES,
    READY,
    SETTLING,
    TOPIC_LOG_PREFIX,
    TRANSITIONS,
    Counts,
    MessageEntry,
    MessageMeta,
    Move,
    Removal,
    RemovalReason,
    Settings,
    State,
    default_settings,
    is_plain,
)
from message_queue.core.delivery.queue_state import QueueState, precedes
from message_queue.core.delivery.shared_leases import SHARED_LEASE_BYTES, SharedLeases
from message_queue.core.operations import Ticket
from message_queue.core.sequence_sets import mask

ENTRY_BYTES = 640
"""The measured memory overhead of an entry, in addition to its body."""
QUEUE_BYTES = 3400
"""The measured memory overhead of a queue, in addition to its messages."""
MAX_IDLE_QUEUES = 250
"""The number of idle queues that a partition remembers (see `QueueTable.drop_if_idle`)."""
MIN_ACTIVATED = 64
MAX_ACTIVATED = 256
"""Backlog messages are activated in groups of `MIN_ACTIVATED` to `MAX_ACTIVATED`."""
SLICE_SIZE = 1000
"""The number of entries that one step of a purge or of expiry may process.

Processing this many blocks the event loop for a few milliseconds.
"""


class QueueTable:
    """The queues of one partition and the location of each message.

    The table provides statistics, state transitions and conversions between the three
    representations of a message, but never serves a consumer.

    These invariants hold:

    * A message is in exactly one place: an entry, an in-flight batch or a backlog.
    * Every DELAYED or LEASED entry and every LEASED batch has a timer at or before its `due_ms`.

    Args:
        epoch: The epoch that this node leads.
        index_view: The index of the messages on disk, or None if all messages stay in memory.
    """

    def __init__(self, epoch: int, index_view: IndexView | None = None) -> None:
        self.epoch = epoch
        self.index_view = index_view
        self.by_name: dict[str, QueueState] = {}
        """The queues of the partition, including the internal logs of topics."""
        self._idle: OrderedDict[str, QueueState] = OrderedDict()
        """The idle queues in `by_name`, starting with the one that has been idle longest.

        Whatever ends a queue's idleness must obtain the queue from `get_or_create_queue`.
        """
        self.entries: dict[int, MessageEntry] = {}
        """The messages that have an entry, by LSN.

        A held message is in at most one of `entries`, `in_flight` and its queue's backlog.
        """
        self.in_flight = InFlightBatches()
        self.waiting_batches = WaitingBatches(index_view)
        self.delivered: dict[int, MessageEntry] = {}
        """Held entries that were delivered at least once.

        Their leases and those of the in-flight batches are shared with the followers.
        """
        self.shared_leases = SharedLeases()
        self.resident_bytes = 0
        """The total size of the active messages' bodies that are in memory."""
        self.timers = Timers()
        self.removals: list[Removal] = []
        """The expired and exhausted messages that the machine has not collected yet."""

    # Statistics

    def queue_names(self) -> list[str]:
        """Return the names of `listed_queues`."""
        return [queue.name for queue in self.listed_queues()]

    def listed_queues(self) -> list[QueueState]:
        """Return the queues that are configured or have held a message in this epoch."""
        return [
            queue
            for name, queue in self.by_name.items()
            if (queue.configured or queue.used) and not name.startswith(TOPIC_LOG_PREFIX)
        ]

    def queue_of(self, lsn: int) -> str | None:
        """Return the queue that holds a message, or None if the message is not held."""
        item = self.entries.get(lsn) or self.in_flight.find(lsn) or self.waiting_batches.entry(lsn)
        return item.queue if item is not None else None

    def get_queue(self, name: str) -> QueueState:
        """Return a queue, or an empty one that is not added to the table."""
        return self.by_name.get(name) or QueueState(name)

    def exists(self, queue_name: str) -> bool:
        """Return whether a queue is in `queue_names`. O(1)."""
        queue = self.by_name.get(queue_name)
        return (
            queue is not None
            and (queue.configured or queue.used)
            and not queue_name.startswith(TOPIC_LOG_PREFIX)
        )

    def settings(self, queue_name: str) -> Settings:
        """Return the settings of a queue, or the defaults if it does not exist."""
        queue = self.by_name.get(queue_name)
        return queue.settings if queue else default_settings(queue_name)

    def length(self, queue_name: str) -> int:
        """Return the number of messages in a queue, in any state. O(1)."""
        queue = self.by_name.get(queue_name)
        return queue.held if queue else 0

    def counts(self, queue_name: str) -> Counts:
        """Return a queue's statistics, or zeros if it does not exist. O(batches in flight)."""
        queue = self.get_queue(queue_name)
        by_state, backlog = queue.counts, queue.backlog
        times = [entries[0].enqueued_ms for entries in (queue.arrivals, queue.activated) if entries]
        if self.in_flight.count and (by_state[LEASED] or by_state[SETTLING]):
            times += [batch.enqueued_ms for batch in self.in_flight if batch.queue == queue_name]
        times += self._backlog_times(queue)
        return Counts(
            ready=queue.ready_count,
            in_flight=by_state[LEASED] + by_state[SETTLING] + backlog.purging,
            delayed=by_state[DELAYED],
            bytes=queue.bytes + backlog.bytes + backlog.purging_bytes,
            oldest_ms=min(times) if times else None,
            waiters=len(queue.waiters),
        )

    def deliveries(self, queue: QueueState) -> Iterator[Leased]:
        """Yield the messages of a queue that have been delivered at least once."""
        if queue.counts[LEASED] and self.in_flight.count:
            yield from (batch for batch in self.in_flight if batch.queue == queue.name)
        # Both collections contain the queue's delivered entries, so scan the shorter one.
        if sum(queue.counts) < len(self.delivered):
            lsns = map(attrgetter("lsn"), queue.entries())
            yield from filter(None, map(self.delivered.get, lsns))
        elif self.delivered:
            yield from (entry for entry in self.delivered.values() if entry.queue == queue.name)

    def due_times(self, queue: QueueState, deliveries: Collection[Leased]) -> list[int]:
        """Return when the oldest of `deliveries` and the first waiting messages became due."""
        first = [min(deliveries, key=attrgetter("enqueued_ms"))] if deliveries else []
        heads = queue.ready.heads(sum(queue.counts)) if queue.counts[READY] else ()
        return self._backlog_times(queue) + [
            max(item.enqueued_ms, item.ready_at_ms if type(item) is MessageEntry else 0)
            for item in (*first, *heads)
        ]

    def _backlog_times(self, queue: QueueState) -> list[int]:
        """Return the time at which the backlog's oldest message was stored, if there is one."""
        oldest = queue.backlog.oldest() if queue.backlog.count else None
        index_entry = self.waiting_batches.entry(oldest) if oldest is not None else None
        return [index_entry.enqueued_ms] if index_entry is not None else []

    @property
    def held(self) -> int:
        """The number of messages in all queues. O(queues)."""
        waiting = sum(queue.backlog.held for queue in self.by_name.values())
        return len(self.entries) + self.in_flight.messages + waiting

    @property
    def memory_bytes(self) -> int:
        """The approximate memory used by the queues, active messages and cached bodies. O(1)."""
        entry_overhead = ENTRY_BYTES * len(self.entries) + QUEUE_BYTES * len(self.by_name)
        entry_overhead += SHARED_LEASE_BYTES * len(self.delivered)
        batch_overhead = IN_FLIGHT_BYTES * self.in_flight.count + SLOT_BYTES * self.in_flight.bodies
        return self.resident_bytes + self.waiting_batches.bytes + entry_overhead + batch_overhead

    def get_or_create_queue(self, name: str) -> QueueState:
        """Return a queue that is about to be used. A new queue has the default settings."""
        queue = self.by_name.get(name)
        if queue is None:
            queue = self.by_name[name] = QueueState(name)
        elif name in self._idle:
            del self._idle[name]
        return queue

    def drop_if_idle(self, queue: QueueState) -> None:
        """Forget a queue, now or later, if it has no settings, messages, waiters or purges.

        Such a queue is *idle*. If it has held a message, it stays listed until `MAX_IDLE_QUEUES`
        other queues have been idle for a shorter time. Only the leader knows idle queues, so
        forgetting one changes nothing on the replicas.
        """
        if queue.configured or queue.waiters or queue.purges or queue.held:
            return
        if not queue.used:
            self.by_name.pop(queue.name, None)
            return
        self._idle[queue.name] = queue
        if len(self._idle) > MAX_IDLE_QUEUES:
            del self.by_name[self._idle.popitem(last=False)[0]]

    # State transitions

    def transition(self, queue: QueueState, entry: MessageEntry, state: State) -> None:
        """Change an entry's state, and update the counts."""
        if state not in TRANSITIONS[entry.state]:
            raise AssertionError(f"invalid transition from {entry.state.name} to {state.name}")
        queue.counts[entry.state] -= 1
        queue.counts[state] += 1
        if state is LEASED or entry.lsn in self.delivered:
            self.share(entry)
        entry.state = state

    def share(self, entry: MessageEntry) -> None:
        """Add an entry to `delivered`, or record that its lease or delay changes in this step."""
        self.delivered[entry.lsn] = entry
        self.shared_leases.update(entry)

    def transition_until(
        self, queue: QueueState, entry: MessageEntry, state: State, due_ms: int
    ) -> None:
        """Make an entry DELAYED or LEASED, and set the timer that ends the delay or the lease."""
        self.transition(queue, entry, state)
        entry.due_ms = due_ms
        self.timers.add(due_ms, entry.lsn)

    def begin_removal(self, queue: QueueState, entry: MessageEntry, reason: RemovalReason) -> None:
        """Make an expired or exhausted entry SETTLING, and add it to `removals`."""
        self.transition(queue, entry, SETTLING)
        if reason is EXHAUSTED:
            entry.move = Move.PLANNED
        self.removals.append(Removal(entry, reason))

    def set_settling(self, batch: InFlightBatch, settling: bool) -> None:
        """Move a whole batch from LEASED to SETTLING, or back."""
        counts = self.by_name[batch.queue].counts
        counts[batch.state] -= batch.count
        batch.settling = settling
        counts[batch.state] += batch.count
        self.shared_leases.has_changed = True

    def trim_timers(self) -> None:
        """Rebuild the timers if too many are stale. Every extended lease leaves one behind."""
        if self.timers.needs_rebuild(len(self.entries) + self.in_flight.count):
            self.timers.replace(self._required_timers())

    def _required_timers(self) -> Iterator[tuple[int, int]]:
        """Yield all required timers. SETTLING messages count, because they may be restored."""
        for entry in self.entries.values():
            if entry.state is DELAYED or entry.state is LEASED:
                yield entry.due_ms, entry.lsn
            if expires_ms := self.by_name[entry.queue].expires_ms(entry):
                yield expires_ms, entry.lsn
        for batch in self.in_flight:
            yield batch.due_ms, batch.first

    # Activating messages

    def add_entry(
        self, queue: QueueState, entry: MessageEntry, target: deque[MessageEntry]
    ) -> None:
        """Register a new entry and append it to `target`."""
        self.entries[entry.lsn] = entry
        target.append(entry)
        queue.bytes += entry.body_bytes
        if entry.body is not None:
            self.resident_bytes += entry.body_bytes
        if expires_ms := queue.expires_ms(entry):
            self.timers.add(expires_ms, entry.lsn)

    def get_entry(self, lsn: int) -> MessageEntry | None:
        """Return the entry for an LSN, creating it from a batch or the backlog if necessary."""
        entry = self.entries.get(lsn)
        if entry is not None:
            return entry
        batch = self.in_flight.find(lsn)
        if batch is not None:
            return self.dissolve_batch(self.split_batch(batch, lsn, lsn))[0]
        index_entry = self.waiting_batches.entry(lsn)
        queue = self.by_name.get(index_entry.queue) if index_entry is not None else None
        if (
            index_entry is None
            or queue is None
            or not queue.backlog.take_span(index_entry.priority, lsn, lsn)
        ):
            return None
        self._activate(queue, index_entry.priority, lsn, lsn)
        return self.entries[lsn]

    def _activate(self, queue: QueueState, priority: int, first: int, last: int) -> None:
        """Create READY entries for messages that have just left the backlog."""
        for entry in self.waiting_batches.take_entries(queue.name, priority, first, last):
            queue.backlog.bytes -= entry.body_bytes
            self.add_entry(queue, entry, queue.activated)
            entry.state = READY
            queue.ready.push(entry)
        queue.counts[READY] += last - first + 1

    def activate_first(self, queue: QueueState, priority: int, limit: int) -> None:
        """Activate about `limit` messages from the start of a backlog."""
        limit = min(max(limit, MIN_ACTIVATED), MAX_ACTIVATED)
        for first, last in queue.backlog.take_first(priority, limit, None):
            self._activate(queue, priority, first, last)

    def next_entry(self, queue: QueueState, limit: int) -> MessageEntry | None:
        """Return the next entry to deliver without removing it.

        `limit` is the number of messages that the caller wants, so that they can be activated
        together.
        """
        entry = queue.ready.peek()
        head = queue.backlog.head()
        if head is None or (entry is not None and precedes(entry, head)):
            return entry
        self.activate_first(queue, head[0], limit)
        return queue.ready.peek()

    def browse(self, queue_name: str, limit: int) -> list[MessageEntry]:
        """Return up to `limit` ready messages in delivery order, without leasing them."""
        queue = self.get_queue(queue_name)
        while True:
            entries = queue.ready.browse(limit)
            head = queue.backlog.head()
            if head is None or (len(entries) >= limit and precedes(entries[-1], head)):
                return entries
            self.activate_first(queue, head[0], limit)

    def browse_behind(
        self, queue_name: str, heads: Iterable[MessageEntry], limit: int
    ) -> list[MessageEntry]:
        """Return messages that wait behind one of `heads` or behind a SETTLING head. O(groups)."""
        head_lsns = {head.lsn for head in heads}
        waiting = (
            entry
            for group in self.get_queue(queue_name).groups.values()
            if group.head and (group.head.state is SETTLING or group.head.lsn in head_lsns)
            for entry in group.behind
            if entry.state is BEHIND
        )
        return list(islice(waiting, limit))

    def browse_held(self, queue_name: str, states: Collection[State], limit: int) -> list[Leased]:
        """Return messages in the given states in no particular order. O(active messages).

        The last item may be a batch that takes the total beyond `limit`.
        """
        queue = self.get_queue(queue_name)
        if not any(queue.counts[state] for state in states):
            return []
        held = (entry for entry in queue.entries() if entry.state in states)
        items: list[Leased] = list(islice(held, limit))
        messages = len(items)
        for batch in self.in_flight if LEASED in states else ():
            if messages >= limit:
                break
            if batch.queue == queue_name:
                items.append(batch)
                messages += batch.count
        return items

    # In-flight batches

    def take_batches(self, queue: QueueState, limit: int, max_bytes: int) -> list[InFlightBatch]:
        """Take up to `limit` messages from the head of the backlog as batches.

        Stop at the first message that must follow a READY entry, and when `max_bytes` is used up. A
        cached batch may exceed that size. Return nothing if the queue has a retention, because
        expiry needs entries.

        The batches are not yet included in any count. Pass them to `lease_batches`.
        """
        head = queue.backlog.head()
        if head is None or queue.settings.retention_ms is not None:
            return []
        entry, below = queue.ready.peek(), None
        if entry is not None:
            if precedes(entry, head):
                return []
            below = entry.lsn if entry.priority == head[0] else None
        batches: list[InFlightBatch] = []
        for first, last in queue.backlog.take_first(head[0], limit, below):
            while first <= last and max_bytes > 0:
                batch = self.waiting_batches.take_batch(queue.name, head[0], first, last, max_bytes)
                max_bytes -= batch.body_bytes
                batches.append(batch)
                first += batch.count
            if first <= last:
                # Put back what did not fit. Its size was never subtracted, so add 0 bytes.
                queue.backlog.add_run(first, last + 1 - first, head[0], 0)
        return batches

    def lease_batches(
        self,
        queue: QueueState,
        batches: list[InFlightBatch],
        now_ms: int,
        due_ms: int,
        prefetch: bool,
        ticket: Ticket | None,
    ) -> int:
        """Lease batches that come straight from the backlog, and return the number of messages."""
        messages = size = 0
        for batch in batches:
            batch.epoch, batch.leased_ms, batch.due_ms = self.epoch, now_ms, due_ms
            batch.prefetched, batch.ticket = prefetch, ticket
            messages += batch.count
            size += batch.body_bytes
            if batch.bodies is not None:
                self.resident_bytes += batch.body_bytes
            self.in_flight.add(batch)
            self.timers.add(due_ms, batch.first)
        queue.backlog.bytes -= size
        queue.bytes += size
        queue.counts[LEASED] += messages
        self.shared_leases.has_changed = True
        return messages

    def split_spans(self, spans: Iterable[tuple[int, int]]) -> Iterator[InFlightBatch | int]:
        """Yield the active messages in the spans, as batches split to fit or as single LSNs."""
        for lsn, last in spans:
            while lsn <= last:
                batch = self.in_flight.find(lsn) if lsn not in self.entries else None
                if batch is None:
                    yield lsn
                    lsn += 1
                else:
                    batch = self.split_batch(batch, lsn, min(last, batch.last))
                    lsn += batch.count
                    yield batch

    def split_batch(self, batch: InFlightBatch, first: int, last: int) -> InFlightBatch:
        """Return the messages `first` to `last` of a batch as a separate batch."""
        if first == batch.first and last == batch.last:
            return batch
        selected, *others = self.in_flight.split(batch, first, last)
        for piece in (selected, *others):
            self.timers.add(piece.due_ms, piece.first)
        return selected

    def dissolve_batch(self, batch: InFlightBatch) -> list[MessageEntry]:
        """Replace a batch with one entry per message, in the same state, and return the entries."""
        queue = self.by_name[batch.queue]
        entries = batch_entries(batch)
        self.remove_batch(queue, batch)
        for entry in entries:
            stored = self.waiting_batches.stored_entry(entry.lsn) if batch.meta is None else None
            if stored is not None:
                entry.enqueued_ms = stored.enqueued_ms
            self.add_entry(queue, entry, queue.activated)
            self.share(entry)
            self.timers.add(entry.due_ms, entry.lsn)
        return entries

    def remove_batch(self, queue: QueueState, batch: InFlightBatch) -> None:
        """Remove a batch and subtract its bodies from the byte counts."""
        self.in_flight.remove(batch)
        queue.bytes -= batch.body_bytes
        if batch.bodies is not None:
            self.resident_bytes -= batch.body_bytes

    # Read-ahead of bodies that are only on disk (see node/partition/body_reader.py)

    def is_next_body_cached(self, queue_name: str) -> bool:
        """Return whether the next message's body is in memory, or the queue is empty."""
        queue = self.by_name.get(queue_name)
        if queue is None:
            return True
        entry, head = queue.ready.peek(), queue.backlog.head()
        if head is not None and (entry is None or not precedes(entry, head)):
            return self.waiting_batches.find(head[1]) is not None
        return entry is None or entry.body is not None

    def entries_to_read_ahead(self, queue_name: str) -> list[MessageEntry]:
        """Return the entries that will be delivered soon and whose bodies are only on disk."""
        entries = self.get_queue(queue_name).ready.browse(MIN_ACTIVATED)
        return [entry for entry in entries if entry.body is None]

    def attach_body(self, entry: MessageEntry, body: bytes) -> None:
        """Attach a body that was read ahead, if its entry is still held."""
        if entry.body is None and self.entries.get(entry.lsn) is entry:
            entry.body = body
            self.resident_bytes += entry.body_bytes

    def backlog_head(self, queue_name: str) -> tuple[int, int, int] | None:
        """Return the priority and LSN of a backlog's first message, and the mean body size."""
        backlog = self.get_queue(queue_name).backlog
        head = backlog.head()
        return None if head is None else (*head, backlog.bytes // backlog.count)

    def backlog_spans_after(
        self, queue_name: str, priority: int, lsn: int, limit: int
    ) -> list[tuple[int, int]]:
        """Return up to `limit` backlog messages that follow `lsn`, as (first, last) spans.

        Each span is either entirely in one cached batch or entirely on disk.
        """
        spans: list[tuple[int, int]] = []
        for first, last in self.get_queue(queue_name).backlog.after(priority, lsn, limit):
            while first <= last:
                end = self.waiting_batches.range_end(first)
                spans.append((first, min(last, end - 1)))
                first = end
        return spans

    def backlog_count_after(self, queue_name: str, lsn: int) -> int:
        """Return the number of backlog messages that follow `lsn`. O(chunks)."""
        backlog = self.get_queue(queue_name).backlog
        return backlog.count - sum(bits.bit_count() for *_, bits in backlog.chunks(lsn))

    def backlog_count_within(self, queue_name: str, spans: list[tuple[int, int]]) -> int:
        """Return the number of backlog messages in sorted (first, last) spans. O(chunks)."""
        count = 0
        for base, _, bits in self.get_queue(queue_name).backlog.chunks(spans[-1][1]):
            start = bisect_left(spans, base, key=itemgetter(1))
            end = bisect_left(spans, base + bits.bit_length(), key=itemgetter(0))
            for first, last in spans[start:end]:
                count += (bits & mask(first - base, last - base)).bit_count()
        return count

    def cache_bodies(
        self, queue_name: str, first: int, meta: MessageMeta, bodies: list[bytes]
    ) -> bool:
        """Cache bodies that were read ahead for consecutive backlog messages in one chunk.

        Return False and cache nothing if any of the messages has left the backlog or is already
        cached.
        """
        queue, last = self.by_name.get(queue_name), first + len(bodies) - 1
        if (
            queue is None
            or meta.queue != queue_name
            or not is_plain(meta)
            or not 0 <= meta.priority < PRIORITIES
            or not queue.backlog.covers(meta.priority, first, last)
            or self.waiting_batches.find(first) is not None
            or self.waiting_batches.next_batch_start(first) <= last
        ):
            return False
        self.waiting_batches.add(first, meta, bodies)
        return True
