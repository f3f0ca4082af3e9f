"""Tests of the audit log: durability, recovery, multiple sinks, disk failures and archiving."""

from __future__ import annotations

import asyncio
import hashlib
import os
import stat
import sys
import threading
import time
from pathlib import Path

import msgspec
import pytest

from secure_store.config import ConfigError
from secure_store.core.audit import FIRST_MAC, AuditEntry, LineEncoder, VerifyCode, verify
from secure_store.storage import audit_files
from secure_store.storage.anchors import AnchorError, AnchorFile, read_anchors
from secure_store.storage.audit_archive import archive, read_start_marker
from secure_store.storage.audit_files import Sink, raw_lines, read_entries, segments
from secure_store.storage.audit_log import AuditLog, AuditUnavailableError
from secure_store.storage.keyring import Keyring


@pytest.fixture
def keyring(tmp_path: Path) -> Keyring:
    return Keyring.open_or_create(tmp_path / "keyring.json", b"m" * 32)


files_can_vanish = pytest.mark.skipif(
    sys.platform == "win32", reason="Windows cannot remove an open file"
)


def opened(keyring: Keyring, *paths: Path) -> AuditLog:
    log = AuditLog("nodeA", "log", keyring, paths, on_state=lambda _: None)
    log.start()
    return log


def note(log: AuditLog, name: str, *, urgent: bool = True) -> asyncio.Future[None] | None:
    return log.append(
        name,
        addr="127.0.0.1",
        outcome="allowed",
        request_id="r",
        status=200,
        who="me",
        urgent=urgent,
    )


def verdict(keyring: Keyring, path: Path, *heads) -> VerifyCode:
    return verify(raw_lines(path), keyring.audit_mac_key, heads).code


async def test_an_urgent_line_is_in_the_file_when_its_future_is_done(keyring, tmp_path) -> None:
    path = tmp_path / "audit" / "audit.log"
    log = opened(keyring, path)
    note(log, "get", urgent=False)
    await note(log, "set")
    assert path.read_bytes().count(b"\n") == 2
    assert log.seq == 2
    log.stop()
    assert verdict(keyring, path) is VerifyCode.OK


async def test_many_urgent_lines_share_an_fsync(keyring, tmp_path) -> None:
    log = opened(keyring, tmp_path / "audit.log")
    await asyncio.gather(*(note(log, "set") for _ in range(500)))
    assert log.fsyncs < 100
    log.stop()


async def test_a_restart_continues_the_chain_and_sets_a_torn_line_aside(keyring, tmp_path) -> None:
    path = tmp_path / "audit.log"
    log = opened(keyring, path)
    await note(log, "one")
    log.stop()
    with path.open("ab") as f:
        f.write(b'{"action":"half')
    assert verdict(keyring, path) is VerifyCode.TORN
    again = opened(keyring, path)
    assert (again.torn_bytes, again.seq) == (15, 1)
    await note(again, "two")
    again.stop()
    assert verdict(keyring, path) is VerifyCode.OK
    assert (
        (tmp_path / next(p.name for p in tmp_path.glob("*.torn-*"))).read_bytes().endswith(b"half")
    )


async def test_every_sink_has_the_same_lines_also_one_that_was_behind(keyring, tmp_path) -> None:
    one, two = tmp_path / "one.log", tmp_path / "two.log"
    log = opened(keyring, one)
    await asyncio.gather(*(note(log, "x") for _ in range(5)))
    log.stop()
    log = opened(keyring, one, two)
    await note(log, "y")
    log.stop()
    assert one.read_bytes() == two.read_bytes()
    assert verdict(keyring, two) is VerifyCode.OK


async def test_without_a_writable_sink_requests_are_refused_and_nothing_is_lost(
    keyring, tmp_path, monkeypatch
) -> None:
    path = tmp_path / "audit.log"
    log = opened(keyring, path)
    await note(log, "before")
    broken = True
    append = Sink.append

    def failing(self: Sink, data: bytes) -> bool:
        if broken:
            self._unsynced += data
            self.failure = "no space left"
            return False
        return append(self, data)

    monkeypatch.setattr(Sink, "append", failing)
    with pytest.raises(AuditUnavailableError):
        await note(log, "during")
    assert log.unavailable_reason() == "no space left"
    broken = False
    async with asyncio.timeout(10):
        while log.unavailable_reason() is not None:  # noqa: ASYNC110 - there is nothing to await
            await asyncio.sleep(0.01)
    await note(log, "after")
    log.stop()
    actions = [line.split(b'"')[3] for line in raw_lines(path)]
    assert actions == [b"before", b"during", b"after"]
    assert verdict(keyring, path) is VerifyCode.OK


async def test_segments_rotate_without_a_gap_and_are_read_as_one(keyring, tmp_path) -> None:
    path = tmp_path / "audit.log"
    log = opened(keyring, path)
    log._workers[0].sink._segment_bytes = 1000
    for i in range(30):
        await note(log, f"a{i}")
    log.stop()
    assert len(segments(path)) > 3
    assert verdict(keyring, path) is VerifyCode.OK
    found = read_entries(path, 10, 5)
    assert [f.split(b'"seq":')[1].split(b",")[0] for f in found] == [
        b"11",
        b"12",
        b"13",
        b"14",
        b"15",
    ]
    segments(path)[1].unlink()
    assert verdict(keyring, path) is VerifyCode.DELETE


async def test_signed_heads_kept_elsewhere_expose_a_cut(keyring, tmp_path) -> None:
    path = tmp_path / "audit.log"
    log = opened(keyring, path)
    await asyncio.gather(*(note(log, "x") for _ in range(5)))
    public = keyring.signer.public_key().public_bytes_raw()
    anchors = AnchorFile(tmp_path / "elsewhere", "nodeA", public)
    anchors.store(log.signed_checkpoint())
    log.stop()
    _, heads = read_anchors(anchors.path)
    assert verdict(keyring, path, *heads) is VerifyCode.OK
    lines = list(raw_lines(path))
    path.write_bytes(b"".join(lines[:3]))
    assert verdict(keyring, path, *heads) is VerifyCode.CUT
    with pytest.raises(AnchorError):
        AnchorFile(tmp_path / "elsewhere", "nodeA", b"x" * 32)
    raw = anchors.path.read_bytes()
    anchors.path.write_bytes(raw.replace(b'"seq":5', b'"seq":4'))
    with pytest.raises(AnchorError):
        read_anchors(anchors.path)


class Hanging(Sink):
    """A sink whose fsync blocks until `release` is set."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.free = threading.Event()

    def sync(self) -> bool:
        self.free.wait(30)
        return super().sync()


async def test_a_sink_that_hangs_does_not_hold_up_one_that_works(keyring, tmp_path) -> None:
    log = AuditLog(
        "nodeA", "log", keyring, (tmp_path / "a.log", tmp_path / "b.log"), on_state=lambda _: None
    )
    stuck = log._workers[0].sink = Hanging(tmp_path / "a.log")
    log.start()
    for i in range(20):
        await note(log, f"a{i}")
        assert log.unavailable_reason() is None
    assert log.seq == 20
    stuck.free.set()
    log.stop()
    assert (tmp_path / "a.log").read_bytes() == (tmp_path / "b.log").read_bytes()
    assert verdict(keyring, tmp_path / "b.log") is VerifyCode.OK


async def test_if_every_sink_hangs_requests_are_refused_within_a_second(keyring, tmp_path) -> None:
    states: list[str | None] = []
    path = tmp_path / "a.log"
    log = AuditLog("nodeA", "log", keyring, (path,), on_state=states.append)
    stuck = log._workers[0].sink = Hanging(path)
    log.start()
    began = time.monotonic()
    with pytest.raises(AuditUnavailableError):
        await note(log, "denied")
    assert time.monotonic() - began < 5  # 0.7 s, plus a margin for a busy machine.
    assert log.unavailable_reason() == "the audit disk hangs"
    before = log.last_seq
    for _ in range(1_000):
        log.count_rejection()
    assert log.last_seq == before, "rejections must not be buffered as entries"
    stuck.free.set()
    async with asyncio.timeout(20):
        while log.seq != log.last_seq or log.unavailable_reason():  # noqa: ASYNC110 - nothing to await
            await asyncio.sleep(0.01)
    log.stop()
    assert states == ["the audit disk hangs", None]
    assert b"1000 requests were refused" in path.read_bytes()
    assert verdict(keyring, path) is VerifyCode.OK


async def test_what_a_failed_fsync_left_in_doubt_is_written_anew(keyring, tmp_path) -> None:
    path = tmp_path / "a.log"
    log = AuditLog("nodeA", "log", keyring, (path,), on_state=lambda _: None)
    real = audit_files.sync
    fails = [True]

    def fsync(fd: int) -> None:
        if fails and threading.current_thread().name == "audit":
            fails.clear()
            os.ftruncate(fd, os.fstat(fd).st_size - 5)  # The failed fsync loses data.
            raise OSError(5, "Input/output error")
        real(fd)

    log.start()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(audit_files, "sync", fsync)
        with pytest.raises(AuditUnavailableError):
            await note(log, "one")
        async with asyncio.timeout(20):
            while log.seq != 1:  # noqa: ASYNC110 - nothing to await
                await asyncio.sleep(0.01)
        await note(log, "two")
    log.stop()
    assert verdict(keyring, path) is VerifyCode.OK
    assert [line.split(b'"')[3] for line in raw_lines(path)] == [b"one", b"two"]


def record_line(log: AuditLog, number: int) -> int:
    log.append(
        "set", addr="", outcome="allowed", request_id="r", status=200, who="me", record=number
    )
    return log.last_seq


async def test_lines_of_writes_are_in_the_file_before_anybody_is_told(keyring, tmp_path) -> None:
    path = tmp_path / "a.log"
    log = opened(keyring, path)
    for round_number in range(5):
        log.append_read("get", "127.0.0.1", "r", "me", "k")
        lines = [record_line(log, round_number * 3 + n) for n in range(3)]
        log.flush()
        assert all(log.wait_written(line) is None for line in lines), (
            "flush() must not need the thread"
        )
        assert len(list(raw_lines(path))) == lines[-1], "earlier reads must be written first"
        await asyncio.sleep(0.03)
    async with asyncio.timeout(20):
        while log.seq != log.last_seq:  # noqa: ASYNC110 - nothing to await
            await asyncio.sleep(0.01)
    assert log.fsyncs < 5, "fsyncs must be batched"
    log.stop()
    assert verdict(keyring, path) is VerifyCode.OK


async def test_while_a_file_is_not_ready_its_thread_writes_and_the_order_holds(
    keyring, tmp_path
) -> None:
    path = tmp_path / "a.log"
    log = opened(keyring, path)
    sink = log._workers[0].sink
    sink._segment_bytes = 4_000  # Force rotations, which only the thread performs.
    waited = 0
    for number in range(1, 200):
        log.append_read("get", "127.0.0.1", "r", "me", "k")
        line = record_line(log, number)
        if number % 10 == 0:
            with sink.mutex:  # Pretend that the thread is writing.
                log.flush()
                assert log.wait_written(line) is not None
        else:
            log.flush()
        if number % 25 == 0:
            await note(log, "denied")
        if (written := log.wait_written(line)) is not None:
            waited += 1
            async with asyncio.timeout(20):
                await written
    assert 19 <= waited < 150, "most writes should be direct"
    log.stop()
    assert len(segments(path)) > 3
    assert verdict(keyring, path) is VerifyCode.OK
    assert len(list(raw_lines(path))) == log.last_seq


async def test_a_line_appended_during_an_fsync_is_not_taken_for_durable(keyring, tmp_path) -> None:
    path = tmp_path / "a.log"
    log = AuditLog("nodeA", "log", keyring, (path,), on_state=lambda _: None)
    inside, free = threading.Event(), threading.Event()
    real = audit_files.sync

    def fsync(fd: int) -> None:
        if threading.current_thread().name == "audit" and not free.is_set():
            inside.set()
            free.wait(30)
        real(fd)

    log.start()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(audit_files, "sync", fsync)
        first = note(log, "one")
        await asyncio.to_thread(inside.wait, 20)
        line = record_line(log, 1)
        log.flush()
        assert log.wait_written(line) is None, "a blocked fsync must not delay a write"
        free.set()
        await first
    log.stop()
    assert verdict(keyring, path) is VerifyCode.OK


def test_what_is_appended_during_an_fsync_is_written_anew_if_the_next_one_fails(tmp_path) -> None:
    sink = Sink(tmp_path / "a.log")
    sink.open()
    sink.append(b"one\n")
    real = audit_files.sync

    def meanwhile(fd: int) -> None:
        with sink.mutex:
            sink.append(b"two\n")
        real(fd)

    def failing(fd: int) -> None:
        os.ftruncate(fd, 4)
        raise OSError(5, "Input/output error")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(audit_files, "sync", meanwhile)
        assert sink.sync()
        assert sink.backlog_bytes == 4, "the fsync may not have covered this data"
        patch.setattr(audit_files, "sync", failing)
        assert not sink.sync()
    assert not sink.can_append_directly(1)
    assert sink.append(b"three\n")
    assert sink.sync()
    assert sink.path.read_bytes() == b"one\ntwo\nthree\n"


def test_a_pipe_is_no_audit_file(keyring, tmp_path) -> None:
    if not hasattr(os, "mkfifo"):
        pytest.skip("needs named pipes")
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(ConfigError):
        AuditLog("nodeA", "log", keyring, (tmp_path / "pipe",), on_state=lambda _: None)


def test_a_page_deep_in_a_long_log_is_found_without_reading_all_of_it(keyring, tmp_path) -> None:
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


def cut(path: Path) -> None:
    os.truncate(path, path.stat().st_size // 2)


def renamed(path: Path) -> None:
    path.rename(path.with_name("audit.log.1"))


def replaced(path: Path) -> None:
    renamed(path)
    path.touch(mode=0o640)


@files_can_vanish
@pytest.mark.parametrize("happens", [Path.unlink, cut, renamed, replaced])
async def test_a_denial_is_in_a_file_though_somebody_took_the_log_away(
    keyring, tmp_path, happens
) -> None:
    path, lost = tmp_path / "audit.log", []
    log = AuditLog("nodeA", "log", keyring, (path,), on_state=lambda _: None, on_lost=lost.append)
    log.start()
    for name in ("one", "two"):
        await note(log, name)
    path.chmod(0o640)
    happens(path)
    await note(log, "denied")
    assert b'"denied"' in path.read_bytes()
    assert b"\0" not in path.read_bytes()
    assert log.unavailable_reason() is None
    await asyncio.sleep(0)
    assert len(lost) == 1
    assert stat.S_IMODE(path.stat().st_mode) == 0o640
    log.stop()
    key, away = keyring.audit_mac_key, tmp_path / "away"
    assert verdict(keyring, path) in (VerifyCode.DELETE, VerifyCode.EDIT)
    assert archive(path, away, key, up_to_seq=2, reason="accepted") is not None
    assert verify(raw_lines(path), key, (), read_start_marker(path)).code is VerifyCode.OK


async def test_a_full_disk_and_an_emptied_file_leave_no_gap_of_nuls(keyring, tmp_path) -> None:
    path = tmp_path / "audit.log"
    log = opened(keyring, path)
    await note(log, "one")
    real = os.write

    def full(fd: int, data) -> int:
        if threading.current_thread().name == "audit":
            raise OSError(28, "No space left on device")
        return real(fd, data)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "write", full)
        with pytest.raises(AuditUnavailableError):
            await note(log, "two")
        os.truncate(path, 0)  # An operator frees up space.
    async with asyncio.timeout(20):
        while log.unavailable_reason():  # noqa: ASYNC110 - nothing to await
            await asyncio.sleep(0.01)
    log.stop()
    assert b"\0" not in path.read_bytes()
    assert b'"two"' in path.read_bytes()


@files_can_vanish
async def test_a_log_that_vanished_while_the_node_was_down_is_missed_at_its_start(
    keyring, tmp_path
) -> None:
    path = tmp_path / "audit.log"
    log = opened(keyring, path)
    for name in ("one", "two"):
        await note(log, name)
    log.stop()
    path.unlink()
    again = AuditLog("nodeA", "log", keyring, (path,), on_state=lambda _: None, known_seq=2)
    assert "ended with entry 0" in again.missing
    again.start()
    await note(again, "three")
    assert again.seq > 3, "sequence numbers must not be reused"
    again.stop()
    assert verdict(keyring, path) is VerifyCode.DELETE


async def test_older_segments_are_moved_away_and_both_parts_are_whole(keyring, tmp_path) -> None:
    path, key, away = tmp_path / "audit.log", keyring.audit_mac_key, tmp_path / "away"
    log = opened(keyring, path)
    log._workers[0].sink._segment_bytes = 1000

    async def entries(count: int) -> None:
        for i in range(count):
            await note(log, f"a{i}")

    def moved(up_to_seq: int = 1000) -> int:
        done = archive(path, away, key, up_to_seq=up_to_seq, reason="archived")
        return 0 if done is None else done[0] - 1

    def both() -> tuple[VerifyCode, VerifyCode]:
        parts = [
            verify(raw_lines(p), key, (), read_start_marker(p)) for p in (path, away / "audit.log")
        ]
        assert parts[0].entries == log.seq
        return parts[0].code, parts[1].code

    await entries(20)
    assert moved(up_to_seq=3) == 0, "recovery still needs these entries"
    first = moved()
    assert 10 < first < 20
    assert both() == (VerifyCode.OK, VerifyCode.OK)
    assert moved() == 0
    await entries(20)
    older = segments(path)
    (away / "audit.log.000099").write_bytes(older[0].read_bytes())  # Left by an interrupted run.
    assert moved() > first
    assert both() == (VerifyCode.OK, VerifyCode.OK)
    log.stop()
    again = opened(keyring, path, tmp_path / "copy.log")
    await note(again, "goes on")
    again.stop()
    assert verify(raw_lines(path), key, (), read_start_marker(path)).code is VerifyCode.OK
    assert verdict(keyring, path) is VerifyCode.DELETE
    _, *lines = raw_lines(path)  # Delete an entry and pretend that it was archived.
    begin = read_start_marker(path)
    assert begin is not None
    digest = hashlib.sha256(lines[0]).hexdigest()
    forged = msgspec.structs.replace(begin, seq=begin.seq + 1, line_sha256=digest)
    for said in (begin, forged):
        assert verify(lines, key, (), said).code is VerifyCode.DELETE


@pytest.mark.parametrize(
    "save",
    [
        lambda raw: raw.replace(b"\n", b"\r\n"),
        lambda raw: b"\xef\xbb\xbf" + raw,
        lambda raw: raw.decode().replace("\n", "\r\n").encode("utf-16"),
    ],
)
async def test_a_log_that_was_saved_as_text_is_not_called_edited(keyring, tmp_path, save) -> None:
    path = tmp_path / "audit.log"
    log = opened(keyring, path)
    for name in ("one", "two"):
        await note(log, name)
    log.stop()
    raw = path.read_bytes()
    path.write_bytes(save(raw))
    found = verify(raw_lines(path), keyring.audit_mac_key)
    assert (found.code, found.is_text, found.entries) == (VerifyCode.OK, True, 2)
    path.write_bytes(save(raw.replace(b"one", b"eno")))
    assert verdict(keyring, path) is VerifyCode.EDIT
