"""Nack reasons and single dead letters with a node of the last release, and clients of 0.6.0."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from message_queue import QueueClient
from queue_support.nodes import wait_until_balanced
from scripts.tests.releases import (
    client_environment,
    main_file_of,
    run_python,
    send,
    service_cluster,
)
from testkit.cluster import Cluster, until
from testkit.releases import LAST_VERSION

pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]
OLD, NEW, OTHER_NEW = range(3)
NAMES = (f"q{n}" for n in count())
READER = """
import sys
from message_queue.blocking import QueueClient
with QueueClient() as client:
    for message in client.consume(sys.argv[1]):
        with message:
            print(message.dead_letter["reason"], getattr(message, "nack_reason", "-"))
        break
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    cluster = service_cluster("queue", main_file_of("queue"), tmp_path_factory.mktemp("mixed"))
    async with cluster:
        await cluster.nodes[OLD].terminate()
        cluster.nodes[OLD].argv[1] = str(main_file_of("queue", LAST_VERSION))
        cluster.start(OLD)
        await cluster.ready(OLD)
        await wait_until_balanced(cluster)
        yield cluster


async def create_queue(cluster: Cluster, owner: int, **settings: object) -> str:
    """Create a queue that belongs to the given node."""
    while True:
        path = f"/queues/{next(NAMES)}"
        await send(cluster, NEW, path, settings, method="PUT")
        stats = await send(cluster, NEW, path)
        if cluster.urls[owner].endswith(stats["owner"]):
            return stats["queue"]


async def fail_message(cluster: Cluster, queue: str, reason: str = "why") -> None:
    await send(cluster, NEW, "/produce", {"queue": queue, "body": 1})
    message = await send(cluster, NEW, f"/consume?queue={queue}")
    await send(cluster, NEW, "/nack", {"message_id": message["id"], "reason": reason})


async def wait_for(cluster: Cluster, queue: str, length: int, state: str = "ready") -> list[Any]:
    async def peek() -> list[Any] | None:
        page = await send(cluster, OLD, f"/queues/{queue}/peek?max=9&state={state}")
        return page["messages"] if len(page["messages"]) == length else None

    return await until(peek, f"{length} messages in {queue}")


@pytest.mark.parametrize("owner", [OLD, NEW])
@pytest.mark.parametrize("is_canceled", [False, True])
async def test_nack_with_a_reason_keeps_its_delay(
    cluster: Cluster, owner: int, is_canceled: bool
) -> None:
    queue = await create_queue(cluster, owner)
    async with (
        QueueClient(cluster.urls[OLD]) as client,
        aclosing(client.consume(queue)) as messages,
    ):
        await client.produce(queue, 1)
        nack = asyncio.create_task((await anext(messages)).nack(delay=600, reason="why"))
        await asyncio.sleep(0)
        if is_canceled:
            nack.cancel()
        else:
            await nack
        await wait_for(cluster, queue, 1, "delayed")


async def test_old_owner_keeps_a_forwarded_reason(cluster: Cluster) -> None:
    queue = await create_queue(cluster, OLD, max_deliveries=1)
    await fail_message(cluster, queue)
    [letter] = await wait_for(cluster, f"{queue}.dead", 1)
    assert letter["nack_reason"] == "why"


@pytest.mark.parametrize("owner", [OLD, OTHER_NEW])
async def test_request_for_one_letter_never_affects_all(cluster: Cluster, owner: int) -> None:
    dead = await create_queue(cluster, owner, dead_letter=None)
    queue = await create_queue(cluster, NEW, max_deliveries=1, dead_letter=dead)
    for _ in range(6):
        await fail_message(cluster, queue)
    ids = [letter["id"] for letter in await wait_for(cluster, dead, 6)]
    redrive, messages = f"/queues/{queue}/redrive", f"/queues/{dead}/messages"
    for invalid_id, status in (("", 400), (None, 400), ("x", 404)):
        await send(cluster, NEW, redrive, {"id": invalid_id}, status=status)
    await send(cluster, NEW, f"{redrive}?id=", {}, status=400)
    await send(cluster, NEW, f"{messages}/", method="DELETE", status=404)
    await wait_for(cluster, dead, 6)

    await send(cluster, NEW, redrive, {"id": ids[3]})
    await send(cluster, NEW, f"/queues/{dead}/redrive?id={ids[4]}", {})
    await send(cluster, NEW, f"{messages}/{ids[5]}", method="DELETE")
    await wait_for(cluster, dead, 3)

    for version, reason in (("0.6.0", "-"), (None, "why")):
        env = client_environment("queue", cluster, version)
        output = await run_python("-c", READER, dead, cwd=cluster.root, env=env)
        assert output.split() == ["max_deliveries", reason]
    await wait_for(cluster, dead, 1)
    await send(cluster, OLD, redrive, {})
    for message in await wait_for(cluster, queue, 3):
        assert "nack_reason" not in message


async def test_backup_keeps_a_truncated_reason(cluster: Cluster, tmp_path: Path) -> None:
    queue = await create_queue(cluster, NEW, max_deliveries=1)
    await fail_message(cluster, queue, "é" * 300)
    await wait_for(cluster, f"{queue}.dead", 1)
    async with service_cluster("queue", main_file_of("queue"), tmp_path) as restored:
        for command, target in (("backup", cluster), ("restore", restored)):
            env = client_environment("queue", target, None)
            await run_python("-m", "message_queue", command, "backup", cwd=tmp_path, env=env)
        [letter] = await wait_for(restored, f"{queue}.dead", 1)
        assert letter["nack_reason"] == "é" * 200
    (tmp_path / "old").mkdir()
    async with service_cluster("queue", main_file_of("queue", "0.6.0"), tmp_path / "old") as old:
        env = client_environment("queue", old, "0.6.0")
        await run_python("-m", "message_queue", "restore", "backup", cwd=tmp_path, env=env)
        [letter] = await wait_for(old, f"{queue}.dead", 1)
        assert letter["source"] == queue


@pytest.mark.parametrize("owner", [OLD, NEW])
async def test_every_node_lists_and_explains_queues(cluster: Cluster, owner: int) -> None:
    queue = await create_queue(cluster, owner)
    await send(cluster, NEW, "/produce", {"queue": queue, "messages": [{"body": 1}] * 12})
    await send(cluster, OTHER_NEW, f"/consume?queue={queue}", headers={"X-Consumer": "worker-1"})
    for node, query in ((OLD, ""), (NEW, "?explain=true")):
        overview = await send(cluster, node, f"/overview{query}")
        assert overview["missing"] == {}
        assert queue in [row["queue"] for row in overview["queues"]]
    for version in (None, "0.6.0"):
        options = {"cwd": cluster.root, "env": client_environment("queue", cluster, version)}
        listing = await run_python("-m", "message_queue", "queues", **options)
        assert [queue, "11", "1"] in [line.split()[:3] for line in listing.splitlines()]
        held = await run_python(
            "-m", "message_queue", "peek", queue, "--state=in_flight", **options
        )
        assert ("worker-1" in held) == (version is None)
