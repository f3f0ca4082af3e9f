"""Background re-encryption of all rows with the newest data key.

The writer thread runs one batch at a time between its commits. No other thread encrypts rows, so
rows that are written during the pass already use the newest key. The pass stores no progress,
because each ciphertext starts with its key ID. After a crash, a new pass skips the rows that are
done. Old data keys are retired only after a complete pass has been committed.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from secure_store.config import typed
from secure_store.core.kv import CorruptDataError
from secure_store.storage.connection import (
    HEAD,
    expiring,
    key_name,
    log_name,
    meta_name,
    named,
    value_name,
)
from secure_store.storage.database import Database
from secure_store.storage.keyring import ID_BYTES, Keyring

SLICE_ROWS = 512  # Rows examined per batch.
SLICE_BYTES = 256 << 10  # Bytes re-encrypted per batch.


class _Table:
    """The queries and row identities for one table.

    `columns` starts with the sort column. `aad` and `row_id` are called with the values of
    `columns`. `row_id` is None for tables that the set hash does not cover.
    """

    def __init__(
        self,
        table: str,
        columns: str,
        seal_name: Callable[..., bytes],
        mark_name: Callable[..., bytes] | None,
    ) -> None:
        self.order = columns.split(",")[0]
        self.page = (
            f"SELECT {columns}, {HEAD} FROM {table} WHERE {self.order} > ? "  # noqa: S608 - constants
            f"ORDER BY {self.order} LIMIT {SLICE_ROWS}"
        )
        self.read = f"SELECT sealed FROM {table} WHERE {self.order} = ?"  # noqa: S608 - constants
        self.write = f"UPDATE {table} SET sealed = ? WHERE {self.order} = ?"  # noqa: S608 - constants
        self.seal_name = seal_name
        self.mark_name = mark_name
        self.before_first: Any = -(1 << 63) if self.order in ("seq", "id") else ""


def _of(table: str) -> Callable[[str], bytes]:
    return lambda name: named(table, name)


_TABLES = (
    _Table("meta", "name", meta_name, meta_name),
    _Table("log", "seq", log_name, None),
    _Table("keys", "key", key_name, key_name),
    _Table(
        "vals",
        "id, key, version",
        lambda _, k, v: value_name(k, v),
        lambda _, k, v: value_name(k, v),
    ),
    _Table("tokens", "name", _of("tokens"), _of("tokens")),
    _Table("policies", "name", _of("policies"), _of("policies")),
    _Table("remembered", "name, expires_ms", lambda name, _: named("remembered", name), expiring),
    _Table("staged", "id", lambda _: b"staged", None),
)


class Reseal:
    """One pass over all tables. `target` is the ID of the newest data key at its start."""

    def __init__(self, target: int) -> None:
        self.target = target
        self.resealed = 0
        self.damaged = 0
        self._at = 0
        self._after = _TABLES[0].before_first
        self._before = self._at, self._after, 0, 0

    def slice(self, database: Database) -> bool:
        """Re-encrypt the next rows in the caller's transaction. Return True when the pass is done.

        Rows that cannot be decrypted are counted and skipped, and their data key must be kept.
        """
        self._before = self._at, self._after, self.resealed, self.damaged
        table = _TABLES[self._at]
        rows = database.db.execute(table.page, (self._after,)).fetchall()
        size = 0
        for *identity, head in rows:
            self._after = identity[0]
            if int.from_bytes(head[:ID_BYTES], "big") >= self.target:
                continue
            size += self._one(database, table, identity, head)
            if size >= SLICE_BYTES:
                return False
        if len(rows) < SLICE_ROWS:
            self._at += 1
            if self._at == len(_TABLES):
                return True
            self._after = _TABLES[self._at].before_first
        return False

    def undo(self) -> None:
        """Rewind to the start of the last batch, because its transaction was rolled back."""
        self._at, self._after, self.resealed, self.damaged = self._before

    def retire(self, keyring: Keyring, data_dir: Path) -> str:
        """Retire the old data keys. Return the reason if they must be kept, or else ""."""
        if self.damaged:
            return f"{self.damaged} rows cannot be decrypted: run {typed('doctor')}"
        if any(data_dir.glob("quarantine-*.db")):
            return "there are quarantined copies"
        try:
            keyring.retire(self.target)
        except OSError as e:
            return str(e)
        return ""

    def _one(self, database: Database, table: _Table, identity: list[Any], head: bytes) -> int:
        (sealed,) = database.db.execute(table.read, identity[:1]).fetchone()
        name = table.seal_name(*identity)
        try:
            anew = database.keyring.seal(name, database.keyring.open(name, sealed))
        except CorruptDataError:
            self.damaged += 1
            return 0
        database.db.execute(table.write, (anew, identity[0]))
        if table.mark_name is not None and identity[0] != "tally":
            database.went(table.mark_name(*identity), head)
            database.came(table.mark_name(*identity), anew)
        self.resealed += 1
        return len(anew)
