"""Tests for file retries, syncing, private files and locks."""

import errno
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from nodekit.lifecycle.set_aside import set_aside
from nodekit.system import files


class SharingViolationError(PermissionError):
    """The error that Windows raises while a virus scanner has the file open."""

    winerror = 32


def test_busy_file_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "sleep", lambda _: None)
    errors = [SharingViolationError(), SharingViolationError(), SharingViolationError()]

    def action() -> str:
        if errors:
            raise errors.pop()
        return "done"

    assert files.retry_while_busy(action) == "done"


@pytest.mark.skipif(sys.platform == "win32", reason="Windows uses different error codes")
@pytest.mark.parametrize("name", ["replace", "unlink"])
def test_transient_permission_error_is_retried_on_posix(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    original, failed_calls = getattr(os, name), []

    def fail_once(*args: object, **kwargs: object) -> None:
        if args not in failed_calls:
            failed_calls.append(args)
            raise PermissionError(errno.EACCES, "Permission denied")
        original(*args, **kwargs)

    monkeypatch.setattr(os, name, fail_once)
    files.write_durably(tmp_path / "a", b"1")
    files.replace(tmp_path / "a", tmp_path / "b")
    files.unlink(tmp_path / "b")
    assert failed_calls
    assert not list(tmp_path.iterdir())


def test_retry_gives_up_after_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0.0

    def sleep(seconds: float) -> None:
        nonlocal now_s
        now_s += seconds

    def always_fail() -> None:
        raise SharingViolationError

    monkeypatch.setattr(time, "sleep", sleep)
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    with pytest.raises(SharingViolationError):
        files.retry_while_busy(always_fail)
    assert files.RETRY_TIMEOUT_S < now_s < files.RETRY_TIMEOUT_S + 0.2


def test_other_errors_are_not_retried(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        files.replace(tmp_path / "none", tmp_path / "some")
    with pytest.raises(FileNotFoundError):
        files.unlink(tmp_path / "none")
    files.unlink(tmp_path / "none", missing_ok=True)


def test_rename_does_not_overwrite(tmp_path: Path) -> None:
    new, old = tmp_path / "new", tmp_path / "old"
    new.write_text("new")
    old.write_text("old")
    with pytest.raises(FileExistsError):
        files.rename(new, old)
    assert (new.read_text(), old.read_text()) == ("new", "old")
    files.rename(new, tmp_path / "other")
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["old", "other"]


@pytest.mark.skipif(sys.platform == "win32", reason="rename does not use hard links on Windows")
def test_rename_works_without_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def link(*_: object) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", link)
    test_rename_does_not_overwrite(tmp_path)


@pytest.mark.skipif(sys.platform == "win32", reason="requires fcntl")
def test_sync_uses_full_fsync_and_falls_back_only_if_unsupported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[str] = []
    error_number: int | None = None

    def full_sync(_: int, command: int) -> None:
        calls.append(f"fcntl {command}")
        if error_number is not None:
            raise OSError(error_number, os.strerror(error_number))

    monkeypatch.setattr(files, "_FULL_SYNC", 51)  # The value of F_FULLFSYNC on macOS.
    monkeypatch.setattr("fcntl.fcntl", full_sync)
    monkeypatch.setattr(os, "fdatasync", lambda _: calls.append("fdatasync"), raising=False)
    with (tmp_path / "file").open("wb") as file:
        files.sync(file.fileno())
        assert calls == ["fcntl 51"]
        error_number = errno.ENOTSUP  # As on a network drive.
        files.sync(file.fileno())
        assert calls == ["fcntl 51", "fcntl 51", "fdatasync"]
        error_number = errno.EIO  # Falling back after an I/O error could falsely report success.
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            files.sync(file.fileno())
        assert calls[3:] == ["fcntl 51"]


def test_write_durably_replaces_file(tmp_path: Path) -> None:
    file = tmp_path / "identity.json"
    for content in (b"one", b"two"):
        files.write_durably(file, content)
        assert file.read_bytes() == content
    assert [entry.name for entry in tmp_path.iterdir()] == ["identity.json"]


def test_writes_leave_other_files_alone(tmp_path: Path) -> None:
    names = ["key.new", ".key.new", f".key.{os.getpid()}.new", ".key.backup.new"]
    for name in names:
        (tmp_path / name).write_bytes(b"the user's")
    files.write_private(tmp_path / "key", b"one")
    files.write_durably(tmp_path / "key", b"two")
    files.temporary_path(tmp_path / "key").write_bytes(b"left by a crash")
    files.remove_temporary_files(tmp_path)
    contents = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    assert contents == {"key": b"two", **dict.fromkeys(names, b"the user's")}


def test_private_file_is_owner_only_and_never_overwritten(tmp_path: Path) -> None:
    directory = tmp_path / "a" / "keys"
    files.create_private_directory(directory)
    files.create_private_directory(directory)
    key = directory / "key.pem"
    files.write_private(key, b"secret")
    with pytest.raises(FileExistsError):
        files.write_private(key, b"other")
    assert [entry.name for entry in directory.iterdir()] == ["key.pem"]
    assert key.read_bytes() == b"secret"
    if sys.platform == "win32":
        result = subprocess.run(["icacls", str(key)], capture_output=True, text=True, check=True)
        assert "(I)" not in result.stdout  # No inherited permissions.
    else:
        assert directory.stat().st_mode & 0o777 == 0o700
        assert key.stat().st_mode & 0o777 == 0o600


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no file modes")
@pytest.mark.parametrize("ignores_modes", [False, True])
def test_remedy_names_a_file_system_that_ignores_modes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ignores_modes: bool
) -> None:
    if ignores_modes:
        monkeypatch.setattr(files, "is_private", lambda _: False)
    assert files.ignores_modes(tmp_path) == ignores_modes
    assert ("chmod 600" in files.suggest_chmod(tmp_path / "key")) != ignores_modes
    assert not list(tmp_path.iterdir())
    assert not files.ignores_modes(tmp_path / "missing")


def test_file_lock_is_exclusive(tmp_path: Path) -> None:
    path = tmp_path / "lock"
    with files.locking(path), path.open("ab") as second_handle:
        assert not files.try_lock(second_handle)
    with path.open("ab") as second_handle:
        assert files.try_lock(second_handle)


def test_each_new_directory_is_synced_in_its_parent(tmp_path, monkeypatch):
    synced: list[Path] = []
    monkeypatch.setattr(files, "sync_directory", synced.append)
    files.create_private_directory(tmp_path / "a" / "b")
    files.create_directory(tmp_path / "a")
    assert synced == [tmp_path, tmp_path / "a"]


def test_setting_files_aside_never_overwrites_earlier_ones(tmp_path):
    file = tmp_path / "log" / "1.bin"
    file.parent.mkdir()
    targets = []
    for content in ("first", "second"):
        file.write_text(content)
        targets.append(set_aside(tmp_path, [tmp_path / "missing", file]))
    assert not file.exists()
    assert [(target / "log" / "1.bin").read_text() for target in targets] == ["first", "second"]
