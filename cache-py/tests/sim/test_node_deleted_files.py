"""Files that are deleted under real nodes in virtual time (guarantee 13)."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from cache_support.disk_faults import KEYS, Dataset, readiness
from cache_support.simulated_disks import Host
from cache_support.simulated_servers import Servers, simulate
from mesi_cache.storage.log.log_reader import segment_path

pytestmark = [pytest.mark.sim, pytest.mark.full]

RESTORED_FILES = {
    *("lock", "identity.json", "progress.bin", "reserve.bin", "reserve-start.bin", "memory.db"),
    *("members.json", "replication.json", "started.json", "members.mirror.json"),
}


def delete_files(host: Host, pattern: str = "*") -> None:
    for path in host.directory.glob(pattern):
        path.unlink()


@pytest.mark.parametrize("how", ["kill one", "kill all", "stop one", "stop all"])
def test_restart_right_after_the_directory_was_emptied(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, how: str
) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        victim, stopped = hosts[2], hosts if how.endswith("all") else hosts[2:]
        await data.write()
        delete_files(victim)
        segment_path(victim.directory, 99).touch()  # As a checkpoint does.
        if how.startswith("stop"):
            await cluster.stop(*stopped)
        for host in stopped:
            host.kill()
        cluster.start_all()
        await cluster.until_healthy()
        await data.check_without(hosts[0])

    simulate(tmp_path, script)
    assert "take over from node1, node2, node3" not in caplog.text


@pytest.mark.parametrize("size", [1, 3])
def test_emptied_node_without_backups_refuses(tmp_path: Path, size: int) -> None:
    async def script(cluster: Servers) -> None:
        host, *_ = await cluster.start(size, "--copies=1")
        cluster.expects_refusals = True
        host.kill()
        delete_files(host)
        segment_path(host.directory, 99).touch()
        host.start()
        await asyncio.sleep(1)
        assert "memory.db is damaged" in cluster.refusals[0]

    simulate(tmp_path, script)


@pytest.mark.parametrize("keeps_directory", [True, False])
def test_running_node_restores_its_directory(tmp_path: Path, keeps_directory: bool) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        await data.write()
        shutil.rmtree(hosts[2].directory)
        if keeps_directory:
            hosts[2].directory.mkdir()
        await asyncio.sleep(1)
        assert "memory.db is damaged" in await readiness(cluster, hosts[2])
        await cluster.until_healthy()
        assert {path.name for path in hosts[2].directory.iterdir()} >= RESTORED_FILES
        await data.write(KEYS[12:])
        for host in hosts:
            host.kill()
        cluster.start_all()
        await cluster.until_healthy()
        assert "damaged" not in await readiness(cluster, hosts[2])
        await data.check_without(hosts[0])

    simulate(tmp_path, script)


def test_node_stops_if_its_directory_is_moved_away(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        victim = hosts[2]
        cluster.expects_errors = True
        await data.write()
        moved = victim.directory.rename(tmp_path / "unmounted")
        victim.directory.mkdir()
        await asyncio.sleep(7)
        assert victim.exit_codes == [1]
        assert "was moved or unmounted" in cluster.errors[0]
        await data.write()
        await cluster.stop(*hosts[:2])
        shutil.rmtree(victim.directory)
        shutil.copytree(moved, victim.directory)
        victim.start()
        await asyncio.sleep(1)
        cluster.start_all()
        await cluster.until_healthy()
        await data.check()

    simulate(tmp_path, script)


def test_idle_node_replaces_a_deleted_log_segment(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        (host,), data = await cluster.start(1), Dataset(cluster)
        delete_files(host, "log-*.bin")
        await asyncio.sleep(1)
        await data.write()
        host.kill()
        host.start()
        await cluster.until_healthy()
        await data.check()

    simulate(tmp_path, script)


@pytest.mark.parametrize(("size", "pattern"), [(1, "memory.db"), (1, "*-wal"), (3, "*")])
def test_deleted_databases_are_rewritten_if_no_member_can_take_over(
    tmp_path: Path, size: int, pattern: str
) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(size), Dataset(cluster)
        await data.write()
        await asyncio.sleep(1.5)
        for host in hosts:
            delete_files(host, pattern)
        await asyncio.sleep(1)
        await cluster.until_healthy()
        assert all((host.directory / "memory.db").exists() for host in hosts)
        await data.write(KEYS[12:])
        for host in hosts:
            host.kill()
        cluster.start_all()
        await cluster.until_healthy()
        await data.check()

    simulate(tmp_path, script)
