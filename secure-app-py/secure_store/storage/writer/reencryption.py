"""Background re-encryption of all rows with the newest data key.

The writer thread runs one batch at a time between its commits. No other thread encrypts rows, so
rows that are written during the pass already use the newest key. The pass stores no progress,
because each ciphertext starts with its key ID. After a crash, a new pass skips the rows that are
done. Old data keys are retired only after a complete pass has been committed.
"""

import sqlite3
from pathlib import Path
from typing import Any

from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.storage.database.connection import SUMMARY_ROW
from secure_store.storage.database.database import Database
from secure_store.storage.database.row_tables import TABLES, Table
from secure_store.storage.keyring import ID_BYTES, Keyring

BATCH_ROWS = 512  # Rows examined per batch.
BATCH_BYTES = 256 << 10  # Bytes re-encrypted per batch.


class ReencryptionJob:
    """One pass over all tables. `target` is the ID of the newest data key at its start."""

    def __init__(self, target: int) -> None:
        self.target = target
        self.reencrypted_rows = 0
        self.corrupt_rows = 0
        self._table_index = 0
        self._last_sort_value = TABLES[0].before_first

    def run_batch(self, database: Database) -> bool:
        """Re-encrypt the next rows in one transaction. Return True when the pass is done.

        Rows that cannot be decrypted are counted and skipped, and their data key must be kept.
        After a disk error, the next call repeats the batch.
        """
        database.checkpoint()  # Otherwise the write-ahead log would grow to the database's size.
        saved = self._table_index, self._last_sort_value, self.reencrypted_rows, self.corrupt_rows
        try:
            with database.transaction():
                return self._reencrypt_next_rows(database)
        except sqlite3.Error, OSError:
            self._table_index, self._last_sort_value, self.reencrypted_rows, self.corrupt_rows = (
                saved
            )
            raise

    def _reencrypt_next_rows(self, database: Database) -> bool:
        table = TABLES[self._table_index]
        rows = database.db.execute(table.page_sql, (self._last_sort_value, BATCH_ROWS)).fetchall()
        size = 0
        for *identity, header in rows:
            self._last_sort_value = identity[0]
            if int.from_bytes(header[:ID_BYTES], "big") >= self.target:
                continue
            size += self._reencrypt_row(database, table, identity, header)
            if size >= BATCH_BYTES:
                return False
        if len(rows) < BATCH_ROWS:
            self._table_index += 1
            if self._table_index == len(TABLES):
                return True
            self._last_sort_value = TABLES[self._table_index].before_first
        return False

    def retire(self, keyring: Keyring, data_dir: Path) -> str:
        """Retire the old data keys. Return the reason if they must be kept, or else ""."""
        if self.corrupt_rows:
            # This text reaches the audit log, so it keeps its released wording. "Do not open" means
            # that the rows cannot be decrypted.
            return f"{self.corrupt_rows} rows do not open"
        if any(data_dir.glob("quarantine-*.db")):
            return "there are quarantined copies"
        try:
            keyring.retire(self.target)
        except OSError as e:
            return str(e)
        return ""

    def _reencrypt_row(
        self, database: Database, table: Table, identity: list[Any], header: bytes
    ) -> int:
        """Re-encrypt one row and return its size in bytes, or 0 if it cannot be decrypted.

        `header` is the key ID and nonce of the old ciphertext.
        """
        (ciphertext,) = database.db.execute(table.read_sql, identity[:1]).fetchone()
        aad = table.aad(*identity)
        try:
            new_ciphertext = database.keyring.encrypt(
                aad, database.keyring.decrypt(aad, ciphertext)
            )
        except CorruptDataError:
            self.corrupt_rows += 1
            return 0
        database.db.execute(table.write_sql, (new_ciphertext, identity[0]))
        if table.row_id is not None and identity[0] != SUMMARY_ROW:
            database.track_delete(table.row_id(*identity), header)
            database.track_insert(table.row_id(*identity), new_ciphertext)
        self.reencrypted_rows += 1
        return len(new_ciphertext)
