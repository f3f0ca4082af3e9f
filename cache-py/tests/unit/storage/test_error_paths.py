"""Tests of failed reads and writes, and of the difference between damage and temporary errors."""

import errno
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from mesi_cache.config import ConfigError
from mesi_cache.core.records import LogEntry, Outcome, Record
from mesi_cache.storage.damage import DamageError
from mesi_cache.storage.database import database_check
from mesi_cache.storage.database.file_store import SqliteStore
from mesi_cache.storage.database.sqlite_file import SqliteFile
from mesi_cache.storage.directory.data_dir import Identity, LockedDirectory
from mesi_cache.storage.directory.epoch_file import EpochRecord, epoch_record_file
from mesi_cache.storage.integrity.inspection import inspect
from mesi_cache.storage.log.log_reader import list_segments, read_intact_frames, read_log
from mesi_cache.storage.log.progress_file import PROGRESS_FILE, read_progress
from mesi_cache.storage.log.write_log import WriteLog
from mesi_cache.storage.store import LogStart, SaveBatch, StoreDamagedError
from mesi_cache.vendor.nodekit.lifecycle.facts import Condition
from mesi_cache.vendor.nodekit.system import files
from mesi_cache.vendor.nodekit.system.data_dir import DirectoryInUseError
from testkit.patches import failing

RECORDS = {key: Record(f"value {key}".encode(), 1) for key in "abc"}
ENTRIES = [LogEntry(key, record, "me", 1, 0, Outcome("done", 1)) for key, record in RECORDS.items()]
IDENTITY = Identity("mesi_cache", "a at http://127.0.0.1:1", "cluster")


def filled_log(directory: Path) -> WriteLog:
    log = WriteLog(directory, read_log(directory, LogStart()), LogStart(), 0)
    log.append(ENTRIES)
    log.sync()
    return log


@pytest.fixture
def database(tmp_path: Path) -> Path:
    """Return the database of an intact directory that also has a log."""
    path = tmp_path / "memory.db"
    with closing(SqliteFile(path, "me", "sqlite")) as file:
        file.save(SaveBatch(list(RECORDS.items()), [], [], 0))
    Path(f"{path}-wal").unlink(missing_ok=True)  # Apple's SQLite keeps it after the checkpoint.
    filled_log(tmp_path).close()
    assert inspect(tmp_path, path, has_peers=False).inspection.condition is Condition.INTACT
    return path


@pytest.fixture
def store(database: Path) -> Iterator[SqliteStore]:
    with (
        ThreadPoolExecutor(1) as reader,
        ThreadPoolExecutor(1) as writer,
        closing(SqliteStore(SqliteFile(database, "me", "sqlite"), reader, writer)) as store,
    ):
        yield store


def test_failed_write_or_sync_does_not_advance_the_progress(tmp_path: Path) -> None:
    with closing(filled_log(tmp_path)) as log:
        log.append(ENTRIES)
        progress = read_progress(tmp_path)
        with failing(log._file, "write", errno.EIO), pytest.raises(OSError, match="injected"):
            log.append(ENTRIES)
        with failing(files, "sync", errno.EIO), pytest.raises(OSError, match="injected"):
            log.sync()
    assert read_progress(tmp_path) == progress


def test_sync_after_a_failed_sync_does_not_report_success(tmp_path: Path) -> None:
    """A checkpoint's sync can be queued behind the failed one, and end before the node halts."""
    with closing(filled_log(tmp_path)) as log:
        log.append(ENTRIES)
        progress = read_progress(tmp_path)
        with failing(files, "sync", errno.EIO), pytest.raises(OSError, match="injected"):
            log.sync()
        with pytest.raises(OSError, match="injected"):
            log.sync()
    assert read_progress(tmp_path) == progress


def test_failed_creation_of_a_segment_can_be_retried(tmp_path: Path) -> None:
    with closing(filled_log(tmp_path)) as log:
        with (
            failing(files, "sync_directory", errno.ENOSPC),
            pytest.raises(OSError, match="injected"),
        ):
            log.prepare()
        log.prepare()
        log.rotate()
        log.append(ENTRIES)
    assert read_log(tmp_path, LogStart()).entries == ENTRIES * 2


def test_failed_sync_keeps_old_segments_unless_the_disk_is_full(tmp_path: Path) -> None:
    with closing(filled_log(tmp_path)) as log:
        segment = log.current_start.segment
        log.prepare()
        log.rotate()
        log.sync()
        with failing(files, "sync", errno.EIO), pytest.raises(OSError, match="injected"):
            log.drop(segment)
        assert read_log(tmp_path, LogStart()).entries == ENTRIES
        with failing(files, "sync", errno.ENOSPC):
            log.drop(segment)
        assert not read_log(tmp_path, LogStart()).entries


@pytest.mark.parametrize(
    "read",
    [
        lambda path: read_log(path, LogStart()),
        lambda path: read_intact_frames(path, LogStart()),
        read_progress,
        lambda path: epoch_record_file(path).read(),
        lambda path: database_check.read_metadata(path / "memory.db"),
    ],
    ids=["log", "salvage", "progress", "mirrored file", "database"],
)
def test_temporary_error_is_neither_damage_nor_an_empty_file(database: Path, read) -> None:
    with (
        failing(Path, "open", errno.EMFILE),
        failing(Path, "read_bytes", errno.EMFILE),
        pytest.raises(OSError, match="injected"),
    ):
        read(database.parent)


def test_bad_sector_is_damage(database: Path) -> None:
    with failing(Path, "open", errno.EIO), failing(Path, "read_bytes", errno.EIO):
        with pytest.raises(DamageError):
            read_log(database.parent, LogStart())
        with pytest.raises(DamageError):
            database_check.read_metadata(database)
        assert read_intact_frames(database.parent, LogStart()) == []
        assert read_progress(database.parent) is None


@pytest.mark.parametrize("has_progress", [True, False])
def test_gap_in_a_synced_log_is_damage(database: Path, has_progress: bool) -> None:
    directory = database.parent
    (segment,) = list_segments(directory)
    first, _, last = read_intact_frames(directory, LogStart())
    segment.write_bytes(segment.read_bytes().replace(b"value b", b"value ?"))
    if not has_progress:
        (directory / PROGRESS_FILE).write_bytes(b"damaged")
    assert inspect(directory, database, syncs_writes=True).has_damaged_data
    assert read_intact_frames(directory, LogStart()) == [first, last]


def test_unknown_sqlite_format_is_not_accepted(database: Path) -> None:
    content = bytearray(database.read_bytes())
    content[18] = 3  # SQLite would open a file with this write version, but only for reading.
    database.write_bytes(content)
    assert inspect(database.parent, database).has_damaged_data
    assert database.read_bytes() == content


def test_changed_schema_is_damage(database: Path) -> None:
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        connection.execute("ALTER TABLE main_memory ADD COLUMN extra")
    assert inspect(database.parent, database).has_damaged_data


def test_file_of_another_program_is_not_offered_for_repair(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    filled_log(tmp_path / "data").close()
    (tmp_path / "notes.txt").write_bytes(b"not a database")
    with pytest.raises(ConfigError):
        inspect(tmp_path / "data", tmp_path / "notes.txt")
    assert (tmp_path / "notes.txt").read_bytes() == b"not a database"


def test_two_damaged_copies_are_not_a_first_start(tmp_path: Path) -> None:
    file = epoch_record_file(tmp_path)
    file.write(EpochRecord(1, 0))
    for path in file.paths:
        path.write_bytes(b"damaged")
    assert inspect(tmp_path, None).inspection.condition is Condition.DAMAGED


async def test_damaged_row_does_not_fail_the_other_keys_of_a_load(store: SqliteStore) -> None:
    with closing(sqlite3.connect(store.file.path, isolation_level=None)) as connection:
        connection.execute("UPDATE main_memory SET expires_ms = 1 WHERE key = 'b'")
    first, damaged, last = await store.load(list(RECORDS))
    assert (first, last) == (RECORDS["a"], RECORDS["c"])
    assert isinstance(damaged, StoreDamagedError)
    assert store.damage


def test_directory_is_opened_only_by_its_owner(tmp_path: Path) -> None:
    with closing(LockedDirectory(tmp_path, IDENTITY)) as directory:
        directory.claim()
        with pytest.raises(DirectoryInUseError):
            LockedDirectory(tmp_path, IDENTITY)
    with pytest.raises(ConfigError):
        LockedDirectory(tmp_path, Identity(IDENTITY.service, "b", IDENTITY.cluster))
    (tmp_path / "identity.json").write_bytes(b"damaged")
    with pytest.raises(ConfigError):
        LockedDirectory(tmp_path, IDENTITY)
    assert not list(tmp_path.glob("damaged-*"))
    LockedDirectory(tmp_path, IDENTITY, is_own=lambda: True).close()
    assert [path.read_bytes() for path in tmp_path.glob("damaged-*/identity.json")] == [b"damaged"]
