"""The detection of damage in the SQLite file, and the repair of the small files (guarantee 13)."""

import sqlite3
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from mesi_cache.config import ConfigError
from mesi_cache.core.records import Record
from mesi_cache.storage.damage import DamageError, describe_damage
from mesi_cache.storage.database import database_check, migrations, row_checksums
from mesi_cache.storage.database.sqlite_file import SqliteFile
from mesi_cache.storage.directory.epoch_file import EpochRecord
from mesi_cache.storage.directory.mirrored_file import MirroredFile
from mesi_cache.storage.integrity.inspection import inspect
from mesi_cache.storage.integrity.salvage import salvage
from mesi_cache.storage.store import SaveBatch
from testkit.damage import Damage, apply_damage, sample_matrix

RECORDS = {
    **{f"key{number}": Record(b"%d" % number * 40, number + 1) for number in range(150)},
    "\x00reserved": Record(b"1", 1, 1 << 50),
    "deleted": Record(None, 2),
}


@pytest.fixture
def database(tmp_path: Path) -> Path:
    path = tmp_path / "memory.db"
    with closing(SqliteFile(path, "me", "sqlite")) as file:
        file.save(SaveBatch(list(RECORDS.items()), [], [], 0))
    Path(f"{path}-wal").unlink(missing_ok=True)  # Apple's SQLite keeps it after the checkpoint.
    return path


def _is_accepted(database: Path) -> bool:
    try:
        database_check.read_metadata(database)
        database_check.verify_contents(database)
    except DamageError:
        return False
    return True


def _read_or_fail(connection: sqlite3.Connection, key: str) -> bool:
    """Require the right record or a report of damage, and return whether it was the record."""
    try:
        rows = row_checksums.read_rows(connection, "main_memory", [key])
    except database_check.DATABASE_ERRORS as error:
        is_damage = database_check.is_damage(error)
    else:
        assert [Record(*row[1:]) for row in rows] == [RECORDS[key]]
        return True
    assert is_damage
    return False


@pytest.mark.parametrize("seed", sample_matrix(range(100), 1))
def test_damage_never_changes_or_hides_a_record(database: Path, seed: int) -> None:
    rng, content = Random(seed), database.read_bytes()
    for damage in (*[Damage.FLIPPED_BIT] * 20, Damage.ZEROED_BLOCK, Damage.TRUNCATED):
        database.write_bytes(content)
        page = rng.randrange(len(content) // 4096)
        offset = rng.choice((None, 4096 * page + rng.randrange(24)))  # Often in a page's header.
        apply_damage(database, damage, rng, offset=offset)
        is_accepted = _is_accepted(database)
        with closing(sqlite3.connect(database)) as connection:
            row_checksums.register(connection)
            is_readable = [_read_or_fail(connection, key) for key in RECORDS]
        assert all(is_readable) or not is_accepted


@pytest.mark.parametrize(
    "statement",
    [
        "DELETE FROM main_memory WHERE key = 'key7'",
        "UPDATE main_memory SET key = 'kez7' WHERE key = 'key7'",
        "UPDATE main_memory SET expires_ms = 1 WHERE key = 'key7'",
    ],
)
def test_damaged_row_is_neither_read_nor_exported(database: Path, statement: str) -> None:
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        connection.execute(statement)
    assert not _is_accepted(database)
    with closing(SqliteFile(database, "me", "sqlite")) as file:
        with pytest.raises(DamageError):
            file.load(["key7"])
        with pytest.raises(DamageError):  # A rescue has no fingerprints to rely on.
            row_checksums.read_rows(file._reader, "main_memory", ["key7"])
        with pytest.raises(DamageError):
            file.export_page("main_memory:", list)


@pytest.mark.parametrize("table", ["main_memory", "main_memory_checksums"])
def test_export_detects_an_altered_key_that_is_not_selected(database: Path, table: str) -> None:
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        connection.execute(f"UPDATE {table} SET key = 'kez7' WHERE key = 'key7'")  # noqa: S608 - constants
    with closing(SqliteFile(database, "me", "sqlite")) as file, pytest.raises(DamageError):
        file.export_page("main_memory:", lambda _: ())


def test_report_of_an_undecodable_key_does_not_quote_it(database: Path) -> None:
    with closing(SqliteFile(database, "me", "sqlite")) as file:
        with closing(sqlite3.connect(database, isolation_level=None)) as connection:
            connection.execute("UPDATE main_memory SET key = key || x'ff' WHERE key = 'key7'")
        with pytest.raises(sqlite3.Error, match="key7") as raised:
            file.list_keys("", "", 1000)
    assert "key7" not in describe_damage(database, raised.value)


def test_rescue_keeps_the_rows_outside_a_zeroed_page(database: Path) -> None:
    offset = database.read_bytes().rindex(b"key77" + RECORDS["key77"].value)
    apply_damage(database, Damage.ZEROED_BLOCK, Random(0), offset=offset)
    (database.parent / "log-0000000001.bin").touch()
    salvage(inspect(database.parent, database))
    with closing(SqliteFile(database, "me", "sqlite")) as file:
        records = file.read_records(list(RECORDS))
    assert "key77" not in records
    assert len(records) > 90
    assert records.items() < RECORDS.items()
    assert _is_accepted(database)


def test_interrupted_migration_is_repeated(database: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        for table in row_checksums.TABLES.values():
            connection.execute(f"DROP TABLE {table.checksums}")
        connection.execute("DELETE FROM about WHERE name IN ('schema', 'commits')")

    def fail(connection: sqlite3.Connection) -> None:
        connection.close()
        raise sqlite3.OperationalError("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(migrations, "add_checksums", fail)
        with pytest.raises(ConfigError):
            SqliteFile(database, "me", "sqlite")
    with closing(SqliteFile(database, "me", "sqlite")) as file:
        assert file.read_records(list(RECORDS)) == RECORDS
    assert _is_accepted(database)


@pytest.mark.parametrize("name", ["started.json", "started.mirror.json"])
@pytest.mark.parametrize("damage", Damage)
def test_either_copy_repairs_the_other(tmp_path: Path, name: str, damage: Damage) -> None:
    file = MirroredFile(tmp_path / "started.json", EpochRecord)
    file.write(EpochRecord(1, 10_000))
    older_content = (tmp_path / name).read_bytes()
    file.write(EpochRecord(2, 0))
    apply_damage(tmp_path / name, damage, Random(0), older_content=older_content)
    file = MirroredFile(tmp_path / "started.json", EpochRecord)
    assert file.read() == EpochRecord(2, 0)
    assert name in file.repair()
    assert not file.repair()
