"""Tests of the writer: inline and threaded commits, full disks, and applying decided records.

An inline commit runs on the event loop instead of the writer's thread. A record is first appended
to the log. Once replication has decided (committed) it, the writer applies it to the tables.
"""

import asyncio
import errno
import itertools
import os
import random
import sqlite3
import threading
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from secure_store.core.access.token_changes import PutToken, RevokeToken
from secure_store.core.access.tokens import TokenSet
from secure_store.core.audit import AuditWatermark
from secure_store.core.keyspace.changes import CacheResponse, Change, Destroy, MarkDeleted, PutValue
from secure_store.core.keyspace.kv import apply
from secure_store.core.replication.effects import AppendLog, DurableState, SaveState
from secure_store.core.replication.records import Record
from secure_store.storage.database.connection import PAGE_BYTES, WAL_BYTES
from secure_store.storage.database.database import Database
from secure_store.storage.database.state_tables import DecidedRecord
from secure_store.storage.keyring import Keyring
from secure_store.storage.writer import backlog, commit_scheduler, writer, writer_thread
from secure_store.storage.writer.reencryption import ReencryptionJob
from secure_store.storage.writer.writer import Writer
from store_support.database import MASTER, make_database, make_records
from testkit.cluster import until


class WriterHarness:
    """A writer on a new database, and a record of its callbacks.

    `reports` holds an (operation number, applied seq) pair for each transaction. The operation
    number is 0 if the transaction only applied records.
    """

    def __init__(self, path: Path) -> None:
        keyring = Keyring.open_or_create(path / "keyring.json", MASTER)
        self.database = Database(path / "store.db", keyring, writable=True)
        self.open_reader = lambda: Database(path / "store.db", keyring)
        self.reports: list[tuple[int, int]] = []
        self.failures: list[str] = []
        self.on_durable: Callable[[int, int], None] = lambda *_: None
        self.writer = Writer(
            self.database,
            on_durable=self._durable,
            on_failed=self.failures.append,
            on_damaged=self.failures.append,
            on_quarantine=lambda _: None,
            quarantine_dir=path,
            now_ms=lambda: 0,
        )
        self._record_inline = Mock(wraps=self.writer.timer.record_inline)
        vars(self.writer.timer)["record_inline"] = self._record_inline
        self.writer.start()
        self.last_op_number = 0
        self.last = self.database.last()

    @property
    def inline_commits(self) -> int:
        """The number of commits that the event loop has synced."""
        return self._record_inline.call_count

    def _durable(self, number: int, applied_seq: int) -> None:
        self.reports.append((number, applied_seq))
        self.on_durable(number, applied_seq)

    def append(self, *changes: Change, is_busy: bool = False) -> tuple[Record, ...]:
        records = make_records(*changes, start=self.last)
        self.last = records[-1].position
        self.last_op_number += 1
        self.writer.persist([AppendLog(self.last_op_number, records)], is_busy=is_busy)
        return records

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        await until(condition, timeout_s=30, poll_s=0.005)

    def committed_ops(self) -> list[int]:
        return [number for number, _ in self.reports if number]


def put(key: str, version: int, value: bytes = b"1") -> PutValue:
    return PutValue(key, version, value, 1, 0)


async def test_small_write_is_committed_inline_in_next_iteration(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(commit_scheduler, "SLOW_COMMIT_S", 60.0)
    harness = WriterHarness(tmp_path)
    harness.append(put("a", 1))
    harness.append(put("b", 1))
    assert not harness.reports, "messages to the peer are sent first"
    await asyncio.sleep(0)
    assert harness.committed_ops() == [2], "both in one transaction"
    assert harness.inline_commits == 1
    assert harness.open_reader().last() == harness.last
    await harness.writer.stop()


async def test_order_is_kept_when_loop_and_thread_alternate(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(commit_scheduler, "SLOW_COMMIT_S", 60.0)
    monkeypatch.setattr(commit_scheduler, "MAX_INLINE_BYTES", 1_000)
    harness = WriterHarness(tmp_path)
    rng = random.Random(3)
    for round_number in range(60):
        for _ in range(rng.randint(1, 4)):
            harness.append(put(f"k{round_number}", 1, b"v" * rng.choice([1, 10, 2_000])))
        if rng.random() < 0.7:
            await asyncio.sleep(rng.choice([0, 0, 0.002]))
        if round_number % 6 == 0:
            await harness.wait_until(
                lambda: harness.committed_ops()[-1:] == [harness.last_op_number]
            )
    await harness.wait_until(lambda: harness.committed_ops()[-1:] == [harness.last_op_number])
    assert harness.committed_ops() == sorted(harness.committed_ops())
    assert 0 < harness.inline_commits < harness.writer.commits, (
        "both the loop and the thread must have committed"
    )
    log = harness.open_reader().read_log(0, 1_000, 1 << 30)
    assert log is not None
    assert [r.seq for r in log] == list(range(1, harness.last.seq + 1))
    await harness.writer.stop()
    harness.open_reader().check_rows()


async def test_thread_takes_over_temporarily_on_slow_disk(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(commit_scheduler, "SLOW_COMMIT_S", 0.0)
    monkeypatch.setattr(commit_scheduler, "THREAD_COMMITS_AFTER_SLOW", 3)
    harness = WriterHarness(tmp_path)
    for version in range(1, 6):
        harness.append(put("a", version))
        await harness.wait_until(lambda: harness.committed_ops()[-1:] == [harness.last_op_number])
    assert harness.inline_commits == 2
    assert harness.writer.commits == 5
    await harness.writer.stop()


async def start_busy_writer(path: Path, monkeypatch: pytest.MonkeyPatch) -> WriterHarness:
    """Return a writer that has committed one record, and that leaves busy syncs to its thread."""
    monkeypatch.setattr(commit_scheduler, "FAST_COMMIT_S", 0.0)
    monkeypatch.setattr(commit_scheduler, "SLOW_COMMIT_S", 60.0)
    harness = WriterHarness(path)
    harness.append(put("first", 1))
    await harness.wait_until(lambda: harness.committed_ops() == [1])
    return harness


async def test_busy_writer_syncs_in_thread_and_batches_later_writes(tmp_path, monkeypatch) -> None:
    harness = await start_busy_writer(tmp_path, monkeypatch)
    commit, is_syncing, may_finish = harness.database.commit, threading.Event(), threading.Event()

    def held_commit() -> None:
        assert threading.current_thread().name == "writer"
        is_syncing.set()
        assert may_finish.wait(30)
        commit()

    monkeypatch.setattr(harness.database, "commit", held_commit)
    harness.append(put("a", 1), is_busy=True)
    await harness.wait_until(is_syncing.is_set)
    for key in "bc":
        harness.append(put(key, 1), is_busy=True)
        await asyncio.sleep(0)
    assert (harness.committed_ops(), harness.open_reader().last().seq) == ([1], 1)
    may_finish.set()
    await harness.wait_until(lambda: harness.committed_ops() == [1, 2, 4])
    assert harness.writer.marker_file.marker.progress.last_seq == 4
    await harness.writer.stop()
    harness.open_reader().check_rows()


@pytest.mark.parametrize("error_number", [errno.ENOSPC, errno.EIO])
async def test_failed_sync_in_thread_is_retried_only_if_disk_is_full(
    tmp_path, monkeypatch, error_number
) -> None:
    harness = await start_busy_writer(tmp_path, monkeypatch)
    commit = harness.database.commit

    def fail_once() -> None:
        monkeypatch.setattr(harness.database, "commit", commit)
        raise OSError(error_number, os.strerror(error_number))

    monkeypatch.setattr(harness.database, "commit", fail_once)
    harness.append(put("a", 1), is_busy=True)
    await harness.wait_until(lambda: bool(harness.failures) or 2 in harness.committed_ops())
    await harness.writer.stop()
    reader = harness.open_reader()
    reader.check_rows()
    if error_number == errno.ENOSPC:
        assert (harness.committed_ops(), harness.failures) == ([1, 2], [])
        assert harness.writer.space.log_bytes == reader.log_size()[2]
    else:
        assert (harness.committed_ops(), reader.last().seq) == ([1], 1)


async def test_failed_commit_stops_all_further_writes(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(commit_scheduler, "SLOW_COMMIT_S", 60.0)
    harness = WriterHarness(tmp_path)
    original_commit = harness.database.commit

    def failing_commit() -> None:
        raise sqlite3.OperationalError("disk I/O error")

    monkeypatch.setattr(harness.database, "commit", failing_commit)
    (first,) = harness.append(put("a", 1))
    await harness.wait_until(lambda: bool(harness.failures))
    monkeypatch.setattr(harness.database, "commit", original_commit)
    harness.append(put("b", 1))
    harness.writer.persist([SaveState(9, DurableState(epoch=4))])
    harness.writer.apply([DecidedRecord((put("a", 1),), first.position)])
    await asyncio.sleep(0.05)
    await harness.writer.stop()
    assert harness.committed_ops() == []
    assert harness.failures == ["cannot write to the database: disk I/O error"]
    assert harness.open_reader().last().seq == 0
    assert harness.open_reader().load_state().epoch == 0


async def test_writes_resume_after_disk_full(tmp_path, monkeypatch) -> None:
    """Provoke SQLite's real disk-full error by limiting the page count."""
    monkeypatch.setattr(writer_thread, "DISK_FULL_RETRY_S", 0.001)
    monkeypatch.setattr(backlog, "MAX_DELAY_S", 0.0)
    harness = WriterHarness(tmp_path)
    is_full, begin = False, harness.database.begin

    def begin_with_limit() -> None:
        harness.database.db.execute(
            f"PRAGMA max_page_count = {1 if is_full else 1 << 20}"
        ).fetchall()
        begin()

    monkeypatch.setattr(harness.database, "begin", begin_with_limit)
    token = PutToken("made", b"i" * 32, ("user",), "name", 1, 0, -1, "")
    harness.writer.apply([DecidedRecord((token,), harness.append(token)[-1].position)])
    await harness.wait_until(lambda: (0, 1) in harness.reports)
    changes = RevokeToken("made"), put("a", 1, b"1" * 100_000)
    is_full = True
    records = harness.append(*changes)
    await harness.wait_until(lambda: harness.writer.is_full)
    assert harness.committed_ops() == [1]
    is_full = False
    await harness.wait_until(lambda: harness.committed_ops() == [1, 2])
    is_full = True
    harness.writer.apply(
        [DecidedRecord((c,), r.position) for c, r in zip(changes, records, strict=True)]
    )
    await harness.wait_until(lambda: harness.writer.is_full)
    is_full = False
    await harness.wait_until(lambda: not harness.writer.is_full)
    await harness.writer.stop()
    reader = harness.open_reader()
    reader.check_rows()
    assert (reader.value("a", 1), harness.failures) == (changes[1].value, [])
    assert "made" not in reader.load_tokens()


async def test_reencryption_retries_after_disk_full(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(writer_thread, "DISK_FULL_RETRY_S", 0.001)
    make_database(tmp_path)[0].close()
    harness = WriterHarness(tmp_path)
    commit, has_space = harness.database.commit, itertools.cycle((False, True))

    def fail_every_other_commit() -> None:
        if not next(has_space):
            raise OSError(errno.ENOSPC, "No space left on device")
        commit()

    monkeypatch.setattr(harness.database, "commit", fail_every_other_commit)
    job, finished = ReencryptionJob(harness.database.keyring.rotate()), threading.Event()
    harness.writer.start_job(job.run_batch, finished.set)
    await harness.wait_until(finished.is_set)
    await harness.writer.stop()
    assert job.retire(harness.database.keyring, tmp_path) == ""
    without_the_old_key = Keyring.open_or_create(tmp_path / "keyring.json", MASTER)
    assert list(Database(tmp_path / "store.db", without_the_old_key).inspect()) == []


async def test_reads_alone_keep_the_write_ahead_log_small(tmp_path) -> None:
    make_database(tmp_path)[0].close()
    harness, wal = WriterHarness(tmp_path), tmp_path / "store.db-wal"
    reported = asyncio.Event()
    harness.on_durable = lambda *_: reported.set()
    for number in range(1, 3 * WAL_BYTES // PAGE_BYTES):  # Each watermark writes at least a page.
        reported.clear()
        line = number * (writer.WATERMARK_INTERVAL_LINES + 1)
        harness.writer.update_watermark(AuditWatermark(line=line), 0)
        await reported.wait()
    wal_bytes = wal.stat().st_size
    await harness.writer.stop()
    assert wal_bytes < 2 * WAL_BYTES


async def test_background_job_has_exclusive_database_access(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(commit_scheduler, "SLOW_COMMIT_S", 60.0)
    monkeypatch.setattr(writer_thread, "JOB_PAUSE_S", 0.0)
    harness = WriterHarness(tmp_path)
    thread_names: list[str] = []
    steps = iter(range(20))

    def job(_: Database) -> bool:
        thread_names.append(threading.current_thread().name)
        return next(steps) == 19

    finished: list[bool] = []
    harness.writer.start_job(job, lambda: finished.append(True))
    for version in range(1, 20):
        harness.append(put("a", version))
        await asyncio.sleep(0)
    await harness.wait_until(
        lambda: finished == [True] and harness.committed_ops()[-1:] == [harness.last_op_number]
    )
    assert set(thread_names) == {"writer"}
    harness.append(put("a", 20))
    await asyncio.sleep(0)
    assert harness.committed_ops()[-1] == harness.last_op_number, (
        "inline commits must resume after the job"
    )
    await harness.writer.stop()
    harness.open_reader().check_rows()


@pytest.mark.parametrize("slow", [False, True])
async def test_decided_records_are_applied_in_batches_without_fsync(
    tmp_path, monkeypatch, slow
) -> None:
    monkeypatch.setattr(commit_scheduler, "SLOW_COMMIT_S", 0.0 if slow else 60.0)
    monkeypatch.setattr(backlog, "MAX_DELAY_S", 0.05)
    monkeypatch.setattr(backlog, "BATCH_RECORDS", 10)
    harness = WriterHarness(tmp_path)
    records: list[Record] = []
    for n in range(35):
        records += harness.append(put(f"k{n % 7}", n // 7 + 1, b"%d" % n))
    await harness.wait_until(lambda: harness.committed_ops()[-1:] == [harness.last_op_number])
    commits_before = harness.writer.commits
    harness.writer.apply(
        [
            DecidedRecord((put(f"k{n % 7}", n // 7 + 1, b"%d" % n),), record.position)
            for n, record in enumerate(records)
        ]
    )
    await harness.wait_until(lambda: harness.reports[-1][1] == harness.last.seq)
    assert len([report for report in harness.reports if report[1]]) >= 4, "expected several batches"
    assert harness.writer.commits == commits_before, "applying records must not fsync"
    reader = harness.open_reader()
    assert reader.applied() == harness.last
    assert reader.value("k3", 5) == b"31"
    await harness.writer.stop()
    reader.check_rows()


@pytest.mark.parametrize(
    ("key_count", "record_count", "batch_size"),
    [
        (8, backlog.MAX_RECORDS, backlog.BATCH_RECORDS),
        (10_000, backlog.MAX_RECORDS, backlog.BATCH_KEYS),
        (10_000, backlog.OVERLOAD_RECORDS + 100, backlog.BATCH_RECORDS + 100),
    ],
)
async def test_batch_has_few_distinct_keys_unless_backlog_is_long(
    tmp_path, key_count: int, record_count: int, batch_size: int
) -> None:
    harness = WriterHarness(tmp_path)
    changes = [put(f"k{n % key_count}", n // key_count + 1) for n in range(record_count)]
    records = harness.append(*changes)
    await harness.wait_until(lambda: harness.committed_ops() == [1])
    harness.writer.apply(
        [DecidedRecord((c,), record.position) for c, record in zip(changes, records, strict=True)]
    )
    await harness.wait_until(lambda: harness.reports[-1][1] > 0)
    assert next(seq for _, seq in harness.reports if seq) == batch_size
    await harness.writer.stop()
    assert harness.open_reader().applied() == harness.last


async def test_audit_watermark_is_saved_without_writes(tmp_path) -> None:
    harness = WriterHarness(tmp_path)
    harness.writer.update_watermark(AuditWatermark(0, 10), 0)
    harness.writer.update_watermark(AuditWatermark(0, writer.WATERMARK_INTERVAL_LINES + 1), 0)
    await harness.wait_until(
        lambda: harness.open_reader().load_watermark().line > writer.WATERMARK_INTERVAL_LINES
    )
    await harness.writer.stop()


async def test_stop_applies_backlog(tmp_path) -> None:
    harness = WriterHarness(tmp_path)
    records = harness.append(put("a", 1, b"7"))
    harness.writer.apply([DecidedRecord((put("a", 1, b"7"),), records[-1].position)])
    await harness.writer.stop()
    assert harness.open_reader().value("a", 1) == b"7"
    assert harness.open_reader().applied() == harness.last


def _random_changes(rng: random.Random, count: int) -> list[Change]:
    """Generate a valid sequence of changes to a few keys."""
    states: dict[str, object] = {}
    changes: list[Change] = []
    while len(changes) < count:
        key = rng.choice("abc")
        state = states.get(key)
        newest = state.newest.number if state is not None else 0  # type: ignore[attr-defined]  # a KeyState
        match rng.randint(0, 9):
            case 0 if state is not None:
                change: PutValue | MarkDeleted | Destroy = Destroy(key, 0)
            case 1 | 2 if state is not None:
                change = Destroy(key, rng.choice(state.versions).number)  # type: ignore[attr-defined]  # a KeyState
            case 3 if state is not None:
                change = MarkDeleted(key, newest, 5)
            case _:
                change = put(key, newest + 1, b"%d" % len(changes))
        states[key] = apply(state, change)  # type: ignore[arg-type]  # a KeyState or None
        changes.append(change)
    return changes


@pytest.mark.parametrize("seed", range(int(os.environ.get("SIM_SEEDS", "6"))))
def test_batched_apply_equals_sequential_apply(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    changes = _random_changes(rng, 150)
    cached = CacheResponse(b"s" * 32, b"r" * 32, 200, b"{}", 1, 50)
    records = make_records(*changes, cached)
    outcomes = []
    for name in ("one by one", "many at once"):
        directory = tmp_path / name
        directory.mkdir()
        keyring = Keyring.open_or_create(directory / "keyring.json", MASTER)
        database = Database(directory / "store.db", keyring, writable=True)
        remaining = list(records)
        database.db.execute("PRAGMA synchronous = OFF")  # Durability is irrelevant here.
        with database.transaction():
            database.save_state(DurableState(cluster_id="c"))
        while remaining:
            size = 1 if name == "one by one" else rng.randint(1, 90)
            batch, remaining = tuple(remaining[:size]), remaining[size:]
            with database.transaction():
                database.append(batch)
                database.apply_records(batch, TokenSet(), 0)
        database.check_rows()
        assert list(database.inspect()) == []
        outcomes.append(
            (
                database.keys_from("", 10),
                [
                    (k, v, database.value(k, v))
                    for k, v in database.db.execute(
                        "SELECT key, version FROM vals ORDER BY key, version"
                    )
                ],
                database.applied(),
            )
        )
    assert outcomes[0] == outcomes[1]


def test_unsynced_apply_is_atomic_after_power_failure(tmp_path: Path) -> None:
    """A power failure may leave any prefix of the WAL.

    The database must open in every case, and the log must still have the records that the tables
    lost.
    """
    database, keyring = make_database(tmp_path)
    records = make_records(put("n", 1, b"x" * 9_000), put("a", 3), start=database.last())
    with database.transaction():
        database.append(records)
    synced_wal = (tmp_path / "store.db-wal").read_bytes()
    tokens = database.load_tokens()
    with database.transaction(fsync=False):
        database.apply_records(records, tokens, 0)
    assert database.db.execute("PRAGMA synchronous").fetchone() == (2,), "expected FULL"
    wal = (tmp_path / "store.db-wal").read_bytes()
    database_file = (tmp_path / "store.db").read_bytes()
    database.db.close()
    lost_count = survived_count = 0
    frame_bytes = 4096 + 24  # A WAL frame is a page and its header.
    assert len(wal) == len(synced_wal), "the WAL is preallocated"
    frame_offsets = range(32, len(wal), frame_bytes)  # Skip the header of the WAL.
    unsynced_offsets = [
        offset
        for offset in frame_offsets
        if wal[offset : offset + frame_bytes] != synced_wal[offset : offset + frame_bytes]
    ]
    for cut in (*unsynced_offsets, len(wal)):
        directory = tmp_path / str(cut)
        directory.mkdir()
        (directory / "store.db").write_bytes(database_file)
        (directory / "store.db-wal").write_bytes(wal[:cut] + synced_wal[cut:])
        recovered = Database(directory / "store.db", keyring)
        assert recovered.last() == records[-1].position, "synced data must survive"
        recovered.check_rows()
        if recovered.applied() == records[-1].position:
            survived_count += 1
            assert recovered.value("n", 1) == b"x" * 9_000
        else:
            lost_count += 1
            assert recovered.key_state("n") is None
            assert recovered.read_log(recovered.applied().seq, 10, 1 << 20) == records
        recovered.db.close()
    assert lost_count, "some prefixes must lose the transaction"
    assert survived_count, "some prefixes must keep the transaction"
