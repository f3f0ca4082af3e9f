"""The delivery machine, which turns operations into records and committed records into results.

```
operation ──▶ produce, settle, ... ──▶ take_batch ──▶ replication ──▶ committed
                       │                                                  │
                       ▼                                                  ▼
               immediate result                                  result in `finished`
```

A partition's leader creates one machine for each epoch. The machine performs no I/O.

The caller passes a `token` with each operation that may need a commit. The result is either
returned immediately or later appended to `finished` with that token. None in `finished` means that
this node is no longer the leader and did nothing, so the caller can retry elsewhere. A token of 0
means that no caller waits for a result.

A change is batched until the node calls `take_batch`, and then proposed until it has committed.
A draft is a log entry that has no sequence number yet.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain

import msgspec
from msgspec.structs import replace

from message_queue.core.delivery.acks import AckHandler
from message_queue.core.delivery.backlog import INDEX_ROW_BYTES
from message_queue.core.delivery.dedupe import DedupeWindow, count_new, dedupe_key
from message_queue.core.delivery.drops import Drop, DropReason
from message_queue.core.delivery.epoch_tags import TAG_PREFIX, EpochTags
from message_queue.core.delivery.in_flight import Grant
from message_queue.core.delivery.index import IndexChunk, IndexView
from message_queue.core.delivery.lifetimes import check_delays
from message_queue.core.delivery.message import (
    DEDUPE_WINDOW_MS,
    EXHAUSTED,
    EXPIRED,
    TOPIC_LOG_PREFIX,
    DedupeMark,
    MessageEntry,
    MessageMeta,
    Settings,
    Verdict,
    build_entry,
    decode_meta,
    default_settings,
    parse_receipt,
)
from message_queue.core.delivery.moved import MOVED_PREFIX
from message_queue.core.delivery.partition_queues import PartitionQueues
from message_queue.core.delivery.proposals import (
    LsnSpans,
    MetaCache,
    ProduceBatch,
    Proposal,
    PurgeProgress,
    RemovalBatch,
    SettingChange,
    single_spans,
)
from message_queue.core.delivery.queue_table import ENTRY_BYTES, SLICE_SIZE
from message_queue.core.delivery.results import (
    Configured,
    DelayTooLong,
    InvalidField,
    LeaseVerdict,
    Lifetime,
    MissingReceipt,
    NoSuchQueue,
    Outcome,
    Produced,
    Purged,
    QueueFull,
    Result,
)
from message_queue.core.delivery.shared_leases import decode_leases
from message_queue.core.ids import GENERATED_ID_PREFIX, id_bytes, ids_of, message_id, pack_lsn
from message_queue.core.operations import (
    MAX_BATCH,
    Configure,
    Extend,
    Nack,
    NewMessage,
    Produce,
    Purge,
    Settle,
    SettleRuns,
)
from message_queue.core.replication import Draft, SetDraft

SETTINGS_PREFIX = "queue/"
MAX_PRODUCE_BATCH_BYTES = 64 * 1024
"""Produce requests are combined up to this size.

A replication batch never splits a `ProduceBatch`.
"""
MARKS_PER_ENTRY = 2
"""Purging this many groups of dedupe marks takes about as long as purging one entry."""
_settings_decoder = msgspec.json.Decoder(Settings)


class PartitionMachine:
    """The delivery state machine of one partition during one epoch.

    Args:
        partition: The partition number.
        epoch: The epoch that this node leads.
        covers: Returns whether the replicated context covers an LSN, which means that it was
            issued.
        index_view: The index of the messages on disk, or None if all messages stay in memory.
        tag: The random number that the IDs of this epoch carry (see `core.ids`).
        lineage: The random number that identifies the partition's bootstrap.
    """

    def __init__(
        self,
        partition: int,
        epoch: int,
        covers: Callable[[int], bool],
        index_view: IndexView | None = None,
        *,
        tag: int = 0,
        lineage: int = 0,
    ) -> None:
        self.partition = partition
        self.epoch = epoch
        self.queues = PartitionQueues(epoch, index_view)
        self.lineage = lineage
        self.tags = EpochTags(epoch, tag)
        self.changed_topics: set[str] = set()
        """The topics whose log or subscribers have changed. The node clears this set."""
        self.on_published: Callable[[str, int, list[bytes]], None] = lambda *_: None
        """Receives a topic, an LSN, and the entries of its log that have committed from there."""
        self.keep_bodies = True
        """Whether newly stored messages keep their bodies in memory."""
        self.finished: list[tuple[int, Result | None]] = []
        """The (token, result) of each completed operation. The node clears this list."""
        self.grants: list[Grant] = []
        """The deliveries to waiting consumers. The node clears this list."""
        self.drops: list[Drop] = []
        """The committed removals of messages that no consumer acked. The node clears this list."""
        self.dead_letters: list[MessageEntry] = []
        """Messages that exceeded `max_deliveries`.

        The node stores them in their dead letter queue and then calls `remove`.
        """
        self.dedupe_window = DedupeWindow()
        """The dedupe IDs of messages that are stored or about to be stored."""
        self.batched = 0
        """The approximate number of operations that wait to be proposed.

        A value of 0 reliably means that no operation is waiting.
        """
        self.batched_bytes = 0
        """The total body size of those operations."""
        self.storing_bytes = 0
        """The total size of the bodies that are batched or proposed, used for backpressure."""
        self.last_seq = 0
        """The last sequence number that was assigned to a batch, or 0. It only grows."""
        self._acks = AckHandler(self.queues, self.tags, covers)
        self._metas = MetaCache()
        self._batched: list[Proposal] = []
        """The changes that have no sequence number yet, in the order of their operations."""
        self._proposed: deque[tuple[int, Proposal]] = deque()
        """Uncommitted proposals in order, each with the sequence number that completes it."""
        self._storing: dict[str, int] = {}
        """The number of batched or proposed messages per queue, which count toward `max_length`."""
        self.partial_purges: set[int] = set()
        """The tokens of purges that have committed at least one slice.

        If such a purge is interrupted, its outcome must be reported as unknown.
        """
        self._committed_seq = 0
        """The sequence number up to which this epoch is committed, or 0. It only grows."""

    # Restoring state in a new leader

    def restore_settings(self, settings: Mapping[str, bytes], now_ms: int) -> list[str]:
        """Restore the settings, and describe any that are unreadable. Call this first."""
        unreadable: list[str] = []
        for key, value in settings.items():
            name = key.removeprefix(SETTINGS_PREFIX)
            try:
                if name != key:
                    self.queues.configure(name, _settings_decoder.decode(value), now_ms)
                elif key.startswith(TAG_PREFIX):
                    self.tags.restore_setting(key, value)
                elif key.startswith(MOVED_PREFIX):
                    self._acks.moved.restore_setting(key, value)
            except (msgspec.MsgspecError, ValueError) as error:
                unreadable.append(f"settings of {name}: {error}")
        return unreadable

    def restore_chunk(self, chunk: IndexChunk, now_ms: int) -> list[str]:
        """Restore one chunk of the index, and describe any puts that are unreadable.

        Plain messages join the backlog in bulk. Every other put costs a few microseconds, which
        determines the duration of a failover. Chunks must be restored in LSN order.
        """
        self.tags.restore_epoch_of(chunk.base)
        for queue, priority, bits, body_bytes in chunk.plain:
            self.queues.restore_backlog(queue, chunk.base, bits, priority, body_bytes)
        unreadable: list[str] = []
        for lsn, raw, body_bytes in chunk.others:
            try:
                meta = decode_meta(raw)
            except msgspec.MsgspecError as error:
                unreadable.append(f"message {message_id(self.partition, lsn)}: {error}")
                continue
            if type(meta) is MessageMeta:
                self.queues.put(build_entry(lsn, meta, None, body_bytes), now_ms)
            elif isinstance(meta, DedupeMark):
                marks = [(meta.dedupe_id, meta.distance, meta.moved)]
                self._restore_marks(lsn, meta.queue, marks, meta.until_ms, now_ms)
            else:
                self._restore_marks(lsn, meta.queue, meta.marks, meta.until_ms, now_ms)
        return unreadable

    def _restore_marks(
        self,
        lsn: int,
        queue: str,
        marks: Sequence[tuple[str, int, bool]],
        until_ms: int,
        now_ms: int,
    ) -> None:
        # If the marks expired while the partition was down, no client could retry, so start a new
        # window.
        if until_ms <= now_ms:
            until_ms = now_ms + DEDUPE_WINDOW_MS
        group = self.dedupe_window.start_group(queue, until_ms)
        group.base_lsn = group.lsn = lsn
        group.has_chosen_id = not all(mark[0].startswith(GENERATED_ID_PREFIX) for mark in marks)
        keys = [(dedupe_key(queue, name, moved), -distance) for name, distance, moved in marks]
        self.dedupe_window.restore(group, keys)

    def restore_leases(self, leases: bytes, now_ms: int) -> None:
        """Restore the previous leader's leases. Call this last."""
        self.dedupe_window.sort()
        for name in self.queues.table.by_name:
            if name.startswith(TOPIC_LOG_PREFIX):
                self.changed_topics.add(name.removeprefix(TOPIC_LOG_PREFIX))
        for lease in decode_leases(leases):
            self.queues.leases.restore(lease, now_ms)
        self.collect()

    # Operations

    def produce(
        self, token: int, op: Produce, now_ms: int, wall_ms: int, ignores_limit: bool = False
    ) -> Result | None:
        """Add messages to the next batch. Return a result only if they are rejected."""
        queue = op.queue
        if op.must_exist and not self.queues.table.exists(queue):
            return NoSuchQueue(queue)
        limit = self.queues.table.settings(queue).max_length
        if limit is not None and not ignores_limit:
            free_slots = self.free_slots(queue)
            # Duplicates are already stored and need no extra space.
            if (
                len(op.messages) > free_slots
                and count_new(op, self.dedupe_window, now_ms) > free_slots
            ):
                return QueueFull(queue, limit, self.queues.table.get_queue(queue).activity.arrived)
        produce_batch = self._batched[-1] if self._batched else None
        if (
            type(produce_batch) is not ProduceBatch
            or produce_batch.queue != queue
            or produce_batch.body_bytes >= MAX_PRODUCE_BATCH_BYTES
        ):
            produce_batch = ProduceBatch(queue)
            self._batched.append(produce_batch)
        new_count, size = produce_batch.add(
            token, op, self.dedupe_window, self._metas, now_ms, wall_ms
        )
        self._storing[queue] = self._storing.get(queue, 0) + new_count
        self.batched += 1
        self.batched_bytes += size
        self.storing_bytes += size
        return None

    def check_delays(
        self, queue: str, messages: Iterable[NewMessage], now_ms: int
    ) -> DelayTooLong | None:
        """Return a rejection if one of a client's messages would expire before it is due."""
        retention_ms = self.queues.table.settings(queue).retention_ms
        return check_delays(messages, queue, retention_ms, self.dedupe_window, now_ms)

    def free_slots(self, queue: str) -> int:
        """Return the number of messages that one more produce may add to a queue."""
        limit = self.queues.table.settings(queue).max_length
        if limit is None:
            return MAX_BATCH
        return max(0, limit - self.queues.table.length(queue) - self._storing.get(queue, 0))

    def settle(self, token: int, op: Settle | SettleRuns) -> Result | None:
        """Acknowledge messages. Return the result now if nothing needs to be stored."""
        result, settling = (
            self._acks.settle_messages(op) if type(op) is Settle else self._acks.settle_runs(op)
        )
        if not settling:
            return result
        self._add_removal(token, settling, result)
        self.batched += len(settling) - 1  # One operation may combine several clients' acks.
        return None

    def nack(self, op: Nack, now_ms: int) -> LeaseVerdict | MissingReceipt | DelayTooLong:
        """Return a leased message to its queue."""
        if op.receipt is None:
            return MissingReceipt(op.partition, op.lsn)
        lsn, receipt = self._acks.resolve(op.lsn, op.queues), parse_receipt(op.receipt)
        if op.unseen and not op.delay_ms:
            verdict = self.queues.leases.release(lsn, receipt, now_ms)
        else:
            verdict = self.queues.leases.nack(
                lsn, receipt, op.delay_ms, now_ms, op.reason, has_failed=not op.unseen
            )
        if verdict is Verdict.TOO_LONG:
            entry = self.queues.table.entries[lsn]
            remaining_ms = self.queues.table.by_name[entry.queue].expires_ms(entry) - now_ms
            return DelayTooLong(op.delay_ms, max(0, remaining_ms), Lifetime.REMAINING)
        self.collect()
        return LeaseVerdict(op, verdict)

    def extend(self, op: Extend, now_ms: int) -> LeaseVerdict | MissingReceipt:
        """Extend a lease."""
        if op.receipt is None:
            return MissingReceipt(op.partition, op.lsn)
        lsn, receipt = self._acks.resolve(op.lsn, op.queues), parse_receipt(op.receipt)
        verdict = self.queues.leases.extend(lsn, receipt, op.visibility_ms, now_ms, op.begun)
        self.collect()
        return LeaseVerdict(op, verdict)

    def configure(self, token: int, op: Configure) -> Result | None:
        """Change the settings named in `op.changes`. Return a result only if they are invalid."""
        new_settings = self.changed_settings(op)
        if isinstance(new_settings, InvalidField):
            return new_settings
        result = Configured(op.queue, new_settings)
        draft = SetDraft(SETTINGS_PREFIX + op.queue, msgspec.json.encode(new_settings))
        self._add(SettingChange(token, result, draft, op.queue, new_settings))
        return None

    def keep(self, name: str) -> None:
        """Make an existing queue permanent, unless a client is changing or deleting it."""
        queue = self.queues.table.by_name[name]
        if not (queue.configured or queue.purges or self.pending_change(SETTINGS_PREFIX + name)):
            self.configure(0, Configure(name, b"{}"))

    def changed_settings(self, op: Configure) -> Settings | InvalidField:
        """Return the settings that an operation would store, or a rejection.

        They build on any uncommitted change, which would otherwise be undone.
        """
        old_settings = self.queues.table.settings(op.queue)
        if (pending := self.pending_change(SETTINGS_PREFIX + op.queue)) is not None:
            old_settings = pending.settings or default_settings(op.queue)
        changes = msgspec.json.decode(op.changes, type=dict[str, object])
        if "max_deliveries" in changes:  # The mark belongs to the value that is being replaced.
            old_settings = replace(old_settings, max_deliveries_chosen=msgspec.UNSET)
        if isinstance(sqs := changes.get("sqs"), dict):  # Merge by name. Null removes a name.
            sqs = {**(old_settings.sqs or {}), **sqs}
            changes["sqs"] = {name: text for name, text in sqs.items() if text is not None}
        try:
            return msgspec.convert({**msgspec.to_builtins(old_settings), **changes}, Settings)
        except msgspec.ValidationError as error:
            return InvalidField(detail=str(error))

    def pending_change(self, key: str) -> SettingChange | None:
        """Return the latest uncommitted change to a setting, if any. O(proposals)."""
        for item in chain(reversed(self._batched), (item for _, item in reversed(self._proposed))):
            if type(item) is SettingChange and item.draft.key == key:
                return item
        return None

    def purge(self, token: int, op: Purge, now_ms: int) -> None:
        """Start removing a queue's messages and dedupe IDs, and its settings if `op.delete`."""
        self.queues.purges.begin(op.queue)
        groups = self.dedupe_window.groups_to_purge(op.queue, self.committed_lsn)
        progress = PurgeProgress(token, op, self.committed_lsn, groups)
        self._purge_slice(progress, now_ms)

    def purge_message(self, token: int, entry: MessageEntry) -> None:
        """Remove one message, which must not be in flight."""
        self.queues.leases.settle(entry.lsn, None)
        self._add(
            RemovalBatch(
                single_spans([entry.lsn]),
                results=[(token, Purged(entry.queue, 1, False))],
                purged_count=(entry.queue, 1),
            )
        )

    @property
    def is_purging(self) -> bool:
        """Whether a purge of several slices is unfinished. O(proposals)."""
        items = chain(self._batched, (item for _, item in self._proposed))
        return bool(self.partial_purges) or any(
            type(item) is RemovalBatch and item.purging is not None for item in items
        )

    def _purge_slice(self, progress: PurgeProgress, now_ms: int) -> None:
        """Batch the next slice of a purge. The last slice also carries the result."""
        token, queue, groups = progress.token, progress.op.queue, progress.groups
        spans, backlog, budget = self.queues.purges.take_slice(queue, progress.upto, SLICE_SIZE)
        count = sum([last + 1 - first for first, last in spans])
        count += backlog.messages if backlog is not None else 0
        progress.messages += count
        if budget > 0:
            group_range = slice(-MARKS_PER_ENTRY * budget, None)
            spans += single_spans(self.dedupe_window.remove(groups[group_range]))
            del groups[group_range]
        removal = RemovalBatch(spans, purged=backlog, purged_count=(queue, count))
        self._add(removal)
        if budget <= 0 or groups:
            removal.purging = progress
            return
        self.queues.purges.end(queue, now_ms)
        result = Purged(queue, progress.messages, progress.op.delete)
        if progress.op.delete:
            self._add(SettingChange(token, result, SetDraft(SETTINGS_PREFIX + queue, b""), queue))
        else:
            removal.results.append((token, result))

    def remove(self, lsns: Sequence[int], note: str | None = None) -> None:
        """Remove messages that were moved to another queue, and the note about the move."""
        self._add_removal(0, single_spans(lsns), None)
        for draft in self._acks.moved.add(lsns):
            self.change_setting(0, Outcome.DONE, draft)
        if note is not None:
            self.store_note(0, note, b"")

    def trim(self, queue: str, upto: int) -> bool:
        """Remove a slice of a topic's log up to an LSN. Return False if nothing is left to do."""
        spans, backlog, _ = self.queues.purges.take_slice(queue, upto, SLICE_SIZE)
        if spans or backlog is not None:
            self._add(RemovalBatch(spans, purged=backlog))
        return self.queues.table.get_queue(queue).backlog.purging > 0

    def change_setting(
        self,
        token: int,
        result: Result,
        draft: SetDraft,
        *,
        on_commit: Callable[[], object] | None = None,
        on_reject: Callable[[], object] | None = None,
    ) -> None:
        """Store a setting in the same atomic batch as the change that was made just before it."""
        self._add(SettingChange(token, result, draft, on_commit=on_commit, on_reject=on_reject))

    def store_note(self, token: int, key: str, value: bytes) -> None:
        """Store a note for future leaders of the partition. An empty value deletes the note."""
        self.change_setting(token, Outcome.DONE, SetDraft(key, value))

    def record_drop(self, drop: Drop) -> None:
        """Pass a committed drop to the node, unless it is empty or concerns a topic's own log."""
        if drop.count and not drop.queue.startswith(TOPIC_LOG_PREFIX):
            self.drops.append(drop)

    def _add(self, item: Proposal) -> None:
        self._batched.append(item)
        self.batched += 1

    def _add_removal(
        self, token: int, spans: LsnSpans, result: Result | None, expired: Iterable[str] = ()
    ) -> None:
        """Add spans to the pending removal, or start one. See `RemovalBatch.expired`."""
        item = self._batched[-1] if self._batched else None
        if type(item) is not RemovalBatch:
            item = RemovalBatch()
            self._batched.append(item)
        item.spans += spans
        item.expired += expired
        if token:
            item.results.append((token, result))
        self.batched += 1

    # Time

    def tick(self, now_ms: int) -> None:
        """Process expired timers and dedupe IDs.

        Expiry pauses while a full slice of expired messages is uncommitted. Otherwise a single
        commit could have to remove too many messages at once.
        """
        pending = [*self._batched, *(item for _, item in self._proposed)]
        if sum([len(item.expired) for item in pending if type(item) is RemovalBatch]) < SLICE_SIZE:
            self.queues.tick(now_ms)
        self.collect()
        if expired_marks := self.dedupe_window.expire(now_ms):
            self._add_removal(0, single_spans(expired_marks), None)

    def is_due(self, now_ms: int) -> bool:
        """Return whether `tick` has work to do. O(1)."""
        next_ms = self.next_due_ms()
        return next_ms is not None and next_ms <= now_ms

    def next_due_ms(self) -> int | None:
        """Return the earliest time at which `tick` may have work to do, or None. O(1)."""
        queues_ms, window_ms = self.queues.next_due_ms(), self.dedupe_window.next_ms()
        if queues_ms is None:
            return window_ms
        return queues_ms if window_ms is None else min(queues_ms, window_ms)

    def postpone(self, by_ms: int) -> None:
        """Postpone consumer leases and the dedupe window after a jump in cluster time."""
        self.queues.leases.postpone(by_ms)
        self.dedupe_window.postpone(by_ms)

    # Statistics

    @property
    def memory_bytes(self) -> int:
        """The approximate memory used by messages and dedupe IDs. O(1)."""
        return self.queues.table.memory_bytes + self.dedupe_window.memory_bytes

    def pinned_bytes(self, name: str) -> int:
        """Return the approximate memory of a queue that cannot be evicted. O(1)."""
        queue = self.queues.table.get_queue(name)
        message_bytes = INDEX_ROW_BYTES * queue.held + ENTRY_BYTES * sum(queue.counts)
        return message_bytes + self.dedupe_window.bytes_by_queue.get(name, 0)

    @property
    def last_lsn(self) -> int:
        """An upper bound for the LSN of every stored message."""
        return pack_lsn(self.epoch, self.last_seq)

    @property
    def committed_lsn(self) -> int:
        """The LSN of the last committed record."""
        return pack_lsn(self.epoch, self._committed_seq)

    def leases(self, *, repeat: bool = False) -> bytes | None:
        """Return the encoded consumer leases, or None if unchanged since the last call.

        With `repeat`, unchanged leases are returned too, if there are any.
        """
        table = self.queues.table
        is_repeated = repeat and (table.delivered or table.in_flight.count)
        if table.shared_leases.has_changed or is_repeated:
            return table.shared_leases.encode(table.in_flight)
        return None

    # Replication

    def take_batch(self, max_bytes: int) -> tuple[tuple[Draft, ...], list[Proposal]]:
        """Remove the next batch of pending proposals and return its drafts and the proposals.

        The batch holds about `max_bytes` of bodies at most, but at least one proposal.
        """
        drafts: list[Draft] = []
        size = count = 0
        for item in self._batched:
            if type(item) is ProduceBatch:
                if count and size + item.body_bytes > max_bytes:
                    break
                size += item.body_bytes
            drafts += item.drafts()
            count += 1
        batched, self._batched = self._batched[:count], self._batched[count:]
        self.batched = len(self._batched)
        self.batched_bytes -= size
        if not self.tags.is_proposed and any(type(item) is ProduceBatch for item in batched):
            self.tags.is_proposed = True
            for draft in self.tags.drafts():
                drafts.append(draft)
                batched.append(SettingChange(0, Outcome.DONE, draft, on_reject=self.tags.on_reject))
        return tuple(drafts), batched

    def on_proposed(self, batched: list[Proposal], first: int, now_ms: int) -> None:
        """Record a batch's first sequence number, which is 0 if it had no drafts."""
        seq = first or self.last_seq + 1
        for item in batched:
            seq += item.assign_lsns(pack_lsn(self.epoch, seq)) if type(item) is ProduceBatch else 1
            self._proposed.append((seq - 1, item))
        self.last_seq = seq - 1
        # A batch of duplicates stores nothing, so no commit may follow to complete it.
        if self._proposed and self._proposed[0][0] <= self._committed_seq:
            self.on_committed(self._committed_seq, now_ms)

    def on_rejected(self, batched: list[Proposal], now_ms: int) -> None:
        """Undo a batch that could not be proposed because this node is not the leader.

        Its clients can retry on another node.
        """
        for item in batched:
            if type(item) is ProduceBatch:
                self._release_storing(item)
                if item.mark_group is not None:
                    self.dedupe_window.remove([item.mark_group])  # The IDs can be used again.
            elif type(item) is RemovalBatch:
                self.queues.leases.unsettle_all(item.spans, now_ms)
                if item.purged is not None:
                    self.queues.purges.on_rejected(item.purged, now_ms)
                if item.purging is not None:
                    self.queues.purges.end(item.purging.op.queue, now_ms)
            elif item.on_reject is not None:
                item.on_reject()
            self._finish(item, None)

    def on_committed(self, upto: int, now_ms: int) -> None:
        """Apply the proposals that are committed up to `upto`, and queue their results."""
        self._committed_seq = upto
        proposed = self._proposed
        while proposed and proposed[0][0] <= upto:
            _, item = proposed.popleft()
            if type(item) is ProduceBatch:
                self._commit_produces(item, now_ms)
            elif type(item) is RemovalBatch:
                self.queues.remove_all(item.spans, now_ms)
                if item.purged is not None:
                    self.queues.purges.on_committed(item.purged)
                if item.expired or item.purged_count:
                    self._record_drops(item)
                self.finished += item.results
                if self.partial_purges:
                    self.partial_purges -= {token for token, _ in item.results}
                if item.purging is not None:
                    self.partial_purges.add(item.purging.token)
                    self._purge_slice(item.purging, now_ms)
            else:
                if item.queue is not None and item.settings is not None:
                    self.queues.configure(item.queue, item.settings, now_ms)
                elif item.queue is not None:
                    self.queues.forget_queue(item.queue, now_ms)
                elif item.on_commit is not None:
                    item.on_commit()
                self._finish(item, item.result)
        self.collect()

    def _record_drops(self, removal: RemovalBatch) -> None:
        for queue, count in Counter(removal.expired).items():
            self.record_drop(Drop(DropReason.EXPIRED, queue, count))
        if removal.purged_count is not None:
            self.record_drop(Drop(DropReason.PURGED, *removal.purged_count))

    def _commit_produces(self, produce_batch: ProduceBatch, now_ms: int) -> None:
        """Enqueue the messages of a committed batch, and report the result of each request."""
        self._release_storing(produce_batch)
        first = lsn = produce_batch.first_lsn
        for run in produce_batch.runs:
            self.queues.put_run(lsn, run.meta, run.bodies, self.keep_bodies, now_ms)
            if produce_batch.queue.startswith(TOPIC_LOG_PREFIX):
                topic = produce_batch.queue.removeprefix(TOPIC_LOG_PREFIX)
                self.changed_topics.add(topic)
                self.on_published(topic, lsn, run.bodies)
            lsn += len(run.bodies)
        batch_ids = ids_of(self.partition, self.tags.tagged(first), produce_batch.messages)
        for request in produce_batch.requests:
            if not request.token:
                continue
            ids = batch_ids[request.offset : request.offset + request.new_count]
            if request.duplicates:
                for index, mark in request.duplicates.items():
                    ids.insert(index, id_bytes(self.partition, self.tags.tagged(mark.message_lsn)))
            result = Produced(produce_batch.queue, ids, request.duplicates, request.batch)
            self.finished.append((request.token, result))

    def _release_storing(self, produce_batch: ProduceBatch) -> None:
        """Stop counting a batch's messages as being stored."""
        self.storing_bytes -= produce_batch.body_bytes
        if remaining := self._storing.pop(produce_batch.queue, 0) - produce_batch.messages:
            self._storing[produce_batch.queue] = remaining

    def on_leadership_lost(self, clean: bool) -> None:
        """Fail all pending operations because the leadership has ended.

        Operations that were already proposed have an unknown outcome. The exception is a `clean`
        loss, in which replication had no proposal in flight.
        """
        for item in self._batched:
            self._finish(item, None)
        for _, item in self._proposed:
            self._finish(item, None if clean else Outcome.UNKNOWN)
        self._batched.clear()
        self.batched = self.batched_bytes = 0
        self._proposed.clear()

    def _finish(self, item: Proposal, result: Result | None) -> None:
        """Give the same result to every operation that waits for a proposal."""
        if type(item) is ProduceBatch:
            tokens = [request.token for request in item.requests]
        elif type(item) is RemovalBatch:
            tokens = [token for token, _ in item.results]
            tokens += [item.purging.token] if item.purging is not None else []
        else:
            tokens = [item.token]
        for token in filter(None, tokens):
            outcome_unknown = result is None and token in self.partial_purges
            self.partial_purges.discard(token)
            self.finished.append((token, Outcome.UNKNOWN if outcome_unknown else result))

    def collect(self) -> None:
        """Collect grants and removals from `queues`. Call this after using `queues` directly."""
        if not (self.queues.dispatcher.grants or self.queues.table.removals):
            return
        grants, removals = self.queues.drain()
        self.grants += grants
        if removals:
            expired = [removal.entry for removal in removals if removal.reason is EXPIRED]
            if expired:
                spans = single_spans([entry.lsn for entry in expired])
                self._add_removal(0, spans, None, [entry.queue for entry in expired])
            self.dead_letters += [
                removal.entry for removal in removals if removal.reason is EXHAUSTED
            ]
