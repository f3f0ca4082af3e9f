"""Tests of creating, verifying and restoring backups."""

import errno
import sqlite3
import sys
from pathlib import Path
from unittest import mock

import pytest

from secure_store.core.access.tokens import TokenSet
from secure_store.core.keyspace import large_values
from secure_store.core.keyspace.changes import Destroy, PutValue, StoredResponse
from secure_store.core.replication.messages import Role
from secure_store.storage.backup import BackupError, Manifest, create, restore, verify
from secure_store.storage.database.database import Database
from secure_store.storage.keyring import Keyring
from store_support.database import MASTER, VALUE, make_database, make_records


def make_backup(tmp_path: Path) -> tuple[Path, Path, Manifest]:
    """Back up an open database. Return its directory, the backup's path and the manifest."""
    data_dir = tmp_path / "a"
    data_dir.mkdir()
    database, keyring = make_database(data_dir)
    tail = make_records(PutValue("late", 1, b'"in the log only"', 5, 0), start=database.last())
    database.begin()
    database.append(tail)
    database.commit()
    manifest = create(data_dir, keyring, tmp_path / "backup", node="a", made_at="now")
    return data_dir, tmp_path / "backup", manifest


def restore_backup(path: Path, data_dir: Path, *, keep_tokens: bool = True, master: bytes = MASTER):
    return restore(
        path,
        master,
        data_dir,
        node="b",
        fresh_cluster_id="other",
        keep_tokens=keep_tokens,
        now_ms=1,
    )


def test_backup_of_open_store_is_complete_and_encrypted(tmp_path) -> None:
    _, path, manifest = make_backup(tmp_path)
    assert (manifest.cluster_id, manifest.epoch, manifest.seq, manifest.keys) == ("c", 1, 10, 3)
    assert sys.platform == "win32" or path.stat().st_mode & 0o077 == 0
    raw = path.read_bytes()
    assert b"a secret value" not in raw
    assert b"in the log only" not in raw
    assert sorted(p.name for p in tmp_path.iterdir()) == ["a", "backup"]
    keyring = Keyring.open_or_create(tmp_path / "a" / "keyring.json", MASTER)
    with pytest.raises(BackupError, match="overwritten"):
        create(tmp_path / "a", keyring, path, node="a", made_at="now")


@pytest.mark.parametrize("version", [sqlite3.sqlite_version_info, (3, 26, 0)])
def test_restored_store_has_same_data_in_new_cluster(tmp_path: Path, monkeypatch, version) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", version)
    data_dir, path, _ = make_backup(tmp_path)
    restore_backup(path, tmp_path / "b")
    old_keyring = Keyring.open_or_create(data_dir / "keyring.json", MASTER)
    keyring = Keyring.open_or_create(tmp_path / "b" / "keyring.json", MASTER)
    assert keyring.audit_mac_key != old_keyring.audit_mac_key, (
        "a restored node needs new audit keys"
    )
    database = Database(tmp_path / "b" / "store.db", keyring)
    state = database.load_state()
    assert (state.role, state.cluster_id, state.epoch) == (Role.PRIMARY, "other", 2)
    assert database.last().seq == 10
    assert database.read_log(0, 10, 1 << 20) is None, "a replica must need a snapshot"
    assert database.read_log(10, 10, 1 << 20) == ()
    assert database.value("late", 1) == b'"in the log only"'
    assert database.value("a", 1) == VALUE
    assert list(database.load_tokens().by_accessor) == ["acc"]
    assert database.token_key() == b"t" * 32
    assert list(database.inspect()) == []
    restore_backup(path, tmp_path / "c", keep_tokens=False)
    keyring = Keyring.open_or_create(tmp_path / "c" / "keyring.json", MASTER)
    database = Database(tmp_path / "c" / "store.db", keyring)
    assert database.load_tokens().by_accessor == {}
    assert list(database.inspect()) == []


def put_large_value(key: str, chunk: bytes) -> list[PutValue]:
    tracker, name = large_values.upload_key(key), b'"%s"' % key.encode()
    return [
        PutValue(tracker, 1, name, 5, 0),
        PutValue(large_values.chunks_prefix(key) + "0", 1, chunk, 5, 0),
        PutValue(tracker, 2, name, 6, 0),
        PutValue(key, 1, large_values.Manifest(key, 1, b"k").encode(), 6, 0),
    ]


@pytest.mark.parametrize("is_applied", [False, True])
def test_backup_contains_no_destroyed_value(tmp_path: Path, is_applied: bool) -> None:
    """Any copy of the value would make the file larger than the value, even in a free page."""
    value = b'"%s"' % (b"x" * 200_000)
    database, keyring = make_database(tmp_path)
    puts = make_records(
        PutValue("key", 1, value, 5, 0),
        PutValue("version", 1, value, 5, 0),
        *put_large_value("large", value),
        *put_large_value("kept", b'"chunk"'),
        start=database.last(),
    )
    removals = make_records(
        Destroy("key", 0), Destroy("version", 1), Destroy("large", 0), start=puts[-1].position
    )
    # Release 0.4.0 cached whole responses.
    response = StoredResponse(
        b"", 200, b'{"status":"ok","key":"key","value":%s}' % value, 1, 1 << 60
    )
    with (
        mock.patch("secure_store.storage.database.state_tables.strip_value", lambda body: body),
        database.transaction(),
    ):
        database.append(puts + removals)
        database.apply_records(puts + removals if is_applied else puts, TokenSet(), 0)
        database.stage((value,), first=True)
        database.put_cached_responses({"ab": response})

    create(tmp_path, keyring, tmp_path / "backup", node="a", made_at="now")
    assert (tmp_path / "backup").stat().st_size < len(value)
    restore_backup(tmp_path / "backup", tmp_path / "b")
    keyring = Keyring.open_or_create(tmp_path / "b" / "keyring.json", MASTER)
    restored = Database(tmp_path / "b" / "store.db", keyring)
    assert restored.value(large_values.chunks_prefix("kept") + "0", 1) == b'"chunk"'


def test_corrupt_backup_or_wrong_key_is_rejected(tmp_path: Path) -> None:
    _, path, _ = make_backup(tmp_path)
    raw = path.read_bytes()
    corrupt_path = tmp_path / "bad"
    unpack_dir = tmp_path / "into"
    # The MAC covers the whole file, so flipping a sample of the bytes is enough.
    offsets = [
        *range(0, 1_500, 19),
        *range(1_500, len(raw) - 40, 2_003),
        *range(len(raw) - 32, len(raw), 7),
    ]
    for offset in offsets:
        flipped = bytearray(raw)
        flipped[offset] ^= 0x04
        corrupt_path.write_bytes(bytes(flipped))
        unpack_dir.mkdir()
        with pytest.raises(BackupError):
            verify(corrupt_path, MASTER, unpack_dir)
        for leftover in unpack_dir.iterdir():
            leftover.unlink()
        unpack_dir.rmdir()
    for length in (0, 10, 60, len(raw) // 2, len(raw) - 1):
        corrupt_path.write_bytes(raw[:length])
        with pytest.raises(BackupError):
            restore_backup(corrupt_path, tmp_path / "b")
    corrupt_path.write_bytes(raw + b"x")
    with pytest.raises(BackupError, match="trailing data"):
        restore_backup(corrupt_path, tmp_path / "b")
    with pytest.raises(BackupError, match="master key"):
        restore_backup(path, tmp_path / "b", master=b"x" * 32)
    assert sorted(p.name for p in tmp_path.iterdir()) == ["a", "backup", "bad"], (
        "no temporary files may remain"
    )


def test_restore_never_overwrites_and_corrupt_store_is_not_backed_up(tmp_path: Path) -> None:
    data_dir, path, _ = make_backup(tmp_path)
    with pytest.raises(BackupError, match="not empty"):
        restore_backup(path, data_dir)
    (tmp_path / "empty").mkdir()
    restore_backup(path, tmp_path / "empty")
    connection = sqlite3.connect(data_dir / "store.db", isolation_level=None)
    connection.execute("DELETE FROM vals WHERE version = 2")
    keyring = Keyring.open_or_create(data_dir / "keyring.json", MASTER)
    with pytest.raises(BackupError, match="corrupt"):
        create(data_dir, keyring, tmp_path / "second", node="a", made_at="now")
    assert not (tmp_path / "second").exists()


def test_disk_full_error_names_destination(tmp_path: Path, monkeypatch) -> None:
    data_dir, _, _ = make_backup(tmp_path)
    keyring = Keyring.open_or_create(data_dir / "keyring.json", MASTER)
    (tmp_path / "full").mkdir()
    sqlite_error = sqlite3.OperationalError("database or disk is full")
    sqlite_error.sqlite_errorname = "SQLITE_FULL"
    for error in (sqlite_error, OSError(errno.ENOSPC, "No space left on device")):
        monkeypatch.setattr(Database, "copy_to", mock.Mock(side_effect=error))
        with pytest.raises(BackupError, match=r"full: .*(is full|left on device)$"):
            create(data_dir, keyring, tmp_path / "full" / "b", node="a", made_at="now")
