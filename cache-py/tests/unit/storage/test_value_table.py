"""The table of values: the cost of a search, and the conversion from its form up to 0.8.0.

`scripts/tests/test_cache_conversion.py` converts the files of the real release in real processes.
"""

import re
import sqlite3
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest

from mesi_cache.core.records import Record
from mesi_cache.storage.damage import DamageError
from mesi_cache.storage.database import database_check, migrations, row_checksums, sqlite_schema
from mesi_cache.storage.database.free_space import DiskSpace
from mesi_cache.storage.database.sqlite_file import SqliteFile
from mesi_cache.storage.store import SaveBatch
from mesi_cache.vendor.nodekit.config.errors import DirectoryError

VALUE_BYTES = 200_000
RECORDS = {
    **{f"key{number}": Record(b"%d" % number, number + 1) for number in range(50)},
    **{f"key{number}-large": Record(b"x" * VALUE_BYTES, 1) for number in range(15)},
    "\x00reserved": Record(b"1", 1, 1 << 50),
    "deleted": Record(None, 2),
}
IO_COUNTERS = Path("/proc/thread-self/io")


def save(file: SqliteFile, records: dict[str, Record]) -> None:
    batch = SaveBatch([*records.items()], [], [], 0, last_uses=dict.fromkeys(records, 7))
    file.save(batch)


@pytest.fixture
def old_database(tmp_path: Path) -> Path:
    path = tmp_path / "memory.db"
    old_schema = re.sub(
        r"UNIQUE NOT NULL(, value [^)]*\))", r"PRIMARY KEY\1 WITHOUT ROWID", sqlite_schema.SCHEMA
    )
    with (
        mock.patch.object(sqlite_schema, "SCHEMA", old_schema),
        mock.patch.object(migrations, "convert_value_table"),
        closing(SqliteFile(path, "me", "sqlite")) as file,
    ):
        save(file, RECORDS)
    assert not is_converted(path)
    return path


def is_converted(path: Path) -> bool:
    """Return whether the file has exactly the schema of a new one."""
    new_path = path.with_name("new.db")
    SqliteFile(new_path, "me", "sqlite").close()
    schemas = {database_check.read_metadata(each)["schema"] for each in (path, new_path)}
    return len(schemas) == 1


def check_contents(path: Path) -> None:
    """Read all records, add one, and verify the file as a start does."""
    with closing(SqliteFile(path, "me", "sqlite")) as file:
        assert file.read_records([*RECORDS]) == RECORDS
        assert file.read_last_uses([*RECORDS]) == dict.fromkeys(RECORDS, 7)
        save(file, {"added": Record(b"1", 1)})
        file.prune_page("main_memory", "", lambda _: RECORDS)  # This needs the triggers.
        assert not file.read_last_uses(["added"])
    database_check.verify_contents(path)
    database_check.verify_current(path)


@pytest.mark.skipif(not IO_COUNTERS.exists(), reason="needs Linux's I/O counters")
def test_small_keys_read_no_large_value(old_database: Path) -> None:
    def count_read_bytes() -> int:
        return int(IO_COUNTERS.read_text("utf-8").split()[1])

    with closing(SqliteFile(old_database, "me", "sqlite")) as file:
        file._writer.execute("PRAGMA shrink_memory")
        start_bytes = count_read_bytes()
        assert file.load([f"key{number}-absent" for number in range(15)]) == [None] * 15
        save(file, {f"key{number}-added": Record(b"1", 1) for number in range(15)})
        assert count_read_bytes() - start_bytes < VALUE_BYTES


def test_conversion_keeps_all_rows(old_database: Path) -> None:
    check_contents(old_database)
    assert is_converted(old_database)


def test_space_of_the_old_table_is_returned(old_database: Path) -> None:
    size_bytes = old_database.stat().st_size
    with closing(SqliteFile(old_database, "me", "sqlite")) as file:
        assert Path(f"{old_database}-wal").stat().st_size == 0
        file.reclaim_space(old_database.parent, expects_growth=False)
        assert old_database.stat().st_size < 1.1 * size_bytes


def test_conversion_waits_for_free_space(
    old_database: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def with_free_space(size_mib: int):
        space = mock.Mock(free_bytes=size_mib << 20)
        return mock.patch(f"{SqliteFile.__module__}.measure_space", return_value=space)

    with with_free_space(5):  # The copy would fit into the WAL, but not into the file as well.
        check_contents(old_database)
    (needed_mib,) = re.findall(r"(\d+) MiB of free disk space", caplog.text)
    assert not is_converted(old_database)
    with with_free_space(int(needed_mib)):
        check_contents(old_database)
    assert is_converted(old_database)


@pytest.mark.parametrize("obstacle", ["full", "locked"])
def test_failed_conversion_changes_nothing(old_database: Path, obstacle: str) -> None:
    with (
        closing(sqlite3.connect(old_database, timeout=0, isolation_level=None)) as connection,
        closing(sqlite3.connect(old_database, isolation_level=None)) as other,
    ):
        row_checksums.register(connection)
        if obstacle == "full":  # Half of the copy fits.
            connection.execute(f"PRAGMA max_page_count={old_database.stat().st_size // 2700}")
        else:
            other.execute("BEGIN IMMEDIATE")
        migrations.convert_value_table(connection, old_database, DiskSpace(1 << 30, 0, 0))
        assert not connection.in_transaction
    assert not is_converted(old_database)
    check_contents(old_database)


def test_conversion_does_not_hide_damage(old_database: Path) -> None:
    with closing(sqlite3.connect(old_database, isolation_level=None)) as connection:
        connection.execute("UPDATE main_memory SET value = x'38' WHERE key = 'key7'")
    with closing(SqliteFile(old_database, "me", "sqlite")) as file, pytest.raises(DamageError):
        file.load(["key7"])
    assert is_converted(old_database)


def test_file_of_another_member_is_not_converted(old_database: Path) -> None:
    with pytest.raises(DirectoryError, match="belongs to me"):
        SqliteFile(old_database, "other", "sqlite")
    assert not is_converted(old_database)
