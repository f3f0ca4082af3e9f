"""The state tables: keys, values, tokens, policies and cached responses.

The tables contain the result of applying all *decided* (committed) records up to the `applied`
position. The replication log may contain later records. `connection.py` defines the schema.
"""

from collections.abc import Iterator, Sequence
from itertools import batched

import msgspec

from secure_store.core.access.token_changes import PutToken, RevokeToken, UseToken
from secure_store.core.access.tokens import TokenSet
from secure_store.core.keyspace import kv
from secure_store.core.keyspace.changes import (
    AuditInfo,
    CacheResponse,
    Change,
    Destroy,
    Genesis,
    PutPolicy,
    PutValue,
    StoredResponse,
    TokenChange,
    decode_changes,
)
from secure_store.core.keyspace.idempotency import strip_value
from secure_store.core.keyspace.kv import CorruptDataError, KeyState
from secure_store.core.replication.records import EMPTY_LOG, Position, Record
from secure_store.storage.database.connection import (
    HEADER_SQL,
    Connection,
    due_row_id,
    encode,
    key_aad,
    named_row_aad,
    response_row_id,
    value_aad,
)
from secure_store.storage.database.row_index import RowIndex

OtherChange = TokenChange | PutPolicy | Genesis
STATE_TABLES = ("keys", "vals", "tokens", "policies", "remembered", "due")
_MAX_SQL_PARAMETERS = 32  # Each count is a separate entry in the cache of prepared statements.

_decode_state = msgspec.msgpack.Decoder(KeyState).decode
_decode_ms = msgspec.msgpack.Decoder(int).decode
_decode_position = msgspec.msgpack.Decoder(Position).decode


_decode_response = msgspec.msgpack.Decoder(StoredResponse).decode


class SnapshotRow(msgspec.Struct, frozen=True, array_like=True):
    """One row of a snapshot. The payload is plaintext, protected only by mutual TLS.

    `number` is the version of a value, the expiry time of a cached response, or 0 for other rows.
    """

    table: str
    name: str
    number: int
    payload: bytes


class DecidedRecord(msgspec.Struct, frozen=True):
    """The decoded changes and the position of a decided record."""

    changes: tuple[Change, ...]
    position: Position


class _KeyUpdate:
    """The accumulated effect of a batch of changes on one key."""

    __slots__ = ("before", "destroyed", "row", "state", "values", "was_destroyed")

    def __init__(self, before: KeyState | None, row: bytes) -> None:
        self.before = self.state = before
        self.row = row  # The ciphertext of the key's stored row, or b"" if there is none.
        self.values: dict[int, bytes] = {}  # New values to insert.
        self.destroyed: list[int] = []  # Versions whose rows must be deleted.
        # Whether the whole key was destroyed, which restarts its numbering.
        self.was_destroyed = False

    def add(self, change: kv.KeyChange) -> None:
        previous, self.state = self.state, kv.apply(self.state, change)
        if isinstance(change, PutValue):
            if previous is not None:  # The range is normally empty. See `kv.apply`.
                for number in range(change.version, previous.versions[-1].number + 1):
                    self.values.pop(number, None)
                    self.destroyed.append(number)
            self.values[change.version] = change.value
        elif isinstance(change, Destroy):
            if change.version == 0:  # Version 0 stands for the whole key.
                self.values.clear()
                self.destroyed.clear()
                self.was_destroyed = True
            elif self.values.pop(change.version, None) is None:
                self.destroyed.append(change.version)


class StateTables(Connection):
    """A connection that reads the state tables and applies decided records to them."""

    def applied(self) -> Position:
        """Return the position of the last record that was applied to the tables."""
        raw = self.get_meta("applied")
        return EMPTY_LOG if raw is None else _decode_position(raw)

    def agreed_ms(self, now_ms: int) -> int:
        """Return the stored reading of the `ConservativeClock`.

        If none is stored, return `now_ms` for a new database and 0 for an existing one.
        """
        raw = self.get_meta("agreed")
        if raw is not None:
            return _decode_ms(raw)
        return now_ms if self.get_meta("pair") is None else 0

    def token_key(self) -> bytes | None:
        """Return the cluster's key for hashing tokens, or None before the node has joined."""
        return self.get_meta("token_key")

    def key_state(self, key: str) -> KeyState | None:
        """Return the state of a key, or None if it does not exist."""
        return self._key_row(key)[0]

    def value(self, key: str, version: int) -> bytes | None:
        """Return the JSON text of one version, or None if it is not stored."""
        sql = "SELECT sealed FROM vals WHERE key = ? AND version = ?"
        try:
            row = self.read_current(sql, (key, version))
            return None if row is None else self.keyring.decrypt(value_aad(key, version), row)
        except CorruptDataError as e:
            raise CorruptDataError(f"version {version} of the key {key!r}: {e}") from None

    def keys_from(self, start: str, limit: int) -> list[tuple[str, KeyState]]:
        """Return up to `limit` keys from `start` on, in order, with their decrypted states."""
        index = self.row_index
        while True:
            generation = 0 if index is None else index.generation
            rows = self.db.execute(
                "SELECT key, sealed FROM keys WHERE key >= ? ORDER BY key LIMIT ?", (start, limit)
            ).fetchall()
            if index is None or index.is_replacing or index.is_current_page(rows, start, limit):
                break
            if generation == index.generation:
                raise CorruptDataError(f"a key from {start!r} on is missing, outdated or corrupt")
        return [
            (key, _decode_state(self.keyring.decrypt(key_aad(key), ciphertext)))
            for key, ciphertext in rows
        ]

    def due(self, now_ms: int, limit: int) -> list[str]:
        """Return up to `limit` keys that have an expired value, earliest expiry first."""
        rows = self.db.execute(
            "SELECT key FROM due WHERE due_ms <= ? ORDER BY due_ms LIMIT ?", (now_ms, limit)
        ).fetchall()
        return [key for (key,) in rows]

    def cached_response(self, scope_hash: bytes) -> StoredResponse | None:
        """Return the cached response for an idempotency scope, or None.

        Most scopes are new, and the row index shows that without a query. It lists a response just
        after the commit, which is before the view drops its own copy.
        """
        name, index = scope_hash.hex(), self.row_index
        if index is not None and not (index.has_response(name) or index.is_replacing):
            return None
        sql = "SELECT sealed FROM remembered WHERE name = ?"
        row = self.read_current(sql, (name,), RowIndex.has_response)
        if row is None:
            return None
        plaintext = self.keyring.decrypt(named_row_aad("remembered", name), row)
        return _decode_response(plaintext)

    def has_expired_responses(self, now_ms: int) -> bool:
        """Return whether any cached response has expired."""
        sql = "SELECT 1 FROM remembered WHERE expires_ms < ? LIMIT 1"
        return self.db.execute(sql, (now_ms,)).fetchone() is not None

    def load_tokens(self) -> TokenSet:
        """Load all tokens, oldest first, because that is the order in which they make room."""
        stored = [
            msgspec.msgpack.decode(row, type=PutToken) for _, row in self._read_named("tokens")
        ]
        tokens = TokenSet()
        for token in sorted(stored, key=lambda token: token.created_ms):
            tokens.apply(token)
        return tokens

    def load_policies(self) -> list[PutPolicy]:
        """Load all policies that were set through the API."""
        return [
            msgspec.msgpack.decode(row, type=PutPolicy) for _, row in self._read_named("policies")
        ]

    def _read_named(self, table: str) -> Iterator[tuple[str, bytes]]:
        """Yield the name and plaintext of each row of `tokens` or `policies`, sorted by name."""
        for name, ciphertext in self.db.execute(f"SELECT name, sealed FROM {table} ORDER BY name"):  # noqa: S608 - constant
            yield name, self.keyring.decrypt(named_row_aad(table, name), ciphertext)

    # Applying records

    def apply_records(self, records: tuple[Record, ...], tokens: TokenSet, now_ms: int) -> None:
        """Decode log records and apply them."""
        decided = [DecidedRecord(decode_changes(r.payload), r.position) for r in records]
        self.apply_decided(decided, tokens, now_ms)

    def apply_decided(
        self, decided: Sequence[DecidedRecord], tokens: TokenSet, now_ms: int
    ) -> None:
        """Apply decided records in order. Each key's row is read and written only once.

        Args:
            decided: The records to apply.
            tokens: The writer's own copy of the token set, which is updated.
            now_ms: The agreed time, which determines the cached responses to drop.
        """
        keys: dict[str, _KeyUpdate] = {}
        responses: dict[bytes, CacheResponse] = {}
        for record in decided:
            for change in record.changes:
                if type(change) is CacheResponse:
                    responses[change.scope_hash] = change
                elif type(change) is AuditInfo:
                    continue  # See node/audit_outbox.py.
                elif isinstance(change, kv.KeyChange):
                    update = keys.get(change.key)
                    if update is None:
                        update = keys[change.key] = _KeyUpdate(*self._key_row(change.key))
                    update.add(change)
                elif isinstance(change, OtherChange):
                    self._apply_change(change, tokens)
        self._write_key_updates(keys)
        self.put_cached_responses(
            {name.hex(): StoredResponse.from_change(change) for name, change in responses.items()}
        )
        if decided:
            self.put_meta("applied", encode(decided[-1].position))
            self.put_meta("agreed", encode(now_ms))
            self._drop_expired_responses(now_ms)

    def _apply_change(self, change: OtherChange, tokens: TokenSet) -> None:
        match change:
            case PutToken() | UseToken() | RevokeToken():
                for revoked in tokens.apply(change):
                    self._drop_named("tokens", revoked)
                if not isinstance(change, RevokeToken) and change.accessor in tokens.by_accessor:
                    token = encode(tokens.by_accessor[change.accessor])
                    self._put_named("tokens", change.accessor, token)
            case PutPolicy(role):
                self._put_named("policies", role, encode(change))
            case Genesis(token_key):
                self.put_meta("token_key", token_key)

    def _key_row(self, key: str) -> tuple[KeyState | None, bytes]:
        """Return a key's state and ciphertext, or `(None, b"")` if the key does not exist."""
        row = self.read_current("SELECT sealed FROM keys WHERE key = ?", (key,), RowIndex.has_key)
        if row is None:
            return None, b""
        return _decode_state(self.keyring.decrypt(key_aad(key), row)), row

    def _write_key_updates(self, updates: dict[str, _KeyUpdate]) -> None:
        states: list[tuple[str, KeyState]] = []
        values: list[tuple[str, int, bytes]] = []
        for key, update in updates.items():
            self._drop_replaced_rows(key, update)
            if update.state is not None:
                states.append((key, update.state))
                oldest = update.state.versions[0].number
                values += [(key, n, value) for n, value in update.values.items() if n >= oldest]
        self._put_keys(states)
        self._put_values(values)

    def _drop_replaced_rows(self, key: str, update: _KeyUpdate) -> None:
        """Delete the rows that an update makes obsolete, and update both indexes of the key."""
        before, after = update.before, update.state
        if update.row:
            self.track_delete(key_aad(key), update.row)
        if self.row_index is not None and (before is None) != (after is None):
            (self.row_index.add_key if before is None else self.row_index.remove_key)(key)
        self._put_due(key, before, after)
        if before is not None and (update.was_destroyed or after is None):
            self._drop_values(key, "version >= ?", 0)
        if after is None:
            self.db.execute("DELETE FROM keys WHERE key = ?", (key,))
            return
        oldest = after.versions[0].number
        if before is not None and not update.was_destroyed:
            if before.versions[0].number < oldest:
                self._drop_values(key, "version < ?", oldest)
            for version in update.destroyed:
                self._drop_values(key, "version = ?", version)

    def _put_due(self, key: str, before: KeyState | None, after: KeyState | None) -> None:
        """Update the expiry index after a key's state has changed."""
        old_due_ms = before.due_ms if before is not None else 0
        due_ms = after.due_ms if after is not None else 0
        if old_due_ms == due_ms:
            return
        if old_due_ms:
            self.db.execute("DELETE FROM due WHERE due_ms = ? AND key = ?", (old_due_ms, key))
            self.track_delete(due_row_id(key, old_due_ms), b"")
        if due_ms:
            self.db.execute("INSERT INTO due VALUES (?, ?)", (due_ms, key))
            self.track_insert(due_row_id(key, due_ms), b"")

    def _put_keys(self, states: Sequence[tuple[str, KeyState]]) -> None:
        """Write the rows of keys. The caller must call `track_delete` for those it replaces."""
        rows = [(key, self._encrypt_row(key_aad(key), encode(state))) for key, state in states]
        self.db.executemany("INSERT OR REPLACE INTO keys VALUES (?, ?)", rows)

    def _put_values(self, values: Sequence[tuple[str, int, bytes]]) -> None:
        """Insert (key, version, value) rows. They must not exist yet."""
        rows = [
            (key, version, self._encrypt_row(value_aad(key, version), value))
            for key, version, value in values
        ]
        self.db.executemany("INSERT INTO vals (key, version, sealed) VALUES (?, ?, ?)", rows)

    def _encrypt_row(self, aad: bytes, plaintext: bytes) -> bytes:
        """Encrypt a new row, and add it to the integrity summary."""
        ciphertext = self.keyring.encrypt(aad, plaintext)
        self.track_insert(aad, ciphertext)
        return ciphertext

    def _drop_values(self, key: str, condition: str, version: int) -> None:
        rows = self.db.execute(
            f"SELECT version, {HEADER_SQL} FROM vals WHERE key = ? AND {condition}",  # noqa: S608 - constants
            (key, version),
        ).fetchall()
        for number, header in rows:
            self.track_delete(value_aad(key, number), header)
        if rows:
            self.db.execute(f"DELETE FROM vals WHERE key = ? AND {condition}", (key, version))  # noqa: S608 - constants

    def _put_named(self, table: str, name: str, plaintext: bytes) -> None:
        """Insert or replace a row in `tokens` or `policies`."""
        self._drop_named(table, name)
        ciphertext = self._encrypt_row(named_row_aad(table, name), plaintext)
        self.db.execute(f"INSERT INTO {table} VALUES (?, ?)", (name, ciphertext))  # noqa: S608 - constant

    def _drop_named(self, table: str, name: str) -> None:
        old = self.db.execute(
            f"SELECT {HEADER_SQL} FROM {table} WHERE name = ?",  # noqa: S608 - constants
            (name,),
        ).fetchone()
        if old is not None:
            self.track_delete(named_row_aad(table, name), old[0])
            self.db.execute(f"DELETE FROM {table} WHERE name = ?", (name,))  # noqa: S608 - constant

    def put_cached_responses(self, responses: dict[str, StoredResponse]) -> None:
        """Insert or replace cached responses by name.

        Records and snapshots from releases up to 0.5.0 can have values in their responses. Those
        values are not stored.
        """
        index = self.row_index
        self._track_replaced_responses(
            [name for name in responses if index is None or not index.add_response(name)]
        )
        rows: list[tuple[str, int, bytes]] = []
        for name, response in responses.items():
            expires_ms = response.expires_ms
            plaintext = encode(msgspec.structs.replace(response, body=strip_value(response.body)))
            ciphertext = self.keyring.encrypt(named_row_aad("remembered", name), plaintext)
            self.track_insert(response_row_id(name, expires_ms), ciphertext)
            rows.append((name, expires_ms, ciphertext))
        self.db.executemany("INSERT OR REPLACE INTO remembered VALUES (?, ?, ?)", rows)

    def _track_replaced_responses(self, names: list[str]) -> None:
        """Remove the stored responses with these names from the integrity summary."""
        for page in batched(names, _MAX_SQL_PARAMETERS, strict=False):
            marks = ",".join("?" * len(page))
            sql = f"SELECT name, expires_ms, {HEADER_SQL} FROM remembered WHERE name IN ({marks})"  # noqa: S608 - constants
            for name, expires_ms, header in self.db.execute(sql, page).fetchall():
                self.track_delete(response_row_id(name, expires_ms), header)

    def _drop_expired_responses(self, now_ms: int) -> None:
        rows = self.db.execute(
            f"SELECT name, expires_ms, {HEADER_SQL} FROM remembered WHERE expires_ms < ?",  # noqa: S608 - constant
            (now_ms,),
        ).fetchall()
        for name, expires_ms, header in rows:
            self.track_delete(response_row_id(name, expires_ms), header)
            if self.row_index is not None:
                self.row_index.remove_response(name)
        if rows:
            self.db.execute("DELETE FROM remembered WHERE expires_ms < ?", (now_ms,))

    def install_rows(self, rows: Sequence[SnapshotRow]) -> None:
        """Insert snapshot rows into the emptied tables."""
        states: list[tuple[str, KeyState]] = []
        for row in rows:
            match row.table:
                case "vals":
                    continue  # One statement below inserts them all, which is much faster.
                case "keys":
                    states.append((row.name, state := _decode_state(row.payload)))
                    if self.row_index is not None:
                        self.row_index.add_key(row.name)
                    self._put_due(row.name, None, state)
                case "token_key":
                    self.put_meta("token_key", row.payload)
                case "tokens" | "policies":
                    self._put_named(row.table, row.name, row.payload)
                case "remembered":
                    self.put_cached_responses({row.name: _decode_response(row.payload)})
                case _:
                    raise CorruptDataError("a snapshot row refers to an unknown table")
        self._put_keys(states)
        self._put_values([(r.name, r.number, r.payload) for r in rows if r.table == "vals"])
