"""Failover to the backups on real processes (guarantees 3, 4 and 8).

Each test checks that all keys are served while its fault still holds. How long that takes is
asserted on the virtual clock, in the simulation.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from cache_support.load import isolated, killed, paused, running_load
from cache_support.processes import argv, get_json, until, wait_for_backups
from testkit.cluster import Cluster, Reply, namespaces_unavailable

pytestmark = [pytest.mark.cluster, pytest.mark.full]
KEYS = [f"key{number}" for number in range(24)]
ALL = (0, 1, 2)


async def post(cluster: Cluster, index: int, path: str, body: object, **headers: str) -> Reply:
    """Send a write to node `index`, and repeat it for as long as the node returns 503."""

    async def attempt() -> Reply | None:
        async with cluster.client(index, headers) as client:
            reply = await client.post(path, body)
        return reply if isinstance(reply, Reply) and reply.status != 503 else None

    reply: Reply = await until(attempt, f"node {index} serves {path} {body}")
    return reply


async def write_all(cluster: Cluster, index: int, value: object) -> None:
    replies = await asyncio.gather(
        *(post(cluster, index, "/write", {"key": key, "value": value}) for key in KEYS)
    )
    assert [reply.status for reply in replies] == [200] * len(KEYS)


async def read_all(cluster: Cluster, index: int) -> list[Any]:
    """Return the value of each key as node `index` serves it, with None for an absent key."""

    async def attempt(key: str) -> Reply | None:
        async with cluster.client(index) as client:
            reply = await client.get(f"/read?key={key}")
        return reply if isinstance(reply, Reply) and reply.status != 503 else None

    replies = await asyncio.gather(
        *(until(lambda key=key: attempt(key), f"node {index} serves {key}") for key in KEYS)
    )
    return [reply.json["value"] if reply.status == 200 else None for reply in replies]


async def assert_all_read(cluster: Cluster, nodes: Iterable[int], value: object) -> None:
    for index in nodes:
        assert await read_all(cluster, index) == [value] * len(KEYS)


def swap_directories(first: Path, second: Path) -> None:
    """Exchange two directories, of which the second need not exist."""
    spare = first.rename(first.with_name("swap"))
    if second.exists():
        second.rename(first)
    spare.rename(second)


def others(victim: int) -> list[int]:
    return [index for index in ALL if index != victim]


async def test_all_keys_are_served_while_one_node_is_killed_frozen_or_cut_off(
    tmp_path: Path,
) -> None:
    async with Cluster(argv(), 3, root=tmp_path, proxied=("http",)) as cluster:
        for victim, fault in enumerate((killed, paused, isolated)):
            await wait_for_backups(cluster)
            await write_all(cluster, victim, f"before {victim}")
            await assert_all_read(cluster, [victim], f"before {victim}")
            async with fault(cluster, victim):
                await assert_all_read(cluster, others(victim), f"before {victim}")
                await write_all(cluster, others(victim)[0], f"during {victim}")
                await wait_for_backups(cluster, nodes=others(victim))
                ready = await until(
                    partial(get_json, cluster, others(victim)[0], "/readyz"), "the node is ready"
                )
                assert f"node{'ABC'[victim]}" in " ".join(ready["warnings"])
                if fault is isolated:
                    async with cluster.client(victim) as client:
                        replies = [await client.get(f"/read?key={key}") for key in KEYS]
                        replies.append(await client.get("/readyz"))
                    assert {reply.status for reply in replies} == {503}
            await assert_all_read(cluster, ALL, f"during {victim}")


async def test_both_ends_of_a_cut_link_serve_all_keys(tmp_path: Path) -> None:
    async with Cluster(argv(), 3, root=tmp_path, proxied=("http",)) as cluster:
        await wait_for_backups(cluster)
        cluster.blackhole(0, 1)
        for index in ALL:
            await write_all(cluster, index, index)
            await assert_all_read(cluster, ALL, index)


async def test_idempotency_keys_and_expiry_times_survive_a_failover(tmp_path: Path) -> None:
    async def increment_all(index: int) -> list[Any]:
        return [
            (await post(cluster, index, "/incr", {"key": key}, **{"Idempotency-Key": key})).json
            for key in KEYS
        ]

    async def is_absent(key: str) -> bool:
        async with cluster.client(2) as client:
            return (await client.get(f"/read?key={key}")).status == 404

    async with Cluster(argv(), 3, root=tmp_path) as cluster:
        await wait_for_backups(cluster)
        first_responses = await increment_all(0)
        for key in KEYS:
            await post(cluster, 0, "/write", {"key": f"brief-{key}", "value": 1, "ttl_ms": 300})
        async with killed(cluster, 0):
            assert await increment_all(1) == first_responses
            for key in KEYS:
                await until(lambda key=key: is_absent(f"brief-{key}"), "the value has expired")
            shutil.rmtree(cluster.views[0].data_dir)
        await wait_for_backups(cluster)
        assert await increment_all(0) == first_responses
        await assert_all_read(cluster, ALL, 1)


@pytest.mark.parametrize("store", ["", "memory"])
async def test_rolling_restart_fails_no_call_and_loses_no_value(tmp_path: Path, store: str) -> None:
    target, counts = 0, dict.fromkeys(KEYS, 0)
    is_running, requests_in_flight = True, asyncio.Lock()

    async def increment_forever() -> None:
        while is_running:
            async with requests_in_flight, cluster.client(target) as client:
                for key in KEYS:
                    reply = await client.post("/incr", {"key": key})
                    counts[key] += 1
                    assert (reply.status, reply.json.get("value")) == (200, counts[key]), reply

    async with Cluster(argv(f"--store={store}", "--lease_ms=2000"), 3, root=tmp_path) as cluster:
        await wait_for_backups(cluster)
        async with asyncio.TaskGroup() as group:
            group.create_task(increment_forever())
            for index in ALL:
                async with requests_in_flight:
                    target = others(index)[0]
                assert await cluster.nodes[index].terminate() == 0
                cluster.start(index)
                await until(lambda i=index: get_json(cluster, i, "/readyz"), "the node is ready")
            is_running = False
        assert await read_all(cluster, 2) == list(counts.values())


async def test_two_nodes_serve_all_keys_after_the_whole_cluster_was_killed(tmp_path: Path) -> None:
    async with Cluster(argv(), 3, root=tmp_path) as cluster:
        await wait_for_backups(cluster)
        await write_all(cluster, 0, "kept")
        cluster.power_cut()
        cluster.start(1)
        cluster.start(2)
        await assert_all_read(cluster, (1, 2), "kept")


async def test_node_with_a_lost_disk_accepts_no_write_while_its_peers_are_down(
    tmp_path: Path,
) -> None:
    async with Cluster(argv(), 3, root=tmp_path) as cluster:
        await wait_for_backups(cluster)
        await write_all(cluster, 0, "kept")
        cluster.power_cut()
        shutil.rmtree(cluster.views[0].data_dir)
        cluster.start(0)
        ready = await until(lambda: get_json(cluster, 0, "/readyz"), "the node has started")
        assert "majority" in " ".join(ready["warnings"])
        async with cluster.client(0) as client:
            replies = [await client.post("/write", {"key": key, "value": 1}) for key in KEYS]
        assert {(reply.status, reply.json["definite"]) for reply in replies} == {(503, True)}
        cluster.start(1)
        cluster.start(2)
        await assert_all_read(cluster, ALL, "kept")


async def test_cluster_switches_between_one_and_two_copies(tmp_path: Path) -> None:
    async def restart_all_with(*flags: str) -> None:
        for index in ALL:
            await cluster.nodes[index].terminate()
            cluster.nodes[index].argv = argv(*flags)(cluster.views[index])
            cluster.start(index)
            await until(lambda i=index: get_json(cluster, i, "/readyz"), "the node is ready")

    async with Cluster(argv("--copies=1"), 3, root=tmp_path) as cluster:
        await write_all(cluster, 0, "old")
        await restart_all_with()  # Each node remembers the setting.
        await wait_for_backups(cluster, "off")
        await restart_all_with("--copies=2")
        await wait_for_backups(cluster)
        async with killed(cluster, 1):
            await assert_all_read(cluster, others(1), "old")
            await write_all(cluster, 0, "new")
        await wait_for_backups(cluster)
        await restart_all_with("--copies=1")
        await wait_for_backups(cluster, "off")
        await assert_all_read(cluster, ALL, "new")


async def test_removing_a_lost_member_keeps_its_keys(tmp_path: Path) -> None:
    async with Cluster(argv(), 3, root=tmp_path) as cluster:
        await wait_for_backups(cluster)
        await write_all(cluster, 0, "kept")
        cluster.kill(2)
        reply = await post(cluster, 0, "/admin/leave", {"addr": "nodeC", "lost": True})
        assert reply.status == 202, reply
        await assert_all_read(cluster, (0, 1), "kept")
        await wait_for_backups(cluster, "off", nodes=(0, 1))


@pytest.mark.parametrize(("size", "copies"), [(2, 1), (3, 1), (3, 2)])
async def test_outdated_data_directory_is_never_served(
    tmp_path: Path, size: int, copies: int
) -> None:
    async def restart_last_node_from(directory: Path) -> None:
        await node.terminate()
        swap_directories(data_dir, directory)
        cluster.start(size - 1)

    async with Cluster(argv(f"--copies={copies}"), size, root=tmp_path) as cluster:
        node, data_dir = cluster.nodes[size - 1], cluster.views[size - 1].data_dir
        await wait_for_backups(cluster, "in_sync" if copies == 2 else "off")
        await write_all(cluster, 0, "old")
        await restart_last_node_from(tmp_path / "other")
        await until(lambda: get_json(cluster, size - 1, "/readyz"), "the node is ready")
        await write_all(cluster, 0, "new")
        await restart_last_node_from(tmp_path / "other")
        for index in range(size):
            assert {*await read_all(cluster, index)} == ({"new"} if copies == 2 else {"new", None})
        ready = await until(lambda: get_json(cluster, size - 1, "/readyz"), "the node is ready")
        assert str(data_dir / "outdated") in " ".join(ready["warnings"])
        assert (data_dir / "outdated" / "memory.db").exists()
        # An ordinary restart must not be mistaken for another change of the directory.
        await write_all(cluster, 0, "newest")
        cluster.kill(size - 1)
        cluster.start(size - 1)
        await assert_all_read(cluster, range(size), "newest")


@pytest.mark.skipif(namespaces_unavailable() is not None, reason=str(namespaces_unavailable()))
async def test_histories_are_linearizable_when_packets_vanish(tmp_path: Path) -> None:
    async with Cluster(argv(), 3, root=tmp_path, namespaces=True) as cluster:
        await wait_for_backups(cluster)
        async with running_load(cluster, 0) as load:
            for inject, serving in (
                (lambda: cluster.blackhole(0), (1, 2)),
                (lambda: cluster.partition({1}, {0, 2}, silent=True), (0, 2)),
                (lambda: cluster.blackhole(0, 2), ALL),
                (lambda: cluster.lose_packets(2, percent=3), ALL),
            ):
                await load.wait_for_requests(100)
                inject()
                await write_all(cluster, serving[0], 1)
                await load.wait_for_requests(100)
                cluster.heal()
                await wait_for_backups(cluster)
