"""A node's durable state of one partition, computed by applying its log records in order.

At startup, storage replays the log through `PartitionState.apply`. The running core applies each
record as it hands the record to the log. The state in memory therefore always equals the result of
a replay plus the writes in flight.

The records form an observed-remove set without tombstones (Bieniusa et al., "An optimized
conflict-free replicated set", 2012). The context covers every record that this node has verified on
its own disk. A put that is covered but not held has been acked. No tombstone is needed: receiving
the put again, or merging with a node that missed the ack, does not restore it.

Nothing has to be kept for replicas that are down, and a lost record costs only a resend. A
partition's *settings* are key-value pairs, of which a merge keeps the value with the highest LSN.
"""

from collections.abc import Sequence
from typing import assert_never

from msgspec import Struct, field

from message_queue.core.messages import (
    Ack,
    AppendRecord,
    CheckpointRecord,
    ClockRecord,
    CopyRecord,
    EpochRecord,
    LeaveJoint,
    LogEntry,
    LogRecord,
    Put,
    Puts,
    ReleaseRecord,
    ReplicaStatus,
    SealRecord,
    Set,
    Setting,
    Summary,
    WithdrawRecord,
    last_seq,
)
from message_queue.core.sequence_sets import Intervals, SequenceSet, Span, Spans, join_spans


class RecordSet(Struct, eq=False):
    """The held puts, the current settings and the context of a partition.

    The context always covers every held LSN and the LSN of every setting.
    """

    context: Intervals = field(default_factory=Intervals)
    """The LSNs of all stored records, including acked puts. Only `withdraw` shrinks it."""
    held: SequenceSet = field(default_factory=SequenceSet)
    """The puts that are not acked. It is always a subset of `context`."""
    settings: dict[str, Setting] = {}
    """The setting with the highest LSN for each key. An empty value marks a removed key."""

    @classmethod
    def from_summary(cls, summary: Summary) -> RecordSet:
        """Build the record set that a summary describes."""
        records = cls()
        records.context = Intervals(summary.context)
        records.held = SequenceSet.from_chunks(summary.held)
        records.settings = {setting.key: setting for setting in summary.settings}
        return records

    def summary(
        self,
        sealed: int,
        lineage: int,
        replicas: tuple[int, ...] = (),
        old_replicas: tuple[int, ...] = (),
    ) -> Summary:
        """Return a `Summary` of these records with the given seal information."""
        return Summary(
            sealed=sealed,
            lineage=lineage,
            context=self.context.spans(),
            held=self.held.chunks(),
            settings=tuple(sorted(self.settings.values(), key=lambda setting: setting.key)),
            replicas=replicas,
            old_replicas=old_replicas,
        )

    def apply(self, epoch: int, entry: LogEntry) -> Spans:
        """Apply an entry of `epoch` and return the LSNs that are no longer held.

        Entries are idempotent and may be applied in any order.
        """
        seq = entry.seq
        if type(entry) is Put and self.context.extend(epoch, seq, seq):  # The common case.
            self.held.add(epoch, seq)
            return ()
        if type(entry) is Puts:
            last = last_seq(entry)
            if self.context.extend(epoch, seq, last):
                self.held.add_range(epoch, seq, last)
                return ()
            # Skip any put that is already covered, because its ack may have arrived first.
            for _, first, end in self.context.without((epoch, seq, last)):
                self.held.add_range(epoch, first, end)
            self.context.add(epoch, seq, last)
            return ()
        if self.context.has(epoch, seq):
            return ()
        self.context.add(epoch, seq, seq)
        match entry:
            case Put():
                self.held.add(epoch, seq)
                return ()
            case Ack():
                removed: list[Span] = []
                for target in entry.targets:
                    removed_spans = self.held.remove_range(*target)
                    if removed_spans != (target,):
                        # The ack may have overtaken its put. Covering the LSN makes the late put a
                        # no-op.
                        self.context.add(*target)
                    removed.extend(removed_spans)
                return join_spans(removed)
            case Set(_, key, value):
                old_setting = self.settings.get(key)
                if old_setting is None or (old_setting.epoch, old_setting.seq) < (epoch, seq):
                    # Keep an empty value until the next election, so that an older setting that
                    # arrives late cannot restore the key.
                    self.settings[key] = Setting(epoch, seq, key, value)
                return ()
            case LeaveJoint():
                return ()
            case _:
                assert_never(entry)

    def find_acked(self, puts: SequenceSet) -> Spans:
        """Return those of `puts` that were acked here, because they are covered but not held."""
        not_held = puts.difference(self.held)
        return join_spans(part for span in not_held.runs() for part in self.context.within(span))

    def restore(self, puts: SequenceSet) -> None:
        """Hold withdrawn puts again, except for those that were acked."""
        for span in puts.runs():
            for uncovered in self.context.without(span):
                self.context.add(*uncovered)
                self.held.add_range(*uncovered)

    def drop_removed_settings(self) -> None:
        """Drop removed settings. This is safe only when all replicas will start from this state."""
        self.settings = {key: setting for key, setting in self.settings.items() if setting.value}

    def withdraw(self, lost: Spans) -> None:
        """Forget unreadable records, so that they count as neither stored nor acked."""
        for span in lost:
            self.context.remove(*span)
            self.held.remove_range(*span)
        for key, setting in list(self.settings.items()):
            if not self.context.has(setting.epoch, setting.seq):
                del self.settings[key]


def merge_records(record_sets: Sequence[RecordSet]) -> RecordSet:
    """Return the union of record sets. A put is held if any set holds it and none has acked it."""
    merged = RecordSet()
    for records in record_sets:
        merged.context.update(records.context)
        merged.held.update(records.held)
    for records in record_sets:
        for acked in records.find_acked(merged.held):
            merged.held.remove_range(*acked)
    for records in record_sets:
        for key, setting in records.settings.items():
            old_setting = merged.settings.get(key)
            if old_setting is None or (old_setting.epoch, old_setting.seq) < (
                setting.epoch,
                setting.seq,
            ):
                merged.settings[key] = setting
    return merged


class PartitionState(Struct, eq=False):
    """A node's durable state of one partition.

    Only `apply` may modify it, except during a salvage.
    """

    partition: int
    current_epoch: int = 0
    """The highest epoch that this node has voted in or seen a leader of, or 0 if none.

    It is a promise to reject the records, seals and candidates of lower epochs. It never
    decreases, and it is durable before any vote or lease depends on it.
    """
    ring: int = 0
    """The highest ring version under which this node has voted or installed a seal, or 0.

    It never decreases. Candidates and seals with a lower version are rejected.
    """
    status: ReplicaStatus = ReplicaStatus.EMPTY
    """Whether this copy counts toward majorities.

    Only a seal makes it VOTER. Damage, a rollback or a release makes it RECOVERING. It never
    returns to EMPTY.
    """
    is_complete: bool = False
    """Whether this copy has every record that the node has confirmed, as far as it is known.

    A voter is always complete. So is a replica that has given up its vote as a precaution, or
    whose loss was accepted. Only complete replicas can prove that a repair loses nothing.
    """
    withdrawn: SequenceSet = field(default_factory=SequenceSet)
    """The puts that were held under the current seal until this replica lost their bodies.

    They are not void, although `records` omits them. A voter has none.
    """
    sealed: int = 0
    """The epoch of the last installed seal or release, or 0 if there was none.

    All earlier epochs are closed, and only entries of this epoch are applied. It never
    decreases and never exceeds `current_epoch`. While it is lower, the node accepts no appends.
    """
    lineage: int = 0
    """The random number that identifies the partition's bootstrap, or 0 before any seal.

    Seals and votes of another lineage are rejected, because their LSNs mean other records.
    """
    replicas: tuple[int, ...] = ()
    """The replicas named by the last seal. Empty means those that the initial ring assigns."""
    old_replicas: tuple[int, ...] = ()
    """The previous replicas during a joint quorum, and otherwise empty."""
    records: RecordSet = field(default_factory=RecordSet)
    """The partition's contents. The seal of a later epoch replaces them as a whole."""
    copied: SequenceSet = field(default_factory=SequenceSet)
    """Puts fetched for a pending seal.

    A put is the same in every epoch, so those fetched for a failed election are reused by the
    next one.
    """

    @property
    def held(self) -> SequenceSet:
        """The messages and other puts that are stored and not acked."""
        return self.records.held

    def summary(self) -> Summary:
        """Return the complete state without the message bodies."""
        return self.records.summary(self.sealed, self.lineage, self.replicas, self.old_replicas)

    def has_body(self, epoch: int, seq: int) -> bool:
        """Return whether a put is held or copied, in which case the log must keep its body."""
        return self.records.held.has(epoch, seq) or self.copied.has(epoch, seq)

    def bodies(self) -> SequenceSet:
        """Return all LSNs for which `has_body` is true."""
        bodies = self.records.held.copy()
        bodies.update(self.copied)
        return bodies

    def apply(self, record: LogRecord) -> Spans:
        """Apply a record and return the LSNs whose bodies are no longer needed."""
        if type(record) is AppendRecord:
            epoch = record.epoch
            removed: Spans = ()
            if epoch == self.sealed:
                for entry in record.entries:
                    removed += self.records.apply(epoch, entry)
                    if type(entry) is LeaveJoint:
                        self.old_replicas = ()
            return removed
        match record:
            case CopyRecord(_, _, copies):
                for copy in copies:
                    self.copied.add(copy.epoch, copy.seq)
                return ()
            case EpochRecord(_, epoch, ring, elected):
                self._raise_epoch(epoch, ring)
                if elected and self.status is ReplicaStatus.EMPTY:
                    self.status = ReplicaStatus.RECOVERING
                return ()
            case ClockRecord():
                return ()
            case WithdrawRecord(_, lost, is_complete):
                self.is_complete = is_complete
                for span in lost:
                    for held in self.records.held.within(span):
                        self.withdrawn.add_range(*held)
                    self.copied.remove_range(*span)
                self.records.withdraw(lost)
                self.status = ReplicaStatus.RECOVERING
                return lost
            case SealRecord() | CheckpointRecord() | ReleaseRecord():
                old_bodies = self.bodies()
                self._replace(record)
                return old_bodies.difference(self.bodies()).spans()
            case _:
                assert_never(record)

    def _raise_epoch(self, epoch: int, ring: int) -> None:
        self.current_epoch = max(self.current_epoch, epoch)
        self.ring = max(self.ring, ring)

    def _replace(self, record: SealRecord | CheckpointRecord | ReleaseRecord) -> None:
        """Replace the whole state with the one that a record describes."""
        match record:
            case SealRecord(_, epoch, ring, summary):
                same_epoch = epoch == self.sealed
                # A repeated seal may predate the LeaveJoint entry and must not restore the joint
                # quorum.
                left_joint = same_epoch and self.replicas and not self.old_replicas
                records = RecordSet.from_summary(summary)
                self.records = merge_records([records, self.records]) if same_epoch else records
                self.sealed, self.lineage = epoch, summary.lineage
                self.replicas, self.old_replicas = (
                    summary.replicas,
                    () if left_joint else summary.old_replicas,
                )
                self._raise_epoch(epoch, ring)
                self.copied = SequenceSet()
                self.withdrawn = SequenceSet()
                self.status, self.is_complete = ReplicaStatus.VOTER, True
            case CheckpointRecord(_, epoch, ring, status, summary, copied):
                self.records = RecordSet.from_summary(summary)
                self.sealed, self.lineage = summary.sealed, summary.lineage
                self.replicas, self.old_replicas = summary.replicas, summary.old_replicas
                self.current_epoch, self.ring = epoch, ring
                self.copied = SequenceSet.from_chunks(copied)
                self.withdrawn = SequenceSet.from_chunks(record.withdrawn)
                self.status = status
                self.is_complete = record.is_complete or status is ReplicaStatus.VOTER
            case ReleaseRecord(_, epoch, ring, replicas):
                self.records = RecordSet()
                self.sealed = max(self.sealed, epoch)
                self.replicas, self.old_replicas = replicas, ()
                self._raise_epoch(epoch, ring)
                self.copied = SequenceSet()
                self.withdrawn = SequenceSet()
                self.status, self.is_complete = ReplicaStatus.RECOVERING, False

    def assume_seal(self, epoch: int) -> None:
        """Make up for a lost seal of `epoch` during a salvage, so that its entries are applied."""
        self.sealed = max(self.sealed, epoch)
        self._raise_epoch(epoch, self.ring)

    def checkpoint(self) -> CheckpointRecord:
        """Return the whole state as one record.

        Once it is written after all current records, those records are redundant, except for the
        puts whose bodies are still needed.
        """
        return CheckpointRecord(
            partition=self.partition,
            current_epoch=self.current_epoch,
            ring=self.ring,
            status=self.status,
            summary=self.summary(),
            copied=self.copied.chunks(),
            is_complete=self.is_complete,
            withdrawn=self.withdrawn.chunks(),
        )
