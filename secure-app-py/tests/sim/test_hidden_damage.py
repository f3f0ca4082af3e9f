"""Damage that no checksum reveals: older content, lost rows, and deleted or replaced files."""

import asyncio
import shutil
import sqlite3
from collections.abc import Awaitable, Callable
from contextlib import closing
from itertools import product
from pathlib import Path
from random import Random
from unittest import mock

import pytest

from secure_store.node import disk_monitor
from secure_store.storage import data_dir
from secure_store.storage.writer import space_upkeep
from store_support.simulated_host import Host
from store_support.simulated_pair import FROM_PRIMARY, Reply, SimulatedPair, simulate, simulated
from testkit.damage import sample_matrix

pytestmark = [pytest.mark.sim, pytest.mark.full]

KEYS = [f"k{number}" for number in range(5)]


async def write_keys(pair: SimulatedPair, value: str) -> None:
    """Write all keys, and wait until the tables contain them."""
    for key in KEYS:
        await pair.until_written(pair.a, key, value)
    await asyncio.sleep(0.6)


async def check_keys(pair: SimulatedPair, value: str, *nodes: Host) -> None:
    for node in nodes or pair.nodes:
        assert [await pair.read(node, key) for key in KEYS] == [value] * len(KEYS)


# Rows that change under a running node

ROW_DAMAGE = {
    "flipped name": "UPDATE keys SET key = 'j3' WHERE key = 'k3'",
    "older key": "REPLACE INTO keys SELECT * FROM older.keys WHERE key = 'k3'",
    "older value": "REPLACE INTO vals SELECT * FROM older.vals WHERE key = 'k3'",
    "lost value": "DELETE FROM vals WHERE key = 'k3'",
}
FINDERS: dict[str, Callable[[SimulatedPair, Host], Awaitable[Reply]]] = {
    "read": lambda pair, node: pair.get(node, "/get?key=k3"),
    "list": lambda pair, node: pair.get(node, "/list?prefix=k"),
    "write": lambda pair, node: pair.set(node, "k3", "lost"),
}
ROW_CASES = [
    *product(["a"], ["flipped name"], FINDERS),
    *product(["a"], ["older key", "older value", "lost value"], ["read"]),
    *sample_matrix(list(product(["a", "b"], ROW_DAMAGE, ["read", "scan"])), 4),
]


@pytest.mark.parametrize(("name", "damage", "finder"), dict.fromkeys(ROW_CASES))
def test_running_node_detects_wrong_row(
    tmp_path: Path, name: str, damage: str, finder: str
) -> None:
    async def script(pair: SimulatedPair) -> None:
        node: Host = getattr(pair, name)
        pair.expected_errors.append("store.db is damaged")
        await pair.start()
        await write_keys(pair, "old")
        with closing(sqlite3.connect(node.directory / "store.db", isolation_level=None)) as db:
            db.execute("VACUUM INTO ?", (str(tmp_path / "older.db"),))
            # The new value then has the same version number as the old one.
            await pair.request(pair.a, "POST", "/destroy", {"key": "k3"})
            await write_keys(pair, "new")
            db.execute("ATTACH ? AS older", (str(tmp_path / "older.db"),))
            db.execute(ROW_DAMAGE[damage])
        if finder != "scan":
            assert (await FINDERS[finder](pair, node)).status == 503
        await pair.until(lambda: node.has_logged("repaired: "), 5)
        assert await pair.until_ready() is pair.other(node)
        await check_keys(pair, "new")
        assert not pair.other(node).has_logged("is damaged: ")

    with mock.patch.object(disk_monitor, "SCAN_INTERVAL_S", 2 if finder == "scan" else 60):
        simulate(tmp_path, Random(1), script)


# Directories that are replaced with a copy


def replace_directory(node: Host, copy: Path) -> None:
    shutil.rmtree(node.directory)
    shutil.copytree(copy, node.directory)


async def roll_back(pair: SimulatedPair, node: Host) -> None:
    """Write "old" and "new", kill both nodes, and give one its directory from before "new"."""
    await write_keys(pair, "old")
    shutil.copytree(node.directory, pair.root / "copy")
    for _ in range(2):  # A node trims old records when it applies the next batch.
        await write_keys(pair, "new")
    for host in pair.nodes:
        host.kill()
    replace_directory(node, pair.root / "copy")


async def check_serves_nothing(pair: SimulatedPair, node: Host) -> None:
    await asyncio.sleep(4)  # Longer than a failover.
    assert (await pair.get(node, "/get?key=k3")).status == 503
    assert (await pair.set(node, "k3", "lost")).status in (421, 503)
    assert (await pair.promote(node)).status == 409


@pytest.mark.parametrize(("has_witness", "name"), list(product([True, False], "ab")))
def test_older_directory_waits_for_the_other_node(
    tmp_path: Path, has_witness: bool, name: str
) -> None:
    async def script(pair: SimulatedPair) -> None:
        node: Host = getattr(pair, name)
        await pair.start()
        await roll_back(pair, node)
        pair.witness.kill()  # It forgets the primary's position.
        for _ in range(2):  # A restart does not make the copy trustworthy.
            node.kill()
            for host in (node, *pair.hosts[2:]):
                host.start()
            await check_serves_nothing(pair, node)
        await pair.start()
        await check_keys(pair, "new")
        await pair.until(lambda: not data_dir.is_copy(node.directory))

    simulate(tmp_path, Random(1), script, has_witness=has_witness)


@pytest.mark.parametrize("name", ["a", "b"])
@simulated(has_witness=True)
async def test_witness_does_not_elect_a_reverted_machine(pair: SimulatedPair, name: str) -> None:
    node: Host = getattr(pair, name)
    await roll_back(pair, node)
    data_dir.mark_original(node.directory)  # A snapshot of a file system keeps the identity.
    node.start()
    await asyncio.sleep(4)
    assert (await pair.get(node, "/get?key=k3", FROM_PRIMARY)).status in (421, 503)
    await pair.start()
    await check_keys(pair, "new")


@simulated(has_witness=True)
async def test_primary_from_before_its_latest_report_rejoins(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    for value in ("old", "new"):
        b.kill()
        await write_keys(pair, value)
        if value == "old":
            shutil.copytree(a.directory, pair.root / "copy")
        await pair.start()
    a.kill()
    b.kill()
    replace_directory(a, pair.root / "copy")
    a.start()
    await check_serves_nothing(pair, a)
    await pair.start()
    await check_keys(pair, "new")
    b.kill()
    await pair.until_written(a, "alone", 1, 3)


@simulated(has_witness=True)
async def test_replica_takes_over_from_a_copy_older_than_its_log(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = pair.nodes
    monkeypatch.setattr(space_upkeep, "MAX_LOG_RECORDS", 2)
    await roll_back(pair, a)
    a.start()
    b.start()
    await pair.until(lambda: a.has_logged("Primary holds less than its replica"))
    await pair.stop(a)
    await pair.until(lambda: b.has_logged("promoted: "))
    assert await pair.start() is b
    await check_keys(pair, "new")


@pytest.mark.parametrize("is_replica_lost", [False, True])
@simulated(has_witness=True)
async def test_moved_nodes_start(pair: SimulatedPair, is_replica_lost: bool) -> None:
    a, b = pair.nodes
    await write_keys(pair, "new")
    for node in (b, a):
        await pair.stop(node)
        replace_directory(node, shutil.copytree(node.directory, pair.root / f"{node}-moved"))
    if is_replica_lost:
        a.start()
        await check_serves_nothing(pair, a)
        assert (await pair.promote(a, force=True)).status == 200
        await check_keys(pair, "new", a)
    await pair.start()
    await check_keys(pair, "new")


# Files that are deleted or replaced under a running node

LOSSES: dict[str, Callable[[Host, Path], None]] = {
    "deleted directory": lambda node, _: shutil.rmtree(node.directory),
    "older directory": replace_directory,
    "deleted database": lambda node, _: (node.directory / "store.db").unlink(),
    "deleted log": lambda node, _: (node.directory / "store.db-wal").unlink(),
}
LOSS_ERRORS = ["was deleted or replaced", "keyring.json was damaged", "audit"]


@pytest.mark.parametrize(
    ("loss", "is_stopping"), [*product(LOSSES, [False]), ("deleted directory", True)]
)
@simulated(replication="available")
async def test_lone_primary_saves_its_open_database(
    pair: SimulatedPair, loss: str, is_stopping: bool
) -> None:
    a, b = pair.nodes
    pair.expected_errors += LOSS_ERRORS
    b.kill()
    await write_keys(pair, "old")
    shutil.copytree(a.directory, pair.root / "copy")
    await write_keys(pair, "new")
    LOSSES[loss](a, pair.root / "copy")
    if is_stopping:
        await pair.stop(a)
    else:
        await pair.until(lambda: a.has_logged("was saved from the open files"), 0.5)
        await pair.until_written(a, "later", 1)
        a.kill()
    assert bool(list(a.directory.glob("damaged-*"))) == (loss != "deleted directory")
    a.start()
    await pair.until_listening(a)
    await check_keys(pair, "new", a)
    await pair.start()
    await check_keys(pair, "new")


@simulated(replication="available")
async def test_node_stops_if_its_directory_is_moved_away(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    pair.expected_errors += ["was moved or unmounted", "audit"]
    b.kill()
    await write_keys(pair, "new")
    directory = a.directory
    moved = directory.rename(pair.root / "unmounted")
    directory.mkdir()
    await pair.until(lambda: a.process is None, 5)
    assert not (directory / "store.db").exists()
    shutil.rmtree(a.directory)
    (moved / "lock").unlink()  # A simulated process keeps its descriptors open.
    moved.rename(a.directory)
    await pair.start()
    await check_keys(pair, "new")


@simulated()
async def test_database_may_be_a_symbolic_link(pair: SimulatedPair) -> None:
    a, _ = pair.nodes
    await write_keys(pair, "new")
    await pair.stop(a)
    target = (a.directory / "store.db").rename(pair.root / "elsewhere.db")
    (a.directory / "store.db").symlink_to(target)
    await pair.start()
    await write_keys(pair, "newer")
    await check_keys(pair, "newer", a)
    assert (a.directory / "store.db").is_symlink()


@pytest.mark.parametrize(
    ("has_witness", "name", "loss"), sample_matrix(list(product([True, False], "ab", LOSSES)), 4)
)
def test_other_node_serves_while_lost_files_are_saved(
    tmp_path: Path, has_witness: bool, name: str, loss: str
) -> None:
    async def script(pair: SimulatedPair) -> None:
        node: Host = getattr(pair, name)
        pair.expected_errors += LOSS_ERRORS
        await pair.start()
        shutil.copytree(node.directory, pair.root / "copy")
        await write_keys(pair, "new")
        LOSSES[loss](node, pair.root / "copy")
        await pair.until_written(pair.other(node), "during", 1, 3)
        await pair.until(lambda: node.has_logged("was saved from the open files"), 1)
        assert await pair.until_ready() is pair.other(node)
        await check_keys(pair, "new")

    simulate(tmp_path, Random(1), script, has_witness=has_witness)
