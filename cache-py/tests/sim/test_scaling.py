"""The work of routine events on real nodes that have data, in virtual time.

The tests count the work of a restart, a failover, a new disk and a new member at two sizes.
"""

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from cache_support.disk_faults import Dataset
from cache_support.simulated_servers import Servers, simulate
from mesi_cache.node import failover
from mesi_cache.storage import store
from mesi_cache.storage.records.transfer import KeyTransfer
from testkit.sim.work import DATA_FACTOR, Work, check_scaling, count_work

pytestmark = [pytest.mark.sim, pytest.mark.full]

KEY_COUNT = 500
DISK_BYTES = 500 << 20
MISSED_SHARE = 20  # A stopped node misses one write for this many keys.


def count_events(root: Path, key_count: int) -> dict[str, Work]:
    """Return the work of each event, until the backups are in sync again."""
    values = {f"key{number}": number for number in range(key_count)}

    async def script(cluster: Servers) -> dict[str, Work]:
        hosts, results = await cluster.start(3), dict[str, Work]()
        async with cluster.client(hosts[:2]) as cache:
            await cache.set_many(values)
            await cluster.stop(hosts[2])
            for key in list(values)[::MISSED_SHARE]:
                values[key] += 1
                await cache.set(key, values[key])
            with count_work() as results["restart"]:
                hosts[2].start()
                await cluster.until_healthy()
            sample = dict(list(values.items())[:: MISSED_SHARE // 2])
            assert await cache.get_many(sample) == sample
            hosts[2].erase()
            with count_work() as results["failover"]:
                await cluster.until_healthy(hosts[:2])
            with count_work() as results["new disk"]:
                hosts[2].start()
                await cluster.until_healthy()
            with count_work() as results["new member"]:
                cluster.join()
                await cluster.until_healthy()
            assert await cache.get_many(sample) == sample
        return results

    return simulate(root, script)


def test_work_grows_linearly_with_the_keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "PAGE_SIZE", 100)  # Work for each page then counts too.
    small = count_events(tmp_path / "small", KEY_COUNT)
    large = count_events(tmp_path / "large", KEY_COUNT * DATA_FACTOR)
    for event in small:
        check_scaling(small[event], large[event])


def record_calls(monkeypatch: pytest.MonkeyPatch, cluster: Servers, method: str) -> Counter[str]:
    """Count the calls of a method of `KeyTransfer` on each host. A copy counts only once."""
    calls, original = Counter[str](), getattr(KeyTransfer, method)

    async def record(transfer: KeyTransfer, *arguments: Any) -> Any:
        if not (isinstance(arguments[0], str) and arguments[0]):
            calls[cluster.loop.current_host().name] += 1
        return await original(transfer, *arguments)

    monkeypatch.setattr(KeyTransfer, method, record)
    return calls


def test_rolling_restart_reads_the_rows_of_each_other_node_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failover, "RESTART_BYTES_PER_S", 1)

    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        await data.write()
        exports = record_calls(monkeypatch, cluster, "export_page")
        prunes = record_calls(monkeypatch, cluster, "keep_only")
        for host in hosts:
            exports.clear()
            prunes.clear()
            await cluster.stop(host)
            await asyncio.sleep(2)
            host.start()
            await cluster.until_healthy()
            assert exports == {other.name: 1 for other in hosts if other is not host}
            assert prunes == {host.name: 1}
        await data.check_without(hosts[0])

    simulate(tmp_path, script)


@pytest.mark.parametrize("space", ["ample", "limited by a flag", "limited by the disk"])
def test_unfinished_backups_are_deleted_after_a_restart_unless_space_is_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, space: str
) -> None:
    import_page, may_finish = KeyTransfer.import_page, asyncio.Event()

    async def import_and_wait(transfer: KeyTransfer, rows: bytes, *arguments: Any) -> None:
        await import_page(transfer, rows, *arguments)
        if b"main_memory" in rows:
            await may_finish.wait()

    async def script(cluster: Servers) -> None:
        flags = ["--store_bytes=100000000"] if space == "limited by a flag" else []
        cluster.create(3, *flags)
        hosts, data = cluster.members, Dataset(cluster)
        for host in hosts:
            host.capacity_bytes = DISK_BYTES
        cluster.start_all()
        await cluster.until_healthy()
        await data.write()
        async with cluster.client() as cache:
            await cache.set_many({f"ballast{number}": "x" * 30_000 for number in range(60)})
        monkeypatch.setattr(KeyTransfer, "import_page", import_and_wait)
        hosts[0].kill()
        await asyncio.sleep(5)
        if space == "limited by the disk":  # There is still room for a few writes.
            for host in hosts[1:]:
                host.capacity_bytes = DISK_BYTES - host.free_bytes() + (3 << 20)
        prunes = record_calls(monkeypatch, cluster, "keep_only")
        hosts[0].start()
        await asyncio.sleep(5)
        assert {*prunes} == {host.name for host in (hosts[:1] if space == "ample" else hosts)}
        for host in hosts:
            host.capacity_bytes = DISK_BYTES
        may_finish.set()
        await cluster.until_healthy()
        await asyncio.sleep(1)
        assert prunes.keys() == {host.name for host in hosts}
        await data.write()
        await data.check_without(hosts[1])

    simulate(tmp_path, script)


@pytest.mark.parametrize("event", ["restart", "new member"])
def test_slow_page_is_read_only_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    export_page, reading = KeyTransfer.export_page, Counter[tuple[KeyTransfer, str]]()
    most_readers = 0

    async def export_slowly(transfer: KeyTransfer, after: str, *arguments: Any) -> Any:
        nonlocal most_readers
        reading[transfer, after] += 1
        most_readers = max(most_readers, reading[transfer, after])
        await asyncio.sleep(2)
        reading[transfer, after] -= 1
        return await export_page(transfer, after, *arguments)

    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3 if event == "restart" else 1), Dataset(cluster)
        await data.write()
        monkeypatch.setattr(KeyTransfer, "export_page", export_slowly)
        if event == "restart":
            hosts[2].kill()
            hosts[2].start()
        else:
            cluster.join()
        await asyncio.sleep(3)
        await cluster.until_healthy()
        await data.check()

    simulate(tmp_path, script)
    assert most_readers == 1
