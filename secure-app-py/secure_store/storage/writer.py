"""The single database writer, with group commit.

Batching needs no timer: the operations that arrive during one commit form the next one.

**Which thread commits.** Each SQLite call releases the GIL, so a thread that runs many of them next
to a busy event loop mostly waits for it. The event loop therefore writes small batches *inline*,
one iteration after the records were sent to the peer, so that both disks work in parallel. It also
waits for the sync, which is faster than waking a thread and being woken again. Only if other
requests would have to wait noticeably does it pass the open transaction to the writer thread. That
thread also handles long work (snapshots, checkpoints and background jobs), and everything while the
disk is slow.

**Applying records.** Records are already durable in the log, so applying them to the state tables
is not urgent and needs no fsync. They are applied in batches, which writes a frequently changed key
only once. The next synced commit makes a batch durable. If a power failure loses a batch, the next
start applies the same records again.

**Errors.** If the disk is full, the transaction is rolled back and the thread retries until it
succeeds. To the state machine, this looks like a slow disk. Any other failure stops the node,
because the contents of the disk are unknown after a failed fsync ("fsyncgate", 2018).

**The commit marker** (`commit_marker.py`) is updated before a commit is reported.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from secure_store.core.audit import AuditWatermark
from secure_store.core.effects import (
    AppendLog,
    InstallSnapshot,
    PersistOp,
    SaveState,
    StageRows,
)
from secure_store.core.messages import SnapshotBegin
from secure_store.storage.backlog import Backlog
from secure_store.storage.commit_marker import MarkerFile
from secure_store.storage.connection import PAGE_BYTES
from secure_store.storage.damage import is_damage_error
from secure_store.storage.database import Database
from secure_store.storage.operation_timer import OperationTimer
from secure_store.storage.response_cleanup import ResponseCleanup
from secure_store.storage.state_tables import DecidedRecord
from secure_store.vendor.nodekit.invariants import InvariantViolation
from secure_store.vendor.nodekit.lifecycle.disk.errors import indicates_full_disk

log = logging.getLogger(__name__)

# The largest batch that the event loop commits inline.
MAX_INLINE_BYTES = 256 << 10
# If the average commit takes longer than this, a busy node leaves the sync to the writer thread.
FAST_COMMIT_S = 0.0007
# If it takes longer than this, the writer thread does all the work of the next commits. The event
# loop then tries inline commits again.
SLOW_COMMIT_S = 0.005
THREAD_COMMITS_AFTER_SLOW = 100
_EWMA_WEIGHT = 1 / 16  # Weight of the latest commit in the moving average.
JOB_PAUSE_S = 0.02
DISK_FULL_RETRY_S = 0.5
MAX_LOG_RECORDS = 20_000
MAX_LOG_BYTES = 64 << 20
LOW_SPACE_LOG_BYTES = 1 << 20  # The limit while the disk is almost full.
MAX_UNUSED_BYTES = 8 << 20  # Unless space is low, this much is kept for new rows.
SHRINK_BYTES = 1 << 20  # The most that one step returns to the file system.
TRIM_RECORDS = 512
TRIM_BYTES = 2 << 20  # A larger deletion would delay the writes that wait.
WATERMARK_INTERVAL_LINES = 5_000  # Save the audit watermark separately after this many entries.
CHECKPOINT_BYTES = 3 << 20  # Checkpoint after this much WAL data. See connection.WAL_BYTES.


class _Job(NamedTuple):
    """A background job. See `Writer.start_job`."""

    step: Callable[[Database], bool]
    on_done: Callable[[], None] | None
    undo: Callable[[], None]


# What a rollback must restore: the log's first record, count and size, and the saved watermark.
_Counters = tuple[int, int, int, AuditWatermark]


class _OpenCommit(NamedTuple):
    """A transaction that the event loop has written, and that the thread must commit."""

    ops: list[PersistOp]
    transaction: ExitStack  # Closing it commits.
    counters: _Counters  # The values before the transaction.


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
        self._database = database
        self._on_durable = on_durable
        self._on_failed = on_failed
        self._on_damaged = on_damaged
        self._on_quarantine = on_quarantine
        self._quarantine_dir = quarantine_dir
        self._now_ms = now_ms
        self._loop: asyncio.AbstractEventLoop
        self._failed = False
        self.is_full = False  # Whether the thread is waiting for disk space.
        self.marker_file = MarkerFile(database)
        self.timer = OperationTimer()
        self._is_replicated = self.marker_file.marker.is_replicated  # The last value submitted.
        self._can_shrink = database.can_shrink()
        self._is_space_low = False
        self._is_upkeep_queued = False  # At most one task for the marker or for space is queued.
        # The last records that were passed to `persist` and to `apply`. A snapshot resets both.
        self._appended_seq = database.last().seq
        self._decided_seq = database.applied().seq
        # Whether rows of an unfinished snapshot are stored or queued, and how many snapshots have
        # begun.
        self._has_staged_rows = database.has_staged_rows()
        self._snapshots_begun = 0
        # The next inline commit and its size.
        self._inline_ops: list[PersistOp] = []
        self._inline_bytes = 0
        self._is_busy = False  # See `persist`.
        self._mean_commit_s = 0.0
        self._thread_commits_left = 0  # Nonzero after the disk was slow.
        self._unreported = 0  # Submissions that the thread has not reported back yet.
        # Shared with the thread and guarded by `_condition`. Work is done in submission order.
        self._condition = threading.Condition()
        self._open_commit: _OpenCommit | None = None  # It precedes everything in `_queue`.
        self._queue: list[PersistOp] = []
        self._tasks: list[Callable[[], None]] = []
        self._submissions = 0
        self._stopping = False
        self._job: _Job | None = None
        self._job_at_s = 0.0
        # Owned by the thread while it has work, and by the event loop otherwise.
        self._backlog = Backlog(database, now_ms)
        self._response_cleanup = ResponseCleanup(database)
        self._log_first, self._log_count, self._log_bytes = database.log_size()
        self._watermark = self._pending_watermark = database.load_watermark()
        self._snapshot_count = 0
        self._unused_bytes = database.unused_bytes()
        self._saving_watermark = False
        self._wal_bytes_left = CHECKPOINT_BYTES
        self.commits = 0
        self.inline_commits = 0
        self._apply_handle: asyncio.Handle | None = None
        self._apply_is_immediate = False
        self._apply_awaits_thread = False  # The next batch is considered when the thread is idle.
        self._thread = threading.Thread(target=self._run, name="writer", daemon=True)

    def start(self) -> None:
        """Start the writer thread."""
        self._loop = asyncio.get_running_loop()
        self._thread.start()

    # Public interface

    def persist(self, ops: Sequence[PersistOp], *, is_busy: bool = False) -> None:
        """Queue persist operations. They are committed in order.

        `is_busy` means that other requests are likely to arrive during the commit.

        Raises:
            InvariantViolation: The records do not continue the log. Nothing has been queued.
        """
        if self._failed:
            return
        self._is_busy = is_busy
        is_long = False
        for op in ops:
            if isinstance(op, AppendLog):
                seqs = op.records[0].seq, op.records[-1].seq
                _check_contiguous("appended", self._appended_seq, *seqs, len(op.records))
                self._appended_seq = seqs[1]
                for record in op.records:
                    self._inline_bytes += len(record.payload)
            elif isinstance(op, InstallSnapshot):
                self._appended_seq = self._decided_seq = op.begin.position.seq
                self._has_staged_rows, is_long = False, True
            elif isinstance(op, StageRows):
                self._has_staged_rows = is_long = True
                self._snapshots_begun += op.first
        is_first = not self._inline_ops
        self._inline_ops.extend(ops)
        if is_long or self._inline_bytes > MAX_INLINE_BYTES or not self._works_inline():
            self._submit()
        elif is_first:
            self._loop.call_soon(self._commit_inline)

    def apply(self, decided: Sequence[DecidedRecord]) -> None:
        """Queue decided (committed) records to be applied to the state tables later.

        Raises:
            InvariantViolation: The records do not follow those of the previous call.
        """
        seqs = decided[0].position.seq, decided[-1].position.seq
        _check_contiguous("applied", self._decided_seq, *seqs, len(decided))
        self._decided_seq = seqs[1]
        self._backlog.put(decided)
        # The responses to these records are sent first, so the clients can work during a batch.
        self._loop.call_soon(self._schedule_apply)

    def update_watermark(self, watermark: AuditWatermark, snapshot_count: int) -> None:
        """Save the audit watermark with the next batch of applied records.

        The watermark marks the last record whose audit entry is durable. `snapshot_count` is the
        number of snapshot installations that the caller has seen. The watermark is ignored if
        another snapshot has been installed since.
        """
        with self._condition:
            if snapshot_count == self._snapshot_count:
                self._pending_watermark = watermark
        if watermark.line - self._watermark.line > WATERMARK_INTERVAL_LINES and not (
            self._saving_watermark or self._failed
        ):
            # A read-only workload produces no batches, so save the watermark in its own
            # transaction.
            self._saving_watermark = True
            self._submit(self._commit_watermark)

    def set_replicated(self, *, is_replicated: bool) -> None:
        """Record in the commit marker whether the replica has every acknowledged write."""
        if is_replicated != self._is_replicated:
            self._is_replicated = is_replicated
            self._submit(partial(self.marker_file.record_replication, is_replicated=is_replicated))

    def prefer_thread(self) -> None:
        """Keep the next commits off the event loop, where a slow one would delay the heartbeats."""
        self._thread_commits_left = THREAD_COMMITS_AFTER_SLOW

    def sync_marker(self, *, even_if_unchanged: bool) -> None:
        """Make the commit marker durable in the background."""
        if even_if_unchanged:
            self._submit_upkeep(self._probe_disk)
        elif not self.marker_file.is_synced:
            self._submit_upkeep(self.marker_file.sync)

    def release_space(self, *, is_space_low: bool) -> None:
        """Take one step toward returning unused space to the file system, if there is any.

        While space is low, the log is shortened too, because it contains copies of deleted values.
        So do the cached responses of release 0.4.0, which are rewritten once.
        """
        self._is_space_low = is_space_low
        is_shrinkable = self._unused_bytes > (0 if is_space_low else MAX_UNUSED_BYTES)
        if (self._can_shrink and is_shrinkable) or (is_space_low and self._trim_limit()):
            self._submit_upkeep(self._release_space)
        if not self._response_cleanup.is_finished:
            self._submit_upkeep(self._clean_up_responses)

    def discard_staged_rows(self) -> None:
        """Delete the rows of a snapshot whose transfer has failed, if there are any."""
        if self._has_staged_rows:
            self._has_staged_rows = False
            self._submit(partial(self._delete_staged_rows, self._snapshots_begun))

    @property
    def log_bytes(self) -> int:
        """The size of the replication log."""
        return self._log_bytes

    @property
    def unused_bytes(self) -> int:
        """The space within the database file that new rows will reuse."""
        return self._unused_bytes

    @property
    def applied_seq(self) -> int:
        """The last record that the state tables contain."""
        return self._backlog.applied_seq

    @property
    def reusable_bytes(self) -> int:
        """The unused space in a database file that cannot shrink."""
        return 0 if self._can_shrink else self._unused_bytes

    def start_job(
        self,
        job: Callable[[Database], bool],
        on_done: Callable[[], None] | None = None,
        undo: Callable[[], None] = lambda: None,
    ) -> None:
        """Run a job on the writer thread between commits, replacing any running job.

        Args:
            job: Performs one step in its own transaction, and returns True when it is finished.
            on_done: Called on the writer thread after the last step.
            undo: Called after a step was rolled back.
        """
        with self._condition:
            self._job, self._job_at_s = _Job(job, on_done, undo), 0.0
            self._condition.notify()
        self._submit()  # From now on, the thread owns the database.

    async def stop(self) -> None:
        """Write everything that is queued, then stop the thread."""
        if self._apply_handle is not None:
            self._apply_handle.cancel()
        self._submit()
        with self._condition:
            self._stopping = True
            self._condition.notify()
        await self._loop.run_in_executor(None, self._thread.join)
        self.marker_file.close()

    # Code that runs on the event loop

    def _works_inline(self) -> bool:
        """Return whether the event loop does the small work, whenever the thread is idle."""
        return not (self._thread_commits_left or self._job is not None or self._stopping)

    def _syncs_in_thread(self) -> bool:
        return self._is_busy and self._mean_commit_s > FAST_COMMIT_S

    def _submit(self, *tasks: Callable[[], None], open_commit: _OpenCommit | None = None) -> None:
        """Submit the pending inline operations and `tasks` to the thread."""
        ops, self._inline_ops, self._inline_bytes = self._inline_ops, [], 0
        if self._failed or not (ops or tasks or open_commit):
            return
        self._unreported += 1
        with self._condition:
            self._open_commit = open_commit or self._open_commit
            self._queue.extend(ops)
            self._tasks.extend(tasks)
            self._submissions += 1
            self._condition.notify()

    def _submit_upkeep(self, task: Callable[[], None]) -> None:
        """Submit a periodic task, unless the thread has not finished the previous one."""

        def run() -> None:
            task()
            self._is_upkeep_queued = False

        if not (self._is_upkeep_queued or self._stopping):
            self._is_upkeep_queued = True
            self._submit(run)

    def _commit_inline(self) -> None:
        """Commit the pending operations, unless they have to wait for `_on_thread_progress`."""
        if not self._inline_ops or self._failed:
            return  # The batch was submitted to the thread, or the disk has failed.
        if not self._works_inline():
            self._submit()
        if self._unreported:
            return
        ops, self._inline_ops, self._inline_bytes = self._inline_ops, [], 0
        syncs_in_thread = self._syncs_in_thread() and all(isinstance(op, AppendLog) for op in ops)
        write = self._begin_commit if syncs_in_thread else self._write
        started_s = time.perf_counter()
        try:
            if not self._try_transaction(partial(write, ops)):
                self._inline_ops = ops
                self._submit()
                return
            if syncs_in_thread:
                return
            self._update_marker(ops)
        except Exception as e:  # noqa: BLE001 - any failure must stop the node
            self._fail(e)
            return
        self.inline_commits += 1
        elapsed_s = time.perf_counter() - started_s
        self.timer.record_inline(elapsed_s)
        self._record_commit_time(elapsed_s)
        self._on_durable(ops[-1].number, self._backlog.applied_seq)
        self._checkpoint_if_needed()

    def _begin_commit(self, ops: list[PersistOp]) -> None:
        """Write the operations, and pass their open transaction to the thread."""
        counters = self._counters()
        with ExitStack() as transaction:
            transaction.enter_context(self._database.transaction())
            for op in ops:
                self._persist(op)
            self._database.write_summary()
            open_commit = _OpenCommit(ops, transaction.pop_all(), counters)
        self._submit(open_commit=open_commit)

    def _record_commit_time(self, elapsed_s: float) -> None:
        self._mean_commit_s += (elapsed_s - self._mean_commit_s) * _EWMA_WEIGHT
        if self._mean_commit_s > SLOW_COMMIT_S:
            self._thread_commits_left = THREAD_COMMITS_AFTER_SLOW
            self._mean_commit_s = SLOW_COMMIT_S / 2

    def _apply_inline(self) -> None:
        """Apply one batch of the backlog, and schedule the next one."""
        self._apply_handle = None
        if not self._syncs_in_thread():  # Otherwise the database might never be free.
            self._commit_inline()  # Commits take priority, because clients wait for them.
        if self._failed or self._stopping or self._backlog.due_in_s() != 0:
            self._schedule_apply()
            return
        if self._unreported and self._works_inline():
            self._apply_awaits_thread = True
            return
        try:
            if (
                not self._works_inline()
                or self._backlog.may_remove_many_tokens()
                or not self._try_transaction(self._apply_batch)
            ):
                self._apply_awaits_thread = True
                self._submit(self._apply_batch)
                return
        except Exception as e:  # noqa: BLE001 - any failure must stop the node
            self._fail(e)
            return
        self._on_durable(0, self._backlog.applied_seq)
        self._checkpoint_if_needed()
        self._schedule_apply()

    def _schedule_apply(self) -> None:
        """Schedule the next batch of the backlog for the time when it is due."""
        if self._failed or self._apply_awaits_thread or self._stopping:
            return
        delay_s = self._backlog.due_in_s()
        if self._apply_handle is not None:
            if delay_s or self._apply_is_immediate:
                return
            self._apply_handle.cancel()
        self._apply_is_immediate = delay_s == 0
        if delay_s is None:
            self._apply_handle = None
        elif delay_s:
            self._apply_handle = self._loop.call_later(delay_s, self._apply_inline)
        else:
            self._apply_handle = self._loop.call_soon(self._apply_inline)

    def _checkpoint_if_needed(self) -> None:
        if self._wal_bytes_left < 0:
            self._wal_bytes_left = CHECKPOINT_BYTES
            self._submit(self._database.checkpoint)

    def _fail(self, error: Exception) -> None:
        if not self._failed:
            self._failed = True
            if is_damage_error(error):
                self._on_damaged(f"{self._database.path} is damaged: {error}")
            else:
                self._on_failed(f"cannot write to the database: {error}")

    def _on_thread_progress(
        self, submissions: int, number: int, applied_seq: int, sync_s: float | None = None
    ) -> None:
        """Handle a report of completed submissions and of commits up to operation `number`.

        `sync_s` is the time that an open commit has taken.
        """
        self._unreported -= submissions
        if sync_s is not None:
            self._record_commit_time(sync_s)
        elif number:
            self._thread_commits_left = max(0, self._thread_commits_left - 1)
        self._on_durable(number, applied_seq)
        self._checkpoint_if_needed()
        if self._apply_awaits_thread and not self._unreported:
            self._apply_awaits_thread = False
            self._apply_inline()
        self._commit_inline()

    # Code that runs on the writer thread

    def _run(self) -> None:
        try:
            while (work := self._wait_for_work()) is not None:
                open_commit, ops, tasks, submissions = work
                if open_commit is not None:
                    self._finish_commit(open_commit)
                    submissions -= 1
                for op in ops:
                    if isinstance(op, InstallSnapshot):
                        self._retry_until_space(partial(self._quarantine, op.begin), is_long=True)
                if ops:
                    self._write_in_parts(ops)
                    # If there are no tasks, report the commit and the submissions in one callback.
                    reported = 0 if tasks else submissions
                    self._call_on_loop(
                        self._on_thread_progress,
                        reported,
                        ops[-1].number,
                        self._backlog.applied_seq,
                    )
                    submissions -= reported
                for task in tasks:
                    self._retry_until_space(task)
                if submissions:
                    self._call_on_loop(
                        self._on_thread_progress, submissions, 0, self._backlog.applied_seq
                    )
                if self._job is not None and time.monotonic() >= self._job_at_s:
                    self._retry_until_space(partial(self._run_job_step, self._job))
            while not self._failed and (
                self._backlog or self._watermark != self._pending_watermark
            ):
                self._apply_batch()
        except Exception as e:  # noqa: BLE001 - any failure must stop the node
            self._call_on_loop(self._fail, e)

    def _finish_commit(self, open_commit: _OpenCommit) -> None:
        """Commit the event loop's transaction, and report it as one submission."""
        ops, started_s = open_commit.ops, time.perf_counter()
        self.timer.is_running = True
        if self._try_transaction(open_commit.transaction.close, open_commit.counters):
            self.commits += 1
            self._retry_until_space(partial(self._update_marker, ops))
        else:
            self._write_in_parts(ops)
        sync_s, applied_seq = time.perf_counter() - started_s, self._backlog.applied_seq
        self._call_on_loop(self._on_thread_progress, 1, ops[-1].number, applied_seq, sync_s)

    def _write_in_parts(self, ops: Sequence[PersistOp]) -> None:
        """Commit the operations. A snapshot's rows are checkpointed as they are written.

        In one transaction, the write-ahead log would hold another copy of all rows that are queued.
        """
        start = 0
        for end, op in enumerate(ops, 1):
            # Every installation follows a `StageRows`, so all earlier records are committed.
            if isinstance(op, InstallSnapshot) and not self._database.last().seq:
                while self._database.has_staged_rows():
                    self._retry_until_space(self._move_staged_rows, is_long=True)
            if isinstance(op, StageRows) or end == len(ops):
                part, start = ops[start:end], end
                is_long = any(isinstance(op, StageRows | InstallSnapshot) for op in part)
                self._retry_until_space(partial(self._write, part), is_long=is_long)
                self._retry_until_space(partial(self._update_marker, part))
            if isinstance(op, StageRows):
                self._retry_until_space(self._database.checkpoint, is_long=True)

    def _move_staged_rows(self) -> None:
        with self._database.transaction(fsync=False):
            self._database.move_staged_rows()
        self._database.checkpoint()

    def _delete_staged_rows(self, snapshots_begun: int) -> None:
        # The thread runs operations before tasks, so a new snapshot may have overtaken this one.
        if snapshots_begun == self._snapshots_begun:
            with self._database.transaction(fsync=False):
                self._database.stage((), first=True)
            self._unused_bytes = self._database.unused_bytes()

    def _retry_until_space(self, work: Callable[[], None], *, is_long: bool = False) -> None:
        """Run `work`, retrying while the disk is full. Raise `OSError` if the node stops first.

        `is_long` marks work that takes long even on a healthy disk.
        """
        while True:
            self.timer.is_running = not is_long
            is_done = self._try_transaction(work)
            self.timer.is_running = False
            self.timer.finished_count += 1
            if is_done:
                break
            if not self.is_full:
                self.is_full = True
                log.error("the disk is full: writes are paused until space is available")
            if self._stopping:
                raise OSError("the disk is full")
            time.sleep(DISK_FULL_RETRY_S)
        if self.is_full:
            self.is_full = False
            log.warning("disk space is available again: writes have resumed")

    def _call_on_loop(self, callback: Callable[..., None], *arguments: object) -> None:
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(callback, *arguments)

    def _wait_for_work(
        self,
    ) -> tuple[_OpenCommit | None, list[PersistOp], list[Callable[[], None]], int] | None:
        """Wait for work. Return it with its number of submissions, or return None to stop.

        There is no submission if only the background job is due.
        """
        with self._condition:
            while not (self._submissions or self._stopping):
                wait_s = None
                if self._job is not None:
                    wait_s = self._job_at_s - time.monotonic()
                    if wait_s <= 0:
                        break
                self._condition.wait(wait_s)
            if self._stopping and not self._submissions:
                return None
            work = self._open_commit, self._queue, self._tasks, self._submissions
            self._open_commit, self._queue, self._tasks, self._submissions = None, [], [], 0
            return work

    def _run_job_step(self, job: _Job) -> None:
        try:
            with self._database.transaction():
                is_finished = job.step(self._database)
        except (sqlite3.Error, OSError):
            job.undo()
            raise
        on_done = None
        with self._condition:
            self._job_at_s = time.monotonic() + JOB_PAUSE_S
            if is_finished and self._job is job:
                on_done, self._job = job.on_done, None
        if on_done is not None:
            on_done()

    # Code that runs on whichever thread owns the database

    def _counters(self) -> _Counters:
        return self._log_first, self._log_count, self._log_bytes, self._watermark

    def _try_transaction(self, work: Callable[[], None], saved: _Counters | None = None) -> bool:
        """Run a transaction. Return False, with nothing changed, if the disk is full.

        If the transaction is already open, `saved` has the counters from before it.
        """
        saved = saved or self._counters()
        try:
            work()
        except (sqlite3.Error, OSError) as e:
            if not indicates_full_disk(e):
                raise
            self._log_first, self._log_count, self._log_bytes, self._watermark = saved
            return False
        return True

    def _write(self, ops: Sequence[PersistOp]) -> None:
        """Commit the operations in one transaction, with one fsync."""
        with self._database.transaction():
            for op in ops:
                self._persist(op)
        self.commits += 1
        for op in ops:
            if isinstance(op, InstallSnapshot):
                self._backlog.reset(op.begin.position.seq)
                with self._condition:
                    self._snapshot_count += 1
                    self._watermark = self._pending_watermark = self._database.load_watermark()

    def _update_marker(self, ops: Sequence[PersistOp]) -> None:
        """Record the committed operations in the commit marker."""
        last_seq = 0
        for op in ops:
            if isinstance(op, AppendLog):
                last_seq = op.records[-1].seq
            elif not isinstance(op, StageRows):
                self.marker_file.record_state(self._database)
                return
        if last_seq:
            self.marker_file.record_append(last_seq, self._watermark)

    def _probe_disk(self) -> None:
        """Write and sync, because the sync of an unchanged file need not reach the disk."""
        self.marker_file.record_state(self._database)

    def _clean_up_responses(self) -> None:
        self._try_transaction(self._response_cleanup.run_step)
        self._unused_bytes = self._database.unused_bytes()

    def _release_space(self) -> None:
        # On a full disk, a later tick tries again. Waiting for space here would block deletions.
        self._try_transaction(self._trim_and_shrink)

    def _trim_and_shrink(self) -> None:
        with self._database.transaction(fsync=False):
            self._trim_log()
            if self._can_shrink:
                self._database.shrink(SHRINK_BYTES)
        self._unused_bytes = self._database.unused_bytes()
        self._wal_bytes_left = -1  # The file shrinks at the next checkpoint.

    def _persist(self, op: PersistOp) -> None:
        self._wal_bytes_left -= 2 * PAGE_BYTES
        match op:
            case AppendLog(_, records):
                size = self._database.append(records)
                self._wal_bytes_left -= size
                self._log_bytes += size
                self._log_count += len(records)
                self._log_first = self._log_first or records[0].seq
            case SaveState(_, state):
                self._database.save_state(state)
            case StageRows(_, rows, first):
                self._database.stage(rows, first=first)
            case InstallSnapshot(_, begin, state):
                self._database.install(begin.position, state)
                self._log_first, self._log_count, self._log_bytes = 0, 0, 0
                self._unused_bytes = self._database.unused_bytes()
                self._wal_bytes_left = -1  # Force a checkpoint.

    def _commit_watermark(self) -> None:
        with self._database.transaction(fsync=False):
            self._save_watermark()
        self._saving_watermark = False

    def _save_watermark(self) -> None:
        watermark = self._pending_watermark
        if watermark != self._watermark:
            self._database.save_watermark(watermark)
            self._watermark = watermark

    def _apply_batch(self) -> None:
        """Apply one batch of the backlog. No fsync is needed, because the log has the records."""
        with self._database.transaction(fsync=False):
            self._wal_bytes_left -= self._backlog.apply_batch()
            self._save_watermark()
            self._trim_log()
        self._backlog.confirm_batch()
        self._unused_bytes = self._database.unused_bytes()

    def _trim_limit(self) -> int:
        """Return the record before which to trim the log, or 0 if nothing should be trimmed.

        Records that are not applied or not audited are kept.
        """
        max_bytes = LOW_SPACE_LOG_BYTES if self._is_space_low else MAX_LOG_BYTES
        if self._log_count <= MAX_LOG_RECORDS and self._log_bytes <= max_bytes:
            return 0
        below_seq = min(
            self._log_first + TRIM_RECORDS, self._backlog.applied_seq, self._watermark.record + 1
        )
        return below_seq if below_seq > self._log_first else 0

    def _trim_log(self) -> None:
        """Delete some old records if the log is too long."""
        if below_seq := self._trim_limit():
            below_seq = self._database.limit_trim(below_seq, TRIM_BYTES)
            count, size = self._database.trim_log(below_seq)
            self._log_first = below_seq
            self._log_count -= count
            self._log_bytes -= size

    def _quarantine(self, begin: SnapshotBegin) -> None:
        """Save a copy of a database that may have diverged, before a snapshot replaces it."""
        last = self._database.last()
        if not begin.set_aside or last.seq == 0:
            return
        path = self._quarantine_dir / f"quarantine-epoch{last.epoch}-seq{last.seq}.db"
        self._database.copy_to(path)
        self._call_on_loop(self._on_quarantine, path)


def _check_contiguous(verb: str, end_seq: int, first_seq: int, last_seq: int, count: int) -> None:
    """Check that `count` records continue a sequence that ends at `end_seq`, without a gap."""
    if (first_seq, last_seq) != (end_seq + 1, end_seq + count):
        raise InvariantViolation(
            f"{count} records from {first_seq} to {last_seq} are {verb} after record {end_seq}"
        )
