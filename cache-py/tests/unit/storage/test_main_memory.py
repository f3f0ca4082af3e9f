"""Durability and crash recovery of main memory, which is a write log in front of a store."""

import asyncio
import errno
import os
import sqlite3
import time
from collections import deque
from collections.abc import Sequence
from contextlib import closing
from itertools import cycle
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import msgspec
import pytest

from cache_support.fake_origin import FakeOrigin
from cache_support.processes import until
from mesi_cache import config
from mesi_cache.config import Config, ConfigError
from mesi_cache.core.records import IdempotencyKey, Incr, LogEntry, Outcome, Record
from mesi_cache.storage import store_factory
from mesi_cache.storage.database.sqlite_file import SqliteFile
from mesi_cache.storage.integrity.examination import examine
from mesi_cache.storage.log.log_reader import read_log
from mesi_cache.storage.log.write_log import WriteLog
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.records import checkpoints, transfer
from mesi_cache.storage.store import (
    EXPIRY_GRACE_MS,
    SWEEP_BATCH_SIZE,
    LoadResult,
    LogStart,
    StoreUnavailableError,
)
from mesi_cache.vendor.nodekit.lifecycle.facts import Condition
from mesi_cache.vendor.nodekit.system import files


def _entry(version: int, key: str = "k") -> LogEntry:
    """Return a log entry in which `version` also serves as the value and the operation ID."""
    return LogEntry(
        key, Record(b"%d" % version, version), "a", version, 0, Outcome("done", version)
    )


def _config(directory: Path, *flags: str) -> Config:
    directory.mkdir(exist_ok=True)
    address = "127.0.0.1:1"
    return config.parse([f"--addr={address}", "--id=a", f"--data_dir={directory}", *flags], {})


def _recover(directory: Path) -> tuple[WriteLog, list[LogEntry]]:
    contents = read_log(directory, LogStart())
    return WriteLog(directory, contents, LogStart(), 0), contents.entries


def _log_bytes(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.glob("log-*.bin"))


class RunningMemory:
    """A started `MainMemory` with callbacks that tests can wait on."""

    def __init__(self, settings: Config) -> None:
        self.memory = MainMemory.open(settings)
        self.committed = asyncio.Event()
        self.loaded: dict[str, LoadResult] = {}
        self.arrived = asyncio.Event()
        self.memory.start(
            SimpleNamespace(
                applied_rows=lambda: [("a", 1, 2, Outcome("done", 2))],
                may_save=lambda: True,
                may_collect=lambda: True,
                on_committed=self.committed.set,
                on_loaded=self._on_loaded,
                halt=lambda: pytest.fail("main memory has failed"),
            )
        )

    def _on_loaded(self, records: Sequence[tuple[str, LoadResult]]) -> None:
        self.loaded.update(records)
        self.arrived.set()

    async def load(self, key: str) -> LoadResult:
        """Load `key`, and wait for the result if it is not available immediately."""
        self.arrived.clear()
        known = dict(self.memory.loader.load([key]))
        if key in known:
            return known[key]
        async with asyncio.timeout(20):
            await self.arrived.wait()
        return self.loaded.pop(key)

    async def crash(self) -> None:
        """Simulate a crash: stop all background work without saving anything."""
        await self.memory.cancel_tasks()
        self.memory.close()


@pytest.mark.parametrize("crashes_in_write_back", [False, True])
async def test_logged_delete_is_expected_late_only_if_it_may_have_been_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, crashes_in_write_back: bool
) -> None:
    origin = FakeOrigin()
    monkeypatch.setattr(store_factory, "HttpOrigin", lambda *_: origin)
    settings = _config(tmp_path, "--store=http://127.0.0.1:1")
    with closing(MainMemory.open(settings)) as memory:
        memory.append([LogEntry("k", Record(None, 1))])
        if crashes_in_write_back:
            await memory.log.rotate()  # The first step of a checkpoint.
        memory.append([_entry(2)])
    with closing(MainMemory.open(settings)) as memory:
        assert await memory.checkpoints.checkpoint()
        assert bool(memory.store.file.read_records(["k"])) == crashes_in_write_back
        del origin.values["k"]
        expected = Record(b"2", 2) if crashes_in_write_back else Record(None, 3)
        assert await memory.loader.peek("k") == expected


def test_log_recovers_entries_in_order(tmp_path: Path) -> None:
    log, entries = _recover(tmp_path)
    assert entries == []
    log.append([_entry(1), _entry(2)])
    log.append([_entry(3)])
    log.close()
    log, entries = _recover(tmp_path)
    assert entries == [_entry(1), _entry(2), _entry(3)]
    log.append([_entry(4)])
    log.close()
    assert _recover(tmp_path)[1][-1] == _entry(4)


def test_torn_tail_is_discarded_at_every_offset(tmp_path: Path) -> None:
    log, _ = _recover(tmp_path)
    log.append([_entry(1), _entry(2)])
    log.close()
    (path,) = tmp_path.glob("log-*.bin")
    content = path.read_bytes()
    for removed_bytes in range(1, len(content)):
        directory = tmp_path / str(removed_bytes)
        directory.mkdir()
        (directory / path.name).write_bytes(content[:-removed_bytes])
        _, entries = _recover(directory)
        assert entries == [_entry(1), _entry(2)][: len(entries)]
        assert len(entries) == (1 if len(content) - removed_bytes >= len(content) // 2 else 0)


async def test_unsynced_entries_survive_process_crash(tmp_path: Path) -> None:
    settings = _config(tmp_path, "--fsync=interval", "--flush_ms=60000")
    first = RunningMemory(settings)
    assert first.memory.append([_entry(1), _entry(2)]) <= first.memory.log.committed
    await first.crash()
    second = RunningMemory(settings)
    assert second.memory.epoch_file.epoch > first.memory.epoch_file.epoch
    assert await second.load("k") == Record(b"2", 2)
    assert ("a", 0, 2, Outcome("done", 2)) in second.memory.restored.applied
    await second.crash()


async def test_stop_saves_records_and_empties_log(tmp_path: Path) -> None:
    settings = _config(tmp_path)
    first = RunningMemory(settings)
    first.memory.append([_entry(1), _entry(2, "other")])
    await first.memory.stop()
    first.memory.close()
    assert _log_bytes(tmp_path) == 0
    second = RunningMemory(settings)
    assert await second.load("k") == Record(b"1", 1)
    assert await second.load("other") == Record(b"2", 2)
    assert await second.load("nothing") is None
    assert ("a", 1, 2, Outcome("done", 2)) in second.memory.restored.applied
    await second.crash()


async def test_recent_records_load_synchronously_and_are_current(tmp_path: Path) -> None:
    running = RunningMemory(_config(tmp_path))
    memory = running.memory
    memory.append([_entry(1)])
    assert await memory.checkpoints.save()
    assert not memory.unsaved.records
    assert dict(memory.loader.load(["k"])) == {"k": Record(b"1", 1)}
    memory.append([_entry(2)])
    assert dict(memory.loader.load(["k"])) == {"k": Record(b"2", 2)}
    assert await memory.checkpoints.save()
    assert dict(memory.loader.load(["k"])) == {"k": Record(b"2", 2)}
    await running.crash()
    restarted = RunningMemory(_config(tmp_path))
    restarted.memory.unsaved.records.clear()  # Discard the entries recovered from the log.
    assert await restarted.load("k") == Record(b"2", 2)
    assert dict(restarted.memory.loader.load(["k"])) == {"k": Record(b"2", 2)}
    await restarted.crash()


async def test_absent_key_is_remembered_until_it_is_written(tmp_path: Path) -> None:
    running = RunningMemory(_config(tmp_path))
    memory = running.memory
    assert await running.load("k") is None
    assert dict(memory.loader.load(["k"])) == {"k": Record(None, 0)}
    memory.append([_entry(1)])
    assert await memory.checkpoints.save()
    assert dict(memory.loader.load(["k"])) == {"k": Record(b"1", 1)}
    await running.crash()


async def test_fsync_always_commits_only_after_sync(tmp_path: Path) -> None:
    running = RunningMemory(_config(tmp_path, "--fsync=always"))
    position = running.memory.append([_entry(1)])
    assert running.memory.log.committed < position
    await asyncio.wait_for(running.committed.wait(), 20)
    assert running.memory.log.committed >= position
    await running.crash()


async def test_fsync_always_syncs_rotated_segments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoints, "CHECKPOINT_INTERVAL_S", 0.0)  # Rotate constantly.
    running = RunningMemory(_config(tmp_path, "--fsync=always", "--flush_ms=1"))
    memory, log = running.memory, running.memory.log._segments
    assert log is not None
    durable: dict[object, int] = {}  # Segment name -> number of synced bytes.
    real_fsync = files.sync

    def fsync(fd: int) -> None:
        # Read `_file` before `_unsynced`, because the event loop may rotate concurrently.
        segments = [segment for segment in (log._file, *log._unsynced) if not segment.closed]
        covered = {
            segment.name: os.fstat(fd).st_size for segment in segments if segment.fileno() == fd
        }
        real_fsync(fd)
        durable.update(covered)

    monkeypatch.setattr(files, "sync", fsync)
    # Appends that are not committed yet: (log position, segment name, end offset in the segment).
    unconfirmed: deque[tuple[int, object, int]] = deque()
    number = 0
    while len(durable) < 5 or unconfirmed:
        if len(durable) < 5:
            number += 1
            position = memory.append([_entry(number)])
            unconfirmed.append((position, log._file.name, os.fstat(log._file.fileno()).st_size))
        while unconfirmed and unconfirmed[0][0] <= memory.log.committed:
            _, segment, end = unconfirmed.popleft()
            assert durable.get(segment, 0) >= end
        await asyncio.sleep(0)
    await running.crash()


async def test_log_is_synced_before_a_save(tmp_path: Path) -> None:
    """Recovery would otherwise undo a write whose saved outcome reports it as done."""
    running = RunningMemory(_config(tmp_path, "--fsync=always"))
    memory = running.memory
    await memory.cancel_tasks()  # Only the save can sync the log now.
    position = memory.append([_entry(1)])
    assert await memory.checkpoints.save()
    assert memory.log.committed == position
    await running.crash()


async def test_write_through_commits_only_after_save(tmp_path: Path) -> None:
    running = RunningMemory(_config(tmp_path, "--write_policy=through"))
    position = running.memory.append([_entry(1)])
    assert running.memory.log.committed < position
    await asyncio.wait_for(running.committed.wait(), 20)
    assert await running.memory.store.load(["k"]) == [Record(b"1", 1)]
    await running.crash()


async def test_memory_store_is_lost_on_restart(tmp_path: Path) -> None:
    settings = _config(tmp_path, "--store=memory")
    first = RunningMemory(settings)
    first.memory.append([_entry(1)])
    assert await first.load("k") == Record(b"1", 1)
    await first.crash()
    second = RunningMemory(settings)
    assert await second.load("k") is None
    await second.crash()


def test_longest_lease_is_kept_until_reset(tmp_path: Path) -> None:
    MainMemory.open(_config(tmp_path, "--lease_ms=5000")).close()
    second = MainMemory.open(_config(tmp_path, "--lease_ms=1000"))
    assert second.epoch_file.lease_wait_ms == 5000
    second.close()
    third = MainMemory.open(_config(tmp_path, "--lease_ms=1000"))
    # The second run may have ended before the first run's leases expired.
    assert third.epoch_file.lease_wait_ms == 5000
    asyncio.run(third.epoch_file.reset_longest_lease())
    third.close()
    fourth = MainMemory.open(_config(tmp_path, "--lease_ms=1000"))
    assert fourth.epoch_file.lease_wait_ms == 1000
    fourth.close()


def test_store_of_another_member_is_rejected(tmp_path: Path) -> None:
    store = f"--store=sqlite:{tmp_path / 'shared.db'}"
    MainMemory.open(_config(tmp_path / "one", store)).close()
    same_member = _config(tmp_path / "two", store)
    MainMemory.open(same_member).close()  # The same member can reopen it.
    other_member = config.parse(
        ["--addr=127.0.0.1:2", "--id=b", f"--data_dir={tmp_path / 'three'}", store], {}
    )
    (tmp_path / "three").mkdir()
    with pytest.raises(ConfigError, match="belongs to"):
        MainMemory.open(other_member)


@pytest.mark.parametrize("record", [Record(b"1", 1), None], ids=["done", "without effect"])
async def test_idempotency_key_is_recovered_from_log_and_store(
    record: Record | None, tmp_path: Path
) -> None:
    settings = _config(tmp_path)
    idempotency_key, outcome = (
        IdempotencyKey.for_operation("request-1", "k", Incr(1)),
        Outcome("done", 1, b"1"),
    )
    until_ms = int(time.time() * 1000) + 60_000
    entry = LogEntry("k", record, "a", 7, 0, outcome, idempotency_key, until_ms)
    row = ("request-1", idempotency_key.fingerprint, until_ms, outcome)
    first = RunningMemory(settings)
    first.memory.append([entry])
    await first.crash()
    second = RunningMemory(settings)  # Recovers from the log.
    assert second.memory.restored.idempotency_rows == [row]
    await second.memory.stop()
    second.memory.close()
    assert _log_bytes(tmp_path) == 0
    third = RunningMemory(settings)  # Recovers from the store.
    assert third.memory.restored.idempotency_rows == [row]
    assert await third.load("k") == record
    await third.crash()


def test_rotation_during_sync_is_safe(tmp_path: Path) -> None:
    log, _ = _recover(tmp_path)

    class RotatesWhenRead(list):
        """A list that rotates the log whenever it is indexed, to force a rotation during `sync`."""

        def __getitem__(self, index):
            log.rotate()
            return super().__getitem__(index)

    log.append([_entry(1)])
    log.prepare()
    log._unsynced = RotatesWhenRead()
    log.sync()
    log.close()
    restarted, entries = _recover(tmp_path)
    restarted.close()
    assert entries == [_entry(1)]


class SimulatedCrash(BaseException):
    """Raised to stop a checkpoint as kill -9 would."""


@pytest.mark.parametrize("crash_point", ["prepare", "rotate", "save", "drop", "unlink"])
@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
async def test_crash_at_any_checkpoint_step_loses_nothing(
    crash_point: str, after: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = _config(tmp_path)
    first = RunningMemory(settings)
    memory = first.memory
    await memory.cancel_tasks()  # The test runs the checkpoints itself.
    idempotency_key, until_ms = (
        IdempotencyKey.for_operation("request-1", "k", Incr(1)),
        int(time.time() * 1000) + 60_000,
    )
    mismatch = Outcome("mismatch", 1)
    idempotent = LogEntry("k", None, "a", 9, 0, mismatch, idempotency_key, until_ms)
    memory.append([_entry(1), _entry(1, "other"), idempotent])
    await memory.checkpoints.checkpoint()
    memory.append([_entry(2)])

    def crash_in(cls: type, name: str) -> None:
        """Make the method `name` raise `SimulatedCrash`, before or after it has run."""
        real = getattr(cls, name)

        def step(*args: object, **kwargs: object) -> object:
            result = real(*args, **kwargs) if after else None
            raise SimulatedCrash(result)

        monkeypatch.setattr(cls, name, step)

    if crash_point == "save":
        crash_in(SqliteFile, "save")
    elif crash_point == "unlink":
        crash_in(Path, "unlink")
    else:
        crash_in(WriteLog, crash_point)
    with pytest.raises(SimulatedCrash):
        await memory.checkpoints.checkpoint()
    memory.append([_entry(3)])  # Acknowledged just before the process dies.
    monkeypatch.undo()
    await first.crash()
    for _ in range(2):  # Crash again right after the first recovery.
        restarted = RunningMemory(settings)
        assert await restarted.load("k") == Record(b"3", 3)
        assert await restarted.load("other") == Record(b"1", 1)
        assert restarted.memory.restored.idempotency_rows[-1] == (
            "request-1",
            idempotency_key.fingerprint,
            until_ms,
            mismatch,
        )
        await restarted.crash()


class SmallDisk:
    """A log file with `free` bytes of space, and `reserved` more once the reserve is released."""

    def __init__(self, memory: MainMemory, free: int, reserved: int) -> None:
        assert memory.log._segments is not None
        self._reserve, self._file = memory.log._segments.reserve, memory.log._segments._file
        self.free, self._reserved = free, reserved
        self._errors = cycle((errno.ENOSPC, errno.EFBIG, errno.EDQUOT))
        memory.log._segments._file = self  # type: ignore[assignment]

    def write(self, data: memoryview) -> int:
        free = self.free + (0 if self._reserve.is_allocated else self._reserved)
        if free <= 0:
            raise OSError(next(self._errors), "no space left")
        written = self._file.write(data[:free])
        self.free -= written
        return written

    def __getattr__(self, name: str) -> object:
        return getattr(self._file, name)


@pytest.mark.parametrize("flag", ["--fsync=interval", "--fsync=always"])
async def test_full_disk_finishes_pending_writes_and_blocks_new_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flag: str
) -> None:
    monkeypatch.setattr(checkpoints, "CHECKPOINT_INTERVAL_S", 3600)
    node = RunningMemory(_config(tmp_path, flag, "--flush_ms=5"))
    memory = node.memory
    await asyncio.sleep(0)  # Let the initial checkpoint run.
    frame_size = len(msgspec.msgpack.encode(_entry(1))) + 8  # Includes the frame header.
    disk = SmallDisk(memory, free=frame_size + 3, reserved=frame_size)

    async def wait_committed(position: int) -> None:
        for _ in range(10_000):
            if memory.log.committed >= position:
                return
            await asyncio.sleep(0.001)
        pytest.fail(f"position {position} was not committed")

    await wait_committed(memory.append([_entry(1)]))
    assert (memory.write_block_reason, memory.warnings) == ("", [])
    await wait_committed(memory.append([_entry(2)]))  # Fits after releasing the reserve.
    assert "disk is full" in memory.write_block_reason
    assert "disk is full" in memory.warnings[0]
    last = memory.append([_entry(3)])  # Does not fit, so it is buffered.
    await asyncio.sleep(0.05)
    assert memory.log.committed == last - 1
    assert not await memory.checkpoints.save()  # Recovery would replace the record with version 2.
    disk.free = 1 << 20
    await wait_committed(last)
    await node.crash()
    memory = MainMemory.open(_config(tmp_path, flag))
    assert memory.loader.load(["k"]) == [("k", Record(b"3", 3))]
    assert memory.write_block_reason == ""
    memory.close()


@pytest.mark.parametrize("flag", ["--fsync=interval", "--fsync=always"])
async def test_busy_sqlite_file_is_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flag: str
) -> None:
    monkeypatch.setattr(checkpoints, "CHECKPOINT_INTERVAL_S", 0.01)
    running = RunningMemory(_config(tmp_path, flag))
    memory = running.memory

    async def has_outage() -> bool:
        return "locked" in memory.checkpoints.outage_reason

    with closing(sqlite3.connect(tmp_path / "memory.db", isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        memory.append([_entry(1), _entry(1, "moved")])
        await until(has_outage, "a save has failed")
        running.committed.clear()
        position = memory.append([_entry(2)])
        if memory.log.committed < position:  # Writes are still acknowledged, from the log.
            await running.committed.wait()
        deletion = asyncio.ensure_future(
            memory.transfer.keep_only(lambda keys: {*keys} - {"moved"})
        )
        other.execute("ROLLBACK")
        await deletion
        assert other.execute("SELECT key, version FROM main_memory").fetchall() == [("k", 2)]
    assert not memory.checkpoints.outage_reason
    await running.crash()


@pytest.mark.parametrize("flags", [[], ["--store=memory"]], ids=["sqlite", "memory"])
async def test_expired_values_are_swept_without_traffic(tmp_path: Path, flags: list[str]) -> None:
    running = RunningMemory(_config(tmp_path, *flags, "--store_bytes=1000000000"))
    memory, keys = running.memory, [f"k{number}" for number in range(3 * SWEEP_BATCH_SIZE)]
    # The values become due for removal only after the first save.
    expires_ms = int(time.time() * 1000) - EXPIRY_GRACE_MS + 300
    memory.append([LogEntry(key, Record(b"1", 1, expires_ms)) for key in keys])

    async def is_empty() -> bool:
        return memory.unsaved.usage is not None and memory.unsaved.usage.total_bytes == 0

    await until(is_empty, "all expired values are removed")
    assert not await memory.transfer.has(keys[-1])
    assert await memory.loader.peek(keys[-1]) == Record(None, 1)  # Its version is not reused.
    await running.crash()


async def test_deleted_keys_and_their_idempotency_keys_stay_deleted_after_a_crash(
    tmp_path: Path,
) -> None:
    running = RunningMemory(_config(tmp_path))
    for key in ("kept", "moved"):
        outcome, idempotency_key = Outcome("done", 1, None, key), IdempotencyKey(key, "print")
        entry = LogEntry(key, Record(b"1", 1), "a", 1, 0, outcome, idempotency_key, 1 << 60)
        running.memory.append([entry])
    await running.memory.transfer.keep_only(lambda _: ["kept"])
    await running.crash()
    running = RunningMemory(_config(tmp_path))
    assert [await running.load(key) for key in ("kept", "moved")] == [Record(b"1", 1), None]
    assert [row[0] for row in running.memory.restored.idempotency_rows] == ["kept"]
    await running.crash()


async def test_failed_load_is_not_cached_as_a_missing_key(tmp_path: Path) -> None:
    first = RunningMemory(_config(tmp_path))
    first.memory.append([_entry(1)])
    await first.memory.checkpoints.empty_log()
    await first.crash()
    second, error = RunningMemory(_config(tmp_path)), StoreUnavailableError("busy")
    for failure in ({"side_effect": error}, {"return_value": [error]}):
        with mock.patch.object(second.memory.store, "load", **failure):
            assert await second.load("k") is error
            assert await second.memory.loader.peek("k") is error
            assert await second.memory.loader.read_current(["k"]) is None
    assert await second.load("k") == Record(b"1", 1)
    await second.crash()


async def test_import_rejects_invalid_pages_and_waits_for_space(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(transfer, "STORE_RETRY_S", 0)
    with closing(MainMemory.open(_config(tmp_path / "source"))) as source:
        source.append([_entry(1)])
        cursor, last_uses = "", {}
        while "k" not in last_uses:
            assert cursor is not None
            rows, cursor, last_uses = await source.transfer.export_page(cursor, list)
    with closing(MainMemory.open(_config(tmp_path / "target"))) as target:
        with pytest.raises(ConfigError):
            await target.transfer.import_page(b"invalid", {})
        target.log.headroom_bytes = 0
        is_needed = mock.Mock(return_value=True)
        task = asyncio.create_task(target.transfer.import_page(rows, last_uses, is_needed))
        while is_needed.call_count < 5 and not task.done():  # noqa: ASYNC110 - nothing to await
            await asyncio.sleep(0)
        assert not await target.transfer.has("k")
        target.log.headroom_bytes = 1 << 20
        await task
        assert await target.loader.peek("k") == Record(b"1", 1)


async def test_examination_distinguishes_damage_from_a_temporary_error(tmp_path: Path) -> None:
    with closing(MainMemory.open(_config(tmp_path))) as memory:
        await memory.update_membership(lambda state: state)
        memory.append([_entry(1)])
        await memory.checkpoints.empty_log()
    database = tmp_path / "memory.db"
    assert examine(tmp_path, None).inspection.condition is Condition.INTACT
    error = OSError(errno.EMFILE, "injected")
    with mock.patch("mesi_cache.storage.integrity.inspection.read_log", side_effect=error):
        assert examine(tmp_path, None).inspection.condition is Condition.UNREADABLE
    damaged = database.read_bytes()[:4096]
    database.write_bytes(damaged)
    assert examine(tmp_path, None).inspection.condition is Condition.DAMAGED
    assert database.read_bytes() == damaged
