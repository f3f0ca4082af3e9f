"""Tests of `stop_consuming`, `consume(idle=)` and `close` during a job, in virtual time."""

import asyncio
from contextlib import aclosing, suppress

import pytest

from message_queue import LeaseLost, Unavailable
from queue_support.sim.client_world import run_program

pytestmark = [pytest.mark.sim, pytest.mark.full]


async def run_job(message, duration_s):
    async with message:
        await asyncio.sleep(duration_s)


async def drain(client, queue="jobs", **options):
    bodies = []
    async for message in client.consume(queue, **options):
        async with message:
            bodies.append(message.body)
    return bodies


def test_stop_finishes_the_running_job_and_returns_the_others(tmp_path):
    async def work(world, client):
        await client.produce_many("jobs", range(4))
        waiting_loop, started = asyncio.create_task(drain(client, "empty")), []
        async for message in client.consume("jobs", visibility=1):
            async with message:
                started.append(message.body)
                client.stop_consuming()
                await world.sleep(7)
                assert await world.counts("jobs") == (3, 1, 0)
                await client.produce("results", 1)
        assert (started, await waiting_loop) == ([0], [])
        assert await world.attempts("jobs") == {1: 1, 2: 1, 3: 1}

    run_program(tmp_path, work)


def test_stop_applies_to_later_loops_until_the_client_is_closed(tmp_path, caplog):
    async def work(world, _):
        await world.produce("jobs", 2)
        client = world.client()
        client.stop_consuming()
        async with client:
            assert await asyncio.gather(drain(client), drain(client)) == [[], []]
        async with client:
            assert await drain(client, idle=1) == [0, 1]

    run_program(tmp_path, work)
    assert "stop_consuming() has been called" in caplog.text


@pytest.mark.parametrize("idle", [None, 0.5])
def test_stop_ends_a_loop_during_an_outage(tmp_path, idle):
    async def work(world, client):
        await client.produce("other", 1)
        for machine in world.machines:
            machine.kill()
        loop = asyncio.create_task(drain(client, idle=idle))
        await world.sleep(2)
        client.stop_consuming()
        assert await asyncio.wait_for(loop, 0.01) == []

    run_program(tmp_path, work)


def test_idle_time_starts_after_the_last_concurrent_job(tmp_path):
    async def work(world, client):
        await client.produce("jobs", 0)
        await client.produce("jobs", 1, delay=5.5)
        async with asyncio.TaskGroup() as group:
            async for message in client.consume("jobs", idle=2):
                group.create_task(run_job(message, 4 if message.body == 0 else 0))
        assert await world.counts("jobs") == (0, 0, 0)

    run_program(tmp_path, work)


def test_idle_loop_waits_for_the_rest_of_a_group_without_a_block(tmp_path):
    async def ack_later(message):
        await asyncio.sleep(5)
        await message.ack()

    async def work(world, client):
        await client.produce_many("jobs", range(3), group_id="a")
        async with asyncio.TaskGroup() as group:
            async for message in client.consume("jobs", idle=0.5):
                group.create_task(ack_later(message))
        assert await world.counts("jobs") == (0, 0, 0)

    run_program(tmp_path, work)


def test_idle_loop_ends_while_the_caller_keeps_its_messages(tmp_path):
    async def work(world, client):
        await client.produce_many("jobs", range(3))
        for message in [message async for message in client.consume("jobs", idle=0.1)]:
            await message.ack()
        assert await world.counts("jobs") == (0, 0, 0)

    run_program(tmp_path, work)


def test_outage_does_not_look_like_an_empty_queue(tmp_path):
    async def work(world, client):
        await client.produce("jobs", 1)
        for machine in world.machines:
            machine.kill()
        client.timeout_s = 3
        with pytest.raises(Unavailable):
            await drain(client, idle=0.1)
        client.timeout_s = 30
        loop = asyncio.create_task(drain(client, idle=0.1))
        await world.sleep(6)
        for machine in world.machines:
            machine.start()
        assert await loop == [1]

    run_program(tmp_path, work)


def test_idle_loop_reports_only_its_own_delayed_messages(tmp_path, caplog):
    async def work(_, client):
        await client.produce_many("jobs", ["fail", "postpone", "succeed"])
        await client.produce("jobs", "later", delay=60)
        async for message in client.consume("jobs", idle=0.5):
            with suppress(KeyError):
                async with message:
                    if message.body == "fail":
                        raise KeyError
                    if message.body == "postpone":
                        await message.give_back(delay=60)

    run_program(tmp_path, work)
    assert "messages that still await a retry in jobs: 2" in caplog.messages


def test_close_inside_a_block_keeps_only_that_lease(tmp_path):
    async def work(world, client):
        await client.produce_many("jobs", range(3))
        async with aclosing(client.consume("jobs", visibility=1)) as messages:
            other_job = asyncio.create_task(run_job(await anext(messages), 9))
            unstarted = await anext(messages)
            async with await anext(messages) as message:
                await client.close()
                await world.sleep(8)
                assert await world.attempts("jobs") == {0: 1, 1: 1}
                assert not message.lost
                with pytest.raises(LeaseLost):
                    async with unstarted:
                        pytest.fail("a job has started after its message was returned")
        with pytest.raises(LeaseLost):
            await other_job
        assert await world.counts("jobs") == (0, 2, 0)

    run_program(tmp_path, work)
