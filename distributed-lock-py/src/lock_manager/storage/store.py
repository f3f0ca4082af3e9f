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
from lock_manager.storage.disk_reserve import NoRoom, Room, lacks_room
from lock_manager.storage.errors import CorruptStore, StoreError, StoreFailed
from lock_manager.storage.high_water import HighWater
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
OWN_COMMIT_BYTES = 256 << 10
# If inline commits take longer than this on average, the writer thread takes over for the next
# THREAD_COMMITS_WHEN_SLOW commits. A leader has the lower limit because it has requests to accept
# and its followers can form a majority without it. A follower has no other work.
PATIENCE_LEADING_S = 0.0007
PATIENCE_FOLLOWING_S = 0.005
THREAD_DOES = 100
LOOK_S = 1.0
# Other I/O errors are excluded, because on Windows reading a truncated file causes one.
_FAILED_WRITES = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE, sqlite3.SQLITE_IOERR_SHMSIZE)
_WEIGHT = 1 / 16  # The weight of the latest commit in the moving average.


class Store:
    """One node's durable state.

    Create it with `open`. Call its public methods only from the event loop's thread.

    Attributes:
        store_id: A random ID that was generated when the store was created.
        restored: The Raft state that was loaded at startup.
        peers: The identity first seen at each position.
        moved: Whether the node's addresses have changed since it joined the cluster.
        backlog_bytes: The size of the payloads that are submitted but not yet durable.
    """

    def __init__(
        self, data_dir: DataDir[Identity], connection: sqlite3.Connection, high_water: HighWater
    ) -> None:
        self.store_id = tables.load_store_id(connection)
        if data_dir.identity is None or data_dir.identity.store_id != self.store_id:
            raise CorruptStore("its store ID does not match identity.json")
        self.restored, self._extent = tables.load(connection)
        if self._extent.commits < high_water.commits:
            raise CorruptStore(
                f"it lost its last {high_water.commits - self._extent.commits} commits"
            )
        self.moved = False
        self.peers = {peer.position: peer for peer in tables.load_peers(connection)}
        self.backlog_bytes = 0
        self._data_dir = data_dir
        self._connection = connection
        self._high_water = high_water
        self._wal_room = CHECKPOINT_AFTER_BYTES  # Bytes left until the next checkpoint.
        self._saving: _Saving | None = None  # Used only by the writer thread.
        self._patience_s = PATIENCE_FOLLOWING_S
        self._mean_s = 0.0  # A moving average over inline commits.
        self._slow_for = 0  # Nonzero after the disk was slow.
        self._own: list[Persist] = []  # Writes that the event loop will commit next.
        self._under_way = 0  # Items that the thread has not reported as complete.
        self._thread_is_saving = False  # Whether the thread is partway through a snapshot.
        self._failed = False
        self._room = Room(data_dir.path)
        self._is_stuck = False  # Whether a write is waiting for disk space.
        self._is_full = False  # The value last passed to on_full.
        self._loop: asyncio.AbstractEventLoop
        self._done: Callable[[int], None]
        self._on_failure: Callable[[StoreFailed], None]
        self._on_full: Callable[[bool], None]
        self._looking: asyncio.TimerHandle
        self._waiting: deque[Persist | PeerIdentity | _Checkpoint] = deque()
        self._wake = threading.Condition()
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
        data_dir = DataDir.open(path, Identity, lambda identity: identity.refusal(path, owner))
        try:
            return cls._open(data_dir, owner)
        except (sqlite3.Error, TypeError, ValueError, OverflowError) as error:
            # The non-SQLite errors occur when a stored value has the wrong type for its column.
            data_dir.close()
            if getattr(error, "sqlite_errorcode", 0) in _FAILED_WRITES:
                raise StoreError(f"{path / FILE_NAME}: {error}; is the disk full?") from error
            raise CorruptStore(f"{path / FILE_NAME} is corrupt: {error}") from error
        except OSError as error:
            data_dir.close()
            raise StoreError(f"{path / FILE_NAME}: {error.strerror or error}") from error
        except CorruptStore as error:
            data_dir.close()
            raise CorruptStore(f"{path / FILE_NAME} is corrupt: {error}") from error
        except ConfigError:
            data_dir.close()
            raise

    @classmethod
    def _open(cls, data_dir: DataDir[Identity], owner: Owner) -> Store:
        file = data_dir.path / FILE_NAME
        if data_dir.identity is None:
            _make(file, owner, data_dir)
        elif not file.exists():
            raise CorruptStore("the file is missing, although this node has run before")
        Room(data_dir.path).give_to_start()
        with ExitStack() as undo:
            high_water = HighWater(data_dir.path)
            undo.callback(high_water.close)
            connection = _connect(file)
            undo.callback(connection.close)
            damage = connection.execute("PRAGMA quick_check(1)").fetchone()
            if damage != ("ok",):
                raise CorruptStore(" ".join(str(damage[0]).split()))
            store = cls(data_dir, connection, high_water)
            store._settle_in(owner)
            undo.pop_all()
        return store

    def _settle_in(self, owner: Owner) -> None:
        """Update `identity.json` if the node has moved or its flags were corrected."""
        identity = self._data_dir.identity
        if identity is None:
            raise CorruptStore("the accompanying file 'identity.json' is missing")
        took_part = self.restored != RestoredState()
        if took_part and identity.owner.position != owner.position:
            raise ConfigError(f"{self._data_dir.path} {identity.belongs(owner)}")
        self.moved = identity.moved or (took_part and identity.owner != owner)
        if identity.owner != owner:
            self._data_dir.claim(Identity(SERVICE, owner, self.store_id, self.moved))

    # Writing

    def start(
        self,
        done: Callable[[int], None],
        failed: Callable[[StoreFailed], None],
        full: Callable[[bool], None] = lambda _: None,
    ) -> None:
        """Start the writer thread. All callbacks run on the current event loop.

        Args:
            on_durable: Called with `seq` once all writes up to `seq` are synced.
            on_failure: Called at most once. Nothing is written afterward.
            on_full: Called with true when the disk becomes full, and with false when it has space
                again. Writes that do not fit wait until then.
        """
        self._loop, self._done, self._on_failure = asyncio.get_running_loop(), done, failed
        self._on_full = full
        self._look_for_room()
        self._thread = threading.Thread(target=self._write, name="store-writer", daemon=True)
        self._thread.start()

    def submit(self, write: Persist, *, leading: bool = False) -> None:
        """Queue a write and return immediately.

        `is_leader` selects the threshold at which commits move to the writer thread.
        """
        self.backlog_bytes += _size(write)
        self._patience_s = PATIENCE_LEADING_S if leading else PATIENCE_FOLLOWING_S
        if not self._is_quick(write):
            self._put(write)
            return
        self._own.append(write)
        if len(self._own) == 1:
            self._loop.call_soon(self._commit_own)

    def bind_peer(self, peer: PeerIdentity) -> None:
        """Store the identity of a peer. It becomes durable before any later write."""
        self.peers[peer.position] = peer
        self._put(peer)

    def _is_quick(self, write: Persist) -> bool:
        """Return whether the event loop may commit this write without reordering writes."""
        return (
            self._thread is not None
            and not (self._under_way or self._thread_is_saving or self._slow_for)
            and write.snapshot is None
            and write.compact_to is None
            and self.backlog_bytes <= OWN_COMMIT_BYTES
        )

    def _put(self, item: Persist | PeerIdentity | _Checkpoint) -> None:
        """Queue an item for the writer thread, preceded by any pending inline writes."""
        if self._failed:
            return  # The thread does not know that an inline commit failed, and would keep writing.
        items = [*self._own, item]
        self._own.clear()
        self._under_way += len(items)
        with self._wake:
            self._waiting.extend(items)
            self._wake.notify()

    def _commit_own(self) -> None:
        batch = self._own
        if not batch or self._failed:
            return  # The thread has taken over the batch, or the store has failed.
        self._own = []
        began_s = perf_counter()
        try:
            seq = self._commit(batch)
        except NoRoom:  # Let the thread retry.
            self._own = [*batch, *self._own]
            self._put(_Checkpoint())
            return
        except Exception as error:  # noqa: BLE001 - any failure must halt the node
            self._fail(error)
            return
        self._note_speed(perf_counter() - began_s)
        self._use_wal(batch)
        if self._wal_room < 0:
            self._put(_Checkpoint())
        self._report(seq, batch)

    def _note_speed(self, commit_s: float) -> None:
        self._mean_s += (commit_s - self._mean_s) * _WEIGHT
        if self._mean_s > self._patience_s:
            self._slow_for, self._mean_s = THREAD_DOES, self._patience_s / 2

    def _report(self, seq: int, batch: Sequence[object]) -> None:
        self.backlog_bytes -= sum(_size(item) for item in batch if isinstance(item, Persist))
        if seq:
            self._done(seq)

    def _fail(self, error: Exception) -> None:
        if not self._failed:
            self._failed = True
            self._on_failure(StoreFailed(f"{self._data_dir.path / FILE_NAME}: {error}"))

    def _look_for_room(self) -> None:
        self._looking = self._loop.call_later(LOOK_S, self._look_for_room)
        try:
            full = self._is_stuck or self._room.look()
        except OSError:
            full = False  # This is not a lack of space. The next write will report it.
        self._tell_room(full)

    def _tell_room(self, full: bool) -> None:
        if full != self._is_full:
            self._is_full = full
            self._on_full(full)

    def _stuck(self, is_stuck: bool) -> None:
        """Record whether the writer thread is waiting for disk space. Runs on the event loop."""
        self._is_stuck = is_stuck
        if is_stuck:
            self._tell_room(True)

    async def close(self) -> None:
        """Complete the submitted writes and close the store.

        After a failure, the database is left open, because closing it would make SQLite write
        again.
        """
        thread = self._thread
        if thread is not None:
            self._looking.cancel()
            self._commit_own()
            with self._wake:
                self._stopping = True
                self._wake.notify()
            await asyncio.get_running_loop().run_in_executor(None, thread.join)
        else:
            self._connection.close()
            self._high_water.close()
        self._data_dir.close()

    # The writer thread

    def _write(self) -> None:
        stuck = False
        refusals = 0  # Consecutive failures for lack of space.
        while True:
            with self._wake:
                while not (self._waiting or self._stopping or self._saving):
                    self._wake.wait()
                batch = list(self._waiting)
                self._waiting.clear()
            if not batch and self._saving is None:
                if not self._failed:
                    self._connection.close()
                self._high_water.close()
                return
            try:
                if refusals:
                    self._checkpoint()  # This lets SQLite reuse the WAL instead of growing it.
                writes = [item for item in batch if not isinstance(item, _Checkpoint)]
                seq = self._commit(writes) if writes or self._saving else 0
                refusals = 0
                if stuck:
                    stuck = False
                    _tell(self._loop, self._stuck, False)
                self._use_wal(writes)
                saving = self._saving is not None
                checkpoint = self._wal_room < 0
                # Report the commit before the checkpoint, but leave one item in flight so that the
                # event loop does not commit inline until the checkpoint is done.
                still = 1 if checkpoint else 0
                _tell(self._loop, self._thread_did, seq, batch, saving, len(batch) - still)
                if checkpoint:
                    self._checkpoint()
                    _tell(self._loop, self._thread_did, 0, [], saving, still)
            except NoRoom as error:
                refusals += 1
                with self._wake:
                    self._waiting.extendleft(reversed(batch))
                if refusals == 1 or self._room.give(PAGE_BYTES << min(refusals, 16)):
                    continue
                with self._wake:
                    if not self._stopping:
                        stuck = True
                        _tell(self._loop, self._stuck, True)
                        self._wake.wait(LOOK_S)
                        continue
                _tell(self._loop, self._fail, error)  # The batch was never acknowledged.
                self._high_water.close()
                return
            except Exception as error:  # noqa: BLE001 - any failure must halt the node
                _tell(self._loop, self._fail, error)
                self._high_water.close()
                return

    def _thread_did(self, seq: int, batch: Sequence[object], saving: bool, finished: int) -> None:
        """Handle a commit or checkpoint completed by the thread. Runs on the event loop."""
        self._under_way -= finished
        self._thread_is_saving = saving
        self._slow_for = max(0, self._slow_for - 1)
        self._report(seq, batch)

    # Committing, on either the event loop or the writer thread

    def _commit(self, batch: Sequence[Persist | PeerIdentity]) -> int:
        """Commit a batch in one transaction, and return its last `seq` or 0 if it has none.

        Raises:
            DiskFullError: The transaction was rolled back and can be retried.
        """
        before, saving = self._extent.copy(), self._saving
        try:
            return self._transact(batch)
        except sqlite3.Error as error:
            if not lacks_room(error, self._data_dir.path / FILE_NAME):
                raise
            if self._connection.in_transaction:
                self._connection.execute("ROLLBACK")
            self._extent = before
            self._saving = saving and self._save(saving.snapshot, saving.compact_to)
            raise NoRoom(str(error)) from error

    def _transact(self, batch: Sequence[Persist | PeerIdentity]) -> int:
        seq = 0
        connection = self._connection
        write = batch[0] if len(batch) == 1 else None
        if isinstance(write, Persist) and _only_appends_one(write) and self._saving is None:
            tables.append(connection, self._extent, write.entries[0])
            self._high_water.reached(self._extent.commits)
            return write.seq
        connection.execute("BEGIN IMMEDIATE")
        for item in batch:
            if isinstance(item, PeerIdentity):
                tables.bind_peer(connection, item)
            else:
                tables.apply(connection, self._extent, self._without_own_snapshot(item))
                seq = item.seq
        self._save_a_step()
        self._extent.save(connection)
        connection.execute("COMMIT")
        self._high_water.reached(self._extent.commits)
        return seq

    def _without_own_snapshot(self, write: Persist) -> Persist:
        """Move a local snapshot out of `write`, to be saved in steps.

        This is safe because the entries that the snapshot covers are still on this disk. A snapshot
        from the leader replaces the log, so it stays in the write and is saved immediately.
        """
        if write.snapshot is None:
            return write
        self._saving = None  # The new snapshot supersedes an unfinished one.
        if write.truncate_from is not None or write.snapshot.index > self._extent.last_index:
            return write
        self._saving = self._save(write.snapshot, write.compact_to)
        return msgspec.structs.replace(write, snapshot=None, compact_to=None)

    def _save(self, snapshot: Snapshot, compact_to: int | None) -> _Saving:
        return _Saving(tables.snapshot_steps(self._connection, snapshot), snapshot, compact_to)

    def _save_a_step(self) -> None:
        """Save one chunk of the current snapshot. After the last chunk, compact the log."""
        if self._saving is None:
            return
        self._wal_room -= tables.SNAPSHOT_CHUNK_BYTES
        if next(self._saving.steps, _DONE) is _DONE:
            if self._saving.compact_to is not None:
                tables.compact(self._connection, self._extent, self._saving.compact_to)
            self._saving = None

    def _use_wal(self, batch: Sequence[Persist | PeerIdentity]) -> None:
        # Each commit rewrites at least a page of the log and the state row.
        self._wal_room -= 3 * PAGE_BYTES
        self._wal_room -= sum(
            len(entry.payload)
            for item in batch
            if isinstance(item, Persist)
            for entry in item.entries
        )

    def _checkpoint(self) -> None:
        """Copy the WAL into the database. This delays only the next write.

        All nodes write the same entries, so the next checkpoint is randomized to keep them from
        checkpointing at the same time.
        """
        try:
            self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)")
        except sqlite3.Error as error:
            if not lacks_room(error, self._data_dir.path / FILE_NAME):
                raise
        self._wal_room = CHECKPOINT_AFTER_BYTES // 2
        self._wal_room += secrets.randbelow(CHECKPOINT_AFTER_BYTES // 2)


_DONE = object()


class _Checkpoint:
    """A request for the writer thread to checkpoint."""


class _Saving(NamedTuple):
    """A snapshot that is being saved, and the index to which the log is compacted afterward."""

    steps: Iterator[None]
    snapshot: Snapshot
    compact_to: int | None


def _only_appends_one(write: Persist) -> bool:
    other = (write.hard_state, write.snapshot, write.truncate_from, write.compact_to)
    return len(write.entries) == 1 and other == (None, None, None, None)


def _size(write: Persist) -> int:
    snapshot_bytes = len(write.snapshot.data) if write.snapshot is not None else 0
    return snapshot_bytes + sum(len(entry.payload) for entry in write.entries)


def _tell(loop: asyncio.AbstractEventLoop, call: Callable[..., None], *arguments: object) -> None:
    """Schedule a callback on the event loop, unless the loop is closed."""
    if not loop.is_closed():
        loop.call_soon_threadsafe(call, *arguments)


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


def _make(file: Path, owner: Owner, data_dir: DataDir[Identity]) -> None:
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
    HighWater.create(data_dir.path)
    files.sync_directory(data_dir.path)
    data_dir.claim(Identity(SERVICE, owner, store_id))
