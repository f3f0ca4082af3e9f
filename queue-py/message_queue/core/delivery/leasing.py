"""The operations on existing leases: acks, nacks, extensions, expiry and failover.

A *receipt* is the pair (epoch, delivery number). A delivery that never reached a consumer does not
count as an attempt, but its number is not reused. Otherwise a repeated release would take the
message from the next consumer.
"""

from collections.abc import Callable, Iterable, Sequence

from message_queue.core.delivery.dispatcher import Dispatcher
from message_queue.core.delivery.in_flight import InFlightBatch, receipts_of
from message_queue.core.delivery.message import (
    BEHIND,
    DELAYED,
    DONE,
    EXHAUSTED,
    LEASED,
    MAX_LEASE_MS,
    READY,
    SETTLING,
    MessageEntry,
    Move,
    Receipt,
    Verdict,
    parse_receipt,
)
from message_queue.core.delivery.purges import Purges
from message_queue.core.delivery.queue_state import QueueState
from message_queue.core.delivery.queue_table import QueueTable
from message_queue.core.delivery.shared_leases import Lease
from message_queue.core.ids import unpack_lsn
from message_queue.core.operations import Ticket
from message_queue.core.sequence_sets import CHUNK_BITS

type SpanVerdict = tuple[int, int, Verdict]
"""The (first LSN, last LSN, verdict) of consecutive messages with the same outcome."""


class Leases:
    """The rules for ending, extending and restoring the consumer leases of a partition.

    Each lease is stored with its message in the `QueueTable`. The `Dispatcher` grants new leases.
    """

    def __init__(self, table: QueueTable, dispatcher: Dispatcher, purges: Purges) -> None:
        self._table = table
        self._dispatcher = dispatcher
        self._purges = purges
        self.on_expiry: Callable[[MessageEntry, int], None] = lambda *_: None
        """An observer of expired leases. It receives the first message and the message count."""

    # Acks, nacks, extensions

    def settle(self, lsn: int, receipt: Receipt | None, require_lease: bool = False) -> Verdict:
        """Start acking a message. If the verdict is DONE, the message is now SETTLING.

        If `receipt` is None, the ack applies regardless of which consumer holds the lease. The
        caller must not allow that for a grouped message.
        """
        entry = self._resolve(lsn, receipt)
        if type(entry) is not MessageEntry:
            if entry is Verdict.SETTLING and lsn in self._table.entries:
                self._table.entries[lsn].move = Move.NONE
            return entry
        # A later receipt belongs to a lease that a previous leader did not pass on.
        if (
            require_lease
            and entry.state is not LEASED
            and receipt == Receipt(entry.epoch, entry.attempt)
        ):
            return Verdict.NOT_LEASED
        self._table.transition(self._table.by_name[entry.queue], entry, SETTLING)
        return DONE

    def settle_leased(self, lsns: Sequence[int], receipts: Sequence[str | None]) -> bool:
        """Start acking messages that are all leased under these receipts, which is the usual case.

        If that does not apply to one of them, change nothing and return False.
        """
        entries: list[MessageEntry] = []
        for lsn, text in zip(lsns, receipts, strict=True):
            entry = self._table.entries.get(lsn)
            if entry is None or entry.state is not LEASED:
                return False
            if text is not None:
                receipt = parse_receipt(text)
                if receipt.attempt != entry.attempt or receipt.epoch != entry.epoch:
                    return False
            entries.append(entry)
        for entry in entries:
            if entry.state is LEASED:  # An ID may be listed twice.
                queue = self._table.by_name[entry.queue]
                queue.activity.acked += 1
                queue.activity.record_settled(entry.ticket, entry.leased_ms)
                self._table.transition(queue, entry, SETTLING)
        return True

    def settle_span(
        self, first: int, last: int, receipt_text: str | None, require_lease: bool = False
    ) -> list[SpanVerdict]:
        """Start acking a span with one receipt, and return a verdict for each part."""
        receipt = parse_receipt(receipt_text) if receipt_text is not None else None
        verdicts: list[SpanVerdict] = []
        lsn = first
        while lsn <= last:
            batch = self._table.in_flight.find(lsn) if lsn not in self._table.entries else None
            end = min(last, batch.last) if batch is not None else lsn
            if batch is None:
                verdict = self.settle(lsn, receipt, require_lease)
            else:
                verdict = self._settle_batch(batch, lsn, end, receipt)
            if verdict is DONE:
                item = batch or self._table.entries[lsn]
                activity = self._table.by_name[item.queue].activity
                activity.acked += end + 1 - lsn
                activity.record_settled(item.ticket, item.leased_ms)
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
        self._table.set_settling(self._table.split_batch(batch, first, last), settling=True)
        return DONE

    def unsettle_all(self, spans: Iterable[tuple[int, int]], now_ms: int) -> None:
        """Call `unsettle` for every message in the (first, last) spans."""
        for part in self._table.split_spans(spans):
            if type(part) is not InFlightBatch:
                self.unsettle(part, now_ms)
            elif part.settling and part.due_ms <= now_ms:
                self._dispatcher.make_all_ready(
                    self._table.by_name[part.queue], self._table.dissolve_batch(part), now_ms
                )
            elif part.settling:
                self._table.set_settling(part, settling=False)

    def unsettle(self, lsn: int, now_ms: int) -> None:
        """Restore a SETTLING message to its previous state, because its removal was rejected."""
        entry = self._table.entries.get(lsn)
        if entry is None or entry.state is not SETTLING:
            return
        queue = self._table.by_name[entry.queue]
        entry.move = Move.NONE
        if entry.due_ms > now_ms and entry.attempt:
            self._resume_lease(queue, entry, entry.due_ms)
        else:
            self._dispatcher.make_ready(queue, entry, now_ms)

    def _resume_lease(self, queue: QueueState, entry: MessageEntry, due_ms: int) -> None:
        """Restore a lease. If the message is behind its group's head, this locks the group."""
        self._table.transition_until(queue, entry, LEASED, due_ms)
        group = None if entry.group is None else queue.groups[entry.group]
        if group is not None and group.head is not None and group.head is not entry:
            group.leased.append(entry)
            if group.head.state is READY:
                self._dispatcher.move_behind(queue, group.head)

    def revoke(self, queue_name: str, is_lost: Callable[[Ticket], bool], now_ms: int) -> int:
        """Release the leases whose ticket `is_lost`, and return their number. O(leases)."""
        entries = [self._table.entries[lsn] for lsn in self._table.shared_leases.possibly_leased()]
        spans = receipts_of(
            [
                item
                for item in (*entries, *self._table.in_flight)
                if item.ticket is not None
                and item.queue == queue_name
                and item.state is LEASED
                and is_lost(item.ticket)
            ]
        )
        # Serve waiting consumers only at the end, so that they receive the messages in order.
        was_paused, self._dispatcher.paused = self._dispatcher.paused, True
        self.release_all(spans, now_ms)
        self._dispatcher.paused = was_paused
        if spans:
            self._dispatcher.serve(self._table.by_name[queue_name], now_ms)
        return sum([last + 1 - first for first, last, _ in spans])

    def release_all(self, spans: Iterable[tuple[int, int, Receipt]], now_ms: int) -> None:
        """Call `release` for every message in the (first, last, receipt) spans."""
        for first, last, receipt in spans:
            for part in self._table.split_spans([(first, last)]):
                if type(part) is not InFlightBatch:
                    self.release(part, receipt, now_ms)
                elif not part.settling and receipt == Receipt(part.epoch, 1):
                    entries = self._table.dissolve_batch(part)
                    for entry in entries:
                        entry.unseen = 1
                        entry.mark_returned()
                    self._dispatcher.make_all_ready(
                        self._table.by_name[part.queue], entries, now_ms
                    )

    def release(self, lsn: int, receipt: Receipt, now_ms: int) -> Verdict:
        """Undo a delivery that never reached its consumer, without counting it as an attempt."""
        entry = self._resolve(lsn, receipt)
        if type(entry) is not MessageEntry:
            return entry
        if entry.state is LEASED and receipt == Receipt(entry.epoch, entry.attempt):
            entry.unseen += 1
            entry.mark_returned()
            self._dispatcher.make_ready(self._table.by_name[entry.queue], entry, now_ms)
        return DONE

    def nack(
        self,
        lsn: int,
        receipt: Receipt,
        delay_ms: int,
        now_ms: int,
        reason: str = "",
        *,
        has_failed: bool = True,
    ) -> Verdict:
        """Return a message to its queue, to be delivered again after `delay_ms`.

        Without `has_failed`, this is a postponement, and the delivery does not count as an attempt.
        If the message would expire during the delay, change nothing and return TOO_LONG.
        """
        entry = self._resolve(lsn, receipt)
        if type(entry) is not MessageEntry:
            return entry
        queue = self._table.by_name[entry.queue]
        is_last_attempt = has_failed and entry.state is LEASED and queue.is_exhausted(entry)
        if delay_ms and not is_last_attempt and queue.is_expired(entry, now_ms + delay_ms):
            # A retry of a nack that was accepted must not be rejected.
            return DONE if entry.is_returned else Verdict.TOO_LONG
        entry.nack_reason = reason or entry.nack_reason
        if entry.state is LEASED and has_failed:
            queue.activity.failed += 1
            queue.activity.nacked_ms = now_ms
            queue.activity.record_settled(entry.ticket, entry.leased_ms)
            queue.activity.update(now_ms)
        elif entry.state is LEASED:
            entry.unseen += 1
            entry.postponements += 1
        if is_last_attempt:
            self._table.begin_removal(queue, entry, EXHAUSTED)
        elif entry.state in (LEASED, READY):
            entry.suspect &= not has_failed  # A failed job has not crashed its consumer.
            entry.mark_returned()
            if delay_ms > 0:
                self._delay_retry(queue, entry, now_ms + delay_ms)
                if entry.group is not None:
                    self._dispatcher.unlock_group(queue, queue.groups[entry.group], now_ms)
            elif entry.state is LEASED:
                self._dispatcher.make_ready(queue, entry, now_ms)
            elif entry.attempt:
                self._table.share(entry)
        return DONE

    def _delay_retry(self, queue: QueueState, entry: MessageEntry, due_ms: int) -> None:
        """Delay a nacked entry, and share the delay with the followers like a lease."""
        self._table.transition_until(queue, entry, DELAYED, due_ms)
        self._table.share(entry)

    def extend(
        self, lsn: int, receipt: Receipt, visibility_ms: int, now_ms: int, begun: bool = False
    ) -> Verdict:
        """Make a lease expire `visibility_ms` from now.

        An expired lease is resumed if the message has not been delivered again, because its holder
        is still the only consumer. `begun` reports that work on a prefetched message is starting.
        """
        entry = self._resolve(lsn, receipt)
        if type(entry) is not MessageEntry:
            return entry
        if entry.state is READY and not entry.attempt:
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
            self.expire(self._table.by_name[entry.queue], entry, now_ms)
            return DONE
        if visibility_ms == 0:
            return self.nack(lsn, receipt, 0, now_ms)
        if entry.state is READY and entry.prefetched:
            # The expired lease was counted as unseen. Undo that, because it is being resumed.
            entry.unseen -= 1
        if begun:
            entry.prefetched = False
        entry.spent = False
        is_heartbeat = visibility_ms <= entry.requested_ms
        length_ms = now_ms + visibility_ms - entry.leased_ms
        entry.extended_ms = entry.requested_ms if is_heartbeat else length_ms
        self._table.transition_until(
            self._table.by_name[entry.queue], entry, LEASED, now_ms + visibility_ms
        )
        self._table.trim_timers()
        return DONE

    def _resolve(self, lsn: int, receipt: Receipt | None) -> MessageEntry | Verdict:
        """Return the entry that a consumer's request refers to, or the verdict that rejects it."""
        entry = self._table.entries.get(lsn)
        if entry is None:
            batch = self._table.in_flight.find(lsn)
            if batch is not None and batch.settling:
                return Verdict.SETTLING
            if batch is not None and self._is_stale(receipt, Receipt(batch.epoch, 1)):
                return Verdict.OVERTAKEN
            entry = self._table.get_entry(lsn)
        if entry is None:
            return (
                Verdict.SETTLING
                if self._purges.uncommitted.has(*unpack_lsn(lsn))
                else Verdict.UNKNOWN
            )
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
        return receipt < latest or (receipt.epoch >= self._table.epoch and receipt != latest)

    # Time

    def expire(self, queue: QueueState, entry: MessageEntry, now_ms: int) -> None:
        """Requeue or dead-letter an entry whose lease has expired."""
        self.on_expiry(entry, 1)
        if queue.expire_lease(entry):
            self._table.begin_removal(queue, entry, EXHAUSTED)
        else:
            self._dispatcher.make_ready(queue, entry, now_ms)

    def expire_batch(self, batch: InFlightBatch, now_ms: int) -> None:
        """Requeue or dead-letter the messages of a batch whose lease has expired."""
        queue = self._table.by_name[batch.queue]
        returned: list[MessageEntry] = []
        entries = self._table.dissolve_batch(batch)
        self.on_expiry(entries[0], len(entries))
        for entry in entries:
            if queue.expire_lease(entry):
                self._table.begin_removal(queue, entry, EXHAUSTED)
            else:
                returned.append(entry)
        self._dispatcher.make_all_ready(queue, returned, now_ms)

    def postpone(self, by_ms: int) -> None:
        """Postpone all leases after a jump in cluster time. O(deliveries), but jumps are rare.

        Consumers could not use the skipped time to process their messages.
        """
        for batch in self._table.in_flight:
            batch.leased_ms += by_ms
            batch.due_ms += by_ms
            self._table.timers.add(batch.due_ms, batch.first)
        for entry in self._table.delivered.values():
            if entry.state is LEASED or entry.state is SETTLING:
                entry.leased_ms += by_ms
                entry.due_ms += by_ms
                self._table.timers.add(entry.due_ms, entry.lsn)
                self._table.share(entry)
        self._table.shared_leases.has_changed = True

    # Restoring state in a new leader

    def restore(self, lease: Lease, now_ms: int) -> None:
        """Restore a lease that the previous leader granted."""
        if lease.epoch >= self._table.epoch or (
            lease.count > 1 and self._restore_batch(lease, now_ms)
        ):
            return
        for lsn in range(lease.lsn, lease.lsn + lease.count):
            self._restore_one(lsn, lease, now_ms)

    def _restore_batch(self, lease: Lease, now_ms: int) -> bool:
        """Restore a valid lease of backlog messages as a batch.

        Return False if that is impossible.
        """
        first, last = lease.lsn, lease.lsn + lease.count - 1
        index_entry = self._table.waiting_batches.entry(first)
        queue = self._table.by_name.get(index_entry.queue) if index_entry is not None else None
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
            batch = self._table.waiting_batches.take_batch(
                queue.name, index_entry.priority, first, last
            )
            self._table.lease_batches(
                queue, [batch], leased_ms, due_ms, lease.prefetched, lease.ticket
            )
            batch.epoch = lease.epoch
            first += batch.count
        return True

    def _restore_one(self, lsn: int, lease: Lease, now_ms: int) -> None:
        entry = self._table.get_entry(lsn)
        if entry is None or entry.state not in (READY, BEHIND):
            return
        queue = self._table.by_name[entry.queue]
        entry.epoch, entry.attempt, entry.unseen = lease.epoch, lease.attempt, lease.unseen
        entry.postponements, entry.extended_ms = lease.postponements, lease.extended_ms
        self._table.share(entry)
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
            self._table.begin_removal(queue, entry, EXHAUSTED)
        elif lease.delayed_until_ms > now_ms:
            self._delay_retry(queue, entry, lease.delayed_until_ms)

    def exhaust(self, lsn: int, attempts: int, reason: str = "") -> None:
        """Resume dead-lettering a message that the previous leader may already have copied.

        The message appears in the machine's `dead_letters` after its next `collect`.
        """
        entry = self._table.get_entry(lsn)
        if entry is None:
            return
        entry.nack_reason = reason
        if entry.state is not SETTLING:
            entry.attempt = max(entry.attempt, attempts)
            self._table.share(entry)  # A later leader needs the attempt count too.
            self._table.begin_removal(self._table.by_name[entry.queue], entry, EXHAUSTED)
        if entry.move is Move.PLANNED:
            entry.move = Move.STARTED
