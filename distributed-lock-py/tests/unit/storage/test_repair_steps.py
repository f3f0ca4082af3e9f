"""Tests of creating, rewriting and shrinking a store, including crashes between the steps."""

import asyncio
import os
import shutil
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from click.testing import CliRunner

from lock_manager.cli.main import main
from lock_manager.config import parse
from lock_manager.core.raft import HardState, Persist, RestoredState, Snapshot
from lock_manager.node.lifecycle.closed_directory import ClosedDirectory
from lock_manager.storage import CorruptStoreError, Store, StoreError, loading
from lock_manager.storage import store as store_module
from lock_manager.vendor.nodekit.config.settings import ConfigError
from lock_manager.vendor.nodekit.system import files
from lock_support.store_samples import MEMBERS, OWNER, entry

ENTRIES = tuple(entry(index, 1, 3_000) for index in range(1, 101))
IMAGE = RestoredState(hard_state=HardState(1, 1), entries=ENTRIES)


def open_filled_store(path: Path) -> Store:
    store = Store.open(path, OWNER)
    store._database.commit([Persist(seq=1, hard_state=IMAGE.hard_state, entries=ENTRIES)])
    return store


def reopen(path: Path, *, has_peers: bool = False) -> Store:
    """Open and close the store. With `has_peers`, do so as a node that may be repaired."""
    if has_peers:
        flags = [f"--{name}={OWNER.raft_addr}" for name in ("raft_addr", "peers")]
        flags += [f"--{name}={OWNER.http_addr}" for name in ("http_addr", "peer_http_addrs")]
        directory = ClosedDirectory(
            parse([*flags, f"--id={OWNER.node_id}", f"--data_dir={path}"], {})
        )
        directory.lifecycle.load(directory.inspect())
        store = directory.open_store()
    else:
        store = Store.open(path, OWNER)
    asyncio.run(store.close())
    return store


@contextmanager
def crash_images(path: Path) -> Iterator[list[Path]]:
    """Copy the directory before each rename in the block, as a crash would leave it."""
    copies: list[Path] = []
    replace = files.replace

    def copy_and_replace(source: Path, target: Path) -> None:
        copy = path.with_name(f"crash-{len(copies)}")
        copies.append(shutil.copytree(path, copy, ignore=shutil.ignore_patterns("lock", "*-shm")))
        replace(source, target)

    with mock.patch.object(files, "replace", copy_and_replace):
        yield copies
    assert len(copies) >= 5


def test_interrupted_first_start_is_not_mistaken_for_damage(tmp_path: Path) -> None:
    with crash_images(tmp_path / "data") as copies:
        reopen(tmp_path / "data")
    for copy in copies:
        store = reopen(copy)
        assert (store.restored, store.replaces_damaged_store) == (RestoredState(), False)


@pytest.mark.skipif(os.name == "nt", reason="Windows cannot move a directory with open files")
def test_moved_directory_is_not_rewritten_in_its_old_place(tmp_path: Path) -> None:
    store = open_filled_store(tmp_path / "data")
    (tmp_path / "data").rename(tmp_path / "moved")
    (tmp_path / "data").mkdir()
    with pytest.raises(OSError, match="was moved or unmounted"):
        store._database.rewrite(IMAGE, ())
    assert not list((tmp_path / "data").iterdir())
    asyncio.run(store.close())


def test_interrupted_rewrite_keeps_the_data(tmp_path: Path) -> None:
    store = open_filled_store(tmp_path / "data")
    with crash_images(tmp_path / "data") as copies:
        store._database.rewrite(IMAGE, ())
    asyncio.run(store.close())
    for copy in (*copies, tmp_path / "data"):
        reopened = reopen(copy)
        assert (reopened.restored, reopened.store_id) == (IMAGE, store.store_id)


@pytest.mark.parametrize("name", ["identity.json", "raft.sqlite3", "commits"])
def test_interrupted_replacement_continues(tmp_path: Path, name: str) -> None:
    store = open_filled_store(tmp_path / "data")
    asyncio.run(store.close())
    (tmp_path / "data" / name).write_bytes(b"damaged")
    with crash_images(tmp_path / "data") as copies:
        reopen(tmp_path / "data", has_peers=True)
    for copy in copies:
        reopened = reopen(copy, has_peers=True)
        assert reopened.replaces_damaged_store
        assert reopened.store_id != store.store_id
        assert [path.read_bytes() for path in copy.glob(f"damaged-*/{name}")] == [b"damaged"]


def test_directory_of_another_service_is_not_set_aside(tmp_path: Path) -> None:
    (tmp_path / "identity.json").write_bytes(b'{"service": "message_queue"}')
    with pytest.raises(ConfigError, match="belongs to the service message_queue"):
        reopen(tmp_path, has_peers=True)
    assert [path.name for path in tmp_path.iterdir()] == ["identity.json"]


def test_lack_of_permission_is_not_damage(tmp_path: Path) -> None:
    reopen(tmp_path)
    error = PermissionError(13, "Permission denied")
    with (
        mock.patch.object(loading, "require_commit_count", side_effect=error),
        pytest.raises(StoreError, match="Permission denied"),
    ):
        reopen(tmp_path, has_peers=True)
    assert not list(tmp_path.glob("damaged-*"))


@pytest.mark.parametrize("content", [ENTRIES[-1].payload[:100], b"snapshot" * 10])
def test_scan_reads_the_file_and_not_the_cache(tmp_path: Path, content: bytes) -> None:
    store = open_filled_store(tmp_path)
    database = store._database
    database.commit(
        [Persist(seq=2, snapshot=Snapshot(99, 1, MEMBERS, b"snapshot" * 10), compact_to=99)]
    )
    while database.is_saving_snapshot:
        database.commit([])

    def scan() -> None:
        while not database.scan_step():
            pass

    scan()
    with (tmp_path / "raft.sqlite3").open("r+b") as file:
        damaged = file.read().replace(content, content[:-1] + bytes([content[-1] ^ 1]))
        file.seek(0)
        file.write(damaged)
    with pytest.raises(CorruptStoreError, match="checksum"):
        scan()
    asyncio.run(store.close())


@pytest.mark.parametrize("auto_vacuum", ["INCREMENTAL", "NONE"])
def test_file_shrinks_only_if_that_ends_the_lack_of_space(tmp_path: Path, auto_vacuum: str) -> None:
    """Earlier releases created the database without `auto_vacuum`."""
    file = tmp_path / "raft.sqlite3"
    asyncio.run(open_filled_store(tmp_path).close())
    with closing(sqlite3.connect(file)) as connection:
        connection.executescript(f"PRAGMA auto_vacuum = {auto_vacuum}; VACUUM")
    store = Store.open(tmp_path, OWNER)
    store._database.commit([Persist(seq=2, truncate_from=2)])
    for free_bytes, shrinks in ((0, False), (2_800_000, True)):
        usage = SimpleNamespace(total=16_000_000, free=free_bytes)
        with mock.patch.object(shutil, "disk_usage", return_value=usage):
            store._database.reclaim_space()
        assert (file.stat().st_size < 100_000) is shrinks
    asyncio.run(store.close())
    assert reopen(tmp_path).restored.entries == ENTRIES[:1]


async def test_sync_that_blocks_the_event_loop_is_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    was_logged = threading.Event()
    monkeypatch.setattr(store_module, "SLOW_S", 0.01)
    monkeypatch.setattr(store_module.log, "warning", lambda *_: was_logged.set())
    store = Store.open(tmp_path, OWNER)
    store.start(lambda seq: None, pytest.fail)
    with mock.patch.object(store._database, "commit", side_effect=lambda _: was_logged.wait(20)):
        store.submit(Persist(seq=1, entries=ENTRIES[:1]))
        store.commit_now()
    assert was_logged.is_set()
    await store.close()


def read_files(path: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in path.rglob("*") if file.is_file()}


@pytest.mark.parametrize("has_store", [False, True])
@pytest.mark.parametrize(
    "content", ["staging", "staging/index.html", "staging/identity.json", "staging/commits/a", None]
)
def test_foreign_staging_is_rejected_and_unchanged(
    tmp_path: Path, content: str | None, has_store: bool
) -> None:
    if has_store:
        reopen(tmp_path)
    if content is None:
        reopen(tmp_path / "staging")  # The data directory of another node with the same ID.
    else:
        (tmp_path / content).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / content).write_text("{}", "utf-8")
    before = read_files(tmp_path)
    for has_peers in (False, True):
        with pytest.raises(StoreError, match=r"staging.*Move it"):
            reopen(tmp_path, has_peers=has_peers)
    for options in ([], ["--accept_data_loss"]):
        result = CliRunner().invoke(main, ["doctor", f"--data_dir={tmp_path}", *options])
        assert (result.exit_code, str(tmp_path / "staging") in result.stderr) == (2, True)
    assert read_files(tmp_path) == before


def test_leftovers_of_an_incomplete_staged_store_are_deleted(tmp_path: Path) -> None:
    (tmp_path / "staging").mkdir()
    for name in ("raft.sqlite3", "raft.sqlite3-wal", "commits.new", ".identity.json.0a1b.new"):
        (tmp_path / "staging" / name).touch()
    reopen(tmp_path)
    assert not (tmp_path / "staging").exists()
