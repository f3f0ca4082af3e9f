"""A TTL is a duration on embedded nodes whose wall clocks step (guarantee 12)."""

import asyncio
from pathlib import Path
from random import Random

import pytest

from cache_support.simulated_workers import Worker, Workers, nodes
from testkit.sim.driver import seeds
from testkit.sim.streams import StreamLoop

pytestmark = [pytest.mark.full, pytest.mark.sim]

KEYS = [f"key{number}" for number in range(6)]
RECOVERY_S = 6.0  # Longer than a failover.
MARGIN_S = 1.0


@pytest.mark.parametrize("seed", seeds(3))
def test_ttl_survives_clock_steps_failovers_and_handovers(
    seed: int, workers: Workers, tmp_path: Path
) -> None:
    rng = Random(seed)

    def step_clock(index: int) -> None:
        workers.clock_ahead_s[f"node{index}"] = rng.choice((-3600, -240, 0, 240, 3600))

    async def start(index: int) -> Worker:
        step_clock(index)
        return await workers.start(nodes(3, tmp_path)[index], f"node{index}")

    async def main(loop: StreamLoop) -> None:
        deadlines_s: dict[str, float] = {}

        async def check(worker: Worker) -> None:
            for key, deadline_s in deadlines_s.items():
                value = await worker.call(worker.cache.get(key))
                left_s = deadline_s - loop.time()
                if left_s > MARGIN_S:
                    assert value == 1
                    ttl_s = await worker.call(worker.cache.ttl(key))
                    assert ttl_s == pytest.approx(left_s, abs=MARGIN_S)
                elif left_s < -MARGIN_S:
                    assert value is None

        running = list(await asyncio.gather(*map(start, range(3))))
        for _ in range(6):
            await asyncio.sleep(RECOVERY_S)
            for key in rng.sample(KEYS, 3):
                writer, ttl_s = rng.choice(running), rng.choice((3, 20, 100))
                for _ in range(2):  # The second write is evaluated by the node that holds the line.
                    await writer.call(writer.cache.set(key, 1, ttl=ttl_s))
                deadlines_s[key] = loop.time() + ttl_s
            step_clock(rng.randrange(3))
            for worker in running:
                await check(worker)
            victim = rng.randrange(3)
            if rng.random() < 0.5:
                workers.kill(running[victim])
            else:
                await running[victim].call(running[victim].cache.stop())
            await asyncio.sleep(RECOVERY_S)
            await check(running[victim - 1])
            running[victim] = await start(victim)
        for worker in running:
            await worker.call(worker.cache.stop())

    workers.run(main, seed)
