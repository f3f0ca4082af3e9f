"""Simulations of a client whose own event loop is blocked, or whose `close` is canceled."""

import asyncio
from contextlib import aclosing
from pathlib import Path
from unittest.mock import patch

import pytest

from message_queue.client import QueueError
from message_queue.client.leases import LeaseKeeper
from message_queue.client.link import Link
from queue_support.sim.client_world import World, simulate

pytestmark = [pytest.mark.sim, pytest.mark.full]


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize(("timeout_s", "stall_s"), [(1, 2), (30, 40)])
def test_stall_fails_no_call_of_a_burst(
    tmp_path: Path, timeout_s: int, stall_s: int, is_connected: bool
) -> None:
    async def program(world: World) -> None:
        await world.produce("other", 1)
        async with world.client(timeout=timeout_s) as client:
            if is_connected:
                await client.produce("other", 1)
            calls = [client.produce(f"jobs{n % 2}", n) for n in range(2000)]
            await asyncio.gather(*calls, client.create_topic("t"), world.programs[0].block(stall_s))
        assert list(await world.attempts("jobs0")) == list(range(0, 2000, 2))

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))


def test_stall_fails_neither_an_ack_nor_calls_that_wait_for_room(tmp_path: Path) -> None:
    async def program(world: World) -> None:
        await world.request("PUT", "/queues/jobs", {"max_length": 2})
        await world.produce("jobs", 2)
        async with world.client(timeout=5) as client, aclosing(client.consume("jobs")) as messages:
            first, second = await anext(messages), await anext(messages)
            waiting = asyncio.create_task(client.produce("jobs", 2))
            await asyncio.sleep(1.5)
            client.timeout_s = 2
            await asyncio.gather(
                waiting,
                client.produce("jobs", 3),
                first.ack(),
                second.ack(),
                world.programs[0].block(8),
            )

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))


@pytest.mark.parametrize(("stall_s", "max_stalls"), [(0.5, 15), (300, 2)])
def test_call_times_out_although_the_loop_is_always_blocked(
    tmp_path: Path, stall_s: float, max_stalls: int
) -> None:
    async def program(world: World) -> None:
        await world.produce("jobs", 1)
        world.machines[0].kill()
        async with world.client(timeout=1) as client:
            call = asyncio.create_task(client.produce("jobs", 1))
            for _ in range(max_stalls):
                await asyncio.sleep(0.001)
                await world.programs[0].block(stall_s)
            assert isinstance(call.exception(), QueueError)

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))


@pytest.mark.parametrize("cancels_all_tasks", [False, True])
def test_canceled_close_leaves_no_link_open(tmp_path: Path, cancels_all_tasks: bool) -> None:
    async def program(world: World) -> None:
        stop = LeaseKeeper.stop

        async def cancel_and_stop(keeper: LeaseKeeper) -> None:
            closing.cancel()
            if cancels_all_tasks:  # As `asyncio.run` does when it ends.
                asyncio.current_task().cancel()
            await stop(keeper)

        await world.produce("jobs", 3)
        with (
            patch.object(Link, "open", autospec=True, side_effect=Link.open) as open_link,
            patch.object(LeaseKeeper, "stop", cancel_and_stop),
        ):
            client = world.client()
            async with aclosing(client.consume("jobs")) as messages:
                await (await anext(messages)).ack()
            closing = asyncio.create_task(client.close())
            await asyncio.sleep(3)
        assert closing.cancelled()
        assert {call.args[0].is_lost for call in open_link.call_args_list} == {True}
        assert await world.counts("jobs") == (2, 0, 0)

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))
