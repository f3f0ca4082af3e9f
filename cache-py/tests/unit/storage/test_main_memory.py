"""Durability and crash recovery of the write log and main memory."""

from __future__ import annotations

import asyncio
import errno
import os
import time
from collections import deque
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path

import msgspec
import pytest

from mesi_cache import config
from mesi_cache.config import Config, ConfigError
from mesi_cache.core.records import IdempotencyKey, Incr, Outcome, Record
from mesi_cache.core.step import LogEntry
from mesi_cache.storage import main_memory
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.sqlite_store import SqliteFile
from mesi_cache.storage.store import LoadResult
from mesi_cache.storage.write_log import WriteLog
from mesi_cache.vendor.nodekit.system import files


def _line(number: int, key: str = "k") -> LogEntry:
    return LogEntry(key, Record(b"%d" % number, number), "a", number, 0, Outcome("done", number))


def _config(directory: Path, *flags: str) -> Config:
    directory.mkdir(exist_ok=True)
    address = "127.0.0.1:1"
    return config.parse([f"--addr={address}", "--id=a", f"--data_dir={directory}", *flags], {})


def _log_bytes(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.glob("log-*.bin"))


class Running:
    """A started `MainMemory` with callbacks that tests can wait on."""

    def __init__(self, settings: Config) -> None:
        self.memory = MainMemory.open(settings)
        self.settled = asyncio.Event()
        self.loaded: dict[str, LoadResult] = {}
        self.arrived = asyncio.Event()
        self.memory.start(
            on_committed=self.settled.set,
            on_loaded=self._on_loaded,
            applied_rows=lambda: [("a", 1, 2, Outcome("done", 2))],
            on_failure=lambda error: pytest.fail(str(error)),
        )

    def _on_loaded(self, records: Sequence[tuple[str, LoadResult]]) -> None:
        self.loaded.update(records)
        self.arrived.set()

    async def load(self, key: str) -> LoadResult:
        self.arrived.clear()
        known = dict(self.memory.load([key]))
        if key in known:
            return known[key]
        async with asyncio.timeout(20):
            await self.arrived.wait()
        return self.loaded.pop(key)

    async def crash(self) -> None:
        """Simulate a crash: stop all background work without saving anything."""
        for task in self.memory._tasks:
            task.cancel()
        await asyncio.gather(*self.memory._tasks, return_exceptions=True)
        self.memory.close()


def test_every_line_appended_comes_back_in_order(tmp_path: Path) -> None:
    log, lines = WriteLog.recover(tmp_path, strict=True)
    assert lines == []
    log.append([_line(1), _line(2)])
    log.append([_line(3)])
    log.close()
    log, lines = WriteLog.recover(tmp_path, strict=True)
    assert lines == [_line(1), _line(2), _line(3)]
    log.append([_line(4)])
    log.close()
    assert WriteLog.recover(tmp_path, strict=True)[1][-1] == _line(4)


def test_a_torn_end_is_cut_off_at_every_byte(tmp_path: Path) -> None:
    log, _ = WriteLog.recover(tmp_path, strict=True)
    log.append([_line(1), _line(2)])
    log.close()
    (path,) = tmp_path.glob("log-*.bin")
    whole = path.read_bytes()
    for cut in range(1, len(whole)):
        directory = tmp_path / str(cut)
        directory.mkdir()
        (directory / path.name).write_bytes(whole[:-cut])
        _, lines = WriteLog.recover(directory, strict=True)
        assert lines == [_line(1), _line(2)][: len(lines)]
        assert len(lines) == (1 if len(whole) - cut >= len(whole) // 2 else 0)


def test_damage_before_good_records_is_refused_where_everything_was_synced(tmp_path: Path) -> None:
    log, _ = WriteLog.recover(tmp_path, strict=True)
    log.append([_line(1), _line(2), _line(3)])
    log.close()
    (path,) = tmp_path.glob("log-*.bin")
    damaged = bytearray(path.read_bytes())
    damaged[len(damaged) // 2] ^= 0xFF
    path.write_bytes(damaged)
    with pytest.raises(ConfigError, match="damaged at byte"):
        WriteLog.recover(tmp_path, strict=True)


async def test_what_was_appended_survives_a_crash_before_any_sync(tmp_path: Path) -> None:
    settings = _config(tmp_path, "--flush_ms=60000")
    first = Running(settings)
    assert first.memory.append([_line(1), _line(2)]) <= first.memory.committed
    await first.crash()
    second = Running(settings)
    assert second.memory.epoch > first.memory.epoch
    assert await second.load("k") == Record(b"2", 2)
    assert ("a", 0, 2, Outcome("done", 2)) in second.memory.restored.applied
    await second.crash()


async def test_what_is_stored_needs_its_log_no_longer(tmp_path: Path) -> None:
    settings = _config(tmp_path)
    first = Running(settings)
    first.memory.append([_line(1), _line(2, "other")])
    await first.memory.stop()
    first.memory.close()
    assert _log_bytes(tmp_path) == 0
    second = Running(settings)
    assert await second.load("k") == Record(b"1", 1)
    assert await second.load("other") == Record(b"2", 2)
    assert await second.load("nothing") is None
    assert ("a", 1, 2, Outcome("done", 2)) in second.memory.restored.applied
    await second.crash()


async def test_what_was_stored_or_read_lately_is_known_at_once_and_is_the_newest(
    tmp_path: Path,
) -> None:
    running = Running(_config(tmp_path))
    memory = running.memory
    memory.append([_line(1)])
    assert await memory._save()
    assert not memory._pending
    assert dict(memory.load(["k"])) == {"k": Record(b"1", 1)}
    memory.append([_line(2)])
    assert dict(memory.load(["k"])) == {"k": Record(b"2", 2)}
    assert await memory._save()
    assert dict(memory.load(["k"])) == {"k": Record(b"2", 2)}
    await running.crash()
    again = Running(_config(tmp_path))
    again.memory._pending.clear()  # Discard the entries recovered from the log.
    assert await again.load("k") == Record(b"2", 2)
    assert dict(again.memory.load(["k"])) == {"k": Record(b"2", 2)}
    await again.crash()


async def test_with_fsync_always_nothing_is_told_before_it_is_durable(tmp_path: Path) -> None:
    running = Running(_config(tmp_path, "--fsync=always"))
    position = running.memory.append([_line(1)])
    assert running.memory.committed < position
    await asyncio.wait_for(running.settled.wait(), 20)
    assert running.memory.committed >= position
    await running.crash()


async def test_with_fsync_always_each_change_is_synced_in_whichever_segment_it_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(main_memory, "CHECKPOINT_S", 0.0)  # Rotate constantly.
    running = Running(_config(tmp_path, "--fsync=always", "--flush_ms=1"))
    memory, log = running.memory, running.memory._log
    assert log is not None
    durable: dict[object, int] = {}  # Segment name -> number of synced bytes.
    real_fsync = files.sync

    def fsync(fd: int) -> None:
        # Read `_file` before `_unsynced`, because the event loop may rotate concurrently.
        segments = [each for each in (log._file, *log._unsynced) if not each.closed]
        covered = {each.name: os.fstat(fd).st_size for each in segments if each.fileno() == fd}
        real_fsync(fd)
        durable.update(covered)

    monkeypatch.setattr(files, "sync", fsync)
    told: deque[tuple[int, object, int]] = deque()
    number = 0
    while len(durable) < 5 or told:
        if len(durable) < 5:
            number += 1
            position = memory.append([_line(number)])
            told.append((position, log._file.name, os.fstat(log._file.fileno()).st_size))
        while told and told[0][0] <= memory.committed:
            _, segment, end = told.popleft()
            assert durable.get(segment, 0) >= end
        await asyncio.sleep(0)
    await running.crash()


async def test_write_through_stores_before_it_tells(tmp_path: Path) -> None:
    running = Running(_config(tmp_path, "--write_policy=through"))
    position = running.memory.append([_line(1)])
    assert running.memory.committed < position
    await asyncio.wait_for(running.settled.wait(), 20)
    assert await running.memory._store.load(["k"]) == [Record(b"1", 1)]
    await running.crash()


async def test_main_memory_in_the_process_forgets(tmp_path: Path) -> None:
    settings = _config(tmp_path, "--store=memory")
    first = Running(settings)
    first.memory.append([_line(1)])
    assert await first.load("k") == Record(b"1", 1)
    await first.crash()
    second = Running(settings)
    assert await second.load("k") is None
    await second.crash()


def test_a_longer_lease_of_an_earlier_life_is_waited_for_until_it_is_over(tmp_path: Path) -> None:
    MainMemory.open(_config(tmp_path, "--lease_ms=5000")).close()
    second = MainMemory.open(_config(tmp_path, "--lease_ms=1000"))
    assert second.lease_wait_ms == 5000
    second.close()
    third = MainMemory.open(_config(tmp_path, "--lease_ms=1000"))
    assert third.lease_wait_ms == 5000  # The second run may have been too short.
    asyncio.run(third.reset_longest_lease())
    third.close()
    fourth = MainMemory.open(_config(tmp_path, "--lease_ms=1000"))
    assert fourth.lease_wait_ms == 1000
    fourth.close()


def test_a_store_of_another_member_is_refused(tmp_path: Path) -> None:
    store = f"--store=sqlite:{tmp_path / 'shared.db'}"
    MainMemory.open(_config(tmp_path / "one", store)).close()
    other = _config(tmp_path / "two", store)
    MainMemory.open(other).close()  # The same member can reopen it.
    stranger = config.parse(
        ["--addr=127.0.0.1:2", "--id=b", f"--data_dir={tmp_path / 'three'}", store], {}
    )
    (tmp_path / "three").mkdir()
    with pytest.raises(ConfigError, match="belongs to"):
        MainMemory.open(stranger)


@pytest.mark.parametrize("record", [Record(b"1", 1), None], ids=["done", "without effect"])
async def test_a_named_change_is_remembered_whether_it_is_in_the_log_or_stored(
    record: Record | None, tmp_path: Path
) -> None:
    settings = _config(tmp_path)
    once, outcome = IdempotencyKey.for_operation("mine", "k", Incr(1)), Outcome("done", 1, b"1")
    until_ms = int(time.time() * 1000) + 60_000
    line = LogEntry("k", record, "a", 7, 0, outcome, once, until_ms)
    row = ("mine", once.fingerprint, until_ms, outcome)
    first = Running(settings)
    first.memory.append([line])
    await first.crash()
    second = Running(settings)  # Recovers from the log.
    assert second.memory.restored.idempotency_rows == [row]
    await second.memory.stop()
    second.memory.close()
    assert _log_bytes(tmp_path) == 0
    third = Running(settings)  # Recovers from the store.
    assert third.memory.restored.idempotency_rows == [row]
    assert await third.load("k") == record
    await third.crash()


def test_a_rotation_while_sync_looks_at_the_segments_is_no_error(tmp_path: Path) -> None:
    log, _ = WriteLog.recover(tmp_path, strict=True)

    class RotatesWhenRead(list):
        def __getitem__(self, which):
            log.rotate()
            return super().__getitem__(which)

    log.append([_line(1)])
    log.prepare()
    log._unsynced = RotatesWhenRead()
    log.sync()
    log.close()
    again, lines = WriteLog.recover(tmp_path, strict=True)
    again.close()
    assert lines == [_line(1)]


class Died(BaseException):
    """Raised to stop a checkpoint as kill -9 would."""


@pytest.mark.parametrize("at", ["prepare", "rotate", "save", "drop", "in drop"])
@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
async def test_a_death_at_any_step_of_a_checkpoint_loses_nothing_and_brings_nothing_old_back(
    at: str, after: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = _config(tmp_path)
    first = Running(settings)
    memory = first.memory
    for task in memory._tasks:
        task.cancel()  # The test runs the checkpoints itself.
    once, until_ms = (
        IdempotencyKey.for_operation("mine", "k", Incr(1)),
        int(time.time() * 1000) + 60_000,
    )
    refused = Outcome("mismatch", 1)
    named = LogEntry("k", None, "a", 9, 0, refused, once, until_ms)
    memory.append([_line(1), _line(1, "other"), named])
    await memory._checkpoint()
    memory.append([_line(2)])

    def dies(kind: type, name: str) -> None:
        real = getattr(kind, name)

        def step(*args: object, **how: object) -> object:
            result = real(*args, **how) if after else None
            raise Died(result)

        monkeypatch.setattr(kind, name, step)

    if at == "save":
        dies(SqliteFile, "save")
    elif at == "in drop":
        dies(Path, "unlink")
    else:
        dies(WriteLog, at)
    with pytest.raises(Died):
        await memory._checkpoint()
    memory.append([_line(3)])  # Acknowledged just before the process dies.
    monkeypatch.undo()
    await first.crash()
    for _ in range(2):  # Crash again right after the first recovery.
        again = Running(settings)
        assert await again.load("k") == Record(b"3", 3)
        assert await again.load("other") == Record(b"1", 1)
        assert again.memory.restored.idempotency_rows[-1] == (
            "mine",
            once.fingerprint,
            until_ms,
            refused,
        )
        await again.crash()


class SmallDisk:
    """A log file with `free` bytes of space, and `reserved` more once the reserve is released."""

    def __init__(self, memory: MainMemory, room: int, more: int) -> None:
        assert memory._log is not None
        self._reserve, self._file = memory._log.reserve, memory._log._file
        self.room, self._more = room, more
        self._errors = cycle((errno.ENOSPC, errno.EFBIG, errno.EDQUOT))
        memory._log._file = self  # type: ignore[assignment]

    def write(self, data: memoryview) -> int:
        room = self.room + (0 if self._reserve.is_allocated else self._more)
        if room <= 0:
            raise OSError(next(self._errors), "no space left")
        written = self._file.write(data[:room])
        self.room -= written
        return written

    def __getattr__(self, name: str) -> object:
        return getattr(self._file, name)


@pytest.mark.parametrize("flag", ["--fsync=interval", "--fsync=always"])
async def test_a_full_disk_ends_what_was_begun_and_takes_nothing_new_until_there_is_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flag: str
) -> None:
    monkeypatch.setattr(main_memory, "CHECKPOINT_S", 3600)
    node = Running(_config(tmp_path, flag, "--flush_ms=5"))
    memory = node.memory
    await asyncio.sleep(0)  # Let the initial checkpoint run.
    one = len(msgspec.msgpack.encode(_line(1))) + 8
    disk = SmallDisk(memory, room=one + 3, more=one)

    async def told(position: int) -> None:
        for _ in range(10_000):
            if memory.committed >= position:
                return
            await asyncio.sleep(0.001)
        pytest.fail(f"position {position} was not committed")

    await told(memory.append([_line(1)]))
    assert (memory.write_block_reason, memory.warnings) == ("", [])
    await told(memory.append([_line(2)]))  # Fits after releasing the reserve.
    assert "disk is full" in memory.write_block_reason
    assert "disk is full" in memory.warnings[0]
    last = memory.append([_line(3)])  # Does not fit, so it is buffered.
    await asyncio.sleep(0.05)
    assert memory.committed == last - 1
    disk.room = 1 << 20
    await told(last)
    await node.crash()
    memory = MainMemory.open(_config(tmp_path, flag))
    assert memory.load(["k"]) == [("k", Record(b"3", 3))]
    assert memory.write_block_reason == ""
    memory.close()
