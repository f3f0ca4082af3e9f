"""The home's durable state, which combines the write log and the backing store.

A write is first appended to the log. Once the log is as durable as the flags require, the node may
send the messages and responses that reveal the write. A periodic checkpoint saves all logged
records to the store and deletes the old log segments.

A read checks the records that have not been saved yet, then the read cache, and then the store,
which is accessed in a thread. The only disk I/O on the event loop is the unsynced write in
`append`.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TypeVar

import msgspec

from mesi_cache.config import Config, ConfigError
from mesi_cache.core.directory.idempotency import IdempotencyRow
from mesi_cache.core.records import Record
from mesi_cache.core.step import LogEntry
from mesi_cache.storage.disk_reserve import FULL, Reserve
from mesi_cache.storage.members_file import Kept, Roster, own_name
from mesi_cache.storage.origin_store import OriginStore
from mesi_cache.storage.origins import HttpOrigin, Origin
from mesi_cache.storage.read_cache import Recent
from mesi_cache.storage.redis_origin import RedisOrigin
from mesi_cache.storage.sqlite_store import SqliteFile, SqliteStore
from mesi_cache.storage.store import (
    AppliedRow,
    Loaded,
    MemoryStore,
    Restored,
    Saving,
    Store,
    StoreUnavailable,
)
from mesi_cache.storage.write_log import WriteLog
from mesi_cache.vendor.nodekit.observability.logs import RateLimitedLogger
from mesi_cache.vendor.nodekit.system.files import write_durably

log = logging.getLogger(__name__)
T = TypeVar("T")

CHECKPOINT_S = 1.0
CHECKPOINT_BYTES = 8 << 20
LOADS_AT_ONCE = 8
LOAD_CHUNK = 64
MOST_PENDING = 100_000
RECENT_BYTES = 16 << 20
ROOM_AGAIN = 1 << 20
YEAR_2020_S = 1_577_836_800


class Started(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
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
        started: Started,
        lease_wait_ms: int,
        roster: Roster,
        reader: ThreadPoolExecutor,
        writer: ThreadPoolExecutor,
    ) -> None:
        self.epoch = started.epoch
        self.roster = roster
        self.lease_wait_ms = lease_wait_ms  # How long leases from before the restart may last.
        self._trouble = ""  # Why the last save failed.
        self.has_asked = not store.due  # Whether the origin has been probed.
        self._said = ""
        self._sparing = RateLimitedLogger()
        self._store = store
        self._log = write_log
        # With back_unsafe, the log is only read, to recover entries from an earlier run.
        self._logs = write_log is not None and config.write_policy != "back_unsafe"
        self._through = config.write_policy == "through"
        self._immediate = self._through or (self._logs and config.fsync == "always")
        self._flush_s = config.flush_ms / 1000
        self._pending: dict[str, Record] = {
            line.key: line.record for line in logged if line.record is not None
        }
        self._recent = Recent(RECENT_BYTES if isinstance(store, SqliteStore) else 0)
        self._new_retries: list[IdempotencyRow] = [row for line in logged if (row := _retry(line))]
        self._lease_ms = config.lease_ms
        self._started, self._started_path = started, config.data_dir / "started.json"
        stored = store.restored()
        self.restored = Restored(
            [
                *stored.applied,
                *(
                    (line.source, line.floor, line.operation_id, line.outcome)
                    for line in logged
                    if line.source
                ),
            ],
            [*stored.retries, *self._new_retries],
        )
        self._appended = 0  # Number of calls to `append`.
        self.settled = 0  # Position up to which writes may be revealed.
        self._synced = 0  # Position up to which writes survive a power failure.
        self._wanted: list[str] = []
        self._loads: set[asyncio.Task[None]] = set()
        self._load_slots = asyncio.Semaphore(LOADS_AT_ONCE)
        self._writer = writer
        self._reader = reader
        self._wake = asyncio.Event()
        self._store_now = asyncio.Event()
        self._saving = asyncio.Lock()
        self._starting = asyncio.Lock()
        self._loading = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._failed: Callable[[BaseException], None] = _ignore
        self._on_settled: Callable[[], None] = lambda: None
        self._on_loaded: Callable[[Sequence[tuple[str, Loaded]]], None] = _ignore
        self._applied_rows: Callable[[], list[AppliedRow]] = list

    @classmethod
    def open(cls, config: Config) -> MainMemory:
        """Recover the state from the data directory, which the caller has locked.

        Raises:
            ConfigError: A file is corrupt, or the store belongs to another node.
        """
        directory = config.data_dir
        before = _read_started(directory / "started.json")
        longest_ms = max(config.lease_ms, before.longest_lease_ms if before else 0)
        started = Started(_next_epoch(before.epoch if before else 0), longest_ms)
        reader = ThreadPoolExecutor(1, "store-reader")
        writer = ThreadPoolExecutor(1, "store-writer")
        write_log, logged = None, list[LogEntry]()
        try:
            reserve = Reserve.to_start(directory)
            reserve.take()
            if config.store != "memory":
                write_log, logged = WriteLog.recover(directory, strict=config.fsync == "always")
            me = own_name(config)
            store = _open_store(config, me, reader, writer, logged)
            sources = {row[0] for row in store.restored().applied} | {x.source for x in logged}
            roster = Roster.open(config, me, sources - {""})
            # This must be durable before the first grant. It keeps the longest earlier lease until
            # `reset_longest_lease` is called, because such a lease may still be valid.
            write_durably(directory / "started.json", msgspec.json.encode(started))
            reserve.make()
            if write_log is not None:
                write_log.reserve.make(ROOM_AGAIN)
        except OSError as e:
            raise ConfigError(f"{directory}: {e.strerror or e}") from e
        wait_ms = before.longest_lease_ms if before else 0
        return cls(config, store, write_log, logged, started, wait_ms, roster, reader, writer)

    async def forget_lease(self, lease_ms: int | None = None) -> None:
        """Record that all leases from before the restart have expired.

        The next start then waits only for `lease_ms`, which defaults to this run's lease.
        """
        longest_ms = self._lease_ms if lease_ms is None else lease_ms
        if self._started.longest_lease_ms != longest_ms:
            try:
                await self._start_anew(lambda started: Started(started.epoch, longest_ms))
            except OSError as e:  # Harmless: the next start only waits longer.
                log.warning("%s: %s", self._started_path, e.strerror or e)

    async def next_epoch(self) -> int:
        """Store and return a new epoch, for a membership change."""
        await self._start_anew(lambda old: Started(old.epoch + 1, old.longest_lease_ms))
        await self.outlive_epoch()
        return self.epoch

    async def outlive_epoch(self) -> None:
        """Wait until the wall clock has passed the epoch, before any peer learns the epoch.

        This ensures that a restart on an empty disk gets a higher epoch, however soon it happens.
        The method does not wait for a clock that has been set back.
        """
        ahead_s = YEAR_2020_S + (self.epoch + 1) / 10 - time.time()
        if 0 < ahead_s < 1:
            await asyncio.sleep(ahead_s)

    async def _start_anew(self, change: Callable[[Started], Started]) -> None:
        async with self._starting:  # A concurrent update could otherwise restore an old epoch.
            started = change(self._started)
            await self._in_writer(write_durably, self._started_path, msgspec.json.encode(started))
            self._started, self.epoch = started, started.epoch

    async def _in_writer(self, work: Callable[..., T], *arguments: object) -> T:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._writer, lambda: work(*arguments))

    def start(
        self,
        *,
        on_settled: Callable[[], None],
        on_loaded: Callable[[Sequence[tuple[str, Loaded]]], None],
        applied_rows: Callable[[], list[AppliedRow]],
        failed: Callable[[BaseException], None],
    ) -> None:
        """Start the background tasks.

        Args:
            on_committed: Called when `committed` has advanced.
            on_loaded: Called with the records that were read in the background.
            applied_rows: Returns the operation outcomes to include in each save.
            on_failure: Called when a write or sync fails. The node must then stop, because
                acknowledged writes may not be durable.
        """
        self._on_settled, self._on_loaded = on_settled, on_loaded
        self._applied_rows, self._failed = applied_rows, failed
        self._tasks = [
            asyncio.create_task(self._guarded(self._keep_syncing), name="log sync"),
            asyncio.create_task(self._guarded(self._keep_storing), name="store writes"),
            asyncio.create_task(self._guarded(self._keep_loading), name="store reads"),
        ]

    # --- Writing ---

    def append(self, lines: Sequence[LogEntry]) -> int:
        """Append `entries` to the log. If the disk is full, they are buffered.

        Returns:
            A position. The entries may be revealed once `committed` has reached it.

        Raises:
            OSError: The log cannot be written. The node must not send anything further.
        """
        if self._log is not None and self._logs:
            self._log.append(lines)
        for line in lines:
            if line.record is not None:
                self._pending[line.key] = line.record
            if line.once is not None and (row := _retry(line)):
                self._new_retries.append(row)
        self._appended += 1
        if self._immediate and self._log is not None:
            (self._store_now if self._through else self._wake).set()
        elif self._log is None or not self._log.is_behind:
            self.settled = self._appended
            if self._log is not None and self._log.size > CHECKPOINT_BYTES:
                self._store_now.set()
        return self._appended

    async def _keep_syncing(self) -> None:
        """Sync the log every `flush_ms`, or immediately if a write is waiting for it."""
        write_log = self._log
        if write_log is None or not self._logs:
            return
        loop = asyncio.get_running_loop()
        while True:
            await _set_within(self._wake, self._flush_s)
            if write_log.is_behind:
                if not write_log.catch_up():
                    continue
                if not self._immediate:
                    self._reached(self._appended)
            if self._appended > self._synced:
                # Group commit: entries appended during this sync share the next one.
                position = self._appended
                await loop.run_in_executor(self._writer, write_log.sync)
                self._synced = position
                if not self._through:
                    self._reached(position)

    async def _keep_storing(self) -> None:
        """Save logged records every second, or immediately if a write is waiting for it."""
        loop = asyncio.get_running_loop()
        checkpoint_at = loop.time()  # Start immediately, to probe the origin.
        while True:
            if loop.time() >= checkpoint_at:
                if self._unsaved or self._store.due:
                    await self._checkpoint()
                self.has_asked = True
                if self._log is not None and self._is_full:
                    await loop.run_in_executor(self._writer, self._log.reserve.make, ROOM_AGAIN)
                checkpoint_at = loop.time() + CHECKPOINT_S
            elif self._through and self._appended > self.settled:
                await self._save()
            elif self._log is not None and self._log.size > CHECKPOINT_BYTES:
                await self._checkpoint()
            await _set_within(self._store_now, min(self._flush_s, CHECKPOINT_S))

    async def _checkpoint(self) -> None:
        """Save all logged records to the store, and then delete their log segments."""
        write_log = self._log
        # Do not rotate while saves fail, because old segments cannot be deleted.
        if write_log is None or self._trouble:
            await self._save()
            return
        loop = asyncio.get_running_loop()
        if write_log.size:
            try:
                await loop.run_in_executor(self._writer, write_log.prepare)
            except OSError as e:  # No space or file descriptors. Keep using this segment.
                if text := self._sparing.filter(f"cannot create a log segment: {e}", loop.time()):
                    log.warning("%s", text)
                await self._save()
                return
            if write_log.is_behind:  # Rotating now would split a frame across two segments.
                await self._save()
                return
            write_log.rotate()
            await loop.run_in_executor(self._writer, write_log.sync)
        upto, unsaved = write_log.ended, self._unsaved
        if await self._save() and unsaved:
            await loop.run_in_executor(self._writer, write_log.drop, upto)

    async def _save(self) -> bool:
        """Save the pending records. Return False if the store is unavailable."""
        async with self._saving:
            return await self._save_now()

    async def _save_now(self) -> bool:
        position, records = self._appended, list(self._pending.items())
        retries = list(self._new_retries)
        try:
            await self._store.save(
                Saving(records, self._applied_rows(), retries, time.time() * 1000)
            )
        except StoreUnavailable as e:
            self._trouble = str(e)
            self._tell_trouble()
            return False
        self._trouble = ""
        self._tell_trouble()
        for key, record in records:
            self._recent.put(key, record)  # A newer record in `_pending` takes precedence.
            if self._pending.get(key) is record:
                del self._pending[key]
        del self._new_retries[: len(retries)]
        if self._through and not self._store.lags:
            self._reached(position)
        return True

    @property
    def trouble(self) -> str:
        """The reason why the store is unavailable, or "" if it is available."""
        # A full disk is reported by `warnings`.
        mine = "" if self._trouble == FULL or self._is_full else self._trouble
        return mine or self._store.trouble

    @property
    def warnings(self) -> Sequence[str]:
        """Descriptions of conditions that reduce durability or block writes."""
        full = [f"{FULL}: this home is rejecting writes"] if self._is_full else []
        return [*full, *self._store.warnings]

    @property
    def is_stalled(self) -> bool:
        """Whether the disk is full and the reserve was not enough for the writes in progress."""
        return self._log is not None and self._log.is_behind

    @property
    def _is_full(self) -> bool:
        return self._log is not None and not self._log.reserve.is_there

    def _tell_trouble(self) -> None:
        trouble = self.trouble
        if trouble and trouble != self._said:
            log.warning("the store is unavailable, keeping writes locally: %s", trouble)
        elif self._said and not trouble:
            log.info("the store is available again")
        self._said = trouble

    @property
    def no_room(self) -> str:
        """The reason why new writes must be rejected, or "" if they can be accepted."""
        if self._is_full:
            return f"{FULL} at the key's home"
        if self._unsaved + self._store.owed < MOST_PENDING:
            return ""
        trouble = self.trouble or (self._store.owed and "it is rejecting some writes")
        return f"The store has been unavailable for too long: {trouble}" if trouble else ""

    @property
    def _unsaved(self) -> int:
        """The number of records and idempotency keys that have not been saved yet."""
        return len(self._pending) + len(self._new_retries)

    def _reached(self, position: int) -> None:
        if position > self.settled:
            self.settled = position
            self._on_settled()

    # --- Reading ---

    def load(self, keys: Sequence[str]) -> list[tuple[str, Loaded]]:
        """Return the records that are in memory, and load the others in the background."""
        known: list[tuple[str, Loaded]] = []
        for key in keys:
            record = self._pending.get(key) or self._recent.get(key)
            if record is not None:
                known.append((key, record))
            elif isinstance(self._store, MemoryStore):
                known.append((key, self._store.now(key)))
            else:
                self._wanted.append(key)
                self._loading.set()
        return known

    async def peek(self, key: str) -> Loaded:
        """Return the record of `key` without going through `on_loaded`."""
        return self._pending.get(key) or (await self._store.load((key,)))[0]

    async def _keep_loading(self) -> None:
        while True:
            await self._loading.wait()
            self._loading.clear()
            keys, self._wanted = self._wanted, []
            for start in range(0, len(keys), LOAD_CHUNK):
                # A few concurrent loads are enough to hide a remote store's latency.
                await self._load_slots.acquire()
                part = keys[start : start + LOAD_CHUNK]
                task = asyncio.ensure_future(self._guarded(partial(self._load, part)))
                self._loads.add(task)
                task.add_done_callback(self._loads.discard)
                # Use a callback, because a task that is canceled before it starts does not run its
                # `finally` block.
                task.add_done_callback(lambda _: self._load_slots.release())

    async def _load(self, keys: Sequence[str]) -> None:
        records: Sequence[Loaded]
        try:
            records = await self._store.load(keys)
        except StoreUnavailable as e:  # The versions of the loaded values could not be recorded.
            records = [e] * len(keys)
        self._tell_trouble()
        for key, record in zip(keys, records, strict=True):
            if isinstance(record, Record):  # A key cannot change while it is being loaded.
                self._recent.put(key, record)
        # A record that was logged in the meantime is newer than the one that was read.
        self._on_loaded(
            [(key, self._pending.get(key) or r) for key, r in zip(keys, records, strict=True)]
        )

    # --- Membership changes ---

    async def remember(self, change: Callable[[Kept], Kept]) -> None:
        """Apply `update` to the contents of `members.json`, and store the result durably."""
        await self._in_writer(lambda: self.roster.save(change(self.roster.kept)))

    async def keep_only(self, mine: Callable[[str], bool]) -> None:
        """Delete keys that have moved to another home, which would be stale if they returned."""
        await self._save()
        await self._store.keep_only(mine)
        self._recent = Recent(self._recent.most_bytes)

    def forget_loads(self) -> None:
        """Cancel all loads, because their results may be stale after a membership change."""
        for task in self._loads:
            task.cancel()
        self._wanted.clear()

    async def has(self, key: str) -> bool:
        """Return whether there is a record or a tombstone for `key`."""
        return key in self._pending or await self._store.has(key)

    async def page(self, after: str, theirs: Callable[[str], bool]) -> tuple[bytes, str | None]:
        """Export a page of rows for a handover. See `Store.page`."""
        if self._unsaved:
            await self._save()
        return await self._store.page(after, theirs)

    async def take_in(self, rows: bytes) -> None:
        """Import a page from another home. Local records are newer and take precedence."""
        await self._save()
        await self._store.take_in(rows)

    async def begin_versions_at(self, version: int) -> None:
        """Make keys without a record start above `version`, after data has been lost."""
        await self._store.begin_versions_at(version)
        self._recent = Recent(self._recent.most_bytes)

    # --- Shutdown ---

    async def stop(self) -> None:
        """Stop the background tasks, and save the pending records if the store is available."""
        await self.end_tasks()
        try:
            if self._unsaved:
                await self._checkpoint()
        finally:
            await self._store.stop()

    async def end_tasks(self) -> None:
        """Cancel all loads, syncs and checkpoints."""
        for task in (*self._tasks, *self._loads):
            task.cancel()
        await asyncio.gather(*self._tasks, *self._loads, return_exceptions=True)

    def close(self) -> None:
        """Wait for the worker threads, whose jobs are short, and close the files."""
        self._writer.shutdown()
        self._reader.shutdown()
        self._store.close()
        if self._log is not None:
            self._log.close()

    async def _guarded(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except asyncio.CancelledError:
            raise
        except Exception as e:  # The callback stops the node.
            log.exception("main memory failed")
            self._failed(e)


def _next_epoch(before: int) -> int:
    """Return an epoch above `previous` and above any epoch used on a lost disk.

    See `core/sequence.py` for why epochs follow the clock.
    """
    if before < 1 << 24:  # The first release counted starts and shifted them 11 bits further.
        before = (before + 1) << 11
    return max(before + 1, int((time.time() - YEAR_2020_S) * 10))


def _read_started(path: Path) -> Started | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=Started)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError) as e:
        raise ConfigError(f"{path} is not readable: {e}") from e


def _open_store(
    config: Config,
    me: str,
    reader: ThreadPoolExecutor,
    writer: ThreadPoolExecutor,
    logged: list[LogEntry],
) -> Store:
    if config.store == "memory":
        return MemoryStore()
    path = config.data_dir / "memory.db"
    if config.store.startswith(("redis://", "rediss://")):
        origin: Origin = RedisOrigin(config.store, config.max_body_bytes)
    elif config.store.startswith(("http://", "https://")):
        origin = HttpOrigin(config.store, config.max_body_bytes)
    else:
        path = Path(config.store.removeprefix("sqlite:") or path)
        return SqliteStore(SqliteFile(path, me, "sqlite"), reader, writer)
    name = config.store.rpartition("@")[2]  # Strip any password.
    return OriginStore(
        origin,
        SqliteFile(path, me, name),
        reader,
        writer,
        owner=me,
        careful=config.fsync == "always",
        logged=[(line.key, line.record) for line in logged if line.record is not None],
    )


async def _set_within(event: asyncio.Event, timeout_s: float) -> None:
    """Wait until `event` is set or `timeout_s` has passed, and then clear the event."""
    try:
        async with asyncio.timeout(timeout_s):
            await event.wait()
    except TimeoutError:
        pass
    event.clear()


def _retry(line: LogEntry) -> IdempotencyRow | None:
    once, outcome = line.once, line.outcome
    if once is None or outcome is None:
        return None
    return once.name, once.fingerprint, line.once_until_ms, outcome


def _ignore(_: object) -> None:
    pass
