"""Tests of data key and master key rotation, including a crash at every step."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from secure_store.core.changes import CacheResponse, PutValue
from secure_store.storage import keyring as keyrings
from secure_store.storage import reencryption
from secure_store.storage.database import Database
from secure_store.storage.keyring import (
    Keyring,
    make_master_key,
    open_keyring,
    read_master_key,
    replace_master,
)
from secure_store.storage.reencryption import ReencryptionJob
from secure_store.vendor.nodekit.system import files
from store_support.database import MASTER, make_database, make_records, read_contents

TABLES = ("meta", "log", "keys", "vals", "tokens", "policies", "remembered")


def keys_in_use(database: Database) -> set[int]:
    """Return the IDs of the data keys that encrypt any row."""
    found: set[int] = set()
    for table in TABLES:
        for (sealed,) in database.db.execute(f"SELECT sealed FROM {table}"):  # noqa: S608
            found.add(int.from_bytes(sealed[:4], "big"))
    return found


def through(job: ReencryptionJob, database: Database) -> int:
    """Run a re-encryption job to the end, and return the number of batches."""
    slices = 0
    done = False
    while not done:
        database.begin()
        done = job.run_batch(database)
        database.commit()
        database.check_rows()
        slices += 1
    return slices


def test_after_a_pass_no_row_is_under_an_old_key_and_everything_reads_as_before(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reencryption, "BATCH_BYTES", 300)  # Force many batches.
    database, keyring = make_database(tmp_path)
    more = make_records(
        CacheResponse(b"s" * 32, b"r" * 32, 200, b"{}", 1, 50), start=database.last()
    )
    database.begin()
    database.append(more)
    database.apply_records(more, database.load_tokens(), 0)
    database.commit()
    before = read_contents(database)
    keyring.rotate()
    job = ReencryptionJob(keyring.active_key)
    assert through(job, database) > len(TABLES)
    assert keys_in_use(database) == {2}
    assert job.reencrypted_rows > 10
    keyring.retire(job.target)
    database.close()
    again = Keyring.open_or_create(tmp_path / "keyring.json", MASTER)
    assert again.key_ids == [2]
    fresh = Database(tmp_path / "store.db", again)
    assert read_contents(fresh) == before
    assert list(fresh.inspect()) == []


def test_what_is_written_during_a_pass_and_a_second_rotation_are_not_missed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reencryption, "BATCH_BYTES", 1)
    database, keyring = make_database(tmp_path)
    keyring.rotate()
    job = ReencryptionJob(keyring.active_key)
    done = False
    version = 2
    while not done:
        database.begin()
        done = job.run_batch(database)
        version += 1
        more = make_records(PutValue("a", version, b"1", 8, 0), start=database.last())
        database.append(more)
        database.apply_records(more, database.load_tokens(), 0)
        if version == 10:
            keyring.rotate()
        database.commit()
        if version > 12:
            monkeypatch.setattr(reencryption, "BATCH_BYTES", 1 << 20)
    assert min(keys_in_use(database)) >= job.target == 2
    keyring.retire(job.target)
    assert keyring.key_ids == [2, 3]
    through(ReencryptionJob(3), database)
    assert keys_in_use(database) == {3}


class Crash(BaseException):
    """Stands in for the death of the process."""


def test_a_change_of_master_keys_survives_a_crash_at_every_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Crash at each rename, link, unlink and fsync in turn."""
    steps = 0
    limit = 0

    def counted(real):
        def step(*args, **kwargs):
            nonlocal steps
            if steps == limit:
                raise Crash
            steps += 1
            return real(*args, **kwargs)

        return step

    for limit in range(60):
        folder = tmp_path / str(limit)
        folder.mkdir()
        master = folder / "master.key"
        first = make_master_key(master)
        keyring = Keyring.open_or_create(folder / "keyring.json", first)
        sealed = keyring.encrypt(b"n", b"old")
        steps = 0
        with monkeypatch.context() as m:
            m.setattr(Path, "replace", counted(Path.replace))
            m.setattr(Path, "unlink", counted(Path.unlink))
            m.setattr(os, "link", counted(os.link))
            m.setattr(os, "fsync", counted(os.fsync))
            if sys.platform != "win32":
                m.setattr(os, "fdatasync", counted(os.fdatasync))
            m.setattr(keyrings, "sync_directory", counted(files.sync_directory))
            try:
                replace_master(keyring, master)
                ended = True
            except Crash:
                ended = False
        looked = open_keyring(folder / "keyring.json", master, finish=False)
        assert looked.decrypt(b"n", sealed) == b"old"
        again = open_keyring(folder / "keyring.json", master, finish=True)
        assert again.decrypt(b"n", sealed) == b"old"
        Keyring.open_or_create(folder / "keyring.json", read_master_key(master))
        if ended:
            assert read_master_key(master) != first
            assert read_master_key(folder / "master.key.old") == first
            (folder / "master.key.old").unlink()  # The old key is no longer needed.
            open_keyring(folder / "keyring.json", master, finish=True)
            break
    else:
        pytest.fail("the rotation never completed")
    assert limit > 8


@pytest.mark.parametrize("changes", [1, 3])
def test_a_node_that_shares_the_file_follows_at_its_next_start(
    tmp_path: Path, changes: int
) -> None:
    master = tmp_path / "master[1].key"
    one = Keyring.open_or_create(tmp_path / "one.json", make_master_key(master))
    other = Keyring.open_or_create(tmp_path / "two.json", read_master_key(master))
    sealed = other.encrypt(b"n", b"x")
    for _ in range(changes):
        replace_master(one, master)
    assert open_keyring(tmp_path / "two.json", master, finish=True).decrypt(b"n", sealed) == b"x"
    again = Keyring.open_or_create(tmp_path / "two.json", read_master_key(master))
    assert again.decrypt(b"n", sealed) == b"x"
