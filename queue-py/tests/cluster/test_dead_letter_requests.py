"""Nack reasons and single dead letters, with requests that a node may have to forward."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from itertools import count
from typing import Any

import msgspec
import pytest
import pytest_asyncio

from message_queue import QueueClient
from queue_support.nodes import owner_of, queue_cluster
from testkit.cluster import Cluster, Reply, until

pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]
# All requests go to node 0.
each_owner = pytest.mark.parametrize("owner", [0, 1], ids=["direct", "forwarded"])
NAMES = (f"q{n}" for n in count())


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with queue_cluster(tmp_path_factory.mktemp("letters")) as cluster:
        yield cluster


async def send(
    cluster: Cluster, method: str, path: str, body: object = None, status: int | None = None
) -> Any:
    async with cluster.client(0) as client:
        text = None if body is None else msgspec.json.encode(body)
        reply = await client.request(method, path, body=text)
    assert isinstance(reply, Reply), reply
    assert reply.status == status if status else reply.status < 300, reply
    return reply.json


async def create_queue(cluster: Cluster, owner: int, **settings: object) -> str:
    while await owner_of(cluster, name := next(NAMES)) != owner:
        pass
    await send(cluster, "PUT", f"/queues/{name}", settings)
    return name


async def fail_message(cluster: Cluster, queue: str, reason: str = "why") -> None:
    await send(cluster, "POST", "/produce", {"queue": queue, "body": 1})
    message = await send(cluster, "GET", f"/consume?queue={queue}")
    nack = {"message_id": message["id"], "receipt": message["receipt"], "reason": reason}
    await send(cluster, "POST", "/nack", nack)


async def wait_for(cluster: Cluster, queue: str, length: int, state: str = "ready") -> list[Any]:
    async def peek() -> list[Any] | None:
        page = await send(cluster, "GET", f"/queues/{queue}/peek?max=9&state={state}")
        return page["messages"] if len(page["messages"]) == length else None

    return await until(peek, f"{length} messages in {queue}")


@each_owner
@pytest.mark.parametrize("is_canceled", [False, True])
async def test_nack_with_a_reason_keeps_its_delay(
    cluster: Cluster, owner: int, is_canceled: bool
) -> None:
    queue = await create_queue(cluster, owner)
    async with QueueClient(cluster.url(0)) as client, aclosing(client.consume(queue)) as messages:
        await client.produce(queue, 1)
        nack = asyncio.create_task((await anext(messages)).nack(delay=600, reason="why"))
        await asyncio.sleep(0)
        if is_canceled:
            nack.cancel()
        else:
            await nack
        await wait_for(cluster, queue, 1, "delayed")


@each_owner
async def test_long_reason_is_truncated(cluster: Cluster, owner: int) -> None:
    queue = await create_queue(cluster, owner, max_deliveries=1)
    await fail_message(cluster, queue, "é" * 300)
    [letter] = await wait_for(cluster, f"{queue}.dead", 1)
    assert letter["nack_reason"] == "é" * 200


@each_owner
async def test_request_for_one_letter_never_affects_all(cluster: Cluster, owner: int) -> None:
    dead = await create_queue(cluster, owner, dead_letter=None)
    queue = await create_queue(cluster, 0, max_deliveries=1, dead_letter=dead)
    for _ in range(6):
        await fail_message(cluster, queue)
    ids = [letter["id"] for letter in await wait_for(cluster, dead, 6)]
    redrive, messages = f"/queues/{queue}/redrive", f"/queues/{dead}/messages"
    for invalid_id, status in (("", 400), (None, 400), ("x", 404)):
        await send(cluster, "POST", redrive, {"id": invalid_id}, status)
    await send(cluster, "POST", f"{redrive}?id=", {}, 400)
    await send(cluster, "DELETE", f"{messages}/", status=404)
    await wait_for(cluster, dead, 6)

    await send(cluster, "POST", redrive, {"id": ids[3]})
    await send(cluster, "POST", f"/queues/{dead}/redrive?id={ids[4]}", {})
    await send(cluster, "DELETE", f"{messages}/{ids[5]}")
    assert [letter["id"] for letter in await wait_for(cluster, dead, 3)] == ids[:3]
    for message in await wait_for(cluster, queue, 2):
        assert "nack_reason" not in message
