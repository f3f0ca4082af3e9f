"""`CacheClient` against real node processes that restart or freeze."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path

import pytest

from cache_support.load import killed, paused
from cache_support.processes import argv, until, wait_connected, wait_for_backups
from mesi_cache import CacheClient, CacheUnavailable, blocking
from mesi_cache.core.placement import Placement
from testkit.cluster import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.full]


def exercise(cache: blocking.CacheClient, name: str, number: int) -> None:
    """Make one call of each kind, without idempotency keys, and check the results."""
    keys = [f"{name}:{index}" for index in range(6)]
    key = keys[number % len(keys)]
    cache.set_many(dict.fromkeys(keys, number))
    assert cache.incr(key) == cache.get(key) == number + 1
    cache.set(key, number)
    assert cache.touch(key, 600)
    assert cache.get_many(keys) == dict.fromkeys(keys, number)
    assert cache.delete(key)
    assert cache.clear(f"{name}:") == len(keys) - 1


async def test_rolling_restart_fails_no_call(tmp_path: Path) -> None:
    async with Cluster(argv("--lease_ms=2000"), 3, root=tmp_path) as cluster:
        await wait_for_backups(cluster)
        is_finished = False

        def call_until_finished(name: str) -> int:
            for number in itertools.count():
                exercise(cache, name, number)
                if is_finished:
                    break
            return number

        with blocking.CacheClient(cluster.urls, timeout=30) as cache:
            callers = asyncio.gather(*(asyncio.to_thread(call_until_finished, n) for n in "ab"))
            try:
                for index in range(3):
                    assert await cluster.nodes[index].terminate() == 0
                    cluster.start(index)
                    await cluster.ready(index)
                    await wait_for_backups(cluster)
            finally:
                is_finished = True
                rounds = await callers
        assert min(rounds) > 0


@pytest.mark.parametrize("fault", [killed, paused])
async def test_writes_in_flight_are_applied_once_when_their_node_vanishes(
    tmp_path: Path, fault: Callable[[Cluster, int], AbstractAsyncContextManager[object]]
) -> None:
    rounds = dict.fromkeys(range(8), 0)
    is_finished = False

    async def write_until_finished(number: int) -> None:
        key, batch = f"key{number}", [f"batch{number}:{index}" for index in range(4)]
        while not is_finished:
            count = rounds[number] + 1
            assert await cache.incr(f"count{number}") == count
            assert await cache.add(key, 0)
            assert await cache.set(key, count) == 4 * count - 2
            assert await cache.touch(key, 600)
            assert await cache.delete(key)
            versions = await cache.set_many(dict.fromkeys(batch, count))
            assert versions == dict.fromkeys(batch, 2 * count - 1)
            assert await cache.delete_many(batch) == len(batch)
            rounds[number] = count

    async def wait_for_two_rounds() -> None:
        before = dict(rounds)

        async def has_advanced() -> bool:
            return all(rounds[number] > before[number] + 1 for number in rounds)

        await until(has_advanced, "every writer has completed a round")

    async with Cluster(argv("--lease_ms=2000"), 3, root=tmp_path) as cluster:
        await wait_for_backups(cluster)
        async with CacheClient(cluster.urls, timeout=30) as cache, asyncio.TaskGroup() as group:
            for number in rounds:
                group.create_task(write_until_finished(number))
            await wait_for_two_rounds()
            async with fault(cluster, 0):
                await wait_for_two_rounds()
            await wait_for_backups(cluster)  # A resumed node has handled its old requests by now.
            await wait_for_two_rounds()
            is_finished = True


async def test_frozen_home_without_backup_is_waited_for_once(tmp_path: Path) -> None:
    async with Cluster(argv("--copies=1"), 3, root=tmp_path) as cluster:
        await wait_connected(cluster)
        placement = Placement(cluster.urls)
        keys = (f"key{number}" for number in itertools.count())
        key = next(key for key in keys if placement.home(key) == cluster.urls[0])
        async with CacheClient(cluster.urls, timeout=3) as cache:
            await cache.set(key, 1)
            cluster.pause(0)

            async def is_rejected_by_healthy_nodes_only() -> bool:
                try:
                    await cache.get(key)
                except CacheUnavailable as error:
                    return f"{cluster.urls[0]}: " not in str(error)  # It lists each node tried.
                return False

            await until(is_rejected_by_healthy_nodes_only, "the client avoids the frozen node")
            cluster.resume(0)

            async def is_served() -> bool:
                with suppress(CacheUnavailable):
                    return bool(await cache.get(key) == 1)
                return False

            await until(is_served, "the key is served again")
