"""The SQLite connection: schema, transactions, the `meta` table and the integrity summary.

Key names, version and sequence numbers, token accessors and role names are stored in plaintext.
Everything else is in each row's encrypted `sealed` column. The row's identity is the associated
data (AAD) of the encryption, so rows cannot be swapped, renamed or renumbered.

Encryption alone cannot detect a deleted row, or a row that was replaced with its older version. The
**integrity summary** detects both. It contains a keyed set hash: the XOR of a keyed BLAKE2b hash of
each row's identity and nonce (Bellare and Micciancio's XHASH). The summary is itself encrypted, so
an attacker cannot search for collisions. Hashing the nonce is enough, because only one ciphertext
passes authentication with a given nonce.

A change costs two row hashes, and a commit writes one extra row. The check at startup costs one
hash per row and reads no values. While the node runs, `storage/database/row_index.py` detects the
same damage.

The summary costs 2 µs per changed row, and 0.5 s at startup with 100,000 keys. A Merkle tree would
identify the affected row and verify each read, but would cost a dozen hashes per write. A hash
chain over the records would miss later changes to the tables.
"""

import hashlib
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from secure_store.config import ConfigError
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.core.replication.records import EMPTY_LOG, Position
from secure_store.storage.database.row_index import RowIndex
from secure_store.storage.keyring import ID_BYTES, NONCE_BYTES, Keyring
from secure_store.vendor.nodekit.system.sqlite import (
    connect_read_only,
    connect_without_wal,
    require_sqlite,
)

SCHEMA_VERSION = 3
PAGE_BYTES = 4096
WAL_BYTES = 4 << 20  # The data between two checkpoints (see space_upkeep.py), plus a margin.
# A log that a snapshot has grown is truncated to this size. Concurrent writes can need 7 MiB, and
# would otherwise grow the file again after each checkpoint.
MAX_IDLE_WAL_BYTES = 8 << 20
# `vals` contains the values, `remembered` the responses cached for idempotency keys, `due` the
# expiry index, and `staged` the rows of an incoming snapshot.
#
# A search in a table WITHOUT ROWID reads each row on its path in full, so values must not be stored
# in one. A row of `keys` is large only with Vault's `custom_metadata`. With row IDs, reads of that
# table would use an index, which the integrity check of 0.8.0 would not cover after a rollback.
_SCHEMA = """
CREATE TABLE IF NOT EXISTS meta (name TEXT PRIMARY KEY, sealed BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS log (seq INTEGER PRIMARY KEY, sealed BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS keys (key TEXT PRIMARY KEY, sealed BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS vals (id INTEGER PRIMARY KEY, key TEXT NOT NULL, version INTEGER NOT
NULL,
  sealed BLOB NOT NULL, UNIQUE (key, version));
CREATE TABLE IF NOT EXISTS tokens (name TEXT PRIMARY KEY, sealed BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS policies (name TEXT PRIMARY KEY, sealed BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS remembered (name TEXT PRIMARY KEY, expires_ms INTEGER NOT NULL,
  sealed BLOB NOT NULL) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS remembered_expiry ON remembered (expires_ms);
CREATE TABLE IF NOT EXISTS due (due_ms INTEGER, key TEXT, PRIMARY KEY (due_ms, key)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS staged (id INTEGER PRIMARY KEY, sealed BLOB NOT NULL);
"""
HEADER_BYTES = ID_BYTES + NONCE_BYTES  # The prefix of a ciphertext that the row hash covers.
HEADER_SQL = f"substr(sealed, 1, {HEADER_BYTES})"
ROW_HASH_BYTES = 16
SUMMARY_ROW = "tally"  # The name of the integrity summary in the `meta` table.

encode = msgspec.msgpack.Encoder().encode


class IntegritySummary(msgspec.Struct, frozen=True, array_like=True):
    """A summary of the database's contents as of the last commit.

    Attributes:
        set_hash: The XOR of the hashes of all rows outside the log.
        rows: The number of those rows.
        log_end: The position of the last log record.
        log_rows: The number of log records. The log has no gaps, so this determines its start.
    """

    set_hash: bytes
    rows: int
    log_end: Position
    log_rows: int


_decode_summary = msgspec.msgpack.Decoder(IntegritySummary).decode


def meta_aad(name: str) -> bytes:
    """Return the associated data of a row in `meta`."""
    return b"meta\0" + name.encode()


def log_aad(seq: int) -> bytes:
    """Return the associated data of a log record."""
    return b"log\0%d" % seq


def key_aad(key: str) -> bytes:
    """Return the associated data of a row in `keys`."""
    return b"key\0" + key.encode()


def value_aad(key: str, version: int) -> bytes:
    """Return the associated data of a row in `vals`."""
    return b"value\0%d\0" % version + key.encode()


def named_row_aad(table: str, name: str) -> bytes:
    """Return the associated data of a row in `tokens`, `policies` or `remembered`."""
    return table.encode() + b"\0" + name.encode()


def response_row_id(name: str, expires_ms: int) -> bytes:
    """Return the identity to hash for a cached response. It includes the expiry time."""
    return b"remembered\0%s\0%d" % (name.encode(), expires_ms)


def due_row_id(key: str, due_ms: int) -> bytes:
    """Return the identity to hash for a row in `due`, which has no encrypted part."""
    return b"due\0%d\0" % due_ms + key.encode()


class Connection:
    """A connection that maintains the integrity summary. Use it from one thread at a time.

    Unless it is `writable`, it leaves an existing write-ahead log unchanged. By default, SQLite
    would checkpoint and delete that log at the end, including the commits after a damaged frame.
    With `omits_wal`, such a connection reads only the main file.

    Attributes:
        row_index: The index against which lookups are checked, and which the writable connection
            maintains, or None. A connection that has one must not open a read transaction, because
            the index does not describe older states.
    """

    def __init__(
        self,
        path: Path,
        keyring: Keyring,
        *,
        writable: bool = False,
        omits_wal: bool = False,
        row_index: RowIndex | None = None,
    ) -> None:
        self.path = path
        self.row_index = row_index
        self.keyring = keyring
        # Copying a keyed hash object is cheaper than keying a new one.
        self._row_hasher = hashlib.blake2b(key=keyring.derive(b"rows"), digest_size=ROW_HASH_BYTES)
        self._set_hash = 0
        self._rows = 0
        self._log_end = EMPTY_LOG
        self._log_rows = 0
        self._is_summary_loaded = False
        self._changed = False
        require_sqlite(3, 15)  # The oldest version that has been tested.
        try:
            if writable:
                self.db = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
                # This has no effect on a database that an earlier release has created.
                self.db.execute("PRAGMA auto_vacuum = INCREMENTAL")
                self.db.execute("PRAGMA journal_mode = WAL")
                self.db.execute(f"PRAGMA journal_size_limit = {MAX_IDLE_WAL_BYTES}")
                # Some builds overwrite freed pages, so a deletion would fill the write-ahead log.
                self.db.execute("PRAGMA secure_delete = FAST")
                self.db.execute("PRAGMA synchronous = FULL")
                # On macOS, fsync does not flush the drive's cache.
                self.db.execute("PRAGMA fullfsync = ON")
                self.db.execute("PRAGMA wal_autocheckpoint = 0")
                version = self.db.execute("PRAGMA user_version").fetchone()[0]
                if version not in (0, SCHEMA_VERSION):
                    raise ConfigError(
                        f"{path} has schema version {version}, but this release requires "
                        f"{SCHEMA_VERSION}"
                    )
                self.db.executescript(_SCHEMA)
                self.db.execute(f"PRAGMA user_version = {SCHEMA_VERSION}")
                self._preallocate_wal()
            else:
                self.db = connect_without_wal(path) if omits_wal else connect_read_only(path)
        except sqlite3.Error as e:
            raise ConfigError(f"cannot open {path}: {e}") from e

    def has_schema(self) -> bool:
        """Return whether all tables have been created."""
        return bool(self.db.execute("PRAGMA user_version").fetchone()[0])

    def close(self) -> None:
        """Close the connection."""
        self.db.close()

    def _preallocate_wal(self) -> None:
        """Grow the write-ahead log to its working size.

        Commits are faster if they overwrite existing blocks, because the file system need not
        update the file's length. To grow the log, this rolls back a transaction that is too large
        for the page cache.
        """
        (pages,) = self.db.execute("PRAGMA cache_size").fetchone()
        self.db.execute("PRAGMA cache_size = 8")
        self.db.execute("BEGIN IMMEDIATE")
        self.db.execute("INSERT INTO staged (sealed) VALUES (zeroblob(?))", (WAL_BYTES,))
        self.db.execute("ROLLBACK")
        self.db.execute(f"PRAGMA cache_size = {pages}")

    # Transactions

    def begin(self) -> None:
        """Start a write transaction. Raise `CorruptDataError` if the summary is unreadable."""
        self.db.execute("BEGIN IMMEDIATE")
        if not self._is_summary_loaded:
            self._load_summary()

    def begin_read(self) -> None:
        """Start a read transaction, which sees one consistent view until `end_read`."""
        self.db.execute("BEGIN")

    def end_read(self) -> None:
        """End a read transaction."""
        self.db.execute("ROLLBACK")

    def write_summary(self) -> None:
        """Store the summary in the open transaction, if it has changed."""
        if self._changed:
            set_hash = self._set_hash.to_bytes(ROW_HASH_BYTES, "big")
            summary = IntegritySummary(set_hash, self._rows, self._log_end, self._log_rows)
            ciphertext = self.keyring.encrypt(meta_aad(SUMMARY_ROW), encode(summary))
            self.db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (SUMMARY_ROW, ciphertext))
            self._changed = False

    def commit(self) -> None:
        """Store the updated summary and commit. By default, the commit is durable on return."""
        self.write_summary()
        self.db.execute("COMMIT")
        if self.row_index is not None:
            self.row_index.commit()

    def rollback(self) -> None:
        """Roll back the transaction and discard the in-memory summary."""
        self._is_summary_loaded = self._changed = False
        if self.row_index is not None:
            self.row_index.rollback()
        if self.db.in_transaction:
            self.db.execute("ROLLBACK")

    @contextmanager
    def transaction(self, *, fsync: bool = True) -> Iterator[None]:
        """Run the block in a write transaction.

        Without `fsync`, the transaction becomes durable with the next synced commit. A power
        failure before then loses it as a whole.
        """
        if not fsync:
            self.db.execute("PRAGMA synchronous = NORMAL")
        try:
            self.begin()
            yield
            self.commit()
        except BaseException:
            self.rollback()
            raise
        finally:
            if not fsync:
                self.db.execute("PRAGMA synchronous = FULL")

    def checkpoint(self) -> None:
        """Checkpoint the write-ahead log now, so that a client's commit does not have to."""
        self.db.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()

    def unused_bytes(self) -> int:
        """Return the size of the pages that deletions have freed and that new rows will reuse."""
        (pages,) = self.db.execute("PRAGMA freelist_count").fetchone()
        return int(pages) * PAGE_BYTES

    def can_shrink(self) -> bool:
        """Return whether `shrink` has an effect. It has none on the files of earlier releases."""
        return bool(self.db.execute("PRAGMA auto_vacuum").fetchone()[0])

    def shrink(self, max_bytes: int) -> None:
        """Remove unused pages in the caller's transaction. The next checkpoint shrinks the file."""
        # Python runs only the first step of this statement, and each step removes one page.
        for _ in range(min(max_bytes, self.unused_bytes()) // PAGE_BYTES):
            self.db.execute("PRAGMA incremental_vacuum(1)").close()

    def force_sync(self) -> None:
        """Commit once, to make durable whatever a killed process left in the page cache.

        The node calls this at startup, because it will acknowledge the data that it reads.
        """
        self.begin()
        self._changed = True
        self.commit()

    # The integrity summary

    def row_hash(self, row_id: bytes, ciphertext: bytes) -> int:
        """Return a row's contribution to the set hash."""
        digest = self._row_hasher.copy()
        digest.update(ciphertext[:HEADER_BYTES] + row_id)
        return int.from_bytes(digest.digest(), "big")

    def track_insert(self, row_id: bytes, ciphertext: bytes) -> None:
        """Add a row to the summary."""
        self._set_hash ^= self.row_hash(row_id, ciphertext)
        self._rows += 1
        self._changed = True
        if self.row_index is not None:
            self.row_index.add_row(ciphertext)

    def track_delete(self, row_id: bytes, ciphertext: bytes) -> None:
        """Remove a deleted or replaced row from the summary. The ciphertext's header is enough."""
        self._set_hash ^= self.row_hash(row_id, ciphertext)
        self._rows -= 1
        self._changed = True
        if self.row_index is not None:
            self.row_index.remove_row(ciphertext)

    def track_log_change(self, position: Position, rows: int) -> None:
        """Record the log's new end and the change in its number of rows, which may be negative."""
        self._log_end = position
        self._log_rows += rows
        self._changed = True

    def read_summary(self) -> IntegritySummary | None:
        """Return the summary of the last commit, or None if the database is empty.

        Raises:
            CorruptDataError: The summary is missing or cannot be decrypted.
        """
        row = self.db.execute("SELECT sealed FROM meta WHERE name = ?", (SUMMARY_ROW,)).fetchone()
        if row is not None:
            return _decode_summary(self.keyring.decrypt(meta_aad(SUMMARY_ROW), row[0]))
        for table in ("meta", "log", "keys", "vals", "tokens", "policies", "remembered", "due"):
            if self.db.execute(f"SELECT 1 FROM {table} LIMIT 1").fetchone():  # noqa: S608 - constant
                raise CorruptDataError("the integrity summary is missing")
        return None

    def _load_summary(self) -> None:
        summary = self.read_summary() or IntegritySummary(bytes(ROW_HASH_BYTES), 0, EMPTY_LOG, 0)
        self._set_hash = int.from_bytes(summary.set_hash, "big")
        self._rows, self._log_end, self._log_rows = summary.rows, summary.log_end, summary.log_rows
        self._is_summary_loaded = True

    # Checked lookups

    def read_current(
        self,
        sql: str,
        parameters: tuple[str] | tuple[str, int],
        must_exist: Callable[[RowIndex, str], bool] | None = None,
    ) -> bytes | None:
        """Return the ciphertext that a query selects, or None if it selects no row.

        Args:
            sql: A query for the `sealed` column of at most one row.
            parameters: The parameters of the query. The first is the row's name.
            must_exist: Returns whether the index lists that name.

        Raises:
            CorruptDataError: The row is outdated, or is missing although it must exist.
        """
        index, name = self.row_index, parameters[0]
        while True:
            generation = 0 if index is None else index.generation
            row = self.db.execute(sql, parameters).fetchone()
            ciphertext: bytes | None = None if row is None else row[0]
            if index is None or index.is_replacing:
                return ciphertext
            if ciphertext is None:
                if must_exist is None or not must_exist(index, name):
                    return None
            elif index.has_row(ciphertext):
                return ciphertext
            if generation == index.generation:
                problem = "missing" if ciphertext is None else "outdated or corrupt"
                raise CorruptDataError(f"the row of {name!r} is {problem}")

    # The meta table

    def put_meta(self, name: str, plaintext: bytes) -> None:
        """Encrypt and store a metadata value."""
        old_row = self.db.execute(
            f"SELECT {HEADER_SQL} FROM meta WHERE name = ?",  # noqa: S608 - constant
            (name,),
        ).fetchone()
        if old_row is not None:
            self.track_delete(meta_aad(name), old_row[0])
        ciphertext = self.keyring.encrypt(meta_aad(name), plaintext)
        self.db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (name, ciphertext))
        self.track_insert(meta_aad(name), ciphertext)

    def get_meta(self, name: str) -> bytes | None:
        """Return a decrypted metadata value, or None."""
        row = self.read_current("SELECT sealed FROM meta WHERE name = ?", (name,))
        return None if row is None else self.keyring.decrypt(meta_aad(name), row)
