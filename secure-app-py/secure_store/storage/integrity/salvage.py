"""The last resort if no intact copy exists: a new database with the readable rows of a damaged one.

The result lacks the unreadable keys, and may contain rows that had reverted to older content. It
has no tokens and no secret IDs, because a revocation may be among the lost changes.

Only `doctor` and `backup` salvage. A node never does so by itself, because the result may be wrong.
"""

import secrets
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import msgspec

from secure_store.core.access.tokens import TokenSet
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.core.replication.effects import DurableState
from secure_store.core.replication.records import Position
from secure_store.storage.database.connection import encode
from secure_store.storage.database.damage import DATABASE_ERRORS
from secure_store.storage.database.database import Database
from secure_store.storage.database.state_tables import SnapshotRow
from secure_store.storage.secured_mark import is_secured, mark_secured
from secure_store.vendor.nodekit.system.files import write_private


def salvage(source: Database, path: Path, *, known_state: DurableState | None = None) -> list[str]:
    """Write the readable data of `source` to a new database, and describe each known loss.

    With a `known_state` to fall back on, nothing in `source` has to be readable.

    Raises:
        CorruptDataError: The replication state or a policy is unreadable.
        sqlite3.Error: The same, or `path` cannot be written.
    """
    losses: list[str] = []

    def read[T](load: Callable[[], T], loss: str) -> T | None:
        try:
            return load()
        except DATABASE_ERRORS:
            if known_state is None:
                raise
            losses.append(loss)
            return None

    write_private(path, b"")
    with closing(Database(path, source.keyring, writable=True)) as target, target.transaction():
        token_key = read(source.token_key, "the token key is unreadable, and is replaced")
        target.install_rows([SnapshotRow("token_key", "", 0, token_key or secrets.token_bytes(32))])
        loss = "the stored policies are unreadable, so the policies file applies to all roles"
        for policy in read(source.load_policies, loss) or ():
            target.install_rows([SnapshotRow("policies", policy.role, 0, encode(policy))])
        for key in sorted(set(_key_names(source, losses))):
            try:
                rows = _read_key(source, key, losses)
            except DATABASE_ERRORS:
                losses.append(f"the key {key!r} is unreadable")
            else:
                target.install_rows(rows)
        applied = read(source.applied, "the log is unreadable")
        target.drop_log(_replay_log(source, target, applied, losses) if applied else Position())
        if known_state is not None and known_state.cluster_id:
            state = known_state
        else:
            state = read(source.load_state, "the node's role is unreadable") or DurableState()
        target.save_state(msgspec.structs.replace(state, visible_limit=None))
        target.drop_tokens()
        target.rebuild_summary()
        if is_secured(source):
            mark_secured(target)
    return losses


def _key_names(source: Database, losses: list[str]) -> Iterator[str]:
    """Yield the names in both tables. Each is read from both ends, up to a damaged page."""
    for table in ("keys", "vals"):
        for order in ("ASC", "DESC"):
            try:
                sql = f"SELECT CAST(key AS BLOB) FROM {table} ORDER BY key {order}"  # noqa: S608 - constants
                for (name,) in source.db.execute(sql):
                    yield (name or b"").decode(errors="replace")
                break
            except DATABASE_ERRORS:
                if order == "ASC":
                    losses.append(f"part of the table {table!r} is unreadable")


def _read_key(source: Database, key: str, losses: list[str]) -> list[SnapshotRow]:
    """Return the rows of a key. A version whose value is unreadable becomes a destroyed one."""
    state = source.key_state(key)
    if state is None:
        raise CorruptDataError("the key's row is missing")
    rows, versions = [], []
    for version in state.versions:
        text = None
        with suppress(*DATABASE_ERRORS):
            text = None if version.destroyed else source.value(key, version.number)
        if text is not None:
            rows.append(SnapshotRow("vals", key, version.number, text))
        elif not version.destroyed:
            losses.append(f"version {version.number} of the key {key!r} is unreadable")
        versions.append(msgspec.structs.replace(version, destroyed=text is None))
    state = msgspec.structs.replace(state, versions=tuple(versions))
    return [SnapshotRow("keys", key, 0, encode(state)), *rows]


def _replay_log(
    source: Database, target: Database, position: Position, losses: list[str]
) -> Position:
    """Apply the records that the tables lack, up to an unreadable one. Return the last position."""
    tokens = TokenSet()
    while True:
        try:
            records = source.read_log(position.seq, 1, 0)
        except DATABASE_ERRORS:
            records = None
        if records is None:
            losses.append(f"the writes after record {position.seq} are unreadable")
        if not records:
            return position
        target.apply_records(records, tokens, 0)
        position = records[-1].position
