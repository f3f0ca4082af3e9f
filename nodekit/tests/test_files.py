"""Tests for file retries, syncing, private files and locks."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from nodekit.system import files


class Held(PermissionError):
    """The error that Windows raises while a virus scanner has the file open."""

    winerror = 32


def test_a_file_that_is_held_for_a_moment_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "sleep", lambda _: None)
    refusals = [Held(), Held(), Held()]

    def action() -> str:
        if refusals:
            raise refusals.pop()
        return "done"

    assert files.retry_while_busy(action) == "done"


@pytest.mark.skipif(sys.platform == "win32", reason="Windows uses different error codes")
@pytest.mark.parametrize("name", ["replace", "unlink"])
def test_a_refusal_that_passes_is_nothing_on_other_systems_either(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    done, refused = getattr(os, name), []

    def refuses_once(*arguments: object, **options: object) -> None:
        if arguments not in refused:
            refused.append(arguments)
            raise PermissionError(errno.EACCES, "Permission denied")
        done(*arguments, **options)

    monkeypatch.setattr(os, name, refuses_once)
    files.write_durably(tmp_path / "a", b"1")
    files.replace(tmp_path / "a", tmp_path / "b")
    files.unlink(tmp_path / "b")
    assert refused
    assert not list(tmp_path.iterdir())


def test_a_file_that_stays_held_is_an_error_in_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0.0

    def sleep(seconds: float) -> None:
        nonlocal now_s
        now_s += seconds

    def refuse() -> None:
        raise Held

    monkeypatch.setattr(time, "sleep", sleep)
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    with pytest.raises(Held):
        files.retry_while_busy(refuse)
    assert files.RETRY_TIMEOUT_S < now_s < files.RETRY_TIMEOUT_S + 0.2


def test_other_errors_are_told_at_once(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        files.replace(tmp_path / "none", tmp_path / "some")
    with pytest.raises(FileNotFoundError):
        files.unlink(tmp_path / "none")
    files.unlink(tmp_path / "none", missing_ok=True)


def test_rename_keeps_a_file_that_is_there(tmp_path: Path) -> None:
    new, old = tmp_path / "new", tmp_path / "old"
    new.write_text("new")
    old.write_text("old")
    with pytest.raises(FileExistsError):
        files.rename(new, old)
    assert (new.read_text(), old.read_text()) == ("new", "old")
    files.rename(new, tmp_path / "other")
    assert sorted(p.name for p in tmp_path.iterdir()) == ["old", "other"]


@pytest.mark.skipif(sys.platform == "win32", reason="rename does not use hard links on Windows")
def test_rename_works_where_there_are_no_hard_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def link(*_: object) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", link)
    test_rename_keeps_a_file_that_is_there(tmp_path)


@pytest.mark.skipif(sys.platform == "win32", reason="requires fcntl")
def test_a_sync_reaches_the_medium_on_a_mac_or_falls_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[str] = []
    answer: int | None = None

    def full_sync(_: int, command: int) -> None:
        calls.append(f"fcntl {command}")
        if answer is not None:
            raise OSError(answer, os.strerror(answer))

    monkeypatch.setattr(files, "_FULL_SYNC", 51)
    monkeypatch.setattr("fcntl.fcntl", full_sync)
    monkeypatch.setattr(os, "fdatasync", lambda _: calls.append("fdatasync"), raising=False)
    with (tmp_path / "file").open("wb") as file:
        files.sync(file.fileno())
        assert calls == ["fcntl 51"]
        answer = errno.ENOTSUP  # As on a network drive.
        files.sync(file.fileno())
        assert calls == ["fcntl 51", "fcntl 51", "fdatasync"]
        answer = errno.EIO  # Falling back after an I/O error could falsely report success.
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            files.sync(file.fileno())
        assert calls[3:] == ["fcntl 51"]


def test_a_file_is_replaced_as_a_whole(tmp_path: Path) -> None:
    file = tmp_path / "identity.json"
    for content in (b"one", b"two"):
        files.write_durably(file, content)
        assert file.read_bytes() == content
    assert [p.name for p in tmp_path.iterdir()] == ["identity.json"]


def test_a_private_file_is_the_owners_and_never_replaced(tmp_path: Path) -> None:
    folder = tmp_path / "a" / "keys"
    files.create_private_directory(folder)
    files.create_private_directory(folder)
    key = folder / "key.pem"
    files.write_private(key, b"secret")
    with pytest.raises(FileExistsError):
        files.write_private(key, b"other")
    assert [p.name for p in folder.iterdir()] == ["key.pem"]
    assert key.read_bytes() == b"secret"
    if sys.platform == "win32":
        listed = subprocess.run(["icacls", str(key)], capture_output=True, text=True, check=True)
        assert "(I)" not in listed.stdout  # No inherited permissions.
    else:
        assert folder.stat().st_mode & 0o777 == 0o700
        assert key.stat().st_mode & 0o777 == 0o600


def test_one_process_at_a_time_has_a_lock(tmp_path: Path) -> None:
    path = tmp_path / "lock"
    with files.FileLock(path), path.open("ab") as other:
        assert not files.try_lock(other)
    with path.open("ab") as other:
        assert files.try_lock(other)
