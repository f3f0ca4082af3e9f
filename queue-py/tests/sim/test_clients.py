"""Tests of `QueueClient` against real nodes in virtual time (see `client_world.py`).

Each message must be processed once or returned to the queue immediately. This must hold however the
consumer ends, and even if its handler blocks the event loop.

`world.counts` returns the number of (ready, in flight, dead-lettered) messages.
"""

import asyncio
import copy
import os
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from decimal import Decimal
from pathlib import Path

import msgspec
import pytest
from aiohttp import web

from message_queue.client import (
    LeaseLost,
    Message,
    QueueClient,
    QueueError,
    Unavailable,
    dialer,
)
from message_queue.client.message import delivery_of
from message_queue.vendor.nodekit.client.runtime import forking
from queue_support.sim.client_workload import ClientWorkload
from queue_support.sim.client_world import Program, World, simulate
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.sim.coverage import Coverage

pytestmark = [
    pytest.mark.sim,
    pytest.mark.timeout(3_600 if "CLIENT_SEEDS" in os.environ else 120 * TIMEOUT_SCALE),
    pytest.mark.full,
]

SEEDS = int(os.environ.get("CLIENT_SEEDS", "2"))
FIRST_SEED = int(os.environ.get("SIM_SEED_FROM", "1"))
SECONDS = float(os.environ.get("CLIENT_SECONDS", "5"))
type ConsumerEnding = Callable[[QueueClient], Awaitable[None]]


async def consume_slowly(client: QueueClient) -> None:
    async for message in client.consume("jobs"):
        async with message:
            await asyncio.sleep(60)


async def end_by_timeout(client: QueueClient) -> None:
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(consume_slowly(client), 0.5)


async def end_by_cancellation(client: QueueClient) -> None:
    task = asyncio.create_task(consume_slowly(client))
    await asyncio.sleep(0.5)
    task.cancel()


async def end_with_task_group(client: QueueClient) -> None:
    async def work(message: Message) -> None:
        async with message:
            await asyncio.sleep(60)

    with suppress(TimeoutError):
        async with asyncio.timeout(0.5), asyncio.TaskGroup() as group:
            async for message in client.consume("jobs", prefetch=5):
                group.create_task(work(message))


async def end_by_break(client: QueueClient) -> None:
    async for message in client.consume("jobs"):
        await message.give_back()
        break


async def end_by_exception(client: QueueClient) -> None:
    with suppress(ZeroDivisionError):
        async for message in client.consume("jobs"):
            raise ZeroDivisionError(message.id)


async def end_by_close(client: QueueClient) -> None:
    messages = client.consume("jobs")
    await anext(messages)
    await client.close()


@pytest.mark.parametrize(
    "end_consumer",
    [
        end_by_timeout,
        end_by_cancellation,
        end_with_task_group,
        end_by_break,
        end_by_exception,
        end_by_close,
    ],
)
def test_unfinished_messages_return_without_counting_an_attempt(
    tmp_path: Path, end_consumer: ConsumerEnding
) -> None:
    async def scenario(world: World) -> None:
        async def work() -> None:
            async with world.client() as client:
                await end_consumer(client)

        await world.produce("jobs", 10)
        for _ in range(6):  # More times than max_deliveries allows.
            await world.program().run(work())
            assert await world.counts("jobs") == (10, 0, 0)
        assert await world.attempts("jobs") == dict.fromkeys(range(10), 1)

    simulate(1, tmp_path, scenario)


def test_ending_the_consumer_returns_prefetched_messages(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        async def work() -> None:
            async with world.client() as client:
                await end_by_break(client)
                await asyncio.sleep(0.05)
                assert await world.counts("jobs") == (10, 0, 0)

        await world.produce("jobs", 10)
        await world.program().run(work())

    simulate(1, tmp_path, scenario)


def test_messages_in_transit_return_when_client_closes(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        async def work(seconds: float) -> None:
            async with world.client() as client, asyncio.timeout(seconds):
                await consume_slowly(client)

        await world.produce("jobs", 10)
        for step in range(30):  # Steps of 0.2 ms hit every stage of a delivery.
            with suppress(TimeoutError):
                await world.program().run(work(0.0002 * step))
            assert await world.counts("jobs") == (10, 0, 0)

    simulate(1, tmp_path, scenario)


def test_repeatedly_canceled_message_is_dead_lettered(tmp_path: Path) -> None:
    """The client survives each per-message timeout, so the cancellations count as attempts."""

    async def scenario(world: World) -> None:
        async def work() -> None:
            async with world.client() as client:
                async for message in client.consume("jobs", prefetch=1, retry_delay=0):
                    with suppress(TimeoutError):
                        async with asyncio.timeout(0.1), message:
                            await asyncio.sleep(60 if message.body == 0 else 0)

        await world.produce("jobs", 3)
        program = world.program()
        program.run(work())
        await world.sleep(5)
        assert await world.counts("jobs") == (0, 0, 1)

    simulate(1, tmp_path, scenario)


def test_blocking_handler_keeps_its_lease(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        program, processed = world.program(), Counter[int]()

        async def work() -> None:
            async with world.client() as client:
                async for message in client.consume("jobs", visibility_ms=1000):
                    async with message:
                        processed[message.body] += 1
                        await program.block(5)

        await world.produce("jobs", 3)
        program.run(work())
        await world.sleep(0.5)
        assert processed == {0: 1}, "the program that blocks must hold a message"
        other_consumer = world.program()
        other_consumer.run(work())  # This consumer would receive any message whose lease expired.
        await world.sleep(17)
        assert processed == {0: 1, 1: 1, 2: 1}
        assert await world.counts("jobs") == (0, 0, 0)

    simulate(1, tmp_path, scenario)


def test_stale_buffered_messages_are_skipped_after_blocking(
    tmp_path: Path,
) -> None:
    async def scenario(world: World) -> None:
        blocked, processed = world.program(), Counter[int]()

        async def work(program: Program) -> None:
            async with world.client() as client:
                async for message in client.consume("jobs", visibility_ms=1000):
                    async with message:
                        processed[message.body] += 1
                        if program is blocked:
                            await program.block(9)

        blocked.run(work(blocked))
        await world.sleep(0.1)
        for n in range(6):  # The later messages wait in the blocked client's socket.
            await world.request("POST", "/produce", {"queue": "jobs", "body": n})
        other_consumer = world.program()
        other_consumer.run(work(other_consumer))
        await world.sleep(20)
        assert processed == dict.fromkeys(range(6), 1)

    simulate(1, tmp_path, scenario)


def test_suspended_process_gets_lease_lost(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        program, loss_detected = world.program(), asyncio.Event()

        async def work() -> None:
            async with world.client() as client:
                async for message in client.consume("jobs", visibility_ms=1000):
                    assert message.body == 0, "started a message that another consumer holds"
                    with suppress(LeaseLost):
                        async with message:
                            program.hang(40)
                            await asyncio.sleep(1)
                        raise AssertionError("the ack of a lost message succeeded")
                    assert message.lost
                    loss_detected.set()

        async def other_consumer() -> None:
            async with world.client() as client:
                async for message in client.consume("jobs"):
                    async with message:
                        processed[message.body] += 1

        processed = Counter[int]()
        await world.produce("jobs", 3)
        program.run(work())
        await world.sleep(0.1)
        world.program().run(other_consumer())
        await world.sleep(50)
        assert loss_detected.is_set()
        assert processed == {0: 1, 1: 1, 2: 1}

    simulate(1, tmp_path, scenario)


def test_redelivery_during_processing_is_not_started_again(
    tmp_path: Path,
) -> None:
    async def scenario(world: World) -> None:
        program, started = world.program(), Counter[int]()

        async def job(message: Message) -> None:
            async with message:
                await asyncio.sleep(4)

        async def work() -> None:
            async with world.client() as client, asyncio.TaskGroup() as group:
                async for message in client.consume("jobs", visibility_ms=1000):
                    started[message.body] += 1
                    group.create_task(job(message))

        await world.produce("jobs", 3)
        program.run(work())
        await world.sleep(1)
        program.hang(3)
        await world.sleep(9)
        assert started == {0: 1, 1: 1, 2: 1}
        assert await world.counts("jobs") == (0, 0, 0)

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize("in_tasks", [False, True])
def test_poison_message_is_dead_lettered_alone(tmp_path: Path, in_tasks: bool) -> None:
    async def scenario(world: World) -> None:
        processed = Counter[int]()

        async def job(program: Program, message: Message) -> None:
            async with message:
                if message.body == 7:
                    await program.die()
                await asyncio.sleep(0.3)
            processed[message.body] += 1

        async def work(program: Program) -> None:
            async with world.client() as client, asyncio.TaskGroup() as group:
                async for message in client.consume("jobs", visibility_ms=400):
                    if in_tasks:
                        group.create_task(job(program, message))
                    else:
                        await job(program, message)

        await world.produce("jobs", 10)
        for _ in range(6):
            program = world.program()
            program.run(work(program))
            while program.main.alive:
                await world.sleep(0.1)
            await world.sleep(0.6)
        assert (await world.counts("jobs"))[2] == 1
        program = world.program()
        program.run(work(program))
        await world.sleep(5)
        assert await world.counts("jobs") == (0, 0, 1)
        assert processed == {n: 1 for n in range(10) if n != 7}

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize(("setting_ms", "lease_s"), [(0, 0.1), (500, 0.5)])
def test_client_uses_queue_visibility_and_extends_in_time(
    tmp_path: Path, setting_ms: int, lease_s: float
) -> None:
    async def scenario(world: World) -> None:
        async def work() -> None:
            async with world.client() as client:
                async for _ in client.consume("jobs", prefetch=1):
                    await program.block(60)

        program = world.program()
        program.run(work())
        await world.sleep(1)  # The consumer subscribes before the queue exists.
        await world.request("PUT", "/queues/jobs", {"visibility_ms": setting_ms})
        await world.produce("jobs", 1)
        await world.sleep(4 * lease_s)
        assert await world.counts("jobs") == (0, 1, 0)
        await program.die()
        await world.sleep(lease_s + 0.1)
        assert await world.counts("jobs") == (1, 0, 0)

    simulate(1, tmp_path, scenario)


def test_close_waits_for_started_work(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        async def job(message: Message, seconds: float) -> None:
            async with message:
                await asyncio.sleep(seconds)

        async def work() -> None:
            async with world.client() as client:
                tasks = []
                async for message in client.consume("jobs"):
                    tasks.append(asyncio.create_task(job(message, (1.0, 60.0)[message.body])))
                    if len(tasks) == 2:
                        break
                await client.close()
                assert tasks[0].done()
                assert not tasks[1].done()
                assert await world.counts("jobs") == (2, 0, 0)  # The slow one was returned.
                for call in (client.produce("jobs", 1), anext(client.consume("jobs"))):
                    with pytest.raises(QueueError, match="closed"):
                        await call

        await world.produce("jobs", 3)
        await world.program().run(work())
        assert world.loop.time() < 10

    simulate(1, tmp_path, scenario)


def test_close_inside_handler_still_acks(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        async def work() -> None:
            async with world.client() as client:
                async for message in client.consume("jobs"):
                    async with message:
                        await client.close()

        await world.produce("jobs", 3)
        await world.program().run(work())
        assert await world.counts("jobs") == (2, 0, 0)
        assert world.loop.time() < 2

    simulate(1, tmp_path, scenario)


def test_client_connects_on_first_use_without_async_with(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        async def work() -> None:
            await world.client().close()
            client = world.client()
            await client.produce("jobs", 1)
            await client.close()

        await world.program().run(work())
        assert await world.counts("jobs") == (1, 0, 0)

    simulate(1, tmp_path, scenario)


REDIRECT_LOCATIONS = [
    "http://10.0.0.9:1/",
    "/",
    "ftp://10.0.0.9/",
    "http://[",
    "",
    "http://10.0.0.1:80/page",
]


@pytest.mark.parametrize("location", REDIRECT_LOCATIONS)
def test_bad_redirect_does_not_block_other_nodes(
    tmp_path: Path, location: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(world: World) -> None:
        async def redirect(request: web.Request) -> web.Response:
            if request.path == "/page":
                return web.Response(text="<html>")
            return web.Response(status=302, headers={"Location": location} if location else {})

        async def balancer() -> None:
            app = web.Application()
            app.router.add_route("*", "/{path:.*}", redirect)
            runner = web.AppRunner(app)
            await runner.setup()
            await web.TCPSite(runner, "10.0.0.1", 80).start()

        world.loop.process("balancer").spawn(balancer())

        async def work() -> None:
            await asyncio.sleep(0.1)
            async with world.client("10.0.0.1:80") as client:
                await client.produce("jobs", 1)
                async with aclosing(client.consume("jobs")) as messages, await anext(messages):
                    pass

        monkeypatch.setattr(dialer.random, "shuffle", lambda _: None)
        await world.program().run(work())
        assert await world.counts("jobs") == (0, 0, 0)
        assert world.loop.time() < 10

    simulate(1, tmp_path, scenario)


def test_number_beyond_float_range_survives_redrive_and_consume(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        async def work() -> None:
            async with world.client() as client:
                await client.produce("jobs", msgspec.Raw("[1e400]"))
                await asyncio.wait_for(world.request("POST", "/queues/jobs/redrive"), 5)
                async with (
                    aclosing(client.consume("jobs")) as messages,
                    await anext(messages) as message,
                ):
                    assert message.body == [Decimal("1e400")]

        await world.program().run(work())

    simulate(1, tmp_path, scenario)


def test_wrong_server_is_reported_immediately(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        async def work() -> None:
            async with QueueClient(f"{world.machines[0].addr}/elsewhere") as client:
                with pytest.raises(Unavailable, match=r"elsewhere is not a message queue .* 404"):
                    await client.produce("jobs", 1)

        await world.request("GET", "/readyz")
        started_s = world.loop.time()
        await world.program().run(work())
        assert world.loop.time() < started_s + 1

    simulate(1, tmp_path, scenario)


def test_forked_child_does_not_touch_parents_messages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(world: World) -> None:
        async def work() -> None:
            async with world.client() as client, aclosing(client.consume("jobs")) as messages:
                message = await anext(messages)
                frames = client.frames
                with monkeypatch.context() as child:
                    child.setattr(forking, "generation", lambda: -1)
                    with pytest.raises(QueueError, match="parent process"):
                        await client.produce("jobs", 1)
                    with pytest.raises(SystemExit):
                        await exit_inside(message)
                    await client.close()
                    await asyncio.sleep(0.1)
                assert client.frames == frames
                assert (await world.counts("jobs"))[1] == 3

        await world.produce("jobs", 3)
        await world.program().run(work())

    async def exit_inside(message: Message) -> None:
        async with message:
            raise SystemExit

    simulate(1, tmp_path, scenario)


def test_copied_clients_do_not_share_dedupe_ids(tmp_path: Path) -> None:
    """Forking servers give each worker a copy of a client that was created at import time."""

    async def scenario(world: World) -> None:
        async def work(copied: QueueClient) -> None:
            async with copied as client:
                assert not (await client.produce("jobs", 1)).duplicate

        original = world.client()
        for _ in range(2):
            await world.program().run(work(copy.deepcopy(original)))
        assert await world.counts("jobs") == (2, 0, 0)

    simulate(1, tmp_path, scenario)


def test_client_can_be_reused_in_a_later_event_loop(tmp_path: Path) -> None:
    clients: list[QueueClient] = []

    async def scenario(world: World) -> None:
        async def work() -> None:
            clients.append(world.client())
            async with clients[0] as client:
                delivery = delivery_of(await anext(client.consume("jobs")))
                acking = asyncio.create_task(asyncio.sleep(0.1))
                acking.add_done_callback(lambda _: delivery.settle_in_background("ack"))

        await world.produce("jobs", 1)
        await world.program().run(work())
        assert await world.counts("jobs") == (0, 0, 0)

    for run in "ab":
        simulate(1, tmp_path / run, scenario)


def test_client_open_in_another_event_loop_raises(tmp_path: Path) -> None:
    async def open_client(world: World) -> QueueClient:
        return await world.program().run(world.client().__aenter__())

    async def use_client(world: World) -> None:
        with pytest.raises(QueueError, match="another event loop"):
            await client.produce("jobs", 1)
        await client.close()
        async with client:
            await client.produce("jobs", 1)

    client = simulate(1, tmp_path / "a", open_client)
    simulate(1, tmp_path / "b", use_client)


@pytest.mark.parametrize("overlaps_acks", [False, True])
def test_random_consumers_never_lose_or_share_a_message(
    tmp_path: Path, overlaps_acks: bool
) -> None:
    """Run `CLIENT_SEEDS` seeds for `CLIENT_SECONDS` each. No node fails on odd seeds."""
    total = Coverage()
    for seed in range(FIRST_SEED, FIRST_SEED + SEEDS):
        calm = bool(seed % 2)

        async def scenario(world: World, calm: bool = calm) -> Coverage:
            return await ClientWorkload(world, calm=calm, overlaps_acks=overlaps_acks).run(SECONDS)

        total.update(simulate(seed, tmp_path / str(seed), scenario, initial_nodes=1 if calm else 3))
    print(total.table())
    total.require("consume ok" if overlaps_acks else "ack ok", 10 * SEEDS)
