"""The node's database: the replication log, state tables, snapshots and integrity checks.

Only the writer (`writer.py`) modifies the database. Readers use their own connections.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from pathlib import Path

import msgspec

from secure_store.core.audit import AuditWatermark
from secure_store.core.effects import DurableState
from secure_store.core.kv import CorruptDataError
from secure_store.core.records import ORIGIN, Position, Record, follows
from secure_store.storage.connection import (
    HEAD,
    MARK_BYTES,
    due_name,
    encode,
    expiring,
    key_name,
    log_name,
    meta_name,
    named,
    value_name,
)
from secure_store.storage.state_tables import FOLD_TABLES, Fold, Row
from secure_store.storage.state_tables import Remembered as Remembered
from secure_store.vendor.nodekit.cli import progress
from secure_store.vendor.nodekit.system.files import replace, sync, sync_directory, write_private

_decode_record = msgspec.msgpack.Decoder(Record).decode
_decode_told = msgspec.msgpack.Decoder(AuditWatermark).decode
_decode_durable = msgspec.msgpack.Decoder(DurableState).decode
_decode_row = msgspec.msgpack.Decoder(Row).decode


class Database(Fold):
    """A connection that gives access to everything that a node stores."""

    def save_state(self, state: DurableState) -> None:
        """Store the replication state."""
        self.put_meta("pair", encode(state))

    def load_state(self) -> DurableState:
        """Return the replication state, or the initial state for a new database."""
        raw = self.get_meta("pair")
        return DurableState() if raw is None else _decode_durable(raw)

    def save_told(self, told: AuditWatermark) -> None:
        """Store the audit watermark."""
        self.put_meta("told", encode(told))

    def load_told(self) -> AuditWatermark:
        """Return the audit watermark, or the initial one for a new database."""
        raw = self.get_meta("told")
        return AuditWatermark() if raw is None else _decode_told(raw)

    # The replication log

    def append(self, records: tuple[Record, ...]) -> int:
        """Append records to the log, and return the number of bytes written."""
        rows = [(r.seq, self.keyring.seal(log_name(r.seq), encode(r))) for r in records]
        self.db.executemany("INSERT INTO log VALUES (?, ?)", rows)
        self.log_grew(records[-1].position, len(rows))
        return sum(len(sealed) for _, sealed in rows)

    def _open_record(self, seq: int, sealed: bytes) -> Record:
        return _decode_record(self.keyring.open(log_name(seq), sealed))

    def read_log(self, after_seq: int, limit: int, max_bytes: int) -> tuple[Record, ...] | None:
        """Return consecutive records after `after_seq`, or None if the first was trimmed."""
        records: list[Record] = []
        size = 0
        rows = self.db.execute(
            "SELECT seq, sealed FROM log WHERE seq > ? ORDER BY seq LIMIT ?", (after_seq, limit)
        )
        for seq, sealed in rows:
            if seq != after_seq + len(records) + 1:
                return None if not records else tuple(records)
            records.append(self._open_record(seq, sealed))
            size += len(sealed)
            if size > max_bytes:
                break
        rows.close()
        if not records and after_seq < self.last().seq:
            return None  # A snapshot has cleared the log.
        return tuple(records)

    def position(self, seq: int) -> Position | None:
        """Return the position of record `seq`, or None if it was trimmed."""
        if seq == 0:
            return ORIGIN
        row = self.db.execute("SELECT sealed FROM log WHERE seq = ?", (seq,)).fetchone()
        if row is not None:
            return self._open_record(seq, row[0]).position
        applied = self.applied()
        return applied if applied.seq == seq else None

    def last(self) -> Position:
        """Return the position of the last record, or of the tables if the log is empty."""
        row = self.db.execute("SELECT seq, sealed FROM log ORDER BY seq DESC LIMIT 1").fetchone()
        return self.applied() if row is None else self._open_record(*row).position

    def log_size(self) -> tuple[int, int, int]:
        """Return the log's first sequence number, number of records and size in bytes."""
        row = self.db.execute("SELECT min(seq), count(*), sum(length(sealed)) FROM log").fetchone()
        return (row[0] or 0, row[1], row[2] or 0)

    def trim_log(self, below_seq: int) -> tuple[int, int]:
        """Delete the records before `below_seq`, and return their number and size in bytes."""
        count, size = self.db.execute(
            "SELECT count(*), sum(length(sealed)) FROM log WHERE seq < ?", (below_seq,)
        ).fetchone()
        self.db.execute("DELETE FROM log WHERE seq < ?", (below_seq,))
        self.log_grew(self._log_end, -count)
        return count, size or 0

    # Integrity checks

    def check_rows(self) -> None:
        """Compare the rows with the integrity summary, without decrypting them.

        Call this inside a read or write transaction.

        Raises:
            CorruptDataError: A row was added, removed or replaced.
        """
        tally = self.tally()
        marks, rows = 0, 0
        try:
            for name, head in self._heads():
                marks ^= self.mark(name, head)
                rows += 1
        except (TypeError, AttributeError):  # Corruption has changed the SQLite type of a column.
            raise CorruptDataError("a stored row has the wrong type") from None
        if tally is None:
            return  # The database is empty.
        if rows != tally.rows:
            raise CorruptDataError(f"expected {tally.rows} rows, found {rows}")
        if marks.to_bytes(MARK_BYTES, "big") != tally.marks:
            raise CorruptDataError("stored rows have been replaced")
        begins = tally.log_end.seq - tally.log_rows + 1
        found = [seq for (seq,) in self.db.execute("SELECT seq FROM log ORDER BY seq")]
        if found != list(range(begins, tally.log_end.seq + 1)):
            raise CorruptDataError(
                f"expected {tally.log_rows} log records starting at record {begins}"
            )
        if self.last() != tally.log_end:
            raise CorruptDataError(f"expected the log to end at record {tally.log_end.seq}")

    def _heads(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the identity and ciphertext header of every row that the set hash covers."""
        for name, head in self.db.execute(f"SELECT name, {HEAD} FROM meta"):  # noqa: S608 - constant
            if name != "tally":
                yield meta_name(name), head
        for key, head in self.db.execute(f"SELECT key, {HEAD} FROM keys"):  # noqa: S608 - constant
            yield key_name(key), head
        # Go through the index that reads use, so that corruption of the index is detected too.
        values = f"SELECT key, version, {HEAD} FROM vals INDEXED BY sqlite_autoindex_vals_1 "  # noqa: S608 - constant
        for key, version, head in self.db.execute(values + "ORDER BY key, version"):
            yield value_name(key, version), head
        for table in ("tokens", "policies"):
            for name, head in self.db.execute(f"SELECT name, {HEAD} FROM {table}"):  # noqa: S608 - constants
                yield named(table, name), head
        for due_ms, key in self.db.execute("SELECT due_ms, key FROM due"):
            yield due_name(key, due_ms), b""
        for name, expires_ms, head in self.db.execute(
            f"SELECT name, expires_ms, {HEAD} FROM remembered"  # noqa: S608 - constant
        ):
            yield expiring(name, expires_ms), head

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
        for seq, sealed in self.db.execute("SELECT seq, sealed FROM log ORDER BY seq"):
            try:
                record = self._open_record(seq, sealed)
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
        rows = progress.track("Checking every row", self.snapshot_rows(), total)
        while True:
            try:
                if next(rows, None) is None:
                    break
            except (CorruptDataError, msgspec.MsgspecError) as e:
                yield f"a stored row: {e}"
                break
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
            yield encode(Row("token_key", "", 0, token_key))
        for key, sealed in self.db.execute("SELECT key, sealed FROM keys ORDER BY key"):
            yield encode(Row("keys", key, 0, self.keyring.open(key_name(key), sealed)))
        for key, version, sealed in self.db.execute(
            "SELECT key, version, sealed FROM vals ORDER BY id"
        ):
            plain = self.keyring.open(value_name(key, version), sealed)
            yield encode(Row("vals", key, version, plain))
        for table in ("tokens", "policies"):
            rows = self.db.execute(f"SELECT name, sealed FROM {table} ORDER BY name")  # noqa: S608 - constant
            for name, sealed in rows:
                plain = self.keyring.open(named(table, name), sealed)
                yield encode(Row(table, name, 0, plain))
        rows = self.db.execute("SELECT name, expires_ms, sealed FROM remembered ORDER BY name")
        for name, expires_ms, sealed in rows:
            plain = self.keyring.open(named("remembered", name), sealed)
            yield encode(Row("remembered", name, expires_ms, plain))

    def stage(self, rows: tuple[bytes, ...], *, first: bool) -> None:
        """Store rows of an incoming snapshot. If `first`, discard previously staged rows."""
        if first:
            self.db.execute("DELETE FROM staged")
        self.db.executemany(
            "INSERT INTO staged (sealed) VALUES (?)",
            [(self.keyring.seal(b"staged", row),) for row in rows],
        )

    def install(self, position: Position, state: DurableState) -> None:
        """Replace the log and the state tables with the staged snapshot, taken at `position`."""
        self.db.execute("DELETE FROM log")
        for table in FOLD_TABLES:
            self.db.execute(f"DELETE FROM {table}")  # noqa: S608 - constant
        self.empty_tally()
        for (sealed,) in self.db.execute("SELECT sealed FROM staged ORDER BY id").fetchall():
            self.install_row(_decode_row(self.keyring.open(b"staged", sealed)))
        self.db.execute("DELETE FROM staged")
        self.put_meta("applied", encode(position))
        self.log_emptied(position)
        self.save_told(AuditWatermark(position.seq, self.load_told().line))
        self.save_state(state)

    # Backup and restore

    def drop_log(self, position: Position) -> None:
        """Delete all log records, and mark the tables as being at `position`."""
        self.db.execute("DELETE FROM log")
        self.put_meta("applied", encode(position))
        self.log_emptied(position)

    def drop_tokens(self) -> None:
        """Delete all tokens and cached responses."""
        for table in ("tokens", "remembered"):
            self.db.execute(f"DELETE FROM {table}")  # noqa: S608 - constants
        self.recount()

    def recount(self) -> None:
        """Recompute the integrity summary. The caller must have verified the rows."""
        self.empty_tally()
        for name, head in self._heads():
            if not name.startswith(b"meta\0"):
                self.came(name, head)

    def copy_to(self, path: Path) -> None:
        """Atomically write a durable, consistent copy of the database to `path`.

        The copy is encrypted with this node's keys. Call this outside of any transaction.
        """
        scratch = path.with_name(path.name + ".new")
        scratch.unlink(missing_ok=True)
        try:
            write_private(scratch, b"")  # SQLite fills an empty file and keeps its mode.
            # VACUUM INTO needs this, but changes nothing.
            self.db.execute("PRAGMA query_only = OFF")
            self.db.execute("VACUUM INTO ?", (str(scratch),))
            with scratch.open("rb+") as f:
                sync(f.fileno())
            replace(scratch, path)
        except (sqlite3.Error, OSError):
            scratch.unlink(missing_ok=True)
            raise
        sync_directory(path.parent)
