"""Simulations of the order of concurrent calls, through full queues and rejections."""

import asyncio
from contextlib import aclosing
from pathlib import Path
from unittest.mock import patch

import pytest

from message_queue.client import OutcomeUnknown, QueueClient, Refused
from message_queue.client.link import Link
from queue_support.sim.client_world import World, simulate

pytestmark = [pytest.mark.sim, pytest.mark.full]


async def fill(world: World) -> None:
    await world.request("PUT", "/queues/full", {"max_length": 1})
    await world.produce("full", 1)


def test_waiting_calls_share_their_retries_and_resume_together(tmp_path: Path) -> None:
    async def program(world: World) -> None:
        await fill(world)
        async with world.client() as client:
            calls = [asyncio.create_task(client.produce("full", n)) for n in range(1, 201)]
            await asyncio.sleep(6)
            with patch.object(
                Link, "send_request", autospec=True, side_effect=Link.send_request
            ) as send:
                await asyncio.sleep(5)
            assert 5 <= send.call_count <= 10  # The pauses last 0.5 to 1 s.
            for call in calls[100:]:
                call.cancel()
            await world.request("PUT", "/queues/full", {"max_length": None})
            await asyncio.wait_for(asyncio.gather(*calls[:100]), 1.5)
        assert list(await world.attempts("full")) == list(range(101))

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))


def test_call_retries_rarely_while_the_queue_accepts_nothing(tmp_path: Path) -> None:
    async def program(world: World) -> None:
        await fill(world)
        spy = patch.object(Link, "send_request", autospec=True, side_effect=Link.send_request)
        async with world.client(timeout=35) as client:
            call = asyncio.create_task(client.produce("full", 1))
            await asyncio.sleep(5)  # Until then, the standstill could be a brief one.
            with spy as send, pytest.raises(Refused, match="429"):
                await call
        assert send.call_count <= 65

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))


@pytest.mark.parametrize("delay_ms", [5, 20, 50])
@pytest.mark.parametrize("bodies", [[1], [1, 2]])
def test_retry_in_flight_at_the_deadline_has_a_definite_result(
    tmp_path: Path, delay_ms: float, bodies: list[int]
) -> None:
    async def program(world: World) -> None:
        await world.request("PUT", "/queues/full", {"max_length": 2})
        await world.produce("full", 2)
        async with world.client(timeout=2) as client:

            async def produce(after_s: float) -> None:
                await asyncio.sleep(after_s)
                with pytest.raises(Refused, match="429"):
                    await asyncio.wait_for(client.produce_many("full", bodies), 2.5)

            world.net.delay_ms = (delay_ms, delay_ms)
            await asyncio.gather(*(produce(0.5 * n) for n in range(20)))

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))


@pytest.mark.parametrize(("frozen_at_s", "ends_at_s"), [(1, 2), (1.95, 2.45)])
def test_only_a_late_retry_outlasts_the_deadline(
    tmp_path: Path, frozen_at_s: float, ends_at_s: float
) -> None:
    async def program(world: World) -> None:
        await fill(world)
        async with world.client(timeout=2) as client:
            started_s = world.loop.time()
            world.loop.call_later(frozen_at_s, world.machines[0].process.pause)
            with pytest.raises(OutcomeUnknown):
                await client.produce("full", 1)
            assert world.loop.time() - started_s == pytest.approx(ends_at_s, abs=0.11)
            world.machines[0].process.resume()

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))


def test_call_resumes_quickly_after_a_brief_standstill(tmp_path: Path) -> None:
    async def program(world: World) -> None:
        await fill(world)
        async with world.client() as client:
            for full_s in (2, 2.4, 2.8, 3.2, 3.6):
                call = asyncio.create_task(client.produce("full", 1))
                await asyncio.sleep(full_s)
                await world.request("DELETE", "/queues/full/messages")
                await asyncio.wait_for(call, 0.3)

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))


@pytest.mark.parametrize(("clients", "tasks", "timeout_s"), [(8, 1, 4), (4, 10, 5)])
def test_no_client_of_a_full_queue_starves(
    tmp_path: Path, clients: int, tasks: int, timeout_s: float
) -> None:
    async def program(world: World) -> None:
        await world.request("PUT", "/queues/jobs", {"max_length": 5})
        until_s = world.loop.time() + 12

        async def consume() -> None:
            while True:
                await world.request("POST", "/ack", await take())
                await asyncio.sleep(0.03)

        async def take() -> dict[str, str]:
            message = await world.request("GET", "/consume?queue=jobs&wait_ms=1000")
            return {"message_id": message["id"]}

        async def produce(client: QueueClient) -> int:
            count = 0
            while world.loop.time() < until_s:
                await client.produce("jobs", count)  # It raises if the call times out.
                count += 1
            return count

        async def run_client() -> int:
            async with world.client(timeout=timeout_s) as client:
                return sum(await asyncio.gather(*(produce(client) for _ in range(tasks))))

        consumer = asyncio.create_task(consume())
        counts = await asyncio.gather(*(run_client() for _ in range(clients)))
        consumer.cancel()
        assert min(counts) > sum(counts) / clients / 2

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))


def test_batch_that_can_never_fit_fails_at_once(tmp_path: Path) -> None:
    async def program(world: World) -> None:
        await world.request("PUT", "/queues/jobs", {"max_length": 100})
        async with world.client() as client, asyncio.timeout(0.5):
            first, batch, last = await asyncio.gather(
                client.produce("jobs", 0),
                client.produce_many("jobs", range(150)),
                client.produce("jobs", 1),
                return_exceptions=True,
            )
        assert (batch.status, batch.body["error"]) == (429, "Queue is full")
        assert "150 messages can never fit" in str(batch)
        assert [message["id"] for message in await world.consume_all("jobs")] == [first, last]

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))


def test_topic_feeds_a_short_queue_as_fast_as_it_is_consumed(tmp_path: Path) -> None:
    async def program(world: World) -> None:
        await world.request("PUT", "/queues/jobs", {"max_length": 10})
        async with world.client() as client, aclosing(client.consume("jobs")) as messages:
            await client.subscribe("topic", "jobs")
            await client.publish_many("topic", range(300))
            started_s = world.loop.time()
            for number in range(300):
                message = await anext(messages)
                assert message.body == number
                await message.ack()
            assert world.loop.time() - started_s < 1

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))


def test_batch_that_waits_for_room_fails_no_other_call_and_ends_in_time(tmp_path: Path) -> None:
    async def program(world: World) -> None:
        await world.request("PUT", "/queues/full", {"max_length": 2})
        await world.produce("full", 1)
        async with world.client(timeout=5) as client:
            started_s = world.loop.time()
            batch = asyncio.create_task(client.produce_many("full", [1, 2]))
            single = asyncio.create_task(client.produce("full", 3))
            await single
            with pytest.raises(Refused, match="429"):
                await batch
            assert world.loop.time() - started_s == pytest.approx(5, abs=0.01)
            interrupted = asyncio.create_task(client.produce("full", 4))
            await asyncio.sleep(1)
        with pytest.raises(Refused, match="429"):
            await asyncio.wait_for(interrupted, 0.01)

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))


@pytest.mark.parametrize("once", [True, False])
def test_backpressure_keeps_the_order(tmp_path: Path, once: bool) -> None:
    async def program(world: World) -> None:
        await world.request("PUT", "/queues/jobs", {"max_length": 5})
        async with world.client() as client, aclosing(client.consume("jobs")) as messages:
            calls = asyncio.gather(
                *(client.produce("jobs", n, group_id="g", once=once) for n in range(40))
            )
            for number in range(40):
                message = await anext(messages)
                assert message.body == number
                await message.ack()
            assert len(set(await calls)) == 40

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))


def test_only_the_invalid_and_oversized_calls_fail(tmp_path: Path) -> None:
    async def program(world: World) -> None:
        options = {3: {"idempotency_key": "k" * 1000}, 20: {"headers": {"a": "b"}}}
        async with world.client() as client:
            calls = [
                client.produce(
                    "jobs", "x" * 1_100_000 if n == 30 else n, once=False, **options.get(n, {})
                )
                for n in range(40)
            ]
            calls += [client.produce(f"large{n % 3}", "x" * 300_000, once=False) for n in range(12)]
            results = await asyncio.gather(*calls, return_exceptions=True)
        errors = {n: each.status for n, each in enumerate(results) if isinstance(each, Exception)}
        assert errors == {3: 400, 30: 413}
        assert list(await world.attempts("jobs")) == [n for n in range(40) if n not in errors]

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))


def test_combined_publishes_keep_their_order_and_their_own_results(tmp_path: Path) -> None:
    async def program(world: World) -> None:
        async with world.client() as client:
            await client.subscribe("topic", "even", filter={"rest": "0"})
            results = await asyncio.gather(
                *(
                    client.publish(
                        "topic", n, headers={"rest": str(n % 2)}, idempotency_key=str(n % 6)
                    )
                    for n in range(8)
                ),
                client.publish_many("topic", [8, 10], headers={"rest": "0"}),
            )
        assert [result.copies for result in results] == [1, 0, 1, 0, 1, 0, 0, 0, 2]
        assert [n for n, result in enumerate(results) if result.duplicate] == [6]
        assert list(await world.attempts("even")) == [0, 2, 4, 8, 10]

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))


@pytest.mark.parametrize("once", [True, False])
def test_calls_that_are_canceled_during_an_outage_are_not_sent(tmp_path: Path, once: bool) -> None:
    async def program(world: World) -> None:
        async with world.client() as client:
            await client.produce("jobs", -1)
            await world.stop(world.machines[0])
            calls = [asyncio.create_task(client.produce("jobs", n, once=once)) for n in range(6)]
            for call in calls[::2]:
                await asyncio.sleep(0.5)
                call.cancel()
            world.machines[0].start()
            await asyncio.gather(*calls[1::2])
        assert list(await world.attempts("jobs")) == [-1, 1, 3, 5]

    simulate(1, tmp_path, lambda world: world.program().run(program(world)))
