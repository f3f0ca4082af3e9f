"""Checksums of the rows in the SQLite file, which has none of its own.

The checksums of a table are in a second table with the same keys, and cover the key and all other
columns. A checksum inside the row could not reveal a row that a lookup no longer finds, because
its key or its page is damaged. With two B-trees, such a row leaves a checksum without a row.

Temporary triggers on the writing connection keep the checksums up to date. The exception is the
insertion of records, which must use `write_records`, because a trigger would double the cost of
a save.
"""

import sqlite3
import zlib
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import batched, chain
from operator import itemgetter
from typing import Any

import msgspec

from mesi_cache.storage.damage import DamageError
from mesi_cache.storage.store import PAGE_SIZE, KeySelector, take_page

type Row = tuple[Any, ...]
type RecordRow = tuple[str, bytes | None, int, int]
_MAX_KEYS = 150  # Per statement, to stay below SQLite's limit on parameters.
_MISMATCH = "a row of table {} does not match its checksum"


@dataclass(frozen=True)
class CheckedTable:
    """A table whose rows have checksums. The first of `columns` is the key."""

    name: str
    columns: tuple[str, ...]
    text_columns: tuple[str, ...] = ()

    @property
    def key(self) -> str:
        """The name of the column that identifies a row."""
        return self.columns[0]

    @property
    def checksums(self) -> str:
        """The name of the table that holds the checksums."""
        return f"{self.name}_checksums"

    def checksum_of(self, row: str) -> str:
        """Return an SQL expression for the checksum of the row with the alias `row`."""
        # Python truncates a text argument at the first NUL character, which reserved keys contain.
        arguments = (
            f"typeof({row}.{column}), CAST({row}.{column} AS BLOB)"
            if column in self.text_columns
            else f"{row}.{column}"
            for column in self.columns
        )
        return f"row_checksum({', '.join(arguments)})"

    @cached_property
    def selection(self) -> str:
        """The columns of the row `t`, and the checksum `c` if they match it, in SQL."""
        columns = ", ".join(f"t.{column}" for column in self.columns)
        is_intact = f"t.{self.key} IS NOT NULL AND c.checksum IS {self.checksum_of('t')}"
        return f"{columns}, CASE WHEN {is_intact} THEN c.checksum END"


# `last_uses` has no checksums, because it only determines the order of eviction.
TABLES = {
    table.name: table
    for table in (
        CheckedTable("about", ("name", "value"), ("name", "value")),
        CheckedTable("main_memory", ("key", "value", "version", "expires_ms"), ("key",)),
        CheckedTable("floors", ("bucket", "version")),
        CheckedTable("known", ("key", "version", "digest", "expires_ms"), ("key",)),
        CheckedTable("owed", ("key", "taken", "tries", "again_ms", "sent"), ("key",)),
        CheckedTable(
            "applied", ("rowid", "source", "floor", "operation_id", "outcome"), ("source",)
        ),
        CheckedTable("retries", ("name", "print", "until_ms", "outcome"), ("name", "print")),
    )
}


def register(connection: sqlite3.Connection) -> None:
    """Define the SQL function `row_checksum`, which all other functions here need."""
    encode = msgspec.msgpack.Encoder().encode
    connection.create_function(
        "row_checksum", -1, lambda *columns: zlib.crc32(encode(columns)), deterministic=True
    )


def has_checksums(connection: sqlite3.Connection) -> bool:
    """Return whether the file has checksums. A file of release 0.3.0 or earlier has none."""
    query = "SELECT 1 FROM sqlite_master WHERE name GLOB '*_checksums'"
    return bool(connection.execute(query).fetchall())


def create_tables(connection: sqlite3.Connection) -> None:
    """Create the empty tables of checksums."""
    for table in TABLES.values():
        key_type = "TEXT" if table.key in table.text_columns else "INTEGER"
        connection.execute(
            f"CREATE TABLE {table.checksums} "
            f"(key {key_type} PRIMARY KEY, checksum INTEGER NOT NULL) WITHOUT ROWID"
        )


def maintain_checksums(connection: sqlite3.Connection) -> None:
    """Make every change through `connection` update the checksums."""
    for table in TABLES.values():
        store = (
            f"INSERT INTO {table.checksums} VALUES (new.{table.key}, {table.checksum_of('new')}) "  # noqa: S608 - constants
            "ON CONFLICT (key) DO UPDATE SET checksum = excluded.checksum"
        )
        # An update keeps some columns, so it would give their damage a valid checksum.
        verify = (
            f"SELECT RAISE(ABORT, '{_MISMATCH.format(table.name)}') "  # noqa: S608 - constants
            f"WHERE {table.checksum_of('old')} "
            f"IS NOT (SELECT checksum FROM {table.checksums} WHERE key = old.{table.key})"
        )
        delete = f"DELETE FROM {table.checksums} WHERE key = old.{table.key}"  # noqa: S608 - constants
        bodies = {"UPDATE": f"{verify}; {store}", "DELETE": delete}
        if table.name != "main_memory":
            bodies["INSERT"] = store
        for event, body in bodies.items():
            connection.execute(
                f"CREATE TEMP TRIGGER {table.name}_{event} AFTER {event} ON {table.name} "
                f"BEGIN {body}; END"
            )


def write_records(
    connection: sqlite3.Connection, rows: Sequence[RecordRow]
) -> list[tuple[str, int]]:
    """Insert or replace rows of `main_memory` and their checksums. Return each key's checksum."""
    encode = msgspec.msgpack.Encoder().encode
    # These are the arguments that `CheckedTable.checksum_of` passes to `row_checksum`.
    checksums = [
        (key, zlib.crc32(encode(("text", key.encode(), value, version, expires_ms))))
        for key, value, version, expires_ms in rows
    ]
    execute_for_rows(connection, "REPLACE INTO main_memory VALUES {}", rows)
    execute_for_rows(connection, "REPLACE INTO main_memory_checksums VALUES {}", checksums)
    return checksums


def execute_for_rows(connection: sqlite3.Connection, statement: str, rows: Sequence[Row]) -> None:
    """Run a statement in which `{}` stands for a list of rows.

    `executemany` would compete with the event loop for the interpreter lock after every row.
    """
    rows = sorted(rows, key=itemgetter(0))  # Each statement then changes few pages.
    for chunk in batched(rows, _MAX_KEYS, strict=False):
        placeholders = ",".join([f"({','.join('?' * len(chunk[0]))})"] * len(chunk))
        connection.execute(statement.format(placeholders), list(chain.from_iterable(chunk)))


@lru_cache(maxsize=256)
def _lookup_query(name: str, key_count: int) -> str:
    table = TABLES[name]
    return (
        f"SELECT {table.selection} FROM (VALUES {','.join(['(?)'] * key_count)}) k "  # noqa: S608 - constants
        f"LEFT JOIN {name} t ON t.{table.key} = k.column1 "
        f"LEFT JOIN {table.checksums} c ON c.key = k.column1 "
        f"WHERE t.{table.key} IS NOT NULL OR c.key IS NOT NULL"
    )


def read_rows(connection: sqlite3.Connection, name: str, keys: Sequence[object]) -> list[Row]:
    """Do the same as `read_with_checksums`, but return only the table's own columns."""
    return [row[:-1] for row in read_with_checksums(connection, name, keys)]


def read_with_checksums(
    connection: sqlite3.Connection, name: str, keys: Sequence[object]
) -> list[Row]:
    """Return the rows of those `keys` that exist, each with its checksum as the last column.

    Raises:
        DamageError: One of the rows is altered or lost.
    """
    rows: list[Row] = []
    for chunk in batched(keys, _MAX_KEYS, strict=False):
        rows += connection.execute(_lookup_query(name, len(chunk)), chunk)
    if any(row[-1] is None for row in rows):  # See `CheckedTable.selection`.
        raise DamageError(_MISMATCH.format(name))
    return rows


def read_page(
    connection: sqlite3.Connection,
    name: str,
    after: object,
    limit: int = PAGE_SIZE,
    select: KeySelector = list,
) -> tuple[list[Row], object]:
    """Examine the keys that follow `after`, or the first ones, and read those that are selected.

    Returns:
        The selected rows, each with its checksum as the last column, and the next value of `after`.
        That value is None at the end of the table.

    Raises:
        DamageError: A selected row is altered, or any row in that range is lost.
    """
    table = TABLES[name]
    lower_bound = "?1 IS NULL" if after is None else "{} > ?1"
    # SQLite finds the length of a large value without reading the value's pages.
    query = (
        f"SELECT {table.key}, coalesce(length({table.columns[1]}), 0) FROM {name} "  # noqa: S608 - constants
        f"WHERE {lower_bound.format(table.key)} ORDER BY {table.key} LIMIT ?2"
    )
    with snapshot(connection):
        with closing(connection.execute(query, (after, limit))) as cursor:
            page, has_more = take_page(cursor, itemgetter(1))
        has_more = has_more or len(page) == limit
        keys = [key for key, _ in page]
        checksum_keys = connection.execute(
            f"SELECT key FROM {table.checksums} WHERE {lower_bound.format('key')} "  # noqa: S608 - constants
            "ORDER BY key LIMIT ?2",
            (after, len(keys) + (not has_more)),
        ).fetchall()
        if keys == [key for (key,) in checksum_keys]:
            selected = [*select(keys)]
            rows = read_with_checksums(connection, name, selected)
            if len(rows) == len(selected):
                return rows, keys[-1] if has_more else None
    raise DamageError(f"table {name} has lost a row")


def read_table(connection: sqlite3.Connection, name: str) -> Iterator[Row]:
    """Yield all rows of a table, without their checksums. See `read_page` for the errors."""
    after: object = None
    while True:
        rows, after = read_page(connection, name, after)
        yield from (row[:-1] for row in rows)
        if after is None:
            return


def verify_table(connection: sqlite3.Connection, name: str) -> None:
    """Raise `DamageError` if any row of a table is altered or lost."""
    table = TABLES[name]
    (is_intact,) = connection.execute(
        f"SELECT count(*) = total(c.checksum IS {table.checksum_of('t')}) "  # noqa: S608 - constants
        f"AND count(*) = (SELECT count(*) FROM {table.checksums}) "
        f"FROM {name} t LEFT JOIN {table.checksums} c ON c.key = t.{table.key}"
    ).fetchall()[0]
    if not is_intact:
        raise DamageError(_MISMATCH.format(name))


def verify_keys(connection: sqlite3.Connection, name: str, first: str, last: str) -> None:
    """Raise `DamageError` if a table has lost a key in a range. This reads no values."""
    query = "SELECT key FROM {} WHERE key BETWEEN ?1 AND ?2"
    difference = f"{query.format(TABLES[name].checksums)} EXCEPT {query.format(name)}"
    if connection.execute(difference, (first, last)).fetchall():
        raise DamageError(f"table {name} has lost a row")


@contextmanager
def snapshot(connection: sqlite3.Connection) -> Iterator[None]:
    """Let all queries in the block see the same state of the database."""
    connection.execute("BEGIN")
    try:
        yield
    finally:
        connection.rollback()
