"""Failover on real nodes, with exact bounds on virtual time (guarantees 3, 4, 8 and 11)."""

import asyncio
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from cache_support.simulated_disks import Host
from cache_support.simulated_servers import Servers, simulate, store_flags
from testkit.sim import seeds

pytestmark = [pytest.mark.sim, pytest.mark.full]

KEYS = [f"key{number}" for number in range(12)]  # Enough keys to cover every home.
LEASE_S = 2.0  # The default.
SINGLE_FAULTS = ("kill", "freeze", "isolate", "cut link", "cut one way")


async def write_all(cluster: Servers, host: Host, value: object) -> None:
    """Write every key through `host`. Each write must succeed without a retry."""
    replies = await asyncio.gather(
        *(cluster.request(host, "/write", {"key": key, "value": value}) for key in KEYS)
    )
    assert [status for status, _ in replies] == [200] * len(KEYS), replies


async def read_all(cluster: Servers, hosts: Sequence[Host]) -> set[Any]:
    """Return the values that `hosts` serve for the keys, with None for an absent key."""
    values = set()
    for host in hosts:
        async with cluster.client([host]) as cache:
            found = await cache.get_many(KEYS)
        values |= {found.get(key) for key in KEYS}
    return values


@pytest.mark.parametrize("seed", seeds(len(SINGLE_FAULTS)))
def test_all_keys_are_served_within_one_and_a_half_leases_of_a_fault(
    tmp_path: Path, seed: int
) -> None:
    async def script(cluster: Servers) -> None:
        loop, fault = cluster.loop, SINGLE_FAULTS[seed % len(SINGLE_FAULTS)]
        victim, *others = loop.rng.sample(await cluster.start(3), 3)
        await asyncio.sleep(loop.rng.uniform(0, LEASE_S))
        await write_all(cluster, victim, "before")
        assert await read_all(cluster, cluster.members) == {"before"}
        assert victim.process is not None
        match fault:
            case "kill":
                victim.kill()
            case "freeze":
                victim.process.pause()
            case "isolate":
                cluster.isolate(victim)
            case _:
                loop.net.blackhole_between(victim.name, others[0].name, one_way="way" in fault)
                others.append(victim)  # Both ends of a broken link must keep serving.
        deadline_s = loop.time() + 1.5 * LEASE_S
        await asyncio.gather(*(write_all(cluster, host, "during") for host in others))
        assert loop.time() <= deadline_s
        assert await read_all(cluster, others) == {"during"}
        if fault == "isolate":
            paths = ["/readyz", *(f"/read?key={key}" for key in KEYS)]
            assert {(await cluster.request(victim, path))[0] for path in paths} == {503}

    simulate(tmp_path, script, seed)


def test_idempotency_keys_survive_a_failover_and_a_lost_disk(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        async def increment_all(host: Host) -> None:
            async with cluster.client([host]) as cache:
                for key in KEYS:
                    assert await cache.incr(key, idempotency_key=key) == 1

        first, second, _ = await cluster.start(3)
        await increment_all(first)
        first.erase()
        await increment_all(second)
        first.start()
        await cluster.until_healthy()
        await increment_all(first)
        assert await read_all(cluster, cluster.members) == {1}

    simulate(tmp_path, script)


@pytest.mark.parametrize("store", ["", "memory"])
@pytest.mark.parametrize("seed", seeds(1))
def test_rolling_restart_fails_no_call_and_waits_for_no_lease(
    tmp_path: Path, store: str, seed: int
) -> None:
    async def script(cluster: Servers) -> None:
        loop, counts = cluster.loop, dict.fromkeys(KEYS, 0)

        async def increment_until(end: asyncio.Future[None], host: Host, key: str) -> None:
            while not end.done():
                started_s, counts[key] = loop.time(), counts[key] + 1
                status, body = await cluster.request(host, "/incr", {"key": key})
                assert (status, body.get("value")) == (200, counts[key]), body
                assert loop.time() - started_s < LEASE_S / 4
                await asyncio.sleep(loop.rng.uniform(0, 0.2))

        async def restart(host: Host) -> None:
            await cluster.stop(host)
            host.start()
            await cluster.until_healthy()

        hosts = await cluster.start(3, *store_flags(store))
        await asyncio.sleep(LEASE_S)  # A new member cannot know that it has granted no lease.
        for index, host in enumerate(hosts):
            end = asyncio.ensure_future(restart(host))
            await asyncio.gather(
                end, *(increment_until(end, hosts[index - 1], key) for key in KEYS)
            )
        async with cluster.client() as cache:
            assert await cache.get_many(KEYS) == counts

    simulate(tmp_path, script, seed)


@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_writes_in_flight_are_applied_once_when_their_node_vanishes(
    tmp_path: Path, fault: str
) -> None:
    async def script(cluster: Servers) -> None:
        async def write_round(number: int, count: int) -> None:
            key, batch = f"key{number}", [f"batch{number}:{index}" for index in range(4)]
            await asyncio.sleep(number * 0.002)  # The fault meets each writer in another call.
            assert await cache.incr(f"count{number}") == count
            assert await cache.add(key, 0)
            assert await cache.set(key, count) == 4 * count - 2
            assert await cache.touch(key, 600)
            assert await cache.delete(key)
            versions = await cache.set_many(dict.fromkeys(batch, count))
            assert versions == dict.fromkeys(batch, 2 * count - 1)
            assert await cache.delete_many(batch) == len(batch)

        def start_round(count: int) -> asyncio.Future[Any]:
            return asyncio.gather(*(write_round(number, count) for number in range(12)))

        victim, *_ = await cluster.start(3)
        process = victim.process
        assert process is not None
        async with cluster.client(timeout=10) as cache:
            await start_round(1)
            interrupted = start_round(2)
            await asyncio.sleep(0.022)
            (victim.kill if fault == "kill" else process.pause)()
            await interrupted
            (victim.start if fault == "kill" else process.resume)()
            await cluster.until_healthy()  # A resumed node has handled its old requests by now.
            await start_round(3)

    simulate(tmp_path, script)


def test_two_nodes_serve_all_keys_after_the_whole_cluster_was_killed(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        first, *others = await cluster.start(3)
        await write_all(cluster, first, "kept")
        for host in cluster.members:
            host.kill()
        for host in others:
            host.start()
        await cluster.until_healthy(others)
        assert await read_all(cluster, others) == {"kept"}

    simulate(tmp_path, script)


def test_node_with_a_lost_disk_accepts_no_write_while_its_peers_are_down(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        first, *others = await cluster.start(3)
        await write_all(cluster, first, "kept")
        for host in others:
            host.kill()
        first.erase()
        first.start()
        await asyncio.sleep(1)
        assert "majority" in " ".join((await cluster.get(first, "/readyz"))["warnings"])
        for key in KEYS:
            status, body = await cluster.request(first, "/write", {"key": key, "value": 1})
            assert (status, body["definite"]) == (503, True)
        cluster.start_all()
        await cluster.until_healthy()
        assert await read_all(cluster, cluster.members) == {"kept"}

    simulate(tmp_path, script)


def test_cluster_switches_between_one_and_two_copies(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        async def restart_all_with(*flags: str) -> None:
            cluster.flags = list(flags)
            for host in cluster.members:
                await cluster.stop(host)
                host.start()
                await cluster.until_ready(host)

        first, second, third = await cluster.start(3, "--copies=1")
        await write_all(cluster, first, "old")
        await restart_all_with()  # Each node remembers the setting.
        await asyncio.sleep(LEASE_S)
        assert (await cluster.get(first, "/members"))["backups"]["state"] == "off"
        await restart_all_with("--copies=2")
        await cluster.until_healthy()
        second.kill()
        assert await read_all(cluster, [first, third]) == {"old"}
        await write_all(cluster, first, "new")
        second.start()
        await cluster.until_healthy()
        await restart_all_with("--copies=1")
        await cluster.until_healthy()
        assert await read_all(cluster, cluster.members) == {"new"}

    simulate(tmp_path, script)


@pytest.mark.parametrize(("size", "copies"), [(2, 1), (3, 1), (3, 2)])
def test_outdated_data_directory_is_never_served(tmp_path: Path, size: int, copies: int) -> None:
    async def script(cluster: Servers) -> None:
        first, *_, last = await cluster.start(size, f"--copies={copies}")
        await write_all(cluster, first, "old")
        await cluster.stop(last)
        copy = shutil.copytree(last.directory, tmp_path / "copy")
        last.start()
        await cluster.until_healthy()
        await write_all(cluster, first, "new")
        last.kill()
        original = last.directory
        last.restore(copy)
        last.start()
        await asyncio.sleep(0.11)  # The node listens once the clock has passed its epoch.
        if copies == 1:
            await asyncio.sleep(2)  # The cached copies expire.
            for host in cluster.members:
                status, body = await cluster.request(
                    host, f"/read?key={cluster.keys_at(last, 1)[0]}"
                )
                assert status == 503
                assert "outdated" in body["reason"]
            last.restore(original)
            last.start()
        await cluster.until_healthy()
        assert await read_all(cluster, cluster.members) == {"new"}
        assert (last.directory / "outdated" / "memory.db").exists() == (copies == 2)
        # An ordinary restart must not be mistaken for another change of the directory.
        await write_all(cluster, first, "newest")
        last.kill()
        last.start()
        await cluster.until_ready(last)
        assert await read_all(cluster, cluster.members) == {"newest"}

    simulate(tmp_path, script)
