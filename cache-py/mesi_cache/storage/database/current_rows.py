"""Access to the rows of the SQLite file that also detects outdated, lost and resurrected rows.

`row_checksums.py` proves that the node has written a row at some time. This module proves that the
row is the latest one, by comparing its checksum with the fingerprint in memory.

Fingerprints end with the process. Each transaction therefore stores the sum of their checksums,
which the next start compares with the file before it builds new fingerprints from that file.
"""

import sqlite3
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager

from mesi_cache.storage.damage import DamageError
from mesi_cache.storage.database import row_checksums
from mesi_cache.storage.database.fingerprints import Fingerprints
from mesi_cache.storage.database.row_checksums import RecordRow, Row

TOTAL_NAME = "checksum_total"  # The row of the table `about` that holds the sum.
# A running node answers no request from the other tables.
_TABLES = ("main_memory", "floors", "known", "owed")
_RECORD_TABLES = ("main_memory", "main_memory_checksums", "last_uses")
# SQLite stores the definition of a temporary trigger without the word TEMP.
_LIST_TRIGGERS = (
    "SELECT name, sql FROM sqlite_master WHERE type = 'trigger' UNION ALL "
    "SELECT name, 'CREATE TEMP' || substr(sql, 7) FROM sqlite_temp_master WHERE type = 'trigger'"
)
_OUTDATED = "a row of table {} is outdated or lost"


class OutdatedRowError(DamageError):
    """A row does not match its fingerprint."""


class CurrentRows:
    """The fingerprints of one open database, and the reads and writes that use them."""

    def __init__(self, writer: sqlite3.Connection) -> None:
        """Read the checksums of a verified file, and follow all changes through `writer`."""
        self._writer = writer
        self._tables = {name: Fingerprints() for name in _TABLES}
        self._transaction_lock = threading.Lock()
        writer.create_function("track_change", 4, self._track_change)
        for name, fingerprints in self._tables.items():
            checksums = row_checksums.TABLES[name].checksums
            fingerprints.load(writer.execute(f"SELECT key, checksum FROM {checksums}"))  # noqa: S608 - constants
            self._create_triggers(name, checksums)

    def _create_triggers(self, name: str, checksums: str) -> None:
        events = {"DELETE": "CAST(old.key AS BLOB), old.checksum, NULL"}
        if name != "main_memory":  # `write_records` is faster than a trigger.
            events["INSERT"] = "CAST(new.key AS BLOB), NULL, new.checksum"
            events["UPDATE"] = "CAST(new.key AS BLOB), old.checksum, new.checksum"
        for event, arguments in events.items():
            self._writer.execute(
                f"CREATE TEMP TRIGGER {checksums}_{event} AFTER {event} ON {checksums} BEGIN "
                f"SELECT RAISE(ABORT, '{_OUTDATED.format(name)}') "
                f"WHERE NOT track_change('{name}', {arguments}); END"
            )

    def _track_change(self, name: str, raw_key: bytes, old: int | None, new: int | None) -> bool:
        """Record a change. Return False if it builds on a row that is not current."""
        fingerprints, key = self._tables[name], raw_key.decode()
        if new is None:
            return fingerprints.remove(key) == old
        previous = fingerprints.get(key)
        fingerprints.update([(key, new)])
        return previous == old

    @property
    def count(self) -> int:
        """The number of rows that have fingerprints."""
        return sum(fingerprints.count for fingerprints in self._tables.values())

    @property
    def has_floors(self) -> bool:
        """Whether the table `floors`, whose rows are never deleted, should have any row."""
        return self._tables["floors"].count > 0

    @property
    def total(self) -> int:
        """The sum that the transaction in progress must store as `TOTAL_NAME`."""
        return sum(fingerprints.total for fingerprints in self._tables.values())

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Enclose a transaction. The fingerprints are restored if the block raises."""
        with self._transaction_lock:
            tables = self._tables
            try:
                yield
            except BaseException:
                self._tables = tables  # This undoes `truncate_records`.
                for fingerprints in self._tables.values():
                    fingerprints.roll_back()
                raise
            for fingerprints in self._tables.values():
                fingerprints.commit()

    def run_read[T](self, read: Callable[[], T]) -> T:
        """Run `read` on the reader thread, and repeat it if a transaction may have disturbed it."""
        try:
            return read()
        except OutdatedRowError:
            with self._transaction_lock:
                return read()

    def write_records(self, rows: Sequence[RecordRow]) -> None:
        """Insert or replace rows of `main_memory`."""
        self._tables["main_memory"].update(row_checksums.write_records(self._writer, rows))

    def truncate_records(self) -> None:
        """Delete all rows of `main_memory`, inside a transaction.

        SQLite frees whole pages instead of visiting each row, but only for tables without triggers.
        """
        triggers = self._writer.execute(_LIST_TRIGGERS).fetchall()
        for statement in (
            *(f"DROP TRIGGER {name}" for name, _ in triggers),
            *(f"DELETE FROM {table}" for table in _RECORD_TABLES),  # noqa: S608 - constants
            *(definition for _, definition in triggers),
        ):
            self._writer.execute(statement)
        self._tables = {**self._tables, "main_memory": Fingerprints()}

    def read_rows(
        self, connection: sqlite3.Connection, name: str, keys: Sequence[object]
    ) -> list[Row]:
        """Return the rows of those `keys` that exist, or raise `DamageError`."""
        rows = row_checksums.read_with_checksums(connection, name, keys)
        checksums = dict.fromkeys(keys)
        for row in rows:
            checksums[row[0]] = row[-1]
        self._verify(name, checksums.items())
        return [row[:-1] for row in rows]

    def verified(self, name: str, rows: Sequence[Row]) -> list[Row]:
        """Return rows without the checksum in their last column, or raise `DamageError`.

        A row that is lost together with its checksum is detected only by `verify_total`.
        """
        if name in self._tables:
            self._verify(name, [(row[0], row[-1]) for row in rows])
        return [row[:-1] for row in rows]

    def find_existing(self, keys: Sequence[str]) -> set[str]:
        """Return those `keys` that have a record or a version at the origin.

        Raises:
            DamageError: The file has lost such a row.
        """
        existing: set[str] = set()
        for name in ("main_memory", "known"):
            if (fingerprints := self._tables[name]).count:
                matches = [key for key in keys if fingerprints.get(key) is not None]
                existing.update(row[0] for row in self.read_rows(self._writer, name, matches))
        return existing

    def _verify(self, name: str, checksums: Iterable[tuple[object, int | None]]) -> None:
        matches = self._tables[name].matches
        for key, checksum in checksums:
            if not matches(str(key), checksum):
                raise OutdatedRowError(_OUTDATED.format(name))


def verify_total(connection: sqlite3.Connection) -> None:
    """Raise `DamageError` unless the checksums add up to the stored sum, if there is one yet."""
    sums = " + ".join(
        f"(SELECT coalesce(sum(checksum), 0) FROM {row_checksums.TABLES[name].checksums})"  # noqa: S608 - constants
        for name in _TABLES
    )
    query = f"SELECT 1 FROM about WHERE name = ? AND CAST(value AS INTEGER) != {sums}"  # noqa: S608 - constants
    if connection.execute(query, (TOTAL_NAME,)).fetchall():
        raise DamageError("some of its pages are older than its latest transaction")
