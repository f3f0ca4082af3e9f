"""What one node durably knows of one partition: the fold of its log records.

Storage replays the log through ``apply`` at start-up; the running core applies each record when it
hands it to the log. So what is in memory is always what a replay would give, plus what is still
being written.

The records themselves are an observed-remove set without tombstones (Bieniusa et al., "An optimized
conflict-free replicated set", 2012). The context covers every record that this node has verified on
its own disk. A put that is covered and not held was acked, and nothing needs to be remembered about
it: neither its arrival nor its merge from a node that missed the ack brings it back.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import assert_never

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
from message_queue.core.sequence_sets import Intervals, SequenceSet, Span, Spans, joined


class RecordSet:
    """Puts held, settings in force, and the context. Invariant: every held LSN and every setting's
    LSN is covered by the context."""

    __slots__ = ("context", "held", "settings")

    def __init__(self) -> None:
        self.context = Intervals()
        self.held = SequenceSet()
        self.settings: dict[str, Setting] = {}

    @classmethod
    def of(cls, summary: Summary) -> RecordSet:
        records = cls()
        records.context = Intervals(summary.context)
        records.held = SequenceSet.of(summary.held)
        records.settings = {setting.key: setting for setting in summary.settings}
        return records

    def summary(
        self,
        sealed: int,
        origin: int,
        replicas: tuple[int, ...] = (),
        before: tuple[int, ...] = (),
    ) -> Summary:
        return Summary(
            sealed=sealed,
            origin=origin,
            context=self.context.spans(),
            held=self.held.chunks(),
            settings=tuple(sorted(self.settings.values(), key=lambda s: s.key)),
            replicas=replicas,
            before=before,
        )

    def apply(self, epoch: int, entry: LogEntry) -> Spans:
        """One entry of ``epoch``; idempotent and in any order. Returns the LSNs no longer held."""
        seq = entry.seq
        if type(entry) is Puts:
            last = last_seq(entry)
            # All of them, or those that no ack has overtaken.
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
                gone: list[Span] = []
                for target in entry.targets:
                    found = self.held.remove_range(*target)
                    if found != (target,):
                        # An ack that overtook its put covers it: the put is void when it comes.
                        self.context.add(*target)
                    gone.extend(found)
                return joined(gone)
            case Set(_, key, value):
                old = self.settings.get(key)
                if old is None or (old.epoch, old.seq) < (epoch, seq):
                    # An empty value stays until the next election, so that an earlier setting that
                    # comes later does not bring the key back.
                    self.settings[key] = Setting(epoch, seq, key, value)
                return ()
            case LeaveJoint():
                return ()
            case _:
                assert_never(entry)

    def tidy(self) -> None:
        """Forgets removed settings: all replicas are about to start from this very state."""
        self.settings = {key: setting for key, setting in self.settings.items() if setting.value}

    def withdraw(self, lost: Spans) -> None:
        """These records can't be read: they are neither known nor acked any more."""
        for span in lost:
            self.context.remove(*span)
            self.held.remove_range(*span)
        for key, setting in list(self.settings.items()):
            if not self.context.has(setting.epoch, setting.seq):
                del self.settings[key]


def merged(parts: Sequence[RecordSet]) -> RecordSet:
    """The union: covered by any is covered; held by any and acked by none is held."""
    out = RecordSet()
    for part in parts:
        out.context.update(part.context)
        out.held.update(part.held)
    for part in parts:
        for span in out.held.minus(part.held).runs():
            for acked in part.context.within(span):
                out.held.remove_range(*acked)
    for part in parts:
        for key, setting in part.settings.items():
            old = out.settings.get(key)
            if old is None or (old.epoch, old.seq) < (setting.epoch, setting.seq):
                out.settings[key] = setting
    return out


class PartitionState:
    """Read it freely; only ``apply`` changes it.

    Invariant: sealed <= current_epoch.
    """

    __slots__ = (
        "before",
        "copied",
        "current_epoch",
        "origin",
        "partition",
        "records",
        "replicas",
        "ring",
        "sealed",
        "status",
    )

    def __init__(self, partition: int) -> None:
        self.partition = partition
        self.current_epoch = 0
        """No record, seal or candidate of an epoch below this one is accepted. Never falls."""
        self.ring = 0
        self.status = ReplicaStatus.EMPTY
        self.sealed = 0
        """The epoch of the last seal installed here: older epochs are closed."""
        self.origin = 0
        self.replicas: tuple[int, ...] = ()
        """Who decides, as that seal says (``Quorum``); (): whom the founding ring names."""
        self.before: tuple[int, ...] = ()
        self.records = RecordSet()
        self.copied = SequenceSet()
        """Bodies fetched for a seal that is still to come. A copy is the same whoever asked for it:
        what was fetched for a failed election serves the next one."""

    @property
    def held(self) -> SequenceSet:
        """The messages (and other puts) that are stored and not acked."""
        return self.records.held

    def summary(self) -> Summary:
        return self.records.summary(self.sealed, self.origin, self.replicas, self.before)

    def has_body(self, epoch: int, seq: int) -> bool:
        """The put is somewhere in this node's log, in force or copied: its body must be kept."""
        return self.records.held.has(epoch, seq) or self.copied.has(epoch, seq)

    def bodies(self) -> SequenceSet:
        """All LSNs for which ``has_body`` is true."""
        bodies = self.records.held.copy()
        bodies.update(self.copied)
        return bodies

    def apply(self, record: LogRecord) -> Spans:
        """Takes a record of this partition. Returns the LSNs whose bodies are needed no more."""
        match record:
            case AppendRecord():
                epoch = record.epoch
                gone: list[Span] = []
                if epoch == self.sealed:
                    for entry in record.entries:
                        gone.extend(self.records.apply(epoch, entry))
                        if type(entry) is LeaveJoint:
                            self.before = ()
                return tuple(gone)
            case CopyRecord(_, _, copies):
                for copy in copies:
                    self.copied.add(copy.epoch, copy.seq)
                return ()
            case EpochRecord(_, epoch, ring, elected):
                self._follow(epoch, ring)
                if elected and self.status is ReplicaStatus.EMPTY:
                    self.status = ReplicaStatus.RECOVERING
                return ()
            case ClockRecord():
                return ()
            case WithdrawRecord(_, lost):
                self.records.withdraw(lost)
                for span in lost:
                    self.copied.remove_range(*span)
                self.status = ReplicaStatus.RECOVERING
                return lost
            case SealRecord() | CheckpointRecord() | ReleaseRecord():
                before = self.bodies()
                self._replace(record)
                return before.minus(self.bodies()).spans()
            case _:
                assert_never(record)

    def _follow(self, epoch: int, ring: int) -> None:
        self.current_epoch = max(self.current_epoch, epoch)
        self.ring = max(self.ring, ring)

    def _replace(self, record: SealRecord | CheckpointRecord | ReleaseRecord) -> None:
        """What is held now is what the record says."""
        match record:
            case SealRecord(_, epoch, ring, summary):
                again = epoch == self.sealed
                # A seal that comes again may be older than what ended its joint quorum.
                settled = again and self.replicas and not self.before
                records = RecordSet.of(summary)
                self.records = merged([records, self.records]) if again else records
                self.sealed, self.origin = epoch, summary.origin
                self.replicas, self.before = summary.replicas, () if settled else summary.before
                self._follow(epoch, ring)
                self.copied = SequenceSet()
                self.status = ReplicaStatus.VOTER
            case CheckpointRecord(_, epoch, ring, status, summary, copied):
                self.records = RecordSet.of(summary)
                self.sealed, self.origin = summary.sealed, summary.origin
                self.replicas, self.before = summary.replicas, summary.before
                self.current_epoch, self.ring = epoch, ring
                self.copied = SequenceSet.of(copied)
                self.status = status
            case ReleaseRecord(_, epoch, ring, replicas):
                self.records = RecordSet()
                self.sealed = max(self.sealed, epoch)
                self.replicas, self.before = replicas, ()
                self._follow(epoch, ring)
                self.copied = SequenceSet()
                self.status = ReplicaStatus.RECOVERING

    def checkpoint(self) -> CheckpointRecord:
        """The whole state as one record. Handed to the log after all records so far, it makes those
        before it redundant, except the puts whose bodies are still needed."""
        return CheckpointRecord(
            partition=self.partition,
            current_epoch=self.current_epoch,
            ring=self.ring,
            status=self.status,
            summary=self.summary(),
            copied=self.copied.chunks(),
        )
