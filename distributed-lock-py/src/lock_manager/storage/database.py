"""The blocking operations on an open store: commits, checkpoints, scans and repairs."""

import secrets
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import copy
from pathlib import Path

import msgspec

from lock_manager.core.peer_registry import PeerIdentity
from lock_manager.core.raft import Persist, RestoredState, Snapshot
from lock_manager.storage import directory, legacy, tables
from lock_manager.storage.commit_counter import CommitCounter
from lock_manager.storage.directory import COMMITS_FILE, DATABASE_FILE, IDENTITY_FILE, WAL_FILE
from lock_manager.storage.disk_reserve import DiskFullError, DiskReserve
from lock_manager.storage.errors import CorruptStoreError
from lock_manager.storage.identity import Identity
from lock_manager.storage.integrity.scan import ScanInterruptedError, Scanner
from lock_manager.storage.loading import VALUE_ERRORS, connect, stage_store
from lock_manager.vendor.nodekit.lifecycle.disk.errors import (
    ErrorKind,
    classify_write,
    indicates_damage,
)
from lock_manager.vendor.nodekit.lifecycle.disk.file_watch import FileWatch
from lock_manager.vendor.nodekit.lifecycle.disk.space import measure_space
from lock_manager.vendor.nodekit.system.data_dir import MOVED_MESSAGE, DataDir

# A checkpoint lets SQLite overwrite the WAL from the start. While the WAL is still growing, each
# sync also needs a file system journal commit and takes twice as long, so this limit is small. It
# is not smaller because a checkpoint costs two extra syncs. After the first checkpoint, each
# interval is random, from half of the limit up, so that the nodes do not checkpoint together.
CHECKPOINT_AFTER_BYTES = 4 << 20
WAL_CAPACITY_DIVISOR = 32  # On a small disk, the limit is this fraction of its capacity instead.
PAGE_BYTES = 4096
VACUUM_STEP_PAGES = 64  # Each step copies up to this many pages through the WAL.
_DONE = object()  # Marks the end of a snapshot job's steps.


class Database:
    """The open files of a store. Only one thread at a time may call its methods.

    Attributes:
        path: The data directory.
        identity: The contents of `identity.json`.
        reserve: The free space and the reserve file of the disk.
        connection: The only connection to the database.
        watch: The open files. The event loop may poll it while another thread commits.
        state: The state after the last commit.
    """

    def __init__(
        self, data_dir: DataDir[Identity], identity: Identity, state: tables.StoreState
    ) -> None:
        self.path = data_dir.path
        self.identity = identity
        self.reserve = DiskReserve(self.path)
        self.has_moved = data_dir.has_moved
        self._data_dir = data_dir
        wal_share = measure_space(self.path).total_bytes // WAL_CAPACITY_DIVISOR
        self._wal_limit = min(CHECKPOINT_AFTER_BYTES, wal_share or CHECKPOINT_AFTER_BYTES)
        self._connect(state)

    def _connect(self, state: tables.StoreState) -> None:
        self.state = state
        self._wal_budget = self._wal_limit  # Bytes left until the next checkpoint.
        self._snapshot_job: Iterator[None] | None = None  # The remaining steps of a snapshot.
        # Whether an abandoned snapshot may have left chunks, which the next transaction deletes.
        self._has_unused_chunks = True
        with ExitStack() as cleanup:
            self._commit_counter = CommitCounter(self.path, state.commits)
            cleanup.callback(self._commit_counter.close)
            self.connection = connect(self.path / DATABASE_FILE)
            cleanup.callback(self.connection.close)
            self._measure()
            watch = FileWatch()
            cleanup.callback(watch.close)
            watch.add_database(self.path / DATABASE_FILE)
            watch.add(self.path / COMMITS_FILE, self._commit_counter.fileno())
            watch.add_unlocked(self.path / IDENTITY_FILE)
            self.watch = watch
            self._scanner = Scanner(self.path, self.identity, self.connection, lambda: self.state)
            cleanup.pop_all()

    def close_files(self, *, has_failed: bool = False) -> None:
        """Close the files. After a failure, SQLite's stay open, because closing them writes."""
        self.watch.close()
        if not has_failed:
            self.connection.close()
        self._commit_counter.close()
        self._scanner.close()

    @property
    def durable_commits(self) -> int:
        """The number of commits that are synced."""
        return self._commit_counter.commits

    def unlock(self) -> None:
        """Release the data directory."""
        self._data_dir.close()

    # Committing

    @property
    def is_saving_snapshot(self) -> bool:
        """Whether further commits are needed to complete a snapshot."""
        return self._snapshot_job is not None

    @property
    def needs_checkpoint(self) -> bool:
        """Whether the WAL has grown enough for a checkpoint."""
        return self._wal_budget < 0

    def commit(self, batch: Sequence[Persist | PeerIdentity]) -> int:
        """Commit a batch in one transaction, and return its last `seq` or 0 if it has none.

        A failed transaction abandons the snapshot that is being saved. The entries that the
        snapshot covers are still stored, and a snapshot that does not fit must not block releases.

        Raises:
            DiskFullError: The transaction was rolled back and can be retried.
            CorruptStoreError: The transaction was rolled back because the database is damaged.
        """
        saved_state = copy(self.state)
        try:
            return self._run_transaction(batch)
        except sqlite3.Error as error:
            kind = classify_write(error)
            if kind not in (ErrorKind.FULL, ErrorKind.DAMAGED):
                raise
            if self.connection.in_transaction:
                self.connection.execute("ROLLBACK")
            self.state, self._snapshot_job, self._has_unused_chunks = saved_state, None, True
            error_type = DiskFullError if kind is ErrorKind.FULL else CorruptStoreError
            raise error_type(str(error)) from error

    def _run_transaction(self, batch: Sequence[Persist | PeerIdentity]) -> int:
        seq = 0
        connection = self.connection
        self._wal_budget -= 3 * PAGE_BYTES  # A commit rewrites a page of the log and the state row.
        write = batch[0] if len(batch) == 1 else None
        if isinstance(write, Persist) and _is_single_append(write) and self._snapshot_job is None:
            tables.append(connection, self.state, write.entries[0])
            self._commit_counter.record(self.state.commits)
            self._wal_budget -= len(write.entries[0].payload)
            return write.seq
        connection.execute("BEGIN IMMEDIATE")
        if self._has_unused_chunks:
            tables.delete_unused_chunks(connection)
            self._has_unused_chunks = False
        for item in batch:
            if isinstance(item, PeerIdentity):
                tables.bind_peer(connection, item)
            else:
                item = self._defer_local_snapshot(item)
                tables.apply(connection, self.state, item)
                self._wal_budget -= payload_bytes(item)
                seq = item.seq
        self._advance_snapshot_job()
        self.state.save(connection)
        connection.execute("COMMIT")
        self._commit_counter.record(self.state.commits)
        return seq

    def _defer_local_snapshot(self, write: Persist) -> Persist:
        """Move a local snapshot out of `write`, to be saved in steps if it fits on the disk.

        This is safe because the entries that the snapshot covers are still on this disk. A snapshot
        from the leader replaces the log, so it stays in the write and is saved immediately.
        """
        if write.snapshot is None:
            return write
        self._snapshot_job = None  # The new snapshot supersedes an unfinished one.
        if write.truncate_from is not None or write.snapshot.index > self.state.last_index:
            return write
        if self._make_room(len(write.snapshot.data)):
            self._snapshot_job = self._snapshot_steps(write.snapshot, write.compact_to or 0)
        return msgspec.structs.replace(write, snapshot=None, compact_to=None)

    def _snapshot_steps(self, snapshot: Snapshot, compact_to: int) -> Iterator[None]:
        """Save a snapshot and compact the log, yielding between transactions.

        Deleting entries copies their pages into the WAL, so a single transaction for all of them
        could need as much free space as the log takes.
        """
        yield from tables.snapshot_steps(self.connection, snapshot)
        step_bytes = min(tables.SNAPSHOT_CHUNK_BYTES, self._wal_limit)
        while self.state.first_index <= compact_to:
            yield
            index = tables.find_end_of_prefix(self.connection, compact_to, step_bytes)
            tables.compact(self.connection, self.state, index)

    def _advance_snapshot_job(self) -> None:
        if self._snapshot_job is None:
            return
        self._wal_budget -= tables.SNAPSHOT_CHUNK_BYTES
        if next(self._snapshot_job, _DONE) is _DONE:
            self._snapshot_job = None
            self._measure()

    def checkpoint(self, *, truncates_wal: bool = False) -> None:
        """Copy the WAL into the database. This delays only the next write.

        All nodes write the same entries, so the next checkpoint is randomized to keep them from
        checkpointing at the same time.
        """
        mode = "TRUNCATE" if truncates_wal else "PASSIVE"
        with self._optional_work():
            self.connection.execute(f"PRAGMA wal_checkpoint({mode})")
            self._measure()
        self._wal_budget = self._wal_limit // 2 + secrets.randbelow(self._wal_limit // 2)

    @contextmanager
    def _optional_work(self) -> Iterator[None]:
        """Skip the rest of the block if the disk is full. Raise `CorruptStoreError` for damage."""
        try:
            yield
        except sqlite3.Error as error:
            kind = classify_write(error)
            if kind is ErrorKind.DAMAGED:
                raise CorruptStoreError(str(error)) from error
            if kind is not ErrorKind.FULL:
                raise

    # Disk space

    def _read_pragma(self, name: str) -> int:
        return int(self.connection.execute(f"PRAGMA {name}").fetchall()[0][0])

    def _free_page_bytes(self) -> int:
        return self._read_pragma("freelist_count") * PAGE_BYTES

    def _measure(self) -> None:
        """Update the size of the stored data, unless it includes a partial snapshot."""
        if self._snapshot_job is None:
            file_bytes = self._read_pragma("page_count") * PAGE_BYTES
            self.reserve.data_bytes = file_bytes - self._free_page_bytes()

    def _wal_bytes(self) -> int:
        wal_file = self.path / WAL_FILE
        return wal_file.stat().st_size if wal_file.is_file() else 0

    def _make_room(self, snapshot_bytes: int) -> bool:
        """Return whether a snapshot fits. It may use the reserve if it halves the stored data.

        A commit needs space only in the WAL. If the database could not grow to match, no checkpoint
        would succeed, and the WAL could never be reused.
        """
        self._measure()
        if self.reserve.is_full and snapshot_bytes > 0.9 * self.reserve.data_bytes:
            return False  # The snapshot would take the space that releases need, and free little.
        step_bytes = min(snapshot_bytes, tables.SNAPSHOT_CHUNK_BYTES)
        wal_growth = max(0, step_bytes + self._wal_limit - self._wal_bytes())
        file_growth = max(0, snapshot_bytes + snapshot_bytes // 64 - self._free_page_bytes())
        missing_bytes = wal_growth + file_growth - measure_space(self.path).free_bytes
        if missing_bytes <= 0:
            return True
        return (
            2 * snapshot_bytes <= self.reserve.data_bytes
            and missing_bytes <= self.reserve.reserved_bytes()
            and self.reserve.release(missing_bytes + PAGE_BYTES)
        )

    def reclaim_space(self) -> None:
        """Return unused pages and the WAL to the file system, if the disk is then no longer full.

        Otherwise the store keeps that space for its own writes, because another program that is
        filling the disk would take it.
        """
        free_bytes = measure_space(self.path).free_bytes + self._wal_bytes()
        with self._optional_work():
            self._measure()
            if free_bytes + self._free_page_bytes() < self.reserve.recovery_bytes():
                return
            if self._read_pragma("auto_vacuum"):
                for _ in range(0, self._read_pragma("freelist_count"), VACUUM_STEP_PAGES):
                    self.checkpoint()
                    self.connection.executescript(f"PRAGMA incremental_vacuum({VACUUM_STEP_PAGES})")
            elif self.reserve.data_bytes < free_bytes:
                self.checkpoint()
                legacy.enable_incremental_vacuum(self.connection)
            self.checkpoint(truncates_wal=True)

    # Damage

    def verify_open_files(self) -> None:
        """Raise `CorruptStoreError` if a restart would not find a file that is being written."""
        if (path := self.watch.find_lost()) is not None:
            raise CorruptStoreError(f"{path.name!r} was deleted or replaced")

    def scan_step(self) -> bool:
        """Verify the next part of the store, and return whether that completed a pass.

        Raises:
            CorruptStoreError: The store is damaged.
            ScanInterruptedError: A file is temporarily unreadable. The next step begins a new pass.
        """
        self.verify_open_files()
        if self._scanner.is_between_passes:
            # A restart reads every frame of the WAL, but a query reads only the latest ones, so
            # empty the WAL. On a full disk, the store must keep the WAL's space.
            self.checkpoint(truncates_wal=not self.reserve.is_full)
        try:
            self._scanner.step()
        except VALUE_ERRORS as error:
            raise CorruptStoreError(str(error)) from error
        except (sqlite3.Error, OSError) as error:
            is_damage = indicates_damage(error, self.path / DATABASE_FILE)
            raise (CorruptStoreError if is_damage else ScanInterruptedError)(str(error)) from error
        return self._scanner.is_between_passes

    def rewrite(self, image: RestoredState, peers: Iterable[PeerIdentity]) -> Path | None:
        """Replace the files with a new store that has the same ID and the given contents.

        Returns:
            The directory in which the previous files were set aside, if any were left.

        Raises:
            OSError: The directory was moved or unmounted, or a file cannot be written.
        """
        if self._data_dir.has_moved():
            raise OSError(MOVED_MESSAGE.format(self.path))
        state = stage_store(self.path, self.identity, image, peers, commits=self.state.commits)
        self.close_files()
        damaged_directory = directory.install_staged_store(self.path)
        self._connect(state)
        self._commit_counter.record(state.commits)
        return damaged_directory


def payload_bytes(write: Persist) -> int:
    """Return the size of a write's entries and snapshot."""
    entry_bytes = sum([len(entry.payload) for entry in write.entries])
    return entry_bytes + (len(write.snapshot.data) if write.snapshot is not None else 0)


def _is_single_append(write: Persist) -> bool:
    other_fields = (write.hard_state, write.snapshot, write.truncate_from, write.compact_to)
    return len(write.entries) == 1 and other_fields == (None, None, None, None)
