"""Durability and the limit on stored data, on real nodes in virtual time (guarantees 4 and 9)."""

import asyncio
import logging
import re
from pathlib import Path
from typing import Any

import pytest

from cache_support.disk_faults import readiness
from cache_support.simulated_disks import Host
from cache_support.simulated_servers import Servers, simulate, store_flags
from mesi_cache.storage.records import usage
from mesi_cache.storage.records.transfer import KeyTransfer
from mesi_cache.storage.store import EXPIRY_GRACE_MS
from testkit.sim import seeds

pytestmark = [pytest.mark.sim, pytest.mark.full]

LIMIT_BYTES = 100_000
LIMIT_FLAG = f"--store_bytes={LIMIT_BYTES}"
VALUE = "x" * 1_000


@pytest.mark.parametrize("flag", ["--fsync=commit", "--write_policy=through", "--fsync=interval"])
@pytest.mark.parametrize("seed", seeds(1))
def test_power_failures_lose_no_promised_write(tmp_path: Path, flag: str, seed: int) -> None:
    """The test waits for the periodic sync if `--fsync=interval` promises nothing before it."""

    async def script(cluster: Servers) -> None:
        (host,) = await cluster.start(1, flag)
        loop, count = cluster.loop, 0
        host.sync_s = 0.01  # A response that does not wait for the sync then arrives before it.
        for _ in range(12):
            async with cluster.client() as cache:
                for _ in range(loop.rng.randint(1, 5)):
                    await asyncio.sleep(loop.rng.choice((0, 0.3, 1)))
                    count += 1
                    assert await cache.incr("count") == count
            await asyncio.sleep(0.25 if flag == "--fsync=interval" else 0)
            host.kill(loses_power=True)
            host.start()
            await cluster.until_healthy()

    simulate(tmp_path, script, seed)


def test_value_that_expires_during_a_handover_does_not_revive_the_previous_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    export_page = KeyTransfer.export_page
    delay_s = EXPIRY_GRACE_MS / 1000 + 10

    async def export_late(transfer: KeyTransfer, after: str, *args: Any) -> Any:
        """Read a page at once but deliver it late, and pages with the old values first."""
        page = await export_page(transfer, after, *args)
        if b"main_memory" in page[0]:  # The table of the values.
            due_s = delay_s if b"old" in page[0] else delay_s + 1
            await asyncio.sleep(due_s - asyncio.get_running_loop().time())
        return page

    async def script(cluster: Servers) -> None:
        keys = [f"key{number}" for number in range(8)]
        await cluster.start(1, "--flush_ms=1000")
        async with cluster.client() as cache:
            await cache.set_many(dict.fromkeys(keys, "old"))
            monkeypatch.setattr(KeyTransfer, "export_page", export_late)
            cluster.join()
            await asyncio.sleep(3)
            await cache.set_many(dict.fromkeys(keys, "brief"), ttl=1)
            await asyncio.sleep(delay_s)
            await cluster.until_healthy()
            await cluster.stop(*cluster.members)  # Their memory still has the expired values.
            cluster.start_all()
            await cluster.until_healthy()
            assert await cache.get_many(keys) == {}

    simulate(tmp_path, script)


async def until_within_limit(cluster: Servers) -> None:
    async def excess() -> list[int]:
        sizes = [(await cluster.get(host, "/metrics"))["stored_bytes"] for host in cluster.members]
        return [size for size in sizes if size > LIMIT_BYTES]

    await cluster.until(excess)


async def present_keys(cluster: Servers, host: Host, keys: list[str]) -> list[str]:
    async with cluster.client([host]) as cache:
        return list(await cache.get_many(keys))


@pytest.mark.parametrize(("size", "store"), [(1, "memory"), (1, ""), (3, "")])
def test_least_recently_used_values_are_evicted_on_all_nodes(
    tmp_path: Path, size: int, store: str
) -> None:
    async def script(cluster: Servers) -> None:
        hosts = await cluster.start(size, LIMIT_FLAG, *store_flags(store), "--capacity=10")
        keys = [f"key{number}" for number in range(400)]
        async with cluster.client(hosts[:1]) as cache:
            await cache.set("popular", VALUE)
            for key in keys:
                await cache.set(key, VALUE)
                assert await cache.get("popular") == VALUE
            await until_within_limit(cluster)
            present = await present_keys(cluster, hosts[0], keys)
            assert 0.6 < len(present) * len(VALUE) * min(size, 2) / (size * LIMIT_BYTES) <= 1
            assert {*keys[-20:]} <= {*present}
            assert {*keys[:100]}.isdisjoint(present)
            assert await present_keys(cluster, hosts[-1], keys) == present
            # An evicted key keeps its version, so that an old compare-and-set cannot succeed.
            assert await cache.set(keys[0], 1) == 3
        assert await count_disk_evictions(cluster) == 0

    simulate(tmp_path, script)


def test_limit_applies_to_existing_data_and_spares_it_from_a_huge_value(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        (host,) = await cluster.start(1, "--capacity=10")
        keys = [f"key{number}" for number in range(300)]
        async with cluster.client() as cache:
            await cache.set_many(dict.fromkeys(keys, VALUE))
            await cluster.stop(host)
            cluster.flags.append(LIMIT_FLAG)
            host.start()
            await cluster.until_healthy()
            await until_within_limit(cluster)
            present = await present_keys(cluster, host, keys)
            assert 50 < len(present) < 100
            await cache.set("huge", "x" * 2 * LIMIT_BYTES)
        await until_within_limit(cluster)
        assert await present_keys(cluster, host, [*keys, "huge"]) == present

    simulate(tmp_path, script)


def test_popular_value_survives_while_all_values_are_cached(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        await cluster.start(1, LIMIT_FLAG, "--capacity=1000")
        async with cluster.client() as cache:
            await cache.set("popular", 1)
            for number in range(60):
                await cache.set(f"key{number}", VALUE * 4)
                await until_within_limit(cluster)
                assert await cache.get(f"key{number}") == VALUE * 4
                assert await cache.get("popular") == 1
            assert await cache.get("key0") is None

    simulate(tmp_path, script)


def test_lowering_the_limit_does_not_empty_a_cluster_with_backups(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        hosts = await cluster.start(3, "--capacity=10")
        keys = [f"key{number}" for number in range(500)]
        async with cluster.client() as cache:
            await cache.set_many(dict.fromkeys(keys, VALUE))
        cluster.flags.append(LIMIT_FLAG)
        for host in hosts:
            host.kill()
        cluster.start_all()
        await cluster.until_healthy()
        await until_within_limit(cluster)
        assert len(await present_keys(cluster, hosts[0], keys)) > 20  # About 135 values fit.

    simulate(tmp_path, script)


@pytest.mark.parametrize("size", [1, 3])
def test_nearly_full_disk_evicts_instead_of_rejecting_writes(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, size: int
) -> None:
    """Each value takes a page of 4 KiB, so the values would fill the disk below the limit."""
    value, keys = "x" * 2_100, [f"key{number}" for number in range(2_400)]

    async def script(cluster: Servers) -> None:
        cluster.create(size, "--store_bytes=6000000", "--capacity=10")
        for host in cluster.members:
            host.capacity_bytes = 8 << 20
        cluster.start_all()
        await cluster.until_healthy()
        # One node's evictions also free the others' space, so each warning comes and goes.
        readiness = dict.fromkeys(cluster.members, "")
        async with cluster.client() as cache:
            for start in range(0, len(keys), 100):
                await cache.set_many(dict.fromkeys(keys[start : start + 100], value))
                await asyncio.sleep(0.5)
                for host in cluster.members:
                    readiness[host] += str(await cluster.get(host, "/readyz"))
        present = await present_keys(cluster, host, keys[::10])
        assert keys[0] not in present
        assert present[-30:] == keys[::10][-30:]
        assert all("nearly full" in text for text in readiness.values())
        await asyncio.sleep(30)
        counts = re.findall(r"evicted (\d+) values .* lack of disk space", caplog.text)
        assert sum(map(int, counts)) == len(keys) - len(await present_keys(cluster, host, keys))
        assert await count_disk_evictions(cluster) == sum(map(int, counts))

    simulate(tmp_path, script)


async def count_disk_evictions(cluster: Servers) -> int:
    metrics = [await cluster.get(host, "/metrics") for host in cluster.members]
    return sum(each["disk_evictions"] for each in metrics)


async def start_with_values(cluster: Servers, disks_mib: list[int], count: int) -> list[str]:
    """Start a node on each disk, store `count` values of 100 kB, and return their keys."""
    cluster.create(len(disks_mib), "--store_bytes=500000000", "--capacity=10")
    for host, size_mib in zip(cluster.members, disks_mib, strict=True):
        host.capacity_bytes = size_mib << 20
    cluster.start_all()
    await cluster.until_healthy()
    keys = [f"key{number}" for number in range(count)]
    async with cluster.client() as cache:
        await cache.set_many(dict.fromkeys(keys, VALUE * 100))
    await asyncio.sleep(2)
    return keys


def test_gradually_filling_disk_hands_over_and_evicts_nothing(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        keys = await start_with_values(cluster, [20, 1_000, 1_000], 100)
        small, large, _ = cluster.members
        for free_mib in (6, 5, 4, 3, 1):
            assert small.capacity_bytes is not None
            small.capacity_bytes -= small.free_bytes() - (free_mib << 20)
            await asyncio.sleep(3)
        assert "other members store" in await readiness(cluster, small)
        assert await present_keys(cluster, large, keys) == keys

    simulate(tmp_path, script)


@pytest.mark.parametrize("is_peer_down", [False, True])
def test_filling_disk_rejects_no_write(tmp_path: Path, is_peer_down: bool) -> None:
    async def script(cluster: Servers) -> None:
        keys = await start_with_values(cluster, [20, 1_000, 1_000], 100)
        small, large, peer = cluster.members
        if is_peer_down:
            await cluster.stop(peer)
        for number in range(200):
            keys.append(f"new{number}")
            write = {"key": keys[-1], "value": VALUE * 100}
            status, body = await cluster.request(large, "/write", write)
            assert status == 200, body
            await asyncio.sleep(0.05)
        if is_peer_down:
            assert "values are evicted" in await readiness(cluster, small)
        else:
            assert "Enlarge the disk" in await readiness(cluster, small)
            assert await present_keys(cluster, large, keys) == keys

    simulate(tmp_path, script)


def test_keys_do_not_return_to_a_disk_whose_margin_they_would_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(usage, "RESTART_MARGIN", 0.8)  # A large margin without a large disk.
    caplog.set_level(logging.INFO)

    async def script(cluster: Servers) -> None:
        await start_with_values(cluster, [30, 1_000, 1_000], 120)
        await asyncio.sleep(20)
        assert "other members store" in await readiness(cluster, cluster.members[0])
        assert "taking back" not in caplog.text

    simulate(tmp_path, script)


@pytest.mark.full
@pytest.mark.parametrize("is_peer_down", [False, True])
def test_eviction_leaves_room_for_a_burst(tmp_path: Path, is_peer_down: bool) -> None:
    async def script(cluster: Servers) -> None:
        await start_with_values(cluster, [20, 20, 20], 150)
        host, _, peer = cluster.members
        if is_peer_down:
            await cluster.stop(peer)
        async with cluster.client() as cache:
            for number in range(100):
                await cache.set(f"new{number}", VALUE * 100)
                await asyncio.sleep(0.1)
        await asyncio.sleep(10)
        assert host.free_bytes() > 6 << 20

    simulate(tmp_path, script)


def test_restart_evicts_nothing_if_the_temporary_backups_fit(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        keys = await start_with_values(cluster, [20, 20, 20], 150)
        await cluster.stop(cluster.members[0])
        await asyncio.sleep(10)
        cluster.members[0].start()
        await cluster.until_healthy()
        assert await present_keys(cluster, cluster.members[0], keys) == keys

    simulate(tmp_path, script)


def test_single_node_refuses_memory_as_its_store_while_sqlite_has_keys(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        (host,), cluster.expects_refusals = await cluster.start(1), True
        await cluster.request(host, "/write", {"key": "a", "value": 1})
        await cluster.stop(host)
        cluster.flags.append("--store=memory")
        host.start()
        await asyncio.sleep(1)
        assert "not in memory" in cluster.refusals[0]

    simulate(tmp_path, script)
