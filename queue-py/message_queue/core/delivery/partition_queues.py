"""The queues of one partition at its leader: what is ready, delayed, in flight and ending, by group
and priority.

Pure: the caller passes `now_ms` (cluster time), and reads what was decided from the return value
and from `drain`. It lives exactly as long as one leadership (epoch) of the partition: the messages
are rebuilt from the stored records at each takeover, leases and attempts that were passed on with
`restore_lease`.

Nothing here is durable by itself. `put` is called when a message is stored on a majority; an end
(ack, expiry, purge) first moves it to SETTLING, the caller makes that durable, then calls
`gone_all` (or `unsettle_all` if it was refused). So a message whose ack is in doubt is never handed
out meanwhile.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain, groupby, islice
from operator import itemgetter
from typing import NamedTuple

from message_queue.core.delivery.backlog import (
    SLOT_BYTES,
    Backlog,
    IndexEntry,
    IndexView,
    PurgedBacklog,
    ReadyList,
    WaitingBatches,
)
from message_queue.core.delivery.in_flight import (
    IN_FLIGHT_BYTES,
    Grant,
    InFlight,
    InFlightBatch,
    Lease,
    Taken,
    Timers,
    singles,
)
from message_queue.core.delivery.message import (
    ALLOWED,
    BEHIND,
    DELAYED,
    DONE,
    EXHAUSTED,
    EXPIRED,
    GONE,
    LEASED,
    MAX_LEASE_MS,
    MIN_PREFETCH_LEASE_MS,
    PRIORITIES,
    READY,
    SETTLING,
    Counts,
    Ended,
    Ending,
    Entry,
    MessageMeta,
    Receipt,
    Settings,
    State,
    Verdict,
    default_settings,
    entry_of,
    parse_receipt,
    waits_for_nothing,
)
from message_queue.core.ids import unpack_lsn
from message_queue.core.operations import MAX_ANSWER_BYTES
from message_queue.core.sequence_sets import SequenceSet

ENTRY_BYTES = 640
"""About what a message in play takes in memory besides its body (measured)."""
QUEUE_BYTES = 3200
"""About what a queue takes in memory besides its messages (measured)."""
MAX_IDLE_QUEUES = 1000
"""Of one partition; beyond it, queues that fall empty are forgotten at once."""
SLICE = 1000
"""Entries that one step of a purge, or of time, works on: a few milliseconds of the node's loop."""
CHUNK_COST = 50
SPAN_COST = 3
"""Purging a chunk of a backlog, and each span in it or batch in flight, in entries."""
RECALLED_AT_LEAST = 64
RECALLED_AT_ONCE = 256
DRAWN_AT_LEAST = 16
"""Consumers that ask for fewer take them from the line: 64 at least come into play at a time."""
CHUNK_BITS = 10
"""No batch reaches across a multiple of 1,024."""
SpanVerdict = tuple[int, int, Verdict]
"""(first, last, what became of them)"""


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


class PartitionQueues:
    """No operation costs more than O(log n) amortised, except `browse`. What may concern all
    messages at once (a purge, a new retention, timers) is done a `SLICE` at a time.

    Invariants: a message is in one place, an entry, a batch in flight or a backlog; every DELAYED
    and LEASED entry and every LEASED batch has a timer at its `due_ms` or earlier, and every entry
    that can expire one at its expiry or earlier, unless it is in `_untimed`; every queue with a
    retention and a backlog is in `_retained`.
    """

    def __init__(self, epoch: int, index_view: IndexView | None = None) -> None:
        """`index_view`: what the disk knows of messages without an entry; None: all have one."""
        self.epoch = epoch
        self.index_view = index_view
        self.by_name: dict[str, Queue] = {}
        self.entries: dict[int, Entry] = {}
        self.in_flight = InFlight()
        self.waiting_batches = WaitingBatches(index_view)
        self.delivered: dict[int, Entry] = {}
        """Entries that were delivered and are still held; with the batches, what a successor should
        know."""
        self.deliveries_changed = 0
        """Counts changes of that."""
        self.resident_bytes = 0
        """Bodies of messages in play that are in memory."""
        self.paused = False
        """Nobody who waits is served: the right to deliver is in doubt. See `resume`."""
        self.ending = SequenceSet()
        """Purged out of a backlog: their end is being stored."""
        self.timers = Timers()
        self._retained: dict[str, int] = {}
        """Queue -> when the oldest message of its backlog may expire."""
        self._untimed: dict[str, deque[Entry]] = {}
        """Queue -> entries that have no timer for its new retention yet."""
        self._expiring: dict[str, Queue] = {}
        """Queues in which a consumer met a whole slice of expired messages: `tick` looks on."""
        self._waiting_in: dict[int, Queue] = {}
        self.endings: list[Ending] = []
        self.grants: list[Grant] = []

    # ── figures ─────────────────────────────────────────────────────────────────────────────────

    def queue_names(self) -> list[str]:
        """Queues that were configured, hold a message or held one in this epoch."""
        return [q.name for q in self.by_name.values() if q.configured or q.used]

    def exists(self, queue_name: str) -> bool:
        """Whether `queue_names` has it. O(1)."""
        queue = self.by_name.get(queue_name)
        return queue is not None and (queue.configured or queue.used)

    def settings(self, queue_name: str) -> Settings:
        """In force for a queue, whether it exists or not."""
        queue = self.by_name.get(queue_name)
        return queue.settings if queue else default_settings(queue_name)

    def length(self, queue_name: str) -> int:
        """Messages held, whatever their state. O(1)."""
        queue = self.by_name.get(queue_name)
        return queue.held if queue else 0

    def counts(self, queue_name: str) -> Counts:
        """Figures of a queue, zeros for one that does not exist. O(batches in flight)."""
        queue = self.by_name.get(queue_name)
        if queue is None:
            return Counts(0, 0, 0, 0, None, 0)
        at, backlog = queue.counts, queue.backlog
        times = [entries[0].enqueued_ms for entries in (queue.arrivals, queue.recalled) if entries]
        times += [batch.enqueued_ms for batch in self.in_flight if batch.queue == queue_name]
        oldest = backlog.oldest()
        if oldest is not None and (waiting := self.waiting_batches.entry(oldest)) is not None:
            times.append(waiting.enqueued_ms)
        return Counts(
            ready=at[READY] + at[BEHIND] + backlog.count,
            in_flight=at[LEASED] + at[SETTLING] + backlog.ending,
            delayed=at[DELAYED],
            bytes=queue.bytes + backlog.bytes + backlog.ending_bytes,
            oldest_ms=min(times, default=None),
            waiters=len(queue.waiters),
            arrived=queue.arrived,
        )

    @property
    def held(self) -> int:
        """Messages of all queues. O(queues)."""
        waiting = sum(q.backlog.held for q in self.by_name.values())
        return len(self.entries) + self.in_flight.messages + waiting

    @property
    def memory_bytes(self) -> int:
        """About what queues, messages in play, and bodies take. O(1)."""
        of_entries = ENTRY_BYTES * len(self.entries) + QUEUE_BYTES * len(self.by_name)
        of_batches = IN_FLIGHT_BYTES * self.in_flight.count + SLOT_BYTES * self.in_flight.bodies
        return self.resident_bytes + self.waiting_batches.bytes + of_entries + of_batches

    def _queue(self, name: str) -> Queue:
        queue = self.by_name.get(name)
        if queue is None:
            queue = self.by_name[name] = Queue(name)
        return queue

    def _drop_if_idle(self, queue: Queue) -> None:
        """A queue that nobody configured, used or waits for leaves no trace."""
        if not (queue.used or queue.waiters or queue.configured or queue.purges):
            self.by_name.pop(queue.name, None)
            self._retained.pop(queue.name, None)

    # ── what is stored ──────────────────────────────────────────────────────────────────────────

    def put(self, entry: Entry, now_ms: int) -> None:
        """A message became durable (or was found at takeover: then in the order of LSNs)."""
        queue = self._queue(entry.queue)
        if entry.lsn in self.entries or queue.backlog.has(entry.lsn, entry.priority):
            return
        queue.used = True
        queue.arrived += 1
        self._enter(queue, entry, queue.arrivals)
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
        queue.line.push(entry)
        if queue.waiters:
            self._serve(queue, now_ms)

    def put_run(
        self, first: int, meta: MessageMeta, bodies: Sequence[bytes], keep: bool, now_ms: int
    ) -> None:
        """Messages with consecutive LSNs and one meta became durable; `keep`: there is room for
        their bodies in memory. Plain ones join the backlog, several at once, or one behind others:
        that costs little more for many than for one."""
        queue = self._queue(meta.queue)
        next_one = len(bodies) == 1 and keep and (queue.waiters or not queue.backlog.count)
        if (
            next_one
            or not waits_for_nothing(meta)
            or not self.waiting_batches.take_in(first, meta, bodies, keep)
        ):
            for lsn, body in enumerate(bodies, first):
                self.put(entry_of(lsn, meta, body if keep else None, len(body)), now_ms)
            return
        queue.used = True
        queue.arrived += len(bodies)
        queue.backlog.add_run(first, len(bodies), meta.priority, sum(map(len, bodies)))
        if queue.settings.retention_ms is not None and queue.name not in self._retained:
            self._watch_retention(queue)
        if queue.waiters:
            self._serve(queue, now_ms)

    def restore_waiting(
        self, queue_name: str, base: int, bits: int, priority: int, body_bytes: int
    ) -> None:
        """Plain messages join a backlog: those whose bit is set, counted from the LSN `base`, a
        multiple of 1,024. `body_bytes` of all together. For a takeover: O(1), however many."""
        queue = self._queue(queue_name)
        queue.used = True
        queue.backlog.add_chunk(base, bits, priority, body_bytes)
        self._watch_retention(queue)

    def gone_all(self, spans: Iterable[tuple[int, int]], now_ms: int) -> None:
        """The ends of messages are durable: forget them. (first, last) of what follows each
        other."""
        touched: dict[str, Queue] = {}
        for part in self._parts(spans):
            if type(part) is InFlightBatch:
                queue = touched[part.queue] = self.by_name[part.queue]
                self._leave(queue, part)
                queue.counts[part.state] -= part.count
                self.deliveries_changed += 1
                continue
            entry = self.entries.pop(part, None)
            if entry is None:
                continue
            queue = touched[entry.queue] = self.by_name[entry.queue]
            queue.counts[entry.state] -= 1
            queue.bytes -= entry.body_bytes
            if self.delivered.pop(part, None) is not None:
                self.deliveries_changed += 1
            if entry.body is not None:
                self.resident_bytes -= entry.body_bytes
                entry.body = None
            entry.state = GONE
            if entry.group is not None:
                self._advance(queue, entry.group, entry, now_ms)
        for queue in touched.values():
            queue.tidy()
            if not queue.held and len(self.by_name) > MAX_IDLE_QUEUES:
                queue.used = False
                self._drop_if_idle(queue)
        self._trim_timers()

    def _advance(self, queue: Queue, name: str, left: Entry, now_ms: int) -> None:
        """A member of a group left: if it was the head, the next one's turn comes."""
        group = queue.groups[name]
        if group.head is not left:
            group.lost_one()
            return
        while group.behind:
            head = group.behind.popleft()
            if head.state is GONE:
                group.gone -= 1
                continue
            group.head = head
            if head.state is SETTLING:
                return
            if head.ready_at_ms > now_ms:
                self._delay_until(queue, head, head.ready_at_ms)
            else:
                self._ready(queue, head, now_ms)
            return
        del queue.groups[name]

    def configure(self, queue_name: str, settings: Settings | None, now_ms: int) -> None:
        """New settings of a queue (None: back to the defaults)."""
        queue = self._queue(queue_name)
        queue.configured = settings is not None
        retention_ms = queue.settings.retention_ms
        queue.settings = settings or default_settings(queue_name)
        if queue.settings.retention_ms not in (None, retention_ms) and any(queue.counts):
            self._untimed[queue_name] = queue.recalled + queue.arrivals
        self._watch_retention(queue)
        self._drop_if_idle(queue)

    def forget_queue(self, queue_name: str, now_ms: int) -> None:
        """It was deleted: its settings too. What arrives later makes a new one."""
        self.configure(queue_name, None, now_ms)
        queue = self.by_name.get(queue_name)
        if queue is not None and not queue.held:
            queue.used = False
            self._drop_if_idle(queue)

    # ── at takeover ─────────────────────────────────────────────────────────────────────────────

    def restore_lease(self, lease: Lease, now_ms: int) -> None:
        """The previous leader had delivered this message, or these."""
        if lease.epoch >= self.epoch or (lease.count > 1 and self._restore_batch(lease, now_ms)):
            return
        for lsn in range(lease.lsn, lease.lsn + lease.count):
            self._restore_one(lsn, lease, now_ms)

    def _restore_batch(self, lease: Lease, now_ms: int) -> bool:
        """Several that still wait together, and whose lease runs, are a batch here too."""
        first, last = lease.lsn, lease.lsn + lease.count - 1
        waiting = self.waiting_batches.entry(first)
        queue = self.by_name.get(waiting.queue) if waiting is not None else None
        if (
            waiting is None
            or queue is None
            or lease.attempt != 1
            or lease.unseen
            or lease.due_ms <= now_ms
            or queue.settings.retention_ms is not None
            or first >> CHUNK_BITS != last >> CHUNK_BITS
            or not queue.backlog.take_span(waiting.priority, first, last)
        ):
            return False
        leased_ms = min(lease.leased_ms, now_ms)
        due_ms = min(lease.due_ms, leased_ms + MAX_LEASE_MS)
        while first <= last:
            batch = self.waiting_batches.draw(queue.name, waiting.priority, first, last)
            self._lease_drawn(queue, [batch], leased_ms, due_ms, lease.prefetched)
            batch.epoch = lease.epoch
            first += batch.count
        return True

    def _restore_one(self, lsn: int, lease: Lease, now_ms: int) -> None:
        entry = self._find(lsn)
        if entry is None or entry.state is not READY:
            return
        queue = self.by_name[entry.queue]
        entry.epoch, entry.attempt, entry.unseen = lease.epoch, lease.attempt, lease.unseen
        self.delivered[entry.lsn] = entry
        entry.prefetched = lease.prefetched
        # Also when it is over: it may be extended.
        entry.leased_ms = entry.due_ms = min(lease.leased_ms, now_ms)
        if lease.due_ms > now_ms:
            due_ms = min(lease.due_ms, entry.leased_ms + MAX_LEASE_MS)
            self._lease_until(queue, entry, due_ms)
        elif queue.lapsed(entry) if lease.due_ms else queue.exhausted(entry):
            self._end(queue, entry, EXHAUSTED)

    def exhaust(self, lsn: int, attempts: int) -> None:
        """Its last delivery was one too many already."""
        entry = self._find(lsn)
        if entry is not None and entry.state in (READY, DELAYED, LEASED):
            entry.attempt = max(entry.attempt, attempts)
            self.delivered[lsn] = entry  # so it was, and its next leader should know
            self.deliveries_changed += 1
            self._end(self.by_name[entry.queue], entry, EXHAUSTED)

    # ── consumers ───────────────────────────────────────────────────────────────────────────────

    def take(
        self,
        queue_name: str,
        most: int,
        visibility_ms: int | None,
        now_ms: int,
        prefetch: bool = False,
    ) -> list[Taken]:
        """Lease up to `most` messages; the queue's visibility when `visibility_ms` is None."""
        queue = self.by_name.get(queue_name)
        if queue is None or queue.waiters:
            # Those who wait came first; a ready message would already be theirs.
            return []
        return self._take(queue, most, visibility_ms, prefetch, now_ms)

    def _take(
        self, queue: Queue, most: int, visibility_ms: int | None, prefetch: bool, now_ms: int
    ) -> list[Taken]:
        lease_ms = queue.settings.visibility_ms if visibility_ms is None else visibility_ms
        if lease_ms < MIN_PREFETCH_LEASE_MS and prefetch and visibility_ms is None:
            lease_ms = MIN_PREFETCH_LEASE_MS
        taken: list[Taken] = []
        left, room_bytes = 0 if queue.purges else most, MAX_ANSWER_BYTES
        while left and room_bytes > 0:
            if left >= DRAWN_AT_LEAST and (drawn := self._draw(queue, left, room_bytes)):
                left -= self._lease_drawn(queue, drawn, now_ms, now_ms + lease_ms, prefetch)
                room_bytes -= sum([batch.body_bytes for batch in drawn])
                taken += drawn
                continue
            entry = self._next(queue, left)
            if entry is None:
                break
            if queue.expired(entry, now_ms):
                if len(self.endings) >= SLICE or queue.name in self._expiring:
                    self._expiring[queue.name] = queue
                    break
                self._end(queue, entry, EXPIRED)
                continue
            entry.epoch = self.epoch
            entry.attempt += 1
            entry.prefetched = prefetch
            entry.leased_ms = now_ms
            self._lease_until(queue, entry, now_ms + lease_ms)
            taken.append(entry)
            left -= 1
            room_bytes -= entry.body_bytes
        return taken

    def clearing(self, queue_name: str) -> bool:
        """Whether ready messages may lie behind others that are being purged or expire."""
        queue = self.by_name.get(queue_name)
        return queue is not None and (queue.purges > 0 or queue_name in self._expiring)

    def wait(
        self,
        token: int,
        queue_name: str,
        most: int,
        visibility_ms: int | None,
        prefetch: bool = False,
    ) -> None:
        """Stand in line; a `Grant` with this token comes out of `drain` once."""
        queue = self._queue(queue_name)
        queue.waiters[token] = Waiter(token, most, visibility_ms, prefetch)
        self._waiting_in[token] = queue

    def cancel(self, token: int) -> None:
        """Leave the line (time over, or the client went away). Harmless when no longer in it."""
        queue = self._waiting_in.pop(token, None)
        if queue is not None:
            del queue.waiters[token]
            self._drop_if_idle(queue)

    def waiting(self) -> list[int]:
        """Tokens of all who wait."""
        return list(self._waiting_in)

    def resume(self, now_ms: int) -> None:
        """Deliver again, first to those who waited. O(waiters)."""
        self.paused = False
        for queue in list({queue.name: queue for queue in self._waiting_in.values()}.values()):
            self._serve(queue, now_ms)

    def _serve(self, queue: Queue, now_ms: int) -> None:
        """Hand ready messages to those who wait, first come, first served."""
        while queue.waiters and not self.paused:
            token, waiter = next(iter(queue.waiters.items()))
            taken = self._take(queue, waiter.most, waiter.visibility_ms, waiter.prefetch, now_ms)
            if not taken:
                return
            del queue.waiters[token], self._waiting_in[token]
            self.grants.append(Grant(token, taken))

    def drain(self) -> tuple[list[Grant], list[Ending]]:
        """What was decided since the last call: messages for waiters, and ends to make durable."""
        grants, self.grants = self.grants, []
        endings, self.endings = self.endings, []
        return grants, endings

    # ── acks, nacks, extensions ─────────────────────────────────────────────────────────────────

    def settle(self, lsn: int, receipt: Receipt | None) -> Verdict:
        """Begin to end a message for a consumer: DONE moves it to SETTLING."""
        entry = self._named(lsn, receipt)
        if type(entry) is not Entry:
            return entry
        self._move(self.by_name[entry.queue], entry, SETTLING)
        return DONE

    def settle_span(self, first: int, last: int, text: str | None) -> list[SpanVerdict]:
        """`settle` for messages that follow each other, with one receipt, as its text: a verdict
        for each part of them that has one."""
        receipt = parse_receipt(text) if text is not None else None
        found: list[SpanVerdict] = []
        lsn = first
        while lsn <= last:
            batch = self.in_flight.holding(lsn) if lsn not in self.entries else None
            upto = min(last, batch.last) if batch is not None else lsn
            if batch is None:
                verdict = self.settle(lsn, receipt)
            else:
                verdict = self._settle_batch(batch, lsn, upto, receipt)
            found.append((lsn, upto, verdict))
            lsn = upto + 1
        return found

    def _settle_batch(
        self, batch: InFlightBatch, first: int, last: int, receipt: Receipt | None
    ) -> Verdict:
        if batch.settling:
            return Verdict.SETTLING
        if self._stale(receipt, Receipt(batch.epoch, 1)):
            return Verdict.OVERTAKEN
        self._settling(self._cut(batch, first, last), settling=True)
        return DONE

    def _settling(self, batch: InFlightBatch, settling: bool) -> None:
        counts = self.by_name[batch.queue].counts
        counts[batch.state] -= batch.count
        batch.settling = settling
        counts[batch.state] += batch.count
        self.deliveries_changed += 1

    def unsettle_all(self, spans: Iterable[tuple[int, int]], now_ms: int) -> None:
        """`unsettle` for many: (first, last) of what follows each other."""
        for part in self._parts(spans):
            if type(part) is not InFlightBatch:
                self.unsettle(part, now_ms)
            elif part.settling and part.due_ms <= now_ms:
                self._ready_all(self.by_name[part.queue], self._apart(part), now_ms)
            elif part.settling:
                self._settling(part, settling=False)

    def unsettle(self, lsn: int, now_ms: int) -> None:
        """The end was refused for certain: the message stands where it stood."""
        entry = self.entries.get(lsn)
        if entry is None or entry.state is not SETTLING:
            return
        queue = self.by_name[entry.queue]
        if entry.group is not None and queue.groups[entry.group].head is not entry:
            self._move(queue, entry, BEHIND)
            if expires_ms := queue.expires_ms(entry):
                self.timers.add(expires_ms, lsn)
        elif entry.due_ms > now_ms and entry.attempt:
            self._lease_until(queue, entry, entry.due_ms)
        else:
            self._ready(queue, entry, now_ms)

    def release_all(self, spans: Iterable[tuple[int, int, Receipt]], now_ms: int) -> None:
        """`release` for many: (first, last, receipt) of what follows each other."""
        for first, last, receipt in spans:
            for part in self._parts([(first, last)]):
                if type(part) is not InFlightBatch:
                    self.release(part, receipt, now_ms)
                elif not part.settling and receipt == Receipt(part.epoch, 1):
                    entries = self._apart(part)
                    for entry in entries:
                        entry.unseen = 1
                        entry.given_back()
                    self._ready_all(self.by_name[part.queue], entries, now_ms)

    def release(self, lsn: int, receipt: Receipt, now_ms: int) -> Verdict:
        """Undo a delivery that never reached its consumer: it was no attempt."""
        entry = self._named(lsn, receipt)
        if type(entry) is not Entry:
            return entry
        if entry.state is LEASED and receipt == Receipt(entry.epoch, entry.attempt):
            entry.unseen += 1
            entry.given_back()
            self._ready(self.by_name[entry.queue], entry, now_ms)
        return DONE

    def nack(self, lsn: int, receipt: Receipt | None, delay_ms: int, now_ms: int) -> Verdict:
        """Give a message back, to be delivered again after `delay_ms`."""
        entry = self._named(lsn, receipt)
        if type(entry) is not Entry:
            return entry
        queue = self.by_name[entry.queue]
        if entry.state is LEASED and queue.exhausted(entry):
            self._end(queue, entry, EXHAUSTED)
        elif entry.state in (LEASED, READY):
            entry.suspect = False  # its consumer lives
            entry.given_back()
            if delay_ms > 0:
                self._delay_until(queue, entry, now_ms + delay_ms)
            elif entry.state is LEASED:
                self._ready(queue, entry, now_ms)
        return DONE

    def extend(
        self,
        lsn: int,
        receipt: Receipt | None,
        visibility_ms: int,
        now_ms: int,
        begun: bool = False,
    ) -> Verdict:
        """Let a lease end `visibility_ms` from now. A lease that ended while nobody else took
        the message is taken up again: its holder still is the only one. `begun`: see `Extend`."""
        entry = self._named(lsn, receipt)
        if type(entry) is not Entry:
            return entry
        if entry.state is READY and not entry.attempt and receipt is not None:
            # An earlier leader had leased it, and could not pass that on.
            entry.epoch, entry.attempt = receipt.epoch, receipt.attempt
            entry.leased_ms = entry.due_ms = now_ms
        if entry.state not in (LEASED, READY) or not entry.due_ms:
            return Verdict.NOT_LEASED
        left_ms = entry.leased_ms + MAX_LEASE_MS - now_ms
        if visibility_ms > left_ms:
            if not begun or left_ms <= 0:
                return Verdict.TOO_LONG
            visibility_ms = left_ms  # else work under a lease of 12 hours could never begin
        if visibility_ms == 0:
            return self.nack(lsn, receipt, 0, now_ms)
        if entry.state is READY and entry.prefetched:
            entry.unseen -= 1
        if begun:
            entry.prefetched = False
        self._lease_until(self.by_name[entry.queue], entry, now_ms + visibility_ms)
        self._trim_timers()
        return DONE

    def _named(self, lsn: int, receipt: Receipt | None) -> Entry | Verdict:
        """The message that a consumer means, or why it has no say about it."""
        entry = self.entries.get(lsn)
        if entry is None:
            batch = self.in_flight.holding(lsn)
            if batch is not None and batch.settling:
                return Verdict.SETTLING
            if batch is not None and self._stale(receipt, Receipt(batch.epoch, 1)):
                return Verdict.OVERTAKEN
            entry = self._find(lsn)
        if entry is None:
            return Verdict.SETTLING if self.ending.has(*unpack_lsn(lsn)) else Verdict.UNKNOWN
        if entry.state is SETTLING:
            return Verdict.SETTLING
        stale = receipt is not None and self._stale(receipt, Receipt(entry.epoch, entry.attempt))
        return Verdict.OVERTAKEN if stale else entry

    def _stale(self, receipt: Receipt | None, last: Receipt) -> bool:
        """Whether a receipt is not that of the last delivery: a later one exists, or it was never
        given. (One of an earlier leader whose lease was forgotten is good while nobody else has the
        message.)"""
        if receipt is None:
            return False
        # What this leader gave it knows; a later number than that was never given.
        return receipt < last or (receipt.epoch >= self.epoch and receipt != last)

    # ── purges ──────────────────────────────────────────────────────────────────────────────────

    def purge(
        self, queue_name: str, upto: int, most: int
    ) -> tuple[list[tuple[int, int]], PurgedBacklog | None, int]:
        """Begin to end a queue's messages up to an LSN, at about the cost of `most` entries. Gives
        (first, last) of those in play, which are SETTLING now; those of the backlog (`purged` or
        `unpurge` follows); and what is left of `most`: if anything, there are no more."""
        queue = self.by_name.get(queue_name)
        if queue is None:
            return [], None, most
        held = (e for e in queue.entries() if e.state < SETTLING and e.lsn <= upto)
        spans: list[tuple[int, int]] = []
        for entry in islice(held, most):
            self._move(queue, entry, SETTLING)
            spans.append((entry.lsn, entry.lsn))
        most -= len(spans)
        for batch in self.in_flight:
            if most <= 0:
                break
            if batch.queue == queue_name and not batch.settling and batch.first <= upto:
                self._settling(batch, settling=True)
                spans.append((batch.first, batch.last))
                most -= SPAN_COST + (CHUNK_COST * batch.count >> CHUNK_BITS)
        return spans, *self._purge_backlog(queue, upto, most)

    def _purge_backlog(
        self, queue: Queue, upto: int, most: int
    ) -> tuple[PurgedBacklog | None, int]:
        levels: defaultdict[int, SequenceSet] = defaultdict(SequenceSet)
        body_bytes = 0
        for base, chunks in groupby(queue.backlog.chunks(upto), itemgetter(0)):
            if most <= 0:
                break
            bits = 0
            for _, priority, its in chunks:
                levels[priority].add_chunk(base, its)
                bits |= its
            self.ending.add_chunk(base, bits)
            body_bytes += self.waiting_batches.body_bytes(base, bits)
            spans = (bits & ~(bits << 1)).bit_count()
            most -= CHUNK_COST + SPAN_COST * spans + self.waiting_batches.in_chunk(base) // 2
        if not levels:
            return None, most
        purged = PurgedBacklog(queue.name, tuple(levels.items()), body_bytes)
        queue.backlog.end(purged)
        return purged, most

    def begin_purge(self, queue_name: str) -> None:
        """It may take several slices: what a later one will end is not delivered meanwhile."""
        self._queue(queue_name).purges += 1

    def end_purge(self, queue_name: str, now_ms: int) -> None:
        """No slice follows."""
        queue = self.by_name[queue_name]
        queue.purges -= 1
        self._watch_retention(queue)
        self._serve(queue, now_ms)
        self._drop_if_idle(queue)

    def purged(self, purged: PurgedBacklog) -> None:
        """The end of these is durable."""
        self._queue(purged.queue).backlog.gone(purged)
        gone = purged.all()
        self.ending = self.ending.minus(gone)
        if self.waiting_batches.bytes:
            self.waiting_batches.drop(gone)

    def unpurge(self, purged: PurgedBacklog, now_ms: int) -> None:
        """Their end was refused."""
        queue = self._queue(purged.queue)
        queue.backlog.back(purged)
        self.ending = self.ending.minus(purged.all())
        self._watch_retention(queue)
        self._serve(queue, now_ms)

    # ── time ────────────────────────────────────────────────────────────────────────────────────

    def next_due_ms(self) -> int | None:
        """When `tick` next has something to do (or a little earlier); None: never."""
        if self._untimed or self._expiring:
            return 0
        due_ms = self.timers.next_ms()
        if not self._retained:
            return due_ms
        kept_ms = min(self._retained.values())
        return kept_ms if due_ms is None else min(due_ms, kept_ms)

    def tick(self, now_ms: int) -> None:
        """Let delays, leases and lifetimes end whose time has come: a slice of them, and the
        rest is due again."""
        self._time_retained()
        self._recall_expired(now_ms)
        self._fire_timers(now_ms)
        expiring, self._expiring = self._expiring, {}
        for queue in expiring.values():
            self._serve(queue, now_ms)

    def _fire_timers(self, now_ms: int) -> None:
        left = SLICE
        while left > 0 and (lsn := self.timers.pop(now_ms)) is not None:
            left -= 1
            entry = self.entries.get(lsn)
            if entry is None:
                batch = self.in_flight.holding(lsn)
                if batch is not None and not batch.settling and batch.due_ms <= now_ms:
                    left -= batch.count
                    self._lease_over(batch, now_ms)
                continue
            queue = self.by_name[entry.queue]
            if entry.state is DELAYED and entry.due_ms <= now_ms:
                entry.due_ms = 0
                self._ready(queue, entry, now_ms)
            elif entry.state is LEASED and entry.due_ms <= now_ms:
                if queue.lapsed(entry):
                    self._end(queue, entry, EXHAUSTED)
                else:
                    self._ready(queue, entry, now_ms)
            # LEASED: its consumer may finish; SETTLING: already leaving.
            elif entry.state not in (LEASED, SETTLING) and queue.expired(entry, now_ms):
                self._end(queue, entry, EXPIRED)

    def _lease_over(self, batch: InFlightBatch, now_ms: int) -> None:
        """Nobody settled these in time."""
        queue = self.by_name[batch.queue]
        back: list[Entry] = []
        for entry in self._apart(batch):
            if queue.lapsed(entry):
                self._end(queue, entry, EXHAUSTED)
            else:
                back.append(entry)
        self._ready_all(queue, back, now_ms)

    def postpone(self, by_ms: int) -> None:
        """Cluster time jumped ahead of this leader's own: the leases that it granted end as much
        later, for no consumer's time has gone by. O(deliveries), and jumps are rare."""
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

    def _trim_timers(self) -> None:
        """Who extends a lease leaves the old moment's timer behind."""
        if self.timers.crowded(len(self.entries) + self.in_flight.count):
            self.timers.replace(self._moments())

    def _moments(self) -> Iterator[tuple[int, int]]:
        """What there must be a timer for. One that is SETTLING may be refused its end."""
        for entry in self.entries.values():
            if entry.state is DELAYED or entry.state is LEASED:
                yield entry.due_ms, entry.lsn
            if expires_ms := self.by_name[entry.queue].expires_ms(entry):
                yield expires_ms, entry.lsn
        for batch in self.in_flight:
            yield batch.due_ms, batch.first

    def _time_retained(self) -> None:
        """Entries that were there before their queue's retention get their timers."""
        left = SLICE
        for name, entries in list(self._untimed.items()):
            while entries and left:
                entry, left = entries.popleft(), left - 1
                if entry.state is not GONE and (at_ms := self.by_name[name].expires_ms(entry)):
                    self.timers.add(at_ms, entry.lsn)
            if not entries:
                del self._untimed[name]

    def _recall_expired(self, now_ms: int) -> None:
        """Messages of backlogs whose retention is over come into play, where timers end them."""
        left = SLICE // 2  # each is worked on twice
        for name in [name for name, due_ms in self._retained.items() if due_ms <= now_ms]:
            queue = self.by_name[name]
            while left > 0 and (oldest := self._watch_retention(queue)) is not None:
                if self._retained[name] > now_ms:
                    break
                self._recall_first(queue, oldest.priority, RECALLED_AT_LEAST)
                left -= RECALLED_AT_LEAST

    def _watch_retention(self, queue: Queue) -> IndexEntry | None:
        """Look at the backlog again when its oldest message expires. That one, if it ever does."""
        kept_ms = queue.settings.retention_ms
        lsn = queue.backlog.oldest() if kept_ms is not None else None
        waiting = self.waiting_batches.entry(lsn) if lsn is not None else None
        if waiting is None or kept_ms is None:
            self._retained.pop(queue.name, None)
        else:
            self._retained[queue.name] = waiting.enqueued_ms + kept_ms
        return waiting

    # ── states ──────────────────────────────────────────────────────────────────────────────────

    def _move(self, queue: Queue, entry: Entry, state: State) -> None:
        if state not in ALLOWED[entry.state]:
            raise AssertionError(f"{entry.state.name} to {state.name}")
        queue.counts[entry.state] -= 1
        queue.counts[state] += 1
        if state is LEASED:
            self.delivered[entry.lsn] = entry
            self.deliveries_changed += 1
        elif entry.state is LEASED:
            self.deliveries_changed += 1
        entry.state = state

    def _ready(self, queue: Queue, entry: Entry, now_ms: int) -> None:
        self._ready_all(queue, (entry,), now_ms)

    def _ready_all(self, queue: Queue, entries: Iterable[Entry], now_ms: int) -> None:
        """All first, so that who waits for several of them gets several."""
        for entry in entries:
            self._move(queue, entry, READY)
            if queue.expired(entry, now_ms):
                self._end(queue, entry, EXPIRED)
            else:
                queue.line.push(entry)
        if queue.waiters:
            self._serve(queue, now_ms)

    def _delay_until(self, queue: Queue, entry: Entry, due_ms: int) -> None:
        self._move(queue, entry, DELAYED)
        entry.due_ms = due_ms
        self.timers.add(due_ms, entry.lsn)

    def _lease_until(self, queue: Queue, entry: Entry, due_ms: int) -> None:
        self._move(queue, entry, LEASED)
        entry.due_ms = due_ms
        self.timers.add(due_ms, entry.lsn)

    def _end(self, queue: Queue, entry: Entry, reason: Ended) -> None:
        self._move(queue, entry, SETTLING)
        self.endings.append(Ending(entry, reason))

    # ── into play ───────────────────────────────────────────────────────────────────────────────

    def _enter(self, queue: Queue, entry: Entry, among: deque[Entry]) -> None:
        """A message has an entry from now on."""
        self.entries[entry.lsn] = entry
        among.append(entry)
        queue.bytes += entry.body_bytes
        if entry.body is not None:
            self.resident_bytes += entry.body_bytes
        if expires_ms := queue.expires_ms(entry):
            self.timers.add(expires_ms, entry.lsn)

    def _find(self, lsn: int) -> Entry | None:
        """The message of an LSN: in play, taken out of its batch, or called into play."""
        entry = self.entries.get(lsn)
        if entry is not None:
            return entry
        batch = self.in_flight.holding(lsn)
        if batch is not None:
            return self._apart(self._cut(batch, lsn, lsn))[0]
        waiting = self.waiting_batches.entry(lsn)
        queue = self.by_name.get(waiting.queue) if waiting is not None else None
        if (
            waiting is None
            or queue is None
            or not queue.backlog.take_span(waiting.priority, lsn, lsn)
        ):
            return None
        self._recall(queue, waiting.priority, lsn, lsn)
        return self.entries[lsn]

    def _recall(self, queue: Queue, priority: int, first: int, last: int) -> None:
        """Messages that have just left the backlog get entries, and stand in line."""
        for entry in self.waiting_batches.draw_each(queue.name, priority, first, last):
            queue.backlog.bytes -= entry.body_bytes
            self._enter(queue, entry, queue.recalled)
            entry.state = READY
            queue.line.push(entry)
        queue.counts[READY] += last - first + 1

    def _recall_first(self, queue: Queue, priority: int, most: int) -> None:
        """The first ones of a backlog come into play."""
        most = min(max(most, RECALLED_AT_LEAST), RECALLED_AT_ONCE)
        for first, last in queue.backlog.take_first(priority, most, None):
            self._recall(queue, priority, first, last)

    def _next(self, queue: Queue, most: int) -> Entry | None:
        """The next message in line, still in it. `most`: how many will be asked for in a row."""
        entry = queue.line.peek()
        head = queue.backlog.head()
        if head is None or (entry is not None and before(entry, head)):
            return entry
        self._recall_first(queue, head[0], most)
        return queue.line.peek()

    def browse(self, queue_name: str, most: int) -> list[Entry]:
        """Ready messages in the order of delivery, without leasing them."""
        queue = self.by_name.get(queue_name)
        if queue is None:
            return []
        while True:
            found = queue.line.browse(most)
            head = queue.backlog.head()
            if head is None or (len(found) >= most and before(found[-1], head)):
                return found
            self._recall_first(queue, head[0], most)

    def browse_held(self, queue_name: str, states: Collection[State], most: int) -> list[Taken]:
        """Messages that nobody is given now, as they lie: O(messages in play). The last of what is
        returned may be a batch that goes beyond `most`."""
        queue = self.by_name.get(queue_name)
        held = (entry for entry in queue.entries() if entry.state in states) if queue else ()
        found: list[Taken] = list(islice(held, most))
        messages = len(found)
        for batch in self.in_flight if LEASED in states else ():
            if messages >= most:
                break
            if batch.queue == queue_name:
                found.append(batch)
                messages += batch.count
        return found

    # ── batches in flight ───────────────────────────────────────────────────────────────────────

    def _draw(self, queue: Queue, most: int, room_bytes: int) -> list[InFlightBatch]:
        """Up to `most` messages from the head of the backlog, as far as they come before those in
        line and (but for the last ones of a waiting batch) fit: in no state yet, and in none of the
        counts. [] also if their lifetime must be watched."""
        head = queue.backlog.head()
        if head is None or queue.settings.retention_ms is not None:
            return []
        entry, below = queue.line.peek(), None
        if entry is not None:
            if before(entry, head):
                return []
            below = entry.lsn if entry.priority == head[0] else None
        drawn: list[InFlightBatch] = []
        for first, last in queue.backlog.take_first(head[0], most, below):
            while first <= last and room_bytes > 0:
                batch = self.waiting_batches.draw(queue.name, head[0], first, last, room_bytes)
                room_bytes -= batch.body_bytes
                drawn.append(batch)
                first += batch.count
            if first <= last:
                queue.backlog.add_run(first, last + 1 - first, head[0], 0)
        return drawn

    def _lease_drawn(
        self, queue: Queue, drawn: list[InFlightBatch], now_ms: int, due_ms: int, prefetch: bool
    ) -> int:
        """Messages straight from the backlog are leased: READY and LEASED in the same moment. How
        many they are."""
        messages = size = 0
        for batch in drawn:
            batch.epoch, batch.leased_ms, batch.due_ms = self.epoch, now_ms, due_ms
            batch.prefetched = prefetch
            messages += batch.count
            size += batch.body_bytes
            if batch.bodies is not None:
                self.resident_bytes += batch.body_bytes
            self.in_flight.add(batch)
            self.timers.add(due_ms, batch.first)
        queue.backlog.bytes -= size
        queue.bytes += size
        queue.counts[LEASED] += messages
        self.deliveries_changed += 1
        return messages

    def _parts(self, spans: Iterable[tuple[int, int]]) -> Iterator[InFlightBatch | int]:
        """What (first, last) of messages in play are: batches, cut to fit, and single LSNs."""
        for lsn, last in spans:
            while lsn <= last:
                batch = self.in_flight.holding(lsn) if lsn not in self.entries else None
                if batch is None:
                    yield lsn
                    lsn += 1
                else:
                    batch = self._cut(batch, lsn, min(last, batch.last))
                    lsn += batch.count
                    yield batch

    def _cut(self, batch: InFlightBatch, first: int, last: int) -> InFlightBatch:
        """Those of a batch as a batch of their own."""
        if first == batch.first and last == batch.last:
            return batch
        wanted, *others = self.in_flight.cut(batch, first, last)
        for piece in (wanted, *others):
            self.timers.add(piece.due_ms, piece.first)
        return wanted

    def _apart(self, batch: InFlightBatch) -> list[Entry]:
        """A batch's messages, each with an entry from now on, in the state they were in."""
        queue = self.by_name[batch.queue]
        found = singles(batch)
        self._leave(queue, batch)
        for entry in found:
            stored = self.waiting_batches.on_disk(entry.lsn) if batch.meta is None else None
            if stored is not None:
                entry.enqueued_ms = stored.enqueued_ms
            self._enter(queue, entry, queue.recalled)
            self.delivered[entry.lsn] = entry
            self.timers.add(entry.due_ms, entry.lsn)
        return found

    def _leave(self, queue: Queue, batch: InFlightBatch) -> None:
        """A batch is none any more."""
        self.in_flight.remove(batch)
        queue.bytes -= batch.body_bytes
        if batch.bodies is not None:
            self.resident_bytes -= batch.body_bytes

    # ── bodies that are only on disk (see `node/body_reader.py`) ─────────────────────────────────────────

    def at_hand(self, queue_name: str) -> bool:
        """Whether the body of the message whose turn it is is in memory."""
        queue = self.by_name.get(queue_name)
        if queue is None:
            return True
        entry, head = queue.line.peek(), queue.backlog.head()
        if head is not None and (entry is None or not before(entry, head)):
            return self.waiting_batches.holding(head[1]) is not None
        return entry is None or entry.body is not None

    def ahead(self, queue_name: str) -> list[Entry]:
        """Messages whose turn is near and whose bodies are only on disk."""
        queue = self.by_name.get(queue_name)
        found = queue.line.browse(RECALLED_AT_LEAST) if queue is not None else []
        return [entry for entry in found if entry.body is None]

    def attach(self, entry: Entry, body: bytes) -> None:
        """A body was read ahead of its delivery."""
        if entry.body is None and self.entries.get(entry.lsn) is entry:
            entry.body = body
            self.resident_bytes += entry.body_bytes

    def head(self, queue_name: str) -> tuple[int, int, int] | None:
        """(priority, LSN, mean body size) of a backlog: where it begins."""
        queue = self.by_name.get(queue_name)
        head = queue.backlog.head() if queue is not None else None
        if queue is None or head is None:
            return None
        return *head, queue.backlog.bytes // queue.backlog.count

    def behind(self, queue_name: str, priority: int, lsn: int, most: int) -> list[tuple[int, int]]:
        """Up to `most` messages of a backlog behind an LSN: (first, last) of those that lie
        together, in a waiting batch or on disk."""
        queue = self.by_name.get(queue_name)
        found: list[tuple[int, int]] = []
        for first, last in queue.backlog.after(priority, lsn, most) if queue is not None else ():
            while first <= last:
                end = self.waiting_batches.end(first)
                found.append((first, min(last, end - 1)))
                first = end
        return found

    def fill(self, queue_name: str, first: int, meta: MessageMeta, bodies: list[bytes]) -> bool:
        """The bodies of messages that wait, which follow each other within a chunk, were read from
        disk: they are kept if all of them still wait, and lie nowhere else."""
        queue, last = self.by_name.get(queue_name), first + len(bodies) - 1
        if (
            queue is None
            or meta.queue != queue_name
            or not waits_for_nothing(meta)
            or not 0 <= meta.priority < PRIORITIES
            or not queue.backlog.covers(meta.priority, first, last)
            or self.waiting_batches.holding(first) is not None
            or self.waiting_batches.next_first(first) <= last
        ):
            return False
        self.waiting_batches.add(first, meta, bodies)
        return True


def before(entry: Entry, head: tuple[int, int]) -> bool:
    """Whether a message in play is delivered before a backlog's head, (priority, LSN)."""
    return entry.lsn < head[1] if entry.priority == head[0] else entry.priority > head[0]
