"""Tests of the encrypted database, the keyring and the in-memory view."""

import sqlite3
import sys
from pathlib import Path

import pytest

from secure_store.config import ConfigError
from secure_store.core.access.token_changes import UseToken
from secure_store.core.access.tokens import TokenSet
from secure_store.core.keyspace.changes import CacheResponse, Destroy, PutPolicy, PutValue
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.core.replication.effects import DurableState
from secure_store.core.replication.messages import Role
from secure_store.storage.database.database import Database
from secure_store.storage.keyring import Keyring, make_master_key, read_master_key
from secure_store.storage.view import StoreView
from secure_store.vendor.nodekit.system.files import is_private
from store_support.database import MASTER, VALUE, make_database, make_records, read_contents


def readable_keys(view: StoreView, prefix: str, after: str) -> list[str]:
    return [key for key, state in view.scan(prefix, after) if state.newest.is_readable(100)]


def test_committed_data_is_visible_to_another_connection(tmp_path: Path) -> None:
    database, _ = make_database(tmp_path)
    reopened = Database(
        tmp_path / "store.db", Keyring.open_or_create(tmp_path / "keyring.json", MASTER)
    )
    assert read_contents(reopened) == read_contents(database)
    assert reopened.value("a", 1) == VALUE
    assert reopened.last().seq == 9


def test_rolled_back_transaction_leaves_no_data(tmp_path: Path) -> None:
    database, keyring = make_database(tmp_path)
    before = read_contents(database)
    database.begin()
    database.append(make_records(PutValue("z", 1, b"1", 1, 0), start=database.last()))
    database.rollback()
    assert read_contents(Database(tmp_path / "store.db", keyring)) == before


def test_files_contain_no_plaintext_secrets(tmp_path: Path) -> None:
    database, _ = make_database(tmp_path)
    database.close()
    for path in tmp_path.iterdir():
        raw = path.read_bytes()
        assert b"a secret value" not in raw, path
        assert b"t" * 32 not in raw, path
        assert MASTER not in raw, path


ENCRYPTED_TABLES = [
    ("meta", "name"),
    ("log", "seq"),
    ("keys", "key"),
    ("vals", "id"),
    ("tokens", "name"),
    ("policies", "name"),
]


@pytest.mark.parametrize(("table", "name"), ENCRYPTED_TABLES)
def test_flipped_ciphertext_byte_raises_error(tmp_path: Path, table: str, name: str) -> None:
    database, keyring = make_database(tmp_path)
    database.close()
    connection = sqlite3.connect(tmp_path / "store.db", isolation_level=None)
    connection.execute("PRAGMA synchronous = OFF")
    select = f"SELECT {name}, sealed FROM {table}"  # noqa: S608 - constants above
    update = f"UPDATE {table} SET sealed = ? WHERE {name} = ?"  # noqa: S608
    for identity, ciphertext in connection.execute(select).fetchall():
        for offset in range(len(ciphertext)):
            flipped = bytearray(ciphertext)
            flipped[offset] ^= 0x10
            connection.execute(update, (bytes(flipped), identity))
            with pytest.raises(CorruptDataError):
                read_contents(Database(tmp_path / "store.db", keyring))
        connection.execute(update, (ciphertext, identity))
    read_contents(Database(tmp_path / "store.db", keyring))


def test_inspect_reports_only_corrupt_database(tmp_path) -> None:
    database, keyring = make_database(tmp_path)
    assert list(database.inspect()) == []
    database.close()
    connection = sqlite3.connect(tmp_path / "store.db", isolation_level=None)
    for table in ("log", "vals", "tokens", "meta"):
        connection.execute(f"UPDATE {table} SET sealed = zeroblob(length(sealed))")  # noqa: S608
        problems = list(Database(tmp_path / "store.db", keyring).inspect())
        assert problems, table


def test_renamed_rows_cannot_be_decrypted(tmp_path: Path) -> None:
    database, keyring = make_database(tmp_path)
    database.close()
    connection = sqlite3.connect(tmp_path / "store.db", isolation_level=None)
    connection.execute("UPDATE vals SET version = 3 WHERE key = 'a' AND version = 1")
    with pytest.raises(CorruptDataError):
        Database(tmp_path / "store.db", keyring).value("a", 3)
    connection.execute("UPDATE keys SET key = 'c' WHERE key = 'b'")
    with pytest.raises(CorruptDataError):
        Database(tmp_path / "store.db", keyring).keys_from("", 10)
    with pytest.raises(CorruptDataError):
        Database(tmp_path / "store.db", keyring).key_state("c")
    connection.execute("UPDATE log SET seq = 100 WHERE seq = 9")
    with pytest.raises(CorruptDataError):
        Database(tmp_path / "store.db", keyring).last()


def test_wrong_master_key_or_corrupt_keyring_is_rejected(tmp_path: Path) -> None:
    make_database(tmp_path)
    path = tmp_path / "keyring.json"
    with pytest.raises(ConfigError, match="master key"):
        Keyring.open_or_create(path, b"x" * 32)
    raw = path.read_bytes()
    for offset in range(0, len(raw), 7):
        flipped = bytearray(raw)
        flipped[offset] ^= 2
        path.write_bytes(bytes(flipped))
        with pytest.raises(ConfigError):
            Keyring.open_or_create(path, MASTER)


def test_rotated_keyring_decrypts_old_and_new_data(tmp_path: Path) -> None:
    keyring = Keyring.open_or_create(tmp_path / "keyring.json", MASTER)
    old = keyring.encrypt(b"n", b"old")
    assert keyring.rotate() == 2
    new = keyring.encrypt(b"n", b"new")
    keyring.rewrap(b"n" * 32)
    reopened = Keyring.open_or_create(tmp_path / "keyring.json", b"n" * 32)
    assert (reopened.decrypt(b"n", old), reopened.decrypt(b"n", new)) == (b"old", b"new")
    assert reopened.active_key == 2
    with pytest.raises(CorruptDataError):
        reopened.decrypt(b"m", new)
    with pytest.raises(ConfigError):
        Keyring.open_or_create(tmp_path / "keyring.json", MASTER)


def test_master_key_file_is_private_and_never_overwritten(tmp_path: Path) -> None:
    path = tmp_path / "master.key"
    key = make_master_key(path)
    assert read_master_key(path) == key
    with pytest.raises(FileExistsError):
        make_master_key(path)
    if sys.platform != "win32":
        assert path.stat().st_mode & 0o077 == 0
        path.chmod(0o644)
        with pytest.raises(ConfigError, match="600"):
            read_master_key(path)


def test_snapshot_reproduces_state_under_another_key(tmp_path: Path) -> None:
    (tmp_path / "one").mkdir()
    (tmp_path / "two").mkdir()
    database, _ = make_database(tmp_path / "one")
    other_keyring = Keyring.open_or_create(tmp_path / "two" / "keyring.json", b"o" * 32)
    copy = Database(tmp_path / "two" / "store.db", other_keyring, writable=True)
    database.begin_read()
    rows = tuple(database.snapshot_rows())
    position = database.applied()
    database.end_read()
    copy.begin()
    copy.stage(rows[:3], first=True)
    copy.stage(rows[3:], first=False)
    copy.install(position, DurableState(role=Role.REPLICA, cluster_id="c", epoch=1))
    copy.commit()
    copy.check_rows()
    assert copy.keys_from("", 10) == database.keys_from("", 10)
    assert copy.value("a", 1) == VALUE
    assert copy.last() == database.last()
    assert copy.token_key() == database.token_key()
    assert copy.load_policies() == database.load_policies()
    assert list(copy.load_tokens().by_accessor) == ["acc"]
    copy_path = tmp_path / "two" / "aside.db"
    copy.copy_to(copy_path)
    assert is_private(copy_path)
    assert Database(copy_path, other_keyring).value("a", 1) == VALUE


def test_reads_see_decided_records_and_plans_see_appended(tmp_path: Path) -> None:
    """Reads see only decided (committed) records. Write planning also sees uncommitted ones."""
    database, keyring = make_database(tmp_path)
    view = StoreView(Database(tmp_path / "store.db", keyring), None)
    change = PutValue("a", 3, b"3", 8, 0)
    view.append((change,), 10)
    assert view.read("a", None, 100) == (2, b"2")
    assert view.head_state("a").newest.number == 3
    assert view.has_undecided("a", 9)
    assert view.has_undecided_under("", 9)
    assert not view.has_undecided("a", 10)
    view.make_visible((change,), 10)
    assert view.read("a", None, 100) == (3, b"3")
    assert readable_keys(view, "", "") == ["a"]
    view.make_visible((PutValue("aa", 1, b"1", 8, 0),), 11)
    assert readable_keys(view, "", "") == ["a", "aa"]
    assert readable_keys(view, "", "a") == ["aa"]
    records = make_records(change, PutValue("aa", 1, b"1", 8, 0), start=database.last())
    database.begin()
    database.append(records)
    database.apply_records(records, TokenSet(), 0)
    database.commit()
    view.on_applied(11)
    assert view.read("a", None, 100) == (3, b"3")
    assert view.value("a", 1) == VALUE
    assert readable_keys(view, "a", "") == ["a", "aa"]


def test_missing_or_outdated_row_is_detected(tmp_path: Path) -> None:
    database, keyring = make_database(tmp_path)
    database.check_rows()
    connection = sqlite3.connect(tmp_path / "store.db", isolation_level=None)
    old_state = connection.execute("SELECT sealed FROM keys WHERE key = 'a'").fetchone()[0]
    connection.close()
    records = make_records(
        PutValue("a", 3, b"3", 8, 0),
        CacheResponse(b"s" * 32, b"r" * 32, 200, b"{}", 1, 50),
        UseToken("acc", 4),
        PutPolicy("reader", ()),
        Destroy("a", 2),
        start=database.last(),
    )
    tokens = database.load_tokens()
    database.begin()
    database.append(records)
    database.apply_records(records, tokens, 0)
    database.commit()
    database.check_rows()
    last_records = make_records(PutValue("a", 4, b"4", 8, 0), start=database.last())
    database.begin()
    database.append(last_records)
    database.apply_records(last_records, tokens, 60)  # The cached response has expired by then.
    database.trim_log(5)
    database.commit()
    database.check_rows()
    database.close()
    original = (tmp_path / "store.db").read_bytes()  # Closing has checkpointed the WAL.
    assert not any(wal.stat().st_size for wal in tmp_path.glob("store.db-wal"))
    intact = Database(tmp_path / "store.db", keyring)
    intact.check_rows()
    intact.close()
    tampering_statements = [
        "DELETE FROM keys WHERE key = 'b'",
        "DELETE FROM vals WHERE key = 'a' AND version = 1",
        "DELETE FROM tokens",
        "DELETE FROM policies",
        "DELETE FROM meta WHERE name = 'pair'",
        "DELETE FROM meta WHERE name = 'tally'",
        "DELETE FROM log WHERE seq = 15",
        "DELETE FROM log WHERE seq = 5",
        "DELETE FROM log WHERE seq = 9",
        "UPDATE keys SET sealed = :old WHERE key = 'a'",
    ]
    for statement in tampering_statements:
        (tmp_path / "store.db").write_bytes(original)
        tampering_connection = sqlite3.connect(tmp_path / "store.db", isolation_level=None)
        tampering_connection.execute(statement, {"old": old_state} if ":old" in statement else {})
        tampering_connection.close()
        damaged = Database(tmp_path / "store.db", keyring)
        with pytest.raises(CorruptDataError):
            damaged.check_rows()
        damaged.close()


def test_rollback_discards_changes_to_integrity_summary(tmp_path: Path) -> None:
    database, _ = make_database(tmp_path)
    records = make_records(PutValue("z", 1, b"1", 1, 0), start=database.last())
    for _ in range(2):
        database.begin()
        database.append(records)
        database.apply_records(records, TokenSet(), 0)
        database.rollback()
        database.check_rows()
    database.begin()
    database.append(records)
    database.apply_records(records, TokenSet(), 0)
    database.commit()
    database.check_rows()
