"""The rescue of the intact rows of a damaged database, once an operator has accepted the loss."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

from mesi_cache.config import ConfigError
from mesi_cache.storage.database import row_checksums
from mesi_cache.storage.database.current_rows import TOTAL_NAME
from mesi_cache.storage.database.database_check import DATABASE_ERRORS, is_damage, open_read_only
from mesi_cache.storage.database.row_checksums import CheckedTable, Row
from mesi_cache.storage.database.sqlite_schema import SCHEMA
from mesi_cache.storage.integrity.damage import database_files
from mesi_cache.vendor.nodekit.system import files

_CHUNK_KEYS = 64


def copy_intact_rows(database: Path) -> Path | None:
    """Write the rows that match their checksums to a new file next to `database`.

    The new file has no checksums yet. It gets them when it is opened, as an earlier release's does.

    Returns:
        The new file, or None if `database` has no checksums that could vouch for its rows.

    Raises:
        ConfigError: The new file cannot be written.
    """
    target = database.with_name(f"{database.name}.rescued")
    for path in (*database_files(target), Path(f"{target}-journal")):  # Of an interrupted attempt.
        files.unlink(path, missing_ok=True)
    with open_read_only(database) as source:
        if not row_checksums.has_checksums(source):
            return None
        try:
            with closing(sqlite3.connect(target, isolation_level=None)) as copy:
                _copy_tables(source, copy)
        except sqlite3.Error as e:
            raise ConfigError(f"cannot write {target}: {e}") from e
    return target


def _copy_tables(source: sqlite3.Connection, copy: sqlite3.Connection) -> None:
    copy.executescript(f"PRAGMA auto_vacuum=INCREMENTAL; BEGIN; {SCHEMA}")
    for table in row_checksums.TABLES.values():
        keys = list(
            {*_read_keys(source, table.name, table.key), *_read_keys(source, table.checksums)}
        )
        columns, placeholders = ", ".join(table.columns), ", ".join("?" * len(table.columns))
        for start in range(0, len(keys), _CHUNK_KEYS):
            rows = _read_intact(source, table, keys[start : start + _CHUNK_KEYS])
            copy.executemany(f"INSERT INTO {table.name} ({columns}) VALUES ({placeholders})", rows)  # noqa: S608 - constants
    copy.execute("DELETE FROM about WHERE name IN ('schema', ?)", (TOTAL_NAME,))
    copy.execute("DELETE FROM owed WHERE key NOT IN (SELECT key FROM main_memory)")
    copy.execute("COMMIT")


def _read_keys(source: sqlite3.Connection, table: str, column: str = "key") -> Iterator[object]:
    """Yield a table's keys up to its first damaged page. Its twin table supplies the others."""
    try:
        for (key,) in source.execute(f"SELECT {column} FROM {table}"):  # noqa: S608 - constants
            yield key
    except DATABASE_ERRORS as e:
        if not is_damage(e):
            raise


def _read_intact(
    source: sqlite3.Connection, table: CheckedTable, keys: Sequence[object]
) -> list[Row]:
    try:
        return row_checksums.read_rows(source, table.name, keys)
    except DATABASE_ERRORS as e:
        if not is_damage(e):
            raise
    return [row for key in keys if len(keys) > 1 for row in _read_intact(source, table, [key])]
