"""The delay of a `CacheClient` after one node has frozen, in virtual time (guarantee 8)."""

import asyncio
from pathlib import Path

import pytest

from cache_support.simulated_servers import Servers, simulate
from testkit.sim import seeds

pytestmark = [pytest.mark.sim, pytest.mark.full]

FAILOVER_S = 3.0  # One and a half leases.


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize("seed", seeds(6))
def test_consecutive_writes_wait_once_for_a_frozen_node(
    tmp_path: Path, seed: int, is_batch: bool
) -> None:
    async def script(cluster: Servers) -> None:
        loop, hosts = cluster.loop, await cluster.start(3)
        victim = hosts[seed % 3]
        # The victim is the backup of some of the other homes' keys. Its own key comes last.
        others = [key for host in hosts if host is not victim for key in cluster.keys_at(host, 3)]
        keys = [*loop.rng.sample(others, len(others)), *cluster.keys_at(victim, 1)]
        async with cluster.client() as cache:
            for key in keys:
                await cache.set(key, 1)
            await asyncio.sleep(loop.rng.uniform(0, 3))
            assert victim.process is not None
            victim.process.pause()
            deadline_s = loop.time() + FAILOVER_S
            for key in keys:
                await (cache.set_many({key: 2}) if is_batch else cache.set(key, 2))
            assert loop.time() <= deadline_s
            assert await cache.get_many(keys) == dict.fromkeys(keys, 2)

    simulate(tmp_path, script, seed)
