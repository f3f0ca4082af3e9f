"""Simulations of one client that uses many queues."""

import asyncio
from contextlib import aclosing
from pathlib import Path

import pytest

from queue_support.sim.servers import ServerCluster, simulate

pytestmark = [pytest.mark.sim, pytest.mark.full]

QUEUES = [f"queue-{number}" for number in range(256)]


def test_one_client_consumes_from_hundreds_of_queues(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        async with cluster.client() as client:

            async def consume(queue: str) -> list[object]:
                bodies: list[object] = []
                async with aclosing(client.consume(queue, prefetch=1)) as messages:
                    while len(bodies) < 2:
                        async with await anext(messages) as message:
                            bodies.append(message.body)
                return bodies

            consumers = asyncio.gather(*map(consume, QUEUES))
            for body in range(2):
                await asyncio.gather(*[client.produce(queue, body) for queue in QUEUES])
            assert await consumers == [[0, 1]] * len(QUEUES)

    simulate(1, tmp_path, script)


def count_syncs(cluster: ServerCluster) -> int:
    return sum(machine.node.store.log.syncs for machine in cluster.running if machine.node)


def test_concurrent_produces_share_frames_and_syncs(tmp_path: Path) -> None:
    """Each round of 32 produces takes one frame to each node, and about one sync on each."""
    rounds = 50

    async def script(cluster: ServerCluster) -> None:
        async with cluster.client() as client:

            async def produce(first: int) -> None:
                for number in range(first, 32 * rounds, 32):
                    await client.produce(QUEUES[number % len(QUEUES)], number)

            await asyncio.gather(*[client.produce(queue, None) for queue in QUEUES])
            frames, syncs = client.frames, count_syncs(cluster)
            await asyncio.gather(*map(produce, range(32)))
            assert client.frames - frames <= 3 * rounds + 10
            assert count_syncs(cluster) - syncs <= 4 * rounds

    simulate(1, tmp_path, script)
