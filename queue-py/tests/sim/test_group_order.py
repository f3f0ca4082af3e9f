"""Tests that neither a failing message nor a failover reorders a group, in virtual time."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from message_queue.client import LeaseLost, Message
from message_queue.client.delivery import Delivery
from queue_support.sim.client_world import World, simulate

pytestmark = [pytest.mark.sim, pytest.mark.full]


async def produce_orders(world: World, count: int = 1) -> None:
    messages = [
        {"body": [order, step], "group_id": f"order-{order}"}
        for step in ("created", "paid")
        for order in range(count)
    ]
    await world.request("POST", "/produce", {"queue": "jobs", "messages": messages})


async def fail_deliveries(world: World, count: int, failure: str = "nack") -> list[str]:
    """Receive messages and let each attempt fail. Return their steps."""
    steps = []
    for _ in range(count):
        message = await world.request("GET", "/consume?queue=jobs&wait_ms=2500&visibility_ms=500")
        steps.append(message["body"][1])
        if failure == "nack":
            lease = {"message_id": message["id"], "receipt": message["receipt"]}
            await world.request("POST", "/nack", lease)
    return steps


@pytest.mark.parametrize("failure", ["nack", "expiry"])
@pytest.mark.parametrize(
    ("changes", "attempts"),
    [
        ([], 8),
        ([{"visibility_ms": 1000, "dead_letter": "failed"}], 8),
        ([{"max_deliveries": 5}, {"max_deliveries": None}], 8),
        ([{"max_deliveries": 5}, {"visibility_ms": 1000}], 5),
        ([{"max_deliveries": 6}], 6),
    ],
)
def test_group_skips_a_message_only_after_a_chosen_limit(
    tmp_path: Path, failure: str, changes: list[dict[str, Any]], attempts: int
) -> None:
    async def scenario(world: World) -> None:
        for change in changes:
            await world.request("PUT", "/queues/jobs", change)
        await produce_orders(world)
        assert (await fail_deliveries(world, 8, failure)).count("created") == attempts

    simulate(1, tmp_path, scenario)


def test_copy_from_a_topic_is_not_skipped(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        await world.request("PUT", "/topics/events/subscriptions/jobs", {})
        messages = [{"body": [0, step], "group_id": "g"} for step in ("created", "paid")]
        await world.request("POST", "/publish", {"topic": "events", "messages": messages})
        assert await fail_deliveries(world, 8) == ["created"] * 8

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize(("saved", "attempts"), [({}, 8), ({"max_deliveries": 5}, 5)])
def test_restore_keeps_the_choice_of_a_limit(
    tmp_path: Path, saved: dict[str, int], attempts: int
) -> None:
    async def scenario(world: World) -> None:
        await world.request("PUT", "/queues/jobs", saved)
        page = await world.request("GET", "/admin/backup")
        records = page["records"]
        while "next" in page:
            page = await world.request("GET", f"/admin/backup?after={page['next']}")
            records += page["records"]
        await world.request("PUT", "/queues/jobs", {"max_deliveries": 1 if saved else 5})
        await world.request("POST", "/admin/restore", {"run": 1, "offset": 0, "records": records})
        await produce_orders(world)
        assert (await fail_deliveries(world, 8)).count("created") == attempts

    simulate(1, tmp_path, scenario)


def test_operator_finds_and_removes_the_message_that_blocks_a_group(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        processed = []

        async def work() -> None:
            async for message in world.client().consume("jobs"):
                with suppress(ConnectionError):
                    async with message:
                        if message.body == [0, "created"]:
                            raise ConnectionError
                        await asyncio.sleep(1)
                        processed.append(message.body)

        await produce_orders(world, 50)
        world.program().run(work())
        await world.sleep(40)
        stats = await world.request("GET", "/queues/jobs")
        assert stats["cause"].startswith("A group is blocked: its first message has failed")
        await world.sleep(120)
        assert [0, "paid"] not in processed
        [head] = (await world.request("GET", "/queues/jobs/peek?state=delayed"))["messages"]
        assert head["nack_reason"].startswith("ConnectionError")
        await world.request("DELETE", f"/queues/jobs/messages/{head['id']}")
        await world.sleep(2)
        assert processed[-1] == [0, "paid"]
        assert (await world.request("GET", "/queues/jobs"))["cause"] is None

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize("overlap_acks", [False, True])
@pytest.mark.parametrize("worker", ["sleeps", "blocks", "reads late", "has a pool"])
@pytest.mark.parametrize("fault", ["freeze", "kill"])
def test_prefetched_job_does_not_start_after_its_successor(
    tmp_path: Path, fault: str, worker: str, overlap_acks: bool
) -> None:
    starts: list[tuple[int, str]] = []

    async def scenario(world: World) -> None:
        await world.sleep(30)  # Wait until the owners are balanced.
        await world.request("PUT", "/queues/jobs", {})
        address = (await world.request("GET", "/queues/jobs"))["owner"]
        [owner] = [machine for machine in world.machines if machine.addr == address]
        slow, fast, pool = world.program("slow"), world.program("fast"), asyncio.Lock()

        async def work_fast() -> None:
            async for message in world.client().consume("jobs"):
                async with message:
                    starts.append(tuple(message.body))

        async def fail_owner() -> None:
            """Stop the owner after it has sent the messages, and before it shares their leases."""
            tables = [leader.machine.queues.table for leader in owner.node.leaders.values()]
            while not any(table.delivered for table in tables):  # noqa: ASYNC110
                await asyncio.sleep(0.002)
            await asyncio.sleep(0.002)
            (owner.kill if fault == "kill" else owner.process.pause)()
            fast.run(work_fast())

        async def handle(message: Message) -> None:
            with suppress(LeaseLost):
                async with pool, message:
                    starts.append(tuple(message.body))
                    await (slow.block(1) if worker == "blocks" else asyncio.sleep(1))

        async def work_slowly() -> None:
            async with asyncio.TaskGroup() as tasks:
                async for message in world.client().consume("jobs", overlap_acks=overlap_acks):
                    if worker == "has a pool":
                        tasks.create_task(handle(message))
                    else:
                        await handle(message)

        slow.run(work_slowly())
        await world.sleep(1.05)
        if worker == "reads late":
            slow.run(slow.block(3))
        await asyncio.gather(produce_orders(world, 6), fail_owner())
        await world.sleep(20)

    simulate(1, tmp_path, scenario, initial_nodes=3)
    for order in range(6):
        steps = [step for number, step in starts if number == order]
        assert steps == sorted(steps)
        assert steps[-1] == "paid"


def count_waits(root: Path, count: int, *, delay_ms: float = 0.5, stall_s: float = 0.0) -> int:
    """Run short jobs, each in its own group. Return how many had to wait for a confirmation."""

    async def work(world: World) -> None:
        async with world.client() as client:
            jobs = 0
            async for message in client.consume("jobs", prefetch=100, overlap_acks=True):
                async with message:
                    await asyncio.sleep(0.001 if jobs else stall_s)
                if (jobs := jobs + 1) == count:
                    break

    async def scenario(world: World) -> None:
        messages = [{"body": n, "group_id": str(n)} for n in range(count)]
        await world.request("POST", "/produce", {"queue": "jobs", "messages": messages})
        world.net.delay_ms = (delay_ms, delay_ms)
        await asyncio.wait_for(world.program().run(work(world)), 120)

    with patch.object(Delivery, "begin", autospec=True, side_effect=Delivery.begin) as begin:
        simulate(1, root, scenario)
    return begin.call_count


def test_short_jobs_need_no_confirmation(tmp_path: Path) -> None:
    assert count_waits(tmp_path, 1000) == 0


def test_short_jobs_share_their_confirmations_after_a_stall(tmp_path: Path) -> None:
    assert 0 < count_waits(tmp_path, 1000, delay_ms=5, stall_s=1) < 100


def test_jobs_start_although_every_confirmation_is_slow(tmp_path: Path) -> None:
    assert 0 < count_waits(tmp_path, 100, delay_ms=200) < 20
