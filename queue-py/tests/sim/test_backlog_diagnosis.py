"""Tests that a queue explains its backlog, and that a peek lists what the statistics count."""

import asyncio
import os

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from message_queue.core.ids import message_uuid
from queue_support.sim.client_world import simulate

pytestmark = [pytest.mark.sim, pytest.mark.full]
NO_CONSUMER = "No consumer is receiving from this queue."


async def stats(world, queue="jobs"):
    return await world.request("GET", f"/queues/{queue}")


async def peek(world, query="", queue="jobs"):
    return await world.request("GET", f"/queues/{queue}/peek?{query}")


async def take_and_settle(world, route, **fields):
    message = await world.request("GET", "/consume?queue=jobs&wait_ms=5000")
    body = {"message_id": message["id"], "receipt": message["receipt"], **fields}
    await world.request("POST", route, body)
    return message


async def extend(world, message, visibility_ms):
    lease = {"message_id": message["id"], "receipt": message["receipt"]}
    await world.request("POST", "/extend", lease | {"visibility_ms": visibility_ms})


async def send_heartbeats(world, message, duration_s):
    for _ in range(duration_s // 20):
        await world.sleep(20)
        await extend(world, message, 30_000)


async def produce_group(world, count, **fields):
    messages = [{"body": n, "group_id": "customer-4", **fields} for n in range(count)]
    await world.request("POST", "/produce", {"queue": "jobs", "messages": messages})


async def scrape(world, name):
    url = f"http://{world.machines[0].addr}/metrics?format=prometheus"
    async with aiohttp.request("GET", url) as response:
        families = text_string_to_metric_families(await response.text())
    samples = [sample for family in families for sample in family.samples if sample.name == name]
    return {sample.labels["queue"]: sample.value for sample in samples}


def start_worker(world, job_s, **options):
    async def work():
        async with world.client() as client:
            async for message in client.consume("jobs", **options):
                async with message:
                    await asyncio.sleep(job_s)

    program = world.program(f"worker{len(world.programs)}")
    program.run(work())
    return program


@pytest.mark.parametrize("prefetch", [1, 8, 100])
def test_hung_worker_is_named_also_after_a_failover(tmp_path, prefetch):
    async def scenario(world):
        await world.sleep(30)  # A new cluster balances its owners, which restarts the counters.
        await world.produce("jobs", 300)
        assert (await stats(world))["cause"] == NO_CONSUMER
        worker = start_worker(world, 1e6, prefetch=prefetch)
        await world.sleep(32)
        before = await stats(world)
        assert (before["arrived"], before["acked"], before["failed"]) == (300, 0, 0)
        assert before["stalled_ms"] >= 32_000
        await world.stop(next(m for m in world.machines if m.addr == before["owner"]))
        await world.sleep(35)
        held = (await peek(world, "state=in_flight&max=1000"))["messages"]
        (name,) = {message["consumer"] for message in held}
        assert name.endswith(f":{os.getpid()}")
        assert len(held) == prefetch
        assert all(message["held_ms"] >= 66_000 for message in held)
        for result in (before, await stats(world)):
            assert result["consumers"] == 1
            assert result["cause"].startswith(f"The consumers settle nothing: {name} has held")
        await worker.die()
        await world.sleep(31)
        after = await stats(world)
        assert (after["consumers"], after["failed"], after["cause"]) == (0, prefetch, NO_CONSUMER)

    simulate(1, tmp_path, scenario, initial_nodes=3)


def test_hung_worker_is_reported_beside_idle_ones(tmp_path):
    async def scenario(world):
        await world.produce("jobs", 50)
        start_worker(world, 1e6, prefetch=8)
        await world.sleep(1)
        for _ in range(3):
            start_worker(world, 0, prefetch=20)
        await world.sleep(40)
        result = await stats(world)
        assert (result["consumers"], result["acked"], result["stalled_ms"]) == (4, 42, 0)
        assert result["cause"].startswith("A consumer is slow or hung: ")

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize("count", [1, 20], ids=["entry", "batch"])
def test_consumer_is_not_blamed_within_the_lease_that_it_requested(tmp_path, count):
    async def scenario(world):
        await world.produce("jobs", count)
        await world.request("GET", f"/consume?queue=jobs&max={count}&visibility_ms=600000")
        await world.sleep(595)
        result = await stats(world)
        assert (result["in_flight"], result["cause"]) == (count, None)

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize("has_failover", [False, True])
@pytest.mark.parametrize("is_extended", [False, True], ids=["consume", "extend"])
def test_hung_worker_is_named_after_the_time_that_it_requested(tmp_path, is_extended, has_failover):
    async def work(world):
        async with world.client() as client:
            async for message in client.consume("jobs", visibility=None if is_extended else 120):
                if is_extended:
                    await asyncio.sleep(20)
                    await message.extend(visibility=100)
                await asyncio.sleep(1e6)

    async def scenario(world):
        await world.sleep(30)  # Wait until the owners are balanced.
        await world.produce("jobs", 1)
        world.program("worker").run(work(world))
        if has_failover:  # The new owner measures the job from its takeover.
            await world.sleep(200)
            owner = (await stats(world))["owner"]
            await world.stop(next(machine for machine in world.machines if machine.addr == owner))
        await world.sleep(115)
        assert (await stats(world))["cause"] is None
        await world.sleep(10)
        assert (await stats(world))["cause"].startswith("A consumer is slow or hung: ")

    simulate(1, tmp_path, scenario, initial_nodes=3)


def test_heartbeats_over_http_are_trusted_for_five_minutes(tmp_path):
    async def scenario(world):
        await world.produce("jobs", 1)
        message = await world.request("GET", "/consume?queue=jobs")
        await send_heartbeats(world, message, 280)
        assert (await stats(world))["cause"] is None
        await send_heartbeats(world, message, 40)
        assert (await stats(world))["cause"].startswith("A consumer is slow or hung: ")
        await extend(world, message, 600_000)
        await world.sleep(595)
        assert (await stats(world))["cause"] is None

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize("history", ["new", "configured", "used"])
def test_rates_cover_only_the_period_of_the_backlog(tmp_path, history):
    async def scenario(world):
        if history == "used":
            await world.produce("jobs", 1)
            await take_and_settle(world, "/ack")
        await world.sleep(780)
        if history == "configured":
            await world.request("PUT", "/queues/jobs", {})
            await stats(world)
        await world.produce("jobs", 200)
        for _ in range(14):
            await world.sleep(1.3)
            await take_and_settle(world, "/ack")
        assert (await stats(world))["cause"].endswith(": 200 against 14 in 18 s.")

    simulate(1, tmp_path, scenario)


def test_growing_backlog_has_a_cause_and_a_draining_one_has_none(tmp_path):
    async def scenario(world):
        start_worker(world, 0.5)
        for _ in range(20):
            await world.produce("jobs", 20)
            await world.sleep(1)
        assert (await stats(world))["cause"].startswith("There are more arrivals than acks: ")
        await world.sleep(65)
        result = await stats(world)
        assert result["ready"] > 0
        assert (result["cause"], result["consumers"]) == (None, 1)
        assert result["stalled_ms"] < 1000

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize(
    ("count", "job_s", "fields"),
    [
        pytest.param(100, 0.1, {}, id="bursts"),
        pytest.param(2, 10, {}, id="slow jobs"),
        pytest.param(2, 7, {"group_id": "a"}, id="groups"),
        pytest.param(3, 0, {"group_id": "a", "delay_ms": 20_000}, id="delayed groups"),
    ],
)
def test_healthy_workload_has_no_cause(tmp_path, count, job_s, fields):
    async def scenario(world):
        start_worker(world, job_s, prefetch=1)
        await world.produce("jobs", 1)
        await world.sleep(100)
        for _ in range(3):
            messages = [{"body": n, **fields} for n in range(count)]
            await world.request("POST", "/produce", {"queue": "jobs", "messages": messages})
            for _ in range(12):
                await world.sleep(2)
                assert (await stats(world))["cause"] is None

    simulate(1, tmp_path, scenario)


def test_pause_between_short_polls_is_not_a_missing_consumer(tmp_path):
    async def scenario(world):
        await world.produce("jobs", 2)
        await take_and_settle(world, "/ack")
        for cause in (None, NO_CONSUMER):
            await world.sleep(10)
            assert (await stats(world))["cause"] == cause

    simulate(1, tmp_path, scenario)


def test_blocked_group_is_found_beside_a_longer_one_that_advances(tmp_path):
    async def scenario(world):
        await produce_group(world, 200, group_id="busy")
        await produce_group(world, 2, priority=9)
        start_worker(world, 1e6, prefetch=1)
        await world.sleep(1)
        start_worker(world, 0.7)
        await world.sleep(32)
        assert (await stats(world))["cause"].startswith("A group is blocked")

    simulate(1, tmp_path, scenario)


def test_failures_are_counted_and_named(tmp_path):
    async def scenario(world):
        await world.produce("jobs", 4)
        acked = await take_and_settle(world, "/ack")
        await world.request("POST", "/ack", {"message_id": acked["id"]})  # A retry does not count.
        for _ in range(3):
            await take_and_settle(world, "/nack", delay_ms=60_000)
        await world.sleep(2)
        assert "more failures than acks: 3 against " in (await stats(world))["cause"]
        for name, count in {"arrivals": 4, "acks": 1, "failures": 3}.items():
            assert await scrape(world, f"queue_{name}_total") == {"jobs": count}

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize(
    ("header", "name"), [("<b>worker</b>", "<b>worker</b>"), ("é" * 500, "é" * 80)], ids="ab"
)
def test_blocked_group_is_listed_and_explained(tmp_path, header, name):
    async def scenario(world):
        await world.sleep(30)  # Wait until the owners are balanced.
        await produce_group(world, 200)
        owner = (await stats(world))["owner"]
        other = next(machine.addr for machine in world.machines if machine.addr != owner)
        url = f"http://{other}/consume?queue=jobs"
        async with aiohttp.request("GET", url, headers={"X-Consumer": header}) as response:
            first = await response.json()
        await send_heartbeats(world, first, 320)
        assert (await stats(world))["cause"].startswith(f"A group is blocked: {name} has held")
        page = await peek(world, "max=1000")
        assert [message["body"] for message in page["messages"]] == list(range(1, 200))
        assert {message["group_id"] for message in page["messages"]} == {"customer-4"}
        assert "omitted" not in page
        assert (await peek(world, "max=10"))["omitted"] == 189
        await world.request(
            "POST",
            "/nack",
            {"message_id": first["id"], "receipt": first["receipt"], "delay_ms": 60_000},
        )
        result = await stats(world)
        assert "its first message has failed" in result["cause"]
        expected = {"id": first["id"], "group_id": "customer-4", "failures": 1, "nack_reason": None}
        assert result["blocking_message"] == expected

    simulate(1, tmp_path, scenario, initial_nodes=3)


def test_delayed_messages_stall_only_once_they_are_due(tmp_path):
    async def scenario(world):
        await produce_group(world, 3, delay_ms=60_000)
        await world.sleep(50)
        for name in ("queue_stalled_seconds", "queue_oldest_age_seconds"):
            assert await scrape(world, name) == {"jobs": 0}
        await world.sleep(20)
        assert await scrape(world, "queue_stalled_seconds") == {"jobs": pytest.approx(10, abs=1)}

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize(("delay_ms", "priority"), [(600_000, 9), (19_000, 0)])
def test_age_includes_a_ready_message_behind_others(tmp_path, delay_ms, priority):
    async def scenario(world):
        async def produce(**fields):
            await world.request("POST", "/produce", {"queue": "jobs", "body": 1, **fields})

        await produce(delay_ms=delay_ms)
        await produce(ttl_ms=600_000)
        await world.sleep(20)
        await produce(ttl_ms=600_000, priority=priority)
        assert await scrape(world, "queue_oldest_age_seconds") == {"jobs": pytest.approx(20, abs=1)}

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize("dead", ["jobs.dead", "failures"])
def test_dead_letters_are_listed_and_do_not_stall(tmp_path, dead):
    async def scenario(world):
        await world.sleep(30)  # Wait until the owners are balanced.
        await world.request("PUT", "/queues/jobs", {"max_deliveries": 1, "dead_letter": dead})
        await produce_group(world, 5)
        ids = [(await take_and_settle(world, "/nack"))["id"] for _ in range(5)]
        await world.sleep(1)
        result = await stats(world, dead)
        assert (result["stalled_ms"], result["cause"]) == (0, None)
        owner = result["owner"]
        await world.stop(next(machine for machine in world.machines if machine.addr == owner))
        for _ in range(2):
            await world.sleep(10)
            result = await stats(world, dead)
        assert (result["stalled_ms"], result["cause"], result["arrived"]) == (0, None, 0)
        letters = (await peek(world, "max=100", dead))["messages"]
        assert [letter["sqs_id"] for letter in letters] == list(map(message_uuid, ids))

    simulate(1, tmp_path, scenario, initial_nodes=3)


def test_short_stalled_queue_is_reported_among_deeper_ones(tmp_path, monkeypatch):
    monkeypatch.setattr("message_queue.node.service.MAX_QUEUES_IN_METRICS", 1)

    async def scenario(world):
        for queue, count in (("jobs", 500), ("other.dead", 100), ("short", 1)):
            await world.produce(queue, count)
        start_worker(world, 0.1)
        await world.sleep(10)
        expected = pytest.approx({"jobs": 0, "short": 10}, abs=1)
        assert await scrape(world, "queue_stalled_seconds") == expected

    simulate(1, tmp_path, scenario)


def test_peek_reports_what_its_limits_omit(tmp_path):
    async def scenario(world):
        for _ in range(11):
            await world.request("POST", "/produce", {"queue": "large", "body": "x" * 900_000})
        page = await peek(world, "max=100", "large")
        assert (len(page["messages"]), page["omitted"]) == (4, 7)
        await world.produce("jobs", 100)
        await world.request("GET", "/consume?queue=jobs&max=100")
        page = await peek(world, "max=3&state=in_flight")
        assert ([message["body"] for message in page["messages"]], page["omitted"]) == (
            [0, 1, 2],
            97,
        )

    simulate(1, tmp_path, scenario)
