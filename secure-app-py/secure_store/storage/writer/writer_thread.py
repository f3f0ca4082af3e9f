"""The thread that does the writer's slow work, and that waits for space on a full disk."""

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from secure_store.core.replication.effects import (
    InstallSnapshot,
    PersistOp,
    StageRows,
)
from secure_store.core.replication.messages import SnapshotBegin
from secure_store.storage.database.database import Database
from secure_store.storage.writer.transactions import OpenCommit, Transactions

log = logging.getLogger(__name__)

JOB_PAUSE_S = 0.02
DISK_FULL_RETRY_S = 0.5


class Job(NamedTuple):
    """A background job. See `Writer.start_job`."""

    step: Callable[[Database], bool]
    on_done: Callable[[], None]


class OperationTimer:
    """The progress of the writer, as the event loop can observe it without a lock.

    Attributes:
        is_running: Whether the writer thread is in an operation that should be quick.
        finished_count: The number of operations that the writer thread has finished.
    """

    def __init__(self) -> None:
        self.is_running = False
        self.finished_count = 0
        self._longest_inline_s = 0.0

    def record_inline(self, duration_s: float) -> None:
        """Record an operation on the event loop, which no tick can observe while it runs."""
        self._longest_inline_s = max(self._longest_inline_s, duration_s)

    def take_longest_inline_ms(self) -> int:
        """Return the duration of the longest such operation since the previous call."""
        duration_s, self._longest_inline_s = self._longest_inline_s, 0.0
        return round(duration_s * 1000)


class WriterThread:
    """The writer thread and its queue of work.

    The public methods and all callbacks run on the event loop. The private methods run on the
    thread.

    Attributes:
        is_full: Whether the thread is waiting for disk space. Only the thread changes it.
        is_stopping: Whether `stop` has been called.
        job: The background job, or None. The thread owns the database until the job has ended.
        timer: The progress of the disk operations.
    """

    def __init__(
        self,
        transactions: Transactions,
        condition: threading.Condition,
        quarantine_dir: Path,
        on_quarantine: Callable[[Path], None],
    ) -> None:
        self._transactions = transactions
        self._database = transactions.database
        self._backlog = transactions.backlog
        self._quarantine_dir = quarantine_dir
        self._on_quarantine = on_quarantine
        self._loop: asyncio.AbstractEventLoop
        self._on_progress: Callable[[int, int, int, float | None], None]
        self._on_error: Callable[[Exception], None]
        self._thread = threading.Thread(target=self._run, name="writer", daemon=True)
        self.is_full = False
        self.timer = OperationTimer()
        self._drains_backlog = True  # Only the event loop changes it. See `abandon_backlog`.
        # Both threads change the remaining fields, and hold `_condition` to do so.
        self._condition = condition
        self._open_commit: OpenCommit | None = None  # It precedes everything in `_queue`.
        self._queue: list[PersistOp] = []  # In submission order.
        self._tasks: list[Callable[[], None]] = []  # They follow everything in `_queue`.
        self._submissions = 0  # The calls of `submit` whose work the thread has not taken yet.
        self.is_stopping = False
        self.job: Job | None = None
        self._job_at_s = 0.0  # The monotonic time of the job's next step.

    def start(
        self,
        on_progress: Callable[[int, int, int, float | None], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        """Start the thread.

        Args:
            on_progress: Receives the number of completed submissions, the last committed operation
                or 0, the last applied record, and the duration of an open commit's sync or None.
            on_error: Receives the exception that has ended the thread.
        """
        self._loop = asyncio.get_running_loop()
        self._on_progress, self._on_error = on_progress, on_error
        self._thread.start()

    def submit(
        self,
        open_commit: OpenCommit | None,
        ops: Sequence[PersistOp],
        tasks: Sequence[Callable[[], None]],
    ) -> None:
        """Queue work. The thread owns the database until it has reported this submission."""
        with self._condition:
            self._open_commit = open_commit or self._open_commit
            self._queue.extend(ops)
            self._tasks.extend(tasks)
            self._submissions += 1
            self._condition.notify()

    def start_job(self, job: Job) -> None:
        """Run a job between commits, replacing any running job."""
        with self._condition:
            self.job, self._job_at_s = job, 0.0
            self._condition.notify()

    def abandon_backlog(self) -> None:
        """Keep `stop` from applying the backlog, because the disk has failed."""
        self._drains_backlog = False

    async def stop(self) -> None:
        """Finish the queued work, apply the backlog and wait for the thread to end."""
        with self._condition:
            self.is_stopping = True
            self._condition.notify()
        await self._loop.run_in_executor(None, self._thread.join)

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
                    self._report(reported, ops[-1].number)
                    submissions -= reported
                for task in tasks:
                    self._retry_until_space(task)
                if submissions:
                    self._report(submissions, 0)
                if self.job is not None and time.monotonic() >= self._job_at_s:
                    self._retry_until_space(partial(self._run_job_step, self.job))
            while self._drains_backlog and (
                self._backlog or not self._transactions.watermark.is_current
            ):
                self._transactions.apply_batch()
        except Exception as e:  # noqa: BLE001 - any failure must stop the node
            self._call_on_loop(self._on_error, e)

    def _wait_for_work(
        self,
    ) -> tuple[OpenCommit | None, list[PersistOp], list[Callable[[], None]], int] | None:
        """Wait for work. Return it with its number of submissions, or return None to stop.

        There is no submission if only the background job is due.
        """
        with self._condition:
            while not (self._submissions or self.is_stopping):
                wait_s = None
                if self.job is not None:
                    wait_s = self._job_at_s - time.monotonic()
                    if wait_s <= 0:
                        break
                self._condition.wait(wait_s)
            if self.is_stopping and not self._submissions:
                return None
            work = self._open_commit, self._queue, self._tasks, self._submissions
            self._open_commit, self._queue, self._tasks, self._submissions = None, [], [], 0
            return work

    def _finish_commit(self, open_commit: OpenCommit) -> None:
        """Commit the event loop's transaction, and report it as one submission."""
        ops, started_s = open_commit.ops, time.perf_counter()
        self.timer.is_running = True
        if self._transactions.finish_commit(open_commit):
            self._retry_until_space(partial(self._transactions.update_marker, ops))
        else:
            self._write_in_parts(ops)
        self._report(1, ops[-1].number, time.perf_counter() - started_s)

    def _write_in_parts(self, ops: Sequence[PersistOp]) -> None:
        """Commit the operations. A snapshot's rows are checkpointed as they are written.

        In one transaction, the write-ahead log would hold another copy of all rows that are queued.
        """
        start = 0
        for end, op in enumerate(ops, 1):
            # Every installation follows a `StageRows`, so all earlier records are committed.
            if isinstance(op, InstallSnapshot) and not self._database.last().seq:
                while self._database.has_staged_rows():
                    self._retry_until_space(self._transactions.move_staged_rows, is_long=True)
            if isinstance(op, StageRows) or end == len(ops):
                part, start = ops[start:end], end
                is_long = any(isinstance(op, StageRows | InstallSnapshot) for op in part)
                self._retry_until_space(partial(self._transactions.write, part), is_long=is_long)
                self._retry_until_space(partial(self._transactions.update_marker, part))
            if isinstance(op, StageRows):
                self._retry_until_space(self._database.checkpoint, is_long=True)

    def _quarantine(self, begin: SnapshotBegin) -> None:
        """Save a copy of a database that may have diverged, before a snapshot replaces it."""
        last = self._database.last()
        if not begin.set_aside or last.seq == 0:
            return
        path = self._quarantine_dir / f"quarantine-epoch{last.epoch}-seq{last.seq}.db"
        self._database.copy_to(path)
        self._call_on_loop(self._on_quarantine, path)

    def _run_job_step(self, job: Job) -> None:
        is_finished = job.step(self._database)
        with self._condition:
            self._job_at_s = time.monotonic() + JOB_PAUSE_S
            if not is_finished or self.job is not job:
                return
            self.job = None
        job.on_done()

    def _retry_until_space(self, work: Callable[[], None], *, is_long: bool = False) -> None:
        """Run `work`, retrying while the disk is full. Raise `OSError` if the node stops first.

        `is_long` marks work that takes long even on a healthy disk.
        """
        while True:
            self.timer.is_running = not is_long
            is_done = self._transactions.attempt(work)
            self.timer.is_running = False
            self.timer.finished_count += 1
            if is_done:
                break
            if not self.is_full:
                self.is_full = True
                log.error("the disk is full: writes are paused until space is available")
            if self.is_stopping:
                raise OSError("the disk is full")
            time.sleep(DISK_FULL_RETRY_S)
        if self.is_full:
            self.is_full = False
            log.warning("disk space is available again: writes have resumed")

    def _report(self, submissions: int, number: int, sync_s: float | None = None) -> None:
        applied_seq = self._backlog.applied_seq
        self._call_on_loop(self._on_progress, submissions, number, applied_seq, sync_s)

    def _call_on_loop(self, callback: Callable[..., None], *arguments: object) -> None:
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(callback, *arguments)
