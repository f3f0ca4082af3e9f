"""Tests of data key and master key rotation, including a crash at every step."""

import os
from pathlib import Path

import pytest

from secure_store.core.keyspace.changes import CacheResponse, PutValue
from secure_store.storage import keyring as keyring_module
from secure_store.storage.database.connection import WAL_BYTES
from secure_store.storage.database.database import Database
from secure_store.storage.keyring import (
    Keyring,
    make_master_key,
    open_keyring,
    read_master_key,
    replace_master,
)
from secure_store.storage.writer import reencryption
from secure_store.storage.writer.reencryption import ReencryptionJob
from secure_store.vendor.nodekit.system import files
from store_support.database import MASTER, make_database, make_records, read_contents

TABLES = ("meta", "log", "keys", "vals", "tokens", "policies", "remembered")


def keys_in_use(database: Database) -> set[int]:
    """Return the IDs of the data keys that encrypt any row."""
    key_ids: set[int] = set()
    for table in TABLES:
        for (ciphertext,) in database.db.execute(f"SELECT sealed FROM {table}"):  # noqa: S608
            key_ids.add(int.from_bytes(ciphertext[:4], "big"))
    return key_ids


def run_to_completion(job: ReencryptionJob, database: Database) -> int:
    """Run a re-encryption job to the end, and return the number of batches."""
    batches = 0
    is_finished = False
    while not is_finished:
        is_finished = job.run_batch(database)
        database.check_rows()
        batches += 1
    return batches


def test_reencryption_covers_all_rows_and_preserves_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reencryption, "BATCH_BYTES", 300)  # Force many batches.
    database, keyring = make_database(tmp_path)
    records = make_records(
        CacheResponse(b"s" * 32, b"r" * 32, 200, b"{}", 1, 50), start=database.last()
    )
    database.begin()
    database.append(records)
    database.apply_records(records, database.load_tokens(), 0)
    database.commit()
    before = read_contents(database)
    keyring.rotate()
    job = ReencryptionJob(keyring.active_key)
    assert run_to_completion(job, database) > len(TABLES)
    assert keys_in_use(database) == {2}
    assert job.reencrypted_rows > 10
    keyring.retire(job.target)
    database.close()
    reopened = Keyring.open_or_create(tmp_path / "keyring.json", MASTER)
    assert reopened.key_ids == [2]
    fresh = Database(tmp_path / "store.db", reopened)
    assert read_contents(fresh) == before
    assert list(fresh.inspect()) == []


def test_reencryption_keeps_the_write_ahead_log_small(tmp_path: Path) -> None:
    database, keyring = make_database(tmp_path)
    values = (PutValue(f"k{number}", 1, b"1" * (WAL_BYTES // 100), 8, 0) for number in range(200))
    with database.transaction():
        database.append(make_records(*values, start=database.last()))
    database.db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    run_to_completion(ReencryptionJob(keyring.rotate()), database)

    assert (tmp_path / "store.db-wal").stat().st_size <= WAL_BYTES


def test_reencryption_handles_concurrent_writes_and_second_rotation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reencryption, "BATCH_BYTES", 1)
    database, keyring = make_database(tmp_path)
    keyring.rotate()
    job = ReencryptionJob(keyring.active_key)
    is_finished = False
    version = 2
    while not is_finished:
        is_finished = job.run_batch(database)
        database.begin()
        version += 1
        records = make_records(PutValue("a", version, b"1", 8, 0), start=database.last())
        database.append(records)
        database.apply_records(records, database.load_tokens(), 0)
        if version == 10:
            keyring.rotate()
        database.commit()
        if version > 12:
            monkeypatch.setattr(reencryption, "BATCH_BYTES", 1 << 20)
    assert min(keys_in_use(database)) >= job.target == 2
    keyring.retire(job.target)
    assert keyring.key_ids == [2, 3]
    run_to_completion(ReencryptionJob(3), database)
    assert keys_in_use(database) == {3}


class SimulatedCrash(BaseException):
    """An exception that simulates a crash. `except Exception` handlers do not catch it."""


def test_master_key_rotation_survives_crash_at_every_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Crash at each rename, link, unlink and fsync in turn."""
    step_count = 0
    crash_step = 0

    def with_crash_point(original):
        def step(*args, **kwargs):
            nonlocal step_count
            if step_count == crash_step:
                raise SimulatedCrash
            step_count += 1
            return original(*args, **kwargs)

        return step

    for crash_step in range(60):
        directory = tmp_path / str(crash_step)
        directory.mkdir()
        master_key_path = directory / "master.key"
        original_key = make_master_key(master_key_path)
        keyring = Keyring.open_or_create(directory / "keyring.json", original_key)
        ciphertext = keyring.encrypt(b"n", b"old")
        step_count = 0
        with monkeypatch.context() as patch:
            patch.setattr(Path, "replace", with_crash_point(Path.replace))
            patch.setattr(Path, "unlink", with_crash_point(Path.unlink))
            patch.setattr(os, "link", with_crash_point(os.link))
            patch.setattr(os, "fsync", with_crash_point(os.fsync))
            patch.setattr(files, "sync", with_crash_point(files.sync))
            patch.setattr(keyring_module, "sync_directory", with_crash_point(files.sync_directory))
            try:
                replace_master(keyring, master_key_path)
                completed = True
            except SimulatedCrash:
                completed = False
        read_only = open_keyring(directory / "keyring.json", master_key_path, finish=False)
        assert read_only.decrypt(b"n", ciphertext) == b"old"
        reopened = open_keyring(directory / "keyring.json", master_key_path, finish=True)
        assert reopened.decrypt(b"n", ciphertext) == b"old"
        Keyring.open_or_create(directory / "keyring.json", read_master_key(master_key_path))
        if completed:
            assert read_master_key(master_key_path) != original_key
            assert read_master_key(directory / "master.key.old") == original_key
            (directory / "master.key.old").unlink()  # The old key is no longer needed.
            open_keyring(directory / "keyring.json", master_key_path, finish=True)
            break
    else:
        pytest.fail("the rotation never completed")
    assert crash_step > 8


@pytest.mark.parametrize("rotations", [1, 3])
def test_node_sharing_master_key_adopts_new_key_at_start(tmp_path: Path, rotations: int) -> None:
    master_key_path = tmp_path / "master[1].key"
    rotating_keyring = Keyring.open_or_create(
        tmp_path / "one.json", make_master_key(master_key_path)
    )
    other_keyring = Keyring.open_or_create(tmp_path / "two.json", read_master_key(master_key_path))
    ciphertext = other_keyring.encrypt(b"n", b"x")
    for _ in range(rotations):
        replace_master(rotating_keyring, master_key_path)
    assert (
        open_keyring(tmp_path / "two.json", master_key_path, finish=True).decrypt(b"n", ciphertext)
        == b"x"
    )
    reopened = Keyring.open_or_create(tmp_path / "two.json", read_master_key(master_key_path))
    assert reopened.decrypt(b"n", ciphertext) == b"x"
