"""Tests that no message expires before it is due, in virtual time."""

import asyncio
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest

from message_queue import Refused
from message_queue.core.backup_records import BackupPage, MessageRecord
from message_queue.core.delivery.machine import PartitionMachine
from queue_support.sim.client_world import World, post, simulate, stream

pytestmark = pytest.mark.sim


def accept_any_delay() -> Any:
    """Make the leaders accept produces and publishes like those of 0.8.0."""
    return mock.patch.object(PartitionMachine, "check_delays", return_value=None)


async def peek(world: World, queue: str, state: str = "ready") -> list[Any]:
    page = await world.request("GET", f"/queues/{queue}/peek?max=100&state={state}")
    return [message["body"] for message in page["messages"]]


async def sleep_until(world: World, time_s: float) -> None:
    await world.sleep(time_s - world.loop.time())


def test_delay_that_outlasts_its_message_is_rejected(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        await world.request("PUT", "/queues/jobs", {"retention_ms": 5000})
        await world.request("PUT", "/topics/events/subscriptions/jobs", {})
        address = world.machines[0].addr
        for op, target, options, limit in [
            ("produce", {"queue": "new"}, {"delay_ms": 2000, "ttl_ms": 2000}, "ttl_ms"),
            ("produce", {"queue": "jobs"}, {"delay_ms": 3000, "ttl_ms": 1000}, "ttl_ms"),
            ("produce", {"queue": "jobs"}, {"delay_ms": 5000}, "retention_ms"),
            ("produce", {"queue": "jobs"}, {"delay_ms": 6000, "ttl_ms": 9000}, "retention_ms"),
            ("publish", {"topic": "events"}, {"delay_ms": 2000, "ttl_ms": 2000}, "ttl_ms"),
        ]:
            limit_ms = options.get(limit, 5000)
            message = {"body": "lost", **options}
            for fields in (target | message, target | {"messages": [{"body": "valid"}, message]}):
                replies = await stream(address, fields | {"op": op})
                for status, body in [await post(address, op, fields), *replies]:
                    assert (status, body["field"]) == (400, "delay_ms")
                    assert f"{options['delay_ms']} ms" in body["detail"]
                    assert f"{limit}, which is {limit_ms} ms" in body["detail"]
        longest = {"queue": "jobs", "body": "valid", "delay_ms": 4999, "ttl_ms": 5000}
        assert (await post(address, "produce", longest))[0] == 201
        queues = (await world.request("GET", "/queues"))["queues"]
        assert [(row["queue"], row["ready"], row["delayed"]) for row in queues] == [("jobs", 0, 1)]

    simulate(1, tmp_path, scenario)


def test_rejected_call_does_not_fail_the_calls_in_its_batch(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        async def produce() -> list[object]:
            async with world.client() as client:
                calls = [client.produce("jobs", n, delay=2 * (n == 3), ttl=2) for n in range(6)]
                return await asyncio.gather(*calls, return_exceptions=True)

        results = await world.program().run(produce())
        assert [n for n, result in enumerate(results) if isinstance(result, Refused)] == [3]
        assert await peek(world, "jobs") == [0, 1, 2, 4, 5]

    simulate(1, tmp_path, scenario)


def test_retry_of_a_stored_message_is_not_rejected(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        await world.request("PUT", "/topics/events/subscriptions/copies", {})
        address = world.machines[0].addr
        message = {"body": 1, "delay_ms": 9000, "dedupe_id": "key"}
        requests = [
            ("produce", message | {"queue": "shortened"}),
            ("produce", message | {"queue": "jobs", "ttl_ms": 1000}),
            ("publish", message | {"topic": "events", "ttl_ms": 1000}),
        ]
        with accept_any_delay():
            assert [(await post(address, *request))[0] for request in requests] == [201] * 3
        await world.request("PUT", "/queues/shortened", {"retention_ms": 1000})
        for op, fields in requests:
            status, body = await post(address, op, fields)
            assert (status, body["duplicate"]) == (200, True)
            assert (await post(address, op, fields | {"dedupe_id": "new"}))[0] == 400

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.full)])
def test_lifetime_that_would_end_during_the_delay_starts_after_it(
    tmp_path: Path, nodes: int
) -> None:
    """Each queue's message is due after 20 s, and has a lifetime of 5 s."""

    async def scenario(world: World) -> None:
        async def publish(queue: str, settings: dict[str, Any], **options: int) -> None:
            record = {"type": "queue", "queue": queue, "settings": settings}
            await world.request(
                "POST", "/admin/restore", {"run": 1, "offset": 0, "records": [record]}
            )
            await world.request("PUT", f"/topics/to-{queue}/subscriptions/{queue}", {})
            await world.request("POST", "/publish", {"topic": f"to-{queue}", "body": 1, **options})

        await world.request("GET", "/queues")
        await world.sleep(5)  # Wait until the owners are balanced.
        due_s = world.loop.time() + 20
        delay, sqs_delay = {"delay_ms": 20_000}, {"sqs": {"DelaySeconds": "20"}}
        await publish("copy", {"retention_ms": 5000}, **delay)
        await publish("queue-delay", sqs_delay | {"retention_ms": 5000})
        await publish("queue-delay-ttl", sqs_delay, ttl_ms=5000)
        with accept_any_delay():
            await publish("old-copy", {}, **delay, ttl_ms=5000)
            message = {"queue": "old", "body": 1, "ttl_ms": 5000, "group_id": "g", **delay}
            await world.request("POST", "/produce", message)
        await world.request("POST", "/produce", {"queue": "shortened", "body": 1, **delay})
        await world.request("PUT", "/queues/shortened", {"retention_ms": 5000})
        queues = ["copy", "queue-delay", "queue-delay-ttl", "old-copy", "old", "shortened"]
        await world.sleep(6)
        world.machines[0].kill()
        world.machines[0].start()
        for time_s, expected in [(due_s - 1, []), (due_s + 4, [1]), (due_s + 7, [])]:
            await sleep_until(world, time_s)
            ready = {queue: await peek(world, queue) for queue in queues}
            assert ready == dict.fromkeys(queues, expected)

    simulate(1, tmp_path, scenario, initial_nodes=nodes)


def test_pending_copy_is_delivered_if_its_delay_equals_the_retention(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        for waited_s in (0.05, 1.0):
            queue = f"after-{waited_s}"
            await world.request("PUT", f"/queues/{queue}", {"retention_ms": 4000, "max_length": 1})
            await world.request("PUT", f"/topics/to-{queue}/subscriptions/{queue}", {})
            filler = await world.request("POST", "/produce", {"queue": queue, "body": 0})
            due_s = world.loop.time() + 4
            message = {"topic": f"to-{queue}", "body": 1, "delay_ms": 4000}
            await world.request("POST", "/publish", message)
            await world.sleep(waited_s)
            await world.request("POST", "/ack", {"message_id": filler["id"]})
            await sleep_until(world, due_s + 3)
            assert await peek(world, queue) == [1]

    simulate(1, tmp_path, scenario)


def test_backup_keeps_a_message_that_is_not_due_yet(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        await world.request("PUT", "/queues/full", {"max_length": 1, "retention_ms": 60_000})
        await world.request("PUT", "/topics/events/subscriptions/full", {})
        await world.produce("full", 1)
        message = {"body": "late", "delay_ms": 20_000, "ttl_ms": 5000}
        with accept_any_delay():
            await world.request("POST", "/produce", message | {"queue": "jobs"})
            await world.request("POST", "/publish", message | {"topic": "events"})
        await world.sleep(10)
        page = BackupPage([], next="")
        lifetimes_s = {}
        while page.next or not lifetimes_s:
            body = await world.request("GET", f"/admin/backup?after={page.next}")
            page = msgspec.convert(body, BackupPage, str_keys=True)
            for record in page.records:
                if isinstance(record, MessageRecord):
                    lifetime_s = round((record.expires_ms - record.deliver_ms) / 1000)
                    lifetimes_s[record.queue, record.body] = lifetime_s
        assert lifetimes_s == {("full", "0"): 0, ("full", '"late"'): 5, ("jobs", '"late"'): 5}

    simulate(1, tmp_path, scenario)


def test_restore_keeps_a_message_that_is_not_due_yet() -> None:
    record = MessageRecord("jobs", "1", enqueued_ms=1000, deliver_ms=21_000, expires_ms=6000)
    message = record.to_message(10_000)
    assert message is not None
    assert (message.delay_ms, message.ttl_ms) == (11_000, 16_000)
    assert record.to_message(26_000) is None


async def lease(world: World, queue: str, **options: int) -> dict[str, Any]:
    """Produce and lease a message, and return the fields that identify its delivery."""
    await world.request("POST", "/produce", {"queue": queue, "body": 1, **options})
    message = await world.request("GET", f"/consume?queue={queue}")
    return {"message_id": message["id"], "receipt": message["receipt"]}


@pytest.mark.parametrize("limit", ["ttl_ms", "retention_ms"])
def test_nack_that_outlasts_its_message_changes_nothing(tmp_path: Path, limit: str) -> None:
    async def scenario(world: World) -> None:
        ttl = {"ttl_ms": 10_000} if limit == "ttl_ms" else {}
        await world.request("PUT", "/queues/jobs", {} if ttl else {"retention_ms": 10_000})
        address, delivery = world.machines[0].addr, await lease(world, "jobs", **ttl)
        await world.sleep(4)
        status, body = await post(address, "nack", delivery | {"delay_ms": 6000})
        assert (status, body["field"], round(body["max_delay_ms"], -3)) == (400, "delay_ms", 6000)
        stats = await world.request("GET", "/queues/jobs")
        assert (stats["in_flight"], stats["failed"]) == (1, 0)
        for _ in range(3):  # The last retry arrives after the delay has ended.
            assert (await post(address, "nack", delivery | {"delay_ms": 4000}))[0] == 200
            await world.sleep(2.5 if await peek(world, "jobs", "delayed") else 0)
        assert await world.attempts("jobs") == {1: 2}

    simulate(1, tmp_path, scenario)


def test_last_nack_makes_a_dead_letter_whatever_its_delay(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        await world.request("PUT", "/queues/jobs", {"max_deliveries": 1})
        nack = await lease(world, "jobs", ttl_ms=2000) | {"delay_ms": 3000}
        assert (await post(world.machines[0].addr, "nack", nack))[0] == 200
        await world.sleep(5)
        await world.request("POST", "/queues/jobs/redrive")
        await world.sleep(5)
        assert await peek(world, "jobs") == [1]

    simulate(1, tmp_path, scenario)


def test_shortened_retention_does_not_cancel_a_retry(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        await world.request("POST", "/nack", await lease(world, "jobs") | {"delay_ms": 20_000})
        await world.request("PUT", "/queues/jobs", {"retention_ms": 5000})
        await world.sleep(24)
        assert await peek(world, "jobs") == [1]
        await world.sleep(2)
        assert await peek(world, "jobs") == []

    simulate(1, tmp_path, scenario)


def test_message_of_a_rejected_nack_returns_with_its_reason(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        async def work() -> None:
            async with world.client() as client, aclosing(client.consume("jobs")) as messages:
                await client.produce("jobs", 1, ttl=2)
                with pytest.raises(Refused, match="expire before it is due"):
                    await (await anext(messages)).nack(delay=3, reason="later")
                await (await anext(messages)).nack()

        await world.request("PUT", "/queues/jobs", {"max_deliveries": 2})
        await world.program().run(work())
        letter = await world.request("GET", "/consume?queue=jobs.dead&wait_ms=1000")
        assert letter["nack_reason"] == "later"

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize("error", [ConnectionError(), SystemExit(1)], ids=["direct", "background"])
@pytest.mark.parametrize("group_id", [None, "g"])
def test_backoff_is_shortened_to_fit_the_lifetime(
    tmp_path: Path, error: BaseException, group_id: str | None
) -> None:
    async def scenario(world: World) -> None:
        starts_s: list[float] = []

        async def work() -> None:
            client = world.client()
            await client.produce("jobs", 1, ttl=10, group_id=group_id)
            async for message in client.consume("jobs"):
                with suppress(type(error)):
                    async with message:
                        starts_s.append(world.loop.time())
                        raise error

        await world.request("GET", "/queues")
        world.program().run(work())
        await world.sleep(30)
        times_s = [start_s - starts_s[0] for start_s in starts_s]
        assert times_s[:5] == pytest.approx([0, 2, 6, 8, 9], abs=0.1)
        assert times_s[-1] < 10
        assert len(times_s) < 20
        # A grouped message has no limit on its attempts, so it is retried until it expires.
        assert await world.counts("jobs") == (0, 0, 0 if group_id else 1)

    simulate(1, tmp_path, scenario)
