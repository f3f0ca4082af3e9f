"""Tests that the store returns everything it acknowledged, or else fails with a clear error."""

import asyncio
import errno
import os
import random
import shutil
import sqlite3
import sys
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from lock_manager.core.peer_registry import PeerIdentity
from lock_manager.core.raft import (
    HardState,
    Persist,
    RestoredState,
    Snapshot,
)
from lock_manager.storage import CorruptStoreError, Store, StoreError, StoreFailedError, loading
from lock_manager.storage import store as store_module
from lock_manager.storage.commit_counter import CommitCounter
from lock_manager.storage.disk_reserve import DiskFullError
from lock_manager.vendor.nodekit.config.settings import ConfigError
from lock_support.raft_invariants import DiskImage
from lock_support.store_samples import MEMBERS, OWNER, entry


async def submit_and_wait(store: Store, writes: Iterable[Persist]) -> None:
    """Start the store, submit the writes and wait until the last one is durable."""
    finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    last_seq = 0

    def on_durable(seq: int) -> None:
        if seq == last_seq and not finished.done():
            finished.set_result(None)

    def on_failure(error: StoreFailedError) -> None:
        if not finished.done():
            finished.set_exception(error)

    store.start(on_durable, on_failure)
    for write in writes:
        last_seq = write.seq
        store.submit(write)
    async with asyncio.timeout(20):
        await finished


def sample_writes() -> list[Persist]:
    """Return writes that append, truncate, compact and install a conflicting snapshot."""
    return [
        Persist(seq=1, hard_state=HardState(1, 1), entries=tuple(entry(i, 1) for i in range(1, 9))),
        Persist(seq=2, hard_state=HardState(2, None), truncate_from=5, entries=(entry(5, 2),)),
        Persist(seq=3, snapshot=Snapshot(3, 1, MEMBERS, os.urandom(3 << 20)), compact_to=3),
        Persist(seq=4, entries=tuple(entry(i, 2) for i in range(6, 40))),
        Persist(
            seq=5,
            hard_state=HardState(4, 2),
            snapshot=Snapshot(50, 3, MEMBERS, b"state"),
            truncate_from=51,
            compact_to=50,
        ),
        Persist(seq=6, entries=tuple(entry(i, 4) for i in range(51, 61))),
    ]


async def test_reopened_store_contains_all_writes(tmp_path: Path) -> None:
    image = DiskImage()
    for count in range(1, 7):
        path = tmp_path / str(count)
        store = Store.open(path, OWNER)
        assert store.restored == RestoredState()
        writes = sample_writes()[:count]
        await submit_and_wait(store, writes)
        await store.close()
        image = DiskImage()
        for write in writes:
            image.apply(write)
        reopened = Store.open(path, OWNER)
        assert reopened.restored == image.restored
        assert reopened.store_id == store.store_id
        await reopened.close()


async def test_commits_of_a_killed_process_are_synced_before_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = Store.open(tmp_path / "running", OWNER)
    await submit_and_wait(store, sample_writes()[:1])
    killed = shutil.copytree(
        tmp_path / "running", tmp_path / "killed", ignore=shutil.ignore_patterns("lock", "*-shm")
    )
    await store.close()
    synced = []
    monkeypatch.setattr(loading.files, "sync", lambda fd: synced.append(os.fstat(fd)))
    store = Store.open(killed, OWNER)
    assert len(store.restored.entries) == 8
    wal = (killed / "raft.sqlite3-wal").stat()
    assert any(os.path.samestat(wal, status) for status in synced)
    await store.close()


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
async def test_no_file_is_mapped_into_memory(tmp_path: Path) -> None:
    """On a full copy-on-write file system, a write to a mapped page would raise SIGBUS."""
    for write in sample_writes()[:2]:  # A new store, and then an existing one.
        store = Store.open(tmp_path, OWNER)
        await submit_and_wait(store, [write])
        mappings = await asyncio.to_thread(Path("/proc/self/maps").read_text)
        await store.close()
        assert str(tmp_path) not in mappings


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no pwrite")
async def test_commit_succeeds_without_space_to_overwrite_its_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = Store.open(tmp_path, OWNER)
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
        await submit_and_wait(store, sample_writes()[:1])
    await store.close()
    reopened = Store.open(tmp_path, OWNER)
    assert len(reopened.restored.entries) == 8
    await reopened.close()


async def test_queued_writes_share_one_transaction(tmp_path: Path) -> None:
    store = Store.open(tmp_path, OWNER)
    commit_count = 0

    def count_commits(statement: str) -> None:
        nonlocal commit_count
        commit_count += statement == "COMMIT"

    store._database.connection.set_trace_callback(count_commits)
    for seq in range(1, 501):  # These queue up, because the writer has not started.
        store.submit(Persist(seq=seq, entries=(entry(seq, 1),)))
    await submit_and_wait(store, [Persist(seq=501, entries=(entry(501, 1),))])
    assert store.backlog_bytes == 0
    await store.close()
    assert commit_count <= 3


async def test_event_loop_does_not_use_the_database_during_close(tmp_path: Path) -> None:
    """Using a SQLite connection while another thread closes it can crash the process."""
    store = Store.open(tmp_path, OWNER)
    first, late = (Persist(seq=seq, entries=(entry(seq, 1),)) for seq in (1, 2))
    durable, failures = [], []
    store.start(durable.append, failures.append)
    store.submit(first)
    closing = asyncio.create_task(store.close())
    await asyncio.sleep(0)
    store._thread.join()  # The connection is closed before the event loop continues.
    store.submit(late)
    store.commit_now()
    await closing
    assert (durable, failures) == ([first.seq], [])
    reopened = Store.open(tmp_path, OWNER)
    assert list(reopened.restored.entries) == list(first.entries)
    await reopened.close()


async def test_snapshot_is_saved_in_steps_between_writes(tmp_path: Path) -> None:
    store = Store.open(tmp_path / "live", OWNER)
    entries = tuple(entry(i, 1) for i in range(1, 21))
    store._database.commit([Persist(seq=1, hard_state=HardState(1, 1), entries=entries)])
    store._database.commit([Persist(seq=2, snapshot=Snapshot(5, 1, MEMBERS, b"old"), compact_to=5)])
    while store._database.is_saving_snapshot:
        store._database.commit([])
    large_snapshot = Snapshot(15, 1, MEMBERS, os.urandom(5 << 20))
    snapshot_indexes = []
    step = 0
    store._database.commit(
        [Persist(seq=3, snapshot=large_snapshot, compact_to=15, entries=(entry(21, 1),))]
    )
    while store._database.is_saving_snapshot:
        step += 1
        # Other writes continue. After a crash at any step, one of the two snapshots is complete.
        store._database.commit([Persist(seq=3 + step, entries=(entry(21 + step, 1),))])
        shutil.copytree(tmp_path / "live", tmp_path / str(step))
        copy = await asyncio.to_thread(Store.open, tmp_path / str(step), OWNER)
        restored = copy.restored
        await copy.close()
        assert restored.snapshot in (Snapshot(5, 1, MEMBERS, b"old"), large_snapshot)
        first_index = restored.snapshot.index + 1
        indices = [
            log_entry.index for log_entry in restored.entries if log_entry.index >= first_index
        ]
        assert indices == list(range(first_index, 22 + step))
        snapshot_indexes.append(restored.snapshot.index)
    assert step >= 5
    assert {5, 15} <= set(snapshot_indexes)
    await store.close()


async def test_newer_snapshot_supersedes_unfinished_one(tmp_path: Path) -> None:
    store = Store.open(tmp_path, OWNER)
    entries = tuple(entry(i, 1) for i in range(1, 21))
    store._database.commit([Persist(seq=1, entries=entries)])
    older_snapshot = Snapshot(5, 1, MEMBERS, os.urandom(4 << 20))
    newer_snapshot = Snapshot(12, 1, MEMBERS, os.urandom(3 << 20))
    store._database.commit([Persist(seq=2, snapshot=older_snapshot, compact_to=5)])
    store._database.commit([])
    await submit_and_wait(store, [Persist(seq=3, snapshot=newer_snapshot, compact_to=12)])
    await store.close()
    reopened = Store.open(tmp_path, OWNER)
    assert reopened.restored.snapshot == newer_snapshot
    assert [log_entry.index for log_entry in reopened.restored.entries] == list(range(13, 21))
    await reopened.close()


async def test_peer_bindings_are_persisted(tmp_path: Path) -> None:
    store = Store.open(tmp_path, OWNER)
    store.bind_peer(PeerIdentity(2, "node2", "abc"))
    await submit_and_wait(store, [Persist(seq=1, hard_state=HardState(1, None))])
    await store.close()
    reopened = Store.open(tmp_path, OWNER)
    assert reopened.peers == {2: PeerIdentity(2, "node2", "abc")}
    await reopened.close()


async def test_slow_disk_moves_commits_to_thread_and_preserves_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = Store.open(tmp_path, OWNER)
    durable_seqs: asyncio.Queue[int] = asyncio.Queue()
    commit = store._database.commit
    ran_inline: list[bool] = []
    is_slow = False

    def slow_commit(batch: list[Persist]) -> int:
        ran_inline.append(threading.current_thread() is threading.main_thread())
        if is_slow:
            time.sleep(0.005)  # Simulate the disk's latency.
        return commit(batch)

    monkeypatch.setattr(store._database, "commit", slow_commit)
    monkeypatch.setattr(store_module, "LEADER_SLOW_COMMIT_S", 0.002)
    store.start(durable_seqs.put_nowait, pytest.fail)
    seq = 0

    async def write_some(count: int) -> None:
        nonlocal seq
        for _ in range(count):
            seq += 1
            store.submit(Persist(seq=seq, entries=(entry(seq, 1),)), is_busy_leader=True)
            while await asyncio.wait_for(durable_seqs.get(), 20) < seq:
                pass

    is_slow = True
    await write_some(store_module.THREAD_COMMITS_WHEN_SLOW // 2)
    assert not all(ran_inline)
    is_slow = False
    del ran_inline[:]
    await write_some(store_module.THREAD_COMMITS_WHEN_SLOW * 2)
    assert any(ran_inline)  # The event loop tried inline commits again.
    for _ in range(500):  # Submit a burst, which either path may commit.
        seq += 1
        store.submit(Persist(seq=seq, entries=(entry(seq, 1),)), is_busy_leader=True)
    reported = [0]
    while reported[-1] < seq:
        reported.append(await asyncio.wait_for(durable_seqs.get(), 20))
    assert reported == sorted(reported)
    await store.close()
    reopened = Store.open(tmp_path, OWNER)
    assert [log_entry.index for log_entry in reopened.restored.entries] == list(range(1, seq + 1))
    await reopened.close()


@pytest.mark.parametrize(
    ("failing_statement", "write"),
    [
        pytest.param("INSERT", Persist(seq=1, entries=(entry(1, 1),)), id="single-append"),
        pytest.param("COMMIT", Persist(seq=1, entries=(entry(1, 1), entry(2, 1))), id="inline"),
        pytest.param("COMMIT", Persist(seq=1, snapshot=Snapshot(1, 1, MEMBERS, b"")), id="thread"),
    ],
)
async def test_failed_commit_is_reported_once_and_stops_all_writes(
    tmp_path: Path, failing_statement: str, write: Persist
) -> None:
    store = Store.open(tmp_path, OWNER)
    reports: list[object] = []
    report_received = asyncio.Event()

    def record(report: object) -> None:
        reports.append(report)
        report_received.set()

    store.start(record, record)
    connection = store._database.connection

    class FailingConnection:
        """A connection whose statement fails once and then appears to succeed, like a bad fsync."""

        def __init__(self) -> None:
            self.failures = 1

        def execute(self, statement: str, *arguments: object) -> sqlite3.Cursor:
            if statement.startswith(failing_statement) and self.failures:
                self.failures -= 1
                raise sqlite3.OperationalError("disk I/O error")
            return connection.execute(statement, *arguments)

        def executemany(self, statement: str, rows: Iterable[object]) -> sqlite3.Cursor:
            return connection.executemany(statement, rows)  # type: ignore[arg-type]

    store._database.connection = FailingConnection()  # type: ignore[assignment]
    store.submit(write)
    async with asyncio.timeout(20):
        await report_received.wait()
    assert isinstance(reports[0], StoreFailedError)
    # These writes are valid. The first would be committed inline and the others by the thread.
    store.submit(Persist(seq=2, hard_state=HardState(7, 1)))
    store.submit(Persist(seq=3, hard_state=HardState(8, 1), snapshot=Snapshot(1, 1, MEMBERS, b"")))
    store.bind_peer(PeerIdentity(2, "node2", "abc"))
    await store.close()
    await asyncio.sleep(0)  # Run any callbacks that the thread has scheduled.
    assert store._database.state.hard_state == HardState()
    connection.close()
    assert len(reports) == 1


def read_files(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


async def test_directory_is_exclusive_to_one_process_and_node(tmp_path: Path) -> None:
    store = Store.open(tmp_path, OWNER)
    with pytest.raises(ConfigError, match="in use"):
        Store.open(tmp_path, OWNER)
    await submit_and_wait(store, sample_writes())
    await store.close()
    for wrong_owner in (
        msgspec.structs.replace(OWNER, node_id="node2"),
        msgspec.structs.replace(OWNER, position=2),
    ):
        before = read_files(tmp_path)
        with pytest.raises(ConfigError, match="belongs to node"):
            Store.open(tmp_path, wrong_owner)
        assert read_files(tmp_path) == before


async def test_full_disk_blocks_writes_until_space_is_available(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_module, "SPACE_CHECK_INTERVAL_S", 0.01)
    store = Store.open(tmp_path, OWNER)
    durable_seqs: list[int] = []
    failures: list[StoreFailedError] = []
    full_reports: list[bool] = []
    store.start(durable_seqs.append, failures.append, full_reports.append)
    pages = store._database.connection.execute("PRAGMA page_count").fetchone()[0]
    extra_pages, commit = 0, store._database.commit

    def commit_with_limit(batch: list[Persist]) -> int:
        """Set the page limit in the committing thread, and then commit.

        Setting the limit from another thread would disrupt a checkpoint.
        """
        store._database.connection.execute(
            f"PRAGMA max_page_count = {pages + extra_pages}"
        ).fetchall()
        return commit(batch)

    monkeypatch.setattr(store._database, "commit", commit_with_limit)
    writes = [
        Persist(seq=1, hard_state=HardState(1, 1), entries=(entry(1, 1, 50_000),)),
        Persist(seq=2, entries=(entry(2, 1),)),
        Persist(seq=3, snapshot=Snapshot(2, 1, MEMBERS, b"s" * 3_000_000), compact_to=1),
        Persist(seq=4, entries=(entry(3, 1, 50_000),)),
    ]
    async with asyncio.timeout(20):
        for write in writes[:2]:
            store.submit(write)
        while not full_reports:  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.01)
        for write in writes[2:]:
            store.submit(write)
        await asyncio.sleep(0.05)
        assert (full_reports, durable_seqs, failures) == ([True], [], [])
        extra_pages = 60  # Enough for the log entries. The snapshot must not block them.
        while full_reports[-1] or durable_seqs[-1:] != [4]:
            assert not failures
            await asyncio.sleep(0.01)
    await store.close()
    image = DiskImage()
    for write in writes:
        if write.snapshot is None:
            image.apply(write)
    reopened = Store.open(tmp_path, OWNER)
    assert reopened.restored == image.restored
    await reopened.close()


async def test_full_disk_triggers_checkpoint_and_then_uses_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_module, "SPACE_CHECK_INTERVAL_S", 3600)
    store = Store.open(tmp_path, OWNER)
    reserve, commit = tmp_path / "reserve", store._database.commit
    reserve_sizes: list[int] = []  # Recorded at each checkpoint.

    def commit_if_reserve_was_used(batch: list[Persist]) -> int:
        if len(set(reserve_sizes)) < 2:
            raise DiskFullError
        return commit(batch)

    monkeypatch.setattr(store._database, "commit", commit_if_reserve_was_used)
    monkeypatch.setattr(
        store._database, "checkpoint", lambda: reserve_sizes.append(reserve.stat().st_size)
    )
    await submit_and_wait(store, [Persist(seq=1, entries=(entry(1, 1),))])
    await store.close()
    assert [reserve_sizes[0] - size for size in reserve_sizes] == [0, 16 << 10]


def test_full_disk_at_startup_is_not_reported_as_corruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode = sqlite3.SQLITE_IOERR_SHMSIZE
    monkeypatch.setattr(loading, "connect", Mock(side_effect=error))
    with pytest.raises(StoreError, match="is the disk full") as raised:
        Store.open(tmp_path, OWNER)
    assert not isinstance(raised.value, CorruptStoreError)


async def test_address_change_is_remembered(tmp_path: Path) -> None:
    store = Store.open(tmp_path, OWNER)
    await submit_and_wait(store, sample_writes())
    await store.close()
    moved_owner = msgspec.structs.replace(OWNER, raft_addr="10.0.0.1:1", http_addr="10.0.0.1:2")
    for owner, moved in ((OWNER, False), (moved_owner, True), (moved_owner, True), (OWNER, True)):
        store = Store.open(tmp_path, owner)
        assert store.moved is moved
        assert store.restored.entries
        await store.close()


async def test_position_can_change_only_before_first_write(tmp_path: Path) -> None:
    await Store.open(tmp_path, OWNER).close()
    corrected = msgspec.structs.replace(OWNER, position=3, raft_addr="127.0.0.1:7002")
    store = Store.open(tmp_path, corrected)
    assert not store.moved
    await submit_and_wait(store, sample_writes())
    await store.close()
    # Reset the commit count, as a power failure might. The store must still reject a new position,
    # because it also checks the database's contents.
    CommitCounter.create(tmp_path)
    with pytest.raises(ConfigError, match="at position 3"):
        Store.open(tmp_path, OWNER)


def test_missing_database_is_reported_as_corruption(tmp_path: Path) -> None:
    asyncio.run(Store.open(tmp_path, OWNER).close())
    (tmp_path / "raft.sqlite3").rename(tmp_path / "elsewhere")
    with pytest.raises(CorruptStoreError, match="missing"):
        Store.open(tmp_path, OWNER)
    (tmp_path / "raft.sqlite3").touch()
    with pytest.raises(CorruptStoreError):
        Store.open(tmp_path, OWNER)


# Corruption


def state_after_small_writes() -> RestoredState:
    image = DiskImage()
    for write in small_writes():
        image.apply(write)
    return image.restored


def small_writes() -> list[Persist]:
    """Return several writes of a few kilobytes, so that the database has every kind of page."""
    writes = [Persist(seq=1, hard_state=HardState(1, 1))]
    for seq in range(2, 12):
        first = (seq - 2) * 20 + 1
        writes.append(
            Persist(seq=seq, entries=tuple(entry(i, 1, 90) for i in range(first, first + 20)))
        )
    writes.append(Persist(seq=12, snapshot=Snapshot(30, 1, MEMBERS, b"s" * 9000), compact_to=30))
    writes.append(Persist(seq=13, hard_state=HardState(2, None), truncate_from=190))
    return writes


async def create_crashed_store(path: Path, *, checkpointed: bool) -> None:
    """Create a data directory as `kill -9` leaves it, with one transaction per write."""
    store = Store.open(path / "live", OWNER)
    for write in small_writes():
        store._database.commit([write])
        while store._database.is_saving_snapshot:  # The writer thread would run these steps.
            store._database.commit([])
    if checkpointed:
        store._database.connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    shutil.copytree(path / "live", path / "killed")
    await store.close()


def try_open(path: Path) -> RestoredState | None:
    """Open a store and return its state, or `None` if it is rejected with a one-line error."""
    try:
        store = Store.open(path, OWNER)
    except CorruptStoreError as error:
        message = str(error)
    else:
        asyncio.run(store.close())
        return store.restored
    assert "raft.sqlite3" in message
    assert "\n" not in message
    return None


@pytest.mark.parametrize("checkpointed", [False, True])
async def test_damage_is_rejected_or_harmless(tmp_path: Path, checkpointed: bool) -> None:
    """After any cut or bit flip, the store loads all commits or raises `CorruptStoreError`."""
    await create_crashed_store(tmp_path, checkpointed=checkpointed)
    expected = state_after_small_writes()
    rng = random.Random(7)
    crashed_dir = tmp_path / "killed"
    rejected_count = 0

    def check_open_with(name: str, content: bytes) -> None:
        nonlocal rejected_count
        damaged = tmp_path / "damaged"
        shutil.copytree(crashed_dir, damaged)
        (damaged / name).write_bytes(content)
        state = try_open(damaged)
        shutil.rmtree(damaged)
        rejected_count += state is None
        assert state is None or state == expected, "data was lost without an error"

    samples = int(os.environ.get("DAMAGE_PLACES", "25"))
    for name in ("raft.sqlite3", "raft.sqlite3-wal", "commits"):
        if not (crashed_dir / name).exists():
            continue
        content = (crashed_dir / name).read_bytes()
        if not content:
            continue
        for _ in range(samples):
            await asyncio.to_thread(check_open_with, name, content[: rng.randrange(len(content))])
            offset = rng.randrange(len(content))
            flipped = bytes([content[offset] ^ (1 << rng.randrange(8))])
            await asyncio.to_thread(
                check_open_with, name, content[:offset] + flipped + content[offset + 1 :]
            )
        page_bytes = 4096
        for start in range(0, len(content), page_bytes):
            zeroed = content[:start] + bytes(page_bytes) + content[start + page_bytes :]
            await asyncio.to_thread(check_open_with, name, zeroed[: len(content)])
    assert rejected_count >= 10


async def test_outdated_commit_count_is_accepted(tmp_path: Path) -> None:
    """The count is written without an fsync, so a low value does not indicate data loss."""
    store = Store.open(tmp_path, OWNER)
    outdated_count = (tmp_path / "commits").read_bytes()
    await submit_and_wait(store, [Persist(seq=1, entries=(entry(1, 1),))])
    await store.close()
    assert (tmp_path / "commits").read_bytes() != outdated_count
    (tmp_path / "commits").write_bytes(outdated_count)
    reopened = Store.open(tmp_path, OWNER)
    assert [log_entry.index for log_entry in reopened.restored.entries] == [1]
    await reopened.close()


def test_every_commit_is_fsynced(tmp_path: Path) -> None:
    store = Store.open(tmp_path, OWNER)
    (synchronous,) = store._database.connection.execute("PRAGMA synchronous").fetchone()
    (journal,) = store._database.connection.execute("PRAGMA journal_mode").fetchone()
    asyncio.run(store.close())
    assert (synchronous, journal) == (2, "wal")  # 2 is FULL, which syncs the WAL on every commit.
