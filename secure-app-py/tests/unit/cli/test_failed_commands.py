"""Tests that a command that fails at any step leaves all files unchanged."""

import errno
import io
import os
import shutil
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from secure_store.config import ConfigError
from secure_store.storage.backup import create, restore
from secure_store.storage.data_dir import Identity, open_data_dir
from secure_store.storage.keyring import (
    Keyring,
    make_master_key,
    open_keyring,
    read_master_key,
    replace_master,
)
from secure_store.vendor.nodekit.system import files
from store_support import script
from store_support.database import MASTER, make_database


def snapshot_files(directory: Path) -> dict[str, bytes]:
    return {
        str(p.relative_to(directory)): p.read_bytes() for p in directory.rglob("*") if p.is_file()
    }


@contextmanager
def failing_at(step: int, monkeypatch: pytest.MonkeyPatch, code: int) -> Iterator[list[int]]:
    """Make file operation number `step` fail with the errno `code`.

    With ENOSPC, all later operations that need space fail too. The yielded list has one item, the
    number of operations attempted so far.
    """
    operation_count = [0]

    def inject_failure(original, *, needs_space: bool):
        def wrapper(*args, **kwargs):
            operation_count[0] += 1
            if operation_count[0] == step or (
                operation_count[0] > step and needs_space and code == errno.ENOSPC
            ):
                raise OSError(code, os.strerror(code))
            return original(*args, **kwargs)

        return wrapper

    failing_sync = inject_failure(files.sync, needs_space=True)
    modules_with_sync = [
        module
        for name, module in sys.modules.items()
        if name.startswith("secure_store.") and vars(module).get("sync") is files.sync
    ]
    with monkeypatch.context() as patch:
        patch.setattr(Path, "replace", inject_failure(Path.replace, needs_space=False))
        for module in modules_with_sync:
            patch.setattr(module, "sync", failing_sync)
        yield operation_count


@pytest.mark.parametrize("code", [errno.EBUSY, errno.ENOSPC])
@pytest.mark.parametrize("has_next_key", [False, True])
def test_failed_master_key_rotation_changes_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, has_next_key: bool
) -> None:
    """EBUSY is the error for replacing a file that is a mount point."""
    for step in range(1, 40):
        directory = tmp_path / str(step)
        directory.mkdir()
        master_key_path = directory / "master.key"
        make_master_key(directory / "master.key.old")
        keyring = Keyring.open_or_create(
            directory / "keyring.json", make_master_key(master_key_path)
        )
        if has_next_key:
            make_master_key(directory / "master.key.next")
        ciphertext, before = keyring.encrypt(b"n", b"x"), snapshot_files(directory)
        with failing_at(step, monkeypatch, code) as operation_count:
            try:
                replace_master(keyring, master_key_path)
            except OSError:
                assert snapshot_files(directory) == before, f"step {step}"
        if operation_count[0] < step:
            break
        assert (
            open_keyring(directory / "keyring.json", master_key_path, finish=True).decrypt(
                b"n", ciphertext
            )
            == b"x"
        )
        assert keyring.rotate() in (2, 3), "the keyring must remain usable"
        assert (
            open_keyring(directory / "keyring.json", master_key_path, finish=True).decrypt(
                b"n", ciphertext
            )
            == b"x"
        )
    else:
        pytest.fail("the rotation never completed")
    assert step > 6


def test_mounted_master_key_is_not_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    master_key_path = tmp_path / "k"
    keyring = Keyring.open_or_create(tmp_path / "keyring.json", make_master_key(master_key_path))
    original_replace = Path.replace

    def replace_unless_mounted(self: Path, target: Path) -> Path:
        if target == master_key_path:
            raise OSError(errno.EBUSY, "Device or resource busy")
        return original_replace(self, target)

    monkeypatch.setattr(Path, "replace", replace_unless_mounted)
    before = snapshot_files(tmp_path)
    with pytest.raises(OSError, match="busy"):
        replace_master(keyring, master_key_path)
    assert snapshot_files(tmp_path) == before


def test_nodes_that_share_master_key_rotate_to_same_key(tmp_path: Path) -> None:
    master_key_path = tmp_path / "master.key"
    make_master_key(master_key_path)
    keyrings = [
        Keyring.open_or_create(tmp_path / n, read_master_key(master_key_path)) for n in ("a", "b")
    ]
    for keyring in keyrings:
        assert replace_master(keyring, master_key_path) == 2
    # The manual allows deleting the old key after a rotation.
    (tmp_path / "master.key.old").unlink()
    for name in ("a", "b"):
        assert open_keyring(tmp_path / name, master_key_path, finish=True).key_ids == [1, 2]


def test_missing_keys_are_not_regenerated(tmp_path: Path) -> None:
    for missing_file, message in (
        ("master.key", "master key missing"),
        ("keyring.json", "keyring missing"),
        ("store.db", "database missing"),
    ):
        directory = tmp_path / missing_file / "data" / "a"
        (directory / "audit").mkdir(parents=True)
        for name in ("keyring.json", "store.db", "audit/audit.log"):
            (directory / name).write_bytes(b"")
        make_master_key(directory / "master.key")
        (directory / missing_file).unlink()
        before = snapshot_files(directory)
        with pytest.raises(ConfigError, match=message):
            _load_keyring(directory)
        assert snapshot_files(directory) == before


def _load_keyring(directory: Path) -> None:
    from secure_store import config, server

    settings = config.parse(["--id=a", "--addr=127.0.0.1:8000", f"--data_dir={directory}"])
    server.check_files(settings)
    server.load_keyring(settings)


@pytest.mark.skipif(sys.platform == "win32", reason="requires POSIX owners and modes")
def test_rewritten_file_keeps_owner_mode_and_symlink(tmp_path: Path) -> None:
    path, link = tmp_path / "t.json", tmp_path / "link.json"
    assert script.main(["token", "bootstrap", str(path)]) == 0
    link.symlink_to(path)
    owner = 1000 if os.geteuid() == 0 else os.geteuid()
    os.chown(path, owner, -1)
    path.chmod(0o640)
    assert script.main(["token", "bootstrap", str(link), "--name", "b"]) == 0
    assert link.is_symlink()
    assert (path.stat().st_uid, stat.S_IMODE(path.stat().st_mode)) == (owner, 0o640)
    assert path.read_text().count("sha256") == 2


def test_token_is_discarded_if_it_cannot_be_printed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class FullStream(io.StringIO):
        def flush(self) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

    path = tmp_path / "tokens.json"
    for _ in range(2):
        before = snapshot_files(tmp_path)
        with monkeypatch.context() as patch:
            patch.setattr(sys, "stdout", FullStream())
            assert script.main(["token", "bootstrap", str(path), "--name", "b"]) == 2
        assert snapshot_files(tmp_path) == before
        assert script.main(["token", "bootstrap", str(path), "--name", "a"]) in (0, 2)


def test_restore_into_existing_directory_is_atomic(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a").mkdir()
    database, keyring = make_database(tmp_path / "a")
    create(tmp_path / "a", keyring, tmp_path / "backup", node="a", made_at="")
    database.close()
    target = tmp_path / "mounted"
    target.mkdir(mode=0o750)
    (target / "lost+found").mkdir()
    inode = target.stat().st_ino

    def restore_into_target() -> None:
        restore(
            tmp_path / "backup",
            MASTER,
            target,
            node="a",
            fresh_cluster_id="n",
            keep_tokens=True,
            now_ms=0,
        )

    original_rename = Path.rename
    for failing_step in (1, 2, 3):
        renamed = []

        def failing_rename(
            self: Path, to: Path, renamed=renamed, failing_step=failing_step
        ) -> Path:
            renamed.append(to)
            if len(renamed) == failing_step:
                raise OSError(errno.EIO, "Input/output error")
            return original_rename(self, to)

        with monkeypatch.context() as patch:
            patch.setattr(Path, "rename", failing_rename)
            with pytest.raises(OSError, match="Input"):
                restore_into_target()
        assert [p.name for p in target.iterdir()] == ["lost+found"]
    restore_into_target()
    assert target.stat().st_ino == inode
    if sys.platform != "win32":
        assert stat.S_IMODE(target.stat().st_mode) == 0o750
    open_data_dir(target, Identity("secure_store", "a")).close()
    shutil.copytree(target, target / ".restoring")  # Simulate an interrupted restore.
    with pytest.raises(ConfigError, match="restore"):
        open_data_dir(target, Identity("secure_store", "a"))


def test_rotation_keeps_master_keys_that_it_has_not_replaced(tmp_path: Path) -> None:
    """An earlier rotation has left `.was` behind, and the operator has prepared the next key."""
    master = tmp_path / "master.key"
    keys = {suffix: make_master_key(tmp_path / f"master.key{suffix}") for suffix in ("", ".next")}
    keyring = open_keyring(tmp_path / "keyring.json", master, finish=True)
    oldest = make_master_key(tmp_path / "master.key.was")
    replace_master(keyring, master)
    assert {path.name: read_master_key(path) for path in tmp_path.glob("master.key*")} == {
        "master.key": keys[".next"],
        "master.key.old": keys[""],
        "master.key.old.1": oldest,
    }

    make_master_key(tmp_path / "master.key.was")
    unused = make_master_key(tmp_path / "master.key.next")
    open_keyring(tmp_path / "keyring.json", master, finish=True)
    assert read_master_key(tmp_path / "master.key.next") == unused

    (tmp_path / "master.key.next").write_bytes(master.read_bytes())
    with pytest.raises(ConfigError, match="contains the current master key"):
        replace_master(keyring, master)
