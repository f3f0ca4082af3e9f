"""The single database writer.

**Ownership.** The event loop and the writer thread take turns to use one connection. The thread
*owns the database* from a submission until the event loop has received its report, while a
background job exists, and during shutdown. The event loop owns it at all other times.

| Part | State | Used by |
| --- | --- | --- |
| `Writer` | What the node has queued so far | The event loop |
| `CommitScheduler` | The next commit, and the disk's speed | The event loop |
| `WriterThread` | Submitted work, and the background job | Both threads, with a lock |
| `SavedWatermark` | The audit watermark | Both threads, with a lock |
| `Transactions` | The database, its marker and its backlog | The owner of the database |
| `SpaceUpkeep` | The sizes of the log, the file and the WAL | The owner of the database |

**Errors.** If the disk is full, the transaction is rolled back and the thread retries until it
succeeds. To the state machine, this looks like a slow disk. Any other failure stops the node,
because the contents of the disk are unknown after a failed fsync ("fsyncgate", 2018).

**The commit marker** (`storage/integrity/commit_marker.py`) is updated before a commit is reported.
"""

import threading
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from secure_store.core.audit import AuditWatermark
from secure_store.core.replication.effects import (
    AppendLog,
    InstallSnapshot,
    PersistOp,
    StageRows,
)
from secure_store.storage.database.database import Database
from secure_store.storage.database.state_tables import DecidedRecord
from secure_store.storage.legacy.response_cleanup import ResponseCleanup
from secure_store.storage.writer.commit_scheduler import CommitScheduler
from secure_store.storage.writer.saved_watermark import SavedWatermark
from secure_store.storage.writer.transactions import Transactions
from secure_store.storage.writer.writer_thread import Job, WriterThread
from secure_store.vendor.nodekit.invariants import InvariantViolation

WATERMARK_INTERVAL_LINES = 5_000  # Save the audit watermark separately after this many entries.


class Writer:
    """The writer of the database. Methods and callbacks run on the event loop unless noted.

    `on_durable(op_number, applied_seq)` is called after each commit. `op_number` is 0 if the commit
    contained no persist operation. `on_failed(reason)` is called once if the disk fails, and
    nothing is written afterward. If the cause is damaged data, `on_damaged` is called instead.

    Attributes:
        marker_file: The commit marker.
        timer: The progress of the disk operations.
    """

    def __init__(
        self,
        database: Database,
        *,
        on_durable: Callable[[int, int], None],
        on_failed: Callable[[str], None],
        on_damaged: Callable[[str], None],
        on_quarantine: Callable[[Path], None],
        quarantine_dir: Path,
        now_ms: Callable[[], int],
    ) -> None:
        condition = threading.Condition()
        self._watermark = SavedWatermark(database, condition)
        self._transactions = Transactions(database, self._watermark, now_ms)
        self.space = self._transactions.space
        self._response_cleanup = ResponseCleanup(database)
        self._thread = WriterThread(self._transactions, condition, quarantine_dir, on_quarantine)
        self._scheduler = CommitScheduler(
            self._transactions,
            self._thread,
            on_durable=on_durable,
            on_failed=on_failed,
            on_damaged=on_damaged,
        )
        self.marker_file = self._transactions.marker_file
        self.timer = self._thread.timer
        self._is_replicated = self.marker_file.marker.is_replicated  # The last value submitted.
        # The last records that were passed to `persist` and to `apply`. A snapshot resets both.
        self._appended_seq = database.last().seq
        self._decided_seq = database.applied().seq
        # Whether rows of an unfinished snapshot are stored or queued, and how many snapshots have
        # begun.
        self._has_staged_rows = database.has_staged_rows()
        self._snapshots_begun = 0
        # The event loop sets each of these flags when it submits a task, and the task clears it.
        self._is_upkeep_queued = False  # At most one task for the marker or for space is queued.
        self._saving_watermark = False

    def start(self) -> None:
        """Start the writer thread."""
        self._scheduler.start()

    def persist(self, ops: Sequence[PersistOp], *, is_busy: bool = False) -> None:
        """Queue persist operations. They are committed in order.

        `is_busy` means that other requests are likely to arrive during the commit.

        Raises:
            InvariantViolation: The records do not continue the log. Nothing has been queued.
        """
        if self._scheduler.has_failed:
            return
        size_bytes, is_long = 0, False
        for op in ops:
            if isinstance(op, AppendLog):
                seqs = op.records[0].seq, op.records[-1].seq
                _check_contiguous("appended", self._appended_seq, *seqs, len(op.records))
                self._appended_seq = seqs[1]
                for record in op.records:
                    size_bytes += len(record.payload)
            elif isinstance(op, InstallSnapshot):
                self._appended_seq = self._decided_seq = op.begin.position.seq
                self._has_staged_rows, is_long = False, True
            elif isinstance(op, StageRows):
                self._has_staged_rows = is_long = True
                self._snapshots_begun += op.first
        self._scheduler.commit(ops, size_bytes, is_long=is_long, is_busy=is_busy)

    def apply(self, decided: Sequence[DecidedRecord]) -> None:
        """Queue decided (committed) records to be applied to the state tables later.

        Raises:
            InvariantViolation: The records do not follow those of the previous call.
        """
        seqs = decided[0].position.seq, decided[-1].position.seq
        _check_contiguous("applied", self._decided_seq, *seqs, len(decided))
        self._decided_seq = seqs[1]
        self._scheduler.apply(decided)

    def update_watermark(self, watermark: AuditWatermark, snapshot_count: int) -> None:
        """Save the audit watermark with the next batch of applied records.

        The watermark marks the last record whose audit entry is durable. `snapshot_count` is the
        number of snapshot installations that the caller has seen. The watermark is ignored if
        another snapshot has been installed since.
        """
        self._watermark.update(watermark, snapshot_count)
        if watermark.line - self._watermark.stored.line > WATERMARK_INTERVAL_LINES and not (
            self._saving_watermark or self._scheduler.has_failed
        ):
            # A read-only workload produces no batches, so save the watermark in its own
            # transaction.
            self._saving_watermark = True
            self._scheduler.submit(self._commit_watermark)

    def set_replicated(self, *, is_replicated: bool) -> None:
        """Record in the commit marker whether the replica has every acknowledged write."""
        if is_replicated != self._is_replicated:
            self._is_replicated = is_replicated
            self._scheduler.submit(
                partial(self.marker_file.record_replication, is_replicated=is_replicated)
            )

    def prefer_thread(self) -> None:
        """Keep the next commits off the event loop, where a slow one would delay the heartbeats."""
        self._scheduler.prefer_thread()

    def sync_marker(self, *, even_if_unchanged: bool) -> None:
        """Make the commit marker durable in the background."""
        if even_if_unchanged:
            self._submit_upkeep(self._transactions.probe_disk)
        elif not self.marker_file.is_synced:
            self._submit_upkeep(self.marker_file.sync)

    def release_space(self, *, is_space_low: bool) -> None:
        """Take one step toward returning unused space to the file system, if there is any.

        While space is low, the log is shortened too, because it contains copies of deleted values.
        So do the cached responses of release 0.4.0, which are rewritten once.
        """
        self.space.is_low = is_space_low
        if self.space.can_release():
            # On a full disk, a later tick tries again. Waiting for space would block deletions.
            self._submit_upkeep(partial(self._transactions.attempt, self.space.release))
        if not self._response_cleanup.is_finished:
            self._submit_upkeep(self._clean_up_responses)

    def discard_staged_rows(self) -> None:
        """Delete the rows of a snapshot whose transfer has failed, if there are any."""
        if self._has_staged_rows:
            self._has_staged_rows = False
            self._scheduler.submit(partial(self._delete_staged_rows, self._snapshots_begun))

    @property
    def is_full(self) -> bool:
        """Whether the thread is waiting for disk space."""
        return self._thread.is_full

    @property
    def commits(self) -> int:
        """The number of synced commits of persist operations."""
        return self._transactions.commits

    @property
    def applied_seq(self) -> int:
        """The last record that the state tables contain."""
        return self._transactions.backlog.applied_seq

    @property
    def reusable_bytes(self) -> int:
        """The unused space in a database file that cannot shrink."""
        return 0 if self.space.can_shrink else self.space.unused_bytes

    def start_job(self, job: Callable[[Database], bool], on_done: Callable[[], None]) -> None:
        """Run a job on the writer thread between commits, replacing any running job.

        Args:
            job: Performs one step in its own transaction, and returns True when it is finished.
            on_done: Called on the writer thread after the last step.
        """
        self._thread.start_job(Job(job, on_done))
        self._scheduler.submit()  # From now on, the thread owns the database.

    async def stop(self) -> None:
        """Write everything that is queued, then stop the thread."""
        await self._scheduler.stop()
        self.marker_file.close()

    def _submit_upkeep(self, task: Callable[[], object]) -> None:
        """Submit a periodic task, unless the thread has not finished the previous one."""

        def run() -> None:
            task()
            self._is_upkeep_queued = False

        if not (self._is_upkeep_queued or self._thread.is_stopping):
            self._is_upkeep_queued = True
            self._scheduler.submit(run)

    # Tasks that run on the writer thread

    def _commit_watermark(self) -> None:
        self._transactions.commit_watermark()
        self._saving_watermark = False

    def _delete_staged_rows(self, snapshots_begun: int) -> None:
        # The thread runs operations before tasks, so a new snapshot may have overtaken this one.
        if snapshots_begun == self._snapshots_begun:
            self._transactions.delete_staged_rows()

    def _clean_up_responses(self) -> None:
        self._transactions.attempt(self._response_cleanup.run_step)
        self.space.measure_unused()


def _check_contiguous(verb: str, end_seq: int, first_seq: int, last_seq: int, count: int) -> None:
    """Check that `count` records continue a sequence that ends at `end_seq`, without a gap."""
    if (first_seq, last_seq) != (end_seq + 1, end_seq + count):
        raise InvariantViolation(
            f"{count} records from {first_seq} to {last_seq} are {verb} after record {end_seq}"
        )
