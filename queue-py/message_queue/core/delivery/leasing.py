"""The consumer operations of a partition: leasing, long polls, acks, nacks and extensions."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import islice, takewhile
from operator import attrgetter

from message_queue.core.delivery.in_flight import (
    Grant,
    InFlightBatch,
    Leased,
    receipts_of,
)
from message_queue.core.delivery.message import (
    BEHIND,
    DONE,
    EXHAUSTED,
    EXPIRED,
    LEASED,
    MAX_LEASE_MS,
    MIN_PREFETCH_LEASE_MS,
    READY,
    SETTLING,
    MessageEntry,
    Move,
    Receipt,
    Removal,
    Verdict,
    parse_receipt,
)
from message_queue.core.delivery.queue_state import Group, QueueState, Waiter
from message_queue.core.delivery.queue_table import QueueTable
from message_queue.core.ids import unpack_lsn
from message_queue.core.operations import MAX_RESPONSE_BYTES, Consume, Ticket

SLICE_SIZE = 1000
"""The number of entries that one step of a purge or of expiry may process.

Processing this many blocks the event loop for a few milliseconds.
"""
MIN_BATCH_LEASE = 16
"""Requests for at least this many messages lease whole batches from the backlog.

Smaller requests use entries, which are created at least 64 at a time.
"""
SpanVerdict = tuple[int, int, Verdict]
"""The (first LSN, last LSN, verdict) of consecutive messages with the same outcome."""


def _lease_duration_ms(queue: QueueState, visibility_ms: int | None, prefetch: bool) -> int:
    """Return the requested length of a lease, or else the queue's default."""
    if visibility_ms is not None:
        return visibility_ms
    default_ms = queue.settings.visibility_ms
    return max(default_ms, MIN_PREFETCH_LEASE_MS) if prefetch else default_ms


class LeasingQueues(QueueTable):
    """A `QueueTable` with the operations that consumers perform.

    This is the middle layer of `PartitionQueues`.
    """

    # Consumers

    def take(
        self,
        queue_name: str,
        limit: int,
        visibility_ms: int | None,
        now_ms: int,
        prefetch: bool = False,
        ticket: Ticket | None = None,
        whole_groups: bool = False,
    ) -> list[Leased]:
        """Lease up to `limit` ready messages without waiting.

        If `visibility_ms` is None, the queue's setting applies. `Consume` describes the other
        options.
        """
        queue = self.by_name.get(queue_name)
        if queue is None or queue.waiters:
            # Waiting consumers go first, and would already have received any ready message.
            return []
        return self._take(queue, limit, visibility_ms, prefetch, ticket, whole_groups, now_ms)

    def take_cached(self, op: Consume, now_ms: int) -> MessageEntry | None:
        """Lease the next message if its body is in memory, which is the usual case.

        This is the fast path for consumers of single messages. If it returns None, nothing was
        leased, and `take` handles the request.
        """
        queue = self.by_name.get(op.queue)
        if queue is None or queue.waiters or queue.purges:
            return None
        entry = self._next_entry(queue, 1)
        if entry is None or entry.body is None or entry.spent or queue.is_expired(entry, now_ms):
            return None
        due_ms = now_ms + _lease_duration_ms(queue, op.visibility_ms, op.prefetch)
        self._start_delivery(queue, entry, now_ms, due_ms, op.prefetch, op.ticket)
        return entry

    def _start_delivery(
        self,
        queue: QueueState,
        entry: MessageEntry,
        now_ms: int,
        due_ms: int,
        prefetch: bool,
        ticket: Ticket | None,
    ) -> None:
        entry.epoch = self.epoch
        entry.attempt += 1
        entry.prefetched, entry.ticket, entry.leased_ms = prefetch, ticket, now_ms
        self._lease_until(queue, entry, due_ms)

    def _take(
        self,
        queue: QueueState,
        limit: int,
        visibility_ms: int | None,
        prefetch: bool,
        ticket: Ticket | None,
        whole_groups: bool,
        now_ms: int,
    ) -> list[Leased]:
        """Lease messages in delivery order, as whole batches where possible."""
        due_ms = now_ms + _lease_duration_ms(queue, visibility_ms, prefetch)
        leased: list[Leased] = []
        remaining, remaining_bytes = 0 if queue.purges else limit, MAX_RESPONSE_BYTES
        while remaining and remaining_bytes > 0:
            if remaining >= MIN_BATCH_LEASE and (
                batches := self._take_batches(queue, remaining, remaining_bytes)
            ):
                remaining -= self._lease_batches(queue, batches, now_ms, due_ms, prefetch, ticket)
                remaining_bytes -= sum([batch.body_bytes for batch in batches])
                leased += batches
                continue
            entry = self._next_entry(queue, remaining)
            if entry is None:
                break
            if entry.spent or queue.is_expired(entry, now_ms):
                if len(self.removals) >= SLICE_SIZE or queue.name in self._expiring:
                    self._expiring[queue.name] = queue
                    break
                self._discard(queue, entry, now_ms)
                continue
            entries = [entry]
            if whole_groups and entry.group is not None:
                entries += self._take_behind(
                    queue, entry.group, remaining - 1, remaining_bytes - entry.body_bytes, now_ms
                )
            for entry in entries:
                self._start_delivery(queue, entry, now_ms, due_ms, prefetch, ticket)
                remaining_bytes -= entry.body_bytes
            leased += entries
            remaining -= len(entries)
        return leased

    def _discard(self, queue: QueueState, entry: MessageEntry, now_ms: int) -> None:
        """Start removing a READY entry that has expired or is spent, instead of delivering it."""
        if queue.is_expired(entry, now_ms):
            self._begin_removal(queue, entry, EXPIRED)
            return
        behind = queue.groups[entry.group].waiting() if entry.group is not None else ()
        for spent in [entry, *takewhile(attrgetter("spent"), behind)]:
            spent.spent = False
            if queue.is_exhausted(spent):  # The limit may have been raised since.
                self._begin_removal(queue, spent, EXHAUSTED)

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
        queue = self.by_name.get(queue_name)
        return queue is not None and (queue.purges > 0 or queue_name in self._expiring)

    def wait(
        self,
        token: int,
        queue_name: str,
        limit: int,
        visibility_ms: int | None,
        prefetch: bool = False,
        ticket: Ticket | None = None,
        whole_groups: bool = False,
    ) -> None:
        """Register a waiting consumer. `drain` later returns at most one `Grant` with its token."""
        queue = self._get_or_create_queue(queue_name)
        queue.waiters[token] = Waiter(token, limit, visibility_ms, prefetch, ticket, whole_groups)
        self._queue_by_token[token] = queue

    def cancel(self, token: int) -> None:
        """Remove a waiting consumer after a timeout or a disconnect. Unknown tokens are ignored."""
        queue = self._queue_by_token.pop(token, None)
        if queue is not None:
            del queue.waiters[token]
            self._drop_if_idle(queue)

    def waiting(self) -> list[int]:
        """Return the tokens of all waiting consumers."""
        return list(self._queue_by_token)

    def resume(self, now_ms: int) -> None:
        """End a pause and serve the consumers that waited during it. O(waiters)."""
        self.paused = False
        for queue in list({queue.name: queue for queue in self._queue_by_token.values()}.values()):
            self._serve(queue, now_ms)

    def _serve(self, queue: QueueState, now_ms: int) -> None:
        """Lease ready messages to waiting consumers in the order in which they arrived."""
        while queue.waiters and not self.paused:
            token, waiter = next(iter(queue.waiters.items()))
            leased = self._take(
                queue,
                waiter.limit,
                waiter.visibility_ms,
                waiter.prefetch,
                waiter.ticket,
                waiter.whole_groups,
                now_ms,
            )
            if not leased:
                return
            del queue.waiters[token], self._queue_by_token[token]
            self.grants.append(Grant(token, leased))

    def _make_ready(self, queue: QueueState, entry: MessageEntry, now_ms: int) -> None:
        self._make_all_ready(queue, (entry,), now_ms)

    def _make_all_ready(
        self, queue: QueueState, entries: Iterable[MessageEntry], now_ms: int
    ) -> None:
        """Make entries READY, and only then serve waiters, so that one consumer can get several."""
        for entry in entries:
            group = None if entry.group is None else queue.groups[entry.group]
            if group is not None and (group.head is not entry or group.is_locked(entry)):
                self._move_behind(queue, entry)
                self._unlock_group(queue, group, now_ms)
                continue
            self._transition(queue, entry, READY)
            if queue.is_expired(entry, now_ms):
                self._begin_removal(queue, entry, EXPIRED)
            else:
                queue.ready.push(entry)
        if queue.waiters:
            self._serve(queue, now_ms)

    def _move_behind(self, queue: QueueState, entry: MessageEntry) -> None:
        self._transition(queue, entry, BEHIND)
        if expires_ms := queue.expires_ms(entry):  # Its first timer may have fired in vain.
            self.timers.add(expires_ms, entry.lsn)

    def _unlock_group(self, queue: QueueState, group: Group, now_ms: int) -> None:
        """Offer a group's head to consumers, if it is waiting and the group has no consumer."""
        head = group.head
        if head is None or head.state is not BEHIND or group.is_locked(head):
            return
        if head.ready_at_ms > now_ms:
            self._delay_until(queue, head, head.ready_at_ms)
        else:
            self._make_ready(queue, head, now_ms)

    def drain(self) -> tuple[list[Grant], list[Removal]]:
        """Return and clear the pending grants and the removals that must be made durable."""
        grants, self.grants = self.grants, []
        removals, self.removals = self.removals, []
        return grants, removals

    # Acks, nacks, extensions

    def settle(self, lsn: int, receipt: Receipt | None, require_lease: bool = False) -> Verdict:
        """Start acking a message. If the verdict is DONE, the message is now SETTLING.

        If `receipt` is None, the ack applies regardless of which consumer holds the lease.
        """
        entry = self._resolve(lsn, receipt)
        if type(entry) is not MessageEntry:
            if entry is Verdict.SETTLING and lsn in self.entries:
                self.entries[lsn].move = Move.NONE
            return entry
        # A later receipt belongs to a lease that a previous leader did not pass on.
        if (
            require_lease
            and entry.state is not LEASED
            and receipt == Receipt(entry.epoch, entry.attempt)
        ):
            return Verdict.NOT_LEASED
        self._transition(self.by_name[entry.queue], entry, SETTLING)
        return DONE

    def settle_leased(self, lsns: Sequence[int], receipts: Sequence[str | None]) -> bool:
        """Start acking messages that are all leased under these receipts, which is the usual case.

        If that does not apply to one of them, change nothing and return False.
        """
        entries: list[MessageEntry] = []
        for lsn, text in zip(lsns, receipts, strict=True):
            entry = self.entries.get(lsn)
            if entry is None or entry.state is not LEASED:
                return False
            if text is not None:
                receipt = parse_receipt(text)
                if receipt.attempt != entry.attempt or receipt.epoch != entry.epoch:
                    return False
            entries.append(entry)
        for entry in entries:
            if entry.state is LEASED:  # An ID may be listed twice.
                self._transition(self.by_name[entry.queue], entry, SETTLING)
        return True

    def settle_span(
        self, first: int, last: int, receipt_text: str | None, require_lease: bool = False
    ) -> list[SpanVerdict]:
        """Start acking a span with one receipt, and return a verdict for each part."""
        receipt = parse_receipt(receipt_text) if receipt_text is not None else None
        verdicts: list[SpanVerdict] = []
        lsn = first
        while lsn <= last:
            batch = self.in_flight.find(lsn) if lsn not in self.entries else None
            end = min(last, batch.last) if batch is not None else lsn
            if batch is None:
                verdict = self.settle(lsn, receipt, require_lease)
            else:
                verdict = self._settle_batch(batch, lsn, end, receipt)
            verdicts.append((lsn, end, verdict))
            lsn = end + 1
        return verdicts

    def _settle_batch(
        self, batch: InFlightBatch, first: int, last: int, receipt: Receipt | None
    ) -> Verdict:
        if batch.settling:
            return Verdict.SETTLING
        if self._is_stale(receipt, Receipt(batch.epoch, 1)):
            return Verdict.OVERTAKEN
        self._set_settling(self._split_batch(batch, first, last), settling=True)
        return DONE

    def unsettle_all(self, spans: Iterable[tuple[int, int]], now_ms: int) -> None:
        """Call `unsettle` for every message in the (first, last) spans."""
        for part in self._split_spans(spans):
            if type(part) is not InFlightBatch:
                self.unsettle(part, now_ms)
            elif part.settling and part.due_ms <= now_ms:
                self._make_all_ready(self.by_name[part.queue], self._dissolve_batch(part), now_ms)
            elif part.settling:
                self._set_settling(part, settling=False)

    def unsettle(self, lsn: int, now_ms: int) -> None:
        """Restore a SETTLING message to its previous state, because its removal was rejected."""
        entry = self.entries.get(lsn)
        if entry is None or entry.state is not SETTLING:
            return
        queue = self.by_name[entry.queue]
        entry.move = Move.NONE
        if entry.due_ms > now_ms and entry.attempt:
            self._resume_lease(queue, entry, entry.due_ms)
        else:
            self._make_ready(queue, entry, now_ms)

    def _resume_lease(self, queue: QueueState, entry: MessageEntry, due_ms: int) -> None:
        """Restore a lease. If the message is behind its group's head, this locks the group."""
        self._lease_until(queue, entry, due_ms)
        group = None if entry.group is None else queue.groups[entry.group]
        if group is not None and group.head is not None and group.head is not entry:
            group.leased.append(entry)
            if group.head.state is READY:
                self._move_behind(queue, group.head)

    def revoke(self, queue_name: str, is_lost: Callable[[Ticket], bool], now_ms: int) -> int:
        """Release the leases whose ticket `is_lost`, and return their number. O(deliveries)."""
        spans = receipts_of(
            [
                item
                for item in (*self.delivered.values(), *self.in_flight)
                if item.ticket is not None
                and item.queue == queue_name
                and item.state is LEASED
                and is_lost(item.ticket)
            ]
        )
        # Serve waiting consumers only at the end, so that they receive the messages in order.
        was_paused, self.paused = self.paused, True
        self.release_all(spans, now_ms)
        self.paused = was_paused
        if spans:
            self._serve(self.by_name[queue_name], now_ms)
        return sum([last + 1 - first for first, last, _ in spans])

    def release_all(self, spans: Iterable[tuple[int, int, Receipt]], now_ms: int) -> None:
        """Call `release` for every message in the (first, last, receipt) spans."""
        for first, last, receipt in spans:
            for part in self._split_spans([(first, last)]):
                if type(part) is not InFlightBatch:
                    self.release(part, receipt, now_ms)
                elif not part.settling and receipt == Receipt(part.epoch, 1):
                    entries = self._dissolve_batch(part)
                    for entry in entries:
                        entry.unseen = 1
                        entry.mark_returned()
                    self._make_all_ready(self.by_name[part.queue], entries, now_ms)

    def release(self, lsn: int, receipt: Receipt, now_ms: int) -> Verdict:
        """Undo a delivery that never reached its consumer, without counting it as an attempt."""
        entry = self._resolve(lsn, receipt)
        if type(entry) is not MessageEntry:
            return entry
        if entry.state is LEASED and receipt == Receipt(entry.epoch, entry.attempt):
            entry.unseen += 1
            entry.mark_returned()
            self._make_ready(self.by_name[entry.queue], entry, now_ms)
        return DONE

    def nack(self, lsn: int, receipt: Receipt | None, delay_ms: int, now_ms: int) -> Verdict:
        """Return a message to its queue, to be delivered again after `delay_ms`."""
        entry = self._resolve(lsn, receipt)
        if type(entry) is not MessageEntry:
            return entry
        queue = self.by_name[entry.queue]
        if entry.state is LEASED and queue.is_exhausted(entry):
            self._begin_removal(queue, entry, EXHAUSTED)
        elif entry.state in (LEASED, READY):
            entry.suspect = False  # A nack shows that the consumer did not crash.
            entry.mark_returned()
            if delay_ms > 0:
                self._delay_retry(queue, entry, now_ms + delay_ms)
                if entry.group is not None:
                    self._unlock_group(queue, queue.groups[entry.group], now_ms)
            elif entry.state is LEASED:
                self._make_ready(queue, entry, now_ms)
        return DONE

    def _delay_retry(self, queue: QueueState, entry: MessageEntry, due_ms: int) -> None:
        """Delay a nacked entry, and share the delay with the followers like a lease."""
        self._delay_until(queue, entry, due_ms)
        self.delivered[entry.lsn] = entry
        self.deliveries_changed += 1

    def extend(
        self,
        lsn: int,
        receipt: Receipt | None,
        visibility_ms: int,
        now_ms: int,
        begun: bool = False,
    ) -> Verdict:
        """Make a lease expire `visibility_ms` from now.

        An expired lease is resumed if the message has not been delivered again, because its holder
        is still the only consumer. `begun` reports that work on a prefetched message is starting.
        """
        entry = self._resolve(lsn, receipt)
        if type(entry) is not MessageEntry:
            return entry
        if entry.state is READY and not entry.attempt and receipt is not None:
            # A previous leader granted this lease but could not pass it on.
            entry.epoch, entry.attempt = receipt.epoch, receipt.attempt
            entry.leased_ms = entry.due_ms = now_ms
        if entry.state not in (LEASED, READY) or not entry.due_ms:
            return Verdict.NOT_LEASED
        remaining_ms = entry.leased_ms + MAX_LEASE_MS - now_ms
        if visibility_ms > remaining_ms:
            if not begun or remaining_ms <= 0:
                return Verdict.TOO_LONG
            # Shorten the extension instead of rejecting it. Otherwise work could never begin under
            # a lease that already has the maximum length.
            visibility_ms = remaining_ms
        if visibility_ms == 0 and entry.state is LEASED and entry.due_ms <= now_ms:
            self._expire_lease(self.by_name[entry.queue], entry, now_ms)
            return DONE
        if visibility_ms == 0:
            return self.nack(lsn, receipt, 0, now_ms)
        if entry.state is READY and entry.prefetched:
            # The expired lease was counted as unseen. Undo that, because it is being resumed.
            entry.unseen -= 1
        if begun:
            entry.prefetched = False
        entry.spent = False
        self._lease_until(self.by_name[entry.queue], entry, now_ms + visibility_ms)
        self._trim_timers()
        return DONE

    def _expire_lease(self, queue: QueueState, entry: MessageEntry, now_ms: int) -> None:
        if queue.expire_lease(entry):
            self._begin_removal(queue, entry, EXHAUSTED)
        else:
            self._make_ready(queue, entry, now_ms)

    def _resolve(self, lsn: int, receipt: Receipt | None) -> MessageEntry | Verdict:
        """Return the entry that a consumer's request refers to, or the verdict that rejects it."""
        entry = self.entries.get(lsn)
        if entry is None:
            batch = self.in_flight.find(lsn)
            if batch is not None and batch.settling:
                return Verdict.SETTLING
            if batch is not None and self._is_stale(receipt, Receipt(batch.epoch, 1)):
                return Verdict.OVERTAKEN
            entry = self._get_entry(lsn)
        if entry is None:
            return Verdict.SETTLING if self.purging.has(*unpack_lsn(lsn)) else Verdict.UNKNOWN
        if entry.state is SETTLING:
            return Verdict.MOVED if entry.move is Move.STARTED else Verdict.SETTLING
        is_stale = receipt is not None and self._is_stale(
            receipt, Receipt(entry.epoch, entry.attempt)
        )
        return Verdict.OVERTAKEN if is_stale else entry

    def _is_stale(self, receipt: Receipt | None, latest: Receipt) -> bool:
        """Return whether a receipt was superseded by a later delivery or was never issued.

        A previous leader's receipt stays valid, even if its lease was not passed on, until the
        message is delivered again.
        """
        if receipt is None:
            return False
        # This leader knows every receipt that it issued, so a higher one is forged.
        return receipt < latest or (receipt.epoch >= self.epoch and receipt != latest)
