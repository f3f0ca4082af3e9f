"""Files that are deleted under real nodes in virtual time (guarantee 13)."""

import asyncio
import shutil
from pathlib import Path

import pytest

from cache_support.disk_faults import KEYS, Dataset
from cache_support.simulated_disks import Host
from cache_support.simulated_servers import Servers, simulate
from cache_support.simulated_workers import Workers, nodes, until
from mesi_cache.node import file_scan
from mesi_cache.storage.log.log_reader import segment_path
from testkit.sim.streams import StreamLoop

pytestmark = [pytest.mark.sim, pytest.mark.full]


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
        cluster.expects_errors = True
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
def test_emptied_node_exits_and_is_repaired_at_its_next_start(
    tmp_path: Path, keeps_directory: bool
) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        cluster.expects_errors = True
        await data.write()
        shutil.rmtree(hosts[2].directory)
        if keeps_directory:
            hosts[2].directory.mkdir()
        await asyncio.sleep(0.6)
        assert hosts[2].exit_codes == [1]
        assert "was deleted" in cluster.errors[0]
        await data.write(KEYS[12:])
        hosts[2].start()
        await cluster.until_healthy()
        await data.check_without(hosts[0])

    simulate(tmp_path, script)


@pytest.mark.parametrize("pause_s", [0, 0.2, 0.45, 2])
@pytest.mark.parametrize("size", [1, 3])
def test_cache_that_was_emptied_while_it_ran_starts_empty(
    tmp_path: Path, size: int, pause_s: float
) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(size), Dataset(cluster)
        cluster.expects_errors = True
        await data.write()
        for host in hosts:
            delete_files(host)
        await asyncio.sleep(pause_s)
        await cluster.stop(*hosts)
        cluster.start_all()
        await cluster.until_healthy()
        data.values.clear()
        await data.check()

    simulate(tmp_path, script)


def test_node_creates_no_remnant_before_it_notices_the_deletion(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_scan, "WATCH_INTERVAL_S", 40)

    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        cluster.expects_errors = True
        delete_files(hosts[0])
        await data.write()  # A checkpoint needs a new segment.
        hosts[1].kill()  # A failover needs a vote.
        await asyncio.sleep(35)  # The scan repairs small files.
        assert {path.name for path in hosts[0].directory.iterdir()} <= {"clock.json"}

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


@pytest.mark.parametrize(
    "pattern", ["memory.db", "*-wal", "log-*.bin", "progress.bin", "lock", "members*.json"]
)
def test_node_exits_if_one_file_vanishes(tmp_path: Path, pattern: str) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        cluster.expects_errors = True
        await data.write()
        delete_files(hosts[0], pattern)
        await asyncio.sleep(0.6)
        assert hosts[0].exit_codes == [1]
        assert not [*hosts[0].directory.glob(pattern)]
        hosts[0].start()
        await cluster.until_healthy()
        await data.check_without(hosts[1])

    simulate(tmp_path, script)


@pytest.mark.parametrize("pause_s", [0, 0.3, 3])
def test_embedded_nodes_restart_one_by_one_after_their_files_have_vanished(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pause_s: float
) -> None:
    workers, root = Workers(monkeypatch), tmp_path / "data"

    async def main(_: StreamLoop) -> None:
        running = [await workers.start(cache) for cache in nodes(3, root)]
        await until(lambda: all(each.cache.status()["ready"] for each in running), "ready")
        await running[0].call(running[0].cache.set("old", 1))
        await asyncio.sleep(2)
        shutil.rmtree(root)
        await asyncio.sleep(pause_s)
        for worker in running:
            await worker.call(worker.cache.stop())
            await worker.call(worker.cache.start())
            await asyncio.sleep(pause_s)
        await until(lambda: all(each.cache.status()["ready"] for each in running), "ready again")
        await running[0].call(running[0].cache.set_many(dict.fromkeys(KEYS, 2)))
        assert await running[1].call(running[1].cache.get("old")) is None

    workers.run(main, seed=0)
