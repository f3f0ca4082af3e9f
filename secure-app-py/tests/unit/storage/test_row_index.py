"""The in-memory index of the current rows, and the lookups that are checked against it."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from secure_store.core.access.tokens import TokenSet
from secure_store.core.keyspace.changes import CacheResponse, Change, Destroy, PutValue
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.storage.database import compact_sets
from secure_store.storage.database.database import Database
from secure_store.storage.integrity.scan import Scan
from secure_store.storage.writer.reencryption import ReencryptionJob
from store_support.database import make_database, make_records, read_contents

SCOPE = b"s" * 32
CHANGES = (
    PutValue("a", 3, b"3", 8, 0),
    PutValue("new", 1, b"1", 8, 0),
    Destroy("b", 0),
    CacheResponse(SCOPE, b"r" * 32, 200, b"{}", 3, 100),
)


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    with closing(make_database(tmp_path)[0]) as database:
        database.row_index = database.build_row_index()
        yield database


@pytest.fixture
def reader(database: Database) -> Iterator[Database]:
    with closing(Database(database.path, database.keyring, row_index=database.row_index)) as reader:
        yield reader


def apply(database: Database, *changes: Change, now_ms: int = 0) -> None:
    records = make_records(*changes, start=database.last())
    database.append(records)
    database.apply_records(records, TokenSet(), now_ms)


def scan(database: Database) -> str:
    scan = Scan(database.path, database.keyring, database.row_index)
    while not scan.is_finished:
        scan.run_batch(2)
    return scan.damage


@pytest.mark.parametrize("initial_names", [0, 1, 500])
def test_name_set_matches_a_set(monkeypatch: pytest.MonkeyPatch, initial_names: int) -> None:
    monkeypatch.setattr(compact_sets, "MAX_BLOCK_BYTES", 16)
    rng = Random(1)
    model = {"".join(rng.choices("a\0é😀", k=rng.randint(1, 4))) for _ in range(initial_names)}
    names = compact_sets.NameSet(model)
    for _ in range(3000):
        name = "".join(rng.choices("a\0é😀", k=rng.randint(1, 4)))
        assert (name in names) == (name in model)
        assert names.first(name, 5) == sorted(other for other in model if other >= name)[:5]
        (names.discard if name in model else names.add)(name)
        model ^= {name}


@pytest.mark.parametrize("is_snapshot", [False, True])
def test_readers_see_no_damage_around_a_transaction(
    database: Database, reader: Database, is_snapshot: bool
) -> None:
    before = read_contents(reader)
    for end in (database.rollback, database.commit):
        database.begin()
        if is_snapshot:
            database.stage(tuple(reader.snapshot_rows()), first=True)
            database.install(reader.last(), reader.load_state())
        apply(database, *CHANGES)
        assert read_contents(reader) == before
        assert reader.cached_response(SCOPE) is None
        end()
        assert not scan(database)
    assert [key for key, _ in reader.keys_from("", 9)] == ["a", "new"]
    assert reader.cached_response(SCOPE) is not None
    with database.transaction():
        apply(database, CacheResponse(b"t" * 32, b"r" * 32, 200, b"{}", 3, 100), now_ms=200)
    assert reader.cached_response(SCOPE) is reader.cached_response(b"t" * 32) is None


def test_reencryption_between_a_read_and_its_check_is_not_damage(
    database: Database, reader: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    index, expected = database.row_index, reader.key_state("a")
    assert index is not None

    def reencrypt_first(ciphertext: bytes) -> bool:
        monkeypatch.undo()
        job = ReencryptionJob(database.keyring.active_key + 1)
        while not job.run_batch(database):
            pass
        return index.has_row(ciphertext)

    monkeypatch.setattr(index, "has_row", reencrypt_first)
    assert reader.key_state("a") == expected


def test_every_lookup_detects_an_older_file(database: Database, reader: Database) -> None:
    with closing(sqlite3.connect(":memory:")) as older:
        database.db.backup(older)
        with database.transaction():
            apply(database, *CHANGES)
        older.backup(database.db)
    for lookup in (
        lambda: reader.key_state("a"),
        lambda: reader.key_state("b"),
        lambda: reader.key_state("new"),
        lambda: reader.value("b", 1),
        lambda: reader.keys_from("c", 9),
        lambda: reader.cached_response(SCOPE),
        reader.applied,
    ):
        with pytest.raises(CorruptDataError):
            lookup()
    assert scan(database)


def test_repeated_version_number_replaces_the_stored_versions(database: Database) -> None:
    """A primary of an earlier release sends such a record if damage has hidden the key."""
    with database.transaction():
        apply(database, PutValue("a", 3, b"3", 8, 0), PutValue("a", 1, b"9", 9, 0))
    assert [database.value("a", version) for version in (1, 2, 3)] == [b"9", None, None]
    assert not list(database.inspect())
    assert not scan(database)
