"""Tests that downtime counts toward delays, TTLs and retention, but not the dedupe window."""

from pathlib import Path

import pytest

from queue_support.sim.client_world import World, simulate

pytestmark = pytest.mark.sim
HOUR_S = 3600


@pytest.mark.parametrize("initial_nodes", [1, 3])
@pytest.mark.parametrize("power_failure", [False, True])
def test_time_passes_while_cluster_is_stopped(
    tmp_path: Path, initial_nodes: int, power_failure: bool
) -> None:
    async def scenario(world: World) -> None:
        async def produce(body: str, **fields: int | str) -> dict[str, object]:
            message = {"queue": "q", "body": body, **fields}
            response: dict[str, object] = await world.request("POST", "/produce", message)
            return response

        await world.request("PUT", "/queues/kept", {"retention_ms": 3 * HOUR_S * 1000})
        await world.request("POST", "/produce", {"queue": "kept", "body": 1})
        await produce("expired", ttl_ms=2 * HOUR_S * 1000)
        await produce("alive", ttl_ms=9 * HOUR_S * 1000)
        await produce("due", delay_ms=2 * HOUR_S * 1000)
        await produce("later", delay_ms=9 * HOUR_S * 1000)
        first = await produce("once", dedupe_id="id")
        await world.sleep(1.5)
        for machine in world.machines:
            if power_failure:
                machine.kill(power=True)
            else:
                await world.stop(machine)
        await world.sleep(4 * HOUR_S)
        for machine in world.machines:
            machine.start()
        retry = await produce("once", dedupe_id="id")
        assert retry == {**first, "duplicate": True}, (
            "the client could not retry during the downtime"
        )
        assert [message["body"] for message in await world.consume_all("q")] == [
            "alive",
            "due",
            "once",
        ]
        assert (await world.request("GET", "/queues/q"))["delayed"] == 1
        assert await world.consume_all("kept") == []

    simulate(3, tmp_path, scenario, initial_nodes=initial_nodes)
