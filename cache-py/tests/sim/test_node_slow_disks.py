"""Hung, slow and full disks on real nodes in virtual time (guarantee 14).

Each fault is combined with each member and each mode of durability.
"""

import asyncio
import errno
from itertools import count, product
from pathlib import Path
from unittest import mock

import pytest

from cache_support.disk_faults import Dataset, readiness, view_number, writing
from cache_support.simulated_disks import Host
from cache_support.simulated_servers import Servers, simulate
from mesi_cache.storage.database.file_store import SqliteStore
from mesi_cache.storage.directory.disk_probe import DiskProbe
from mesi_cache.storage.log.commit_log import CommitLog
from mesi_cache.storage.log.write_log import WriteLog
from testkit.damage import sample_matrix
from testkit.sim.time_scale import SLOWEST

pytestmark = [pytest.mark.sim, pytest.mark.full]

MODES = ("--fsync=always", "--fsync=interval", "--write_policy=through")
FAST_SYNC_S = 0.0002
CASES = list(product(("hung", "slow", "full"), MODES, range(3)))
REPORTED_CASES = [("hung", "--fsync=always", 0), ("full", "--fsync=interval", 1)]


def begin_fault(host: Host, fault: str) -> None:
    if fault == "hung":
        host.hang_disk()
    elif fault == "slow":
        host.sync_s = 5
    else:
        host.fill_disk()


def end_fault(host: Host) -> None:
    host.resume_disk()
    host.free_disk()
    host.sync_s = FAST_SYNC_S


@pytest.mark.parametrize(
    ("fault", "mode", "role"), dict.fromkeys([*REPORTED_CASES, *sample_matrix(CASES, 1)])
)
def test_bad_disk_costs_at_most_three_seconds(
    tmp_path: Path, fault: str, mode: str, role: int
) -> None:
    async def script(cluster: Servers) -> None:
        hosts = await cluster.start(3, mode)
        victim, other = hosts[role], hosts[role - 1]
        async with writing(cluster, 0.5) as writers:
            begin_fault(victim, fault)
            await asyncio.sleep(4)
            view = await view_number(cluster, other)
            state = "full" if fault == "full" else "slow or hung"
            assert f"{victim.directory} is {state}" in await readiness(cluster, victim)
            assert f"{victim.name} is {state}" in await readiness(cluster, other)
            await asyncio.sleep(6)
            assert await view_number(cluster, other) == view  # It does not flap.
            end_fault(victim)
            await cluster.until_healthy()
        assert writers.longest_wait_s <= 3
        other.erase()
        async with cluster.client([victim]) as cache:
            assert await cache.get_many(writers.counts) == writers.counts

    simulate(tmp_path, script)


@pytest.mark.parametrize("mode", dict.fromkeys([MODES[0], *sample_matrix(MODES, 0)]))
def test_hung_disk_costs_three_seconds_after_all_disks_were_slow(tmp_path: Path, mode: str) -> None:
    async def script(cluster: Servers) -> None:
        hosts = await cluster.start(3, mode)
        async with writing(cluster, 0.5):
            for host in hosts:
                host.sync_s = 0.5
            await asyncio.sleep(2)
            for host in hosts:
                end_fault(host)
        async with writing(cluster, 0.5) as writers:
            hosts[0].hang_disk()
            await asyncio.sleep(4)
            end_fault(hosts[0])
        assert writers.longest_wait_s <= 3

    simulate(tmp_path, script)


def test_single_node_with_hung_disk_responds_within_five_seconds(tmp_path: Path) -> None:
    """A single node sends no heartbeats, so each request has to start the timer itself."""

    async def script(cluster: Servers) -> None:
        [host] = await cluster.start(1, "--write_policy=through")
        host.hang_disk()
        for number in range(4):
            started_s = cluster.loop.time()
            status, _ = await cluster.request(host, "/write", {"key": f"k{number}", "value": 1})
            assert cluster.loop.time() - started_s < 5
            assert status == 503
        end_fault(host)

    simulate(tmp_path, script)


@pytest.mark.parametrize("hung_index", [0, 1, 2])
def test_sync_delays_only_the_keys_that_it_covers(tmp_path: Path, hung_index: int) -> None:
    """The pause is too short for a failover. The keys of node 0 have both others as backups."""

    async def script(cluster: Servers) -> None:
        hosts = await cluster.start(3)
        hung = hosts[hung_index]
        keys = cluster.keys_at(hosts[0], 20)
        async with cluster.client() as cache:
            await cache.set_many(dict.fromkeys(keys, "old"))
            hung.hang_disk()
            writes = {key: asyncio.ensure_future(cache.set(key, "new")) for key in keys[1:]}
            await asyncio.sleep(0.1)
            reads = {
                (key, host): asyncio.ensure_future(cluster.request(host, f"/read?key={key}"))
                for key in keys
                for host in hosts
            }
            await asyncio.sleep(0.1)
            waiting = {key for key, write in writes.items() if not write.done()}
            assert waiting
            assert (waiting == {*writes}) == (hung is hosts[0])
            for (key, _), read in reads.items():
                if key not in waiting:
                    assert read.done()
                if read.done():
                    is_durable = key in writes and key not in waiting
                    assert read.result()[1]["value"] == ("new" if is_durable else "old")
            end_fault(hung)
            await asyncio.gather(*writes.values(), *reads.values())

    simulate(tmp_path, script)


def test_member_that_restarts_with_an_unsaved_view_loses_nothing(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3, "--fsync=always"), Dataset(cluster)
        await data.write()
        hosts[0].hang_disk()
        await data.write()
        epoch = (await cluster.get(hosts[0], "/status"))["epoch"]
        hosts[0].kill(loses_power=True)
        hosts[0].resume_disk()
        hosts[0].start()
        await cluster.until_healthy()
        assert (await cluster.get(hosts[0], "/status"))["epoch"] > epoch
        await data.check_without(hosts[1])

    simulate(tmp_path, script)


@pytest.mark.parametrize(("sync_s", "mode"), [(0.05, MODES[0]), (1, MODES[0]), (5, MODES[1])])
def test_uniformly_slow_disks_cause_no_failover(tmp_path: Path, sync_s: float, mode: str) -> None:
    async def script(cluster: Servers) -> None:
        hosts = await cluster.start(3, mode)
        view = await view_number(cluster, hosts[0])
        async with writing(cluster, 2):
            for host in hosts:
                host.sync_s = sync_s
            await asyncio.sleep(12)
            assert await view_number(cluster, hosts[0]) == view
            for host in hosts:
                end_fault(host)

    simulate(tmp_path, script)


@pytest.mark.parametrize("size", [1, 3])
def test_deletes_free_a_disk_that_the_cache_has_filled(tmp_path: Path, size: int) -> None:
    capacity_bytes, value = 10 << 20, "x" * 500_000

    async def script(cluster: Servers) -> None:
        cluster.create(size)
        for host in cluster.members:
            host.capacity_bytes = capacity_bytes
        cluster.start_all()
        await cluster.until_healthy()
        host, data = cluster.members[0], Dataset(cluster)
        await data.write()
        view = await view_number(cluster, host)
        for number in count():
            status, body = await cluster.request(
                host, "/write", {"key": f"large{number}", "value": value}
            )
            if status != 200:
                assert "the disk is full" in body["reason"]
                break
            await asyncio.sleep(0.3)
        assert number > 6
        await asyncio.sleep(2)
        async with cluster.client() as cache:
            assert await cache.delete("large0")
            assert await cache.delete("large1", idempotency_key="once")
            assert await cache.clear("large") == number - 2
            await asyncio.sleep(5)
            assert all(host.free_bytes() > 0.75 * capacity_bytes for host in cluster.members)
            await cache.set("large", value)
        await data.check()
        assert await view_number(cluster, host) == view

    simulate(tmp_path, script)


def test_node_that_restarts_alone_reports_its_full_disk(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        hosts = await cluster.start(3)
        hosts[0].kill()
        cluster.isolate(hosts[0])
        hosts[0].fill_disk()
        hosts[0].start()
        for _ in range(10):
            await asyncio.sleep(0.3)
            assert "disk is full" in await readiness(cluster, hosts[0])
        hosts[0].free_disk()
        cluster.loop.net.heal()
        await cluster.until_healthy()
        await Dataset(cluster).write()

    simulate(tmp_path, script)


@pytest.mark.parametrize(("owner", "name"), [(WriteLog, "append"), (Host, "on_sync")])
def test_io_error_halts_the_node_without_a_traceback(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, owner: type, name: str
) -> None:
    async def script(cluster: Servers) -> None:
        (host,) = await cluster.start(1, "--fsync=always")
        cluster.expects_errors = True
        with mock.patch.object(owner, name, side_effect=OSError(errno.EIO, "injected")):
            await cluster.request(host, "/write", {"key": "a", "value": 1})
            await asyncio.sleep(1)
        assert host.exit_codes == [1]
        assert "injected" in caplog.text
        assert "Traceback" not in caplog.text

    simulate(tmp_path, script)


def test_probes_do_not_saturate_a_shared_disk(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        hosts = await cluster.start(3)
        cluster.loop.time_scale = SLOWEST
        with mock.patch.object(
            DiskProbe, "sync", autospec=True, side_effect=DiskProbe.sync
        ) as sync:
            await asyncio.sleep(40)
        assert len(hosts) <= sync.call_count <= 5 * len(hosts)

    simulate(tmp_path, script)


def test_write_through_syncs_the_log_only_for_a_checkpoint_or_a_save(tmp_path: Path) -> None:
    """Any other sync would only make the next save wait for the disk."""

    async def script(cluster: Servers) -> None:
        (host,) = await cluster.start(1, "--write_policy=through")
        host.sync_s = 0.15
        with (
            mock.patch.object(CommitLog, "sync", autospec=True, side_effect=CommitLog.sync) as sync,
            mock.patch.object(
                SqliteStore, "save", autospec=True, side_effect=SqliteStore.save
            ) as save,
        ):
            async with cluster.client() as cache:
                for number in range(10):
                    await cache.set("key", number)
        assert 10 <= save.call_count <= sync.call_count <= save.call_count + 1

    simulate(tmp_path, script)
