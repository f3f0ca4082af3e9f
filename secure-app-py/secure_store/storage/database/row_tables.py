"""The tables with encrypted rows, for the passes that visit every row."""

from collections.abc import Callable
from functools import partial
from typing import Any

from secure_store.storage.database.connection import (
    HEADER_SQL,
    key_aad,
    log_aad,
    meta_aad,
    named_row_aad,
    response_row_id,
    value_aad,
)


class Table:
    """The queries and row identities for one table.

    `columns` starts with the sort column. `aad` returns the associated data of a row's encryption.
    `row_id` returns the row's identity in the integrity summary (see `connection.py`), and is None
    for tables that the summary's hash does not cover. Both are called with the values of `columns`.
    """

    def __init__(
        self,
        table: str,
        columns: str,
        aad: Callable[..., bytes],
        row_id: Callable[..., bytes] | None,
    ) -> None:
        self.name = table
        self.sort_column = columns.split(",")[0]
        self.page_sql = (
            f"SELECT {columns}, {HEADER_SQL} FROM {table} WHERE {self.sort_column} > ? "  # noqa: S608 - constants
            f"ORDER BY {self.sort_column} LIMIT ?"
        )
        self.scan_sql = (
            f"SELECT {columns}, sealed FROM {table} WHERE {self.sort_column} > ? "  # noqa: S608 - constants
            f"ORDER BY {self.sort_column}"
        )
        self.read_sql = f"SELECT sealed FROM {table} WHERE {self.sort_column} = ?"  # noqa: S608 - constants
        self.write_sql = f"UPDATE {table} SET sealed = ? WHERE {self.sort_column} = ?"  # noqa: S608 - constants
        self.aad = aad
        self.row_id = row_id
        self.before_first: Any = -(1 << 63) if self.sort_column in ("seq", "id") else ""


TABLES = (
    Table("meta", "name", meta_aad, meta_aad),
    Table("log", "seq", log_aad, None),
    Table("keys", "key", key_aad, key_aad),
    Table(
        "vals",
        "id, key, version",
        lambda _, key, version: value_aad(key, version),
        lambda _, key, version: value_aad(key, version),
    ),
    Table("tokens", "name", partial(named_row_aad, "tokens"), partial(named_row_aad, "tokens")),
    Table(
        "policies", "name", partial(named_row_aad, "policies"), partial(named_row_aad, "policies")
    ),
    Table(
        "remembered",
        "name, expires_ms",
        lambda name, _: named_row_aad("remembered", name),
        response_row_id,
    ),
    Table("staged", "id", lambda _: b"staged", None),
)
