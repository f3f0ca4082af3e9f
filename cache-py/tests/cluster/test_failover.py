"""Failover to the backups on real processes (guarantees 3, 4 and 8).

Each test checks that all keys are served while its fault still holds. How long that takes is
asserted on the virtual clock, in `tests/sim/test_node_failover.py`.
"""

import asyncio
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


async def post(cluster: Cluster, index: int, path: str, body: object) -> Reply:
    """Send a write to node `index`, and repeat it for as long as the node returns 503."""

    async def attempt() -> Reply | None:
        async with cluster.client(index) as client:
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
