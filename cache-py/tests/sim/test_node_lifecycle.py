"""Operators' mistakes and tools on real nodes in virtual time (guarantees 3 and 13).

These tests run a sample of the generated mistakes. For more, run
`python -m testkit.mistakes cache --minutes 20`.
"""

import asyncio
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from cache_support.disk_faults import KEYS, Dataset, flip_bit_in, readiness
from cache_support.mistakes import CacheAdapter, find_stop_obstacles, run_doctor
from cache_support.simulated_disks import Host
from cache_support.simulated_servers import Servers, simulate, store_flags
from mesi_cache.storage.database import database_check
from mesi_cache.storage.directory.replication_file import stored_replication_file
from mesi_cache.vendor.nodekit.system.files import is_private
from mesi_cache.vendor.nodekit.system.sqlite import IOERR_CORRUPTFS
from testkit.file_systems import placeholder_inodes, sqlite_error
from testkit.mistakes.runner import run_scenario, run_seed
from testkit.mistakes.steps import Harm, HarmFiles, Mount, Scenario, Source, Special, Start, Stop
from testkit.sim import seeds

pytestmark = [pytest.mark.sim, pytest.mark.full]


@pytest.mark.parametrize("seed", seeds(3))
def test_generated_mistakes_can_be_undone(tmp_path: Path, seed: int) -> None:
    run_seed(CacheAdapter, seed, tmp_path)


def test_rollback_of_five_nodes_can_be_undone_one_at_a_time(tmp_path: Path) -> None:
    """One snapshot lacks no write, and its node reports a view whose other homes are outdated."""
    run_seed(CacheAdapter, 9092, tmp_path)


def test_wrong_kind_of_store_is_refused_without_the_small_files(tmp_path: Path) -> None:
    nodes = (0, 1, 2)
    deletion = HarmFiles((1, 2), Harm.DELETE, "*.json")
    steps = (Stop(nodes), deletion, Special(nodes, "wrong kind of store"), Start(nodes))
    run_scenario(CacheAdapter, Scenario("three", steps), tmp_path)


def test_empty_majority_with_the_wrong_kind_of_store_waits(tmp_path: Path) -> None:
    nodes = (0, 1)
    mistakes = (Special(nodes, "wrong kind of store"), Mount(nodes, Source.EMPTY))
    run_scenario(CacheAdapter, Scenario("three", (*mistakes, Start(nodes, 6))), tmp_path)


@pytest.mark.parametrize("is_outdated", [False, True])
def test_start_that_an_earlier_release_recorded_reveals_an_old_copy(
    tmp_path: Path, is_outdated: bool
) -> None:
    async def script(cluster: Servers) -> None:
        witness, member = await cluster.start(2)
        await cluster.stop(witness, member)
        file = stored_replication_file(witness.directory)
        start = stored_replication_file(member.directory).read().data_since + is_outdated
        file.write(replace(file.read(), peer_starts={cluster.url(member): start}))
        cluster.start_all()
        await asyncio.sleep(5)
        status, body = await cluster.request(member, "/readyz")
        assert status == (503 if is_outdated else 200)
        assert ("directory is outdated" in body.get("reason", "")) == is_outdated

    simulate(tmp_path, script)


def test_node_that_its_peers_reject_is_not_ready(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        cluster.create(3)
        stranger, *others = cluster.members
        (tmp_path / "secret").write_text("another secret" * 4)
        (tmp_path / "secret").chmod(0o600)
        cluster.host_flags[stranger] = [f"--cluster_secret_file={tmp_path / 'secret'}"]
        stranger.start()
        await cluster.until_ready(stranger)  # The others refuse connections.
        for host in others:
            host.start()
        await asyncio.sleep(3)
        status, body = await cluster.request(stranger, "/readyz")
        assert status == 503
        assert "secret" in body["reason"]

    simulate(tmp_path, script)


def read_files(host: Host) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in host.directory.iterdir()}


def test_start_with_a_wrong_store_path_changes_nothing(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        await data.write()
        await cluster.stop(*hosts)
        files = list(map(read_files, hosts))
        cluster.host_flags = {host: [f"--store=sqlite:{tmp_path / host.name}.db"] for host in hosts}
        cluster.start_all()
        await asyncio.sleep(4)
        assert await data.check_or_fail(hosts[0]) == len(KEYS)
        await cluster.stop(*hosts)
        assert list(map(read_files, hosts)) == files
        cluster.host_flags.clear()
        cluster.start_all()
        await cluster.until_healthy()
        await data.check()

    simulate(tmp_path, script)


@pytest.mark.parametrize("remedy", ["undo", "accept"])
def test_databases_without_their_directories_form_no_new_cluster(
    tmp_path: Path, remedy: str
) -> None:
    async def script(cluster: Servers) -> None:
        cluster.create(3)
        hosts, data = cluster.members, Dataset(cluster)
        cluster.host_flags = {host: [f"--store=sqlite:{tmp_path / host.name}.db"] for host in hosts}
        cluster.start_all()
        await cluster.until_healthy()
        await data.write()
        await asyncio.sleep(3)
        assert all(is_private(tmp_path / f"{host.name}.db") for host in hosts)
        if remedy == "undo":
            await data.write()  # Only the logs have these values.
        for host in hosts:
            host.kill()
            host.directory.rename(tmp_path / f"volume-{host.name}")
        cluster.start_all()
        await asyncio.sleep(2)
        assert await data.check_or_fail(hosts[0]) == len(KEYS)
        await cluster.stop(*hosts)
        for host in hosts:
            if remedy == "undo":
                host.restore(tmp_path / f"volume-{host.name}")
            else:
                result = run_doctor(host, "--accept_data_loss", *cluster.host_flags[host])
                assert result.exit_code == 0, result.output
        cluster.start_all()
        await cluster.until_healthy()
        await data.check()

    simulate(tmp_path, script)


def test_database_that_a_repair_has_replaced_is_not_used_again(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        for _ in range(10):  # The first database has more transactions than the second.
            await data.write()
            await asyncio.sleep(1)
        await cluster.stop(hosts[2])
        cluster.host_flags[hosts[2]] = [f"--store=sqlite:{tmp_path / 'other.db'}"]
        hosts[2].start()
        await cluster.until_healthy()
        await data.write()
        await cluster.stop(*hosts)
        cluster.host_flags.clear()
        cluster.start_all()
        await cluster.until_healthy()
        assert "another database" in await readiness(cluster, hosts[2])
        await data.check()

    simulate(tmp_path, script)


@pytest.mark.parametrize("victim", [0, 2])
def test_snapshot_loses_although_no_peer_has_recorded_a_later_position(
    tmp_path: Path, victim: int
) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        await data.write()
        snapshot = shutil.copytree(hosts[victim].directory, tmp_path / "snapshot")
        await asyncio.sleep(0.01)
        await data.write()
        for host in hosts:
            host.kill()
        hosts[victim].restore(snapshot)
        cluster.start_all()
        await cluster.until_healthy()
        await data.check()

    simulate(tmp_path, script)


@pytest.mark.parametrize("tool", ["file", "doctor"])
def test_salvage_of_one_of_two_damaged_members_keeps_the_intact_rows(
    tmp_path: Path, tool: str
) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        await data.write()
        await cluster.stop(*hosts)
        damaged_keys = [cluster.keys_at(host, 1)[0] for host in hosts[1:]]
        for host, key in zip(hosts[1:], damaged_keys, strict=True):
            flip_bit_in(host.directory / "memory.db", f"<{key} of round 1>")
        cluster.start_all()
        await asyncio.sleep(3)
        assert "--accept_data_loss" in await readiness(cluster, hosts[1])
        await cluster.stop(*hosts)
        if tool == "file":
            hosts[1].accept_data_loss()
        else:
            assert run_doctor(hosts[1], "--accept_data_loss").exit_code == 0
        cluster.start_all()
        await cluster.until_healthy()
        async with cluster.client() as cache:
            values = await cache.get_many(KEYS)
        assert {key for key in KEYS if values.get(key) != data.values[key]} <= {damaged_keys[0]}

    simulate(tmp_path, script)


def test_either_of_two_members_that_failed_together_brings_their_keys_back(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(5), Dataset(cluster)
        await data.write()
        hosts[3].kill()
        hosts[4].erase()
        await asyncio.sleep(4)
        cluster.start_all()
        await cluster.until_healthy()
        await data.check()

    simulate(tmp_path, script)


@pytest.mark.parametrize("mistake", ["erase", "damage"])
def test_restart_with_a_bad_disk_delays_the_other_nodes_by_less_than_3_s(
    tmp_path: Path, mistake: str
) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        await data.write()
        hosts[2].kill()
        if mistake == "erase":
            hosts[2].erase()
        else:
            (hosts[2].directory / "memory.db").unlink()
        hosts[2].start()
        async with asyncio.timeout(3):
            await data.write()
        await cluster.until_healthy()
        await data.check_without(hosts[0])

    simulate(tmp_path, script)


def test_unreadable_block_in_the_wal_is_repaired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: Path) -> None:
        raise sqlite_error(IOERR_CORRUPTFS)

    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        await data.write()
        hosts[2].kill()
        monkeypatch.setattr(database_check, "connect_read_only", fail)
        hosts[2].start()
        await cluster.until_healthy()
        assert (hosts[2].directory / "damaged-1" / "memory.db-wal").exists()
        await data.check_without(hosts[0])

    simulate(tmp_path, script)


def test_changing_inode_numbers_of_empty_files_are_no_damage(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        (host,), data = await cluster.start(1), Dataset(cluster)
        await cluster.stop(host)
        host.start()
        await cluster.until_ready(host)
        await data.write()
        await asyncio.sleep(3)
        assert (await cluster.get(host, "/metrics"))["disk_repairs"] == 0
        await cluster.get(host, "/readyz")

    with placeholder_inodes():
        simulate(tmp_path, script)


@pytest.mark.parametrize("store", ["", "memory", "sqlite:{data_dir}.db"])
def test_doctor_prepares_and_inspects_without_changing_a_file(tmp_path: Path, store: str) -> None:
    async def script(cluster: Servers) -> None:
        cluster.create(1, "--require_prepared_dir")
        (host,), cluster.expects_refusals = cluster.members, True
        cluster.host_flags[host] = store_flags(store.format(data_dir=tmp_path / host.name))
        host.start()
        await asyncio.sleep(1)
        assert "--prepare" in cluster.refusals.pop()
        assert not host.directory.exists()
        assert run_doctor(host, "--prepare=node1").exit_code == 0
        host.start()
        await cluster.until_ready(host)
        await Dataset(cluster).write()
        assert (await cluster.get(host, "/status"))["directory"]["state"] == "serving"
        assert run_doctor(host).exit_code == 2
        host.kill()
        files, result = read_files(host), run_doctor(host)
        assert (result.exit_code, read_files(host)) == (0, files), result.output
        assert "node1" in result.output
        for path in (*host.directory.glob("*.db"), *cluster.root.glob("*.db")):
            path.unlink()
            assert run_doctor(host).exit_code == 1

    simulate(tmp_path, script)


def test_directory_with_data_needs_no_new_preparation(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        host, *_ = await cluster.start(3)
        dataset = Dataset(cluster)
        await dataset.write()
        host.kill()
        for path in host.directory.glob("*.json"):
            path.unlink()
        cluster.host_flags[host] = ["--require_prepared_dir"]
        host.start()
        await cluster.until_healthy()
        await dataset.check()

    simulate(tmp_path, script)


def test_node_is_safe_to_stop_only_while_the_others_have_its_keys(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        hosts = await cluster.start(3)
        assert not await find_stop_obstacles(cluster, hosts[0])
        hosts[2].erase()
        hosts[2].start()
        assert await find_stop_obstacles(cluster, hosts[0])
        await cluster.until_healthy()
        assert not await find_stop_obstacles(cluster, hosts[0])
        await cluster.stop(hosts[2])
        await cluster.until_healthy(hosts[:2])
        assert await find_stop_obstacles(cluster, hosts[0])
        assert not await find_stop_obstacles(cluster, hosts[2])

    simulate(tmp_path, script)
