"""The SQLite file of a home (the node that stores a key).

The file is the backing store itself. With an external origin, `origin/origin_file.py` extends it.
`sqlite_schema.py` describes its tables.

`SqliteFile` is called only from worker threads. It uses one connection for writing and another for
reading, which WAL mode allows to run concurrently.
"""

import secrets
import sqlite3
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import accumulate, batched, islice, takewhile
from pathlib import Path
from typing import NoReturn

import msgspec

from mesi_cache.config import ConfigError
from mesi_cache.core.directory.idempotency import IdempotencyRow
from mesi_cache.core.records import Outcome, Record
from mesi_cache.storage.damage import DamageError, LostFileError
from mesi_cache.storage.database import free_space, migrations, row_checksums
from mesi_cache.storage.database import sqlite_schema as sql
from mesi_cache.storage.database.current_rows import TOTAL_NAME, CurrentRows, verify_total
from mesi_cache.storage.database.database_check import (
    require_access,
    schema_checksum,
)
from mesi_cache.storage.database.free_space import ROW_WAL_BYTES
from mesi_cache.storage.store import (
    DISK_FULL,
    EXPIRY_GRACE_MS,
    LAST_RESERVED_KEY,
    MAX_TOMBSTONES,
    SWEEP_BATCH_SIZE,
    DiskFullError,
    KeySelector,
    LastUses,
    LogStart,
    RestoredState,
    SaveBatch,
    SizeChange,
    StoreUnavailableError,
    TimeSource,
    ValueInfo,
    bucket,
    unix_ms,
    value_info,
)
from mesi_cache.vendor.nodekit.config.errors import DirectoryError
from mesi_cache.vendor.nodekit.lifecycle.disk.errors import (
    ErrorKind,
    classify_write,
    indicates_full_disk,
)
from mesi_cache.vendor.nodekit.lifecycle.disk.file_watch import FileWatch
from mesi_cache.vendor.nodekit.lifecycle.disk.space import measure_space
from mesi_cache.vendor.nodekit.system import files

NEVER_MS = 1 << 62  # A stored time of at least this value means that nothing is scheduled.
# The writer thread also syncs the log, so it must not wait long for another process's lock.
BUSY_TIMEOUT_MS = 50
FILE_IS_BUSY = "another process has locked the SQLite file"
# A listing verifies that no row is lost only up to this size, because that reads every checksum.
MAX_ROWS_TO_VERIFY_LISTING = 100_000
MAX_PARAMETERS = 500  # Per statement, to stay below SQLite's limit.


class SqliteFile:
    """The database of one node.

    Attributes:
        is_exclusive: Whether all instances keep other processes out, and the WAL's index in memory.
            SQLite otherwise maps the `-shm` file, which causes SIGBUS on a full copy-on-write
            volume. It must stay false in a process that forks, because a child that later opened
            the database would use its outdated copy of the index.
    """

    is_exclusive = False
    _collectible = "1"  # The SQL condition for the rows that garbage collection may remove.

    def __init__(
        self,
        path: Path,
        owner: str,
        store: str,
        *,
        cluster_ms: TimeSource = unix_ms,
        on_commit: Callable[[int], None] = lambda _: None,
    ) -> None:
        """Open or create the database.

        Args:
            path: The database file.
            owner: The name of the member that owns the file.
            store: "sqlite", or the URL of the origin that holds the values.
            cluster_ms: Returns the cluster time.
            on_commit: Receives `commit_count` on the writer thread, after each durable transaction.

        Raises:
            ConfigError: The file is unusable, or was created for another owner or store.
        """
        self.path = path
        self.cluster_ms = cluster_ms
        self._on_commit = on_commit
        self.size_changes: deque[SizeChange] = deque(maxlen=0)  # See `track_sizes`.
        self._owner, self._store = owner, store
        # Ties the file to its data directory. It is "" if release 0.4.0 has added the checksums.
        self.database_id = secrets.token_hex(8)
        self._watch = FileWatch()
        self._open()

    def _open(self) -> None:
        path, owner = self.path, self._owner
        require_access(path)
        try:
            self._writer = self._reader = self._connect()  # Keeps `close` safe if the setup fails.
            # The file may be outside the private data directory. New journals get its mode.
            for suffix in ("", "-wal"):
                with suppress(FileNotFoundError, PermissionError):  # Another owner's choice stays.
                    files.make_private(Path(f"{path}{suffix}"))
            has_checksums = row_checksums.has_checksums(self._writer)
            if not has_checksums:  # This takes effect only in a new file. See `free_space.py`.
                self._writer.execute("PRAGMA auto_vacuum=INCREMENTAL")
            self._writer.execute("PRAGMA journal_mode=WAL")
            # Log segments are deleted after a commit, so each commit must be durable.
            self._writer.execute("PRAGMA synchronous=FULL")
            self._writer.execute("PRAGMA fullfsync=ON")  # On macOS, fsync alone is not durable.
            # Some builds overwrite freed pages, so a delete would need its value's size in the WAL.
            self._writer.execute("PRAGMA secure_delete=FAST")
            self._writer.execute("PRAGMA temp_store=MEMORY")  # For the journal of each statement.
            if not has_checksums:
                self._create_or_migrate()
            metadata = dict(self._writer.execute("SELECT name, value FROM about"))
            if metadata["owner"] == owner:  # Another member's file is rejected below.
                migrations.convert_value_table(self._writer, path, self.measure_space(path.parent))
            row_checksums.maintain_checksums(self._writer)
            self.rows = CurrentRows(self._writer)
            self._load_state(metadata)
            self._writer.execute(f"PRAGMA busy_timeout={BUSY_TIMEOUT_MS}")
            self._reader = self._connect()
            if self.is_exclusive:  # The inspection can leave this file behind.
                files.try_unlink(Path(f"{path.resolve()}-shm"))
            self._watch.add_database(path)
        except sqlite3.Error as e:
            raise ConfigError(f"--store: {path}: {e}") from e
        if metadata["owner"] != owner:
            self._reject(f"belongs to {metadata['owner']}, not to {owner}")
        if metadata["store"] != self._store:
            self._handle_other_store(metadata["store"])

    def _handle_other_store(self, recorded: str) -> None:
        self._reject(f"was created for {recorded}, not for {self._store}")

    def _reject(self, problem: str) -> NoReturn:
        self.close()
        raise DirectoryError(f"--store: {self.path} {problem}")

    def _load_state(self, metadata: Mapping[str, str]) -> None:
        """Set the attributes that follow from the file. `metadata` is its table `about`."""
        self.commit_count = int(metadata.get("commits", "0"))  # See `progress_file.py`.
        self.database_id = metadata.get("id", "")
        self.log_start = LogStart.from_metadata(metadata)  # As of the start.
        self._version_floor = int(metadata.get("versions_from", "0"))
        self.next_sweep_ms = self._query_next_sweep_ms()
        self._recount()

    def _recount(self) -> None:
        self._tombstone_count = self._select_integer(sql.COUNT_TOMBSTONES)

    def _connect(self) -> sqlite3.Connection:
        uri = f"{self.path.absolute().as_uri()}?vfs=unix-excl" if self.is_exclusive else None
        connection = sqlite3.connect(
            uri or self.path, uri=bool(uri), check_same_thread=False, isolation_level=None
        )
        row_checksums.register(connection)
        return connection

    def _create_or_migrate(self) -> None:
        """Create the missing tables and all checksums, in one transaction."""
        writer = self._writer
        writer.executescript(f"BEGIN IMMEDIATE; {sql.SCHEMA}")
        metadata = {"owner": self._owner, "store": self._store, "id": self.database_id}
        if not writer.execute("SELECT 1 FROM about WHERE name = 'owner'").fetchall():
            metadata["met"] = "no"
        writer.executemany("INSERT OR IGNORE INTO about VALUES (?, ?)", metadata.items())
        row_checksums.create_tables(writer)
        writer.execute("INSERT INTO about VALUES ('schema', ?)", (schema_checksum(writer),))
        migrations.add_checksums(writer)
        writer.execute("COMMIT")

    def replace[T](self, exchange: Callable[[], T]) -> T:
        """Close the file, let `exchange` remove it, and open it. No read may run."""
        commit_count = self.commit_count
        self.close()
        result = exchange()
        self._open()
        self.commit_count = commit_count
        self.set_version_floor(0)  # Any transaction stores the count.
        return result

    # --- Reading ---

    def read_records(self, keys: Sequence[str]) -> dict[str, Record]:
        """Return the stored records of `keys`, including tombstones."""
        rows = self.rows.read_rows(self._reader, "main_memory", keys)
        return {key: Record(value, version, expires_ms) for key, value, version, expires_ms in rows}

    def verify_files(self) -> None:
        """Raise `LostFileError` if the database or its WAL has been deleted or replaced."""
        if (path := self._watch.find_lost()) is not None:
            raise LostFileError(path)

    def verify_complete(self) -> None:
        """Raise `DamageError` if the file lacks any committed change. This reads every checksum."""
        commit_count = self.commit_count
        self._reader.execute("PRAGMA shrink_memory")
        rows = row_checksums.read_rows(self._reader, "about", ["commits"])
        if (int(rows[0][1]) if rows else 0) < commit_count:
            raise DamageError("it has lost its latest transactions")
        verify_total(self._reader)

    def verify_page(self, table: str, after: object, limit: int) -> object:
        """Verify rows that follow the key `after`. Return the next cursor, or None at the end."""
        self._reader.execute("PRAGMA shrink_memory")  # Read the file, not SQLite's page cache.
        rows, next_cursor = row_checksums.read_page(self._reader, table, after, limit)
        self.rows.verified(table, rows)
        return next_cursor

    def load(self, keys: Sequence[str]) -> list[Record | None]:
        """Return the records of `keys`, with None for keys that never existed."""
        records = self.read_records(keys)
        # Read the floors after the rows. A row that was removed in between has raised its floor in
        # the same transaction.
        floors = self.read_floors([key for key in keys if key not in records])
        for key, floor in floors.items():
            records[key] = Record(None, floor)
        return [records.get(key) for key in keys]

    def read_floors(self, keys: Sequence[str]) -> dict[str, int]:
        """Return the version floor of each key whose floor is not 0."""
        if not self.rows.has_floors:  # This saves a query for each miss.
            return dict.fromkeys(keys, self._version_floor) if self._version_floor else {}
        buckets = {key: bucket(key) for key in keys}
        rows = self.rows.read_rows(self._reader, "floors", list(buckets.values()))
        floors: dict[int, int] = dict(rows)
        key_floors = {
            key: max(self._version_floor, floors.get(key_bucket, 0))
            for key, key_bucket in buckets.items()
        }
        return {key: floor for key, floor in key_floors.items() if floor}

    def list_keys(self, prefix: str, after: str, limit: int) -> list[str]:
        """Return the first `limit` keys above `after` that start with `prefix`, from the index."""
        after = max(after, LAST_RESERVED_KEY)
        operator, start = (">", after) if after >= prefix else (">=", prefix)
        query = (
            f"SELECT key FROM main_memory WHERE key {operator} ?1 AND value IS NOT NULL UNION "  # noqa: S608 - constants
            f"SELECT key FROM known WHERE key {operator} ?1 AND digest IS NOT NULL ORDER BY key"
        )
        with closing(self._reader.execute(query, (start,))) as cursor:
            keys = (row[0] for row in cursor)
            page = list(islice(takewhile(lambda key: key.startswith(prefix), keys), limit))
        last = page[-1] if page and len(page) == limit else prefix + "\U0010ffff"
        row_checksums.verify_keys(self._reader, "main_memory", start, last)
        if len(page) < limit and self.rows.count <= MAX_ROWS_TO_VERIFY_LISTING:
            self.verify_complete()
        return page

    def track_sizes(self) -> deque[SizeChange]:
        """Return a queue with the size of every value, to which later changes are appended."""
        rows = self._reader.execute(
            "SELECT key, length(value), expires_ms, CAST(at_us AS INTEGER) "
            "FROM main_memory LEFT JOIN last_uses USING (key) WHERE value IS NOT NULL"
        )
        self.size_changes = deque((row[0], ValueInfo(*row[1:])) for row in rows)
        return self.size_changes

    def read_last_uses(self, keys: Sequence[str]) -> dict[str, int]:
        """Return the last use of each key for which one is stored."""
        query = "SELECT key, at_us FROM last_uses WHERE typeof(at_us) = 'integer' AND key IN"
        last_uses: dict[str, int] = {}
        for chunk in batched(keys, MAX_PARAMETERS, strict=False):
            last_uses.update(self._reader.execute(f"{query} ({placeholders(chunk)})", chunk))
        return last_uses

    def read_saved_state(self) -> RestoredState:
        """Return the saved deduplication state."""
        rows = self._writer.execute("SELECT source, floor, operation_id, outcome FROM applied")
        applied_decoder = msgspec.msgpack.Decoder(Outcome | None)
        applied = [
            (source, floor, operation_id, applied_decoder.decode(blob))
            for source, floor, operation_id, blob in rows
        ]
        rows = self._writer.execute(
            "SELECT name, print, until_ms, outcome FROM retries ORDER BY until_ms"
        )
        outcome_decoder = msgspec.msgpack.Decoder(Outcome)
        return RestoredState(
            applied,
            [
                (name, fingerprint, until, outcome_decoder.decode(blob))
                for name, fingerprint, until, blob in rows
            ],
        )

    # --- Writing ---

    def save(self, batch: SaveBatch) -> None:
        """Store `batch` durably, and collect garbage.

        This takes one transaction unless space is low. Only the last transaction stores
        `batch.log_start`, so after a crash between two transactions, recovery replays all writes.
        """
        row_count = len(batch.records) + len(batch.last_uses) + len(batch.idempotency_rows)
        needed_bytes = row_count * ROW_WAL_BYTES + sum(map(_value_size, batch.records))
        spare_bytes = self._transaction_bytes() - needed_bytes
        if spare_bytes < 0:
            # Deletes go first, because they free space. Neighboring keys share their pages.
            records = sorted(batch.records, key=lambda item: (item[1].value is not None, item[0]))
            self._write_in_parts(self._save_records, records, _value_size)
            self._write_in_parts(self._save_last_uses, sorted(batch.last_uses.items()))
            self._write_in_parts(self._save_idempotency_rows, batch.idempotency_rows)
            batch = replace(batch, records=(), last_uses={}, idempotency_rows=())
            spare_bytes = self._transaction_bytes()
        with self._transaction():
            self._save_rows(batch)
            if batch.may_collect:
                limit = min(max(1, spare_bytes // ROW_WAL_BYTES), SWEEP_BATCH_SIZE)
                self._collect_garbage(batch.cluster_ms, limit)

    def _write_in_parts[T](
        self,
        write: Callable[[Sequence[T]], None],
        rows: Sequence[T],
        value_size: Callable[[T], int] = lambda _: 0,
    ) -> None:
        """Pass `rows` to `write`, in as many transactions as the free space requires.

        Raises:
            DiskFullError: A row does not fit. The rows of earlier transactions stay stored.
        """
        offsets = [0, *accumulate(ROW_WAL_BYTES + value_size(row) for row in rows)]
        start = 0
        while start < len(rows):
            if offsets[-1] > self._transaction_bytes():
                free_space.empty_wal(self._writer)
            end = bisect_right(offsets, offsets[start] + self._transaction_bytes()) - 1
            if end <= start and value_size(rows[start]):
                raise DiskFullError(DISK_FULL, may_take_effect=False)
            end = max(end, start + 1)  # A delete may use the last free pages.
            with self._transaction():
                write(rows[start:end])
            start = end

    def _transaction_bytes(self) -> int:
        try:
            return self.measure_space(self.path.parent).transaction_bytes
        except FileNotFoundError:
            raise LostFileError(self.path) from None

    # --- Membership changes ---

    def has(self, key: str) -> bool:
        """Return whether there is a record or a tombstone for `key`."""
        return bool(self.read_records([key]))

    def export_page(self, after: str, select: KeySelector) -> tuple[bytes, str | None]:
        """Export a page of rows. The floors come first, followed by each table in `sql.TABLES`.

        The cursor `after` is "" for the first page, and "table:last key" for later ones.
        """
        table, _, last_key = after.partition(":")
        if not table:
            floors = list(row_checksums.read_table(self._reader, "floors"))
            self.verify_complete()
            floors.insert(0, (-1, self._version_floor))  # Bucket -1 stands for all keys.
            return msgspec.msgpack.encode(("floors", floors)), f"{sql.TABLES[0]}:"
        selected, next_key = row_checksums.read_page(self._reader, table, last_key, select=select)
        rows = msgspec.msgpack.encode((table, self.rows.verified(table, selected)))
        if next_key is not None:
            return rows, f"{table}:{next_key}"
        remaining_tables = sql.TABLES[sql.TABLES.index(table) + 1 :]
        if remaining_tables:
            return rows, f"{remaining_tables[0]}:"
        self.verify_complete()  # The receiver must not take a copy with lost rows for complete.
        return rows, None

    def import_page(self, content: bytes, last_uses: LastUses) -> None:
        """Import an exported page, skipping keys that exist in any local table."""
        table, rows = msgspec.msgpack.decode(content)
        if table == "main_memory":
            write = partial(self._import_records, last_uses=last_uses)
            self._write_in_parts(write, rows, lambda row: len(row[1] or b""))
            return
        with self._transaction():
            if table == "floors":
                self._import_floors(rows)
                return
            if table not in sql.TABLES:
                raise ValueError(f"cannot import a page of unknown table {table!r}")
            skip_query = sql.SKIP_IMPORT[table]
            rows = [row for row in rows if not self._writer.execute(skip_query, row[:1]).fetchone()]
            statement = f"REPLACE INTO {table} VALUES {{}}"  # noqa: S608 - checked
            row_checksums.execute_for_rows(self._writer, statement, rows)
        self._recount()

    def _import_records(self, rows: Sequence[row_checksums.RecordRow], last_uses: LastUses) -> None:
        existing = self.rows.find_existing([row[0] for row in rows])
        rows = [row for row in rows if row[0] not in existing]
        self.rows.write_records(rows)
        self._tombstone_count += [row[1] for row in rows].count(None)
        if self.size_changes.maxlen is None:  # `track_sizes` has been called.
            self._changed_sizes += [
                (row[0], value_info(Record(*row[1:]), last_uses.get(row[0]))) for row in rows
            ]
        uses = [(row[0], last_uses[row[0]]) for row in rows if row[0] in last_uses]
        row_checksums.execute_for_rows(self._writer, "REPLACE INTO last_uses VALUES {}", uses)

    def _import_floors(self, rows: Sequence[tuple[int, int]]) -> None:
        for bucket_number, version in rows:
            if bucket_number < 0:
                self._set_version_floor(version)
            else:
                self._writer.execute(sql.RAISE_FLOOR, (bucket_number, version))

    def prune_page(self, table: str, after: str, select: KeySelector) -> str | None:
        """Delete unwanted keys from one page of `table`. Return the next cursor, if any."""
        query = f"SELECT key FROM {table} WHERE key > ? ORDER BY key LIMIT ?"  # noqa: S608 - constants
        rows = self._writer.execute(query, (after, SWEEP_BATCH_SIZE)).fetchall()
        selected = {*select([key for (key,) in rows])}
        unwanted = [row for row in rows if row[0] not in selected]
        if unwanted:
            with self._transaction():
                statement = f"DELETE FROM {table} WHERE key IN (VALUES {{}})"  # noqa: S608 - constants
                row_checksums.execute_for_rows(self._writer, statement, unwanted)
                self._changed_sizes += [(key, None) for (key,) in unwanted]
        if len(rows) == SWEEP_BATCH_SIZE:
            return str(rows[-1][0])
        self._recount()
        return None

    def truncate(self) -> None:
        """Delete all rows of `main_memory`, without reporting them in `size_changes`."""
        with self._transaction():
            self.rows.truncate_records()

    def prune_idempotency_rows(self, select: KeySelector) -> None:
        """Delete the idempotency keys of the writes to keys that `select` does not return."""
        decode = msgspec.msgpack.Decoder(Outcome).decode
        rows = row_checksums.read_table(self._writer, "retries")
        keys = {name: decode(outcome).key for name, _, _, outcome in rows}
        selected = {*select([*keys.values()])}
        unwanted = [(name,) for name, key in keys.items() if key not in selected]
        if unwanted:
            with self._transaction():
                self._writer.executemany("DELETE FROM retries WHERE name = ?", unwanted)

    def measure_space(self, directory: Path) -> free_space.DiskSpace:
        """Measure the space for the database and for the log's `directory`."""
        free_bytes = min(measure_space(path).free_bytes for path in {directory, self.path.parent})
        return free_space.measure(self._writer, free_bytes, self.path.stat().st_size)

    def reclaim_space(self, directory: Path, *, expects_growth: bool) -> free_space.DiskSpace:
        """Return unused space to the file system, and then call `measure_space`."""
        space = self.measure_space(directory)
        free_space.reclaim(self._writer, space, expects_growth=expects_growth)
        return self.measure_space(directory)

    def copy_to(self, path: Path) -> None:
        """Write a copy of the database to `path`."""
        with closing(sqlite3.connect(path)) as target:
            self._writer.backup(target)

    def set_version_floor(self, version: int) -> None:
        """Raise the version floor, so that keys without a record get versions above `version`."""
        with self._transaction():
            self._set_version_floor(version)

    def _set_version_floor(self, version: int) -> None:
        self._version_floor = max(version, self._version_floor)
        self._writer.execute(
            "REPLACE INTO about VALUES ('versions_from', ?)", (str(self._version_floor),)
        )

    def _save_records(self, records: Sequence[tuple[str, Record]]) -> None:
        rows = [
            (
                key,
                record.value,
                record.version,
                record.expires_ms if record.value is not None else 0,
            )
            for key, record in records
        ]
        self.rows.write_records(rows)
        self._tombstone_count += sum(row[1] is None for row in rows)

    def _save_last_uses(self, rows: Sequence[tuple[str, int]]) -> None:
        row_checksums.execute_for_rows(self._writer, sql.SET_LAST_USES, rows)

    def _save_idempotency_rows(self, rows: Sequence[IdempotencyRow]) -> None:
        self._writer.executemany(
            "REPLACE INTO retries VALUES (?, ?, ?, ?)",
            [
                (name, fingerprint, until_ms, msgspec.msgpack.encode(outcome))
                for name, fingerprint, until_ms, outcome in rows
            ],
        )

    def _save_rows(self, batch: SaveBatch) -> None:
        self._save_records(batch.records)
        self._save_last_uses([*batch.last_uses.items()])
        self._save_idempotency_rows(batch.idempotency_rows)
        encode = msgspec.msgpack.Encoder().encode
        self._writer.execute("DELETE FROM applied")
        self._writer.executemany(
            "INSERT INTO applied VALUES (?, ?, ?, ?)",
            [
                (source, floor, operation_id, encode(outcome))
                for source, floor, operation_id, outcome in batch.applied
            ],
        )
        self._writer.execute("DELETE FROM retries WHERE until_ms < ?", (int(batch.cluster_ms),))
        if batch.log_start is not None:
            self._writer.execute(
                "REPLACE INTO about VALUES ('log_segment', ?), ('log_offset', ?)", batch.log_start
            )

    def _collect_garbage(self, cluster_ms: float, limit: int) -> None:
        collectible = f"SELECT key FROM main_memory WHERE {self._collectible}"  # noqa: S608 - constants
        expired_query = f"{collectible} AND expires_ms > 0 AND expires_ms < ?"
        before_ms = int(cluster_ms - EXPIRY_GRACE_MS)
        self._remove_rows("main_memory", f"key IN ({expired_query} LIMIT ?)", (before_ms, limit))
        if self._tombstone_count > MAX_TOMBSTONES:
            # The running count is too high after overwrites, so recount before removing rows.
            self._tombstone_count = self._select_integer(sql.COUNT_TOMBSTONES)
        if self._tombstone_count > MAX_TOMBSTONES:  # The lowest versions raise the floors least.
            lowest_query = f"{collectible} AND value IS NULL ORDER BY version LIMIT ?"
            self._tombstone_count -= self._remove_rows(
                "main_memory", f"key IN ({lowest_query})", (limit,)
            )

    def _remove_rows(self, table: str, condition: str, values: Sequence[object]) -> int:
        """Delete matching rows, raise their floors, and return how many were deleted."""
        query = f"SELECT key FROM {table} WHERE {condition}"  # noqa: S608 - constants
        keys = [key for (key,) in self._writer.execute(query, values)]
        # Verify the rows, because a damaged expiry time would otherwise delete a live value.
        version_index = row_checksums.TABLES[table].columns.index("version")
        verified = self.rows.read_rows(self._writer, table, keys)
        rows = [(row[0], row[version_index]) for row in verified]
        self._writer.executemany(
            sql.RAISE_FLOOR,
            [(bucket(key), version) for key, version in rows],
        )
        self._changed_sizes += [(key, None) for key, _ in rows]
        # A key's rows in the other tables are never newer than its row in `main_memory`.
        for affected_table in sql.TABLES if table == "main_memory" else (table,):
            self._writer.executemany(
                f"DELETE FROM {affected_table} WHERE key = ?",  # noqa: S608 - constants
                [row[:1] for row in rows],
            )
        return len(rows)

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        self._changed_sizes: list[SizeChange] = []
        try:
            with self.rows.transaction():
                self._writer.execute("BEGIN IMMEDIATE")
                yield
                self._writer.execute(
                    "REPLACE INTO about VALUES ('commits', ?), (?, ?)",
                    (self.commit_count + 1, TOTAL_NAME, self.rows.total),
                )
                self._writer.execute("COMMIT")
        except BaseException as e:
            if self._writer.in_transaction:  # SQLite rolls back by itself on a full disk.
                self._writer.execute("ROLLBACK")
            if indicates_full_disk(e):
                raise DiskFullError(DISK_FULL, may_take_effect=False) from e
            raise_if_busy(e)
            raise
        self.commit_count += 1
        self._on_commit(self.commit_count)
        self.size_changes += self._changed_sizes
        self.next_sweep_ms = self._query_next_sweep_ms()

    def _query_next_sweep_ms(self) -> int:
        """Return the cluster time from which a save will have an expired value to remove."""
        return self._first_sweep_ms("main_memory")

    def _first_sweep_ms(self, table: str, condition: str = "1") -> int:
        """Return when the first row of `table` that meets `condition` may be removed."""
        row = self._writer.execute(
            f"SELECT expires_ms FROM {table} WHERE expires_ms > 0 AND {condition} "  # noqa: S608 - constants
            "ORDER BY expires_ms LIMIT 1"
        ).fetchone()
        return int(row[0]) + EXPIRY_GRACE_MS if row else NEVER_MS

    @property
    def needs_sweep(self) -> bool:
        """Whether a save would remove expired values or excess tombstones."""
        return self._tombstone_count > MAX_TOMBSTONES or self.next_sweep_ms < self.cluster_ms()

    def _select_integer(self, query: str) -> int:
        value: int = self._writer.execute(query).fetchone()[0]
        return value

    def close(self) -> None:
        """Close both connections."""
        self._writer.close()
        self._reader.close()
        self._watch.close()


def raise_if_busy(error: BaseException) -> None:
    """Convert a temporary error of SQLite to `StoreUnavailableError`."""
    if isinstance(error, sqlite3.Error) and classify_write(error) is ErrorKind.TEMPORARY:
        is_locked = error.sqlite_errorcode & 0xFF in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)
        reason = FILE_IS_BUSY if is_locked else str(error)
        raise StoreUnavailableError(reason, may_take_effect=False) from error


def _value_size(item: tuple[str, Record]) -> int:
    return len(item[1].value or b"")


def placeholders(values: Sequence[object]) -> str:
    """Return the SQL parameters for a list of values."""
    return ",".join("?" * len(values))
