"""Simulations of batches that reuse an idempotency key."""

from pathlib import Path

import pytest

from queue_support.sim.client_world import World, simulate

pytestmark = pytest.mark.sim


@pytest.mark.parametrize("method", ["produce_many", "publish_many"])
def test_batch_with_a_used_key_is_stored_completely_or_not_at_all(
    tmp_path: Path, method: str
) -> None:
    async def send(world: World) -> None:
        async with world.client() as client:
            await client.subscribe("jobs", "jobs")
            for bodies in ([1, 2], [7, 8, 9], [1, 2], [5], [7, 8, 9]):
                await getattr(client, method)("jobs", bodies, idempotency_key="import")

    async def scenario(world: World) -> list[object]:
        await world.program().run(send(world))
        await world.sleep(1)
        return [message["body"] for message in await world.consume_all("jobs")]

    assert simulate(1, tmp_path, scenario) == [1, 2, 7, 8, 9, 5]
