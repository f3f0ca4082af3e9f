"""The durable store: SQLite in WAL mode with `synchronous=FULL` and group commit.

The event loop submits writes without waiting for them. All queued writes go into one transaction
and share its fsync. No timer is needed, because the next batch accumulates while the current fsync
runs.

Either the event loop or a writer thread commits, but never both at once. The thread handles
everything that may be slow: snapshots, checkpoints, scans, and all writes to a slow disk. A small
write to a fast disk takes 0.2 ms, which is less than a round trip to the thread, so the event loop
commits it inline. It does so in the iteration after the write was submitted. By then, the entries
have been sent to the followers, whose disks work in parallel.
"""

import asyncio
import logging
import threading
from collections import deque
from collections.abc import AsyncGenerator, Callable, Sequence
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from lock_manager.core.peer_registry import PeerIdentity
from lock_manager.core.raft import Persist, RestoredState
from lock_manager.storage.database import PAGE_BYTES, Database, payload_bytes
from lock_manager.storage.directory import DATABASE_FILE, SALVAGED_FILE
from lock_manager.storage.disk_latency import SLOW_S, DiskLatency
from lock_manager.storage.disk_reserve import DiskFullError
from lock_manager.storage.errors import CorruptStoreError, StoreFailedError
from lock_manager.storage.identity import Owner
from lock_manager.storage.integrity.salvage import read_token_floor
from lock_manager.storage.integrity.scan import ScanInterruptedError
from lock_manager.storage.loading import StoreContents
from lock_manager.storage.startup import open_database
from lock_manager.vendor.nodekit.lifecycle.disk.file_watch import WATCH_INTERVAL_S
from lock_manager.vendor.nodekit.lifecycle.disk.scan import ScanSchedule
from lock_manager.vendor.nodekit.lifecycle.set_aside import list_set_aside
from lock_manager.vendor.nodekit.system import files
from lock_manager.vendor.nodekit.system.polling import next_poll_s
from lock_manager.vendor.nodekit.system.tasks import set_result_if_pending, start_restarting

log = logging.getLogger(__name__)

# Larger backlogs are committed by the writer thread.
MAX_INLINE_COMMIT_BYTES = 256 << 10
# If inline commits take longer than this on average, the writer thread takes over for the next
# THREAD_COMMITS_WHEN_SLOW commits. A busy leader has the lower limit because it has requests to
# accept. A follower has no other work, and neither has a leader with a single request.
LEADER_SLOW_COMMIT_S = 0.0007
FOLLOWER_SLOW_COMMIT_S = 0.005
THREAD_COMMITS_WHEN_SLOW = 100
SPACE_CHECK_INTERVAL_S = 1.0
SCAN_STEP_INTERVAL_S = 0.25
SCAN_PASS_INTERVAL_S = 60.0  # The pause before each pass of the scan.
MAX_REWRITES = 3  # A disk that damages the store more often in one run halts the node.
_AVERAGE_WEIGHT = 1 / 16  # The weight of the latest commit in the moving average.


class _Task(Enum):
    """Work for the writer thread other than a write."""

    WAKE = auto()  # Take over the pending inline writes, and checkpoint if that is due.
    PROBE = auto()  # Commit even without a write, to measure the disk.
    VERIFY_FILES = auto()  # Before any further commit, check that no open file is lost.
    SCAN = auto()  # Run one step of the scan.
    RECLAIM = auto()  # Return unused space to the file system.


class _Rewrite(NamedTuple):
    """The contents for a new store. They include all writes that are queued before this item."""

    image: RestoredState
    peers: tuple[PeerIdentity, ...]


type _Item = Persist | PeerIdentity | _Task | _Rewrite


class Store:
    """One node's durable state.

    Create it with `open`. Call its public methods only from the event loop's thread.

    Attributes:
        store_id: A random ID that was generated when the store was created.
        restored: The Raft state that was loaded at startup.
        peers: The identity of the node first seen at each position in `--peers`.
        moved: Whether the node's addresses have changed since it joined the cluster.
        replaces_damaged_store: Whether the store is empty, and a damaged one has been set aside.
        token_floor: After a salvage, a number above every lost fencing token. Otherwise 0.
        backlog_bytes: The size of the payloads that are submitted but not yet durable.
        latency: How long the disk takes.
        damage_count: How often damage was found since startup.
        is_rewriting: Whether the store is replacing its damaged files.
    """

    def __init__(self, database: Database, contents: StoreContents) -> None:
        self.store_id = contents.store_id
        self.restored = contents.restored
        self.peers = {peer.position: peer for peer in contents.peers}
        self.moved = database.identity.moved
        is_empty = not (self.restored.entries or self.restored.snapshot.index)
        self.replaces_damaged_store = is_empty and bool(list_set_aside(database.path))
        self.token_floor = read_token_floor(database.path)
        self.has_moved = database.has_moved
        self.backlog_bytes = 0
        self.latency = DiskLatency()
        self.damage_count = 0
        self.is_rewriting = False
        self._database = database
        self._slow_commit_s = FOLLOWER_SLOW_COMMIT_S
        self._mean_commit_s = 0.0  # A moving average over inline commits.
        self._thread_commits_left = 0  # Nonzero after the disk was slow.
        self._inline_batch: list[Persist] = []  # Writes that the event loop will commit next.
        self._in_flight = 0  # Items that the thread has not reported as complete.
        self._thread_is_saving = False  # Whether the thread is partway through a snapshot.
        self._failed = False
        self._is_blocked = False  # Whether a write is waiting for disk space.
        self._is_full = False  # The value last passed to on_full.
        self._loop: asyncio.AbstractEventLoop
        self._on_durable: Callable[[int], None]
        self._on_failure: Callable[[StoreFailedError], None]
        self._on_full: Callable[[bool], None]
        self._current_image: Callable[[], RestoredState] | None
        self._disk_timer: asyncio.TimerHandle
        self._watch_timer: asyncio.TimerHandle
        self._scan = ScanSchedule(database.path, SCAN_PASS_INTERVAL_S)
        self._scan_task: asyncio.Task[None]
        # The result of each step of the scan: whether it completed a pass, or why it failed.
        self._scan_result: asyncio.Future[bool | ScanInterruptedError]  # Of the current step.
        self._queue: deque[_Item] = deque()
        self._condition = threading.Condition()
        self._stopping = False
        self._thread: threading.Thread | None = None

    @classmethod
    def open(cls, path: Path, owner: Owner) -> Store:
        """Open or create the store in the directory `path`, and verify every row. This blocks.

        Raises:
            ConfigError: The directory is in use or belongs to another node. Nothing was written.
            StoreError: The store is damaged or cannot be opened.
        """
        return cls(*open_database(path, owner))

    @property
    def position(self) -> int:
        """The number of durable commits."""
        return self._database.durable_commits

    def end_salvage(self) -> None:
        """Note that the cluster has continued after the salvage of this store."""
        if files.try_unlink(self._database.path / SALVAGED_FILE):
            self.token_floor = 0

    # Writing

    def start(
        self,
        on_durable: Callable[[int], None],
        on_failure: Callable[[StoreFailedError], None],
        on_full: Callable[[bool], None] = lambda _: None,
        current_image: Callable[[], RestoredState] | None = None,
    ) -> None:
        """Start the writer thread and the scan. All callbacks run on the current event loop.

        Args:
            on_durable: Called with `seq` once all writes up to `seq` are synced.
            on_failure: Called at most once. Nothing is written afterward.
            on_full: Called with true when the disk becomes full, and with false when it has space
                again. Writes that do not fit wait until then.
            current_image: Returns the result of all submitted writes from memory, so that damaged
                files can be replaced. Without it, damage is a failure.
        """
        self._loop = asyncio.get_running_loop()
        self._on_durable = on_durable
        self._on_failure = on_failure
        self._on_full = on_full
        self._current_image = current_image
        self._check_disk()
        self._watch_files()
        self._scan_task = start_restarting(
            "disk scan", lambda: self._scan.run(self._run_scan_pass, ScanInterruptedError)
        )
        self._thread = threading.Thread(target=self._run_writer, name="store-writer", daemon=True)
        self._thread.start()

    def submit(self, write: Persist, *, is_busy_leader: bool = False) -> None:
        """Queue a write and return immediately.

        A leader with concurrent requests sets `is_busy_leader`, which lowers the threshold at which
        commits move to the writer thread.
        """
        self.backlog_bytes += payload_bytes(write)
        self._slow_commit_s = LEADER_SLOW_COMMIT_S if is_busy_leader else FOLLOWER_SLOW_COMMIT_S
        if not self._can_commit_inline(write):
            self._send_to_thread(write)
            return
        self._inline_batch.append(write)
        if len(self._inline_batch) == 1:
            self._loop.call_soon(self.commit_now)

    def bind_peer(self, peer: PeerIdentity) -> None:
        """Store the identity of a peer. It becomes durable before any later write."""
        self.peers[peer.position] = peer
        self._send_to_thread(peer)

    def _can_commit_inline(self, write: Persist) -> bool:
        """Return whether the event loop may commit this write without reordering writes."""
        return (
            self._thread is not None
            and not self._stopping  # The thread may be closing the connection.
            and not (self._in_flight or self._thread_is_saving or self._thread_commits_left)
            and not self.latency.was_noticeable  # Such a commit would delay the heartbeats.
            and write.snapshot is None
            and write.compact_to is None
            and self.backlog_bytes <= MAX_INLINE_COMMIT_BYTES
        )

    def _send_to_thread(self, item: _Item) -> None:
        """Queue an item for the writer thread, preceded by any pending inline writes."""
        if self._failed:
            return  # The thread is unaware of a failed inline commit and would keep writing.
        items = [*self._inline_batch, item]
        self._inline_batch.clear()
        self._in_flight += len(items)
        with self._condition:
            self._queue.extend(items)
            self._condition.notify()

    def commit_now(self) -> None:
        """Commit the writes that the event loop would commit in its next iteration, if any."""
        batch = self._inline_batch
        if not batch or self._failed:
            return  # The thread has taken over the batch, or the store has failed.
        self._inline_batch = []
        self.latency.start()
        try:
            seq = self._database.commit(batch)
        except DiskFullError, CorruptStoreError:  # The thread retries, and handles the cause.
            self.latency.finish(has_synced=False)
            self._inline_batch = [*batch, *self._inline_batch]
            self._send_to_thread(_Task.WAKE)
            return
        except Exception as error:  # noqa: BLE001 - any failure must halt the node
            self.latency.finish(has_synced=False)
            self._fail(error)
            return
        self._record_commit_time(self.latency.finish(has_synced=True))
        self.backlog_bytes = 0  # The thread has no writes while the event loop commits.
        if self._database.needs_checkpoint:
            self._send_to_thread(_Task.WAKE)
        self._on_durable(seq)

    def _record_commit_time(self, commit_s: float) -> None:
        """Update the average commit time, and switch to the writer thread if the disk is slow."""
        self._mean_commit_s += (commit_s - self._mean_commit_s) * _AVERAGE_WEIGHT
        if self._mean_commit_s > self._slow_commit_s:
            self._thread_commits_left = THREAD_COMMITS_WHEN_SLOW
            self._mean_commit_s = self._slow_commit_s / 2

    def _fail(self, error: Exception) -> None:
        if not self._failed:
            self._failed = True
            self._on_failure(StoreFailedError(f"{self._database.path / DATABASE_FILE}: {error}"))

    async def close(self) -> None:
        """Complete the submitted writes and close the store.

        Writes that are submitted afterward may be dropped without being reported as durable. After
        a failure, the database is left open, because closing it would make SQLite write again.
        """
        thread = self._thread
        if thread is not None:
            if self._current_image is not None and self._database.watch.find_lost() is not None:
                # Closing a deleted file would discard its contents.
                self._send_to_thread(_Rewrite(self._current_image(), tuple(self.peers.values())))
            self._disk_timer.cancel()
            self._watch_timer.cancel()
            self._scan_task.cancel()
            # An inline commit here could submit further inline writes through `on_durable`.
            self._send_to_thread(_Task.WAKE)
            with self._condition:
                self._stopping = True
                self._condition.notify()
            await asyncio.get_running_loop().run_in_executor(None, thread.join)
        else:
            self._database.close_files()
        self._database.unlock()

    # Monitoring the disk, on the event loop

    def _check_disk(self) -> None:
        """Check the free space, and find out whether a slow or full disk can recover."""
        self._disk_timer = self._loop.call_later(
            next_poll_s(SPACE_CHECK_INTERVAL_S), self._check_disk
        )
        self._check_space()
        if not self._in_flight and not self._thread_is_saving:
            if self.latency.recent_s:
                self._send_to_thread(_Task.PROBE)
            if self._is_full:
                self._send_to_thread(_Task.RECLAIM)

    def _check_space(self) -> None:
        try:
            full = self._is_blocked or self._database.reserve.check()
        except OSError:
            full = False  # This is not a lack of space. The next write will report it.
        if full != self._is_full:
            self._is_full = full
            self._on_full(full)

    def _set_blocked(self, is_blocked: bool) -> None:
        """Record whether the writer thread is waiting for disk space."""
        self._is_blocked = is_blocked
        if is_blocked:
            self._check_space()

    def _watch_files(self) -> None:
        self._watch_timer = self._loop.call_later(next_poll_s(WATCH_INTERVAL_S), self._watch_files)
        if not self.is_rewriting and self._database.watch.find_lost() is not None:
            self._send_to_thread(_Task.VERIFY_FILES)

    @property
    def scan_count(self) -> int:
        """The number of completed passes of the scan."""
        return self._scan.pass_count

    async def _run_scan_pass(self) -> AsyncGenerator[float]:
        while True:
            self._scan_result = self._loop.create_future()
            self._send_to_thread(_Task.SCAN)
            result = await self._scan_result
            if isinstance(result, ScanInterruptedError):
                raise result
            if result:
                return
            yield SCAN_STEP_INTERVAL_S

    def _on_scan_step(self, result: bool | ScanInterruptedError) -> None:
        set_result_if_pending(self._scan_result, result)

    def _on_damage(self, error: CorruptStoreError) -> None:
        """Have the thread, which is waiting for this, rewrite the store from the node's memory."""
        self.damage_count += 1
        if self._current_image is None:
            self._fail(error)
            return
        file = self._database.path / DATABASE_FILE
        log.error("%s is corrupt: %s. Rewriting the store from memory", file, error)
        self.is_rewriting = True
        self._send_to_thread(_Rewrite(self._current_image(), tuple(self.peers.values())))

    def _on_rewritten(self, damaged_directory: Path | None) -> None:
        self.is_rewriting = False
        outcome = (
            f"the damaged files are in {damaged_directory}"
            if damaged_directory
            else "its deleted files are back. To discard the data, stop all nodes first"
        )
        log.warning("the store is repaired, and %s", outcome)
        # Halt only after the rewrite, because the node's memory may have been the last intact copy.
        if self.damage_count > MAX_REWRITES:
            self._fail(CorruptStoreError("the disk keeps damaging the store"))

    # The writer thread

    def _run_writer(self) -> None:
        has_failed = True
        try:
            self._process_queue()
            has_failed = self._failed
        except Exception as error:  # noqa: BLE001 - any failure must halt the node
            self._call_on_loop(self._fail, error)
        self._database.close_files(has_failed=has_failed)

    def _process_queue(self) -> None:
        """Process the queued items until the store is closed. Raise any error that is fatal."""
        database = self._database
        while (batch := self._take_batch()) or database.is_saving_snapshot:
            try:
                seq = self._write_batch(batch)
            except CorruptStoreError as error:
                self._wait_for_rewrite(error, batch)
                continue
            has_tasks = database.needs_checkpoint or _Task.SCAN in batch or _Task.RECLAIM in batch
            # Report the commit before the tasks, but leave one item in flight so that the event
            # loop does not commit inline until they are done.
            self._report_progress(seq, batch, len(batch) - has_tasks)
            if has_tasks:
                try:
                    self._run_tasks(batch)
                except CorruptStoreError as error:
                    self._wait_for_rewrite(error, [])
                self._report_progress(0, [], 1)

    def _take_batch(self) -> list[_Item]:
        """Wait for work. Meanwhile, report an inline commit that blocks the event loop."""
        has_reported = False
        while True:
            with self._condition:
                if self._queue or self._stopping or self._database.is_saving_snapshot:
                    batch = list(self._queue)
                    self._queue.clear()
                    return batch
                self._condition.wait(SLOW_S)
            is_hung = self.latency.running_s >= SLOW_S
            if is_hung and not has_reported:
                log.warning(
                    "the disk that holds %s hangs: the node is blocked until a sync returns",
                    self._database.path,
                )
            has_reported = is_hung

    def _write_batch(self, batch: Sequence[_Item]) -> int:
        """Make the writes of a batch durable, and return its last `seq` or 0 if it has none."""
        writes: list[Persist | PeerIdentity] = []
        seq = 0
        for item in batch:
            if isinstance(item, _Rewrite):
                writes.clear()
                self.latency.start()
                self._call_on_loop(self._on_rewritten, self._database.rewrite(*item))
                self.latency.finish(has_synced=True)
            elif not isinstance(item, _Task):
                writes.append(item)
                seq = item.seq if isinstance(item, Persist) else seq
        if _Task.VERIFY_FILES in batch:
            self._database.verify_open_files()
        if writes:
            self._commit_with_reserve(writes)
        elif _Task.PROBE in batch or self._database.is_saving_snapshot:
            self._try_commit([], is_retry=False)  # Neither is worth a part of the reserve.
        return seq

    def _commit_with_reserve(self, writes: Sequence[Persist | PeerIdentity]) -> None:
        """Commit the writes, however long that takes on a full disk.

        If the disk is full, retry after a checkpoint, and then after freeing a growing part of the
        reserve. Once the reserve is empty, wait for space.
        """
        space_errors, is_blocked = 0, False
        try:
            while not self._try_commit(writes, is_retry=space_errors > 0):
                space_errors += 1
                # The amount freed doubles with each failure, up to 2**16 pages.
                release_bytes = PAGE_BYTES << min(space_errors, 16)
                if space_errors == 1 or self._database.reserve.release(release_bytes):
                    continue
                is_blocked = True
                self._call_on_loop(self._set_blocked, True)
                with self._condition:
                    if self._stopping:
                        raise DiskFullError("the disk is full")  # Nothing was acknowledged.
                    self._condition.wait(SPACE_CHECK_INTERVAL_S)
        finally:
            if is_blocked:
                self._call_on_loop(self._set_blocked, False)

    def _try_commit(self, writes: Sequence[Persist | PeerIdentity], *, is_retry: bool) -> bool:
        """Commit the writes, or return false if the disk is full."""
        has_synced = False
        self.latency.start()
        try:
            if is_retry:
                self._database.checkpoint()  # SQLite can then reuse the WAL instead of growing it.
            self._database.commit(writes)
            has_synced = True
        except DiskFullError:
            return False
        finally:
            self.latency.finish(has_synced=has_synced)
        return True

    def _run_tasks(self, batch: Sequence[_Item]) -> None:
        database = self._database
        scan_result: bool | ScanInterruptedError = False
        self.latency.start()
        try:
            if database.needs_checkpoint:
                database.checkpoint()
                self._call_on_loop(self._check_space)  # A small disk can fill within a second.
            if _Task.RECLAIM in batch and not database.is_saving_snapshot:
                database.reclaim_space()
            if _Task.SCAN in batch:
                scan_result = database.scan_step()
        except ScanInterruptedError as error:
            scan_result = error
        finally:
            self.latency.finish(has_synced=False)
            if _Task.SCAN in batch:
                self._call_on_loop(self._on_scan_step, scan_result)

    def _wait_for_rewrite(self, error: CorruptStoreError, batch: Sequence[_Item]) -> None:
        """Report damage, put the batch back, and wait until a `_Rewrite` is queued behind it."""
        if any(isinstance(item, _Rewrite) for item in batch):
            raise error  # Even the new files are damaged.
        self._call_on_loop(self._on_damage, error)
        with self._condition:
            self._queue.extendleft(reversed(batch))
            while not any(isinstance(item, _Rewrite) for item in self._queue):
                if self._stopping:
                    raise error
                self._condition.wait()

    def _report_progress(self, seq: int, batch: Sequence[_Item], finished_count: int) -> None:
        is_saving = self._database.is_saving_snapshot
        self._call_on_loop(self._on_thread_progress, seq, batch, is_saving, finished_count)

    def _on_thread_progress(
        self, seq: int, batch: Sequence[_Item], is_saving_snapshot: bool, finished_count: int
    ) -> None:
        """Handle a commit or a task completed by the thread. Runs on the event loop.

        `seq` is 0 if no Raft write became durable.
        """
        self._in_flight -= finished_count
        self._thread_is_saving = is_saving_snapshot
        self._thread_commits_left = max(0, self._thread_commits_left - 1)
        self.backlog_bytes -= sum(
            payload_bytes(item) for item in batch if isinstance(item, Persist)
        )
        if seq:
            self._on_durable(seq)

    def _call_on_loop(self, callback: Callable[..., None], *args: object) -> None:
        """Schedule a callback on the event loop, unless the loop is closed."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(callback, *args)
