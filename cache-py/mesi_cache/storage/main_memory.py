"""What the home keeps, and when it may tell: log first, store later.

    append -> (durable as the flags say) -> the node may send and answer
    ... every now and then: checkpoint = everything logged goes to the store, old segments go

Reads look at what is not in the store yet, then at what was stored or read lately (read_cache.py), then
at the store, in a thread. The event loop never waits for a disk, except for the plain write of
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
    """Durable before anything is granted: which life this is, and how long a lease may be out."""

    epoch: int
    longest_lease_ms: int


class MainMemory:
    """The home's durable state. Made before the event loop runs; used on it."""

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
        self.lease_wait_ms = lease_wait_ms  # how long leases of an earlier life may still run
        self._trouble = ""  # why it does not take what was logged
        self.has_asked = not store.due  # whether a store elsewhere answers is known
        self._said = ""
        self._sparing = RateLimitedLogger()
        self._store = store
        self._log = write_log
        # Under back_unsafe the log is only read, for what an earlier life has left in it.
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
        self._appended = 0  # calls of append so far
        self.settled = 0  # of these, how many may be told about
        self._synced = 0  # of these, how many a power cut cannot take back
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
        """Recover from the data directory, which is locked and this node's own.

        Raises ConfigError (damaged files, a store of somebody else).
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
            # Before the first grant. A lease longer than ours may still be out: see forget_lease.
            write_durably(directory / "started.json", msgspec.json.encode(started))
            reserve.make()
            if write_log is not None:
                write_log.reserve.make(ROOM_AGAIN)
        except OSError as e:
            raise ConfigError(f"{directory}: {e.strerror or e}") from e
        wait_ms = before.longest_lease_ms if before else 0
        return cls(config, store, write_log, logged, started, wait_ms, roster, reader, writer)

    async def forget_lease(self, lease_ms: int | None = None) -> None:
        """Leases of earlier lives are over: the next start has to wait only for those of this, or
        for `lease_ms`."""
        longest_ms = self._lease_ms if lease_ms is None else lease_ms
        if self._started.longest_lease_ms != longest_ms:
            try:
                await self._start_anew(lambda started: Started(started.epoch, longest_ms))
            except OSError as e:  # a full disk: the next start waits longer than it needs to
                log.warning("%s: %s", self._started_path, e.strerror or e)

    async def next_epoch(self) -> int:
        """A new durable epoch, for a node that begins again without a restart."""
        await self._start_anew(lambda old: Started(old.epoch + 1, old.longest_lease_ms))
        await self.outlive_epoch()
        return self.epoch

    async def outlive_epoch(self) -> None:
        """Wait until the clock has passed the epoch, before a peer hears of it: a life on an
        emptied disk then begins above it, however soon. A clock that was set back is not waited
        for."""
        ahead_s = YEAR_2020_S + (self.epoch + 1) / 10 - time.time()
        if 0 < ahead_s < 1:
            await asyncio.sleep(ahead_s)

    async def _start_anew(self, change: Callable[[Started], Started]) -> None:
        async with self._starting:  # or a shorter lease would bring an older epoch back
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
        """Begin the background work. `on_settled` is called when `settled` has grown, `failed` when
        a write or sync went wrong: the node must stop, what it told may not be there."""
        self._on_settled, self._on_loaded = on_settled, on_loaded
        self._applied_rows, self._failed = applied_rows, failed
        self._tasks = [
            asyncio.create_task(self._guarded(self._keep_syncing), name="log sync"),
            asyncio.create_task(self._guarded(self._keep_storing), name="store writes"),
            asyncio.create_task(self._guarded(self._keep_loading), name="store reads"),
        ]

    # --- writing ------------------------------------------------------------------------------

    def append(self, lines: Sequence[LogEntry]) -> int:
        """Log `lines`. Returns a position: once `settled` has reached it, they may be told about.
        Raises OSError; then nothing may be told any more. (On a full disk they wait.)"""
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
        """What is in the log becomes durable: every `flush_ms`, or at once if somebody waits."""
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
                # Group commit: what gathers meanwhile shares the next sync.
                position = self._appended
                await loop.run_in_executor(self._writer, write_log.sync)
                self._synced = position
                if not self._through:
                    self._reached(position)

    async def _keep_storing(self) -> None:
        """What is in the log goes to the store, every second, or at once if somebody waits."""
        loop = asyncio.get_running_loop()
        checkpoint_at = loop.time()  # the first look at a store elsewhere shows whether it answers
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
        """Everything logged so far goes to the store, durably; then its log segments go."""
        write_log = self._log
        # No new segment while the old ones cannot go.
        if write_log is None or self._trouble:
            await self._save()
            return
        loop = asyncio.get_running_loop()
        if write_log.size:
            try:
                await loop.run_in_executor(self._writer, write_log.prepare)
            except OSError as e:  # a full disk, or no descriptor left: this segment will do
                if text := self._sparing.filter(f"no new segment of the log: {e}", loop.time()):
                    log.warning("%s", text)
                await self._save()
                return
            if write_log.is_behind:  # a record has only its beginning in this segment
                await self._save()
                return
            write_log.rotate()
            await loop.run_in_executor(self._writer, write_log.sync)
        upto, unsaved = write_log.ended, self._unsaved
        if await self._save() and unsaved:
            await loop.run_in_executor(self._writer, write_log.drop, upto)

    async def _save(self) -> bool:
        """Write back; False if the store does not take it now."""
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
            self._recent.put(key, record)  # what is newer than that stands in _pending
            if self._pending.get(key) is record:
                del self._pending[key]
        del self._new_retries[: len(retries)]
        if self._through and not self._store.lags:
            self._reached(position)
        return True

    @property
    def trouble(self) -> str:
        """Why the store does not answer; empty: it does."""
        mine = "" if self._trouble == FULL or self._is_full else self._trouble  # see `warnings`
        return mine or self._store.trouble

    @property
    def warnings(self) -> Sequence[str]:
        """In what the store promises less than it should, for people."""
        full = [f"{FULL}: this home takes no changes"] if self._is_full else []
        return [*full, *self._store.warnings]

    @property
    def is_stalled(self) -> bool:
        """The disk is full, and even the reserve has not been enough for what was begun."""
        return self._log is not None and self._log.is_behind

    @property
    def _is_full(self) -> bool:
        return self._log is not None and not self._log.reserve.is_there

    def _tell_trouble(self) -> None:
        trouble = self.trouble
        if trouble and trouble != self._said:
            log.warning("the store does not answer, what is written waits here: %s", trouble)
        elif self._said and not trouble:
            log.info("the store answers again")
        self._said = trouble

    @property
    def no_room(self) -> str:
        """Why no more changes can be kept; empty: they can."""
        if self._is_full:
            return f"{FULL} at the key's home"
        if self._unsaved + self._store.owed < MOST_PENDING:
            return ""
        trouble = self.trouble or (self._store.owed and "it does not take everything")
        return f"The store has been away for too long: {trouble}" if trouble else ""

    @property
    def _unsaved(self) -> int:
        """How much there is that the store has not got yet."""
        return len(self._pending) + len(self._new_retries)

    def _reached(self, position: int) -> None:
        if position > self.settled:
            self.settled = position
            self._on_settled()

    # --- reading ------------------------------------------------------------------------------

    def load(self, keys: Sequence[str]) -> list[tuple[str, Loaded]]:
        """What can be said at once; the other keys come through `on_loaded`."""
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
        """The record of `key`, for people."""
        return self._pending.get(key) or (await self._store.load((key,)))[0]

    async def _keep_loading(self) -> None:
        while True:
            await self._loading.wait()
            self._loading.clear()
            keys, self._wanted = self._wanted, []
            for start in range(0, len(keys), LOAD_CHUNK):
                # A store far away answers several at a time; a few are enough to keep it busy.
                await self._load_slots.acquire()
                part = keys[start : start + LOAD_CHUNK]
                task = asyncio.ensure_future(self._guarded(partial(self._load, part)))
                self._loads.add(task)
                task.add_done_callback(self._loads.discard)
                # Not in the task: one that is cancelled before it begins runs no `finally`.
                task.add_done_callback(lambda _: self._load_slots.release())

    async def _load(self, keys: Sequence[str]) -> None:
        records: Sequence[Loaded]
        try:
            records = await self._store.load(keys)
        except StoreUnavailable as e:  # what was found there could not be noted
            records = [e] * len(keys)
        self._tell_trouble()
        for key, record in zip(keys, records, strict=True):
            if isinstance(record, Record):  # a key is not changed while it is being loaded
                self._recent.put(key, record)
        # What was logged meanwhile is newer than what was read.
        self._on_loaded(
            [(key, self._pending.get(key) or r) for key, r in zip(keys, records, strict=True)]
        )

    # --- members that change ------------------------------------------------------------------

    async def remember(self, change: Callable[[Kept], Kept]) -> None:
        """Make the next list of members, or what is known of them, durable."""
        await self._in_writer(lambda: self.roster.save(change(self.roster.kept)))

    async def keep_only(self, mine: Callable[[str], bool]) -> None:
        """Forget the keys that others have been home of since: they would be old if they came
        back."""
        await self._save()
        await self._store.keep_only(mine)
        self._recent = Recent(self._recent.most_bytes)

    def forget_loads(self) -> None:
        """What is being read may be old by the time that it is asked for again."""
        for task in self._loads:
            task.cancel()
        self._wanted.clear()

    async def has(self, key: str) -> bool:
        """Is there a record of `key` here, be it of a deleted one?"""
        return key in self._pending or await self._store.has(key)

    async def page(self, after: str, theirs: Callable[[str], bool]) -> tuple[bytes, str | None]:
        """Some rows of keys that are `theirs` now, for `take_in` there, and where to go on."""
        if self._unsaved:
            await self._save()
        return await self._store.page(after, theirs)

    async def take_in(self, rows: bytes) -> None:
        """Store a page of another home. What has been written here since is newer, and stays."""
        await self._save()
        await self._store.take_in(rows)

    async def begin_versions_at(self, version: int) -> None:
        """Keys without a record begin above `version`: what was here before is lost."""
        await self._store.begin_versions_at(version)
        self._recent = Recent(self._recent.most_bytes)

    # --- the end ------------------------------------------------------------------------------

    async def stop(self) -> None:
        """Store what was logged, if the store takes it."""
        await self.end_tasks()
        try:
            if self._unsaved:
                await self._checkpoint()
        finally:
            await self._store.stop()

    async def end_tasks(self) -> None:
        """No more loads, syncs or checkpoints."""
        for task in (*self._tasks, *self._loads):
            task.cancel()
        await asyncio.gather(*self._tasks, *self._loads, return_exceptions=True)

    def close(self) -> None:
        """Wait for running work (it is short) and close the files."""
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
        except Exception as e:  # a disk that failed: whoever is told stops the node
            log.exception("main memory failed")
            self._failed(e)


def _next_epoch(before: int) -> int:
    """Above `before`, and above what this member has had on a disk that is lost (sequence.py)."""
    if before < 1 << 24:  # of the first release, which counted starts and shifted by 11 bits more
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
    name = config.store.rpartition("@")[2]  # without a password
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
    """Wait until somebody has set `event`, or `timeout_s` is over."""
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
