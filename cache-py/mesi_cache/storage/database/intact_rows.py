"""The reading of those rows of a damaged database that match their checksums."""

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import batched
from pathlib import Path
from typing import NamedTuple

from mesi_cache.storage.damage import DamageError
from mesi_cache.storage.database import row_checksums
from mesi_cache.storage.database.database_check import DATABASE_ERRORS, is_damage, open_read_only
from mesi_cache.storage.database.row_checksums import CheckedTable, Row

_CHUNK_KEYS = 64


class RowCounts(NamedTuple):
    """The numbers of stored keys. A key whose page and checksum are both lost is not counted."""

    intact: int = 0
    damaged: int = 0


def read_intact_rows(database: Path, copy: sqlite3.Connection | None = None) -> RowCounts:
    """Count the keys, and insert all intact rows into `copy`, which has the same tables.

    A file without checksums has no rows that are known to be intact.
    """
    counts = RowCounts()
    with suppress(DamageError), open_read_only(database) as source:
        for table in row_checksums.TABLES.values() if row_checksums.has_checksums(source) else ():
            keys = list(
                {*_read_keys(source, table.name, table.key), *_read_keys(source, table.checksums)}
            )
            columns, placeholders = ", ".join(table.columns), ", ".join("?" * len(table.columns))
            statement = f"REPLACE INTO {table.name} ({columns}) VALUES ({placeholders})"  # noqa: S608 - constants
            intact_count = 0
            for chunk in batched(keys, _CHUNK_KEYS, strict=False):
                rows = _read_intact(source, table, chunk)
                intact_count += len(rows)
                if copy is not None:
                    copy.executemany(statement, rows)
            if table.name == "main_memory":
                counts = RowCounts(intact_count, len(keys) - intact_count)
    return counts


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
