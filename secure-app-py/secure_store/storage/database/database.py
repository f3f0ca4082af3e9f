"""The node's database: the replication log, state tables, snapshots and integrity checks.

Only the writer (`storage/writer/writer.py`) modifies the database. Readers use their own
connections.

SQLite runs in WAL mode with `synchronous=FULL`. Concurrent writes share a commit and the messages
to the peer. Reads use SQLite and a bounded cache, so memory use stays small with a million keys.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from operator import itemgetter
from pathlib import Path

import msgspec

from secure_store.core.audit import AuditWatermark
from secure_store.core.internal_keys import SECRET_IDS_PREFIX
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.core.replication.effects import DurableState
from secure_store.core.replication.records import EMPTY_LOG, Position, Record, follows
from secure_store.storage.database.connection import (
    HEADER_SQL,
    PAGE_BYTES,
    ROW_HASH_BYTES,
    SUMMARY_ROW,
    due_row_id,
    encode,
    key_aad,
    log_aad,
    meta_aad,
    named_row_aad,
    response_row_id,
    value_aad,
)
from secure_store.storage.database.row_index import RowIndex
from secure_store.storage.database.state_tables import STATE_TABLES, SnapshotRow, StateTables
from secure_store.vendor.nodekit.cli import progress
from secure_store.vendor.nodekit.system.files import replace, sync, sync_directory, write_private

_WATERMARK_ROW = "told"  # The name of the audit watermark in the `meta` table.
_INDEX_PAGE_ROWS = 4096
_MOVE_BYTES = 1 << 20
_decode_record = msgspec.msgpack.Decoder(Record).decode
_decode_watermark = msgspec.msgpack.Decoder(AuditWatermark).decode
_decode_durable = msgspec.msgpack.Decoder(DurableState).decode
_decode_row = msgspec.msgpack.Decoder(SnapshotRow).decode


class Database(StateTables):
    """A connection that gives access to everything that a node stores."""

    def save_state(self, state: DurableState) -> None:
        """Store the replication state."""
        self.put_meta("pair", encode(state))
        self.put_meta("state_saves", encode(self.state_saves() + 1))

    def state_saves(self) -> int:
        """Return how often the replication state has been saved. Release 0.3.0 did not count."""
        raw = self.get_meta("state_saves")
        return 0 if raw is None else msgspec.msgpack.decode(raw, type=int)

    def load_state(self) -> DurableState:
        """Return the replication state, or the initial state for a new database."""
        raw = self.get_meta("pair")
        return DurableState() if raw is None else _decode_durable(raw)

    def save_watermark(self, watermark: AuditWatermark) -> None:
        """Store the audit watermark, which marks the last record whose audit entry is durable."""
        self.put_meta(_WATERMARK_ROW, encode(watermark))

    def load_watermark(self) -> AuditWatermark:
        """Return the audit watermark, or the initial one for a new database."""
        raw = self.get_meta(_WATERMARK_ROW)
        return AuditWatermark() if raw is None else _decode_watermark(raw)

    # The replication log

    def append(self, records: tuple[Record, ...]) -> int:
        """Append records to the log, and return the number of bytes written."""
        rows = [(r.seq, self.keyring.encrypt(log_aad(r.seq), encode(r))) for r in records]
        self.db.executemany("INSERT INTO log VALUES (?, ?)", rows)
        self.track_log_change(records[-1].position, len(rows))
        return sum(len(ciphertext) for _, ciphertext in rows)

    def _decrypt_record(self, seq: int, ciphertext: bytes) -> Record:
        return _decode_record(self.keyring.decrypt(log_aad(seq), ciphertext))

    def read_log(self, after_seq: int, limit: int, max_bytes: int) -> tuple[Record, ...] | None:
        """Return consecutive records after `after_seq`, or None if the first was trimmed."""
        records: list[Record] = []
        size = 0
        rows = self.db.execute(
            "SELECT seq, sealed FROM log WHERE seq > ? ORDER BY seq LIMIT ?", (after_seq, limit)
        )
        for seq, ciphertext in rows:
            if seq != after_seq + len(records) + 1:
                return None if not records else tuple(records)
            records.append(self._decrypt_record(seq, ciphertext))
            size += len(ciphertext)
            if size > max_bytes:
                break
        rows.close()
        if not records and after_seq < self.last().seq:
            return None  # A snapshot has cleared the log.
        return tuple(records)

    def position(self, seq: int) -> Position | None:
        """Return the position of record `seq`, or None if it was trimmed."""
        if seq == 0:
            return EMPTY_LOG
        row = self.db.execute("SELECT sealed FROM log WHERE seq = ?", (seq,)).fetchone()
        if row is not None:
            return self._decrypt_record(seq, row[0]).position
        applied = self.applied()
        return applied if applied.seq == seq else None

    def last(self) -> Position:
        """Return the position of the last record, or of the tables if the log is empty."""
        row = self.db.execute("SELECT seq, sealed FROM log ORDER BY seq DESC LIMIT 1").fetchone()
        return self.applied() if row is None else self._decrypt_record(*row).position

    def log_size(self) -> tuple[int, int, int]:
        """Return the log's first sequence number, number of records and size in bytes."""
        row = self.db.execute("SELECT min(seq), count(*), sum(length(sealed)) FROM log").fetchone()
        return (row[0] or 0, row[1], row[2] or 0)

    def limit_trim(self, below_seq: int, max_bytes: int) -> int:
        """Lower `below_seq` so that the records before it only just exceed `max_bytes`."""
        sql = "SELECT seq, length(sealed) FROM log WHERE seq < ? ORDER BY seq"
        size = 0
        for seq, record_bytes in self.db.execute(sql, (below_seq,)).fetchall():
            size += record_bytes
            if size >= max_bytes:
                return int(seq) + 1
        return below_seq

    def trim_log(self, below_seq: int) -> tuple[int, int]:
        """Delete the records before `below_seq`, and return their number and size in bytes."""
        count, size = self.db.execute(
            "SELECT count(*), sum(length(sealed)) FROM log WHERE seq < ?", (below_seq,)
        ).fetchone()
        self.db.execute("DELETE FROM log WHERE seq < ?", (below_seq,))
        self.track_log_change(self._log_end, -count)
        return count, size or 0

    # Integrity checks

    def check_rows(self) -> None:
        """Compare the rows with the integrity summary, without decrypting them.

        Call this inside a read or write transaction.

        Raises:
            CorruptDataError: A row was added, removed or replaced.
        """
        summary = self.read_summary()
        set_hash, rows = 0, 0
        try:
            for row_id, header in self._iter_row_headers():
                set_hash ^= self.row_hash(row_id, header)
                rows += 1
        except TypeError, AttributeError:  # Corruption has changed the SQLite type of a column.
            raise CorruptDataError("a stored row has the wrong type") from None
        if summary is None:
            return  # The database is empty.
        if rows != summary.rows:
            raise CorruptDataError(f"expected {summary.rows} rows, found {rows}")
        if set_hash.to_bytes(ROW_HASH_BYTES, "big") != summary.set_hash:
            raise CorruptDataError("stored rows have been replaced")
        first_seq = summary.log_end.seq - summary.log_rows + 1
        stored_seqs = [seq for (seq,) in self.db.execute("SELECT seq FROM log ORDER BY seq")]
        if stored_seqs != list(range(first_seq, summary.log_end.seq + 1)):
            raise CorruptDataError(
                f"expected {summary.log_rows} log records starting at record {first_seq}"
            )
        if self.last() != summary.log_end:
            raise CorruptDataError(f"expected the log to end at record {summary.log_end.seq}")

    def build_row_index(self) -> RowIndex:
        """Return the index of the stored rows, which `check_rows` must have verified."""
        index = RowIndex()
        tables = ("meta", "keys", "vals", "tokens", "policies", "remembered")
        headers_sql = " UNION ALL ".join(f"SELECT {HEADER_SQL} FROM {table}" for table in tables)  # noqa: S608 - constants
        index.load(
            map(itemgetter(0), self.db.execute(headers_sql)),
            map(itemgetter(0), self.db.execute("SELECT key FROM keys")),
        )
        names = self.db.execute("SELECT name FROM remembered")
        while page := names.fetchmany(_INDEX_PAGE_ROWS):
            for (name,) in page:
                index.add_response(name)
            index.commit()
        return index

    def _iter_row_headers(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the identity and ciphertext header of every row that the set hash covers."""
        for name, header in self.db.execute(f"SELECT name, {HEADER_SQL} FROM meta"):  # noqa: S608 - constant
            if name != SUMMARY_ROW:
                yield meta_aad(name), header
        for key, header in self.db.execute(f"SELECT key, {HEADER_SQL} FROM keys"):  # noqa: S608 - constant
            yield key_aad(key), header
        # Go through the index that reads use, so that corruption of the index is detected too.
        values_sql = (
            f"SELECT key, version, {HEADER_SQL} FROM vals INDEXED BY sqlite_autoindex_vals_1 "  # noqa: S608 - constant
        )
        for key, version, header in self.db.execute(values_sql + "ORDER BY key, version"):
            yield value_aad(key, version), header
        for table in ("tokens", "policies"):
            for name, header in self.db.execute(f"SELECT name, {HEADER_SQL} FROM {table}"):  # noqa: S608 - constants
                yield named_row_aad(table, name), header
        for due_ms, key in self.db.execute("SELECT due_ms, key FROM due"):
            yield due_row_id(key, due_ms), b""
        for name, expires_ms, header in self.db.execute(
            f"SELECT name, expires_ms, {HEADER_SQL} FROM remembered"  # noqa: S608 - constant
        ):
            yield response_row_id(name, expires_ms), header

    def inspect(self) -> Iterator[str]:
        """Decrypt and verify all stored data, and yield a description of each problem.

        Call this inside a read transaction. It shows a progress bar on a terminal.
        """
        cluster_id = ""
        last: Position | None = None
        try:
            cluster_id = self.load_state().cluster_id
            self.applied()
        except (CorruptDataError, msgspec.MsgspecError) as e:
            yield f"replication state: {e}"
        try:
            self.check_rows()
        except (CorruptDataError, msgspec.MsgspecError) as e:
            yield f"stored rows: {e}"
        for seq, ciphertext in self.db.execute("SELECT seq, sealed FROM log ORDER BY seq"):
            try:
                record = self._decrypt_record(seq, ciphertext)
            except (CorruptDataError, msgspec.MsgspecError) as e:
                yield f"log record {seq}: {e}"
                last = None
                continue
            if last is not None and not follows(cluster_id, last, (record,)):
                yield f"log record {seq}: does not follow the previous record"
            last = record.position
        (total,) = self.db.execute(
            "SELECT (SELECT count(*) FROM keys) + (SELECT count(*) FROM vals)"
        ).fetchone()
        try:
            for _ in progress.track("Checking every row", self.snapshot_rows(), total):
                pass  # Reading a row decrypts and verifies it.
        except (CorruptDataError, msgspec.MsgspecError) as e:
            yield f"a stored row: {e}"
        for (problem,) in self.db.execute("PRAGMA integrity_check"):
            if problem != "ok":
                yield f"SQLite: {problem}"

    # Snapshots

    def snapshot_rows(self) -> Iterator[bytes]:
        """Yield the state tables as decrypted snapshot rows.

        Call this inside a read transaction.
        """
        token_key = self.token_key()
        if token_key is not None:
            yield encode(SnapshotRow("token_key", "", 0, token_key))
        for key, ciphertext in self.db.execute("SELECT key, sealed FROM keys ORDER BY key"):
            yield encode(
                SnapshotRow("keys", key, 0, self.keyring.decrypt(key_aad(key), ciphertext))
            )
        for key, version, ciphertext in self.db.execute(
            "SELECT key, version, sealed FROM vals ORDER BY id"
        ):
            plaintext = self.keyring.decrypt(value_aad(key, version), ciphertext)
            yield encode(SnapshotRow("vals", key, version, plaintext))
        for table in ("tokens", "policies"):
            for name, plaintext in self._read_named(table):
                yield encode(SnapshotRow(table, name, 0, plaintext))
        rows = self.db.execute("SELECT name, expires_ms, sealed FROM remembered ORDER BY name")
        for name, expires_ms, ciphertext in rows:
            plaintext = self.keyring.decrypt(named_row_aad("remembered", name), ciphertext)
            yield encode(SnapshotRow("remembered", name, expires_ms, plaintext))

    def snapshot_bytes(self) -> int:
        """Estimate the space that the state tables take."""
        (pages,) = self.db.execute("PRAGMA page_count").fetchone()
        return max(0, int(pages) * PAGE_BYTES - self.unused_bytes() - self.log_size()[2])

    def has_staged_rows(self) -> bool:
        """Return whether part of a snapshot is stored."""
        return self.db.execute("SELECT 1 FROM staged LIMIT 1").fetchone() is not None

    def stage(self, rows: tuple[bytes, ...], *, first: bool) -> None:
        """Store rows of an incoming snapshot. If `first`, discard previously staged rows."""
        if first:
            self.db.execute("DELETE FROM staged")
        self.db.executemany(
            "INSERT INTO staged (sealed) VALUES (?)",
            [(self.keyring.encrypt(b"staged", row),) for row in rows],
        )

    def move_staged_rows(self) -> bool:
        """Move about 1 MiB of staged rows into the state tables. Return False if none is left.

        A database without records may commit between the calls, so that the write-ahead log does
        not have to hold the whole snapshot. `discard_partial_copy` undoes that after a crash.
        """
        rows: list[tuple[int, bytes]] = []
        size = 0
        with closing(self.db.execute("SELECT id, sealed FROM staged ORDER BY id")) as cursor:
            while size < _MOVE_BYTES and (row := cursor.fetchone()):
                rows.append(row)
                size += len(row[1])
        if rows:  # Delete them first, so that the installed rows reuse their pages.
            self.db.execute("DELETE FROM staged WHERE id <= ?", (rows[-1][0],))
        self.install_rows([_decode_row(self.keyring.decrypt(b"staged", row)) for _, row in rows])
        return bool(rows)

    def discard_partial_copy(self) -> None:
        """Empty the state tables if the database has no records. Call this at startup."""
        if self.token_key() is not None and not self.last().seq:  # A snapshot starts with that key.
            with self.transaction():
                self._clear_tables()

    def _clear_tables(self) -> None:
        for table in STATE_TABLES:
            self.db.execute(f"DELETE FROM {table}")  # noqa: S608 - constant
        self.rebuild_summary()

    def install(self, position: Position, state: DurableState) -> None:
        """Replace the log and the state tables with the staged snapshot, taken at `position`."""
        if self.last().seq:  # Otherwise the tables contain only rows of this snapshot.
            self.db.execute("DELETE FROM log")  # The new rows reuse its pages.
            self._clear_tables()
        while self.move_staged_rows():
            pass
        self.drop_log(position)
        self.save_watermark(AuditWatermark(position.seq, self.load_watermark().line))
        self.save_state(state)

    # Backup and restore

    def drop_log(self, position: Position) -> None:
        """Delete all log records, and mark the tables as being at `position`."""
        self.db.execute("DELETE FROM log")
        self.put_meta("applied", encode(position))
        self.track_log_change(position, -self._log_rows)

    def drop_tokens(self) -> None:
        """Delete all tokens, secret IDs and cached responses. Call `rebuild_summary` afterward."""
        for table in ("keys", "vals"):
            self.db.execute(f"DELETE FROM {table} WHERE key GLOB ?", (SECRET_IDS_PREFIX + "*",))  # noqa: S608 - constants
        for table in ("tokens", "remembered"):
            self.db.execute(f"DELETE FROM {table}")  # noqa: S608 - constants

    def rebuild_summary(self) -> None:
        """Recompute the integrity summary. The caller must have verified the rows."""
        self._set_hash = self._rows = 0
        self._changed = True
        if self.row_index is not None:
            self.row_index.remove_all()
        for row_id, header in self._iter_row_headers():
            self.track_insert(row_id, header)

    def copy_to(self, path: Path) -> None:
        """Atomically write a durable, consistent copy of the database to `path`.

        The copy is encrypted with this node's keys. Call this outside of any transaction.
        """
        temp_path = path.with_name(path.name + ".new")
        temp_path.unlink(missing_ok=True)
        try:
            write_private(temp_path, b"")  # SQLite fills an empty file and keeps its mode.
            self._vacuum_into(temp_path)
            with temp_path.open("rb+") as f:
                sync(f.fileno())
            replace(temp_path, path)
        except sqlite3.Error, OSError:
            temp_path.unlink(missing_ok=True)
            raise
        sync_directory(path.parent)

    def _vacuum_into(self, path: Path) -> None:
        """Copy the database without its free pages, which can contain destroyed values."""
        if sqlite3.sqlite_version_info >= (3, 27):
            # VACUUM INTO fails in query-only mode, although it does not modify this database.
            self.db.execute("PRAGMA query_only = OFF")
            self.db.execute("VACUUM INTO ?", (str(path),))
            return
        with closing(sqlite3.connect(path, isolation_level=None)) as copy:
            self.db.backup(copy)
            copy.executescript("PRAGMA journal_mode = OFF; VACUUM")
