"""Tests of workers whose jobs fail, or whose messages an operator removes, in virtual time."""

import asyncio
from contextlib import aclosing, suppress
from datetime import timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from queue_support.sim.client_world import World, simulate

pytestmark = [pytest.mark.sim, pytest.mark.full]


@pytest.mark.parametrize(
    ("options", "nacks", "delays_s"),
    [
        ({}, False, [2, 4, 8, 16]),
        ({"retry_delay": 0}, False, [0, 0, 0, 0]),
        ({"retry_delay": timedelta(seconds=1)}, False, [1, 2, 4, 8]),
        ({}, True, [0, 0, 0, 0]),
    ],
)
def test_delays_between_attempts(
    tmp_path: Path, options: dict[str, Any], nacks: bool, delays_s: list[int]
) -> None:
    starts_s: dict[str, list[float]] = {}

    async def scenario(world: World) -> None:
        client, program = world.client(), world.program()

        async def work(queue: str) -> None:
            async for message in client.consume(queue, prefetch=1, **options):
                with suppress(ConnectionError):
                    async with message:
                        starts_s.setdefault(message.id, []).append(world.loop.time())
                        if nacks:
                            await message.nack()
                        raise ConnectionError

        for queue in ("jobs", "mails"):
            await world.produce(queue, 3)
            program.run(work(queue))
        await world.sleep(sum(delays_s) + 3)
        assert await world.counts("jobs") == (0, 0, 3)

    simulate(1, tmp_path, scenario)
    for times_s in starts_s.values():
        assert [round(later - earlier) for earlier, later in pairwise(times_s)] == delays_s


def test_groups_stay_in_order_through_an_outage_of_the_database(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        processed: list[int] = []

        async def work() -> None:
            async with world.client() as client:
                await client.produce_many("jobs", range(20), group_id="a")
                await client.produce_many("jobs", range(20, 60))
                recovery_s = world.loop.time() + 10
                async for message in client.consume("jobs"):
                    with suppress(ConnectionError):
                        async with message:
                            if world.loop.time() < recovery_s:
                                raise ConnectionError
                            processed.append(message.body)

        world.program().run(work())
        await world.sleep(20)
        assert sorted(processed) == list(range(60))
        assert [n for n in processed if n < 20] == list(range(20))

    simulate(1, tmp_path, scenario)


def test_second_cancellation_delays_the_retry(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        async def work() -> None:
            async for message in world.client().consume("jobs", retry_delay=60):
                with suppress(TimeoutError):
                    async with asyncio.timeout(0.1), message:
                        await asyncio.sleep(1)

        await world.produce("jobs", 1)
        world.program().run(work())
        await world.sleep(3)
        assert (await world.request("GET", "/queues/jobs"))["delayed"] == 1

    simulate(1, tmp_path, scenario)


def test_exit_of_a_job_does_not_wait_for_an_outage_to_end(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        async def work() -> float:
            with suppress(SystemExit):
                async with (
                    world.client() as client,
                    aclosing(client.consume("jobs")) as messages,
                    await anext(messages),
                ):
                    await world.stop(world.machines[0])
                    exit_s = world.loop.time()
                    raise SystemExit(1)
            return world.loop.time() - exit_s

        await world.produce("jobs", 1)
        assert await world.program().run(work()) < 6

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize("job_s", [0, 3])
@pytest.mark.parametrize("ending", ["ack", "nack", "give_back", "extend"])
@pytest.mark.parametrize("removal", ["DELETE /queues/jobs/messages", "DELETE /queues/jobs"])
def test_worker_continues_after_its_messages_are_removed(
    tmp_path: Path, removal: str, ending: str, job_s: int
) -> None:
    async def scenario(world: World) -> None:
        async def work() -> None:
            async with (
                world.client() as client,
                aclosing(client.consume("jobs", visibility=1)) as messages,
            ):
                async with await anext(messages) as message:
                    await world.request(*removal.split())
                    await asyncio.sleep(job_s)
                    assert message.lost == (job_s > 0)  # The job learns it from an extension.
                    await (
                        message.extend(visibility=1)
                        if ending == "extend"
                        else getattr(message, ending)()
                    )
                await client.produce("jobs", "later")
                await asyncio.sleep(0.6)  # An extension finds the prefetched messages removed.
                async with await anext(messages) as message:
                    assert message.body == "later"

        await world.produce("jobs", 5)
        await asyncio.wait_for(world.program().run(work()), 30)

    simulate(1, tmp_path, scenario)


def test_extension_during_the_commit_of_a_purge_is_not_a_lost_lease(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        async def work() -> None:
            async with world.client() as client, aclosing(client.consume("jobs")) as messages:
                for n in range(10):
                    await client.produce("jobs", n)
                    async with await anext(messages) as message:
                        purge = asyncio.create_task(
                            world.request("DELETE", "/queues/jobs/messages")
                        )
                        while not purge.done():
                            await message.extend(visibility=30)

        await world.program().run(work())

    simulate(1, tmp_path, scenario, initial_nodes=3)
