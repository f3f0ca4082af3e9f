"""A pass over the database that decrypts every row, to find damage before a read does."""

from contextlib import closing
from pathlib import Path
from typing import Any

from secure_store.config import ConfigError
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.storage.database.damage import DATABASE_ERRORS, is_damage_error
from secure_store.storage.database.database import Database
from secure_store.storage.database.row_index import RowIndex
from secure_store.storage.database.row_tables import TABLES, Table
from secure_store.storage.keyring import Keyring

BATCH_ROWS = 256
BATCH_BYTES = 1 << 20


class Scan:
    """One pass over all tables, followed by a lookup of each key and value if there is an index.

    Each batch opens its own connection. It therefore reads the files instead of SQLite's cache, and
    holds no transaction that would keep the write-ahead log from being reused.

    Attributes:
        is_finished: Whether the pass has reached the end or has found damage.
        damage: A description of the damage, or "" if none was found.
    """

    def __init__(self, path: Path, keyring: Keyring, row_index: RowIndex | None = None) -> None:
        self._path = path
        self._row_index = row_index
        self._next_key = ""
        self._keyring = keyring
        self._table_index = 0
        self._last_sort_value: Any = TABLES[0].before_first
        self.is_finished = False
        self.damage = ""

    def run_batch(self, max_rows: int = BATCH_ROWS, max_bytes: int = BATCH_BYTES) -> None:
        """Verify the next rows. This blocks, and raises any error that is not damage."""
        try:
            if not self._path.is_file():
                raise CorruptDataError("the file is missing")
            with closing(Database(self._path, self._keyring)) as database:
                if self._table_index < len(TABLES):
                    database.begin_read()
                    self._verify_rows(database, max_rows, max_bytes)
                else:
                    database.row_index = self._row_index
                    self._look_up_keys(database, max_rows, max_bytes)
        except (ConfigError, *DATABASE_ERRORS) as e:
            if not _shows_damage(e):
                raise
            cause = e.__cause__ if isinstance(e, ConfigError) else e
            self.is_finished, self.damage = True, str(cause)

    def _verify_rows(self, database: Database, rows_left: int, bytes_left: int) -> None:
        for table in TABLES[self._table_index :]:
            if self._last_sort_value is None:
                self._last_sort_value = table.before_first
            with closing(database.db.execute(table.scan_sql, (self._last_sort_value,))) as rows:
                for *identity, ciphertext in rows:
                    _verify_row(database, table, identity, ciphertext)
                    self._last_sort_value = identity[0]
                    rows_left, bytes_left = rows_left - 1, bytes_left - len(ciphertext)
                    if rows_left <= 0 or bytes_left <= 0:
                        return
            self._table_index += 1
            self._last_sort_value = None  # The next table has not been started.
        self.is_finished = self._row_index is None

    def _look_up_keys(self, database: Database, rows_left: int, bytes_left: int) -> None:
        """Read the next keys as a request would, which reveals lost rows and bad indexes."""
        # Before the first record, any rows belong to a snapshot that is being installed.
        page = database.keys_from(self._next_key, BATCH_ROWS) if database.applied().seq else []
        for key, state in page:
            for version in state.versions:
                text = b"" if version.destroyed else database.value(key, version.number)
                # The writer may have removed the version since the page was read.
                if text is None and database.key_state(key) == state:
                    raise CorruptDataError(
                        f"version {version.number} of the key {key!r} is missing"
                    )
                rows_left, bytes_left = rows_left - 1, bytes_left - len(text or b"")
            self._next_key = key + "\0"
            if rows_left <= 0 or bytes_left <= 0:
                return
        self.is_finished = len(page) < BATCH_ROWS


def _verify_row(database: Database, table: Table, identity: list[Any], ciphertext: bytes) -> None:
    try:
        database.keyring.decrypt(table.aad(*identity), ciphertext)
    # Corruption can change the SQLite type of a column.
    except (CorruptDataError, TypeError, AttributeError) as e:
        raise CorruptDataError(f"row {identity} of the table {table.name!r}: {e}") from None


def is_unreadable(path: Path, keyring: Keyring) -> bool:
    """Return whether damage affects the whole file or a whole table, rather than some rows."""
    if not path.is_file():
        return False  # The node saves a deleted database from its open files. See `rescue.py`.
    # Apart from the table's root, the paths to its first row and to its last row share no page.
    return any(
        all(
            _query_fails(path, keyring, f"SELECT 1 FROM {table} ORDER BY {column} {order} LIMIT 1")  # noqa: S608 - constants
            for order in ("ASC", "DESC")
        )
        for table, column in (("keys", "key"), ("vals", "key"), ("vals", "id"))
    )


def _query_fails(path: Path, keyring: Keyring, sql: str) -> bool:
    try:
        with closing(Database(path, keyring)) as database:
            database.db.execute(sql).fetchall()
    except (ConfigError, *DATABASE_ERRORS) as e:
        if not _shows_damage(e):
            raise
        return True
    return False


def _shows_damage(error: Exception) -> bool:
    cause = error.__cause__ if isinstance(error, ConfigError) else error
    return is_damage_error(cause) or isinstance(cause, UnicodeDecodeError)


def scan_database(path: Path, keyring: Keyring) -> str:
    """Run a whole pass at full speed. Return a description of the damage, or "" if it has none.

    This performs no lookups. The caller must have run `check_rows`, which verifies their indexes.
    """
    scan = Scan(path, keyring)
    scan.run_batch(1 << 62, 1 << 62)
    return scan.damage
