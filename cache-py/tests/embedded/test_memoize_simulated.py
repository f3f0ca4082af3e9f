"""Memoized functions under simulated faults never return a result older than an invalidation."""

import asyncio
import shutil
from collections import Counter
from pathlib import Path
from random import Random
from typing import Any

import pytest

from cache_support.simulated_workers import Workers, nodes, until
from cache_support.simulated_world import World, record_call
from mesi_cache import CacheNode, CacheUnavailable
from testkit.checkers.linearizable import Register, check
from testkit.history import History
from testkit.sim.driver import seeds
from testkit.sim.streams import StreamLoop

pytestmark = pytest.mark.full

KEYS = "abc"


class Source:
    """A database that the clients read through the cache."""

    def __init__(self, world: World) -> None:
        self.newest = dict.fromkeys(KEYS, 0)
        self.reads = 0
        self._world = world

    def memoized(self, cache: CacheNode, **options: Any) -> Any:
        async def load(key: str) -> int:
            self.reads += 1
            value = self.newest[key]
            await asyncio.sleep(self._world.rng.choice((0, 0.001, 0.05, 2)))
            if self._world.rng.random() < 0.05:
                raise LookupError(key)
            return value

        ttl = self._world.rng.choice((None, 0.3))
        return cache.memoize(prefix="load", ttl=ttl, **options)(load)


@pytest.mark.sim
@pytest.mark.parametrize("rerun_after_s", [30, 0.03])
def test_no_stale_result_after_invalidation(
    workers: Workers, tmp_path: Path, rerun_after_s: float
) -> None:
    """Results must also be fresh while an outage makes calls bypass the cache."""
    coverage: Counter[str] = Counter()

    def run_seed(seed: int) -> None:
        async def main(loop: StreamLoop) -> None:
            world = World(workers, loop, Random(seed), tmp_path / str(seed))
            world.coverage = coverage
            source, rng = Source(world), world.rng
            invalidated = dict.fromkeys(KEYS, 0)

            async def read_or_invalidate(load: Any, key: str) -> None:
                if rng.random() < 0.1:
                    source.newest[key] += 1
                    value = source.newest[key]
                    await load.invalidate(key)
                    invalidated[key] = max(invalidated[key], value)
                    coverage["invalidated"] += 1
                else:
                    min_value = invalidated[key]
                    value = await load(key)
                    assert min_value <= value <= source.newest[key], f"SEED {seed}: {key}"
                    coverage["read"] += 1

            async def client(cache: CacheNode, _: str) -> None:
                load = source.memoized(cache, rerun_after=rerun_after_s)
                while True:
                    try:
                        async with asyncio.timeout(rng.choice((None, None, 0.001, 0.5))):
                            await read_or_invalidate(load, rng.choice(KEYS))
                    except (CacheUnavailable, TimeoutError, LookupError) as error:
                        coverage[type(error).__name__] += 1
                    await asyncio.sleep(rng.choice((0, 0.001, 0.1, 0.3)))

            world.client = client
            await world.run()
            coverage["computed"] += source.reads

        workers.run(main, seed)

    for seed in seeds(8):
        run_seed(seed)
        shutil.rmtree(tmp_path / str(seed))
    assert coverage["read"] > coverage["computed"] > 0
    for event in ("invalidated", "_kill", "_close", "TimeoutError", "LookupError"):
        assert coverage[event], f"no seed covered {event}"


@pytest.mark.sim
def test_results_are_linearizable_without_faults(workers: Workers, tmp_path: Path) -> None:
    def run_seed(seed: int) -> History:
        async def main(loop: StreamLoop) -> History:
            history = History(clock=lambda: round(loop.time() * 1e6))
            world = World(workers, loop, Random(seed), tmp_path / str(seed), faults=False)
            source, rng = Source(world), world.rng

            async def invalidate(load: Any, key: str) -> None:
                try:
                    await load.invalidate(key)
                except CacheUnavailable as error:
                    # The slowest network causes outages even without a fault. The source has
                    # already changed, so a miss can return the new value despite this failure.
                    error.definite = False
                    raise

            async def client(cache: CacheNode, name: str) -> None:
                load = source.memoized(cache)
                await asyncio.sleep(1)  # Wait for the nodes to connect.
                while True:
                    key = rng.choice(KEYS)
                    if rng.random() < 0.1:
                        source.newest[key] += 1
                        operation = history.invoke(name, "write", key, source.newest[key])
                        await record_call(world, history, operation, invalidate(load, key))
                    else:
                        operation = history.invoke(name, "read", key)
                        try:
                            await record_call(world, history, operation, load(key))
                        except LookupError:
                            history.fail(operation)
                    await asyncio.sleep(rng.choice((0, 0.001, 0.1, 0.3)))

            world.client = client
            await world.run()
            return history

        return workers.run(main, seed)

    for seed in seeds(2):
        verdict = check(run_seed(seed), Register(default=0))
        assert verdict.valid, f"SEED {seed}: {verdict}"


def test_function_runs_only_after_claim_is_stored(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        one, two = [await workers.start(cache) for cache in nodes(2, tmp_path)]
        await until(lambda: bool(one.cache.status()["peers_connected"]), "the nodes are connected")
        value = "old"

        async def load(i: int) -> str:
            return value

        local, remote = (worker.cache.memoize(prefix="f")(load) for worker in (one, two))
        i = next(i for i in range(50) if one.cache.home(local.key(i)) == two.cache.url)
        loop.net.delay_ms = (100, 100)
        call = one.process.spawn(local(i))
        # The read has missed, and the claim that marks the computation as running is in flight.
        await asyncio.sleep(0.25)
        value = "new"
        await two.call(remote.invalidate(i))
        assert await call == "new"
        assert await two.call(remote(i)) == "new"

    workers.run(main, seed=1)


def test_canceling_one_caller_does_not_affect_others(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        one, _ = [await workers.start(cache) for cache in nodes(2, tmp_path)]
        await until(lambda: bool(one.cache.status()["peers_connected"]), "the nodes are connected")
        calls = 0

        @one.cache.memoize(prefix="f")
        async def load() -> str:
            nonlocal calls
            calls += 1
            await asyncio.sleep(2)
            return "result"

        first = one.process.spawn(load())
        await until(lambda: calls == 1, "the first caller runs the function")
        second = one.process.spawn(load())
        await asyncio.sleep(1)  # The second caller now waits for the first one's computation.
        first.cancel()
        assert (await second, calls) == ("result", 1)

    workers.run(main, seed=1)
