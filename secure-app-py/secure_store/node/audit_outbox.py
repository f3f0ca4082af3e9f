"""The transactional outbox that guarantees an audit entry for every decided write.

A write's record contains the data for its audit entry (`changes.AuditInfo`). The node that received
the request writes the entry when the record is decided.

The *watermark* marks the record up to which all entries are durable, and the audit line after which
the entries of later records appear. At startup, the node checks the records after the saved
watermark and writes any entries that a crash has lost. If a snapshot replaces such a record before
the node has learned whether it was decided, the record's entry has the outcome `unknown`.

An entry that was written before the decision could not state the outcome. Two entries per request,
as in Vault, would leave the reader to match them. A write has two entries only if its outcome was
first reported as unknown and it was decided later.
"""

from collections import deque
from collections.abc import Iterable

from secure_store.core.audit import AuditWatermark
from secure_store.core.keyspace.changes import AuditInfo, Change, decode_changes
from secure_store.core.replication.records import Position, Record
from secure_store.storage.audit.audit_log import AuditLog

# Limits how many entries the node must scan at startup, even after many reads.
MAX_LINES_AFTER_WATERMARK = 10_000
REPLACED_DETAIL = "a snapshot replaced the record before this node learned its outcome"


class AuditOutbox:
    """The writer of audit entries for decided records. Use it only on the event loop."""

    def __init__(self, node_id: str, audit: AuditLog) -> None:
        self._node_id = node_id
        self._audit = audit
        # The (request ID, timestamp) of entries from the previous run, keyed by the sequence number
        # of their record. Only records that this run has not decided yet are included.
        self._existing: dict[int, set[tuple[str, str]]] = {}
        # Watermarks in order, each with the entry that must be durable before it can be saved.
        self._pending_watermarks: deque[tuple[AuditWatermark, int]] = deque()
        self._watermark = AuditWatermark()
        self._visible_seq = 0
        # The end of the previous run's log, or 0 once a snapshot has replaced that log.
        self._previous_run_seq = 0
        # The (epoch, sequence number) up to which a replaced log was audited. A snapshot may end
        # before it, and the records in between are then decided a second time.
        self._replaced_end = (0, 0)
        self.snapshot_count = 0

    def recover(
        self, watermark: AuditWatermark, records: Iterable[Record], visible_seq: int
    ) -> int:
        """Write the missing entries of decided records after `watermark`, and return their number.

        Records after `visible_seq` get their entry when they are decided, unless they have one.
        """
        self._watermark = watermark
        self._visible_seq = watermark.record
        self._existing = {}
        for seq, request_id, timestamp in self._audit.records_since(watermark.line):
            if seq > watermark.record:
                self._existing.setdefault(seq, set()).add((request_id, timestamp))
        seq_before = self._audit.last_seq
        for record in records:
            self._previous_run_seq = record.seq
            if record.seq <= visible_seq:
                changes = decode_changes(record.payload)
                # The released `detail` marks an entry that was recovered at startup.
                self.on_decided(changes, record.seq, record.epoch, detail="written at start")
        self._visible_seq = max(self._visible_seq, visible_seq)
        return self._audit.last_seq - seq_before

    def on_decided(
        self, changes: tuple[Change, ...], seq: int, epoch: int = 0, *, detail: str = ""
    ) -> int:
        """Write a decided record's entry if this node received the request.

        Returns:
            The entry's sequence number, or 0 if none was written.
        """
        if seq <= self._visible_seq:
            return 0
        self._visible_seq = seq
        existing = self._existing.pop(seq, None)
        entry_seq = 0
        info = self._own_info(changes)
        if info and (epoch, seq) > self._replaced_end and not self._has_entry(info, existing):
            entry_seq = self._write(info, "allowed", detail, seq, epoch)
        last_entry_seq = entry_seq or self._audit.last_seq
        # Recovery scans only the lines after the watermark. While entries from the previous run
        # still wait for their record, the watermark's line must therefore stay where it is.
        watermark = AuditWatermark(seq, self._watermark.line if self._existing else last_entry_seq)
        if (
            self._pending_watermarks
            and self._pending_watermarks[-1][1] == last_entry_seq
            and self._pending_watermarks[-1][0].line == watermark.line
        ):
            self._pending_watermarks.pop()
        self._pending_watermarks.append((watermark, last_entry_seq))
        return entry_seq

    def _own_info(self, changes: tuple[Change, ...]) -> AuditInfo | None:
        """Return a record's audit data if this node received the request."""
        info = changes[-1] if changes else None
        return info if isinstance(info, AuditInfo) and info.node == self._node_id else None

    def _has_entry(self, info: AuditInfo, existing: set[tuple[str, str]] | None) -> bool:
        if existing is None:
            return False
        return (info.request_id, self._audit.format_timestamp(info.at_ms)) in existing

    def _write(self, info: AuditInfo, outcome: str, detail: str, seq: int, epoch: int) -> int:
        """Append a record's entry and return its sequence number."""
        self._audit.append(
            info.action,
            addr=info.addr,
            outcome=outcome,
            request_id=info.request_id,
            status=200 if outcome == "allowed" else 503,
            who=info.who,
            key=info.key,
            name=info.name,
            roles=info.roles,
            detail=f"{info.detail}; {detail}" if info.detail and detail else info.detail or detail,
            record=seq,
            epoch=epoch,
            at_ms=info.at_ms,
        )
        return self._audit.last_seq

    def durable_watermark(self) -> AuditWatermark:
        """Return the latest watermark that is safe to save. The engine calls this on every tick."""
        while self._pending_watermarks and self._pending_watermarks[0][1] <= self._audit.seq:
            self._watermark = self._pending_watermarks.popleft()[0]
        if (
            not (self._pending_watermarks or self._existing)
            and self._audit.seq - self._watermark.line > MAX_LINES_AFTER_WATERMARK
        ):
            self._watermark = AuditWatermark(self._watermark.record, self._audit.seq)
        return self._watermark

    def before_snapshot(
        self, decided: Position, undecided: Iterable[tuple[Record, tuple[Change, ...]]]
    ) -> None:
        """Account for the records of a log that a snapshot is about to replace.

        An undecided record of the previous run may have been acknowledged, and a power failure may
        have lost its entry. Those of this run were audited together with their 503 response.
        """
        self._replaced_end = max(self._replaced_end, (decided.epoch, decided.seq))
        for record, changes in undecided:
            info = self._own_info(changes)
            if info is None or record.seq > self._previous_run_seq:
                continue
            if self._has_entry(info, self._existing.get(record.seq)):
                self._replaced_end = max(self._replaced_end, (record.epoch, record.seq))
            else:
                self._write(info, "unknown", REPLACED_DETAIL, 0, 0)
                self._audit.check_files()  # Sync the entry now, because its record is about to go.
        self._previous_run_seq = 0

    def on_snapshot(self, seq: int) -> None:
        """Reset the outbox, because a snapshot up to record `seq` has replaced the log."""
        self._pending_watermarks.clear()
        # The snapshot may end before records that the previous run has audited. After a repair,
        # the log that contained them is gone, so only their entries show that.
        self._existing = {later: ids for later, ids in self._existing.items() if later > seq}
        self._visible_seq = seq
        self._watermark = AuditWatermark(seq, self._watermark.line)
        self.snapshot_count += 1
