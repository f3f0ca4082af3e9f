"""Tests of the mechanisms with which a node observes its disk."""

import asyncio
import errno
import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

from nodekit.lifecycle.disk import errors, windows
from nodekit.lifecycle.disk.condition import DiskReport
from nodekit.lifecycle.disk.copy_hint import CopyHint
from nodekit.lifecycle.disk.errors import ErrorKind, classify_read, classify_write
from nodekit.lifecycle.disk.file_watch import FileWatch
from nodekit.lifecycle.disk.latency import RecentLatency, StallTimer
from nodekit.lifecycle.disk.scan import ScanSchedule
from nodekit.lifecycle.disk.space import ReserveFile
from nodekit.system.sqlite import IOERR_CORRUPTFS
from testkit.file_systems import placeholder_inodes, sqlite_error

FULL, DAMAGED, TEMPORARY, FATAL = ErrorKind
posix_only = pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX file semantics")


@pytest.mark.parametrize(
    ("error", "of_read", "of_write"),
    [
        (OSError(errno.EDQUOT, ""), FULL, FULL),
        (OSError(errno.EIO, ""), DAMAGED, FATAL),
        (OSError(errno.EMFILE, ""), TEMPORARY, TEMPORARY),
        (OSError(errno.ETIMEDOUT, ""), TEMPORARY, FATAL),
        (sqlite_error(sqlite3.SQLITE_IOERR_WRITE), FULL, FULL),
        (sqlite_error(sqlite3.SQLITE_IOERR_FSYNC), TEMPORARY, FATAL),
        (sqlite_error(IOERR_CORRUPTFS), DAMAGED, DAMAGED),
        (sqlite_error(sqlite3.SQLITE_CONSTRAINT_UNIQUE), DAMAGED, DAMAGED),
        (sqlite_error(sqlite3.SQLITE_BUSY_RECOVERY), TEMPORARY, TEMPORARY),
        (sqlite3.ProgrammingError("closed"), TEMPORARY, FATAL),
    ],
)
def test_errors_are_classified(error, of_read, of_write):
    assert (classify_read(error), classify_write(error)) == (of_read, of_write)


@pytest.mark.parametrize(
    ("number", "code", "kind"),
    [
        (errno.EACCES, 23, DAMAGED),
        (errno.EINVAL, 1117, DAMAGED),
        (errno.EACCES, 32, TEMPORARY),
        (errno.EACCES, None, TEMPORARY),
    ],
)
def test_bad_sector_differs_from_busy_file_on_windows(tmp_path, monkeypatch, number, code, kind):
    monkeypatch.setattr(errors, "sys", SimpleNamespace(platform="win32"))
    monkeypatch.setattr(windows, "find_read_error", lambda _: code)
    assert classify_read(OSError(number, ""), tmp_path / "log") is kind


@pytest.fixture
def database(tmp_path):
    with closing(sqlite3.connect(tmp_path / "db", isolation_level=None)) as connection:
        connection.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (x)")
        yield connection


def test_invalid_text_is_damage(database):
    with pytest.raises(errors.SQLITE_ERRORS) as caught:
        database.execute("SELECT CAST(x'ff' AS TEXT)").fetchall()
    assert errors.indicates_damage(caught.value)


@pytest.mark.parametrize("can_allocate", [True, False])
def test_reserve_is_released_in_parts_and_refilled(tmp_path, monkeypatch, can_allocate):
    if not can_allocate:
        monkeypatch.delattr(os, "posix_fallocate", raising=False)
    reserve = ReserveFile(tmp_path / "reserve")
    assert not reserve.fill(1000, min_free_bytes=1 << 60)
    assert (reserve.fill(1000), reserve.size_bytes()) == (True, 1000)
    assert (reserve.release(300), reserve.size_bytes()) == (True, 700)
    assert (reserve.release_for_startup(100), reserve.size_bytes()) == (False, 700)
    assert (reserve.fill(1000), reserve.size_bytes()) == (True, 1000)
    assert (reserve.release(), reserve.release()) == (True, False)


def test_reserve_detects_a_quota(tmp_path, monkeypatch):
    def exceed_quota(descriptor, *_):
        os.write(descriptor, b"partial")
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    reserve = ReserveFile(tmp_path / "reserve")
    reserve.fill(1000)
    monkeypatch.setattr(os, "posix_fallocate", exceed_quota, raising=False)
    assert (reserve.fill(2000), reserve.size_bytes()) == (False, 1000)
    assert (reserve.release_for_startup(100), reserve.size_bytes()) == (True, 900)


def test_pause_of_the_process_is_not_a_stall():
    timer = StallTimer(max_tick_ms=100)
    ticks = [(0, 1), (50, 1), (9000, 1), (9050, 2), (9100, None), (9150, None)]
    assert [timer.tick(*tick) for tick in ticks] == [0, 50, 150, 0, 0, 0]


def test_peak_lasts_until_recovery_or_the_end_of_its_window():
    latency = RecentLatency(noticeable_ms=100, recovery_ms=3000, window_ms=5000)
    samples = [(0, 99), (0, 900), (2999, 1), (2999, 200), (5000, 1), (5999, 1)]
    assert [latency.record(*sample) for sample in samples] == [0, 900, 900, 900, 200, 0]


def test_each_change_of_the_condition_is_logged_once(tmp_path, caplog):
    report = DiskReport(tmp_path, slow_ms=1000, when_full="rejecting writes")
    for latency_ms, is_bad, line_count in [(1000, True, 2), (2000, True, 2), (999, False, 4)]:
        report.set_latency(latency_ms)
        report.set_full(is_bad)
        assert (len(report.warnings()), len(caplog.records)) == (2 * is_bad, line_count)


@posix_only
@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("name", ["db", "db-wal", "db-shm"])
def test_watch_finds_a_missing_or_replaced_file(tmp_path, name):
    with closing(FileWatch()) as watch:
        watch.add_database(tmp_path / "db")
        original = (tmp_path / name).rename(tmp_path / "original")
        assert watch.find_lost() == tmp_path / name
        shutil.copy(original, tmp_path / name)
        assert watch.find_lost() == tmp_path / name
        original.replace(tmp_path / name)
        assert watch.find_lost() is None


def test_watch_tolerates_changing_inode_numbers(tmp_path, database):
    with placeholder_inodes(), closing(FileWatch()) as watch:
        watch.add_database(tmp_path / "db")
        for statement in ("PRAGMA wal_checkpoint(TRUNCATE)", "INSERT INTO t VALUES (1)"):
            database.execute(statement).fetchall()
            assert watch.find_lost() is None


WATCH_AT_EXIT = """
import atexit, pathlib, sys
from nodekit.lifecycle.disk.file_watch import FileWatch

@atexit.register
def stop_node():
    with open(sys.executable, "rb"):  # This would reuse the number of a closed descriptor.
        print(watch.find_lost())

watch = FileWatch()
watch.add_unlocked(pathlib.Path(sys.argv[1]))
"""


@pytest.mark.cluster
@pytest.mark.full
def test_watch_stays_valid_in_exit_handlers(tmp_path):
    (tmp_path / "file").touch()
    argv = [sys.executable, "-c", WATCH_AT_EXIT, tmp_path / "file"]
    env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    assert subprocess.check_output(argv, env=env, text=True) == "None\n"


@pytest.mark.cluster
def test_closing_the_watch_keeps_the_locks_of_sqlite(tmp_path, database):
    database.execute("BEGIN IMMEDIATE")
    with closing(FileWatch()) as watch:
        watch.add_database(tmp_path / "db")
    script = "import sqlite3; sqlite3.connect('db', timeout=0).execute('BEGIN IMMEDIATE')"
    command = [sys.executable, "-c", script]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False)
    assert b"database is locked" in result.stderr


def test_copy_differs_from_a_renamed_directory(tmp_path):
    (tmp_path / "data").mkdir()
    assert not CopyHint(tmp_path / "data/anchor").is_copy()
    CopyHint(tmp_path / "data/anchor").mark_original()
    assert CopyHint(shutil.copytree(tmp_path / "data", tmp_path / "copy") / "anchor").is_copy()
    hint = CopyHint((tmp_path / "data").rename(tmp_path / "renamed") / "anchor")
    assert not hint.is_copy()
    hint.mark_unverified()
    assert hint.is_copy()


def test_scan_continues_after_a_busy_file_but_not_after_a_bug(tmp_path):
    outcomes = [None, PermissionError(), None, ZeroDivisionError()]

    async def run_pass():
        yield 0
        if error := outcomes.pop(0):
            raise error

    schedule = ScanSchedule(tmp_path, 0)
    with pytest.raises(ZeroDivisionError):
        asyncio.run(schedule.run(run_pass))
    assert schedule.pass_count == 2
