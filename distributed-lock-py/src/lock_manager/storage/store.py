"""The durable store: SQLite in WAL mode with `synchronous=FULL` and group commit.

The event loop submits writes without waiting for them. All queued writes go into one transaction
and share its fsync. No timer is needed, because the next batch accumulates while the current fsync
runs.

Either the event loop or a writer thread commits, but never both at once. The thread handles
everything that may be slow: snapshots, checkpoints, and all writes while the disk is slow. A small
write to a fast disk takes 0.2 ms, which is less than a round trip to the thread (see "Committing on
the event loop" in DESIGN.md), so the event loop commits it inline. It does so in the iteration
after the write was submitted. By then, the entries have been sent to the followers, whose disks
work in parallel.
"""

from __future__ import annotations

import asyncio
import secrets
import sqlite3
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from time import perf_counter
from typing import NamedTuple

import msgspec

from lock_manager.core.peer_registry import PeerIdentity
from lock_manager.core.raft import Persist, RestoredState, Snapshot
from lock_manager.storage import tables
from lock_manager.storage.commit_counter import CommitCounter
from lock_manager.storage.disk_reserve import DiskFullError, DiskReserve, is_out_of_space
from lock_manager.storage.errors import CorruptStoreError, StoreError, StoreFailedError
from lock_manager.storage.identity import SERVICE, Identity, Owner
from lock_manager.vendor.nodekit.config.settings import ConfigError
from lock_manager.vendor.nodekit.system import files
from lock_manager.vendor.nodekit.system.data_dir import DataDir

FILE_NAME = "raft.sqlite3"
# A checkpoint lets SQLite overwrite the WAL from the start. While the WAL is still growing, each
# sync also needs a file system journal commit and takes twice as long, so this limit is small. It
# is not smaller because a checkpoint costs two extra syncs.
CHECKPOINT_AFTER_BYTES = 4 << 20
PAGE_BYTES = 4096
# Larger backlogs are committed by the writer thread.
MAX_INLINE_COMMIT_BYTES = 256 << 10
# If inline commits take longer than this on average, the writer thread takes over for the next
# THREAD_COMMITS_WHEN_SLOW commits. A busy leader has the lower limit because it has requests to
# accept. A follower has no other work, and neither has a leader with a single request.
LEADER_SLOW_COMMIT_S = 0.0007
FOLLOWER_SLOW_COMMIT_S = 0.005
THREAD_COMMITS_WHEN_SLOW = 100
SPACE_CHECK_INTERVAL_S = 1.0
# The errors at startup that suggest a full disk. Other I/O errors are excluded, because on Windows
# reading a truncated file causes one.
_WRITE_ERROR_CODES = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE, sqlite3.SQLITE_IOERR_SHMSIZE)
_AVERAGE_WEIGHT = 1 / 16  # The weight of the latest commit in the moving average.


class Store:
    """One node's durable state.

    Create it with `open`. Call its public methods only from the event loop's thread.

    Attributes:
        store_id: A random ID that was generated when the store was created.
        restored: The Raft state that was loaded at startup.
        peers: The identity of the node first seen at each position in `--peers`.
        moved: Whether the node's addresses have changed since it joined the cluster.
        backlog_bytes: The size of the payloads that are submitted but not yet durable.
    """

    def __init__(
        self,
        data_dir: DataDir[Identity],
        connection: sqlite3.Connection,
        commit_counter: CommitCounter,
    ) -> None:
        self.store_id = tables.load_store_id(connection)
        if data_dir.identity is None or data_dir.identity.store_id != self.store_id:
            raise CorruptStoreError("its store ID does not match identity.json")
        self.restored, self._state = tables.load(connection)
        if self._state.commits < commit_counter.commits:
            raise CorruptStoreError(
                f"it lost its last {commit_counter.commits - self._state.commits} commits"
            )
        self.moved = False
        self.peers = {peer.position: peer for peer in tables.load_peers(connection)}
        self.backlog_bytes = 0
        self._data_dir = data_dir
        self._connection = connection
        self._commit_counter = commit_counter
        self._wal_budget = CHECKPOINT_AFTER_BYTES  # Bytes left until the next checkpoint.
        self._snapshot_job: _SnapshotJob | None = None  # Used only by the writer thread.
        self._slow_commit_s = FOLLOWER_SLOW_COMMIT_S
        self._mean_commit_s = 0.0  # A moving average over inline commits.
        self._thread_commits_left = 0  # Nonzero after the disk was slow.
        self._inline_batch: list[Persist] = []  # Writes that the event loop will commit next.
        self._in_flight = 0  # Items that the thread has not reported as complete.
        self._thread_is_saving = False  # Whether the thread is partway through a snapshot.
        self._failed = False
        self._reserve = DiskReserve(data_dir.path)
        self._is_blocked = False  # Whether a write is waiting for disk space.
        self._is_full = False  # The value last passed to on_full.
        self._loop: asyncio.AbstractEventLoop
        self._on_durable: Callable[[int], None]
        self._on_failure: Callable[[StoreFailedError], None]
        self._on_full: Callable[[bool], None]
        self._space_timer: asyncio.TimerHandle
        self._queue: deque[Persist | PeerIdentity | _Checkpoint] = deque()
        self._condition = threading.Condition()
        self._stopping = False
        self._thread: threading.Thread | None = None

    # Opening

    @classmethod
    def open(cls, path: Path, owner: Owner) -> Store:
        """Open or create the store in the directory `path`, and verify every row.

        This method blocks.

        Raises:
            ConfigError: The directory is in use or belongs to another node. Nothing was written.
            StoreError: The store cannot be opened or is corrupt.
        """
        data_dir = DataDir.open(path, Identity, lambda identity: identity.check_owner(path, owner))
        try:
            return cls._open(data_dir, owner)
        except (sqlite3.Error, TypeError, ValueError, OverflowError) as error:
            # The non-SQLite errors occur when a stored value has the wrong type for its column.
            data_dir.close()
            if getattr(error, "sqlite_errorcode", 0) in _WRITE_ERROR_CODES:
                raise StoreError(f"{path / FILE_NAME}: {error}; is the disk full?") from error
            raise CorruptStoreError(f"{path / FILE_NAME} is corrupt: {error}") from error
        except OSError as error:
            data_dir.close()
            raise StoreError(f"{path / FILE_NAME}: {error.strerror or error}") from error
        except CorruptStoreError as error:
            data_dir.close()
            raise CorruptStoreError(f"{path / FILE_NAME} is corrupt: {error}") from error
        except ConfigError:
            data_dir.close()
            raise

    @classmethod
    def _open(cls, data_dir: DataDir[Identity], owner: Owner) -> Store:
        file = data_dir.path / FILE_NAME
        if data_dir.identity is None:
            _create_store(file, owner, data_dir)
        elif not file.exists():
            raise CorruptStoreError("the file is missing, although this node has run before")
        DiskReserve(data_dir.path).release_for_startup()
        _sync_wal(file)
        with ExitStack() as cleanup:
            commit_counter = CommitCounter(data_dir.path)
            cleanup.callback(commit_counter.close)
            connection = _connect(file)
            cleanup.callback(connection.close)
            check_result = connection.execute("PRAGMA quick_check(1)").fetchone()
            if check_result != ("ok",):
                raise CorruptStoreError(" ".join(str(check_result[0]).split()))
            store = cls(data_dir, connection, commit_counter)
            store._update_identity(owner)
            cleanup.pop_all()
        return store

    def _update_identity(self, owner: Owner) -> None:
        """Update `identity.json` if the node has moved or its flags were corrected."""
        identity = self._data_dir.identity
        if identity is None:
            raise CorruptStoreError("the accompanying file 'identity.json' is missing")
        has_state = self.restored != RestoredState()
        if has_state and identity.owner.position != owner.position:
            raise ConfigError(f"{self._data_dir.path} {identity.mismatch_message(owner)}")
        self.moved = identity.moved or (has_state and identity.owner != owner)
        if identity.owner != owner:
            self._data_dir.claim(Identity(SERVICE, owner, self.store_id, self.moved))

    # Writing

    def start(
        self,
        on_durable: Callable[[int], None],
        on_failure: Callable[[StoreFailedError], None],
        on_full: Callable[[bool], None] = lambda _: None,
    ) -> None:
        """Start the writer thread. All callbacks run on the current event loop.

        Args:
            on_durable: Called with `seq` once all writes up to `seq` are synced.
            on_failure: Called at most once. Nothing is written afterward.
            on_full: Called with true when the disk becomes full, and with false when it has space
                again. Writes that do not fit wait until then.
        """
        self._loop = asyncio.get_running_loop()
        self._on_durable = on_durable
        self._on_failure = on_failure
        self._on_full = on_full
        self._check_space()
        self._thread = threading.Thread(target=self._run_writer, name="store-writer", daemon=True)
        self._thread.start()

    def submit(self, write: Persist, *, is_busy_leader: bool = False) -> None:
        """Queue a write and return immediately.

        A leader with concurrent requests sets `is_busy_leader`, which lowers the threshold at which
        commits move to the writer thread.
        """
        self.backlog_bytes += _payload_size(write)
        self._slow_commit_s = LEADER_SLOW_COMMIT_S if is_busy_leader else FOLLOWER_SLOW_COMMIT_S
        if not self._can_commit_inline(write):
            self._send_to_thread(write)
            return
        self._inline_batch.append(write)
        if len(self._inline_batch) == 1:
            self._loop.call_soon(self._commit_inline)

    def commit_now(self) -> None:
        """Commit the writes that the event loop would commit in its next iteration, if any."""
        self._commit_inline()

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
            and write.snapshot is None
            and write.compact_to is None
            and self.backlog_bytes <= MAX_INLINE_COMMIT_BYTES
        )

    def _send_to_thread(self, item: Persist | PeerIdentity | _Checkpoint) -> None:
        """Queue an item for the writer thread, preceded by any pending inline writes."""
        if self._failed:
            return  # The thread is unaware of a failed inline commit and would keep writing.
        items = [*self._inline_batch, item]
        self._inline_batch.clear()
        self._in_flight += len(items)
        with self._condition:
            self._queue.extend(items)
            self._condition.notify()

    def _commit_inline(self) -> None:
        batch = self._inline_batch
        if not batch or self._failed:
            return  # The thread has taken over the batch, or the store has failed.
        self._inline_batch = []
        started_s = perf_counter()
        try:
            seq = self._commit(batch)
        except DiskFullError:  # Let the thread retry.
            self._inline_batch = [*batch, *self._inline_batch]
            self._send_to_thread(_Checkpoint())
            return
        except Exception as error:  # noqa: BLE001 - any failure must halt the node
            self._fail(error)
            return
        self._record_commit_time(perf_counter() - started_s)
        self._charge_wal_budget(self.backlog_bytes)
        self.backlog_bytes = 0  # The thread has no writes while the event loop commits.
        if self._wal_budget < 0:
            self._send_to_thread(_Checkpoint())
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
            self._on_failure(StoreFailedError(f"{self._data_dir.path / FILE_NAME}: {error}"))

    def _check_space(self) -> None:
        self._space_timer = self._loop.call_later(SPACE_CHECK_INTERVAL_S, self._check_space)
        try:
            full = self._is_blocked or self._reserve.check()
        except OSError:
            full = False  # This is not a lack of space. The next write will report it.
        self._set_full(full)

    def _set_full(self, full: bool) -> None:
        if full != self._is_full:
            self._is_full = full
            self._on_full(full)

    def _set_blocked(self, is_blocked: bool) -> None:
        """Record whether the writer thread is waiting for disk space. Runs on the event loop."""
        self._is_blocked = is_blocked
        if is_blocked:
            self._set_full(True)

    async def close(self) -> None:
        """Complete the submitted writes and close the store.

        Writes that are submitted afterward may be dropped without being reported as durable. After
        a failure, the database is left open, because closing it would make SQLite write again.
        """
        thread = self._thread
        if thread is not None:
            self._space_timer.cancel()
            # An inline commit here could submit further inline writes through `on_durable`.
            self._send_to_thread(_Checkpoint())
            with self._condition:
                self._stopping = True
                self._condition.notify()
            await asyncio.get_running_loop().run_in_executor(None, thread.join)
        else:
            self._connection.close()
            self._commit_counter.close()
        self._data_dir.close()

    # The writer thread

    def _run_writer(self) -> None:
        """Commit the queued items until the store is closed or a write fails.

        If the disk is full, retry after a checkpoint, and then after freeing a growing part of the
        reserve. Once the reserve is empty, wait for space.
        """
        blocked = False
        space_errors = 0  # Consecutive failures for lack of space.
        while True:
            with self._condition:
                while not (self._queue or self._stopping or self._snapshot_job):
                    self._condition.wait()
                batch = list(self._queue)
                self._queue.clear()
            if not batch and self._snapshot_job is None:
                if not self._failed:
                    self._connection.close()
                self._commit_counter.close()
                return
            try:
                if space_errors:
                    self._checkpoint()  # This lets SQLite reuse the WAL instead of growing it.
                writes = [item for item in batch if not isinstance(item, _Checkpoint)]
                seq = self._commit(writes) if writes or self._snapshot_job else 0
                space_errors = 0
                if blocked:
                    blocked = False
                    _call_on_loop(self._loop, self._set_blocked, False)
                self._charge_wal_budget(
                    sum(_entry_bytes(item) for item in writes if isinstance(item, Persist))
                )
                is_saving_snapshot = self._snapshot_job is not None
                needs_checkpoint = self._wal_budget < 0
                # Report the commit before the checkpoint, but leave one item in flight so that the
                # event loop does not commit inline until the checkpoint is done.
                deferred_count = 1 if needs_checkpoint else 0
                _call_on_loop(
                    self._loop,
                    self._on_thread_progress,
                    seq,
                    batch,
                    is_saving_snapshot,
                    len(batch) - deferred_count,
                )
                if needs_checkpoint:
                    self._checkpoint()
                    _call_on_loop(
                        self._loop,
                        self._on_thread_progress,
                        0,
                        [],
                        is_saving_snapshot,
                        deferred_count,
                    )
            except DiskFullError as error:
                space_errors += 1
                with self._condition:
                    self._queue.extendleft(reversed(batch))
                # The amount freed doubles with each failure, up to 2**16 pages.
                if space_errors == 1 or self._reserve.release(PAGE_BYTES << min(space_errors, 16)):
                    continue
                with self._condition:
                    if not self._stopping:
                        blocked = True
                        _call_on_loop(self._loop, self._set_blocked, True)
                        self._condition.wait(SPACE_CHECK_INTERVAL_S)
                        continue
                _call_on_loop(self._loop, self._fail, error)  # The batch was never acknowledged.
                self._commit_counter.close()
                return
            except Exception as error:  # noqa: BLE001 - any failure must halt the node
                _call_on_loop(self._loop, self._fail, error)
                self._commit_counter.close()
                return

    def _on_thread_progress(
        self, seq: int, batch: Sequence[object], is_saving_snapshot: bool, finished_count: int
    ) -> None:
        """Handle a commit or checkpoint completed by the thread. Runs on the event loop.

        `seq` is 0 if no Raft write became durable.
        """
        self._in_flight -= finished_count
        self._thread_is_saving = is_saving_snapshot
        self._thread_commits_left = max(0, self._thread_commits_left - 1)
        self.backlog_bytes -= sum(
            _payload_size(item) for item in batch if isinstance(item, Persist)
        )
        if seq:
            self._on_durable(seq)

    # Committing, on either the event loop or the writer thread

    def _commit(self, batch: Sequence[Persist | PeerIdentity]) -> int:
        """Commit a batch in one transaction, and return its last `seq` or 0 if it has none.

        Raises:
            DiskFullError: The transaction was rolled back and can be retried.
        """
        saved_state, snapshot_job = self._state.copy(), self._snapshot_job
        try:
            return self._run_transaction(batch)
        except sqlite3.Error as error:
            if not is_out_of_space(error, self._data_dir.path / FILE_NAME):
                raise
            if self._connection.in_transaction:
                self._connection.execute("ROLLBACK")
            self._state = saved_state
            self._snapshot_job = snapshot_job and self._start_snapshot_job(
                snapshot_job.snapshot, snapshot_job.compact_to
            )
            raise DiskFullError(str(error)) from error

    def _run_transaction(self, batch: Sequence[Persist | PeerIdentity]) -> int:
        seq = 0
        connection = self._connection
        write = batch[0] if len(batch) == 1 else None
        if isinstance(write, Persist) and _is_single_append(write) and self._snapshot_job is None:
            tables.append(connection, self._state, write.entries[0])
            self._commit_counter.record(self._state.commits)
            return write.seq
        connection.execute("BEGIN IMMEDIATE")
        for item in batch:
            if isinstance(item, PeerIdentity):
                tables.bind_peer(connection, item)
            else:
                tables.apply(connection, self._state, self._defer_local_snapshot(item))
                seq = item.seq
        self._advance_snapshot_job()
        self._state.save(connection)
        connection.execute("COMMIT")
        self._commit_counter.record(self._state.commits)
        return seq

    def _defer_local_snapshot(self, write: Persist) -> Persist:
        """Move a local snapshot out of `write`, to be saved in steps.

        This is safe because the entries that the snapshot covers are still on this disk. A snapshot
        from the leader replaces the log, so it stays in the write and is saved immediately.
        """
        if write.snapshot is None:
            return write
        self._snapshot_job = None  # The new snapshot supersedes an unfinished one.
        if write.truncate_from is not None or write.snapshot.index > self._state.last_index:
            return write
        self._snapshot_job = self._start_snapshot_job(write.snapshot, write.compact_to)
        return msgspec.structs.replace(write, snapshot=None, compact_to=None)

    def _start_snapshot_job(self, snapshot: Snapshot, compact_to: int | None) -> _SnapshotJob:
        return _SnapshotJob(tables.snapshot_steps(self._connection, snapshot), snapshot, compact_to)

    def _advance_snapshot_job(self) -> None:
        """Save one chunk of the current snapshot. After the last chunk, compact the log."""
        if self._snapshot_job is None:
            return
        self._wal_budget -= tables.SNAPSHOT_CHUNK_BYTES
        if next(self._snapshot_job.steps, _DONE) is _DONE:
            if self._snapshot_job.compact_to is not None:
                tables.compact(self._connection, self._state, self._snapshot_job.compact_to)
            self._snapshot_job = None

    def _charge_wal_budget(self, entry_bytes: int) -> None:
        """Subtract the estimated WAL growth of a commit from the budget for the next checkpoint."""
        # Each commit rewrites at least a page of the log and the state row.
        self._wal_budget -= 3 * PAGE_BYTES + entry_bytes

    def _checkpoint(self) -> None:
        """Copy the WAL into the database. This delays only the next write.

        All nodes write the same entries, so the next checkpoint is randomized to keep them from
        checkpointing at the same time.
        """
        try:
            self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)")
        except sqlite3.Error as error:
            if not is_out_of_space(error, self._data_dir.path / FILE_NAME):
                raise
        self._wal_budget = CHECKPOINT_AFTER_BYTES // 2
        self._wal_budget += secrets.randbelow(CHECKPOINT_AFTER_BYTES // 2)


_DONE = object()  # Marks the end of a snapshot job's steps.


class _Checkpoint:
    """A request for the writer thread to checkpoint."""


class _SnapshotJob(NamedTuple):
    """A snapshot that is being saved, and the index to which the log is compacted afterward."""

    steps: Iterator[None]
    snapshot: Snapshot
    compact_to: int | None


def _is_single_append(write: Persist) -> bool:
    other_fields = (write.hard_state, write.snapshot, write.truncate_from, write.compact_to)
    return len(write.entries) == 1 and other_fields == (None, None, None, None)


def _entry_bytes(write: Persist) -> int:
    return sum([len(entry.payload) for entry in write.entries])


def _payload_size(write: Persist) -> int:
    return _entry_bytes(write) + (len(write.snapshot.data) if write.snapshot is not None else 0)


def _call_on_loop(
    loop: asyncio.AbstractEventLoop, callback: Callable[..., None], *args: object
) -> None:
    """Schedule a callback on the event loop, unless the loop is closed."""
    if not loop.is_closed():
        loop.call_soon_threadsafe(callback, *args)


def _connect(file: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(file, isolation_level=None, check_same_thread=False, timeout=0)
    try:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute("PRAGMA fullfsync = ON")  # On macOS, a plain fsync is not durable.
        connection.execute("PRAGMA checkpoint_fullfsync = ON")
        connection.execute("PRAGMA wal_autocheckpoint = 0")
        connection.execute("PRAGMA locking_mode = EXCLUSIVE")
        connection.execute("PRAGMA temp_store = MEMORY")
    except BaseException:
        connection.close()
        raise
    return connection


def _sync_wal(file: Path) -> None:
    """Make a commit durable whose sync was interrupted by the death of the previous process.

    SQLite reads such a commit from the page cache. The node then acknowledges its entries, so they
    must survive a power failure.
    """
    wal_file = file.with_name(f"{file.name}-wal")
    if wal_file.exists():
        with wal_file.open("r+b") as wal:  # Windows syncs only files that are open for writing.
            files.sync(wal.fileno())


def _create_store(file: Path, owner: Owner, data_dir: DataDir[Identity]) -> None:
    """Create an empty store, and write `identity.json` once the store is durable.

    Files left by an interrupted first start contain nothing acknowledged and are deleted.
    """
    for suffix in ("", "-wal", "-shm", "-journal"):
        files.unlink(file.with_name(file.name + suffix), missing_ok=True)
    store_id = secrets.token_hex(16)
    connection = _connect(file)
    try:
        connection.execute("BEGIN IMMEDIATE")
        tables.create(connection, store_id)
        connection.execute("COMMIT")
    finally:
        connection.close()  # Closing checkpoints, so the main file is self-contained.
    CommitCounter.create(data_dir.path)
    files.sync_directory(data_dir.path)
    data_dir.claim(Identity(SERVICE, owner, store_id))
