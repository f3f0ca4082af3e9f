"""The order of eviction under `--store_bytes`, with real nodes on virtual time (guarantee 9)."""

import asyncio
import shutil
from pathlib import Path

import pytest

from cache_support.simulated_workers import Worker, Workers, nodes, until
from mesi_cache import CacheNode
from mesi_cache.node import eviction
from testkit.sim.streams import StreamLoop

pytestmark = pytest.mark.full

FIXTURE = Path(__file__).parents[1] / "fixtures" / "last_uses.tar.xz"
VALUE = "x" * 900
LIMIT_BYTES = 60_000  # About 59 values on one node, and 88 on three nodes with backups.


def keys(prefix: str, count: int) -> list[str]:
    return [f"{prefix}:{number}" for number in range(count)]


async def write(worker: Worker, names: list[str], ttl: float | None = None) -> None:
    for name in names:
        await worker.call(worker.cache.set(name, VALUE, ttl=ttl))
    await asyncio.sleep(1)  # Let the eviction finish.


async def present(worker: Worker, names: list[str]) -> list[str]:
    return list(await worker.call(worker.cache.get_many(names)))


async def wait_for_backups(cluster: list[Worker]) -> None:
    def is_in_sync(worker: Worker) -> bool:
        status = worker.cache.status()
        return status["ready"] and (len(cluster) == 1 or status["backups"]["state"] == "in_sync")

    await asyncio.sleep(0.5)
    await until(lambda: all(map(is_in_sync, cluster)), "the backups are in sync")


async def start_cluster(workers: Workers, size: int, root: Path, **flags: object) -> list[Worker]:
    caches = nodes(size, root, store_bytes=LIMIT_BYTES, **flags)
    cluster = [await workers.start(cache) for cache in caches]
    await wait_for_backups(cluster)
    return cluster


async def restart_each(cluster: list[Worker]) -> None:
    for worker in cluster:
        await worker.call(worker.cache.stop())
        await asyncio.sleep(2)  # The other nodes copy its keys meanwhile.
        await worker.call(worker.cache.start())
        await wait_for_backups(cluster)


@pytest.mark.parametrize(("size", "store"), [(1, None), (3, None), (3, "memory")])
def test_order_survives_restarts(
    workers: Workers, tmp_path: Path, size: int, store: str | None
) -> None:
    async def main(loop: StreamLoop) -> None:
        cluster = await start_cluster(workers, size, tmp_path, store=store)
        old, recent = keys("page", 15 + 15 * size), keys("cart", 10)
        await write(cluster[0], [*old, *recent])
        await restart_each(cluster)
        await write(cluster[0], keys("new", 40))
        assert await present(cluster[0], recent) == recent
        remaining, home = await present(cluster[0], old), cluster[0].cache.home
        assert len(remaining) < len(old)
        for worker in cluster:  # Each home orders its own keys.
            is_present = [key in remaining for key in old if home(key) == worker.cache.url]
            assert is_present == sorted(is_present)

    workers.run(main, seed=1)


def test_order_survives_a_handover(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        stays, leaves = await asyncio.gather(
            *map(workers.start, nodes(2, tmp_path, store_bytes=LIMIT_BYTES))
        )
        old, recent = keys("page", 40), keys("cart", 10)
        await write(stays, [*old, *recent])
        node = stays.cache._member.require_node()
        await stays.call(node.membership.request_change("leave", leaves.cache.url, lost=False))
        await until(lambda: node.membership.describe().version == 3, "the handover is complete")
        await write(stays, keys("new", 30))
        assert await present(stays, [*old[:15], *old[-5:], *recent]) == [*old[-5:], *recent]

    workers.run(main, seed=2)


def test_stored_order_is_recovered(workers: Workers, tmp_path: Path) -> None:
    """The fixture is from a node that was killed while the `cart` keys were only in its log."""
    shutil.unpack_archive(FIXTURE, tmp_path)
    names = [*keys("view", 10), *keys("page", 10), *keys("cart", 10)]
    workers.clock_behind_s = -60

    async def main(loop: StreamLoop) -> None:
        cache = CacheNode("127.0.0.1:1", data_dir=tmp_path / "0", store_bytes=16_000)
        worker = await workers.start(cache)
        await asyncio.sleep(1)
        assert await present(worker, names) == names[-15:]

    workers.run(main, seed=3)


@pytest.mark.parametrize("size", [1, 3])
def test_expired_values_go_first(workers: Workers, tmp_path: Path, size: int) -> None:
    async def main(loop: StreamLoop) -> None:
        cluster = await start_cluster(workers, size, tmp_path)
        live, new = keys("live", 20), keys("new", 25 + 5 * size)
        await write(cluster[0], live)
        await write(cluster[0], keys("brief", 20 + 10 * size), ttl=2)
        await restart_each(cluster[:1] if size == 1 else [])
        await asyncio.sleep(2)
        await write(cluster[0], new)
        assert await present(cluster[0], [*live, *new]) == [*live, *new]

    workers.run(main, seed=4)


def test_restart_evicts_nothing_but_a_long_absence_does(
    workers: Workers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(eviction, "RESTART_GRACE_MS", 5_000)

    async def main(loop: StreamLoop) -> None:
        cluster = await start_cluster(workers, 3, tmp_path)
        names = keys("page", 75)
        await write(cluster[0], names)
        await restart_each(cluster)
        assert await present(cluster[0], names) == names
        await cluster[2].call(cluster[2].cache.stop())
        await asyncio.sleep(7)
        assert all(worker.cache.metrics()["stored_bytes"] <= LIMIT_BYTES for worker in cluster[:2])

    workers.run(main, seed=5)
