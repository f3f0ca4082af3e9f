"""Helpers that create a sample database and read its contents."""

from pathlib import Path

from secure_store.core.access.policy import Rule
from secure_store.core.access.token_changes import PutToken
from secure_store.core.access.tokens import TokenSet
from secure_store.core.keyspace.changes import (
    Destroy,
    Genesis,
    MarkDeleted,
    PutPolicy,
    PutValue,
    encode_changes,
)
from secure_store.core.replication.effects import DurableState
from secure_store.core.replication.messages import Role
from secure_store.core.replication.records import EMPTY_LOG, Record, next_record
from secure_store.storage.database.database import Database
from secure_store.storage.keyring import Keyring

MASTER = b"m" * 32
VALUE = b'"a secret value"'


def make_records(*changes, start=EMPTY_LOG) -> tuple[Record, ...]:
    """Return a chain of records, one for each change."""
    records = []
    for change in changes:
        records.append(next_record("c", start, 1, encode_changes((change,))))
        start = records[-1].position
    return tuple(records)


def make_database(path: Path) -> tuple[Database, Keyring]:
    """Create a database that contains values, a token and a policy."""
    keyring = Keyring.open_or_create(path / "keyring.json", MASTER)
    database = Database(path / "store.db", keyring, writable=True)
    records = make_records(
        Genesis(b"t" * 32),
        PutValue("a", 1, VALUE, 5, 0),
        PutValue("a", 2, b"2", 6, 0),
        PutValue("b", 1, b'{"x":[1,2]}', 7, 0),
        MarkDeleted("b", 1, 9),
        PutToken("acc", b"h" * 32, ("user",), "name", 1, 0, -1, ""),
        PutPolicy("reader", (Rule("a/*", ("read",)),)),
        PutValue("gone", 1, b"0", 7, 0),
        Destroy("gone", 0),
    )
    database.begin()
    database.append(records)
    database.apply_records(records, TokenSet(), 0)
    database.save_state(DurableState(role=Role.PRIMARY, cluster_id="c", epoch=1))
    database.commit()
    return database, keyring


def read_contents(database: Database) -> list[object]:
    """Return everything that a node reads from a database, for comparison."""
    database.check_rows()
    return [
        database.load_state(),
        database.state_saves(),
        database.applied(),
        database.last(),
        database.token_key(),
        database.agreed_ms(0),
        database.read_log(0, 100, 1 << 20),
        [
            (key, state, [database.value(key, version.number) for version in state.versions])
            for key, state in database.keys_from("", 100)
        ],
        database.key_state("a"),
        database.key_state("gone"),
        list(database.load_tokens().by_accessor.values()),
        database.load_policies(),
    ]
