"""Tests of the audit log: durability, recovery, multiple sinks, disk failures and archiving.

A sink is one destination file of the log, which is rotated into segments. An urgent entry is
fsynced immediately. A direct write is one that the event loop performs itself, bypassing the sink's
thread. An anchor is a signed checkpoint that is stored outside the log.
"""

import asyncio
import errno
import hashlib
import os
import shutil
import stat
import sys
import threading
from pathlib import Path
from unittest import mock

import msgspec
import pytest

from secure_store.config import ConfigError
from secure_store.core.audit import FIRST_MAC, AuditEntry, LineEncoder, VerifyCode, verify
from secure_store.storage.audit import audit_files, audit_log, audit_worker
from secure_store.storage.audit.anchors import AnchorError, AnchorFile, read_anchors
from secure_store.storage.audit.audit_archive import archive, read_start_marker
from secure_store.storage.audit.audit_files import Sink, raw_lines, read_entries, segments
from secure_store.storage.audit.audit_log import AuditLog, AuditUnavailableError
from secure_store.storage.keyring import Keyring
from testkit.cluster import until


@pytest.fixture
def keyring(tmp_path: Path) -> Keyring:
    return Keyring.open_or_create(tmp_path / "keyring.json", b"m" * 32)


requires_posix_files = pytest.mark.skipif(
    sys.platform == "win32", reason="Windows cannot remove an open file"
)


def open_log(keyring: Keyring, *paths: Path) -> AuditLog:
    log = AuditLog("nodeA", "log", keyring, paths, on_state=lambda _: None)
    log.start()
    return log


def append_entry(log: AuditLog, name: str, *, urgent: bool = True) -> asyncio.Future[None] | None:
    return log.append(
        name,
        addr="127.0.0.1",
        outcome="allowed",
        request_id="r",
        status=200,
        who="me",
        urgent=urgent,
    )


def verify_file(keyring: Keyring, path: Path, *checkpoints) -> VerifyCode:
    return verify(raw_lines(path), keyring.audit_mac_key, checkpoints).code


async def test_urgent_entry_is_durable_when_future_completes(keyring, tmp_path) -> None:
    path = tmp_path / "audit" / "audit.log"
    log = open_log(keyring, path)
    append_entry(log, "get", urgent=False)
    await append_entry(log, "set")
    assert path.read_bytes().count(b"\n") == 2
    assert log.seq == 2
    log.stop()
    assert verify_file(keyring, path) is VerifyCode.OK


async def test_concurrent_urgent_entries_share_fsyncs(keyring, tmp_path) -> None:
    log = open_log(keyring, tmp_path / "audit.log")
    await asyncio.gather(*(append_entry(log, "set") for _ in range(500)))
    assert log.fsyncs < 100
    log.stop()


async def test_restart_removes_torn_line_and_continues_chain(keyring, tmp_path) -> None:
    path = tmp_path / "audit.log"
    log = open_log(keyring, path)
    await append_entry(log, "one")
    log.stop()
    with path.open("ab") as f:
        f.write(b'{"action":"half')
    assert verify_file(keyring, path) is VerifyCode.TORN
    reopened = open_log(keyring, path)
    assert (reopened.torn_bytes, reopened.seq) == (15, 1)
    await append_entry(reopened, "two")
    reopened.stop()
    assert verify_file(keyring, path) is VerifyCode.OK
    assert (
        (tmp_path / next(p.name for p in tmp_path.glob("*.torn-*"))).read_bytes().endswith(b"half")
    )


async def test_new_sink_catches_up_at_start(keyring, tmp_path) -> None:
    first_path, second_path = tmp_path / "one.log", tmp_path / "two.log"
    log = open_log(keyring, first_path)
    await asyncio.gather(*(append_entry(log, "x") for _ in range(5)))
    log.stop()
    log = open_log(keyring, first_path, second_path)
    await append_entry(log, "y")
    log.stop()
    assert first_path.read_bytes() == second_path.read_bytes()
    assert verify_file(keyring, second_path) is VerifyCode.OK


async def test_log_is_unavailable_without_writable_sink_and_loses_nothing(
    keyring, tmp_path, monkeypatch
) -> None:
    path = tmp_path / "audit.log"
    log = open_log(keyring, path)
    await append_entry(log, "before")
    is_disk_full = True
    original_append = Sink.append

    def failing_append(self: Sink, data: bytes) -> bool:
        if is_disk_full:
            self._unsynced += data
            self.failure = "no space left"
            return False
        return original_append(self, data)

    monkeypatch.setattr(Sink, "append", failing_append)
    with pytest.raises(AuditUnavailableError):
        await append_entry(log, "during")
    assert log.unavailable_reason() == "no space left"
    is_disk_full = False
    async with asyncio.timeout(10):
        while log.unavailable_reason() is not None:  # noqa: ASYNC110 - there is nothing to await
            await asyncio.sleep(0.01)
    await append_entry(log, "after")
    log.stop()
    actions = [line.split(b'"')[3] for line in raw_lines(path)]
    assert actions == [b"before", b"during", b"after"]
    assert verify_file(keyring, path) is VerifyCode.OK


async def test_segments_rotate_without_gap(keyring, tmp_path) -> None:
    path = tmp_path / "audit.log"
    log = open_log(keyring, path)
    log._workers[0].sink._segment_bytes = 1000
    for i in range(30):
        await append_entry(log, f"a{i}")
    log.stop()
    assert len(segments(path)) > 3
    assert verify_file(keyring, path) is VerifyCode.OK
    entries = read_entries(path, 10, 5)
    assert [entry.split(b'"seq":')[1].split(b",")[0] for entry in entries] == [
        b"11",
        b"12",
        b"13",
        b"14",
        b"15",
    ]
    segments(path)[1].unlink()
    assert verify_file(keyring, path) is VerifyCode.DELETE


def test_reader_includes_segment_that_is_completed_meanwhile(tmp_path) -> None:
    path = tmp_path / "audit.log"
    audit_files.segment_path(path, 1).write_bytes(b"1\n")
    path.write_bytes(b"2\n")
    lines = raw_lines(path)
    assert next(lines) == b"1\n"
    path.rename(audit_files.segment_path(path, 2))
    path.write_bytes(b"3\n")
    assert list(lines) == [b"2\n", b"3\n"]


async def test_anchors_reveal_truncation(keyring, tmp_path) -> None:
    path = tmp_path / "audit.log"
    log = open_log(keyring, path)
    await asyncio.gather(*(append_entry(log, "x") for _ in range(5)))
    public_key = keyring.signer.public_key().public_bytes_raw()
    anchors = AnchorFile(tmp_path / "elsewhere", "nodeA", public_key)
    anchors.store(log.signed_checkpoint())
    log.stop()
    _, checkpoints = read_anchors(anchors.path)
    assert verify_file(keyring, path, *checkpoints) is VerifyCode.OK
    lines = list(raw_lines(path))
    path.write_bytes(b"".join(lines[:3]))
    assert verify_file(keyring, path, *checkpoints) is VerifyCode.CUT
    with pytest.raises(AnchorError):
        AnchorFile(tmp_path / "elsewhere", "nodeA", b"x" * 32)
    raw = anchors.path.read_bytes()
    anchors.path.write_bytes(raw.replace(b'"seq":5', b'"seq":4'))
    with pytest.raises(AnchorError):
        read_anchors(anchors.path)


class HangingSink(Sink):
    """A sink whose fsync blocks until `release` is set."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.release = threading.Event()

    def sync(self) -> bool:
        self.release.wait(30)
        return super().sync()


async def test_hanging_sink_does_not_block_working_sink(keyring, tmp_path) -> None:
    log = AuditLog(
        "nodeA", "log", keyring, (tmp_path / "a.log", tmp_path / "b.log"), on_state=lambda _: None
    )
    hanging_sink = log._workers[0].sink = HangingSink(tmp_path / "a.log")
    log.start()
    for i in range(20):
        await append_entry(log, f"a{i}")
        assert log.unavailable_reason() is None
    assert log.seq == 20
    hanging_sink.release.set()
    log.stop()
    assert (tmp_path / "a.log").read_bytes() == (tmp_path / "b.log").read_bytes()
    assert verify_file(keyring, tmp_path / "b.log") is VerifyCode.OK


async def test_log_becomes_unavailable_if_all_sinks_hang(keyring, tmp_path) -> None:
    states: list[str | None] = []
    path = tmp_path / "a.log"
    log = AuditLog("nodeA", "log", keyring, (path,), on_state=states.append)
    hanging_sink = log._workers[0].sink = HangingSink(path)
    log.start()
    with pytest.raises(AuditUnavailableError):
        await append_entry(log, "denied")
    assert log.unavailable_reason() == "the audit disk hangs"
    before = log.last_seq
    for _ in range(1_000):
        log.count_rejection()
    assert log.last_seq == before, "rejections must not be buffered as entries"
    hanging_sink.release.set()
    async with asyncio.timeout(20):
        while log.seq != log.last_seq or log.unavailable_reason():  # noqa: ASYNC110 - nothing to await
            await asyncio.sleep(0.01)
    log.stop()
    assert states == ["the audit disk hangs", None]
    assert b"1000 requests were refused" in path.read_bytes()
    assert verify_file(keyring, path) is VerifyCode.OK


async def test_data_is_rewritten_after_failed_fsync(keyring, tmp_path) -> None:
    path = tmp_path / "a.log"
    log = AuditLog("nodeA", "log", keyring, (path,), on_state=lambda _: None)
    original_sync = audit_files.sync
    pending_failures, may_retry = [True], threading.Event()

    def fsync(fd: int) -> None:
        if pending_failures and threading.current_thread().name == "audit":
            pending_failures.clear()
            os.ftruncate(fd, os.fstat(fd).st_size - 5)  # The failed fsync loses data.
            raise OSError(5, "Input/output error")
        may_retry.wait(30)  # A successful retry would hide the failure from a slow event loop.
        original_sync(fd)

    log.start()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(audit_files, "sync", fsync)
        with pytest.raises(AuditUnavailableError):
            await append_entry(log, "one")
        may_retry.set()
        async with asyncio.timeout(20):
            while log.seq != 1:  # noqa: ASYNC110 - nothing to await
                await asyncio.sleep(0.01)
        await append_entry(log, "two")
    log.stop()
    assert verify_file(keyring, path) is VerifyCode.OK
    assert [line.split(b'"')[3] for line in raw_lines(path)] == [b"one", b"two"]


def append_write_entry(log: AuditLog, number: int) -> int:
    """Append the entry for the write with record number `number`, and return the entry's seq."""
    log.append(
        "set", addr="", outcome="allowed", request_id="r", status=200, who="me", record=number
    )
    return log.last_seq


async def test_ordinary_entry_becomes_durable_without_flush(keyring, tmp_path) -> None:
    log = open_log(keyring, tmp_path / "a.log")
    append_entry(log, "get", urgent=False)
    await until(lambda: log.seq == 1, "the batch to be fsynced")
    log.stop()


async def test_flush_writes_entries_synchronously(keyring, tmp_path, monkeypatch) -> None:
    # The thread would take over after a slow write, and while it writes a batch that is due.
    monkeypatch.setattr(audit_worker, "SLOW_WRITE_S", 60.0)
    monkeypatch.setattr(audit_worker, "BATCH_INTERVAL_S", 60.0)
    path = tmp_path / "a.log"
    log = open_log(keyring, path)
    for round_number in range(5):
        log.append_read("get", "127.0.0.1", "r", "me", "k")
        lines = [append_write_entry(log, round_number * 3 + n) for n in range(3)]
        log.flush()
        assert all(log.wait_written(line) is None for line in lines), (
            "flush() must not need the thread"
        )
        assert len(list(raw_lines(path))) == lines[-1], "earlier reads must be written first"
        await asyncio.sleep(0.03)
    assert log.fsyncs == 0, "the fsync must wait for the batch"
    log.stop()
    assert log.fsyncs == 1
    assert verify_file(keyring, path) is VerifyCode.OK


async def test_thread_takes_over_from_direct_writes_in_order(
    keyring, tmp_path, monkeypatch
) -> None:
    # After a single slow write, the thread would handle the next hundred.
    monkeypatch.setattr(audit_worker, "SLOW_WRITE_S", 60.0)
    path = tmp_path / "a.log"
    log = open_log(keyring, path)
    sink = log._workers[0].sink
    sink._segment_bytes = 4_000  # Force rotations, which only the thread performs.
    wait_count = 0
    for number in range(1, 200):
        log.append_read("get", "127.0.0.1", "r", "me", "k")
        line = append_write_entry(log, number)
        if number % 10 == 0:
            with sink.mutex:  # Pretend that the thread is writing.
                log.flush()
                assert log.wait_written(line) is not None
        else:
            log.flush()
        if number % 25 == 0:
            await append_entry(log, "denied")
        if (written := log.wait_written(line)) is not None:
            wait_count += 1
            async with asyncio.timeout(20):
                await written
    assert 19 <= wait_count < 150, "most writes should be direct"
    log.stop()
    assert len(segments(path)) > 3
    assert verify_file(keyring, path) is VerifyCode.OK
    assert len(list(raw_lines(path))) == log.last_seq


async def test_direct_write_proceeds_during_fsync(keyring, tmp_path) -> None:
    path = tmp_path / "a.log"
    log = AuditLog("nodeA", "log", keyring, (path,), on_state=lambda _: None)
    fsync_started, release = threading.Event(), threading.Event()
    original_sync = audit_files.sync

    def fsync(fd: int) -> None:
        if threading.current_thread().name == "audit" and not release.is_set():
            fsync_started.set()
            release.wait(30)
        original_sync(fd)

    log.start()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(audit_files, "sync", fsync)
        first_entry_durable = append_entry(log, "one")
        await asyncio.to_thread(fsync_started.wait, 20)
        line = append_write_entry(log, 1)
        log.flush()
        assert log.wait_written(line) is None, "a blocked fsync must not delay a write"
        release.set()
        await first_entry_durable
    log.stop()
    assert verify_file(keyring, path) is VerifyCode.OK


def test_data_appended_during_fsync_is_not_counted_as_durable(tmp_path) -> None:
    sink = Sink(tmp_path / "a.log")
    sink.open()
    sink.append(b"one\n")
    original_sync = audit_files.sync

    def append_during_sync(fd: int) -> None:
        with sink.mutex:
            sink.append(b"two\n")
        original_sync(fd)

    def failing_sync(fd: int) -> None:
        os.ftruncate(fd, 4)
        raise OSError(5, "Input/output error")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(audit_files, "sync", append_during_sync)
        assert sink.sync()
        assert sink.backlog_bytes == 4, "the fsync may not have covered this data"
        patch.setattr(audit_files, "sync", failing_sync)
        assert not sink.sync()
    assert not sink.can_append_directly(1)
    assert sink.append(b"three\n")
    assert sink.sync()
    assert sink.path.read_bytes() == b"one\ntwo\nthree\n"


def test_pipe_is_rejected_as_audit_file(keyring, tmp_path) -> None:
    if not hasattr(os, "mkfifo"):
        pytest.skip("needs named pipes")
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(ConfigError):
        AuditLog("nodeA", "log", keyring, (tmp_path / "pipe",), on_state=lambda _: None)


def test_entries_are_found_anywhere_in_long_log(keyring, tmp_path) -> None:
    path = tmp_path / "audit.log"
    mac, lines = FIRST_MAC, []
    for seq in range(1, 5_001):
        entry = AuditEntry(
            action="get",
            addr="",
            node="n",
            outcome="allowed",
            request_id=f"r{seq}",
            seq=seq,
            status=200,
            ts="",
            who="x" * (seq % 90),
        )
        line, mac = LineEncoder(keyring.audit_mac_key).encode(mac, entry)
        lines.append(line)
    path.write_bytes(b"".join(lines))
    for after in (0, 1, 2_499, 4_990, 4_999):
        assert read_entries(path, after, 7) == [line[:-1] for line in lines[after : after + 7]]
    assert read_entries(path, 5_000, 7) == []


# Deleted, truncated and replaced files


def truncate_file(path: Path) -> None:
    os.truncate(path, path.stat().st_size // 2)


def rename_file(path: Path) -> None:
    path.rename(path.with_name("audit.log.1"))


def replace_file(path: Path) -> None:
    rename_file(path)
    path.touch(mode=0o640)


@requires_posix_files
@pytest.mark.parametrize("tamper", [Path.unlink, truncate_file, rename_file, replace_file])
async def test_log_continues_in_new_file_after_tampering(keyring, tmp_path, tamper) -> None:
    path, loss_reports = tmp_path / "audit.log", []
    log = AuditLog(
        "nodeA", "log", keyring, (path,), on_state=lambda _: None, on_lost=loss_reports.append
    )
    log.start()
    for name in ("one", "two"):
        await append_entry(log, name)
    path.chmod(0o640)
    tamper(path)
    await append_entry(log, "denied")
    assert b'"denied"' in path.read_bytes()
    assert b"\0" not in path.read_bytes()
    assert log.unavailable_reason() is None
    await asyncio.sleep(0)
    assert len(loss_reports) == 1
    assert stat.S_IMODE(path.stat().st_mode) == 0o640
    log.stop()
    key, archive_dir = keyring.audit_mac_key, tmp_path / "away"
    assert verify_file(keyring, path) in (VerifyCode.DELETE, VerifyCode.EDIT)
    assert archive(path, archive_dir, key, up_to_seq=2, reason="accepted") is not None
    assert verify(raw_lines(path), key, (), read_start_marker(path)).code is VerifyCode.OK


async def test_truncation_on_full_disk_leaves_no_nul_bytes(keyring, tmp_path) -> None:
    path = tmp_path / "audit.log"
    log = open_log(keyring, path)
    await append_entry(log, "one")
    original_write = os.write

    def write_to_full_disk(fd: int, data) -> int:
        if threading.current_thread().name == "audit":
            raise OSError(28, "No space left on device")
        return original_write(fd, data)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "write", write_to_full_disk)
        with pytest.raises(AuditUnavailableError):
            await append_entry(log, "two")
        os.truncate(path, 0)  # An operator frees up space.
    async with asyncio.timeout(20):
        while log.unavailable_reason():  # noqa: ASYNC110 - nothing to await
            await asyncio.sleep(0.01)
    log.stop()
    assert b"\0" not in path.read_bytes()
    assert b'"two"' in path.read_bytes()


@requires_posix_files
async def test_log_deleted_while_stopped_is_detected_at_start(keyring, tmp_path) -> None:
    path = tmp_path / "audit.log"
    log = open_log(keyring, path)
    for name in ("one", "two"):
        await append_entry(log, name)
    log.stop()
    path.unlink()
    reopened = AuditLog("nodeA", "log", keyring, (path,), on_state=lambda _: None, known_seq=2)
    assert "ended with entry 0" in reopened.loss_description
    reopened.start()
    await append_entry(reopened, "three")
    assert reopened.seq > 3, "sequence numbers must not be reused"
    reopened.stop()
    assert verify_file(keyring, path) is VerifyCode.DELETE


async def test_archive_and_remaining_log_both_verify(keyring, tmp_path) -> None:
    path, key, archive_dir = tmp_path / "audit.log", keyring.audit_mac_key, tmp_path / "away"
    log = open_log(keyring, path)
    log._workers[0].sink._segment_bytes = 1000

    async def append_entries(count: int) -> None:
        for i in range(count):
            await append_entry(log, f"a{i}")

    def archive_entries(up_to_seq: int = 1000) -> int:
        """Archive old segments. Return the seq of the last archived entry, or 0 if none moved."""
        result = archive(path, archive_dir, key, up_to_seq=up_to_seq, reason="archived")
        return 0 if result is None else result[0] - 1

    def verify_both() -> tuple[VerifyCode, VerifyCode]:
        parts = [
            verify(raw_lines(p), key, (), read_start_marker(p))
            for p in (path, archive_dir / "audit.log")
        ]
        assert parts[0].entries == log.seq
        return parts[0].code, parts[1].code

    await append_entries(20)
    assert archive_entries(up_to_seq=3) == 0, "recovery still needs these entries"
    first_archived_seq = archive_entries()
    assert 10 < first_archived_seq < 20
    assert verify_both() == (VerifyCode.OK, VerifyCode.OK)
    assert archive_entries() == 0
    await append_entries(20)
    remaining_segments = segments(path)
    # Simulate a copy that an interrupted run has left behind.
    (archive_dir / "audit.log.000099").write_bytes(remaining_segments[0].read_bytes())
    assert archive_entries() > first_archived_seq
    assert verify_both() == (VerifyCode.OK, VerifyCode.OK)
    log.stop()
    reopened = open_log(keyring, path, tmp_path / "copy.log")
    await append_entry(reopened, "goes on")
    reopened.stop()
    assert verify(raw_lines(path), key, (), read_start_marker(path)).code is VerifyCode.OK
    assert verify_file(keyring, path) is VerifyCode.DELETE
    _, *lines = raw_lines(path)  # Delete an entry and pretend that it was archived.
    marker = read_start_marker(path)
    assert marker is not None
    digest = hashlib.sha256(lines[0]).hexdigest()
    forged = msgspec.structs.replace(marker, seq=marker.seq + 1, line_sha256=digest)
    for candidate in (marker, forged):
        assert verify(lines, key, (), candidate).code is VerifyCode.DELETE


@pytest.mark.parametrize(
    "save",
    [
        lambda raw: raw.replace(b"\n", b"\r\n"),
        lambda raw: b"\xef\xbb\xbf" + raw,
        lambda raw: raw.decode().replace("\n", "\r\n").encode("utf-16"),
    ],
)
async def test_changed_line_endings_and_encoding_are_not_reported_as_edit(
    keyring, tmp_path, save
) -> None:
    path = tmp_path / "audit.log"
    log = open_log(keyring, path)
    for name in ("one", "two"):
        await append_entry(log, name)
    log.stop()
    raw = path.read_bytes()
    path.write_bytes(save(raw))
    result = verify(raw_lines(path), keyring.audit_mac_key)
    assert (result.code, result.was_reformatted, result.entries) == (VerifyCode.OK, True, 2)
    path.write_bytes(save(raw.replace(b"one", b"eno")))
    assert verify_file(keyring, path) is VerifyCode.EDIT


async def test_zeroed_first_byte_is_reported_as_edit(keyring, tmp_path) -> None:
    path = tmp_path / "audit.log"
    log = open_log(keyring, path)
    for name in ("one", "two"):
        await append_entry(log, name)
    log.stop()
    path.write_bytes(b"\0" + path.read_bytes()[1:])
    assert verify_file(keyring, path) is VerifyCode.EDIT


def full_disk():
    def write(*_: object) -> int:  # A `Mock` would keep the view of the sink's buffer alive.
        raise OSError(errno.ENOSPC, "injected")

    return mock.patch.object(os, "write", write)


def test_direct_write_that_fails_during_a_sync_does_not_corrupt_the_file(tmp_path) -> None:
    sink = Sink(tmp_path / "audit.log")
    assert sink.append(b"first\n")
    sync = mock.Mock(side_effect=lambda _: sink.append(b"second\n"))
    with full_disk(), mock.patch.object(audit_files, "sync", sync):
        assert sink.sync()
    assert sink.append(b"third\n")
    assert sink.sync()
    sink.close()
    assert sink.path.read_bytes() == b"first\nsecond\nthird\n"


def test_direct_write_that_fails_before_a_sync_fails_that_sync(tmp_path) -> None:
    """The retry truncates the first line too, so that line must not count as durable."""
    sink = Sink(tmp_path / "audit.log")
    assert sink.append(b"first\n")
    with full_disk():
        assert not sink.append(b"second\n")
    assert not sink.sync()
    assert sink.failure
    assert sink.append(b"")
    assert sink.sync()
    sink.close()
    assert sink.path.read_bytes() == b"first\nsecond\n"


async def test_abandoned_sink_buffers_nothing_and_catches_up_at_start(
    keyring, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(audit_log, "MAX_BACKLOG_BYTES", 0)
    paths = tmp_path / "a.log", tmp_path / "b.log"
    log = open_log(keyring, *paths)
    worker = log._workers[0]
    with worker.sink.mutex:  # The sink's thread hangs.
        await append_entry(log, "first")
        assert worker.abandoned
        await append_entry(log, "second")
        backlog_bytes = worker.backlog_bytes
    log.stop()
    assert backlog_bytes == 0
    assert worker.durable[0] == 0, "discarded lines must not count as durable"
    open_log(keyring, *paths).stop()
    assert paths[0].read_bytes() == paths[1].read_bytes()
    assert len(read_entries(paths[0], 0, 10)) == 2


async def test_stop_on_a_full_disk_does_not_confirm_unwritten_entries(keyring, tmp_path) -> None:
    log = open_log(keyring, tmp_path / "audit.log")
    await append_entry(log, "first")
    with full_disk():
        entry = append_entry(log, "second")
        log.stop()
    with pytest.raises(AuditUnavailableError):
        await entry
    assert not log._workers[0].thread.is_alive()
    assert log.seq == 1
    assert verify_file(keyring, tmp_path / "audit.log") is VerifyCode.OK


@pytest.mark.parametrize("count", [1, 3])
async def test_log_of_other_keys_is_set_aside_unchanged(
    keyring: Keyring, tmp_path: Path, count: int
) -> None:
    own, second = tmp_path / "own" / "audit.log", tmp_path / "second" / "audit.log"

    async def write_entries(keys: Keyring, *paths: Path) -> bytes:
        log = open_log(keys, *paths)
        for _ in range(count):
            await append_entry(log, "get")
        await asyncio.to_thread(log.stop)
        return second.read_bytes()

    first_log = await write_entries(keyring, own, second)
    # The node starts once without its volume, and crashes in the middle of a line.
    interim_keys = Keyring.open_or_create(tmp_path / "interim.json", b"m" * 32)
    interim_log = await write_entries(interim_keys, second) + b'{"torn'
    second.write_bytes(interim_log)
    assert await write_entries(keyring, own, second) == own.read_bytes()
    assert verify(raw_lines(second), keyring.audit_mac_key, (), None).code is VerifyCode.OK
    moved = sorted(second.parent.glob("*/audit.log"))
    assert [path.read_bytes() for path in moved] == [first_log, interim_log]


@pytest.mark.parametrize("lengths", [[70_000], [9, 3 << 20], [70_000] * 6, [9, 9, 200_000, 9]])
@pytest.mark.parametrize("torn_bytes", [0, 100_000])
async def test_long_entries_do_not_hide_the_end(keyring, tmp_path, lengths, torn_bytes) -> None:
    path = tmp_path / "audit.log"
    log = open_log(keyring, path)
    for length in lengths:
        await append_entry(log, "x" * length)
    log.stop()
    path.write_bytes(path.read_bytes() + b"y" * torn_bytes)
    log = open_log(keyring, path)
    log.stop()
    assert (log.seq, log.torn_bytes, log.has_broken_chain) == (len(lengths), torn_bytes, False)


async def fill_segments(keyring: Keyring, path: Path) -> None:
    log = open_log(keyring, path)
    log._workers[0].sink._segment_bytes = 1000
    for _ in range(12):
        await append_entry(log, "x")
    log.stop()


@pytest.mark.parametrize("is_number_stored", [True, False])
async def test_emptied_archive_repeats_no_name(keyring, tmp_path, is_number_stored) -> None:
    path, directory, offsite = tmp_path / "audit.log", tmp_path / "away", tmp_path / "offsite"
    offsite.mkdir()
    for _ in range(3):
        await fill_segments(keyring, path)
        start, _ = archive(path, directory, keyring.audit_mac_key, up_to_seq=99, reason="")
        for file in directory.glob("audit.log.0?????"):
            file.replace(offsite / file.name)
        if not is_number_stored:  # As after an archive by release 0.7.0.
            (tmp_path / "audit.log.archived").unlink()
    result = verify(raw_lines(offsite / "audit.log"), keyring.audit_mac_key)
    assert (result.code, result.entries) == (VerifyCode.OK, start - 1)
    numbers = audit_files.segment_numbers(offsite / "audit.log")
    assert (numbers == list(range(1, len(numbers) + 1))) == is_number_stored


async def test_stored_segment_number_is_readable(keyring, tmp_path) -> None:
    shutil.copy(Path(__file__).parents[2] / "fixtures" / "audit.log.archived", tmp_path)
    path, directory = tmp_path / "audit.log", tmp_path / "away"
    await fill_segments(keyring, path)
    archive(path, directory, keyring.audit_mac_key, up_to_seq=99, reason="")
    assert segments(directory / "audit.log")[0].name == "audit.log.000042"


def read_files(root: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ("own directory", "own directory"),
        ("link to own directory", "own directory"),
        ("nightly copy", "not an archive"),
        ("partial copy", "not a complete and separate copy"),
        ("edited copy", "not a complete and separate copy"),
        ("link to segment", "not a complete and separate copy"),
    ],
)
async def test_archive_deletes_no_segment_without_a_copy(
    keyring, tmp_path, mistake: str, message: str
) -> None:
    if sys.platform == "win32" and mistake.startswith("link"):
        pytest.skip("symbolic links need a privilege")
    path, directory = tmp_path / "live" / "audit.log", tmp_path / "away"
    await fill_segments(keyring, path)
    second, copy = segments(path)[1], directory / "audit.log.000007"
    lines = second.read_bytes().splitlines(keepends=True)
    if mistake == "own directory":
        directory = path.parent
    elif mistake == "link to own directory":
        directory.symlink_to(path.parent)
    else:
        directory.mkdir()
    if mistake == "nightly copy":
        (directory / "audit.log").write_bytes(b"".join(lines[:2]))
    elif mistake == "partial copy":
        copy.write_bytes(b"".join(lines[:2]))
    elif mistake == "edited copy":
        copy.write_bytes(b"".join(lines[:-1]) + lines[-1].upper())
    elif mistake == "link to segment":
        copy.symlink_to(second)
    before = read_files(tmp_path)
    with pytest.raises(ConfigError, match=message):
        archive(path, directory, keyring.audit_mac_key, up_to_seq=99, reason="")
    assert read_files(tmp_path) == before


async def test_archive_of_another_log_is_refused(keyring, tmp_path) -> None:
    path, directory = tmp_path / "audit.log", tmp_path / "away"
    await fill_segments(Keyring.open_or_create(tmp_path / "o", b"m" * 32), directory / "audit.log")
    await fill_segments(keyring, path)
    before = segments(path), sorted(directory.iterdir())
    with pytest.raises(ConfigError, match="another data directory"):
        archive(path, directory, keyring.audit_mac_key, up_to_seq=99, reason="")
    assert (segments(path), sorted(directory.iterdir())) == before
