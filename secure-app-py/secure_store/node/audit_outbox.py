"""The transactional outbox that guarantees an audit entry for every decided write.

A write's record contains the data for its audit entry (`changes.AuditInfo`). The node that received
the request writes the entry when the record is decided. At startup, the node checks the records
after the saved `AuditWatermark` and writes any entries that a crash has lost.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from secure_store.core.audit import AuditWatermark
from secure_store.core.changes import AuditInfo, Change, decode_changes
from secure_store.core.records import Record
from secure_store.storage.audit_log import AuditLog

MARK_LINES = 10_000  # Limits how many entries a start must scan, even after many reads.


class AuditOutbox:
    """The writer of audit entries for decided records. Use it only on the event loop."""

    def __init__(self, node_id: str, audit: AuditLog) -> None:
        self._node_id = node_id
        self._audit = audit
        # Entries from the previous run, by record, for records that this run has not decided yet.
        self._found: dict[int, set[tuple[str, str]]] = {}
        # Watermarks in order, each with the entry that must be durable before it can be saved.
        self._due: deque[tuple[AuditWatermark, int]] = deque()
        self._told = AuditWatermark()
        self._shown_seq = 0
        self.installs = 0

    def recover(self, told: AuditWatermark, kept: Iterable[Record], shown_seq: int) -> int:
        """Write the missing entries of decided records after `watermark`, and return their number.

        Records after `visible_seq` get their entry when they are decided, unless they have one.
        """
        self._told = told
        self._shown_seq = told.record
        self._found = {}
        for seq, request_id, stamp in self._audit.records_since(told.line):
            if seq > told.record:
                self._found.setdefault(seq, set()).add((request_id, stamp))
        before = self._audit.last_seq
        for record in kept:
            if record.seq <= shown_seq:
                changes = decode_changes(record.payload)
                self.shown(changes, record.seq, record.epoch, detail="written at start")
        self._shown_seq = max(self._shown_seq, shown_seq)
        return self._audit.last_seq - before

    def shown(
        self, changes: tuple[Change, ...], seq: int, epoch: int = 0, *, detail: str = ""
    ) -> int:
        """Write a decided record's entry if this node received the request.

        Returns:
            The entry's sequence number, or 0 if none was written.
        """
        if seq <= self._shown_seq:
            return 0
        self._shown_seq = seq
        found = self._found.pop(seq, set())
        line = 0
        if changes and isinstance(audited := changes[-1], AuditInfo):
            line = self._write(audited, seq, epoch, detail, found)
        after = self._audit.last_seq
        # Recovery scans only after the watermark, so it must not move past unmatched entries.
        told = AuditWatermark(seq, self._told.line if self._found else after)
        if self._due and self._due[-1][1] == after and self._due[-1][0].line == told.line:
            self._due.pop()
        self._due.append((told, after))
        return line

    def _write(
        self, audited: AuditInfo, seq: int, epoch: int, detail: str, found: set[tuple[str, str]]
    ) -> int:
        if audited.node != self._node_id:
            return 0
        if (audited.request_id, self._audit.format_timestamp(audited.at_ms)) in found:
            return 0
        self._audit.append(
            audited.action,
            addr=audited.addr,
            outcome="allowed",
            request_id=audited.request_id,
            status=200,
            who=audited.who,
            key=audited.key,
            detail=detail,
            record=seq,
            epoch=epoch,
            at_ms=audited.at_ms,
        )
        return self._audit.last_seq

    def settled(self) -> AuditWatermark:
        """Return the latest watermark that is safe to save. The engine calls this on every tick."""
        while self._due and self._due[0][1] <= self._audit.seq:
            self._told = self._due.popleft()[0]
        if not (self._due or self._found) and self._audit.seq - self._told.line > MARK_LINES:
            self._told = AuditWatermark(self._told.record, self._audit.seq)
        return self._told

    def replaced(self, seq: int) -> None:
        """Reset the outbox, because a snapshot up to record `seq` has replaced the log."""
        self._due.clear()
        self._found.clear()
        self._shown_seq = seq
        self._told = AuditWatermark(seq, self._told.line)
        self.installs += 1
