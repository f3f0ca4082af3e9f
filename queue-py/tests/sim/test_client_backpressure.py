"""Simulations of the client's calls that wait for room in a full queue."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import patch

import pytest

from message_queue.client import Refused
from message_queue.client.link import Link
from queue_support.sim.client_world import World, simulate

pytestmark = [pytest.mark.sim, pytest.mark.full]


async def fill(world: World) -> None:
    await world.request("PUT", "/queues/full", {"max_length": 1})
    await world.produce("full", 1)


def test_waiting_calls_share_one_retry_per_second_and_resume_together(tmp_path: Path) -> None:
    async def program(world: World) -> None:
        await fill(world)
        async with world.client() as client:
            calls = [asyncio.create_task(client.produce("full", n)) for n in range(1, 201)]
            await asyncio.sleep(2)
            with patch.object(
                Link, "send_request", autospec=True, side_effect=Link.send_request
            ) as send:
                await asyncio.sleep(5)
            assert 4 <= send.call_count <= 5
            for call in calls[100:]:
                call.cancel()
            await world.request("PUT", "/queues/full", {"max_length": None})
            await asyncio.wait_for(asyncio.gather(*calls[:100]), 1.5)
        assert sorted(await world.attempts("full")) == list(range(101))

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))


def test_batch_that_never_fits_blocks_no_other_call_and_ends_in_time(tmp_path: Path) -> None:
    async def program(world: World) -> None:
        await fill(world)
        async with world.client(timeout=5) as client:
            started_s = world.loop.time()
            batch = asyncio.create_task(client.produce_many("full", [1, 2]))
            single = asyncio.create_task(client.produce("full", 3))
            await asyncio.sleep(1)
            await world.request("DELETE", "/queues/full/messages")
            await single
            with pytest.raises(Refused, match="429"):
                await batch
            assert world.loop.time() - started_s == pytest.approx(5, abs=0.01)
            interrupted = asyncio.create_task(client.produce("full", 4))
            await asyncio.sleep(1)
        with pytest.raises(Refused, match="429"):
            await asyncio.wait_for(interrupted, 0.01)

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))
