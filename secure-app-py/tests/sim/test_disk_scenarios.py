"""Scenarios of hung, slow, full and damaged disks, with real nodes in virtual time.

Some scenarios run a sample of their cases. `DISK_MATRIX=all` runs them all.
"""

import asyncio
import sqlite3
import sys
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, closing
from itertools import count, product
from pathlib import Path
from random import Random
from unittest import mock

import pytest

from secure_store.node import disk_monitor, engine
from secure_store.storage.database import connection
from secure_store.storage.database.database import Database
from secure_store.storage.integrity import repair
from secure_store.storage.keyring import Keyring, read_master_key
from secure_store.storage.writer import space_upkeep
from secure_store.transport.link import ReplicationLinks
from store_support.cluster import run_command
from store_support.simulated_host import Host
from store_support.simulated_pair import FROM_PRIMARY, SimulatedPair, simulate, simulated
from testkit.damage import Damage, apply_damage, sample_matrix
from testkit.sim.virtual_loop import current_process

pytestmark = [pytest.mark.sim, pytest.mark.full]

MAX_WAIT_S = 3.0
MAX_REPAIR_PAUSE_S = 1.3
DISK_ERRORS = ("cannot write the audit log", "the disk is full", "cannot store the peer's audit")
FAULTS: dict[str, Callable[[Host], None]] = {
    "hung": Host.hang_disk,
    "slow": lambda host: setattr(host, "sync_s", 5.0),
    "full": Host.fill_disk,
}


def sample(size: int, *dimensions: Iterable[object]) -> list[tuple[object, ...]]:
    return sample_matrix(list(product(*dimensions)), size)


def heal_disk(host: Host) -> None:
    host.resume_disk()
    host.free_disk()
    host.sync_s = 0.0002


@asynccontextmanager
async def writing_client(pair: SimulatedPair) -> AsyncIterator[list[float]]:
    """Write continuously with the shipped client. Yield the duration of each write.

    At the end, the pair must be ready, and both nodes must have the last write.
    """
    durations: list[float] = []
    is_finished = False

    async def write() -> None:
        async with pair.client() as store:
            while not is_finished:
                started_s = pair.loop.time()
                assert (await store.set("counter", len(durations))).version == len(durations) + 1
                durations.append(pair.loop.time() - started_s)
                await asyncio.sleep(0.15)

    task = pair.loop.process("client").spawn(write())
    await asyncio.sleep(0.3)
    yield durations
    is_finished = True
    await task
    await pair.until_ready()
    assert [await pair.read(node, "counter") for node in pair.nodes] == [len(durations) - 1] * 2


async def until_problem(pair: SimulatedPair, node: Host, text: str) -> None:
    """Wait until both `/readyz` and the dashboard's source, `/status`, contain `text`."""

    async def is_reported() -> bool:
        ready, status = await pair.get(node, "/readyz"), await pair.status(node)
        return text in str(ready.json) and text in str(status.get("disk_problem"))

    await pair.until(is_reported)


# Hung, slow and full disks


@pytest.mark.parametrize(("name", "fault"), sample(3, ["a", "b", "witness"], FAULTS))
@simulated(has_witness=True)
async def test_one_bad_disk_delays_clients_once(pair: SimulatedPair, name: str, fault: str) -> None:
    host: Host = getattr(pair, name)
    pair.expected_errors += DISK_ERRORS
    async with writing_client(pair) as durations:
        FAULTS[fault](host)
        await asyncio.sleep(14)
        heal_disk(host)
        await pair.until_ready()
    assert max(durations) <= MAX_WAIT_S
    assert sum(duration > 0.5 for duration in durations) <= 2, "the faulty node keeps returning"
    assert (await pair.status(pair.a))["epoch"] == (2 if name == "a" else 1)


@pytest.mark.parametrize(("earlier_sync_s", "sync_s"), [(0, 0.88), (0.4, 5.0)])
@simulated(has_witness=True)
async def test_extended_wait_for_a_slow_replica_fails_no_write(
    pair: SimulatedPair, earlier_sync_s: float, sync_s: float
) -> None:
    """The replica's progress and the primary's own recent syncs both extend the wait."""
    pair.expected_errors += DISK_ERRORS
    async with writing_client(pair) as durations:
        if earlier_sync_s:
            pair.a.sync_s = earlier_sync_s
            await asyncio.sleep(2)
            heal_disk(pair.a)
            await asyncio.sleep(0.8)
        pair.b.sync_s = sync_s
        await asyncio.sleep(12)
        heal_disk(pair.b)
    assert max(durations) <= MAX_WAIT_S
    assert (await pair.get(pair.a, "/metrics")).json["writes_unknown"] == 0


@pytest.mark.parametrize(("has_witness", "fault"), sample(3, [True, False], FAULTS))
def test_responsive_primary_hands_over(tmp_path: Path, has_witness: bool, fault: str) -> None:
    """The event loop keeps running and renewing the lease, because the writer thread commits."""

    async def script(pair: SimulatedPair) -> None:
        a, b = pair.nodes
        pair.expected_errors += DISK_ERRORS
        a.sync_s = 0.05  # The first commit is slow enough to move the next ones to the thread.
        await pair.start()
        async with writing_client(pair) as durations:
            FAULTS[fault](a)
            await pair.until(lambda: b.has_logged("promoted: "), 1.3)
            await asyncio.sleep(8)
            assert "Disk" in (await pair.get(a, "/readyz")).json["reason"]
            assert a.has_logged("is full" if fault == "full" else "is hung or slow")
            heal_disk(a)
            assert await pair.until_ready() is b
        assert max(durations) <= MAX_WAIT_S
        assert sum(duration > 0.5 for duration in durations) <= 2

    simulate(tmp_path, Random(1), script, has_witness=has_witness, replication="available")


@pytest.mark.parametrize("sync_s", [0.05, 2.0, *sample_matrix([0.8, 1.2, 5.0], 0)])
@simulated(has_witness=True)
async def test_uniformly_slow_disks_cause_no_failover(pair: SimulatedPair, sync_s: float) -> None:
    pair.expected_errors += DISK_ERRORS
    await asyncio.sleep(0.5)
    for host in pair.hosts:
        host.sync_s = sync_s
    deadline_s = pair.loop.time() + 3 + 6 * sync_s
    while pair.loop.time() < deadline_s:
        reply = await pair.set(pair.a, "k", 1)
        assert sync_s > 0.05 or (reply.status, reply.is_degraded) == (200, False)
        await asyncio.sleep(0.2)
    for host in pair.hosts:
        heal_disk(host)
    assert await pair.until_ready() is pair.a
    assert (await pair.status(pair.a))["epoch"] == 1


@simulated(has_witness=True)
async def test_syncs_below_the_threshold_do_not_fail_the_audit_log(pair: SimulatedPair) -> None:
    for host in pair.hosts:
        host.sync_s = 0.7
    for _ in range(8):
        assert (await pair.get(pair.a, "/get?key=k")).status == 404
        await asyncio.sleep(0.45)


@pytest.fixture
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scale the writer's limits down to a disk of 4 MiB."""
    for name in ("CHECKPOINT_BYTES", "LOW_SPACE_LOG_BYTES", "MAX_UNUSED_BYTES", "SHRINK_BYTES"):
        monkeypatch.setattr(space_upkeep, name, 128 << 10)


@pytest.mark.usefixtures("small_limits")
@pytest.mark.parametrize("can_shrink", [True, False])
@simulated(is_started=False)
async def test_destroying_values_frees_full_disks(pair: SimulatedPair, can_shrink: bool) -> None:
    for node in pair.nodes:
        node.capacity_bytes = 4 << 20
        if not can_shrink:  # The file of an earlier release, which has no auto-vacuum.
            node.directory.mkdir()
            with closing(sqlite3.connect(node.directory / "store.db")) as database:
                database.execute("PRAGMA journal_mode = WAL")
            Keyring.open_or_create(
                node.directory / "keyring.json", read_master_key(node.files / "master.key")
            )
    a = await pair.start()

    async def fill() -> int:
        for number in count():
            if (reply := await pair.set(a, f"k{number}", "x" * 100_000)).status != 200:
                assert reply.json["error"] == "Disk full"
                return number
            await asyncio.sleep(0.2)
        raise AssertionError

    stored_count = await fill()
    await asyncio.sleep(1)
    for number in range(stored_count):
        assert (await pair.request(a, "POST", "/destroy", {"key": f"k{number}"})).status == 200
    await asyncio.sleep(2)
    assert not can_shrink or all(node.free_bytes() > 2 << 20 for node in pair.nodes)
    assert await fill() >= stored_count * 0.8
    assert (await pair.status(a))["epoch"] == 1


@pytest.mark.usefixtures("small_limits")
@pytest.mark.parametrize("remedy", ["free space", "destroy values"])
@simulated(replication="available")
async def test_copy_waits_for_the_space_that_it_reports(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch, remedy: str
) -> None:
    a, b = pair.nodes
    pair.expected_errors += ["database missing", "too full to copy"]
    monkeypatch.setattr(engine, "MAX_FIRST_COPY_LOG_BYTES", 1 << 20)
    # Each step must fit into the write-ahead log, which a real node allocates in advance.
    monkeypatch.setattr(engine, "BATCH_BYTES", 64 << 10)
    monkeypatch.setattr("secure_store.storage.database.database._MOVE_BYTES", 64 << 10)
    for number in range(20):
        assert (await pair.set(a, f"k{number}", "x" * 100_000)).status == 200
    await asyncio.sleep(0.6)
    await pair.stop(b)
    (b.directory / "store.db").unlink()
    b.capacity_bytes = 2 << 20
    b.start()
    await pair.until(lambda: b.has_logged("free another 1 MiB here"))
    assert "free another 1 MiB" in (await pair.status(b))["disk_problem"]
    assert b.free_bytes() > 1 << 20
    assert not list(b.directory.glob("damaged-*")), "there was nothing to set aside"
    if remedy == "free space":
        b.capacity_bytes += 1 << 20
    else:
        for number in range(10):
            assert (await pair.request(a, "POST", "/destroy", {"key": f"k{number}"})).status == 200
    await pair.until_ready()
    assert await pair.read(b, "k19") == "x" * 100_000
    assert (await pair.status(b))["disk_problem"] is None


@simulated(replication="available")
async def test_crash_during_first_installation_leaves_no_rows(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = pair.nodes
    pair.expected_errors.append("database missing")
    await write_secrets(pair)
    await asyncio.sleep(0.6)
    await pair.stop(b)
    (b.directory / "store.db").unlink()
    monkeypatch.setattr(engine, "MAX_FIRST_COPY_LOG_BYTES", 0)
    with monkeypatch.context() as patch:
        patch.setattr(Database, "install", lambda *_: b.kill())
        b.start()
        await pair.until_stopped(b)
    assert (await pair.request(a, "POST", "/destroy", {"key": "k3"})).status == 200
    await pair.start()
    assert (await pair.get(b, "/get?key=k3")).status == 404
    assert await pair.read(b, "k4") == 4
    assert not b.has_logged("is damaged")


@simulated()
async def test_partial_copy_is_removed(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = pair.nodes
    monkeypatch.setattr(engine, "MAX_FIRST_COPY_LOG_BYTES", 0)
    monkeypatch.setattr(ReplicationLinks, "drained", lambda *_: asyncio.sleep(2, True))
    await write_secrets(pair)
    await asyncio.sleep(0.6)
    b.erase()
    pair.remove_anchors(a)
    pair.expected_errors.append("audit")
    b.start()
    await pair.until_listening(b)
    with closing(sqlite3.connect(b.directory / "store.db")) as database:
        await pair.until(lambda: database.execute("SELECT id FROM staged").fetchall())
        a.kill()
        await pair.until(lambda: not database.execute("SELECT id FROM staged").fetchall())


# Lost commits


async def write_secrets(pair: SimulatedPair) -> None:
    for number in range(10):
        assert (await pair.set(pair.a, f"k{number}", number)).status == 200


def flip_bit_in_last_frame(node: Host) -> None:
    path = node.directory / "store.db-wal"
    # The number of committed frames is at offset 16 of the index. A frame has a 24-byte header.
    frames = int.from_bytes(path.with_name("store.db-shm").read_bytes()[16:20], sys.byteorder)
    offset = 32 + frames * (24 + connection.PAGE_BYTES) - 100
    apply_damage(path, Damage.FLIPPED_BIT, Random(1), offset=offset)


@simulated(has_witness=True)
async def test_replica_that_lost_commits_never_takes_over(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    pair.expected_errors.append("has lost commits")
    await write_secrets(pair)
    a.kill()
    b.kill()
    flip_bit_in_last_frame(b)
    damaged_log = (b.directory / "store.db-wal").read_bytes()
    for _ in range(2):  # A restart does not end the wait.
        b.kill()
        b.start()
        await asyncio.sleep(3)
        assert "waiting for a" in (await pair.get(b, "/readyz")).json["reason"]
        assert (await pair.promote(b, force=True)).status == 503
        assert (await pair.get(b, "/get?key=k9")).status == 503
    assert (b.directory / "store.db-wal").read_bytes() == damaged_log
    assert await pair.start() is a
    assert (b.directory / "damaged-1" / "store.db-wal").read_bytes() == damaged_log
    assert await pair.read(b, "k9") == 9
    assert b.has_logged("repaired: ")


@pytest.mark.parametrize("step", ["set_aside", "write_private", "Database.save_state"])
@simulated()
async def test_interrupted_repair_starts_again(pair: SimulatedPair, step: str) -> None:
    a, b = pair.nodes
    pair.expects_refusals = True
    pair.expected_errors.append("store.db")
    await write_secrets(pair)
    a.kill()
    flip_bit_in_last_frame(a)
    with mock.patch(f"{repair.__name__}.{step}", side_effect=OSError("interrupted")):
        a.start()
        await pair.until_stopped(a)
    a.exit_codes.clear()
    assert await pair.start() is b
    assert await pair.read(a, "k9") == 9
    await pair.stop(a)
    keys = [entry["key"] for entry in pair.audit_entries(a) if entry["action"] == "set_value"]
    assert keys == [f"k{number}" for number in range(10)], "each write is audited once"
    assert pair.run_command(a, "audit", "verify").returncode == 0


@simulated(replication="available")
async def test_only_copy_stays_in_place_and_can_be_salvaged(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    pair.expects_refusals = True
    b.kill()
    await write_secrets(pair)
    a.kill()
    flip_bit_in_last_frame(a)
    files = {path.name: path.read_bytes() for path in a.directory.glob("store.db*")}
    a.start()
    b.start()
    await pair.until(lambda: a.has_logged("store.db is damaged"))
    await asyncio.sleep(2)
    assert (await pair.get(a, "/get?key=k0")).status == 503
    await pair.stop(a)
    assert "has lost commits" in pair.run_command(a, "doctor").stdout
    assert pair.run_command(a, "key", "rotate").returncode != 0
    for name in ("store.db", "store.db-wal"):
        assert (a.directory / name).read_bytes() == files[name]

    assert pair.run_command(a, "backup", "--out=backup").returncode == 0
    a.erase()
    b.erase()
    assert pair.run_command(a, "restore", "--from=backup").returncode == 0
    await pair.start()
    assert await pair.read(b, "k8") == 8


@simulated(has_witness=True)
async def test_set_aside_database_can_be_salvaged_if_the_peer_is_lost(pair: SimulatedPair) -> None:
    b = pair.b
    pair.expected_errors.append("has lost commits")
    await write_secrets(pair)
    b.kill()
    flip_bit_in_last_frame(b)
    pair.a.node.engine.links.dial(None)  # The primary proves its data, but sends none.
    with mock.patch.object(pair.a.node.engine.links, "send"):  # The nodes may connect again.
        b.start()
        await pair.until(lambda: b.has_logged("repairing: "))
        pair.a.erase()
    assert "being repaired" in pair.run_command(b, "backup", "--out=backup").stderr
    flags = f"--data_dir={b.directory / 'damaged-1'}", "--id=b", "--master_key_file=master.key"
    assert run_command(b.files, "backup", "--out=backup", *flags).returncode == 0
    b.erase()
    pair.witness.erase()
    assert pair.run_command(b, "restore", "--from=backup").returncode == 0
    pair.assign_flags(primary=b)
    await pair.start()
    assert await pair.read(pair.a, "k8") == 8


@simulated()
async def test_two_damaged_nodes_can_be_salvaged(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    pair.expected_errors.append("store.db is damaged")
    await write_secrets(pair)
    await asyncio.sleep(0.6)
    assert (await pair.set(a, "unapplied", 1)).status == 200
    for node in pair.nodes:
        node.kill()
    for node in pair.nodes:
        damage_value(node, "k5")
        with closing(sqlite3.connect(node.directory / "store.db", isolation_level=None)) as db:
            db.execute("UPDATE keys SET key = 'j3' WHERE key = 'k3'")
        node.start()
    await asyncio.sleep(2)
    for node in pair.nodes:
        assert "--accept_data_loss" in (await pair.get(node, "/readyz")).json["reason"]
        assert not list(node.directory.glob("damaged-*"))
    await pair.stop(b)
    assert "'k3' is unreadable" in pair.run_command(b, "doctor", "--accept_data_loss").stdout
    assert await pair.start() is b
    assert [await pair.read(a, key) for key in ("k4", "unapplied")] == [4, 1]

    flags = f"--data_dir={b.directory / 'damaged-1'}", "--master_key_file=master.key"
    result = run_command(b.files, "backup", "--out=backup", *flags)
    assert result.returncode == 3
    assert "the key 'k3' is unreadable" in result.stderr
    assert "version 1 of the key 'k5' is unreadable" in result.stderr
    assert "ok: 10 keys, " in run_command(b.files, "backup", "--verify=backup", flags[1]).stdout
    assert [path.name for path in b.files.glob("*backup*")] == ["backup"]
    a.erase()
    b.erase()
    assert pair.run_command(b, "restore", "--from=backup").returncode == 0
    pair.assign_flags(primary=b)
    await pair.start()
    assert [await pair.read(a, key) for key in ("k4", "unapplied")] == [4, 1]


# Damage while the node runs


def damage_value(node: Host, key: str) -> None:
    """Change a value's ciphertext behind the back of a node, which may be running."""
    with closing(sqlite3.connect(node.directory / "store.db", isolation_level=None)) as database:
        (sealed,) = database.execute("SELECT sealed FROM vals WHERE key = ?", (key,)).fetchone()
        flipped = sealed[:-1] + bytes([sealed[-1] ^ 1])
        database.execute("UPDATE vals SET sealed = ? WHERE key = ?", (flipped, key))


@pytest.mark.parametrize(
    ("has_witness", "name", "finder"), sample(4, [True, False], ["a", "b"], ["read", "scan"])
)
def test_running_node_repairs_damaged_value(
    tmp_path: Path, has_witness: bool, name: str, finder: str
) -> None:
    async def script(pair: SimulatedPair) -> None:
        node: Host = getattr(pair, name)
        pair.expected_errors.append("store.db is damaged")
        await pair.start()
        await write_secrets(pair)
        await asyncio.sleep(0.6)
        damage_value(node, "k3")
        async with writing_client(pair) as durations:
            if finder == "read":
                async with pair.client([pair.url(node), *pair.urls]) as store:
                    assert (await pair.get(node, "/get?key=k3")).status == 503
                    assert (await store.get("k3")).value == 3
            await pair.until(lambda: node.has_logged("repaired: "), 3)
        assert max(durations) <= MAX_REPAIR_PAUSE_S
        assert await pair.read(node, "k3") == 3
        assert (await pair.get(node, "/readyz")).status == 200
        if finder == "read":
            assert (await pair.get(node, "/metrics")).json["damaged_reads"] >= 1

    with mock.patch.object(disk_monitor, "SCAN_INTERVAL_S", 2 if finder == "scan" else 60):
        simulate(tmp_path, Random(1), script, has_witness=has_witness)


@simulated(has_witness=True)
async def test_writes_do_not_wait_for_a_repair_by_snapshot(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = pair.nodes
    pair.expected_errors.append("database missing")
    monkeypatch.setattr(space_upkeep, "MAX_LOG_RECORDS", 2)
    for _ in range(2):  # The primary trims a batch of records when it applies the next one.
        await write_secrets(pair)
        await asyncio.sleep(0.6)
    b.kill()
    (b.directory / "store.db").unlink()
    monkeypatch.setattr(ReplicationLinks, "drained", lambda *_: asyncio.sleep(2, True))
    b.start()
    await pair.until(lambda: b.has_logged("repairing: "))
    await pair.until(lambda: a.node.engine.state.replica_wait_ms == 0)
    async with asyncio.timeout(0.1):
        assert (await pair.set(a, "during", 1)).is_degraded
    await until_problem(pair, b, "rows copied from a")
    await pair.until_ready()
    assert [await pair.read(b, key) for key in ("k9", "during")] == [9, 1]


@simulated(has_witness=True)
async def test_replica_with_damaged_value_waits_for_primary(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    pair.expected_errors.append("store.db is damaged")
    await write_secrets(pair)
    await asyncio.sleep(0.6)
    a.kill()
    b.kill()
    damage_value(b, "k3")
    b.start()
    await asyncio.sleep(3)
    await until_problem(pair, b, "as soon as a is connected")
    assert (await pair.get(b, "/get?key=k4", FROM_PRIMARY)).status == 421
    assert (await pair.get(b, "/get?key=k4")).status == 503
    a.start()
    await pair.until(lambda: b.has_logged("repaired: "), 1)
    assert await pair.read(b, "k3") == 3


@simulated(is_started=False)
async def test_single_node_fails_only_the_damaged_key(pair: SimulatedPair) -> None:
    a = pair.a
    pair.expected_errors += ["store.db is damaged", "keyring.json was damaged"]
    pair.make_single(a)
    with mock.patch.object(disk_monitor, "SCAN_INTERVAL_S", 2):
        a.start()
        await pair.until_listening(a)
        await write_secrets(pair)
        await asyncio.sleep(0.6)
        damage_value(a, "k3")
        keyring_content = (a.directory / "keyring.json").read_bytes()
        apply_damage(a.directory / "keyring.json", Damage.FLIPPED_BIT, Random(1))
        await until_problem(pair, a, "store.db is damaged")
        assert a.has_logged("'k3'")
        assert (a.directory / "keyring.json").read_bytes() == keyring_content
        assert (await pair.get(a, "/get?key=k3")).status == 500
        assert await pair.read(a, "k4") == 4
        assert (await pair.get(a, "/readyz")).status == 200
        assert (await pair.request(a, "POST", "/destroy", {"key": "k3"})).status == 200
        await pair.until(lambda: a.has_logged("no longer contains damaged rows"), 5)


@pytest.mark.parametrize("table", ["sqlite_schema", "keys", "vals", "sqlite_autoindex_vals_1"])
@simulated(is_started=False)
async def test_single_node_with_unreadable_database_is_not_ready(
    pair: SimulatedPair, table: str
) -> None:
    a = pair.a
    pair.expected_errors.append("store.db is damaged")
    pair.make_single(a)
    a.start()
    await pair.until_listening(a)
    await write_secrets(pair)
    await asyncio.sleep(0.6)
    path = a.directory / "store.db"
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        sql = "SELECT rootpage FROM sqlite_schema WHERE name = ?"
        (root_page,) = database.execute(sql, (table,)).fetchone() or (1,)
    with path.open("r+b") as file:
        file.seek((root_page - 1) * connection.PAGE_BYTES)
        file.write(bytes(connection.PAGE_BYTES))
    assert (await pair.get(a, "/get?key=k3")).status == 500
    response = await pair.get(a, "/readyz")
    assert response.status == 503
    assert "store.db is damaged" in response.json["reason"]


@simulated()
async def test_failed_sync_stops_the_node_without_losing_writes(pair: SimulatedPair) -> None:
    assert (await pair.set(pair.a, "k", 1)).status == 200
    pair.expected_errors.append("cannot write to the database")
    error, commit = sqlite3.OperationalError("disk I/O error"), Database.commit
    error.sqlite_errorcode = sqlite3.SQLITE_IOERR_FSYNC

    def fail_on_primary(database: Database) -> None:
        if current_process() is pair.a.process:
            raise error
        commit(database)

    with mock.patch.object(Database, "commit", fail_on_primary):
        reply = await pair.set(pair.a, "other", 2)
        await pair.until(lambda: pair.a.process is None, 1)
    assert (reply.status, reply.json["definite"]) == (503, False)
    assert pair.a.exit_codes.pop() == 1
    assert pair.a.has_logged(str(error))
    await pair.start()
    assert (await pair.get(pair.a, "/get?key=k")).json["value"] == 1
