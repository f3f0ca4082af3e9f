"""The SQLite schema of the store, and the functions that read and write its rows.

SQLite checksums its WAL frames but not its pages, so it does not detect a flipped bit in the
database file. Every row therefore has a CRC-32 over its values. The `state` row records where the
log begins and ends, which detects rows that are lost with a damaged page.

Most commits append a single entry. These use one statement and do not update the `state` row. Such
entries are validated by their consecutive indexes and commit numbers instead.
"""

import sqlite3
import zlib
from collections.abc import Iterable, Iterator
from contextlib import closing
from typing import Any

import msgspec

from lock_manager.core.peer_registry import PeerIdentity
from lock_manager.core.raft import (
    Configuration,
    EntryKind,
    HardState,
    LogEntry,
    Persist,
    RestoredState,
    Snapshot,
)
from lock_manager.storage.errors import CorruptStoreError

SNAPSHOT_CHUNK_BYTES = 1 << 20
_ENTRY_OVERHEAD_BYTES = 32  # An estimate of a row's size without its payload.

SCHEMA = """
CREATE TABLE identity (key TEXT PRIMARY KEY, value TEXT NOT NULL, crc INTEGER NOT NULL);
CREATE TABLE peers (
    position INTEGER PRIMARY KEY, node_id TEXT NOT NULL, store_id TEXT NOT NULL,
    crc INTEGER NOT NULL);
CREATE TABLE state (
    id INTEGER PRIMARY KEY CHECK (id = 0), term INTEGER NOT NULL, voted_for INTEGER,
    first_index INTEGER NOT NULL, last_index INTEGER NOT NULL, commits INTEGER NOT NULL,
    crc INTEGER NOT NULL);
CREATE TABLE entries (
    log_index INTEGER PRIMARY KEY, term INTEGER NOT NULL, kind INTEGER NOT NULL,
    payload BLOB NOT NULL, commits INTEGER NOT NULL, crc INTEGER NOT NULL);
CREATE TABLE snapshot (
    id INTEGER PRIMARY KEY CHECK (id = 0), log_index INTEGER NOT NULL, term INTEGER NOT NULL,
    configuration BLOB NOT NULL, chunks INTEGER NOT NULL, crc INTEGER NOT NULL);
CREATE TABLE snapshot_chunks (
    log_index INTEGER NOT NULL, number INTEGER NOT NULL, data BLOB NOT NULL,
    crc INTEGER NOT NULL, PRIMARY KEY (log_index, number));
"""


def checksum(*values: int | str | bytes | None) -> int:
    """Return the CRC-32 of a row's values.

    The length of each value is included, so that moving bytes between columns changes the result.
    """
    crc = 0
    for value in values:
        raw = value if isinstance(value, bytes) else repr(value).encode()
        crc = zlib.crc32(raw, zlib.crc32(b"%d:" % len(raw), crc))
    return crc


def entry_checksum(index: int, term: int, kind: int, payload: bytes, commits: int) -> int:
    """Return the checksum of a log entry. This serves the same purpose as `checksum`, faster."""
    return zlib.crc32(payload, zlib.crc32(b"%d %d %d %d" % (index, term, kind, commits)))


class StoreState(msgspec.Struct, eq=False):
    """The bounds of the stored log, the hard state and the commit count.

    This is an in-memory copy of the `state` row, updated with any entries appended since.
    """

    hard_state: HardState
    first_index: int
    last_index: int  # Equals first_index - 1 if there are no entries.
    commits: int

    def save(self, connection: sqlite3.Connection) -> None:
        """Count the caller's transaction as a commit, and write the `state` row in it."""
        self.commits += 1
        row = (
            self.hard_state.term,
            self.hard_state.voted_for,
            self.first_index,
            self.last_index,
            self.commits,
        )
        connection.execute(
            "INSERT OR REPLACE INTO state VALUES (0, ?, ?, ?, ?, ?, ?)", (*row, checksum(*row))
        )


def create(connection: sqlite3.Connection, store_id: str, commits: int = 0) -> StoreState:
    """Create the tables of an empty store in the caller's transaction, and return its state."""
    for statement in SCHEMA.split(";"):
        connection.execute(statement)
    connection.execute(
        "INSERT INTO identity VALUES ('store_id', ?, ?)",
        (store_id, checksum("store_id", store_id)),
    )
    state = StoreState(HardState(), 1, 0, commits)  # An empty log.
    state.save(connection)
    return state


def apply(connection: sqlite3.Connection, state: StoreState, write: Persist) -> None:
    """Apply one write in the caller's transaction. The caller must then save `state`."""
    if write.hard_state is not None:
        state.hard_state = write.hard_state
    if write.snapshot is not None:
        for _ in snapshot_steps(connection, write.snapshot):
            pass
    if write.truncate_from is not None and write.truncate_from <= state.last_index:
        connection.execute("DELETE FROM entries WHERE log_index >= ?", (write.truncate_from,))
        state.last_index = write.truncate_from - 1
    if write.compact_to is not None:
        compact(connection, state, write.compact_to)
    if write.entries:
        if write.entries[0].index != state.last_index + 1:
            raise ValueError(f"entry {write.entries[0].index} does not follow {state.last_index}")
        commits = state.commits + 1
        connection.executemany(
            INSERT_ENTRY, [_entry_row(entry, commits) for entry in write.entries]
        )
        state.last_index = write.entries[-1].index


INSERT_ENTRY = "INSERT INTO entries VALUES (?, ?, ?, ?, ?, ?)"


def append(connection: sqlite3.Connection, state: StoreState, entry: LogEntry) -> None:
    """Append one entry in its own transaction. No other transaction may be open."""
    if entry.index != state.last_index + 1:
        raise ValueError(f"entry {entry.index} does not follow {state.last_index}")
    connection.execute(INSERT_ENTRY, _entry_row(entry, state.commits + 1))
    state.commits += 1
    state.last_index = entry.index


def _entry_row(entry: LogEntry, commits: int) -> tuple[int, int, int, bytes, int, int]:
    index, term, kind, payload = entry.index, entry.term, entry.kind, entry.payload
    return index, term, kind, payload, commits, entry_checksum(index, term, kind, payload, commits)


def compact(connection: sqlite3.Connection, state: StoreState, index: int) -> None:
    """Delete the entries up to and including `index`."""
    if index >= state.first_index:
        connection.execute("DELETE FROM entries WHERE log_index <= ?", (index,))
        state.first_index = index + 1
        state.last_index = max(state.last_index, index)


def find_end_of_prefix(connection: sqlite3.Connection, max_index: int, max_bytes: int) -> int:
    """Return the index at which the log's first entries reach `max_bytes`, at most `max_index`."""
    query = "SELECT log_index, length(payload) FROM entries WHERE log_index < ? ORDER BY log_index"
    with closing(connection.execute(query, (max_index,))) as rows:
        for index, size in rows:
            max_bytes -= size + _ENTRY_OVERHEAD_BYTES
            if max_bytes <= 0:
                return int(index)
    return max_index


def snapshot_steps(connection: sqlite3.Connection, snapshot: Snapshot) -> Iterator[None]:
    """Replace the stored snapshot, yielding after each chunk.

    Each step runs in whichever transaction the caller has open. The old snapshot stays valid until
    the step that writes the new `snapshot` row, and later steps delete the old chunks. If the
    generator is abandoned, the chunks that it leaves behind are never read.
    """
    index = snapshot.index
    connection.execute("DELETE FROM snapshot_chunks WHERE log_index = ?", (index,))
    view = memoryview(snapshot.data)
    chunk_offsets = range(0, len(view), SNAPSHOT_CHUNK_BYTES)
    for number, start in enumerate(chunk_offsets):
        data = bytes(view[start : start + SNAPSHOT_CHUNK_BYTES])
        connection.execute(
            "INSERT INTO snapshot_chunks VALUES (?, ?, ?, ?)",
            (index, number, data, checksum(index, number, data)),
        )
        yield
    row = (index, snapshot.term, msgspec.msgpack.encode(snapshot.configuration), len(chunk_offsets))
    connection.execute(
        "INSERT OR REPLACE INTO snapshot VALUES (0, ?, ?, ?, ?, ?)", (*row, checksum(*row))
    )
    old_chunks = connection.execute(
        "SELECT log_index, number FROM snapshot_chunks WHERE log_index != ?", (index,)
    ).fetchall()
    for chunk_key in old_chunks:
        yield
        connection.execute(
            "DELETE FROM snapshot_chunks WHERE log_index = ? AND number = ?", chunk_key
        )


def delete_unused_chunks(connection: sqlite3.Connection) -> None:
    """Delete the chunks that an abandoned `snapshot_steps` has left behind."""
    connection.execute(
        "DELETE FROM snapshot_chunks WHERE log_index NOT IN (SELECT log_index FROM snapshot)"
    )


def bind_peer(connection: sqlite3.Connection, peer: PeerIdentity) -> None:
    """Store the identity of the peer at a position."""
    row = (peer.position, peer.node_id, peer.store_id)
    connection.execute("INSERT OR REPLACE INTO peers VALUES (?, ?, ?, ?)", (*row, checksum(*row)))


# Loading


def load(connection: sqlite3.Connection) -> tuple[RestoredState, StoreState]:
    """Load and verify the Raft state. Raise `CorruptStoreError` if any row is invalid."""
    state = load_state(connection)
    snapshot = load_snapshot(connection)
    entries = _load_entries(connection, state)
    _verify_log_start(state, snapshot.index)
    restored = RestoredState(hard_state=state.hard_state, snapshot=snapshot, entries=tuple(entries))
    return restored, state


def verify_structure(connection: sqlite3.Connection) -> None:
    """Verify SQLite's own structures, such as its trees and its list of unused pages."""
    (result,) = connection.execute("PRAGMA quick_check(1)").fetchall()[0]
    if result != "ok":
        raise CorruptStoreError(" ".join(str(result).split()))


def load_state(connection: sqlite3.Connection) -> StoreState:
    """Load and verify the `state` row, which lacks the entries that were appended singly."""
    state_rows = connection.execute(
        "SELECT term, voted_for, first_index, last_index, commits, crc FROM state"
    ).fetchall()
    if len(state_rows) != 1:
        raise CorruptStoreError("the state row is missing")
    _verify_row(state_rows[0], "the state row")
    term, voted_for, first_index, last_index, commits, _ = state_rows[0]
    return StoreState(HardState(term, voted_for), first_index, last_index, commits)


def load_store_id(connection: sqlite3.Connection) -> str:
    """Load and verify the store's ID."""
    rows = connection.execute("SELECT key, value, crc FROM identity").fetchall()
    for row in rows:
        _verify_row(row, "the identity row")
        if row[0] == "store_id":
            return str(row[1])
    raise CorruptStoreError("the identity row is missing")


def load_peers(connection: sqlite3.Connection) -> list[PeerIdentity]:
    """Load and verify the identities of the peers."""
    rows = connection.execute("SELECT position, node_id, store_id, crc FROM peers").fetchall()
    for row in rows:
        _verify_row(row, "a peer's row")
    return [PeerIdentity(*row[:-1]) for row in rows]


def _verify_row(row: tuple[int | str | bytes | None, ...], description: str) -> None:
    if row[-1] != checksum(*row[:-1]):
        raise CorruptStoreError(f"{description} does not match its checksum")


def _verify_log_start(state: StoreState, snapshot_index: int) -> None:
    if state.first_index > snapshot_index + 1:
        raise CorruptStoreError(
            f"the log begins at {state.first_index}, the snapshot ends at {snapshot_index}"
        )


def _verify_entry(row: tuple[Any, ...], expected_index: int) -> None:
    index, term, kind, payload, commits, crc = row
    if index != expected_index:
        raise CorruptStoreError(f"entry {expected_index} is missing")
    is_blob = isinstance(payload, bytes)
    if not is_blob or crc != entry_checksum(index, term, kind, payload, commits):
        raise CorruptStoreError(f"entry {index} does not match its checksum")


def _load_snapshot_row(connection: sqlite3.Connection) -> tuple[Any, ...] | None:
    rows: list[tuple[Any, ...]] = connection.execute(
        "SELECT log_index, term, configuration, chunks, crc FROM snapshot"
    ).fetchall()
    if not rows:
        return None
    _verify_row(rows[0], "the snapshot's row")
    return rows[0]


def load_snapshot(connection: sqlite3.Connection) -> Snapshot:
    """Load and verify the snapshot."""
    row = _load_snapshot_row(connection)
    if row is None:
        return Snapshot()
    index, term, raw_configuration, chunk_count, _ = row
    chunks = connection.execute(
        "SELECT log_index, number, data, crc FROM snapshot_chunks WHERE log_index = ?"
        " ORDER BY number",
        (index,),
    ).fetchall()
    if [chunk[1] for chunk in chunks] != list(range(chunk_count)):
        raise CorruptStoreError("a part of the snapshot is missing")
    for chunk in chunks:
        _verify_row(chunk, f"part {chunk[1]} of the snapshot")
    try:
        configuration = msgspec.msgpack.decode(raw_configuration, type=Configuration)
    except msgspec.DecodeError as error:
        raise CorruptStoreError(f"the snapshot's configuration is not readable: {error}") from error
    return Snapshot(index, term, configuration, b"".join(chunk[2] for chunk in chunks))


def _load_entries(connection: sqlite3.Connection, state: StoreState) -> list[LogEntry]:
    """Load and verify the log, and update `state` with any singly appended entries."""
    rows: Iterable[tuple[Any, ...]] = connection.execute(
        "SELECT log_index, term, kind, payload, commits, crc FROM entries ORDER BY log_index"
    )
    entries: list[LogEntry] = []
    expected_index, last_term = state.first_index, 0
    for row in rows:
        _verify_entry(row, expected_index)
        index, term, kind, payload, commits, _ = row
        if term < last_term:
            raise CorruptStoreError(f"entry {index} has a lower term than the one before it")
        if index > state.last_index:  # Appended after the state row was last written.
            state.commits += 1
            state.last_index = index
            if commits != state.commits:
                raise CorruptStoreError(
                    f"entry {index} has commit number {commits}, expected {state.commits}"
                )
        entries.append(LogEntry(index, term, EntryKind(kind), payload))
        expected_index, last_term = index + 1, term
    if expected_index != state.last_index + 1:
        raise CorruptStoreError(f"entry {expected_index} is missing")
    return entries


def load_entry(connection: sqlite3.Connection, index: int) -> LogEntry:
    """Load and verify one entry."""
    query = "SELECT log_index, term, kind, payload, commits, crc FROM entries WHERE log_index = ?"
    if (row := connection.execute(query, (index,)).fetchone()) is None:
        raise CorruptStoreError(f"entry {index} is missing")
    _verify_entry(row, index)
    return LogEntry(index, row[1], EntryKind(row[2]), row[3])


def load_last_entry(connection: sqlite3.Connection) -> LogEntry:
    """Load and verify the entry with the highest index."""
    (index,) = connection.execute("SELECT max(log_index) FROM entries").fetchone()
    return load_entry(connection, index)


# Verifying in steps


def verify_snapshot_chunk(connection: sqlite3.Connection, state: StoreState, number: int) -> bool:
    """Verify one chunk of the stored snapshot. Return false if the snapshot has fewer chunks."""
    index, _, _, chunk_count, _ = _load_snapshot_row(connection) or (0, 0, b"", 0, 0)
    _verify_log_start(state, index)
    if number >= chunk_count:
        return False
    chunks = connection.execute(
        "SELECT log_index, number, data, crc FROM snapshot_chunks"
        " WHERE log_index = ? AND number = ?",
        (index, number),
    ).fetchall()
    if len(chunks) != 1:
        raise CorruptStoreError("a part of the snapshot is missing")
    _verify_row(chunks[0], f"part {number} of the snapshot")
    return True


def verify_entries(
    connection: sqlite3.Connection, first_index: int, last_index: int, max_bytes: int
) -> int:
    """Verify the entries in a range until `max_bytes` are read, and return the next index."""
    query = (
        "SELECT log_index, term, kind, payload, commits, crc FROM entries"
        " WHERE log_index BETWEEN ? AND ? ORDER BY log_index"
    )
    index = first_index
    with closing(connection.execute(query, (first_index, last_index))) as rows:
        while index <= last_index and max_bytes > 0:
            if (row := rows.fetchone()) is None:
                raise CorruptStoreError(f"entry {index} is missing")
            _verify_entry(row, index)
            index, max_bytes = index + 1, max_bytes - len(row[3])
    return index
