"""Tests of an audit log with two copies, one of which fails."""

import asyncio
import errno
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

from secure_store.config import ConfigError
from secure_store.core.audit import VerifyCode, verify
from secure_store.storage.audit import audit_files, audit_worker
from secure_store.storage.audit.audit_archive import archive, read_start_marker
from secure_store.storage.audit.audit_files import raw_lines, read_entries, segment_path
from secure_store.storage.audit.audit_log import AuditLog
from secure_store.storage.integrity.rollback import read_audited_records
from secure_store.storage.keyring import Keyring
from testkit.cluster import until


@pytest.fixture
def keyring(tmp_path: Path) -> Keyring:
    return Keyring.open_or_create(tmp_path / "keyring.json", b"m" * 32)


@pytest.fixture
def paths(tmp_path: Path) -> tuple[Path, Path]:
    return tmp_path / "one" / "audit.log", tmp_path / "two" / "audit.log"


@contextmanager
def running(keyring: Keyring, *paths: Path) -> Iterator[AuditLog]:
    log = AuditLog("a", "log", keyring, paths, on_state=lambda _: None)
    log.start()
    try:
        yield log
    finally:
        log.stop()


def append(log: AuditLog, action: str = "x") -> asyncio.Future[None] | None:
    return log.append(action, addr="", outcome="", request_id="", status=0, who="", urgent=True)


def is_intact(keyring: Keyring, path: Path) -> bool:
    result = verify(raw_lines(path), keyring.audit_mac_key, (), read_start_marker(path))
    return result.code is VerifyCode.OK


def full_disk(path: Path):
    original_write = os.write

    def write(fd: int, data: bytes) -> int:
        if os.path.samestat(os.fstat(fd), path.stat()):
            raise OSError(errno.ENOSPC, "No space left")
        return original_write(fd, data)

    return mock.patch.object(os, "write", write)


def unreadable(path: Path):
    original_open = Path.open

    def open_file(self: Path, *arguments, **options):
        if self == path:
            raise OSError(errno.EIO, "Input/output error")
        return original_open(self, *arguments, **options)

    return mock.patch.object(Path, "open", open_file)


@pytest.mark.parametrize("index", [0, 1])
async def test_failed_copy_is_reported_and_not_read(keyring, paths, index) -> None:
    with running(keyring, *paths) as log:
        with full_disk(paths[index]):
            await append(log)
            (warning,) = await until(log.readiness_warnings)
            assert f"{paths[index]}: No space left" in warning
            assert len(read_entries(log.readable_path, 0, 9)) == 1
        await until(lambda: not log.readiness_warnings())
    assert paths[0].read_bytes() == paths[1].read_bytes()


async def test_hung_copy_is_reported_and_not_read(keyring, paths, monkeypatch) -> None:
    may_continue, original_sync = threading.Event(), audit_files.sync

    def sync(fd: int) -> None:
        if os.path.samestat(os.fstat(fd), paths[0].stat()):
            may_continue.wait()
        original_sync(fd)

    monkeypatch.setattr(audit_worker, "HUNG_AFTER_S", 0)
    with running(keyring, *paths) as log:
        monkeypatch.setattr(audit_files, "sync", sync)
        await append(log)
        (warning,) = await until(log.readiness_warnings)
        assert ("hangs" in warning, log.readable_path) == (True, paths[1])
        may_continue.set()
        await until(lambda: not log.readiness_warnings())


@pytest.mark.parametrize("fault", [full_disk, unreadable])
@pytest.mark.parametrize("index", [0, 1])
async def test_one_working_copy_is_enough_for_a_start(keyring, paths, index, fault) -> None:
    for used_paths in (paths, [paths[1 - index]]):
        with running(keyring, *used_paths) as log:
            await append(log)
    with fault(paths[index]):
        assert read_audited_records(paths, keyring.audit_mac_key, 0)
        with running(keyring, *paths) as log:
            await append(log)
            (warning,) = log.readiness_warnings()
            assert str(paths[index]) in warning
            assert "restart" in warning
            assert len(read_entries(log.readable_path, 0, 9)) == 3
    with running(keyring, *paths) as log:
        assert not log.readiness_warnings()
    assert paths[0].read_bytes() == paths[1].read_bytes()


def test_start_without_a_working_copy_names_each_file(keyring, paths) -> None:
    paths[0].mkdir(parents=True)
    paths[1].parent.touch()
    with pytest.raises(ConfigError) as raised, running(keyring, *paths):
        pass
    assert all(f"audit file {path}: " in str(raised.value) for path in paths)


@pytest.mark.parametrize("later_count", [1, 2, 3])
async def test_diverged_copy_stays_unchanged(keyring, paths, later_count) -> None:
    with running(keyring, *paths) as log:
        await append(log)
    with running(keyring, paths[0]) as log:  # As if a crash had kept these from the other copy.
        for _ in range(2):
            await append(log)
    with unreadable(paths[0]), running(keyring, *paths) as log:
        for _ in range(later_count):
            await append(log, "later")
    diverged = paths[0] if later_count > 2 else paths[1]
    content = diverged.read_bytes()
    with running(keyring, *paths) as log:
        await append(log)
        (warning,) = log.readiness_warnings()
        assert f"{diverged}: entry" in warning
    assert diverged.read_bytes() == content
    assert all(is_intact(keyring, path) for path in paths)
    diverged.unlink()
    with running(keyring, *paths) as log:
        assert not log.readiness_warnings()
    assert paths[0].read_bytes() == paths[1].read_bytes()


async def test_new_copy_of_an_archived_log_is_intact(keyring, paths, tmp_path) -> None:
    with running(keyring, paths[0]) as log:
        await append(log)
    paths[0].rename(segment_path(paths[0], 1))
    with running(keyring, paths[0]) as log:
        await append(log)
    assert archive(paths[0], tmp_path / "away", keyring.audit_mac_key, up_to_seq=9, reason="")
    with running(keyring, *paths) as log:
        await append(log)
    assert all(is_intact(keyring, path) for path in paths)
