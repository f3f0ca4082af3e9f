"""The detection of rows that are intact but outdated, in an open SQLite file (guarantee 13)."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from mesi_cache.core.records import Record
from mesi_cache.storage.damage import DamageError
from mesi_cache.storage.database import database_check, row_checksums
from mesi_cache.storage.database.sqlite_file import SqliteFile
from mesi_cache.storage.store import SaveBatch

OLD = {"changed": Record(b"1", 1, 1), "pruned": Record(b"1", 1), "same": Record(b"1", 1)}
NEW = {"changed": Record(b"2", 2), "created": Record(b"2", 1)}


def save(file: SqliteFile, records: dict[str, Record], cluster_ms: int = 0) -> None:
    file.save(SaveBatch(list(records.items()), [], [], cluster_ms))


def export(file: SqliteFile) -> list[bytes]:
    """Return the pages that follow the floors."""
    pages: list[bytes] = []
    after: str | None = "main_memory:"
    while after is not None:
        page, after = file.export_page(after, list)
        pages.append(page)
    return pages


@pytest.fixture
def file(tmp_path: Path) -> Iterator[SqliteFile]:
    with closing(SqliteFile(tmp_path / "memory.db", "me", "sqlite")) as file:
        save(file, OLD)
        file.copy_to(tmp_path / "older.db")
        save(file, NEW)
        file.prune_page("main_memory", "", lambda keys: {*keys} - {"pruned"})
        yield file


def revert(file: SqliteFile, key: str) -> None:
    """Give a row and its checksum their earlier state, as older copies of their pages would."""
    with closing(sqlite3.connect(file.path, isolation_level=None)) as connection:
        connection.execute("ATTACH ? AS older", (str(file.path.with_name("older.db")),))
        for table in ("main_memory", "main_memory_checksums"):
            connection.execute(f"DELETE FROM {table} WHERE key = ?", (key,))  # noqa: S608 - constants
            connection.execute(
                f"INSERT INTO {table} SELECT * FROM older.{table} WHERE key = ?",  # noqa: S608 - constants
                (key,),
            )


@pytest.mark.parametrize("key", ["changed", "created", "pruned"])
def test_outdated_row_is_not_served(file: SqliteFile, key: str) -> None:
    database_check.verify_current(file.path)
    revert(file, key)
    save(file, {"later": Record(b"3", 1)})  # A later transaction must not hide the damage.
    assert file.load(["same"]) == [OLD["same"]]
    database_check.verify_contents(file.path)
    for read in (
        lambda: file.load([key]),
        lambda: file.has(key),
        lambda: export(file),
        lambda: file.list_keys("", "", 10),
        lambda: database_check.verify_current(file.path),
    ):
        with pytest.raises(DamageError):
            file.rows.run_read(read)


def test_outdated_expiry_time_deletes_nothing(file: SqliteFile) -> None:
    revert(file, "changed")
    with pytest.raises(DamageError):
        save(file, {}, cluster_ms=1 << 40)


def test_import_does_not_replace_a_lost_row(file: SqliteFile) -> None:
    page = export(file)[0]
    save(file, {"created": Record(b"3", 2)})
    revert(file, "created")
    with pytest.raises(DamageError):
        file.import_page(page, {})


def test_failed_transaction_is_not_taken_for_damage(file: SqliteFile) -> None:
    with suppress(RuntimeError), file._transaction():
        file.rows.write_records([("same", b"9", 9, 0), ("never", b"9", 9, 0)])
        file._remove_rows("main_memory", "key = ?", ["created"])
        assert file.load(["same", "never", "created"]) == [OLD["same"], None, NEW["created"]]
        raise RuntimeError
    save(file, {})
    assert file.load(["same", "never", "created"]) == [OLD["same"], None, NEW["created"]]
    file.verify_complete()


def test_commit_during_a_read_is_not_taken_for_damage(file: SqliteFile) -> None:
    writes = [{"same": Record(b"2", 2)}]

    def read() -> list[Record | None]:
        with row_checksums.snapshot(file._reader):
            file.load(["changed"])
            if writes:
                save(file, writes.pop())
            return file.load(["same"])

    assert file.rows.run_read(read) == [Record(b"2", 2)]


def test_truncation_keeps_the_schema_and_the_checksums_in_step(file: SqliteFile) -> None:
    with suppress(RuntimeError), file._transaction():
        file.rows.truncate_records()
        raise RuntimeError
    assert file.load(["same"]) == [OLD["same"]]
    file.truncate()
    assert file.load(["same"]) == [None]
    save(file, NEW)
    file.prune_page("main_memory", "", lambda _: ["created"])  # This needs the triggers.
    assert file.load(list(NEW)) == [None, NEW["created"]]
    file.verify_complete()
    database_check.read_metadata(file.path)
    database_check.verify_contents(file.path)
