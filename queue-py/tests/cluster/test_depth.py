"""Tests of deep queues and large redrives across restarts and failovers, on real nodes."""

import asyncio
import time
from pathlib import Path
from typing import Any

import msgspec
import pytest

from queue_support.nodes import is_stored, owner_of, queue_cluster
from testkit.cluster import HttpClient, Reply, until

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def request_with_retry(
    client: HttpClient, method: str, path: str, body: object = None
) -> Reply:
    """Send a request, and retry it after 503, 429 or a connection error."""
    deadline = time.monotonic() + 20
    while True:
        reply = await (client.get(path) if method == "GET" else client.post(path, body))
        if isinstance(reply, Reply) and reply.status not in (503, 429):
            return reply
        assert time.monotonic() < deadline, reply
        await asyncio.sleep(0.05)


async def produce_once(client: HttpClient, queue: str, messages: list[dict[str, Any]]) -> list[str]:
    """Produce messages whose bodies start with unique numbers, and return their IDs.

    The deduplication IDs keep a retry after an unknown outcome from storing a second copy.
    """
    batch = [{**message, "dedupe_id": str(message_number(message))} for message in messages]
    reply = await request_with_retry(
        client, "POST", "/produce", {"queue": queue, "messages": batch}
    )
    assert is_stored(reply), reply
    return reply.json["ids"]


async def produce_numbered(client: HttpClient, queue: str, count: int, size: int = 10) -> None:
    """Produce `count` messages whose bodies start with their number."""
    for start in range(0, count, 500):
        bodies = [{"body": f"{n}/" + "x" * size} for n in range(start, min(start + 500, count))]
        await produce_once(client, queue, bodies)


def message_number(message: dict[str, str]) -> int:
    return int(message["body"].partition("/")[0])


async def test_backlog_larger_than_memory_keeps_order_after_all_nodes_are_killed(
    tmp_path: Path,
) -> None:
    """The nodes have 1 MB of memory for 5 MB of messages, and restart from a snapshot."""
    flags = ("--memory_bytes=1000000", "--segment_bytes=1000000")
    async with queue_cluster(tmp_path, flags=flags) as cluster:
        async with cluster.client(0) as client:
            await produce_once(client, "deep", [{"body": "0/", "headers": {"k": "v"}}])
            for start in range(1, 2501, 500):
                messages = [
                    {"body": f"{n}/" + "x" * 2000, "headers": {"n": n}}
                    for n in range(start, start + 500)
                ]
                ids = await produce_once(client, "deep", messages)
            # Ack message 2001, although it was not delivered, and delay the first message.
            assert (
                await request_with_retry(client, "POST", "/ack", {"message_id": ids[0]})
            ).status == 200
            first = (await request_with_retry(client, "GET", "/consume?queue=deep")).json
            delayed_nack = {
                "message_id": first["id"],
                "receipt": first["receipt"],
                "delay_ms": 3_600_000,
            }
            assert (await request_with_retry(client, "POST", "/nack", delayed_nack)).status == 200
            stats = (await request_with_retry(client, "GET", "/queues/deep")).json
            assert (stats["ready"], stats["delayed"]) == (2499, 1)
            assert stats["oldest_age_ms"] is not None
        cluster.power_cut()
        await cluster.start_all()
        received_numbers: list[int] = []
        async with cluster.client(1) as client:
            while len(received_numbers) < 2500:
                reply = await request_with_retry(
                    client, "GET", "/consume?queue=deep&max=500&wait_ms=5000"
                )
                assert reply.status == 200
                received = reply.json["messages"]
                assert all(
                    message["headers"] == {"n": message_number(message)}
                    for message in received
                    if message_number(message)
                )
                received_numbers += [message_number(message) for message in received]
                ids = [message["id"] for message in received]
                assert (
                    await request_with_retry(client, "POST", "/ack", {"message_ids": ids})
                ).status == 200
        # The nack's delay is not durable and ends with the power cut. The ack is durable.
        assert received_numbers == [n for n in range(2501) if n != 2001]


async def test_large_redrive_continues_after_failover_without_duplicates(
    tmp_path: Path,
) -> None:
    count = 3000
    async with queue_cluster(tmp_path) as cluster, cluster.client(0) as client:
        settings = {"max_deliveries": 1, "visibility_ms": 0}
        reply = await client.request("PUT", "/queues/failing", body=msgspec.json.encode(settings))
        assert isinstance(reply, Reply)
        assert reply.status == 200
        await produce_numbered(client, "failing", count)
        for _ in range(count // 1000):
            await request_with_retry(client, "GET", "/consume?queue=failing&max=1000")

        async def all_dead() -> bool:
            return (await request_with_retry(client, "GET", "/queues/failing")).json[
                "dead"
            ] == count  # type: ignore[no-any-return]

        await until(all_dead, "all messages are dead letters")
        dead_letter = (
            await request_with_retry(client, "GET", "/queues/failing.dead/peek?max=1")
        ).json["messages"][0]
        assert (dead_letter["source"], dead_letter["reason"]) == ("failing", "max_deliveries")
        settings = {"max_deliveries": 5, "visibility_ms": 600_000}
        await client.request("PUT", "/queues/failing", body=msgspec.json.encode(settings))
        owner = await owner_of(cluster, "failing.dead")
        async with cluster.client((owner + 1) % 3) as survivor_client:
            redrive_client = cluster.client((owner + 2) % 3)
            redrive_request = asyncio.create_task(
                redrive_client.post("/queues/failing/redrive", {})
            )

            async def redrive_has_started() -> bool:
                return (await request_with_retry(survivor_client, "GET", "/queues/failing")).json[
                    "ready"
                ] > 0  # type: ignore[no-any-return]

            await until(redrive_has_started, "the redrive has started")
            cluster.nodes[owner].kill()
            await redrive_request
            redrive_client.close()
            await until(
                lambda: _redrive_has_finished(survivor_client, count), "the redrive has finished"
            )
            received_numbers: list[int] = []
            while len(received_numbers) < count:
                reply = await request_with_retry(
                    survivor_client, "GET", "/consume?queue=failing&max=1000&wait_ms=5000"
                )
                assert reply.status == 200, f"{len(received_numbers)} of {count}"
                received_numbers += [message_number(message) for message in reply.json["messages"]]
            assert sorted(received_numbers) == list(range(count))

            async def accepts_new_redrive() -> bool:
                """The first redrive ends one commit after it has moved its last message."""
                reply = await request_with_retry(
                    survivor_client, "POST", "/queues/failing/redrive", {}
                )
                if reply.status == 409:
                    return False
                assert (reply.status, reply.json["messages"]) == (200, 0)
                return True

            await until(accepts_new_redrive, "a new redrive is accepted and finds nothing")


async def _redrive_has_finished(client: HttpClient, count: int) -> bool:
    stats = (await request_with_retry(client, "GET", "/queues/failing")).json
    return bool(stats["dead"] == 0 and stats["ready"] >= count)
