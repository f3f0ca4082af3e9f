"""Tests of each check that rejects a store, and of writes that fail.

Random damage usually breaks a checksum first. These tests also remove whole rows and write valid
but inconsistent ones, as a disk does that loses a write.
"""

import asyncio
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from unittest import mock

import pytest

from lock_manager.core.peer_registry import PeerIdentity
from lock_manager.core.raft import (
    Configuration,
    HardState,
    Member,
    Persist,
    RestoredState,
    Snapshot,
)
from lock_manager.storage import CorruptStoreError, Owner, Store, StoreFailedError, tables
from lock_manager.storage.database import Database
from lock_manager.storage.directory import DATABASE_FILE, IDENTITY_FILE, SALVAGED_FILE
from lock_manager.storage.disk_reserve import DiskFullError
from lock_manager.storage.integrity import salvage
from lock_manager.storage.integrity.inspection import inspect_store
from lock_manager.storage.loading import load_store
from lock_manager.storage.startup import inspect_for
from lock_manager.vendor.nodekit.config.settings import ConfigError
from lock_manager.vendor.nodekit.lifecycle.facts import Condition
from lock_support.store_samples import OWNER, entry

ENTRIES = tuple(entry(index, 2) for index in range(4, 8))
LOST_ROWS = {
    "state": "DELETE FROM state",
    "identity": "DELETE FROM identity",
    "snapshot": "DELETE FROM snapshot",
    "chunk": "DELETE FROM snapshot_chunks",
    "middle entry": "DELETE FROM entries WHERE log_index = 5",
    "last entry": "DELETE FROM entries WHERE log_index = 7",
    "table": "DROP TABLE peers",
    "column type": "UPDATE entries SET term = 'text'",
    "older state": f"UPDATE state SET commits = 1, crc = {tables.checksum(2, 1, 4, 7, 1)}",  # noqa: S608 - a number
}


@contextmanager
def filled_database(path: Path) -> Iterator[Database]:
    """Open the store of one of two members, with a snapshot that `ENTRIES` follow."""
    store = Store.open(path, OWNER)
    member = Member(
        node_id=OWNER.position,
        name=OWNER.node_id,
        store_id=store.store_id,
        raft_addr=OWNER.raft_addr,
        http_addr=OWNER.http_addr,
    )
    write = Persist(
        seq=1,
        hard_state=HardState(2, 1),
        snapshot=Snapshot(3, 1, Configuration((member, Member(node_id=2))), b"state"),
        truncate_from=4,
        compact_to=3,
        entries=ENTRIES,
    )
    try:
        store._database.commit([write])
        scan(store._database)
        yield store._database
    finally:
        asyncio.run(store.close())


def scan(database: Database) -> None:
    while not database.scan_step():
        pass


def sqlite_error(code: int) -> sqlite3.Error:
    error = sqlite3.OperationalError("injected")
    error.sqlite_errorcode = code
    return error


def assert_rejected_and_unchanged(path: Path) -> None:
    content = (path / DATABASE_FILE).read_bytes()
    with pytest.raises(CorruptStoreError):
        Store.open(path, OWNER)
    assert (path / DATABASE_FILE).read_bytes() == content


@pytest.mark.parametrize("name", LOST_ROWS)
def test_scan_and_startup_detect_a_lost_row(tmp_path: Path, name: str) -> None:
    with filled_database(tmp_path) as database:
        database.connection.execute(LOST_ROWS[name])
        with pytest.raises(CorruptStoreError):
            scan(database)
    assert_rejected_and_unchanged(tmp_path)


@pytest.mark.parametrize(("term", "commit_step"), [(1, 1), (2, 0), (2, 2)])
def test_entry_of_another_history_is_rejected(tmp_path: Path, term: int, commit_step: int) -> None:
    with filled_database(tmp_path) as database:
        row = (8, term, ENTRIES[0].kind, b"payload", database.state.commits + commit_step)
        database.connection.execute(tables.INSERT_ENTRY, (*row, tables.entry_checksum(*row)))
    assert_rejected_and_unchanged(tmp_path)


@pytest.mark.parametrize("is_foreign", [False, True])
def test_wrong_identity_is_detected_and_salvaged(tmp_path: Path, is_foreign: bool) -> None:
    path, other = tmp_path / "data", tmp_path / "other"
    with filled_database(path) as database, filled_database(other):
        original = (path / IDENTITY_FILE).read_bytes()
        content = (other / IDENTITY_FILE).read_bytes() if is_foreign else b"damaged"
        (path / IDENTITY_FILE).write_bytes(content)
        with pytest.raises(CorruptStoreError):
            scan(database)
    assert_rejected_and_unchanged(path)
    salvage.apply_salvage(path, salvage.plan_salvage(path), token_floor=9)
    assert (path / IDENTITY_FILE).read_bytes() == original
    assert load_store(path).restored.entries == ENTRIES


def test_salvaged_log_of_a_cluster_member_ends_before_the_gap(tmp_path: Path) -> None:
    with filled_database(tmp_path) as database:
        database.connection.execute(LOST_ROWS["middle entry"])
    plan = salvage.plan_salvage(tmp_path)
    assert (plan.image.entries, plan.lost_entries) == (ENTRIES[:1], 3)
    assert plan.image.hard_state.term > salvage.SKIPPED_TERMS


def test_log_without_its_snapshot_is_not_salvaged(tmp_path: Path) -> None:
    assert salvage.plan_salvage(tmp_path) is None
    with filled_database(tmp_path) as database:
        database.connection.execute(LOST_ROWS["chunk"])
    assert salvage.plan_salvage(tmp_path) is None


def test_damaged_token_floor_is_not_read_as_zero(tmp_path: Path) -> None:
    (tmp_path / SALVAGED_FILE).write_bytes(b"damaged")
    with pytest.raises(CorruptStoreError):
        salvage.read_token_floor(tmp_path)


def test_busy_or_foreign_store_is_not_reported_as_damaged(tmp_path: Path) -> None:
    with filled_database(tmp_path), pytest.raises(ConfigError):
        inspect_for(tmp_path, OWNER)
    with pytest.raises(ConfigError):
        inspect_for(tmp_path, Owner("other", 2, OWNER.raft_addr, OWNER.http_addr))
    with closing(sqlite3.connect(tmp_path / DATABASE_FILE)) as connection:
        connection.executescript("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE")
        assert inspect_store(tmp_path).inspection.condition is Condition.UNREADABLE
    assert inspect_for(tmp_path, OWNER).inspection.condition is Condition.INTACT


@pytest.mark.parametrize("count", [1, 2])
def test_write_that_leaves_a_gap_is_not_stored(tmp_path: Path, count: int) -> None:
    with filled_database(tmp_path) as database, pytest.raises(ValueError, match="9"):
        database.commit([Persist(seq=2, entries=(entry(9, 2), entry(10, 2))[:count])])
    assert load_store(tmp_path).restored.entries == ENTRIES


def test_half_written_transaction_is_rolled_back_and_can_be_retried(tmp_path: Path) -> None:
    write = Persist(seq=2, entries=(entry(8, 2), entry(9, 2)))
    error = sqlite_error(sqlite3.SQLITE_FULL)
    with filled_database(tmp_path) as database:
        with (
            mock.patch.object(tables.StoreState, "save", side_effect=error),
            pytest.raises(DiskFullError),
        ):
            database.commit([write])
        assert database.commit([write]) == 2
    assert load_store(tmp_path).restored.entries == ENTRIES + write.entries


@pytest.mark.parametrize(
    ("code", "error_type"),
    [
        (sqlite3.SQLITE_FULL, None),
        (sqlite3.SQLITE_CORRUPT, CorruptStoreError),
        (sqlite3.SQLITE_IOERR_FSYNC, sqlite3.Error),
    ],
)
def test_checkpoint_ignores_only_a_full_disk(tmp_path: Path, code: int, error_type) -> None:
    with filled_database(tmp_path) as database, mock.patch.object(database, "connection") as fake:
        fake.execute.side_effect = sqlite_error(code)
        with pytest.raises(error_type) if error_type else nullcontext():
            database.checkpoint()


def test_rewrite_keeps_the_identities_of_peers(tmp_path: Path) -> None:
    peers = [PeerIdentity(2, "node2", "store2")]
    with filled_database(tmp_path) as database:
        database.rewrite(tables.load(database.connection)[0], peers)
    assert load_store(tmp_path).peers == peers


@pytest.mark.parametrize("has_image", [False, True])
async def test_write_is_not_acknowledged_if_the_repair_fails(tmp_path: Path, has_image) -> None:
    store = Store.open(tmp_path, OWNER)
    results: asyncio.Queue[int | StoreFailedError] = asyncio.Queue()
    fail = mock.Mock(side_effect=CorruptStoreError("injected"))
    with mock.patch.multiple(store._database, commit=fail, rewrite=fail):
        image = RestoredState if has_image else None
        store.start(results.put_nowait, results.put_nowait, current_image=image)
        store.submit(Persist(seq=1, entries=(entry(1, 1),)))
        result = await results.get()
        await store.close()
    store._database.close_files()
    assert isinstance(result, StoreFailedError)
    assert results.empty()


async def test_stop_on_a_full_disk_acknowledges_nothing(tmp_path: Path) -> None:
    store = Store.open(tmp_path, OWNER)
    on_durable, is_full = mock.Mock(), asyncio.Event()
    with mock.patch.object(store._database, "commit", side_effect=DiskFullError("injected")):
        store.start(on_durable, mock.Mock(), lambda _: is_full.set())
        store.submit(Persist(seq=1, entries=(entry(1, 1),)))
        await is_full.wait()
        await store.close()
    store._database.close_files()
    on_durable.assert_not_called()
    assert not load_store(tmp_path).restored.entries


def test_report_of_an_undecodable_entry_names_no_lock(tmp_path: Path) -> None:
    """One flipped bit turns a BLOB into text, and `/readyz` reports the damage without a token."""
    with filled_database(tmp_path):
        pass
    with closing(sqlite3.connect(tmp_path / DATABASE_FILE, isolation_level=None)) as connection:
        connection.execute("UPDATE entries SET payload = 'payroll' || x'ff'")
    problem = inspect_store(tmp_path).inspection.problem
    assert "decode" in problem
    assert "payroll" not in problem
