"""Tests of `QueueClient` against real nodes in virtual time (see `client_world.py`).

However a consumer ends, and whatever its handler does to the event loop, each message must be
processed once or returned to the queue immediately.
"""

from __future__ import annotations

import asyncio
import copy
import os
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from decimal import Decimal
from pathlib import Path

import pytest
from aiohttp import web

from message_queue.client import (
    LeaseLost,
    Message,
    QueueClient,
    QueueError,
    Unavailable,
    connection,
)
from queue_support.sim.client_workload import Players
from queue_support.sim.client_world import Program, World, play
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.sim.coverage import Coverage

pytestmark = [
    pytest.mark.sim,
    pytest.mark.timeout(3_600 if "CLIENT_SEEDS" in os.environ else 120 * TIMEOUT_SCALE),
]

SEEDS = int(os.environ.get("CLIENT_SEEDS", "2"))
FIRST = int(os.environ.get("SIM_SEED_FROM", "1"))
SECONDS = float(os.environ.get("CLIENT_SECONDS", "5"))
Ending = Callable[[QueueClient], Awaitable[None]]


async def sleeps(q: QueueClient) -> None:
    async for message in q.consume("jobs"):
        async with message:
            await asyncio.sleep(60)


async def timed_out(q: QueueClient) -> None:
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(sleeps(q), 0.5)


async def cancelled(q: QueueClient) -> None:
    task = asyncio.create_task(sleeps(q))
    await asyncio.sleep(0.5)
    task.cancel()


async def cancelled_with_its_tasks(q: QueueClient) -> None:
    async def work(message: Message) -> None:
        async with message:
            await asyncio.sleep(60)

    with suppress(TimeoutError):
        async with asyncio.timeout(0.5), asyncio.TaskGroup() as group:
            async for message in q.consume("jobs", prefetch=5):
                group.create_task(work(message))


async def left(q: QueueClient) -> None:
    async for message in q.consume("jobs"):
        await message.give_back()
        break


async def broken_off(q: QueueClient) -> None:
    with suppress(ZeroDivisionError):
        async for message in q.consume("jobs"):
            raise ZeroDivisionError(message.id)


async def never_begun(q: QueueClient) -> None:
    messages = q.consume("jobs")
    await anext(messages)
    await q.close()


@pytest.mark.parametrize(
    "ends", [timed_out, cancelled, cancelled_with_its_tasks, left, broken_off, never_begun]
)
def test_what_was_not_done_goes_back_at_once_and_was_no_attempt(
    tmp_path: Path, ends: Ending
) -> None:
    async def what(world: World) -> None:
        async def work() -> None:
            async with world.client() as q:
                await ends(q)

        await world.produce("jobs", 10)
        for _ in range(6):  # More times than max_deliveries allows.
            await world.program().run(work())
            assert await world.counts("jobs") == (10, 0, 0)
        assert await world.attempts("jobs") == dict.fromkeys(range(10), 1)

    play(1, tmp_path, what)


def test_a_consumer_that_ends_before_its_client_gives_back_what_it_had(tmp_path: Path) -> None:
    async def what(world: World) -> None:
        async def work() -> None:
            async with world.client() as q:
                await left(q)
                await asyncio.sleep(0.05)
                assert await world.counts("jobs") == (10, 0, 0)

        await world.produce("jobs", 10)
        await world.program().run(work())

    play(1, tmp_path, what)


def test_what_is_on_its_way_to_a_client_that_closes_goes_back(tmp_path: Path) -> None:
    async def what(world: World) -> None:
        async def work(seconds: float) -> None:
            async with world.client() as q, asyncio.timeout(seconds):
                await sleeps(q)

        await world.produce("jobs", 10)
        for step in range(30):  # Steps of 0.2 ms hit every stage of a delivery.
            with suppress(TimeoutError):
                await world.program().run(work(0.0002 * step))
            assert await world.counts("jobs") == (10, 0, 0)

    play(1, tmp_path, what)


def test_work_that_is_cancelled_again_and_again_has_failed(tmp_path: Path) -> None:
    """The client survives each per-message timeout, so the cancellations count as attempts."""

    async def what(world: World) -> None:
        async def work() -> None:
            async with world.client() as q:
                async for message in q.consume("jobs", prefetch=1):
                    with suppress(TimeoutError):
                        async with asyncio.timeout(0.1), message:
                            await asyncio.sleep(60 if message.body == 0 else 0)

        await world.produce("jobs", 3)
        program = world.program()
        program.run(work())
        await world.sleep(5)
        assert await world.counts("jobs") == (0, 0, 1)

    play(1, tmp_path, what)


def test_work_that_blocks_its_loop_is_done_once(tmp_path: Path) -> None:
    async def what(world: World) -> None:
        program, done = world.program(), Counter[int]()

        async def work() -> None:
            async with world.client() as q:
                async for message in q.consume("jobs", visibility_ms=1000):
                    async with message:
                        done[message.body] += 1
                        await program.block(5)

        await world.produce("jobs", 3)
        program.run(work())
        rival = world.program()
        rival.run(work())  # This consumer would receive any message whose lease expired.
        await world.sleep(17)
        assert done == {0: 1, 1: 1, 2: 1}
        assert await world.counts("jobs") == (0, 0, 0)

    play(1, tmp_path, what)


def test_what_came_while_the_loop_was_blocked_is_not_begun_when_others_have_it(
    tmp_path: Path,
) -> None:
    async def what(world: World) -> None:
        blocked, done = world.program(), Counter[int]()

        async def work(program: Program) -> None:
            async with world.client() as q:
                async for message in q.consume("jobs", visibility_ms=1000):
                    async with message:
                        done[message.body] += 1
                        if program is blocked:
                            await program.block(9)

        blocked.run(work(blocked))
        await world.sleep(0.1)
        for n in range(6):  # The later messages wait in the blocked client's socket.
            await world.ask("POST", "/produce", {"queue": "jobs", "body": n})
        rival = world.program()
        rival.run(work(rival))
        await world.sleep(20)
        assert done == dict.fromkeys(range(6), 1)

    play(1, tmp_path, what)


def test_a_process_that_hangs_loses_its_messages_and_notices(tmp_path: Path) -> None:
    async def what(world: World) -> None:
        program, told = world.program(), asyncio.Event()

        async def work() -> None:
            async with world.client() as q:
                async for message in q.consume("jobs", visibility_ms=1000):
                    assert message.body == 0, "started a message that another consumer holds"
                    with suppress(LeaseLost):
                        async with message:
                            program.hang(40)
                            await asyncio.sleep(1)
                        raise AssertionError("the ack of a lost message succeeded")
                    assert message.lost
                    told.set()

        async def others() -> None:
            async with world.client() as q:
                async for message in q.consume("jobs"):
                    async with message:
                        done[message.body] += 1

        done = Counter[int]()
        await world.produce("jobs", 3)
        program.run(work())
        await world.sleep(0.1)
        world.program().run(others())
        await world.sleep(50)
        assert told.is_set()
        assert done == {0: 1, 1: 1, 2: 1}

    play(1, tmp_path, what)


def test_a_message_that_comes_back_to_who_still_works_on_it_is_not_begun_again(
    tmp_path: Path,
) -> None:
    async def what(world: World) -> None:
        program, begun = world.program(), Counter[int]()

        async def job(message: Message) -> None:
            async with message:
                await asyncio.sleep(4)

        async def work() -> None:
            async with world.client() as q, asyncio.TaskGroup() as group:
                async for message in q.consume("jobs", visibility_ms=1000):
                    begun[message.body] += 1
                    group.create_task(job(message))

        await world.produce("jobs", 3)
        program.run(work())
        await world.sleep(1)
        program.hang(3)
        await world.sleep(9)
        assert begun == {0: 1, 1: 1, 2: 1}
        assert await world.counts("jobs") == (0, 0, 0)

    play(1, tmp_path, what)


@pytest.mark.parametrize("in_tasks", [False, True])
def test_a_message_that_kills_its_workers_takes_no_other_along(
    tmp_path: Path, in_tasks: bool
) -> None:
    async def what(world: World) -> None:
        done = Counter[int]()

        async def job(program: Program, message: Message) -> None:
            async with message:
                if message.body == 7:
                    await program.die()
                await asyncio.sleep(0.3)
            done[message.body] += 1

        async def work(program: Program) -> None:
            async with world.client() as q, asyncio.TaskGroup() as group:
                async for message in q.consume("jobs", visibility_ms=400):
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
        assert done == {n: 1 for n in range(10) if n != 7}

    play(1, tmp_path, what)


@pytest.mark.parametrize(("setting_ms", "lease_s"), [(0, 0.1), (500, 0.5)])
def test_a_consumer_has_its_queue_s_visibility_and_extends_in_time(
    tmp_path: Path, setting_ms: int, lease_s: float
) -> None:
    async def what(world: World) -> None:
        async def work() -> None:
            async with world.client() as q:
                async for _ in q.consume("jobs", prefetch=1):
                    await program.block(60)

        program = world.program()
        program.run(work())
        await world.sleep(1)  # The consumer subscribes before the queue exists.
        await world.ask("PUT", "/queues/jobs", {"visibility_ms": setting_ms})
        await world.produce("jobs", 1)
        await world.sleep(4 * lease_s)
        assert await world.counts("jobs") == (0, 1, 0)
        await program.die()
        await world.sleep(lease_s + 0.1)
        assert await world.counts("jobs") == (1, 0, 0)

    play(1, tmp_path, what)


def test_closing_waits_for_work_that_has_begun_and_settles_it(tmp_path: Path) -> None:
    async def what(world: World) -> None:
        async def job(message: Message, seconds: float) -> None:
            async with message:
                await asyncio.sleep(seconds)

        async def work() -> None:
            async with world.client() as q:
                tasks = []
                async for message in q.consume("jobs"):
                    tasks.append(asyncio.create_task(job(message, (1.0, 60.0)[message.body])))
                    if len(tasks) == 2:
                        break
                await q.close()
                assert tasks[0].done()
                assert not tasks[1].done()
                assert await world.counts("jobs") == (2, 0, 0)  # The slow one was returned.
                for call in (q.produce("jobs", 1), anext(q.consume("jobs"))):
                    with pytest.raises(QueueError, match="closed"):
                        await call

        await world.produce("jobs", 3)
        await world.program().run(work())
        assert world.loop.time() < 10

    play(1, tmp_path, what)


def test_who_closes_the_client_in_the_middle_of_a_message_settles_it(tmp_path: Path) -> None:
    async def what(world: World) -> None:
        async def work() -> None:
            async with world.client() as q:
                async for message in q.consume("jobs"):
                    async with message:
                        await q.close()

        await world.produce("jobs", 3)
        await world.program().run(work())
        assert await world.counts("jobs") == (2, 0, 0)
        assert world.loop.time() < 2

    play(1, tmp_path, what)


def test_a_client_that_was_never_opened_says_so(tmp_path: Path) -> None:
    async def what(world: World) -> None:
        for call in (world.client().produce("q", 1), anext(world.client().consume("q"))):
            with pytest.raises(QueueError, match="not open"):
                await call
        await world.client().close()
        assert world.loop.time() == 0

    play(1, tmp_path, what)


LEADS = ["http://10.0.0.9:1/", "/", "ftp://10.0.0.9/", "http://[", "", "http://10.0.0.1:80/page"]


@pytest.mark.parametrize("location", LEADS)
def test_an_address_that_leads_nowhere_keeps_no_client_from_the_others(
    tmp_path: Path, location: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def what(world: World) -> None:
        async def moved(request: web.Request) -> web.Response:
            if request.path == "/page":
                return web.Response(text="<html>")
            return web.Response(status=302, headers={"Location": location} if location else {})

        async def balancer() -> None:
            app = web.Application()
            app.router.add_route("*", "/{path:.*}", moved)
            runner = web.AppRunner(app)
            await runner.setup()
            await web.TCPSite(runner, "10.0.0.1", 80).start()

        world.loop.process("balancer").spawn(balancer())

        async def work() -> None:
            await asyncio.sleep(0.1)
            async with world.client("10.0.0.1:80") as q:
                await q.produce("jobs", 1)
                async with aclosing(q.consume("jobs")) as messages, await anext(messages):
                    pass

        monkeypatch.setattr(connection.random, "shuffle", lambda _: None)
        await world.program().run(work())
        assert await world.counts("jobs") == (0, 0, 0)
        assert world.loop.time() < 10

    play(1, tmp_path, what)


def test_a_number_beyond_floats_hinders_neither_a_redrive_nor_a_consumer(tmp_path: Path) -> None:
    async def what(world: World) -> None:
        async def work() -> None:
            async with world.client() as q:
                await q.produce("jobs", [Decimal("1e400")])
                await asyncio.wait_for(world.ask("POST", "/queues/jobs/redrive"), 5)
                async with (
                    aclosing(q.consume("jobs")) as messages,
                    await anext(messages) as message,
                ):
                    assert message.body == [Decimal("1e400")]

        await world.program().run(work())

    play(1, tmp_path, what)


def test_a_server_that_is_no_node_is_named_at_once(tmp_path: Path) -> None:
    async def what(world: World) -> None:
        async def work() -> None:
            async with QueueClient(f"{world.machines[0].addr}/elsewhere") as q:
                with pytest.raises(Unavailable, match=r"elsewhere is no node .* 404"):
                    await q.produce("jobs", 1)

        await world.ask("GET", "/readyz")
        began_s = world.loop.time()
        await world.program().run(work())
        assert world.loop.time() < began_s + 1

    play(1, tmp_path, what)


def test_a_forked_child_leaves_its_parents_messages_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def what(world: World) -> None:
        async def work() -> None:
            async with world.client() as q, aclosing(q.consume("jobs")) as messages:
                message = await anext(messages)
                frames = q.frames
                with monkeypatch.context() as child:
                    child.setattr(connection, "_fork_count", 1)
                    with pytest.raises(QueueError, match="parent process"):
                        await q.produce("jobs", 1)
                    with pytest.raises(SystemExit):
                        await ends_in(message)
                    await q.close()
                    await asyncio.sleep(0.1)
                assert q.frames == frames
                assert (await world.counts("jobs"))[1] == 3

        await world.produce("jobs", 3)
        await world.program().run(work())

    async def ends_in(message: Message) -> None:
        async with message:
            raise SystemExit

    play(1, tmp_path, what)


def test_copies_of_one_client_store_each_their_own_messages(tmp_path: Path) -> None:
    """Forking servers give each worker a copy of a client that was created at import time."""

    async def what(world: World) -> None:
        async def work(client: QueueClient) -> None:
            async with client as q:
                assert not (await q.produce("jobs", 1)).duplicate

        made = world.client()
        for _ in range(2):
            await world.program().run(work(copy.deepcopy(made)))
        assert await world.counts("jobs") == (2, 0, 0)

    play(1, tmp_path, what)


def test_a_client_serves_one_event_loop_after_the_other(tmp_path: Path) -> None:
    made: list[QueueClient] = []

    async def what(world: World) -> None:
        async def work() -> None:
            made.append(world.client())
            async with made[0] as q:
                message = await anext(q.consume("jobs"))
                acking = asyncio.create_task(asyncio.sleep(0.1))
                acking.add_done_callback(lambda _: message.settle_in_background("ack"))

        await world.produce("jobs", 1)
        await world.program().run(work())
        assert await world.counts("jobs") == (0, 0, 0)

    for run in "ab":
        play(1, tmp_path / run, what)


def test_a_client_that_is_open_in_another_event_loop_says_so(tmp_path: Path) -> None:
    async def opens(world: World) -> QueueClient:
        return await world.program().run(world.client().__aenter__())

    async def uses(world: World) -> None:
        with pytest.raises(QueueError, match="another event loop"):
            await q.produce("jobs", 1)
        await q.close()
        async with q:
            await q.produce("jobs", 1)

    q = play(1, tmp_path / "a", opens)
    play(1, tmp_path / "b", uses)


def test_programs_of_all_kinds_lose_nothing_and_share_no_message(tmp_path: Path) -> None:
    """Run `CLIENT_SEEDS` seeds for `CLIENT_SECONDS` each. No node fails on odd seeds."""
    total = Coverage()
    for seed in range(FIRST, FIRST + SEEDS):
        calm = bool(seed % 2)

        async def what(world: World, calm: bool = calm) -> Coverage:
            return await Players(world, calm=calm).play(SECONDS)

        total.update(play(seed, tmp_path / str(seed), what, founders=1 if calm else 3))
    print(total.table())
    total.require("ack ok", 10 * SEEDS)
