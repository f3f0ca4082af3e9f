"""Group commit: when the writer's transactions run, and on which thread.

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

**Trade-offs.** A disk that hangs during an inline commit blocks the node, which the peer detects
within 1.5 s. A custom log in front of SQLite would save 50 µs per write, which does not justify a
second recovery path.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial

from secure_store.core.replication.effects import (
    AppendLog,
    PersistOp,
)
from secure_store.storage.database.damage import is_damage_error
from secure_store.storage.database.state_tables import DecidedRecord
from secure_store.storage.writer.transactions import OpenCommit, Transactions
from secure_store.storage.writer.writer_thread import WriterThread

# The largest batch that the event loop commits inline.
MAX_INLINE_BYTES = 256 << 10
# If the average commit takes longer than this, a busy node leaves the sync to the writer thread.
FAST_COMMIT_S = 0.0007
# If it takes longer than this, the writer thread does all the work of the next commits. The event
# loop then tries inline commits again.
SLOW_COMMIT_S = 0.005
THREAD_COMMITS_AFTER_SLOW = 100
_EWMA_WEIGHT = 1 / 16  # Weight of the latest commit in the moving average.


class CommitScheduler:
    """The scheduler of commits and of the backlog's batches. Only the event loop uses it.

    `Writer` documents the callbacks.

    Attributes:
        has_failed: Whether the disk has failed. No work is started afterward.
        inline_commits: The number of commits that the event loop has synced.
    """

    def __init__(
        self,
        transactions: Transactions,
        thread: WriterThread,
        *,
        on_durable: Callable[[int, int], None],
        on_failed: Callable[[str], None],
        on_damaged: Callable[[str], None],
    ) -> None:
        self._transactions = transactions
        self._backlog = transactions.backlog
        self._thread = thread
        self._on_durable = on_durable
        self._on_failed = on_failed
        self._on_damaged = on_damaged
        self._loop: asyncio.AbstractEventLoop
        self.has_failed = False
        # The next inline commit and its size.
        self._inline_ops: list[PersistOp] = []
        self._inline_bytes = 0
        self._is_busy = False  # See `Writer.persist`.
        self._mean_commit_s = 0.0
        self._thread_commits_left = 0  # Nonzero after the disk was slow.
        self._unreported = 0  # Submissions that the thread has not reported back yet.
        self._apply_handle: asyncio.Handle | None = None  # The scheduled `_apply_inline`, if any.
        self._apply_is_immediate = False  # Whether that call was scheduled without a delay.
        self._apply_awaits_thread = False  # The next batch is considered when the thread is idle.

    def start(self) -> None:
        """Start the writer thread."""
        self._loop = asyncio.get_running_loop()
        self._thread.start(self._on_thread_progress, self._fail)

    def commit(
        self, ops: Sequence[PersistOp], size_bytes: int, *, is_long: bool, is_busy: bool
    ) -> None:
        """Add operations to the next commit. `is_long` marks work that only the thread may do."""
        self._is_busy = is_busy
        self._inline_bytes += size_bytes
        is_first = not self._inline_ops
        self._inline_ops.extend(ops)
        if is_long or self._inline_bytes > MAX_INLINE_BYTES or not self._works_inline():
            self.submit()
        elif is_first:
            self._loop.call_soon(self._commit_inline)

    def apply(self, decided: Sequence[DecidedRecord]) -> None:
        """Add decided records to the backlog, and schedule its next batch."""
        self._backlog.put(decided)
        # The responses to these records are sent first, so the clients can work during a batch.
        self._loop.call_soon(self._schedule_apply)

    def submit(self, *tasks: Callable[[], None], open_commit: OpenCommit | None = None) -> None:
        """Submit the pending inline operations and `tasks` to the thread."""
        ops, self._inline_ops, self._inline_bytes = self._inline_ops, [], 0
        if self.has_failed or not (ops or tasks or open_commit):
            return
        self._unreported += 1
        self._thread.submit(open_commit, ops, tasks)

    def prefer_thread(self) -> None:
        """Keep the next commits off the event loop, where a slow one would delay the heartbeats."""
        self._thread_commits_left = THREAD_COMMITS_AFTER_SLOW

    async def stop(self) -> None:
        """Write everything that is queued, then stop the thread."""
        if self._apply_handle is not None:
            self._apply_handle.cancel()
        self.submit()
        await self._thread.stop()

    def _works_inline(self) -> bool:
        """Return whether the event loop does the small work, whenever the thread is idle."""
        return not (
            self._thread_commits_left or self._thread.job is not None or self._thread.is_stopping
        )

    def _syncs_in_thread(self) -> bool:
        return self._is_busy and self._mean_commit_s > FAST_COMMIT_S

    def _commit_inline(self) -> None:
        """Commit the pending operations, unless they have to wait for `_on_thread_progress`."""
        if not self._inline_ops or self.has_failed:
            return  # The batch was submitted to the thread, or the disk has failed.
        if not self._works_inline():
            self.submit()
        if self._unreported:
            return
        ops, self._inline_ops, self._inline_bytes = self._inline_ops, [], 0
        syncs_in_thread = self._syncs_in_thread() and all(isinstance(op, AppendLog) for op in ops)
        write = self._begin_commit if syncs_in_thread else self._transactions.write
        started_s = time.perf_counter()
        try:
            if not self._transactions.attempt(partial(write, ops)):
                self._inline_ops = ops
                self.submit()
                return
            if syncs_in_thread:
                return
            self._transactions.update_marker(ops)
        except Exception as e:  # noqa: BLE001 - any failure must stop the node
            self._fail(e)
            return
        elapsed_s = time.perf_counter() - started_s
        self._thread.timer.record_inline(elapsed_s)
        self._record_commit_time(elapsed_s)
        self._on_durable(ops[-1].number, self._backlog.applied_seq)
        self._checkpoint_if_needed()

    def _begin_commit(self, ops: list[PersistOp]) -> None:
        """Write the operations, and pass their open transaction to the thread."""
        self.submit(open_commit=self._transactions.begin_commit(ops))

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
        if self.has_failed or self._thread.is_stopping or self._backlog.due_in_s() != 0:
            self._schedule_apply()
            return
        if self._unreported and self._works_inline():
            self._apply_awaits_thread = True
            return
        try:
            if (
                not self._works_inline()
                or self._backlog.may_remove_many_tokens()
                or not self._transactions.attempt(self._transactions.apply_batch)
            ):
                self._apply_awaits_thread = True
                self.submit(self._transactions.apply_batch)
                return
        except Exception as e:  # noqa: BLE001 - any failure must stop the node
            self._fail(e)
            return
        self._on_durable(0, self._backlog.applied_seq)
        self._checkpoint_if_needed()
        self._schedule_apply()

    def _schedule_apply(self) -> None:
        """Schedule the next batch of the backlog for the time when it is due."""
        if self.has_failed or self._apply_awaits_thread or self._thread.is_stopping:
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
        if self._transactions.space.take_checkpoint():
            self.submit(self._transactions.database.checkpoint)

    def _fail(self, error: Exception) -> None:
        if not self.has_failed:
            self.has_failed = True
            self._thread.abandon_backlog()
            if is_damage_error(error):
                self._on_damaged(f"{self._transactions.database.path} is damaged: {error}")
            else:
                self._on_failed(f"cannot write to the database: {error}")

    def _on_thread_progress(
        self, submissions: int, number: int, applied_seq: int, sync_s: float | None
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
