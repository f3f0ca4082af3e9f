"""A node's durable state, or *main memory*, which combines the write log and the backing store.

A write is first appended to the log. Once the log is as durable as the flags require, the node may
send the messages and responses that reveal the write. A periodic checkpoint saves all logged
records to the store and deletes the old log segments.

A read checks the records that have not been saved yet, then the read cache, and then the store,
which is accessed in a thread. The only disk I/O on the event loop is the unsynced write in
`append`.

This module also stores the node's *epoch*, which increases with each restart and membership change.
A key's *home* is the node that stores it. An *origin* is an external store (Redis or HTTP).
"""

from __future__ import annotations

import asyncio
import logging
import shutil
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TypeVar

import msgspec

from mesi_cache.config import Config, ConfigError
from mesi_cache.core.directory.idempotency import IdempotencyRow
from mesi_cache.core.directory.outcomes import AppliedRow
from mesi_cache.core.records import ABSENT, LogEntry, Record
from mesi_cache.storage.disk_reserve import DISK_FULL, DiskReserve
from mesi_cache.storage.executor import ExitSafeExecutor
from mesi_cache.storage.members_file import MembersFile, StoredMembership, own_name
from mesi_cache.storage.ownership import give_files_to_owner
from mesi_cache.storage.read_cache import ReadCache
from mesi_cache.storage.replication_file import ReplicationFile
from mesi_cache.storage.sqlite_store import SqliteStore
from mesi_cache.storage.store import (
    LastUses,
    LoadResult,
    MemoryStore,
    RestoredState,
    SaveBatch,
    SizeChange,
    Store,
    StoreUnavailableError,
    ValueInfo,
    first_keys,
    value_info,
)
from mesi_cache.storage.store_factory import open_store
from mesi_cache.storage.usage import StoreUsage
from mesi_cache.storage.write_log import WriteLog
from mesi_cache.vendor.nodekit.observability.logs import RateLimitedLogger
from mesi_cache.vendor.nodekit.peers.clock_file import load_clock_record, run_clock
from mesi_cache.vendor.nodekit.peers.cluster_clock import ClusterClock
from mesi_cache.vendor.nodekit.system.files import write_durably

log = logging.getLogger(__name__)
T = TypeVar("T")

CHECKPOINT_INTERVAL_S = 1.0
CHECKPOINT_BYTES = 8 << 20
SWEEP_INTERVAL_S = 0.01  # Between saves that work off a backlog of expired values.
STORE_RETRY_S = 0.2
OUTDATED_DIRECTORY = "outdated"  # In the data directory. See `MainMemory.set_aside`.
MAX_CONCURRENT_LOADS = 8
LOAD_CHUNK_SIZE = 64
MAX_UNSAVED_KEYS = 100_000
READ_CACHE_BYTES = 16 << 20
MIN_FREE_BYTES = 1 << 20
YEAR_2020_S = 1_577_836_800  # Epochs count tenths of a second since this Unix time.


class EpochRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of `started.json`, which must be durable before any copy is granted."""

    epoch: int
    longest_lease_ms: int


class MainMemory:
    """The write log and the backing store of one home.

    It is opened before the event loop starts, and used on the event loop afterward.
    """

    def __init__(
        self,
        config: Config,
        store: Store,
        write_log: WriteLog | None,
        logged: list[LogEntry],
        epoch_record: EpochRecord,
        lease_wait_ms: int,
        members_file: MembersFile,
        replication_file: ReplicationFile,
        reader: ThreadPoolExecutor,
        writer: ThreadPoolExecutor,
        clock: ClusterClock,
    ) -> None:
        self.clock = clock  # The clock of all stored expiry times.
        self.epoch = epoch_record.epoch
        self.members_file = members_file
        self.replication_file = replication_file
        # Set while keys are being copied between members. A tombstone that was removed meanwhile
        # could neither block the import of an older value nor be exported.
        self.is_copying = False
        # Set until the peers have vouched for the data directory, because outdated writes must not
        # reach an origin.
        self.is_unverified = False
        self._data_dir = config.data_dir
        self.lease_wait_ms = lease_wait_ms  # How long leases from before the restart may last.
        self._save_error = ""  # Why the last save failed.
        self.store_checked = not store.needs_save  # Whether the origin has been probed.
        self._logged_outage = ""
        self._log_limiter = RateLimitedLogger()
        self._store = store
        self._log = write_log
        # With back_unsafe, the log is only read, to recover entries from an earlier run.
        self._uses_log = write_log is not None and config.write_policy != "back_unsafe"
        self._write_through = config.write_policy == "through"
        self._sync_every_write = self._write_through or (
            self._uses_log and config.fsync == "always"
        )
        self._flush_interval_s = config.flush_ms / 1000
        # The latest record of each key that has not been saved to the store yet.
        self._pending: dict[str, Record] = {
            entry.key: entry.record for entry in logged if entry.record is not None
        }
        self._read_cache = ReadCache(READ_CACHE_BYTES if isinstance(store, SqliteStore) else 0)
        # By name, because each write of a client session replaces the session's row.
        self._new_idempotency_rows: dict[str, IdempotencyRow] = {
            row[0]: row for entry in logged if (row := _idempotency_row(entry))
        }
        self._latest_use_us = 0
        # The last uses that have not been saved yet. The log has no times, but it has the order.
        self._new_uses = {
            entry.key: self._next_use_us() for entry in logged if entry.record is not None
        }
        self.usage: StoreUsage | None = None
        self._size_changes: deque[SizeChange] = deque()
        self._over_limit = asyncio.Event()
        if config.store_bytes is not None:
            self._size_changes = store.track_sizes()
            unsaved = [
                (key, value_info(record, self._new_uses[key]))
                for key, record in self._pending.items()
            ]
            self.usage = StoreUsage(config.store_bytes, [*self._size_changes, *unsaved])
            self._size_changes.clear()
        self._lease_ms = config.lease_ms
        self._epoch_record, self._epoch_path = epoch_record, config.data_dir / "started.json"
        stored = store.read_saved_state()
        self.restored = RestoredState(
            [
                *stored.applied,
                *(
                    (entry.source, entry.floor, entry.operation_id, entry.outcome)
                    for entry in logged
                    if entry.source
                ),
            ],
            [*stored.idempotency_rows, *self._new_idempotency_rows.values()],
        )
        self._has_origin = config.has_origin
        self._dropped_segment = 0
        self.appended = 0  # Position of the latest call to `append`.
        self.committed = 0  # Position up to which writes may be revealed.
        self._synced = 0  # Position up to which writes survive a power failure.
        self._keys_to_load: list[str] = []
        self._loads: set[asyncio.Task[None]] = set()
        self._load_slots = asyncio.Semaphore(MAX_CONCURRENT_LOADS)
        self._writer = writer
        self._reader = reader
        self._sync_now = asyncio.Event()
        self._store_now = asyncio.Event()
        self._save_lock = asyncio.Lock()
        self._checkpoint_lock = asyncio.Lock()
        self._transfer_lock = asyncio.Lock()  # Keeps deletions and imports in their order.
        self._epoch_lock = asyncio.Lock()
        self._load_now = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._on_failure: Callable[[BaseException], None] = _ignore
        self._on_committed: Callable[[], None] = lambda: None
        self._on_loaded: Callable[[Sequence[tuple[str, LoadResult]]], None] = _ignore
        self._applied_rows: Callable[[], list[AppliedRow]] = list

    @classmethod
    def open(cls, config: Config) -> MainMemory:
        """Recover the state from the data directory, which the caller has locked.

        Raises:
            ConfigError: A file is corrupt, or the store belongs to another node.
        """
        directory = config.data_dir
        previous = _read_epoch_record(directory / "started.json")
        longest_ms = max(config.lease_ms, previous.longest_lease_ms if previous else 0)
        epoch_record = EpochRecord(_next_epoch(previous.epoch if previous else 0), longest_ms)
        clock_record = load_clock_record(directory)
        clock = ClusterClock(clock_record, has_data=clock_record is None and previous is not None)
        reader = ExitSafeExecutor(1, "store-reader")
        writer = ExitSafeExecutor(1, "store-writer")
        write_log, logged = None, list[LogEntry]()
        try:
            reserve = DiskReserve.for_startup(directory)
            reserve.release()
            if config.store != "memory":
                write_log, logged = WriteLog.recover(directory, strict=config.fsync == "always")
            me = own_name(config)
            store = open_store(config, me, reader, writer, logged, clock.now_ms)
            sources = {row[0] for row in store.read_saved_state().applied}
            sources |= {entry.source for entry in logged}
            members_file = MembersFile.open(config, me, sources - {""})
            replication_file = ReplicationFile.open(
                config, epoch_record.epoch, is_new=previous is None
            )
            # This must be durable before the first grant. It keeps the longest earlier lease until
            # `reset_longest_lease` is called, because such a lease may still be valid.
            write_durably(directory / "started.json", msgspec.json.encode(epoch_record))
            reserve.allocate()
            if write_log is not None:
                write_log.reserve.allocate(MIN_FREE_BYTES)
        except OSError as e:
            raise ConfigError(f"{e.filename or directory}: {e.strerror or e}") from e
        wait_ms = previous.longest_lease_ms if previous else 0
        return cls(
            config,
            store,
            write_log,
            logged,
            epoch_record,
            wait_ms,
            members_file,
            replication_file,
            reader,
            writer,
            clock,
        )

    async def reset_longest_lease(self, lease_ms: int | None = None) -> None:
        """Record that all leases from before the restart have expired.

        The next start then waits only for `lease_ms`, which defaults to this run's lease.
        """
        longest_ms = self._lease_ms if lease_ms is None else lease_ms
        if self._epoch_record.longest_lease_ms != longest_ms:
            try:
                await self._update_epoch_record(
                    lambda epoch_record: EpochRecord(epoch_record.epoch, longest_ms)
                )
            except OSError as e:  # Harmless: the next start only waits longer.
                log.warning("%s: %s", self._epoch_path, e.strerror or e)

    async def next_epoch(self) -> int:
        """Store and return a new epoch, for a membership change or a failover."""
        await self._update_epoch_record(
            lambda old: EpochRecord(old.epoch + 1, old.longest_lease_ms)
        )
        await self.wait_for_epoch()
        return self.epoch

    async def wait_for_epoch(self) -> None:
        """Wait until the wall clock has passed the epoch, before any peer learns the epoch.

        This ensures that a restart on an empty disk gets a higher epoch, however soon it happens.
        The method does not wait for a clock that has been set back.
        """
        ahead_s = YEAR_2020_S + (self.epoch + 1) / 10 - time.time()
        if 0 < ahead_s < 1:
            await asyncio.sleep(ahead_s)

    async def _update_epoch_record(self, update: Callable[[EpochRecord], EpochRecord]) -> None:
        async with self._epoch_lock:  # A concurrent update could otherwise restore an old epoch.
            epoch_record = update(self._epoch_record)
            await self._in_writer(
                write_durably, self._epoch_path, msgspec.json.encode(epoch_record)
            )
            self._epoch_record, self.epoch = epoch_record, epoch_record.epoch

    async def _in_writer(self, function: Callable[..., T], *args: object) -> T:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._writer, lambda: function(*args))

    def start(
        self,
        *,
        on_committed: Callable[[], None],
        on_loaded: Callable[[Sequence[tuple[str, LoadResult]]], None],
        applied_rows: Callable[[], list[AppliedRow]],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        """Start the background tasks.

        Args:
            on_committed: Called when `committed` has advanced.
            on_loaded: Called with the records that were read in the background.
            applied_rows: Returns the operation outcomes to include in each save.
            on_failure: Called when a write or sync fails. The node must then stop, because
                acknowledged writes may not be durable.
        """
        self._on_committed, self._on_loaded = on_committed, on_loaded
        self._applied_rows, self._on_failure = applied_rows, on_failure
        keep_time = partial(run_clock, self.clock, self._data_dir, self._writer)
        self._tasks = [
            asyncio.create_task(self._report_failure(self._sync_loop), name="log sync"),
            asyncio.create_task(self._report_failure(self._checkpoint_loop), name="store writes"),
            asyncio.create_task(self._report_failure(self._load_loop), name="store reads"),
            asyncio.create_task(self._report_failure(keep_time), name="clock"),
        ]

    # --- Writing ---

    def append(self, entries: Sequence[LogEntry]) -> int:
        """Append `entries` to the log. If the disk is full, they are buffered.

        Returns:
            A position. The entries may be revealed once `committed` has reached it.

        Raises:
            OSError: The log cannot be written. The node must not send anything further.
        """
        self.clock.mark_in_use()
        if self._log is not None and self._uses_log:
            self._log.append(entries)
        for entry in entries:
            if entry.record is not None:
                self._pending[entry.key] = entry.record
                use_us = self._new_uses[entry.key] = self._next_use_us()
                if self.usage is not None:
                    self._record_size(self.usage, entry.key, value_info(entry.record, use_us))
            if entry.idempotency_key is not None and (row := _idempotency_row(entry)):
                self._new_idempotency_rows[row[0]] = row
        self.appended += 1
        if self._sync_every_write and self._log is not None:
            (self._store_now if self._write_through else self._sync_now).set()
        elif self._log is None or not self._log.has_backlog:
            self.committed = self.appended
            if self._log is not None and self._log.size > CHECKPOINT_BYTES:
                self._store_now.set()
        return self.appended

    def _next_use_us(self) -> int:
        """Return the cluster time in microseconds, or more, so that the results always increase."""
        self._latest_use_us = max(self._latest_use_us + 1, self.clock.now_ms() * 1000)
        return self._latest_use_us

    def record_use(self, key: str) -> None:
        """Make `key` the most recently used key, if its value counts toward `--store_bytes`."""
        if self.usage is not None and key in self.usage:
            use_us = self._new_uses[key] = self._next_use_us()
            self.usage.touch(key, use_us)

    def _record_size(self, usage: StoreUsage, key: str, value: ValueInfo | None) -> None:
        usage.update(key, value)
        if usage.excess_bytes > 0:
            self._over_limit.set()

    def _apply_size_changes(self) -> None:
        """Account for the values that the store has removed or imported."""
        while self._size_changes and self.usage is not None:
            key, value = self._size_changes.popleft()
            if key not in self._pending:  # An unsaved record is newer, and is already counted.
                self._record_size(self.usage, key, value)

    async def wait_until_over_limit(self) -> None:
        """Wait until the stored data exceeds `--store_bytes`."""
        while self.usage is None or self.usage.excess_bytes <= 0:
            self._over_limit.clear()
            await self._over_limit.wait()

    async def _sync_loop(self) -> None:
        """Sync the log every `flush_ms`, or immediately if a write is waiting for it."""
        write_log = self._log
        if write_log is None or not self._uses_log:
            return
        loop = asyncio.get_running_loop()
        while True:
            await _wait_and_clear(self._sync_now, self._flush_interval_s)
            if write_log.has_backlog:
                if not write_log.flush_backlog():
                    continue
                if not self._sync_every_write:
                    self._commit_up_to(self.appended)
            if self.appended > self._synced:
                # Group commit: entries appended during this sync share the next one.
                position = self.appended
                await loop.run_in_executor(self._writer, write_log.sync)
                self._synced = position
                if not self._write_through:
                    self._commit_up_to(position)

    async def _checkpoint_loop(self) -> None:
        """Save logged records every second, or immediately if a write is waiting for it."""
        loop = asyncio.get_running_loop()
        checkpoint_at = loop.time()  # Start immediately, to probe the origin.
        while True:
            interval_s = min(self._flush_interval_s, CHECKPOINT_INTERVAL_S)
            if self.is_unverified:
                interval_s = SWEEP_INTERVAL_S
            elif loop.time() >= checkpoint_at:
                if self._unsaved_count or self._store.needs_save or self._needs_sweep:
                    await self._checkpoint()
                self.store_checked = True
                if self._log is not None and self._is_full:
                    await loop.run_in_executor(
                        self._writer, self._log.reserve.allocate, MIN_FREE_BYTES
                    )
                checkpoint_at = loop.time() + CHECKPOINT_INTERVAL_S
                # One save removes a limited number of rows, so that it stays short.
                if self._needs_sweep and not (self._save_error or self._has_origin):
                    checkpoint_at, interval_s = loop.time(), SWEEP_INTERVAL_S
            elif self._write_through and self.appended > self.committed:
                await self._save()
            elif self._log is not None and self._log.size > CHECKPOINT_BYTES:
                await self._checkpoint()
            await _wait_and_clear(self._store_now, interval_s)

    @property
    def _needs_sweep(self) -> bool:
        return self._store.needs_sweep and not self.is_copying

    async def _checkpoint(self) -> bool:
        """Save all logged records to the store, and then delete their log segments.

        Returns:
            Whether the log no longer contains any entry that was appended before the call.
        """
        async with self._checkpoint_lock:
            write_log = self._log
            if write_log is None:
                return await self._save()
            # Do not rotate while saves fail, because old segments cannot be deleted.
            if self._save_error or not await self._rotate(write_log):
                await self._save()
                return False
            last_segment = write_log.previous_segment
            if not await self._save():
                return False
            if last_segment > self._dropped_segment:
                await self._in_writer(write_log.drop, last_segment)
                self._dropped_segment = last_segment
            return True

    async def _rotate(self, write_log: WriteLog) -> bool:
        """Start a new segment unless the current one is empty. Return False if that fails."""
        if not write_log.size:
            return True
        try:
            await self._in_writer(write_log.prepare)
        except OSError as e:  # No space or file descriptors. Keep using this segment.
            now_s = asyncio.get_running_loop().time()
            if text := self._log_limiter.filter(f"cannot create a log segment: {e}", now_s):
                log.warning("%s", text)
            return False
        if write_log.has_backlog:  # Rotating now would split a frame across two segments.
            return False
        write_log.rotate()
        await self._in_writer(write_log.sync)
        return True

    async def _save(self) -> bool:
        """Save the pending records. Return False if the store is unavailable."""
        async with self._save_lock:
            return await self._save_locked()

    async def _save_locked(self) -> bool:
        position, records = self.appended, list(self._pending.items())
        idempotency_rows = list(self._new_idempotency_rows.values())
        last_uses = self._new_uses.copy()
        batch = SaveBatch(
            records,
            self._applied_rows(),
            idempotency_rows,
            self.clock.now_ms(),
            not self.is_copying,
            last_uses,
        )
        try:
            await self._store.save(batch)
        except StoreUnavailableError as e:
            self._save_error = str(e)
            self._log_outage_change()
            return False
        self._save_error = ""
        self._log_outage_change()
        for key, record in records:
            self._read_cache.put(key, record)  # A newer record in `_pending` takes precedence.
            if self._pending.get(key) is record:
                del self._pending[key]
        for key, use_us in last_uses.items():
            if self._new_uses[key] == use_us:
                del self._new_uses[key]
        for row in idempotency_rows:
            if self._new_idempotency_rows.get(row[0]) is row:
                del self._new_idempotency_rows[row[0]]
        self._apply_size_changes()
        if self._write_through and not self._store.is_lagging:
            self._commit_up_to(position)
        return True

    @property
    def outage_reason(self) -> str:
        """The reason why the store is unavailable, or "" if it is available."""
        # A full disk is not an outage. `warnings` reports it instead.
        save_error = "" if self._save_error == DISK_FULL or self._is_full else self._save_error
        return save_error or self._store.outage_reason

    @property
    def warnings(self) -> Sequence[str]:
        """Descriptions of conditions that reduce durability or block writes."""
        full = [f"{DISK_FULL}: this home is rejecting writes"] if self._is_full else []
        return [*full, *self._store.warnings]

    @property
    def is_stalled(self) -> bool:
        """Whether the disk is full and the reserve was not enough for the writes in progress."""
        return self._log is not None and self._log.has_backlog

    @property
    def _is_full(self) -> bool:
        return self._log is not None and not self._log.reserve.is_allocated

    def _log_outage_change(self) -> None:
        reason = self.outage_reason
        if reason and reason != self._logged_outage:
            log.warning("the store is unavailable, keeping writes locally: %s", reason)
        elif self._logged_outage and not reason:
            log.info("the store is available again")
        self._logged_outage = reason

    @property
    def write_block_reason(self) -> str:
        """The reason why new writes must be rejected, or "" if they can be accepted."""
        # This runs for every batch of messages, so it avoids the other properties.
        if self._log is not None and not self._log.reserve.is_allocated:
            return f"{DISK_FULL} at the key's home"
        unsaved_count = len(self._pending) + len(self._new_idempotency_rows)
        if unsaved_count + self._store.pending_count < MAX_UNSAVED_KEYS:
            return ""
        reason = self.outage_reason or (self._store.pending_count and "it is rejecting some writes")
        return f"The store has been unavailable for too long: {reason}" if reason else ""

    @property
    def _unsaved_count(self) -> int:
        """The number of records and idempotency keys that have not been saved yet."""
        return len(self._pending) + len(self._new_idempotency_rows)

    def _commit_up_to(self, position: int) -> None:
        if position > self.committed:
            self.committed = position
            self._on_committed()

    # --- Reading ---

    def load(self, keys: Sequence[str]) -> list[tuple[str, LoadResult]]:
        """Return the records that are in memory, and load the others in the background."""
        in_memory: list[tuple[str, LoadResult]] = []
        for key in keys:
            self.record_use(key)
            record = self._pending.get(key) or self._read_cache.get(key)
            if record is not None:
                in_memory.append((key, record))
            elif isinstance(self._store, MemoryStore):
                in_memory.append((key, self._store.get(key)))
            else:
                self._keys_to_load.append(key)
                self._load_now.set()
        return in_memory

    async def peek(self, key: str) -> LoadResult:
        """Return the record of `key` without going through `on_loaded`."""
        try:
            return self._pending.get(key) or (await self._store.load((key,)))[0]
        except StoreUnavailableError as e:
            return e

    async def read_current(self, keys: Sequence[str]) -> list[Record | None] | None:
        """Return the records of `keys` as they are when this method returns.

        The result is None if the store is an origin or is unavailable.
        """
        if self._has_origin:
            return None
        async with self._save_lock:  # A save would remove newer records from `_pending`.
            try:
                stored = await self._store.load(keys)
            except StoreUnavailableError:
                return None
        records: list[Record | None] = []
        for key, record in zip(keys, stored, strict=True):
            if isinstance(record, StoreUnavailableError):
                return None
            records.append(self._pending.get(key) or record)
        return records

    @property
    def store(self) -> Store:
        """The backing store."""
        return self._store

    async def list_keys(self, prefix: str, after: str, limit: int) -> list[str]:
        """Return keys as `Store.list_keys` does, including those that are not saved yet."""
        # Take the unsaved keys first, because a save moves keys from there to the store.
        unsaved = await first_keys(self._pending, prefix, after, limit)
        return sorted({*unsaved, *await self._store.list_keys(prefix, after, limit)})[:limit]

    async def _load_loop(self) -> None:
        while True:
            await self._load_now.wait()
            self._load_now.clear()
            keys, self._keys_to_load = self._keys_to_load, []
            for start in range(0, len(keys), LOAD_CHUNK_SIZE):
                # Limit concurrency, because a few loads are enough to hide a remote store's
                # latency.
                await self._load_slots.acquire()
                chunk = keys[start : start + LOAD_CHUNK_SIZE]
                task = asyncio.ensure_future(self._report_failure(partial(self._load, chunk)))
                self._loads.add(task)
                task.add_done_callback(self._loads.discard)
                # Use a callback, because a task that is canceled before it starts does not run its
                # `finally` block.
                task.add_done_callback(lambda _: self._load_slots.release())

    async def _load(self, keys: Sequence[str]) -> None:
        records: Sequence[LoadResult]
        try:
            records = await self._store.load(keys)
        except StoreUnavailableError as e:  # The store could not record the values' versions.
            records = [e] * len(keys)
        self._log_outage_change()
        for key, record in zip(keys, records, strict=True):
            # A key cannot change while it is being loaded. Remember an absent key too, because a
            # miss is usually followed by a write, which loads the key again.
            if not isinstance(record, StoreUnavailableError):
                self._read_cache.put(key, record or ABSENT)
        # A record that was logged in the meantime is newer than the one that was read.
        self._on_loaded(
            [
                (key, self._pending.get(key) or record)
                for key, record in zip(keys, records, strict=True)
            ]
        )

    # --- Membership changes ---

    async def update_membership(
        self, update: Callable[[StoredMembership], StoredMembership]
    ) -> None:
        """Apply `update` to the contents of `members.json`, and store the result durably."""
        await self._in_writer(lambda: self.members_file.save(update(self.members_file.state)))

    async def keep_only(
        self, should_keep: Callable[[str], bool], is_needed: Callable[[], bool] = lambda: True
    ) -> None:
        """Delete keys that this node no longer stores, which would be stale if they returned.

        No such key may be written meanwhile. The work ends early once `is_needed` returns False.
        """
        async with self._transfer_lock:
            if is_needed():
                await self._empty_log()  # Recovery would otherwise restore the deleted keys.
                await self._retry(lambda: self._store.keep_only(should_keep, is_needed))
                self._read_cache = ReadCache(self._read_cache.max_bytes)

    async def set_aside(self) -> None:
        """Move all data to `OUTDATED_DIRECTORY`, replacing an earlier copy, and start empty."""
        directory = self._data_dir / OUTDATED_DIRECTORY
        async with self._transfer_lock:
            async with self._checkpoint_lock, self._save_lock:
                try:
                    await self._in_writer(self._copy_log, directory)
                except OSError as e:
                    log.warning("cannot keep a copy of the log in %s: %s", directory, e)
                unsaved, self._pending = self._pending, {}
                self._size_changes += [(key, None) for key in unsaved]
                self._new_idempotency_rows.clear()
                await self._retry(lambda: self._store.set_aside(directory))
            await self._empty_log()
            await self.set_version_floor(int(time.time() * 1000))

    def _copy_log(self, directory: Path) -> None:
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(mode=0o700)
        if self._log is not None:
            self._log.copy_to(directory)
        give_files_to_owner(self._data_dir)

    async def _empty_log(self) -> None:
        while not await self._checkpoint():  # noqa: ASYNC110 - a retry, for which no event exists
            await asyncio.sleep(STORE_RETRY_S)

    async def _save_all(self) -> None:
        while self._unsaved_count and not await self._save():  # noqa: ASYNC110 - a retry
            await asyncio.sleep(STORE_RETRY_S)

    async def _retry(self, operation: Callable[[], Awaitable[T]]) -> T:
        """Run an operation on the local file, and repeat it while that is busy or full."""
        while True:
            try:
                result = await operation()
            except StoreUnavailableError as e:
                now_s = asyncio.get_running_loop().time()
                if text := self._log_limiter.filter(f"will retry: {e}", now_s):
                    log.warning("%s", text)
                await asyncio.sleep(STORE_RETRY_S)
            else:
                self._apply_size_changes()
                return result

    def cancel_loads(self) -> None:
        """Cancel all loads, because their results may be stale after a membership change."""
        for task in self._loads:
            task.cancel()
        self._keys_to_load.clear()

    async def has(self, key: str) -> bool:
        """Return whether there is a record or a tombstone for `key`."""
        return key in self._pending or await self._retry(lambda: self._store.has(key))

    async def export_page(
        self, after: str, should_include: Callable[[str], bool]
    ) -> tuple[bytes, str | None, dict[str, int]]:
        """Return the result of `Store.export_page`, and the last uses of the page's keys."""
        if not after:  # Later writes either do not concern the receiver, or are sent to it.
            await self._save_all()
        keys: list[str] = []

        def include(key: str) -> bool:
            if is_included := should_include(key):
                keys.append(key)
            return is_included

        rows, next_cursor = await self._retry(lambda: self._store.export_page(after, include))
        last_uses = await self._retry(lambda: self._store.read_last_uses(keys))
        last_uses |= {key: self._new_uses[key] for key in keys if key in self._new_uses}
        return rows, next_cursor, last_uses

    async def import_page(self, rows: bytes, last_uses: LastUses) -> None:
        """Import a page from another home. Local records are newer and take precedence."""
        async with self._transfer_lock:
            await self._save_all()
            await self._retry(lambda: self._store.import_page(rows, last_uses))

    async def set_version_floor(self, version: int) -> None:
        """Raise the version floor after data has been lost, so that no version is reused."""
        await self._retry(lambda: self._store.set_version_floor(version))
        self._read_cache = ReadCache(self._read_cache.max_bytes)

    # --- Shutdown ---

    async def stop(self) -> None:
        """Stop the background tasks, and save the pending records if the store is available."""
        await self.cancel_tasks()
        try:
            if (self._unsaved_count or self._new_uses) and not self.is_unverified:
                await self._checkpoint()
        finally:
            await self._store.stop()

    async def cancel_tasks(self) -> None:
        """Cancel all loads, syncs and checkpoints."""
        for task in (*self._tasks, *self._loads):
            task.cancel()
        await asyncio.gather(*self._tasks, *self._loads, return_exceptions=True)

    def close(self) -> None:
        """Wait for the worker threads, whose jobs are short, and close the files."""
        self._writer.shutdown()
        self._reader.shutdown()
        self.replication_file.close()
        self._store.close()
        if self._log is not None:
            self._log.close()

    async def _report_failure(self, function: Callable[[], Awaitable[None]]) -> None:
        try:
            await function()
        except asyncio.CancelledError:
            raise
        except Exception as e:  # The callback stops the node.
            log.exception("main memory failed")
            self._on_failure(e)


def _next_epoch(previous: int) -> int:
    """Return an epoch above `previous` and above any epoch used on a lost disk.

    See `core/sequence.py` for why epochs follow the clock.
    """
    # A small epoch is a start count from the first release, whose sequence numbers had 11 more
    # counter bits. Scale it, so that new sequence numbers are above the old ones.
    if previous < 1 << 24:
        previous = (previous + 1) << 11
    return max(previous + 1, int((time.time() - YEAR_2020_S) * 10))


def _read_epoch_record(path: Path) -> EpochRecord | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=EpochRecord)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError) as e:
        raise ConfigError(f"{path} is not readable: {e}") from e


async def _wait_and_clear(event: asyncio.Event, timeout_s: float) -> None:
    """Wait until `event` is set or `timeout_s` has passed, and then clear the event."""
    try:
        async with asyncio.timeout(timeout_s):
            await event.wait()
    except TimeoutError:
        pass
    event.clear()


def _idempotency_row(entry: LogEntry) -> IdempotencyRow | None:
    idempotency_key, outcome = entry.idempotency_key, entry.outcome
    if idempotency_key is None or outcome is None:
        return None
    return idempotency_key.name, idempotency_key.fingerprint, entry.idempotency_expires_ms, outcome


def _ignore(_: object) -> None:
    pass
