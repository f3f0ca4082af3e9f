"""Tests of when `Message.lost` is true, and of what a job's end then does, in virtual time."""

import asyncio
from contextlib import aclosing, suppress

import pytest

from message_queue.client import LeaseLost
from queue_support.sim.client_world import simulate

pytestmark = [pytest.mark.sim, pytest.mark.full]


def run_job(tmp_path, job, *, visibility=6, seed=1, **options):
    """Call `job(world, message)` for a queue's only message, and return the final counts."""

    async def scenario(world):
        async def work():
            async with (
                world.client() as client,
                aclosing(
                    client.consume("jobs", prefetch=1, visibility=visibility, **options)
                ) as messages,
            ):
                await job(world, await anext(messages))

        await world.produce("jobs", 1)
        await world.program("worker").run(work())
        return await world.counts("jobs")

    return simulate(seed, tmp_path, scenario)


def disconnect(world):
    worker = world.programs[0]
    for process in (worker.main, *worker.threads):
        world.net.blackhole_between(process.name, world.machines[0].process.name)


def start_rival(world):
    """Start another consumer, and return a task that ends when it has received the message."""

    async def receive():
        path = "/consume?queue=jobs&visibility_ms=600000&wait_ms=2000"
        while not await world.request("GET", path):
            pass

    return world.program("rival").run(receive())


@pytest.mark.parametrize("visibility", [0.5, 6, 60])
def test_offline_job_sees_the_loss_before_its_successor_starts(tmp_path, visibility):
    async def job(world, message):
        await asyncio.sleep(visibility)
        disconnect(world)
        await asyncio.sleep(0.4 * visibility)
        assert not message.lost
        await start_rival(world)
        assert message.lost

    assert run_job(tmp_path, job, visibility=visibility) == (0, 1, 0)


@pytest.mark.parametrize("start_s", [0, 1, 1.9, 2.5, 2.9, 3.5])
def test_short_outage_is_no_loss(tmp_path, start_s):
    async def job(world, message):
        async with message:
            await asyncio.sleep(start_s)
            disconnect(world)
            world.loop.call_later(2.7, world.net.heal)
            for _ in range(1000):
                await asyncio.sleep(0.01)
                assert not message.lost

    assert run_job(tmp_path, job) == (0, 0, 0)


@pytest.mark.parametrize("ending", ["unchecked", "ack"])
def test_finished_job_is_acked_after_a_long_outage(tmp_path, ending):
    async def job(world, message):
        async with message:
            disconnect(world)
            await asyncio.sleep(20)
            assert ending == "unchecked" or message.lost
            world.net.heal()
            if ending == "ack":
                await message.ack()
        await asyncio.sleep(20)
        assert message.lost == (ending == "ack")

    assert run_job(tmp_path, job) == (0, 0, 0)


@pytest.mark.parametrize("cleanup_s", [0, 10])
def test_job_that_stops_early_is_not_acked(tmp_path, cleanup_s):
    async def stop_early(world, message):
        async with message:
            disconnect(world)
            await asyncio.sleep(20)
            assert message.lost
            world.net.heal()
            await asyncio.sleep(cleanup_s)  # Meanwhile, the cluster may extend the lease again.
            assert message.lost

    async def job(world, message):
        with pytest.raises(LeaseLost):
            await stop_early(world, message)
        await asyncio.sleep(10)

    assert run_job(tmp_path, job) == (1, 0, 0)


@pytest.mark.parametrize(
    ("error", "is_lost"),
    [
        (asyncio.CancelledError, True),
        (KeyboardInterrupt, True),
        (SystemExit(1), True),
        (TimeoutError, True),
        (ExceptionGroup("a task group", [ConnectionError()]), True),
        (ConnectionError, False),
    ],
)
def test_block_that_may_leave_a_thread_behind_reports_a_loss(tmp_path, error, is_lost):
    async def job(world, message):
        with suppress(BaseException):
            async with message:
                raise error
        assert message.lost == is_lost

    assert run_job(tmp_path, job, retry_delay=0) == (1, 0, 0)


@pytest.mark.parametrize("delay_s", [0, 0.5, 3, 10])
def test_automatic_extension_keeps_an_explicit_one(tmp_path, delay_s):
    async def job(world, message):
        await message.extend(visibility=60)
        await asyncio.sleep(delay_s)
        disconnect(world)
        await asyncio.sleep(45)
        assert not message.lost
        assert await world.program().run(world.counts("jobs")) == (0, 1, 0)
        await start_rival(world)
        assert message.lost

    run_job(tmp_path, job, visibility=3)


@pytest.mark.parametrize("stall_s", [3, 6])
def test_time_in_the_network_counts_toward_the_lease(tmp_path, stall_s):
    async def scenario(world):
        async def work():
            async for message in world.client().consume("jobs", prefetch=1, visibility=5):
                messages.append(message)
                disconnect(world)

        messages = []
        world.program("worker").run(work())
        await world.sleep(3)
        disconnect(world)
        world.loop.call_later(stall_s, world.net.heal)
        await world.produce("jobs", 1)
        await start_rival(world)
        await world.sleep(1.5)
        # A message whose lease has ended on the way is never started.
        assert [message.lost for message in messages] == [True] * (stall_s < 5)

    simulate(1, tmp_path, scenario)


def test_shorter_extension_brings_the_loss_forward(tmp_path):
    async def job(world, message):
        await message.extend(visibility=3600)
        await message.extend(visibility=2)
        disconnect(world)
        await start_rival(world)
        assert message.lost

    run_job(tmp_path, job, visibility=60)


def test_purge_is_noticed_during_an_explicit_extension(tmp_path):
    async def job(world, message):
        async with message:
            await message.extend(visibility=3600)
            await world.request("DELETE", "/queues/jobs/messages")
            await asyncio.sleep(6)
            assert message.lost

    assert run_job(tmp_path, job) == (0, 0, 0)


@pytest.mark.parametrize("ending", ["cancellation", "close"])
def test_job_that_always_hangs_becomes_a_dead_letter(tmp_path, ending):
    async def scenario(world):
        async def work():
            async with (
                world.client() as client,
                aclosing(client.consume("jobs", retry_delay=0)) as messages,
            ):
                message = await anext(messages)
                attempts.append(message.attempt)
                if ending == "cancellation":
                    with suppress(TimeoutError):
                        async with asyncio.timeout(1), message:
                            await messages.aclose()
                            await asyncio.Event().wait()

        attempts = []
        await world.produce("jobs", 3)
        for _ in range(20):
            await world.program().run(work())
        assert attempts == [1] * 16 + [2, 3, 4, 5]
        await world.sleep(1)
        assert await world.counts("jobs") == (2, 0, 1)
        assert await world.attempts("jobs") == {1: 1, 2: 1}  # These were only prefetched.

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize("other_node", ["running", "stopped"])
@pytest.mark.parametrize("downtime_s", [0, 0.3, 1])
def test_owner_that_restarts_after_a_crash_keeps_the_leases(tmp_path, downtime_s, other_node):
    async def scenario(world):
        queues = [f"jobs{n}" for n in range(12)]
        await world.sleep(5)
        for queue in queues:
            await world.produce(queue, 1)
            assert await world.request("GET", f"/consume?queue={queue}&visibility_ms=600000")
        await world.sleep(1)
        if other_node == "stopped":
            await world.stop(world.machines[2])
        world.machines[0].kill()
        await world.sleep(downtime_s)
        world.machines[0].start()
        await world.sleep(8)
        assert [await world.counts(queue) for queue in queues] == [(0, 1, 0)] * len(queues)

    simulate(1, tmp_path, scenario, initial_nodes=3)
