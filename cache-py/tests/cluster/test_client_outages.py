"""The blocking `CacheClient`, in several threads, against real node processes that restart."""

import asyncio
import itertools
from pathlib import Path

import pytest

from cache_support.processes import argv, wait_for_backups
from mesi_cache import blocking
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
