"""A node's durable state, or *main memory*, which combines the write log and the backing store.

A write is first appended to the log. Once the log is as durable as the flags require, the node may
send the messages and responses that reveal the write. A periodic checkpoint saves all logged
records to the store and deletes the old log segments. The only disk I/O on the event loop is the
unsynced write in `append`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from mesi_cache.config import Config, ConfigError
from mesi_cache.core.records import LogEntry
from mesi_cache.storage.checkpoints import Checkpointer, SaveInputs
from mesi_cache.storage.commit_log import MIN_FREE_BYTES, CommitLog
from mesi_cache.storage.disk_reserve import DISK_FULL, DiskReserve
from mesi_cache.storage.epoch_file import EpochFile
from mesi_cache.storage.executor import ExitSafeExecutor
from mesi_cache.storage.loader import Loader, OnLoaded
from mesi_cache.storage.members_file import MembersFile, StoredMembership, own_name
from mesi_cache.storage.read_cache import ReadCache
from mesi_cache.storage.replication_file import ReplicationFile
from mesi_cache.storage.sqlite_store import SqliteStore
from mesi_cache.storage.store import RestoredState
from mesi_cache.storage.store_factory import open_store
from mesi_cache.storage.tasks import BackgroundTasks
from mesi_cache.storage.transfer import KeyTransfer
from mesi_cache.storage.unsaved import UnsavedWrites
from mesi_cache.storage.write_log import WriteLog
from mesi_cache.vendor.nodekit.peers.clock_file import load_clock_record, run_clock
from mesi_cache.vendor.nodekit.peers.cluster_clock import ClusterClock

MAX_UNSAVED_KEYS = 100_000
READ_CACHE_BYTES = 16 << 20


class MainMemory:
    """The parts of one node's storage.

    It is opened before the event loop starts, and used on the event loop afterward.

    Attributes:
        epoch_file: The node's epoch, in `started.json`.
        members_file: The member list, in `members.json`.
        replication_file: The view and the votes, in `replication.json`.
        clock: The clock of all stored expiry times.
        store: The backing store.
        log: The write log, and how far it is committed.
        unsaved: The writes that the log has but the store does not.
        checkpoints: Moves those writes to the store.
        loader: Reads records.
        transfer: Exports, imports and deletes keys in bulk.
        restored: The outcomes that were recovered at the start. It is not updated afterward.
    """

    def __init__(self, config: Config) -> None:
        self._data_dir = directory = config.data_dir
        self._reader = ExitSafeExecutor(1, "store-reader")
        self._writer = ExitSafeExecutor(1, "store-writer")
        self._tasks: BackgroundTasks | None = None  # None until `start`.
        self.epoch_file = EpochFile(config, self._writer)
        clock_record = load_clock_record(directory)
        self.clock = ClusterClock(
            clock_record, has_data=clock_record is None and not self.epoch_file.is_new
        )
        startup_reserve = DiskReserve.for_startup(directory)
        startup_reserve.release()
        write_log, logged = None, list[LogEntry]()
        if config.store != "memory":
            write_log, logged = WriteLog.recover(directory, strict=config.fsync == "always")
        me = own_name(config)
        self.store = open_store(config, me, self._reader, self._writer, logged, self.clock.now_ms)
        self.log = CommitLog(config, write_log, self._writer)
        self.unsaved = UnsavedWrites(logged, self.clock.now_ms)
        self.restored = self._restore_outcomes(logged)
        self.members_file = MembersFile.open(config, me, {row[0] for row in self.restored.applied})
        self.replication_file = ReplicationFile.open(
            config, self.epoch_file.epoch, is_new=self.epoch_file.is_new
        )
        self.epoch_file.save()  # This comes last, because the file marks the directory as used.
        startup_reserve.allocate()
        if write_log is not None:
            write_log.reserve.allocate(MIN_FREE_BYTES)

        store, unsaved = self.store, self.unsaved
        if config.store_bytes is not None:
            unsaved.track_usage(store, config.store_bytes)
        cache = ReadCache(READ_CACHE_BYTES if isinstance(store, SqliteStore) else 0)
        self.checkpoints = Checkpointer(config, store, self.log, unsaved, cache)
        self.loader = Loader(store, unsaved, cache, self.checkpoints, has_origin=config.has_origin)
        self.transfer = KeyTransfer(store, self.log, unsaved, cache, self.checkpoints, self._writer)

    @classmethod
    def open(cls, config: Config) -> MainMemory:
        """Recover the state from the data directory, which the caller has locked.

        Raises:
            ConfigError: A file is corrupt or inaccessible, or the store belongs to another node.
        """
        try:
            return cls(config)
        except OSError as e:
            raise ConfigError(f"{e.filename or config.data_dir}: {e.strerror or e}") from e

    def _restore_outcomes(self, logged: Sequence[LogEntry]) -> RestoredState:
        stored = self.store.read_saved_state()
        logged_rows = [
            (entry.source, entry.floor, entry.operation_id, entry.outcome)
            for entry in logged
            if entry.source
        ]
        return RestoredState(
            [*stored.applied, *logged_rows],
            [*stored.idempotency_rows, *self.unsaved.idempotency_rows.values()],
        )

    def start(
        self,
        inputs: SaveInputs,
        *,
        on_committed: Callable[[], None],
        on_loaded: OnLoaded,
        on_failure: Callable[[], None],
    ) -> None:
        """Start the background tasks.

        Args:
            inputs: The state of the node that saves depend on.
            on_committed: Called when `log.committed` has advanced after `append` returned.
            on_loaded: Called with the records that were read in the background.
            on_failure: Called when a write or sync fails. The node must then stop, because
                acknowledged writes may not be durable.
        """
        self.log.notify_commits(on_committed)
        self.checkpoints.use_inputs(inputs)
        tasks = self._tasks = BackgroundTasks("main memory", on_failure)
        tasks.spawn(self.log.run())
        tasks.spawn(self.checkpoints.run())
        tasks.spawn(self.loader.run(tasks, on_loaded))
        tasks.spawn(run_clock(self.clock, self._data_dir, self._writer))

    def append(self, entries: Sequence[LogEntry]) -> int:
        """Append `entries` to the log. If the disk is full, they are buffered.

        Returns:
            A position. The entries may be revealed once `log.committed` has reached it.

        Raises:
            OSError: The log cannot be written. The node must not send anything further.
        """
        self.clock.mark_in_use()
        position = self.log.append(entries)
        self.unsaved.add(entries)
        return position

    async def update_membership(
        self, update: Callable[[StoredMembership], StoredMembership]
    ) -> None:
        """Apply `update` to the contents of `members.json`, and store the result durably."""
        await asyncio.get_running_loop().run_in_executor(
            self._writer, lambda: self.members_file.save(update(self.members_file.state))
        )

    @property
    def warnings(self) -> Sequence[str]:
        """Descriptions of conditions that reduce durability or block writes."""
        full = [f"{DISK_FULL}: this home is rejecting writes"] if self.log.is_full else []
        return [*full, *self.store.warnings]

    @property
    def write_block_reason(self) -> str:
        """The reason why new writes must be rejected, or "" if they can be accepted."""
        if self.log.is_full:
            return f"{DISK_FULL} at the key's home"
        unsaved, pending_count = self.unsaved, self.store.pending_count
        # This runs for every step, so it avoids the call of `unsaved.count`.
        if len(unsaved.records) + len(unsaved.idempotency_rows) + pending_count < MAX_UNSAVED_KEYS:
            return ""
        reason = self.checkpoints.outage_reason or (pending_count and "it is rejecting some writes")
        return f"The store has been unavailable for too long: {reason}" if reason else ""

    # --- Shutdown ---

    async def stop(self) -> None:
        """Stop the background tasks, and save the unsaved writes if the store is available."""
        await self.cancel_tasks()
        try:
            await self.checkpoints.finish()
        finally:
            await self.store.stop()

    async def cancel_tasks(self) -> None:
        """Cancel all loads, syncs and checkpoints."""
        if self._tasks is not None:
            await self._tasks.stop()

    def close(self) -> None:
        """Wait for the worker threads, whose jobs are short, and close the files."""
        self._writer.shutdown()
        self._reader.shutdown()
        self.replication_file.close()
        self.store.close()
        self.log.close()
