"""The writer's transactions, which run on whichever thread owns the database."""

import sqlite3
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import NamedTuple

from secure_store.core.audit import AuditWatermark
from secure_store.core.replication.effects import (
    AppendLog,
    InstallSnapshot,
    PersistOp,
    SaveState,
    StageRows,
)
from secure_store.storage.database.connection import PAGE_BYTES
from secure_store.storage.database.database import Database
from secure_store.storage.integrity.commit_marker import MarkerFile
from secure_store.storage.writer.backlog import Backlog
from secure_store.storage.writer.saved_watermark import SavedWatermark
from secure_store.storage.writer.space_upkeep import LogExtent, SpaceUpkeep
from secure_store.vendor.nodekit.lifecycle.disk.errors import indicates_full_disk

# What a rollback must restore in memory.
type _Counters = tuple[LogExtent, AuditWatermark]


class OpenCommit(NamedTuple):
    """A transaction that the event loop has written, and that the thread must commit."""

    ops: list[PersistOp]
    transaction: ExitStack  # Closing it commits.
    counters: _Counters  # The values before the transaction.


class Transactions:
    """The database, together with the state in memory that must match it.

    Only the owner of the database calls the methods. Each attribute's class documents what the
    event loop may do at other times.

    Attributes:
        database: The writable connection.
        marker_file: The commit marker.
        backlog: The decided records that are not applied yet.
        watermark: The audit watermark.
        space: The accounting of used space.
        commits: The number of synced commits of persist operations.
    """

    def __init__(
        self, database: Database, watermark: SavedWatermark, now_ms: Callable[[], int]
    ) -> None:
        self.database = database
        self.marker_file = MarkerFile(database)
        self.backlog = Backlog(database, now_ms)
        self.watermark = watermark
        self.space = SpaceUpkeep(database, self.backlog, watermark)
        self.commits = 0

    def attempt(self, work: Callable[[], None], saved: _Counters | None = None) -> bool:
        """Run a transaction. Return False, with nothing changed, if the disk is full.

        If the transaction is already open, `saved` has the counters from before it.
        """
        saved = saved or self._counters()
        try:
            work()
        except (sqlite3.Error, OSError) as e:
            if not indicates_full_disk(e):
                raise
            log_extent, self.watermark.stored = saved
            self.space.restore_log_extent(log_extent)
            return False
        return True

    def write(self, ops: Sequence[PersistOp]) -> None:
        """Commit the operations in one transaction, with one fsync."""
        with self.database.transaction():
            for op in ops:
                self._persist(op)
        self.commits += 1
        for op in ops:
            if isinstance(op, InstallSnapshot):
                self.backlog.reset(op.begin.position.seq)
                self.watermark.reload()

    def begin_commit(self, ops: list[PersistOp]) -> OpenCommit:
        """Write the operations, and leave their transaction open for `finish_commit`."""
        counters = self._counters()
        with ExitStack() as transaction:
            transaction.enter_context(self.database.transaction())
            for op in ops:
                self._persist(op)
            self.database.write_summary()
            return OpenCommit(ops, transaction.pop_all(), counters)

    def finish_commit(self, open_commit: OpenCommit) -> bool:
        """Commit an open transaction. Return False, with nothing changed, if the disk is full."""
        if not self.attempt(open_commit.transaction.close, open_commit.counters):
            return False
        self.commits += 1
        return True

    def update_marker(self, ops: Sequence[PersistOp]) -> None:
        """Record the committed operations in the commit marker."""
        last_seq = 0
        for op in ops:
            if isinstance(op, AppendLog):
                last_seq = op.records[-1].seq
            elif not isinstance(op, StageRows):
                self.marker_file.record_state(self.database)
                return
        if last_seq:
            self.marker_file.record_append(last_seq, self.watermark.stored)

    def probe_disk(self) -> None:
        """Write and sync, because the sync of an unchanged file need not reach the disk."""
        self.marker_file.record_state(self.database)

    def apply_batch(self) -> None:
        """Apply one batch of the backlog. No fsync is needed, because the log has the records."""
        with self.database.transaction(fsync=False):
            self.space.wal_bytes_left -= self.backlog.apply_batch()
            self.watermark.save()
            self.space.trim_log()
        self.backlog.confirm_batch()
        self.space.measure_unused()

    def commit_watermark(self) -> None:
        """Save the audit watermark in a transaction of its own."""
        with self.database.transaction(fsync=False):
            self.watermark.save()
        self.space.wal_bytes_left -= 2 * PAGE_BYTES

    def move_staged_rows(self) -> None:
        """Move some rows of a snapshot to the state tables, and checkpoint them."""
        with self.database.transaction(fsync=False):
            self.database.move_staged_rows()
        self.database.checkpoint()

    def delete_staged_rows(self) -> None:
        """Delete the rows of an unfinished snapshot."""
        with self.database.transaction(fsync=False):
            self.database.stage((), first=True)
        self.space.measure_unused()

    def _counters(self) -> _Counters:
        return self.space.log_extent(), self.watermark.stored

    def _persist(self, op: PersistOp) -> None:
        self.space.wal_bytes_left -= 2 * PAGE_BYTES
        match op:
            case AppendLog(_, records):
                size = self.database.append(records)
                self.space.record_append(records[0].seq, len(records), size)
            case SaveState(_, state):
                self.database.save_state(state)
            case StageRows(_, rows, first):
                self.database.stage(rows, first=first)
            case InstallSnapshot(_, begin, state):
                self.database.install(begin.position, state)
                self.space.record_snapshot()
