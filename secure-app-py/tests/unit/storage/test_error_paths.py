"""Tests that invalid databases, backups and keyrings are rejected, and that errors lose no data."""

import errno
import hashlib
import hmac
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from msgspec.structs import replace

from secure_store.config import ConfigError
from secure_store.core.audit import Checkpoint
from secure_store.core.keyspace.changes import PutValue
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.core.replication.effects import Repair
from secure_store.core.replication.messages import Role
from secure_store.storage import backup
from secure_store.storage.audit import anchors
from secure_store.storage.database.connection import SCHEMA_VERSION
from secure_store.storage.database.database import Database
from secure_store.storage.integrity.commit_marker import MarkerFile, read_marker
from secure_store.storage.integrity.inspection import find_unusable_data, inspect_data
from secure_store.storage.integrity.rescue import save_database
from secure_store.storage.integrity.salvage import salvage
from secure_store.storage.keyring import Keyring, make_master_key, open_keyring, read_master_key
from secure_store.storage.writer.reencryption import ReencryptionJob
from secure_store.vendor.nodekit.lifecycle.facts import Condition
from secure_store.vendor.nodekit.system import files
from store_support.database import MASTER, VALUE, make_database, make_records, read_contents
from testkit.patches import failing

DAMAGE_VALUE = "UPDATE vals SET sealed = substr(sealed, 1, length(sealed) - 1) WHERE version = 2"


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    with closing(make_database(tmp_path)[0]) as database:
        MarkerFile(database).close()
        yield database


def create_backup(database: Database, **options) -> backup.Manifest:
    path = database.path.with_name("backup")
    return backup.create(path.parent, database.keyring, path, node="a", made_at="now", **options)


def restore_backup(directory: Path) -> None:
    options = {"node": "b", "fresh_cluster_id": "new", "keep_tokens": True, "now_ms": 1}
    backup.restore(directory / "backup", MASTER, directory / "restored", **options)


def test_newer_schema_is_not_opened_for_writing(database: Database) -> None:
    database.db.execute(f"PRAGMA user_version = {SCHEMA_VERSION + 1}")
    with pytest.raises(ConfigError):
        Database(database.path, database.keyring, writable=True)
    assert database.db.execute("PRAGMA user_version").fetchone() == (SCHEMA_VERSION + 1,)
    assert database.value("a", 1) == VALUE


def test_temporary_error_is_not_damage(database: Database, tmp_path: Path) -> None:
    error = sqlite3.OperationalError("injected")
    error.sqlite_errorcode = sqlite3.SQLITE_BUSY
    for target, name in ((sqlite3, "connect"), (Database, "begin_read")):
        with mock.patch.object(target, name, side_effect=error):
            with pytest.raises(ConfigError):
                inspect_data(tmp_path, database.keyring, ())
            with pytest.raises(ConfigError):
                find_unusable_data(tmp_path, database.keyring, None)
    with failing(Path, "read_bytes", errno.EMFILE), pytest.raises(ConfigError):
        read_marker(tmp_path)
    assert inspect_data(tmp_path, database.keyring, ()).inspection.condition is Condition.INTACT


def test_database_behind_its_marker_is_neither_used_nor_rescued(database, tmp_path) -> None:
    contents = read_contents(database)
    with closing(MarkerFile(database)) as file:
        file.record_append(database.last().seq + 1, database.load_watermark())
    assert inspect_data(tmp_path, database.keyring, ()).inspection.condition is Condition.DAMAGED
    with pytest.raises(CorruptDataError):
        save_database(database, file.marker)
    assert read_contents(database) == contents


@pytest.mark.parametrize(
    "state", [{"repair": Repair("", 0)}, {"role": Role.UNJOINED}, {"visible_limit": 1}]
)
def test_incomplete_data_is_not_backed_up(database: Database, tmp_path: Path, state) -> None:
    with database.transaction():
        database.save_state(replace(database.load_state(), **state))
    with pytest.raises(backup.BackupError):
        create_backup(database)
    assert not list(tmp_path.glob("*backup*"))


@pytest.mark.parametrize("function", ["database.database.sync", "backup.flush_and_sync"])
def test_failed_sync_leaves_no_backup(database: Database, tmp_path: Path, function: str) -> None:
    with (
        mock.patch(f"secure_store.storage.{function}", side_effect=OSError(errno.EIO, "")),
        pytest.raises(backup.BackupError),
    ):
        create_backup(database)
    assert not list(tmp_path.glob("*backup*"))


def test_inconsistent_backup_with_a_valid_mac_is_not_restored(database, tmp_path) -> None:
    manifest = create_backup(database)
    keys, part = manifest.parts
    intact = (tmp_path / "backup").read_bytes()[: -backup.MAC_BYTES][-part.size :]

    def restore(content: bytes, **changes: object) -> None:
        parts = keys, backup.Part(part.name, len(content), hashlib.sha256(content).hexdigest())
        text = msgspec.json.encode(replace(manifest, **{"parts": parts, **changes}))
        data = backup.MAGIC + len(text).to_bytes(4, "big") + text
        data += (tmp_path / keys.name).read_bytes() + content
        mac = hmac.digest(database.keyring.derive(b"backup"), data, "sha256")
        (tmp_path / "backup").write_bytes(data + mac)
        restore_backup(tmp_path)

    database.db.execute(DAMAGE_VALUE)
    database.copy_to(tmp_path / "damaged.db")
    for content, changes in (
        (intact, {"seq": manifest.seq + 1}),
        (intact, {"parts": (keys, replace(part, sha256="0"))}),
        (intact, {"parts": (keys, replace(part, name="other.db"))}),
        (intact[:4096], {}),
        ((tmp_path / "damaged.db").read_bytes(), {}),
    ):
        with pytest.raises(backup.BackupError):
            restore(content, **changes)
        assert not list(tmp_path.glob("*restored*"))
    restore(intact)


def test_salvaged_backup_reports_each_loss_and_keeps_the_rest(database, tmp_path) -> None:
    records = make_records(*(PutValue(key, 1, b"1", 5, 0) for key in "xyz"), start=database.last())
    with database.transaction():
        database.append(records)
    database.db.execute(DAMAGE_VALUE)
    database.db.execute("DELETE FROM keys WHERE key = 'b'")
    database.db.execute("UPDATE log SET sealed = x'00' WHERE seq = ?", (records[1].seq,))
    losses: list[str] = []
    create_backup(database, on_salvage=losses.extend)
    assert len(losses) == 3
    restore_backup(tmp_path)
    keyring = Keyring.open_or_create(tmp_path / "restored" / "keyring.json", MASTER)
    with closing(Database(tmp_path / "restored" / "store.db", keyring)) as restored:
        assert [key for key, _ in restored.keys_from("", 10)] == ["a", "x"]
        assert (restored.value("a", 1), restored.value("a", 2)) == (VALUE, None)
        assert not restored.load_tokens().by_accessor, "a lost write may have revoked a token"


def test_salvage_never_drops_policies_silently(database: Database, tmp_path: Path) -> None:
    database.db.execute("UPDATE policies SET sealed = 'text'")
    with pytest.raises(CorruptDataError):
        salvage(database, tmp_path / "first.db")
    assert len(salvage(database, tmp_path / "second.db", known_state=database.load_state())) == 1


@pytest.mark.parametrize("obstacle", ["damaged row", "quarantined copy", "full disk"])
def test_old_data_key_is_kept_if_it_cannot_be_retired(database, tmp_path, obstacle) -> None:
    keyring = database.keyring
    job = ReencryptionJob(keyring.rotate())
    if obstacle == "damaged row":
        database.db.execute(DAMAGE_VALUE)
    elif obstacle == "quarantined copy":
        database.copy_to(tmp_path / "quarantine-1.db")
    while not job.run_batch(database):
        pass
    error = OSError(errno.ENOSPC, "injected") if obstacle == "full disk" else None
    with mock.patch.object(files, "sync", side_effect=error):
        assert job.retire(keyring, tmp_path)
    assert keyring.key_ids == [1, 2]
    assert keyring.matches_file()


def test_keyring_is_rewritten_only_if_it_is_damaged(tmp_path: Path) -> None:
    path = tmp_path / "keyring.json"
    keyring = Keyring.open_or_create(path, MASTER)
    content = path.read_bytes()
    with failing(Path, "read_bytes", errno.EMFILE):
        with pytest.raises(ConfigError):
            Keyring.open_or_create(path, MASTER)
        with pytest.raises(OSError, match="injected"):
            keyring.restore_file()
    assert path.read_bytes() == content
    path.write_bytes(b"damaged")
    keyring.restore_file()
    assert path.read_bytes() == content
    assert [file.read_bytes() for file in tmp_path.glob("damaged-*/keyring.json")] == [b"damaged"]


def test_rotation_of_an_earlier_release_is_completed_after_a_failure(tmp_path: Path) -> None:
    path, master_path = tmp_path / "keyring.json", tmp_path / "master.key"
    old_key, new_key = make_master_key(master_path), make_master_key(tmp_path / "new.key")
    ciphertext = Keyring.open_or_create(path, new_key).encrypt(b"", VALUE)
    with pytest.raises(ConfigError):
        open_keyring(path, master_path, finish=True)
    (tmp_path / "new.key").rename(tmp_path / "master.key.next")
    with failing(files, "sync", errno.ENOSPC), pytest.raises(ConfigError):
        open_keyring(path, master_path, finish=True)
    assert open_keyring(path, master_path, finish=True).decrypt(b"", ciphertext) == VALUE
    assert read_master_key(master_path) == new_key
    assert read_master_key(tmp_path / "master.key.old") == old_key


def test_anchors_stay_valid_after_errors(tmp_path: Path, monkeypatch) -> None:
    signer = Keyring.open_or_create(tmp_path / "keyring.json", MASTER).signer
    file = anchors.AnchorFile(tmp_path, "peer", signer.public_key().public_bytes_raw())

    def store(seq: int) -> None:
        checkpoint = Checkpoint("log", "00", "peer", seq)
        file.store(replace(checkpoint, signature=signer.sign(checkpoint.signed_text()).hex()))

    store(1)
    store(2)
    with pytest.raises(anchors.AnchorError):
        file.store(replace(file.last, seq=9))
    monkeypatch.setattr(anchors, "MAX_FILE_BYTES", 0)
    with failing(files, "replace", errno.ENOSPC), pytest.raises(OSError, match="injected"):
        store(3)
    store(4)
    assert [checkpoint.seq for checkpoint in anchors.read_anchors(file.path)[1]] == [1, 3, 4]
    file.path.rename(tmp_path / "evidence")
    with pytest.raises(FileNotFoundError):
        store(5)
    assert not file.path.exists()  # A new file would lack the pinned key.
