"""Tests of `consume(overlap_acks=True)` against real nodes in virtual time."""

import asyncio
from contextlib import aclosing

import pytest

from message_queue.api import stream
from message_queue.client import LeaseLost
from queue_support.sim.client_world import simulate

pytestmark = [pytest.mark.sim, pytest.mark.full]


async def find_owner(world):
    await world.sleep(2)  # The partitions move to their preferred owners.
    owner = (await world.request("GET", "/queues/jobs"))["owner"]
    return next(machine for machine in world.machines if machine.addr == owner)


def pause_nodes(world, seconds):
    for machine in world.machines:
        machine.process.pause()
        world.loop.call_later(seconds, machine.process.resume)


@pytest.mark.parametrize("prefetch", [1, 3, 10])
@pytest.mark.parametrize("is_concurrent", [False, True])
def test_prefetch_bounds_the_finished_jobs_whose_acks_are_not_stored(
    tmp_path, prefetch, is_concurrent
):
    async def scenario(world):
        finished, unstored = [], []

        async def run_job(message):
            async with message:
                finished.append(message.body)
                stored = sum(machine.node.metrics.acked for machine in world.machines)
                unstored.append(len(finished) - stored)

        async def work():
            async with world.client() as client, asyncio.TaskGroup() as group:
                async for message in client.consume("jobs", prefetch=prefetch, overlap_acks=True):
                    if is_concurrent:
                        group.create_task(run_job(message))
                    else:
                        await run_job(message)
                    if message.body == 199:
                        break

        await world.produce("jobs", 200)
        await world.program().run(work())
        assert finished == list(range(200))
        assert max(unstored) == prefetch
        assert await world.counts("jobs") == (0, 0, 0)

    simulate(1, tmp_path, scenario, initial_nodes=3)


@pytest.mark.parametrize("kills_owner", [False, True])
def test_ack_is_stored_while_the_next_job_blocks_the_event_loop(tmp_path, caplog, kills_owner):
    async def scenario(world):
        program, messages = world.program(), []

        async def work():
            async with world.client() as client:
                async for message in client.consume("jobs", visibility=6, overlap_acks=True):
                    messages.append(message)
                    async with message:
                        if message.body == 1:
                            await program.block(200)
                            break
                        if kills_owner:
                            owner.kill()

        await world.produce("jobs", 2)
        owner = await find_owner(world)
        task = program.run(work())
        await world.sleep(8 if kills_owner else 0.5)
        assert sum(await world.counts("jobs")) == 1
        errors = sum(machine.node.metrics.errors for machine in world.machines if machine.node)
        await world.sleep(100)
        if not kills_owner:  # One extension finds the message gone, and is not repeated.
            assert sum(machine.node.metrics.errors for machine in world.machines) == errors + 1
        await task
        assert not messages[0].lost
        assert await world.counts("jobs") == (0, 0, 0)

    simulate(1, tmp_path, scenario, initial_nodes=3)
    assert "cannot ack" not in caplog.text


@pytest.mark.parametrize("ending", ["leave the loop", "close the client"])
@pytest.mark.parametrize("fault", ["failover", "long pause"])
def test_ending_waits_for_the_acks(tmp_path, ending, fault):
    async def scenario(world):
        async def work():
            async with world.client() as client:
                messages = client.consume("jobs", overlap_acks=True)
                batch = [await anext(messages) for _ in range(5)]
                if fault == "failover":
                    owner.kill()
                else:
                    pause_nodes(world, 15)
                started_s = world.loop.time()
                for message in batch:
                    async with message:
                        pass
                assert world.loop.time() == started_s
                await (messages.aclose() if ending == "leave the loop" else client.close())
                assert not any(message.lost for message in batch)
                await world.programs[-1].die()

        await world.produce("jobs", 5)
        owner = await find_owner(world)
        program = world.program()
        task = program.run(work())
        while program.main.alive and not task.done():
            await world.sleep(0.1)
        assert not task.done(), task.exception()
        assert await world.counts("jobs") == (0, 0, 0)

    simulate(1, tmp_path, scenario, initial_nodes=3)


def test_cancellation_does_not_wait_for_the_end_of_an_outage(tmp_path):
    async def scenario(world):
        async def consume(client):
            async for message in client.consume("jobs", overlap_acks=True):
                async with message:
                    if message.body == 0:
                        pause_nodes(world, 15)

        async def work():
            async with world.client() as client:
                started_s = world.loop.time()
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(consume(client), 3)
                assert world.loop.time() - started_s == pytest.approx(3)

        await world.produce("jobs", 5)
        await world.program().run(work())
        assert await world.counts("jobs") == (0, 0, 0)

    simulate(1, tmp_path, scenario, initial_nodes=3)


def test_rejected_ack_is_logged_and_sets_lost(tmp_path, caplog):
    async def scenario(world):
        async def work():
            async with world.client() as client:
                messages = client.consume("jobs", prefetch=1, overlap_acks=True)
                async with aclosing(messages), await anext(messages) as message:
                    await world.request(
                        "POST", "/nack", {"message_id": message.id, "receipt": message.receipt}
                    )
                    assert len(await world.consume_all("jobs")) == 1
                assert message.lost
                assert f"cannot ack message {message.id}" in caplog.text

        await world.produce("jobs", 1)
        await world.program().run(work())
        assert await world.counts("jobs") == (0, 1, 0)

    simulate(1, tmp_path, scenario)


def test_ack_without_a_response_is_logged_and_sets_lost(tmp_path, caplog):
    async def scenario(world):
        async def work():
            async with world.client(timeout=5) as client:
                messages = client.consume("jobs", overlap_acks=True)
                async with aclosing(messages), await anext(messages) as message:
                    pause_nodes(world, 60)
                    started_s = world.loop.time()
                assert 5 <= world.loop.time() - started_s < 8
                assert message.lost
                assert f"cannot ack message {message.id}" in caplog.text

        await world.produce("jobs", 1)
        await world.program().run(work())

    simulate(1, tmp_path, scenario)


def test_job_that_has_seen_a_loss_is_not_acked(tmp_path):
    async def scenario(world):
        async def stop_early(message):
            async with message:
                world.programs[-1].hang(3)
                await asyncio.sleep(0.01)
                assert message.lost

        async def work():
            async with world.client() as client:
                messages = client.consume("jobs", prefetch=1, visibility=1, overlap_acks=True)
                async with aclosing(messages):
                    with pytest.raises(LeaseLost):
                        await stop_early(await anext(messages))

        await world.produce("jobs", 1)
        await world.program().run(work())
        assert await world.counts("jobs") == (1, 0, 0)

    simulate(1, tmp_path, scenario)


def test_next_message_of_a_group_arrives_after_the_previous_ack_is_stored(tmp_path):
    async def scenario(world):
        finished = []

        async def work():
            async with world.client() as client:
                async for message in client.consume("jobs", overlap_acks=True):
                    async with message:
                        stored = sum(machine.node.metrics.acked for machine in world.machines)
                        assert stored == message.body
                        finished.append(message.body)
                    if message.body == 49:
                        break

        messages = [{"body": n, "group_id": "order"} for n in range(50)]
        await world.request("POST", "/produce", {"queue": "jobs", "messages": messages})
        await world.program().run(work())
        assert finished == list(range(50))

    simulate(1, tmp_path, scenario, initial_nodes=3)


def test_node_stores_the_acks_of_short_jobs_together(tmp_path, monkeypatch):
    sizes, settle = [], stream.settle

    def record_size(acks, *args):
        sizes.append(len(acks))
        settle(acks, *args)

    async def scenario(world):
        async def work():
            async with world.client() as client:
                async for message in client.consume("jobs", prefetch=10, overlap_acks=True):
                    async with message:
                        await asyncio.sleep(0.0001)
                    if message.body == 199:
                        break

        await world.produce("jobs", 200)
        await find_owner(world)
        await world.program().run(work())

    monkeypatch.setattr(stream, "settle", record_size)
    simulate(1, tmp_path / "gathered", scenario, initial_nodes=3)
    gathered = len(sizes)
    sizes.clear()
    monkeypatch.setattr(stream, "MAX_ACK_GATHER_S", 0)
    simulate(1, tmp_path / "immediate", scenario, initial_nodes=3)
    assert 0 < 2 * gathered < len(sizes)


@pytest.mark.parametrize("traffic", ["one group", "prefetch 1", "each job produces"])
def test_worker_never_waits_for_the_gathering_of_its_acks(tmp_path, monkeypatch, traffic):
    async def scenario(world):
        async def work():
            async with world.client() as client:
                prefetch = 1 if traffic == "prefetch 1" else 10
                async for message in client.consume("jobs", prefetch=prefetch, overlap_acks=True):
                    async with message:
                        if traffic == "each job produces":
                            await client.produce("jobs", "result", delay=600)
                    if message.body == 29:
                        break

        group = {"group_id": "order"} if traffic == "one group" else {}
        messages = [{"body": n, **group} for n in range(30)]
        await world.request("POST", "/produce", {"queue": "jobs", "messages": messages})
        await find_owner(world)
        started_s = world.loop.time()
        await world.program().run(work())
        assert world.loop.time() - started_s < stream.MAX_ACK_GATHER_S

    monkeypatch.setattr(stream, "MAX_ACK_GATHER_S", 8.0)
    simulate(1, tmp_path, scenario, initial_nodes=3)
