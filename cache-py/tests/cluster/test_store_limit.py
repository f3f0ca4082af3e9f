"""The limit on stored data, `--store_bytes`, on real processes (guarantee 9)."""

from __future__ import annotations

from pathlib import Path

import pytest

from cache_support.processes import LONG_LEASE, argv, get_json, until, wait_for_backups
from mesi_cache import CacheClient
from testkit.cluster import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.full]
LIMIT_BYTES = 100_000
VALUE = "x" * 1_000


async def wait_until_within_limit(cluster: Cluster) -> None:
    async def is_within_limit(index: int) -> bool:
        return (await get_json(cluster, index, "/metrics"))["stored_bytes"] <= LIMIT_BYTES

    for index in range(cluster.size):
        await until(lambda i=index: is_within_limit(i), f"node {index} is within the limit")


async def present_keys(cluster: Cluster, index: int, keys: list[str]) -> list[str]:
    async with cluster.client(index) as client:
        results = (await client.post("/mread", {"keys": keys})).json["results"]
    assert all(result.get("error") != "Unavailable" for result in results), results
    return [key for key, result in zip(keys, results, strict=True) if "value" in result]


@pytest.mark.parametrize(("size", "store"), [(1, "memory"), (1, ""), (3, "")])
async def test_least_recently_used_values_are_evicted_on_all_nodes(
    tmp_path: Path, size: int, store: str
) -> None:
    flags = argv(f"--store_bytes={LIMIT_BYTES}", f"--store={store}", LONG_LEASE)
    keys = [f"key{number}" for number in range(400)]
    async with Cluster(flags, size, root=tmp_path) as cluster, cluster.client(0) as client:
        await wait_for_backups(cluster, "in_sync" if size == 3 else "off")
        await client.post("/write", {"key": "popular", "value": VALUE})
        for key in keys:
            assert (await client.post("/write", {"key": key, "value": VALUE})).status == 200
            assert (await client.get("/read?key=popular")).status == 200
        await wait_until_within_limit(cluster)
        present = await present_keys(cluster, 0, keys)
        copies = min(size, 2)
        assert 0.6 < len(present) * len(VALUE) * copies / (size * LIMIT_BYTES) <= 1
        assert {*keys[-20:]} <= {*present}
        assert {*keys[:100]}.isdisjoint(present)
        assert await present_keys(cluster, size - 1, keys) == present
        # An evicted key keeps its version, so that an old compare-and-set cannot succeed.
        assert (await client.post("/write", {"key": keys[0], "value": 1})).json["version"] == 3


async def test_limit_applies_to_existing_data_and_spares_it_from_a_huge_value(
    tmp_path: Path,
) -> None:
    keys = [f"key{number}" for number in range(300)]
    async with Cluster(argv(), 1, root=tmp_path) as cluster:
        async with cluster.client(0) as client:
            await client.post("/mwrite", {"items": [{"key": key, "value": VALUE} for key in keys]})
        await cluster.nodes[0].terminate()
        cluster.nodes[0].argv.append(f"--store_bytes={LIMIT_BYTES}")
        await cluster.start_all()
        await wait_until_within_limit(cluster)
        present = await present_keys(cluster, 0, keys)
        assert 50 < len(present) < 100
        async with cluster.client(0) as client:
            await client.post("/write", {"key": "huge", "value": "x" * 2 * LIMIT_BYTES})
        await wait_until_within_limit(cluster)
        assert await present_keys(cluster, 0, [*keys, "huge"]) == present


async def test_popular_value_survives_while_all_values_are_cached(tmp_path: Path) -> None:
    flags = argv(f"--store_bytes={LIMIT_BYTES}", "--capacity=1000")
    async with (
        Cluster(flags, 1, root=tmp_path) as cluster,
        CacheClient(cluster.urls) as cache,
    ):
        await cache.set("popular", 1)
        for number in range(60):
            await cache.set(f"key{number}", VALUE * 4)
            await wait_until_within_limit(cluster)
            assert await cache.get(f"key{number}") == VALUE * 4
            assert await cache.get("popular") == 1
        assert await cache.get("key0") is None


async def test_lowering_the_limit_does_not_empty_a_cluster_with_backups(tmp_path: Path) -> None:
    keys = [f"key{number}" for number in range(500)]
    async with Cluster(argv(LONG_LEASE), 3, root=tmp_path) as cluster:
        await wait_for_backups(cluster, "in_sync")
        async with cluster.client(0) as client:
            await client.post("/mwrite", {"items": [{"key": key, "value": VALUE} for key in keys]})
        for node in cluster.nodes:
            node.kill()
            node.argv.append(f"--store_bytes={LIMIT_BYTES}")
        await cluster.start_all()
        await wait_for_backups(cluster, "in_sync")
        await wait_until_within_limit(cluster)
        assert len(await present_keys(cluster, 0, keys)) > 20  # About 135 values fit.
