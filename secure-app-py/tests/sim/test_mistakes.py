"""Operators' mistakes with data directories, and the tools for them, in virtual time."""

import asyncio
import shutil
import sqlite3
from pathlib import Path
from tempfile import mkdtemp
from unittest import mock

import pytest

from secure_store.cli.cluster.quorums import fetch_members, find_quorums
from secure_store.storage.audit.anchors import read_anchors
from secure_store.storage.database.database import Database
from secure_store.vendor.nodekit.lifecycle.safe_to_stop import find_obstacles
from store_support.mistakes import StoreAdapter
from store_support.simulated_host import Host, keep_origin
from store_support.simulated_pair import FROM_PRIMARY, SimulatedPair, simulated
from testkit.file_systems import placeholder_inodes, sqlite_error
from testkit.mistakes.runner import run_seed

pytestmark = [pytest.mark.sim, pytest.mark.full]


@pytest.mark.parametrize("seed", [2, 7, 24, 27])
def test_generated_mistakes_can_be_undone(tmp_path: Path, seed: int) -> None:
    """Release 0.4.0 fails on each of these seeds."""
    run_seed(StoreAdapter, seed, tmp_path)


def test_recovery_is_checked_after_a_wrongly_assumed_bootstrap(tmp_path: Path) -> None:
    run_seed(StoreAdapter, 240, tmp_path)


def test_operator_resolves_a_repair_that_the_witness_has_missed(tmp_path: Path) -> None:
    run_seed(StoreAdapter, 287, tmp_path)


def take_snapshot(host: Host) -> Path:
    snapshot = shutil.copytree(host.directory, f"{host.directory}-snapshot")
    keep_origin(host.directory, Path(snapshot))
    return Path(snapshot)


def mount(host: Host, volume: Path | None) -> Path:
    """Kill a process, give it another directory or none, and return its previous one."""
    host.kill()
    previous = host.directory.rename(Path(mkdtemp(dir=host.directory.parent), "unmounted"))
    if volume is not None:
        volume.rename(host.directory)
    return previous


def read_files(host: Host) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in host.directory.rglob("*") if path.is_file()}


def zero_first_block(node: Host) -> None:
    for path in node.directory.glob("store.db*"):
        with path.open("r+b") as file:
            file.write(bytes(4096))


async def check_unavailable(pair: SimulatedPair, node: Host) -> None:
    for path in ("/readyz", "/get?key=k", "/v1/secret/data/k", "/terraform/prod"):
        assert (await pair.get(node, path)).status == 503, path
    assert (await pair.request(node, "GET", "/get?key=k", token="issued")).status == 503
    assert (await pair.set(node, "k", "lost")).status in (421, 503)


# Missing volumes and outdated directories


@pytest.mark.parametrize("later_writes", [0, 1])
@simulated(has_witness=True)
async def test_primary_elected_on_a_snapshot_leaves_the_real_log_alone(
    pair: SimulatedPair, later_writes: int
) -> None:
    a, b = pair.nodes
    pair.expected_errors.append("audit checkpoint")
    await pair.set(a, "k", "old")
    await asyncio.sleep(3)
    snapshots = {host: take_snapshot(host) for host in pair.hosts}
    await pair.set(a, "k", "new")
    await asyncio.sleep(3)
    volumes = {host: mount(host, snapshots[host]) for host in pair.hosts}
    await pair.start()
    mount(a, volumes[a])
    await asyncio.sleep(5)
    assert (await pair.status(b))["role"] == "primary"
    for number in range(later_writes):
        await pair.until_written(b, "other", number)
    a.start()
    await asyncio.sleep(5)
    await check_unavailable(pair, b)
    assert (await pair.promote(a, force=True)).status == 200
    await pair.until_ready()
    assert await pair.read(a, "k") == await pair.read(b, "k") == "new"


@simulated(has_witness=True)
async def test_restarted_witness_does_not_elect_a_superseded_directory(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    pair.expected_errors.append("audit checkpoint")
    await pair.set(a, "k", "old")
    volume = mount(b, None)
    await pair.start()
    await pair.until_written(a, "k", "new")
    for host in pair.hosts:
        host.kill(loses_power=True)
    mount(b, volume)
    pair.witness.start()
    b.start()
    await asyncio.sleep(5)
    await check_unavailable(pair, b)
    assert await pair.start() is a
    assert await pair.read(b, "k") == "new"


@simulated(has_witness=True)
async def test_witness_lists_no_directory_that_it_has_not_seen(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    pair.expected_errors.append("audit checkpoint")
    volume = mount(b, None)
    pair.partition(b, pair.witness)
    b.start()
    await asyncio.sleep(2)
    await pair.until_written(a, "k", "new")
    for host in pair.hosts:
        host.kill()
    pair.loop.net.heal()
    mount(b, volume)
    pair.witness.start()
    b.start()
    await asyncio.sleep(4)
    assert (await pair.get(b, "/get?key=k", FROM_PRIMARY)).status == 421


@pytest.mark.parametrize("is_cut_off", [False, True])
@pytest.mark.parametrize("is_promoted", [False, True])
@simulated()
async def test_first_node_without_its_volume_reports_nothing_as_absent(
    pair: SimulatedPair, is_promoted: bool, is_cut_off: bool
) -> None:
    a, b = pair.nodes
    pair.expected_errors.append("audit checkpoint")
    await pair.set(a, "k", 1)
    if is_promoted:
        await pair.promote(b)
        await pair.until_ready()
    volume = mount(a, None)
    if is_cut_off:
        pair.partition(a)
    a.start()
    await asyncio.sleep(2)
    if is_cut_off:
        await check_unavailable(pair, a)
    pair.loop.net.heal()
    await asyncio.sleep(1)
    if is_promoted:
        assert await pair.read(a, "k") == 1
    else:
        await check_unavailable(pair, a)
    assert (await pair.get(b, "/readyz")).status == 200
    assert (await pair.set(b, "other", 2)).status == (200 if is_promoted else 421)
    mount(a, volume)
    await pair.start()
    assert await pair.read(a, "k") == 1


@pytest.mark.parametrize("pause_s", [0, 2])
@simulated(has_witness=True)
async def test_reverted_replica_is_no_source_of_a_repair(pair: SimulatedPair, pause_s: int) -> None:
    a, b = pair.nodes
    pair.expected_errors.append("store.db is damaged")
    await pair.set(a, "k", "old")
    snapshot = take_snapshot(b)
    await pair.set(a, "k", "new")
    await asyncio.sleep(pause_s)
    a.kill()
    if not pause_s:  # Only the primary's audit log knows about the last write.
        pair.witness.kill()
    volume = mount(b, snapshot)
    zero_first_block(a)
    b.start()
    a.start()
    await asyncio.sleep(4)
    await check_unavailable(pair, a)
    assert (await pair.get(b, "/get?key=k", FROM_PRIMARY)).status == 421
    assert not list(a.directory.glob("damaged-*"))
    mount(b, volume)
    await pair.start()
    assert await pair.read(a, "k") == "new"


@simulated(has_witness=True)
async def test_outdated_node_can_be_promoted_only_by_force(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    await pair.set(a, "k", "old")
    snapshot = take_snapshot(b)
    await pair.set(a, "k", "new")
    await asyncio.sleep(2)
    a.kill()
    mount(b, snapshot)
    b.start()
    await pair.until_listening(b)
    assert (await pair.status(b))["directory"]["state"] == "waiting"
    assert (await pair.promote(b)).status == 409
    assert (await pair.promote(b, force=True)).status == 200
    assert await pair.read(b, "k") == "old"


async def start_with_separate_audit_logs(pair: SimulatedPair) -> None:
    pair.expected_errors.append("older copy")
    for node in pair.nodes:
        node.flags["audit_file"] = str(node.files / "audit.log")
    await pair.set(await pair.start(), "k", "old")


@pytest.mark.parametrize("is_promoted", [False, True])
@simulated(has_witness=True, is_started=False)
async def test_snapshot_behind_its_audit_log_is_repaired(
    pair: SimulatedPair, is_promoted: bool
) -> None:
    await start_with_separate_audit_logs(pair)
    node = pair.b if is_promoted else pair.a
    snapshot = take_snapshot(node)
    if is_promoted:
        await pair.promote(node)
        await pair.until_ready()
    await pair.until_written(node, "k", "new")
    await asyncio.sleep(2)
    mount(node, snapshot)
    await pair.start()
    await pair.stop(node)
    await pair.start()
    assert await pair.read(pair.a, "k") == await pair.read(pair.b, "k") == "new"
    flags = "--audit_file=audit.log", f"--anchors={pair.anchors_path(pair.other(node))}"
    result = pair.run_command(node, "audit", "verify", *flags)
    assert result.returncode == 0, result


@pytest.mark.parametrize("is_promoted", [False, True])
@simulated(is_started=False, replication="available")
async def test_snapshot_waits_if_its_peer_lacks_an_audited_write(
    pair: SimulatedPair, is_promoted: bool
) -> None:
    await start_with_separate_audit_logs(pair)
    node = pair.b if is_promoted else pair.a
    snapshot = take_snapshot(node)
    pair.other(node).kill()
    if is_promoted:
        await pair.promote(node, force=True)
    await pair.until_written(node, "k", "new")
    volume = mount(node, snapshot)
    for host in pair.hosts:
        host.start()
    await asyncio.sleep(5)
    await check_unavailable(pair, node)
    assert not list(node.directory.glob("damaged-*"))
    # The peer of a promoted node still has the primary's role, and would reject a promotion.
    assert ("promote --force" in str((await pair.get(node, "/readyz")).json)) != is_promoted
    node.kill()
    assert "salvage:" in pair.run_command(node, "doctor", "--audit_file=audit.log").stderr
    mount(node, volume)
    await pair.start()
    assert await pair.read(pair.a, "k") == await pair.read(pair.b, "k") == "new"


@simulated(has_witness=True, is_started=False)
async def test_current_directories_return_after_writes_on_snapshots(pair: SimulatedPair) -> None:
    await start_with_separate_audit_logs(pair)
    await asyncio.sleep(2)
    snapshots = {host: take_snapshot(host) for host in pair.hosts}
    await pair.set(pair.a, "k", "new")
    volumes = {host: mount(host, snapshots[host]) for host in pair.hosts}
    await pair.until_written(await pair.start(), "k", "mistake")
    for host in pair.hosts:
        mount(host, volumes[host])
    for node in pair.nodes:
        (node.files / "audit.log").rename(node.files / "evidence.log")
        pair.remove_anchors(node)
    pair.expected_errors.append("audit")
    await pair.start()
    for node in pair.nodes:
        assert await pair.read(node, "k") == "new"
        await asyncio.sleep(2)
        anchors = f"--anchors={pair.anchors_path(pair.other(node))}"
        for command in (("archive", "--to=archive", "--accept=mistake"), ("verify", anchors)):
            result = pair.run_command(node, "audit", *command, "--audit_file=audit.log")
            assert result.returncode == 0, result


# Files and errors under a running node


@simulated()
async def test_anchors_that_are_put_back_are_continued(pair: SimulatedPair) -> None:
    path = pair.anchors_path(pair.b)

    async def add_anchors(count: int) -> list:
        for number in range(count):
            await pair.set(pair.a, "k", number)
            await asyncio.sleep(2)
        return read_anchors(path)[1]

    original = await add_anchors(4)
    evidence = path.rename(pair.root / "evidence")
    await add_anchors(1)
    evidence.replace(path)
    assert (await add_anchors(1))[:-1] == original


@pytest.mark.parametrize("name", ["keyring.json", "commits"])
@simulated()
async def test_deleted_file_is_restored_in_a_second(pair: SimulatedPair, name: str) -> None:
    pair.expected_errors.append(name)
    (pair.b.directory / name).unlink()
    await pair.until((pair.b.directory / name).exists, 1)
    pair.b.kill()
    await pair.start()


@pytest.mark.parametrize("has_later_write", [False, True])
@simulated()
async def test_old_wal_is_put_back_on_both_nodes(
    pair: SimulatedPair, has_later_write: bool
) -> None:
    pair.expected_errors.append("was deleted or replaced")
    await pair.set(pair.a, "large", "x" * 20_000)
    await pair.stop(pair.b, pair.a)
    await pair.until_written(await pair.start(), "k", "old")
    archives = {node: (node.directory / "store.db-wal").read_bytes() for node in pair.nodes}
    for node in pair.nodes:
        (node.directory / "store.db-wal").unlink()
    await pair.until(lambda: all(node.has_logged("was saved") for node in pair.nodes), 5)
    primary = await pair.until_ready()
    if has_later_write:
        await pair.until_written(primary, "k", "new")
    await pair.stop(pair.other(primary), primary)
    for node, content in archives.items():
        (node.directory / "store.db-wal").write_bytes(content)
    assert "intact" in pair.run_command(primary, "doctor").stderr.split()
    await pair.start()
    for node in pair.nodes:
        assert await pair.read(node, "k") == ("new" if has_later_write else "old")
        assert await pair.read(node, "large") == "x" * 20_000
    for node, content in archives.items() if has_later_write else ():
        assert (node.directory / "damaged-2/store.db-wal").read_bytes() == content


@simulated()
async def test_old_wal_does_not_revert_a_repaired_database(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    pair.expected_errors.append("store.db")
    await pair.set(a, "k", "old")
    for node in (b, a):  # Each promotion saves the state, which raises the old log's progress.
        await pair.promote(node)
        await pair.until_ready()
    b.kill()
    archive = (b.directory / "store.db-wal").rename(b.directory / "archive")
    await pair.until_written(await pair.start(), "k", "new")
    await pair.stop(a, b)
    archive.rename(b.directory / "store.db-wal")
    b.start()
    await pair.until_listening(b)
    assert await pair.read(b, "k") == "new"


@simulated()
async def test_exceeded_quota_counts_as_a_full_disk(pair: SimulatedPair) -> None:
    pair.expected_errors.append("the disk is full")
    error = sqlite_error(sqlite3.SQLITE_IOERR_WRITE)
    with mock.patch.object(Database, "commit", side_effect=error):
        assert (await pair.set(pair.a, "k", 1)).json["error"] == "Disk full"
    await asyncio.sleep(2)
    await pair.until_written(await pair.until_ready(), "k", 2)


@simulated(is_started=False)
async def test_changing_inode_numbers_raise_no_alarm(pair: SimulatedPair) -> None:
    with placeholder_inodes():
        for value in range(2):
            await pair.until_written(await pair.start(), "k", value)
            await pair.stop(pair.b, pair.a)
    assert not any(node.has_logged("is a copy") for node in pair.nodes)


@simulated()
async def test_damage_that_a_background_task_finds_is_repaired(pair: SimulatedPair) -> None:
    pair.expected_errors.append("store.db is damaged")
    error = sqlite_error(sqlite3.SQLITE_CORRUPT)
    with mock.patch.object(pair.a.node.view, "due", side_effect=error):
        await pair.until(lambda: pair.a.has_logged("store.db is damaged"), 5)
    await pair.until(lambda: pair.a.has_logged("repaired"), 5)


# Tools


@simulated(replication="available")
async def test_metrics_report_a_peer_that_cannot_open_its_data(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    assert (await pair.get(b, "/metrics")).json["peer_directory_unusable"] == 0
    b.kill()
    await pair.until_written(a, "k", 1)
    a.kill()
    zero_first_block(a)
    a.start()
    b.start()
    for _ in range(3):
        await asyncio.sleep(1.3)
        assert (await pair.get(a, "/metrics")).status == 503
        assert (await pair.get(b, "/metrics")).json["peer_directory_unusable"] == 1


@pytest.mark.parametrize("has_wal", [False, True])
@simulated(is_started=False)
async def test_doctor_changes_nothing_until_the_loss_is_accepted(
    pair: SimulatedPair, has_wal: bool
) -> None:
    a, pair.expects_refusals = pair.a, True
    pair.make_single(a)
    a.start()
    await pair.until_written(a, "k", 1)
    token = (await pair.request(a, "POST", "/tokens", {"roles": ["user"]})).json["token"]
    cluster_id = (await pair.status(a))["cluster_id"]
    if has_wal:
        a.kill()
    await pair.stop(a)
    zero_first_block(a)
    a.start()
    await pair.until_stopped(a)
    assert "--accept_data_loss" in a.refusal
    files = read_files(a)
    result = pair.run_command(a, "doctor")
    assert (result.returncode, cluster_id in result.stderr, read_files(a)) == (1, True, files)

    assert pair.run_command(a, "doctor", "--accept_data_loss").returncode == 0
    assert (a.directory / "damaged-1/store.db").read_bytes() == files[a.directory / "store.db"]
    a.start()
    await pair.until_written(a, "other", 2)
    assert await pair.read(a, "k") == 1
    assert (await pair.request(a, "GET", "/get?key=k", token=token)).status == 401
    assert pair.run_command(a, "doctor", "--accept_data_loss").returncode == 2


@simulated(has_witness=True, is_started=False)
async def test_unprepared_directories_are_refused(pair: SimulatedPair) -> None:
    pair.expects_refusals = True
    for host, member in zip(pair.hosts, ("a", "b", ".witness"), strict=True):
        host.flags["require_prepared_dir"] = "true"
        host.start()
        await pair.until_stopped(host)
        assert f"--prepare {member}" in host.refusal
        assert not host.directory.exists()
        assert pair.run_command(host, "doctor", "--prepare", member).returncode == 0
    await pair.start()


async def list_safe_to_stop(pair: SimulatedPair) -> list[Host]:
    async with pair.client() as client:
        members = await fetch_members(client, pair.urls[:1])
    return [host for host in pair.hosts if not find_obstacles(host.name, members, find_quorums)]


@simulated(has_witness=True)
async def test_one_of_three_processes_is_safe_to_stop(pair: SimulatedPair) -> None:
    for host in (pair.b, pair.witness):
        await pair.start()
        assert await list_safe_to_stop(pair) == list(pair.hosts)
        await pair.stop(host)
        await asyncio.sleep(1)  # A primary is not ready while it expects its replica to connect.
        assert await list_safe_to_stop(pair) == [host]


@pytest.mark.parametrize("mode", ["available", "strict"])
@simulated(is_started=False)
async def test_primary_without_witness_is_not_safe_to_stop(pair: SimulatedPair, mode: str) -> None:
    pair.a.flags["replication"] = mode
    await pair.start()
    assert await list_safe_to_stop(pair) == ([pair.b] if mode == "available" else [])


@simulated()
async def test_safe_to_stop_names_the_node_that_it_cannot_reach(pair: SimulatedPair) -> None:
    pair.b.kill()
    async with pair.client() as client:
        members = await fetch_members(client, pair.urls[:1])
    reason = find_obstacles("a", members, find_quorums)[-1]
    assert reason.startswith(f"could not reach b at {pair.url(pair.b)}: ")
    assert "refused" in reason
