"""A node's durable state, or *main memory*, which combines the write log and the backing store.

A write is first appended to the log. Once the log is as durable as the flags require, the node may
send the messages and responses that reveal the write. A periodic checkpoint saves all logged
records to the store and deletes the old log segments. The only disk I/O on the event loop is the
two unsynced writes in `append`, to the log and to `progress.bin`.

A home rejects new writes once `MAX_UNSAVED_KEYS` keys are unsaved or pending at an origin.

After a power failure with `--fsync=interval`, a cache can serve a value that its home has lost
until the copy's lease expires. `--write_policy=back_unsafe` can lose acknowledged writes and their
idempotency keys when a node is merely killed. Neither is the default.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from mesi_cache.config import Config, ConfigError
from mesi_cache.core.records import LogEntry
from mesi_cache.core.view_state import LossKind
from mesi_cache.storage.damage import LostFileError, describe_remedy, set_database_aside
from mesi_cache.storage.database.file_store import FileStore, SqliteStore
from mesi_cache.storage.database.free_space import MIN_FREE_BYTES
from mesi_cache.storage.directory.data_dir import LockedDirectory
from mesi_cache.storage.directory.disk_probe import DiskProbe
from mesi_cache.storage.directory.disk_reserve import DiskReserve
from mesi_cache.storage.directory.epoch_file import EpochFile
from mesi_cache.storage.directory.members_file import (
    MembersFile,
    StoredMembership,
    membership_file,
    own_name,
)
from mesi_cache.storage.directory.replication_file import ReplicationFile
from mesi_cache.storage.integrity.inspection import Contents, inspect_for
from mesi_cache.storage.log.commit_log import CommitLog
from mesi_cache.storage.log.write_log import WriteLog
from mesi_cache.storage.origin.origin_store import OriginStore
from mesi_cache.storage.records.checkpoints import Checkpointer, may_have_sent_log
from mesi_cache.storage.records.loader import Loader
from mesi_cache.storage.records.read_cache import ReadCache
from mesi_cache.storage.records.transfer import KeyTransfer
from mesi_cache.storage.records.unsaved import UnsavedWrites
from mesi_cache.storage.store import (
    DISK_FULL,
    RestoredState,
    StorageListener,
    StoreUnavailableError,
)
from mesi_cache.storage.store_factory import database_path, open_store
from mesi_cache.vendor.nodekit.config.errors import DirectoryError
from mesi_cache.vendor.nodekit.lifecycle.facts import Condition
from mesi_cache.vendor.nodekit.lifecycle.set_aside import set_aside
from mesi_cache.vendor.nodekit.peers.clock_file import load_clock_record, run_clock
from mesi_cache.vendor.nodekit.peers.cluster_clock import ClusterClock
from mesi_cache.vendor.nodekit.system.tasks import halting
from mesi_cache.vendor.nodekit.system.threads import ExitSafeExecutor

log = logging.getLogger(__name__)

MAX_UNSAVED_KEYS = 100_000
READ_CACHE_BYTES = 16 << 20


class MainMemory:
    """The parts of one node's storage.

    It is opened before the event loop starts, and used on the event loop afterward.

    Attributes:
        directory: The data directory.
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
        last_write_us: The cluster time of the latest write before the start, or 0.
        probe: Measures the disk's speed.
        repairs: A report of the latest repair of each file in this run, by the file's name.
    """

    def __init__(self, config: Config, contents: Contents) -> None:
        self.directory = directory = config.data_dir
        self._reader = ExitSafeExecutor(1, "store-reader")
        self._writer = ExitSafeExecutor(1, "store-writer")
        self._tasks = halting("main memory", lambda _: self._listener.halt())
        self._listener = StorageListener()
        self._write_log: WriteLog | None = None  # None with `--store=memory`.
        database = contents.database
        self.epoch_file = EpochFile(config, self._writer, str(database or ""))
        clock_record = load_clock_record(directory)
        self.clock = ClusterClock(
            clock_record,
            has_data=clock_record is None and not self.epoch_file.is_new,
            on_jump=lambda: self._listener.on_time_jump(),
        )
        startup_reserve = DiskReserve.for_startup(directory)
        startup_reserve.release()
        stored_members = membership_file(directory)
        membership = stored_members.read()
        me = own_name(config, membership)
        self.replication_file = replication_file = ReplicationFile(
            config, self.epoch_file.epoch, is_new=self.epoch_file.is_new
        )
        self.repairs = {
            file.path.name: report
            for file in (self.epoch_file.file, stored_members, replication_file.file)
            if (report := file.repair())
        }
        self.store = open_store(
            config, me, self._reader, self._writer, self.clock.now_ms, self._record_commit
        )
        logged = contents.log.entries
        if isinstance(self.store, OriginStore):
            logged = self.store.recover(logged, may_be_sent=may_have_sent_log(config, contents.log))
        file = self.store.file if isinstance(self.store, FileStore) else None
        self.unsaved = UnsavedWrites(logged, self.clock.now_ms)
        self.restored = self._restore_outcomes(logged)
        sources = {row[0] for row in self.restored.applied}
        self.members_file = MembersFile(config, stored_members, me, sources)
        if file is not None and replication_file.was_salvaged:  # Lost versions must not recur.
            file.set_version_floor(int(time.time() * 1000))
        elif (
            file is not None
            and contents.inspection.condition is Condition.INTACT
            and self.members_file.state.known_peers
        ):
            # Any transaction advances the position, so the peers recognize a copy that predates
            # this start even if the node crashes before it has reported its first write.
            with suppress(StoreUnavailableError):  # A node with a full disk can still serve reads.
                file.set_version_floor(0)
        self._record_log_loss(contents)
        replication_file.save()
        self.last_write_us = contents.log.last_write_us
        if file is not None:
            self._write_log = WriteLog(directory, contents.log, file.log_start, file.commit_count)
        self.log = CommitLog(
            config, self._write_log, self._writer, lambda: self._listener.on_committed()
        )
        # This comes last, because the file marks the directory as used.
        self.epoch_file.save(file.database_id if file else None)
        self.probe = DiskProbe(directory)
        startup_reserve.allocate()
        if self._write_log is not None and file is not None:
            self._write_log.reserve.allocate(MIN_FREE_BYTES)
            # The periodic measurements begin only after the node has tried to reach its peers.
            self.log.record_space(file.measure_space(directory), self.unsaved.count)

        store, unsaved = self.store, self.unsaved
        if config.store_bytes is not None:
            unsaved.track_usage(store, config.store_bytes)
        cache = ReadCache(READ_CACHE_BYTES if isinstance(store, SqliteStore) else 0)
        self._read_cache = cache
        self.checkpoints = Checkpointer(
            config, store, self.log, unsaved, cache, lambda: self._listener
        )
        self.loader = Loader(store, unsaved, cache, self.checkpoints, has_origin=config.has_origin)
        self.transfer = KeyTransfer(store, self.log, unsaved, cache, self.checkpoints, self._writer)

    @classmethod
    def open(cls, config: Config, contents: Contents | None = None) -> MainMemory:
        """Recover the state from the locked data directory, which is inspected if necessary.

        Raises:
            ConfigError: A file is corrupt, or the store belongs to another node.
            OSError: A file is not accessible.
        """
        try:
            contents = contents or inspect_for(config)
            if contents.inspection.condition is Condition.DAMAGED:
                problem = contents.inspection.problem
                raise DirectoryError(f"{problem}. {describe_remedy(config)}")
            if (wal := contents.stray_wal) is not None:
                target = set_aside(wal.parent, [wal])
                log.warning("%s does not belong to the database, and is now in %s", wal, target)
            return cls(config, contents)
        except StoreUnavailableError as e:
            raise ConfigError(f"--store: {database_path(config)}: {e}") from e

    def _record_commit(self, commit_count: int) -> None:
        if self._write_log is not None:  # The log records all earlier commits when it is opened.
            self._write_log.progress.record_commit(commit_count)

    def _record_log_loss(self, contents: Contents) -> None:
        """Store that the log has lost its end, so that a more complete holder keeps the keys."""
        if size := contents.log.discarded_bytes:
            log.warning(
                "%s: discarded %d bytes of an incomplete record", contents.log.suspect.name, size
            )
        loss, views = contents.log_loss, self.replication_file.state.views
        may_replace = views.loss is None or views.loss.kind is LossKind.POWER_FAILURE
        if loss and may_replace and views.has_other_holders(self.members_file.state.me):
            self.replication_file.record_loss(loss)

    @property
    def has_records(self) -> bool:
        """Whether the log or the store has any key."""
        return bool(self.unsaved.count) or self.store.has_records

    def position(self) -> int:
        """Return how far the durable data reaches. `integrity/inspection.py` defines this."""
        if self._write_log is None or not isinstance(self.store, FileStore):
            return 0
        return self._write_log.progress.synced_offset + self.store.file.commit_count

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

    def start(self, listener: StorageListener) -> None:
        """Start the background tasks, which report to `listener`."""
        self._listener = listener
        self._tasks.spawn(self.log.run())
        self._tasks.spawn(self.checkpoints.run())
        self._tasks.spawn(self.loader.run(self._tasks, listener.on_loaded))
        self._tasks.spawn(run_clock(self.clock, self.directory, self._writer))

    def append(self, entries: Sequence[LogEntry]) -> int:
        """Append `entries` to the log. If the disk is full, they are buffered.

        Returns:
            A position. The entries may be revealed once `log.committed` has reached it.

        Raises:
            OSError: The log cannot be written. The node must not send anything further.
        """
        self.clock.mark_in_use()
        self.unsaved.add(entries)
        if self._write_log is not None:
            self._write_log.progress.last_write_us = self.unsaved.latest_use_us
        return self.log.append(entries)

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
        usage = self.unsaved.usage
        if usage is not None and usage.is_limited_by_disk:
            action = (
                "values are evicted below --store_bytes"
                if usage.disk_eviction.may_evict
                else "the other members will take over this node's keys"
            )
            full.append(f"the disk is nearly full: {action}")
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

    # --- Damage ---

    @property
    def damage(self) -> str:
        """The damage that has been found in the database since it was opened, or ""."""
        return self.store.damage if isinstance(self.store, FileStore) else ""

    async def replace_database(self) -> None:
        """Set the damaged database aside, and continue with an empty one and an empty log."""
        store, damage = self.store, self.damage
        if not isinstance(store, FileStore):
            raise TypeError("only a store with a file can be damaged")
        path = store.file.path
        async with self.checkpoints.paused():
            target = await store.replace_file(lambda: set_database_aside(self.directory, path))
            self.unsaved.discard()
            self._read_cache.clear()
            if self.unsaved.usage is not None:
                self.unsaved.usage.clear()
        self.repairs[path.name] = f"{damage}. The files were moved to {target}"
        log.warning("%s: copying the keys again", self.repairs[path.name])
        await self.checkpoints.empty_log()

    async def repair_small_files(self) -> None:
        """Rewrite the damaged copies of `started.json`, `members.json` and `replication.json`."""
        loop = asyncio.get_running_loop()
        if report := await self.replication_file.repair():
            self.repairs[self.replication_file.file.path.name] = report
        for file in (self.epoch_file.file, self.members_file.file):
            if report := await loop.run_in_executor(self._writer, file.repair):
                self.repairs[file.path.name] = report

    async def verify_files(self, directory: LockedDirectory) -> None:
        """Raise `LostFileError` if a file that a restart needs was deleted, replaced or moved."""

        def verify() -> None:
            if directory.is_lock_lost():
                raise LostFileError(self.directory / "lock")
            for file in (self.epoch_file.file, self.members_file.file, self.replication_file.file):
                file.verify_exists()
            if self._write_log is not None:
                self._write_log.verify_files()

        await asyncio.get_running_loop().run_in_executor(self._reader, verify)
        if isinstance(self.store, FileStore):
            await self.store.verify_files()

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
        await self._tasks.stop()

    def close(self) -> None:
        """Wait for the worker threads, whose jobs are short, and close the files."""
        self._writer.shutdown()
        self._reader.shutdown()
        self.replication_file.close()
        self.probe.close()
        self.store.close()
        self.log.close()
