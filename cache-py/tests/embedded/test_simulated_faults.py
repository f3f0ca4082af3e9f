"""Linearizability of embedded nodes under simulated faults.

Processes are killed, paused and restarted, calls are canceled, and connections are cut. Set
`SIM_SEEDS=300` to run more than the default number of seeds.
"""

import asyncio
import shutil
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest

from cache_support.simulated_workers import Workers
from cache_support.simulated_world import World, record_call
from mesi_cache import CacheNode
from testkit.checkers.linearizable import Register, VersionedRegister, check
from testkit.history import History
from testkit.sim.driver import seeds
from testkit.sim.streams import StreamLoop

pytestmark = pytest.mark.full

KEYS = "abc"


def versioned_clients(world: World, history: History) -> Callable[[CacheNode, str], Any]:
    """Return a client that runs writes, compare-and-sets, deletes and reads with versions."""

    async def read(cache: CacheNode, key: str) -> Any:
        entry = await cache.entry(key)
        return entry and {"value": entry.value, "version": entry.version}

    async def client(cache: CacheNode, name: str) -> None:
        rng, last_versions = world.rng, dict.fromkeys(KEYS, 0)
        for number in range(10_000):
            key, value = rng.choice(KEYS), f"{name}/{number}"
            match rng.randrange(6):
                case 0:
                    operation = history.invoke(name, "write", key, value)
                    await record_call(world, history, operation, cache.set(key, value))
                case 1:
                    argument = {"expected_version": last_versions[key], "value": value}
                    operation = history.invoke(name, "cas", key, argument)
                    call = cache.cas(key, last_versions[key], value)
                    await record_call(world, history, operation, call)
                case 2 if rng.random() < 0.3:
                    operation = history.invoke(name, "delete", key)
                    await record_call(world, history, operation, cache.delete(key))
                case _:
                    operation = history.invoke(name, "read", key)
                    await record_call(world, history, operation, read(cache, key))
                    last_versions[key] = (operation.result or {}).get("version", 0)
            await asyncio.sleep(rng.choice((0, 0.001, 0.1, 0.3)))

    return client


def counting_clients(world: World, history: History) -> Callable[[CacheNode, str], Any]:
    """Return a client that increments and reads, so that most reads are hits."""

    async def client(cache: CacheNode, name: str) -> None:
        rng = world.rng
        for _ in range(10_000):
            key = rng.choice(KEYS)
            if rng.random() < 0.25:
                operation = history.invoke(name, "incr", key, 1)
                await record_call(world, history, operation, cache.incr(key))
            else:
                operation = history.invoke(name, "read", key)
                await record_call(world, history, operation, cache.get(key))
            await asyncio.sleep(rng.choice((0, 0.001, 0.1, 0.3)))

    return client


@pytest.mark.sim
@pytest.mark.parametrize(
    ("clients", "model"), [(versioned_clients, VersionedRegister()), (counting_clients, Register())]
)
def test_history_is_linearizable(
    clients: Any, model: Any, workers: Workers, tmp_path: Path
) -> None:
    coverage: Counter[str] = Counter()

    def run_seed(seed: int) -> History:
        async def main(loop: StreamLoop) -> History:
            history = History(clock=lambda: round(loop.time() * 1e6))
            world = World(workers, loop, Random(seed), tmp_path / str(seed))
            world.client = clients(world, history)
            await world.run()
            coverage.update(world.coverage)
            return history

        return workers.run(main, seed)

    required_events = ("_kill", "_pause", "_close", "_silence", "definite", "timed out")
    seed_range = seeds(4)
    # Run up to 30 extra seeds until every required event has occurred.
    for seed in range(seed_range.start, seed_range.stop + 30):
        if seed >= seed_range.stop and all(coverage[event] for event in required_events):
            break
        verdict = check(run_seed(seed), model)
        assert verdict.valid, f"SEED {seed}: {verdict}"
        shutil.rmtree(tmp_path / str(seed))
    for event in required_events:
        assert coverage[event], f"no seed covered {event}"
    assert coverage["completed"] > 100 * len(seed_range)
