"""Tests of `give_back(delay=)`, in virtual time."""

import asyncio
from contextlib import aclosing, suppress
from datetime import timedelta
from itertools import pairwise

import pytest

from message_queue import Refused
from message_queue.core.delivery import shared_leases
from message_queue.core.placement.ring import partition_of
from queue_support.sim.client_world import run_program

pytestmark = [pytest.mark.sim, pytest.mark.full]


def owner_of(world, queue):
    [owner] = [machine for machine in world.machines if partition_of(queue) in machine.node.leaders]
    return owner


def test_postponed_message_keeps_its_attempt_and_its_place_in_the_group(tmp_path):
    async def work(world, client):
        await client.produce_many("jobs", ["first", "second"], group_id="a")
        await world.request("PUT", "/queues/jobs", {"max_deliveries": 1})
        seen, times_s = [], []
        async for message in client.consume("jobs", idle=2):
            async with message:
                seen.append((message.body, message.attempt))
                if len(seen) < 8:
                    times_s.append(world.loop.time())
                    await message.give_back(delay=timedelta(seconds=0.5))
        assert seen == [("first", 1)] * 8 + [("second", 1)]
        assert all(0.49 < later - earlier < 0.7 for earlier, later in pairwise(times_s))
        assert await world.counts("jobs") == (0, 0, 0)

    run_program(tmp_path, work)


@pytest.mark.parametrize("ending", ["stop", "kill"])
def test_postponements_outlast_their_owner_and_make_no_interruption_count(tmp_path, ending):
    async def work(world, client):
        await client.produce("jobs", 1)
        async with aclosing(client.consume("jobs")) as messages:
            for _ in range(20):
                await (await anext(messages)).give_back(delay=0.01)
            await (await anext(messages)).give_back(delay=6)
            postponed_s = world.loop.time()
            await world.sleep(1)
            owner = owner_of(world, "jobs")
            if ending == "stop":
                await world.stop(owner)
            else:
                owner.kill()
            with suppress(TimeoutError):
                message = await anext(messages)
                assert world.loop.time() - postponed_s > 5.9
                async with asyncio.timeout(0.1), message:
                    await asyncio.sleep(1)
            assert (await anext(messages)).attempt == 1

    run_program(tmp_path, work)


@pytest.mark.parametrize("overlap_acks", [False, True])
@pytest.mark.parametrize(
    ("reaction", "attempts"), [("ignore", [1]), ("raise", [2]), ("retry", [1]), ("ack", [])]
)
def test_refused_postponement_loses_no_message(tmp_path, overlap_acks, reaction, attempts):
    async def work(world, client):
        await client.produce("jobs", 1, ttl=60)
        options = {"prefetch": 1, "visibility": 1, "retry_delay": 0, "overlap_acks": overlap_acks}
        async with aclosing(client.consume("jobs", idle=1, **options)) as messages:
            with suppress(KeyError):
                async with await anext(messages) as message:
                    with pytest.raises(Refused, match="would expire"):
                        await message.give_back(delay=120)
                    await world.sleep(2)
                    assert (message.settled, message.lost) == (False, False)
                    if reaction == "raise":
                        raise KeyError
                    if reaction == "retry":
                        await message.give_back(delay=0.5)
                    if reaction == "ack":
                        await message.ack()
            assert [later.attempt async for later in messages if not await later.ack()] == attempts

    run_program(tmp_path, work)


def test_refused_postponement_does_not_raise_the_prefetch(tmp_path):
    async def work(world, client):
        await client.produce_many("jobs", range(10), ttl=60)
        async with aclosing(client.consume("jobs", prefetch=1)) as messages:
            for _ in range(3):
                message = await anext(messages)
                with pytest.raises(Refused):
                    await message.give_back(delay=120)
                await message.ack()
            await world.sleep(1)
            assert await world.counts("jobs") == (6, 1, 0)

    run_program(tmp_path, work)


def test_postponed_messages_do_not_displace_a_running_job_in_a_handover(tmp_path, monkeypatch):
    monkeypatch.setattr(shared_leases, "MAX_LEASES", 5)

    async def work(world, client):
        await client.produce_many("jobs", range(8))
        async with aclosing(client.consume("jobs", prefetch=1)) as messages:
            for _ in range(7):
                await (await anext(messages)).give_back(delay=60)
            async with await anext(messages):
                await world.stop(owner_of(world, "jobs"))
                assert 7 not in await world.attempts("jobs")

    run_program(tmp_path, work)
