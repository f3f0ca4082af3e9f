"""A cluster keeps working while its nodes are upgraded one at a time.

After each upgrade, requests go to every node, so old and new nodes must exchange peer messages.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count, product
from pathlib import Path

import pytest

from mesi_cache.web_cache import WebCache
from scripts.tests.releases import MAIN_FILES, extract_release, send, service_cluster
from scripts.tests.sandbox import ROOT
from testkit.cluster import Cluster, Reply, until
from testkit.releases import RELEASES

pytestmark = [pytest.mark.cluster, pytest.mark.full]

# For each service, the oldest commit whose nodes can be mixed with current ones, and the last
# three releases.
STARTING_COMMITS = [
    ("lock", "8ff807f"),
    ("queue", "3fbfeb0"),
    ("cache", "8ff807f"),
    ("secure", "5eb4ce0"),
    *product(MAIN_FILES, list(RELEASES.values())[-3:]),
]


async def use_lock(cluster: Cluster, step: int) -> None:
    request = {"lock_name": "upgrade", "client_id": f"c{step}"}
    for node_index in range(cluster.size):
        token = (await send(cluster, node_index, "/acquire", request))["fencing_token"]
        assert token > step
        await send(cluster, node_index, "/release", request)


async def use_queue(cluster: Cluster, step: int) -> None:
    for node_index in range(cluster.size):
        for name in ("a", "b", "c", "d"):  # Several queues, so that nodes of both releases own one.
            # `send` repeats a request after a 503, which must not add the message twice.
            message = {"body": [step, node_index], "dedupe_id": f"{step}-{node_index}"}
            await send(cluster, node_index, "/produce", {"queue": name, **message})
            response = await send(
                cluster, (node_index + 1) % cluster.size, f"/consume?queue={name}&wait_ms=9000"
            )
            assert response["body"] == [step, node_index]
            await send(
                cluster,
                node_index,
                "/ack",
                {"message_id": response["id"], "receipt": response["receipt"]},
            )


async def use_cache(cluster: Cluster, step: int) -> None:
    for node_index in range(cluster.size):
        for key in ("a", "b", "c", "d"):
            await send(cluster, node_index, "/write", {"key": key, "value": [step, node_index]})
            for reader_index in range(cluster.size):
                response = await send(cluster, reader_index, f"/read?key={key}")
                assert response["value"] == [step, node_index]


async def use_store(cluster: Cluster, step: int) -> None:
    async def has_replica_caught_up() -> bool:
        statuses = [await send(cluster, index, "/status") for index in range(cluster.size)]
        return any(status.get("link") == "live" and status["in_step"] for status in statuses)

    # A restarted replica is ready before it reconnects. A write waits only one second for the
    # replica, which then returns the previous value.
    await until(has_replica_caught_up, "the replica to catch up")
    for node_index in range(cluster.size):
        await send(cluster, node_index, "/set", {"key": "upgrade", "value": [step, node_index]})
        for reader_index in range(cluster.size):
            assert (await send(cluster, reader_index, "/get?key=upgrade"))["value"] == [
                step,
                node_index,
            ]


WORKLOADS: dict[str, Callable[[Cluster, int], Awaitable[None]]] = {
    "lock": use_lock,
    "queue": use_queue,
    "cache": use_cache,
    "secure": use_store,
}


async def has_preferred_owners(cluster: Cluster, node_index: int) -> bool:
    partitions = (await send(cluster, node_index, "/ring"))["partitions"]
    return all(partition["owner"] == partition["replicas"][0] for partition in partitions)


@pytest.mark.parametrize(("service", "commit"), STARTING_COMMITS)
async def test_rolling_upgrade(service: str, commit: str, tmp_path: Path) -> None:
    old_main_file = extract_release(commit, MAIN_FILES[service], tmp_path)
    async with service_cluster(service, old_main_file, tmp_path) as cluster:
        for index, node in enumerate(cluster.nodes):
            assert await node.terminate() == 0
            node.argv[1] = str(ROOT / MAIN_FILES[service])  # Replace the path of main.py.
            node.start()
            await cluster.ready(index)
            await WORKLOADS[service](cluster, index)
            if service == "queue" and index < cluster.size - 1:
                # Up to 0.4.0, a node can exit with 1 if a peer copies from it while it stops.
                await until(partial(has_preferred_owners, cluster, index), "the end of the copying")


async def test_lock_is_revoked_only_once_all_nodes_support_it(tmp_path: Path) -> None:
    async def release_as_operator(node_index: int) -> None:
        await send(cluster, node_index, "/acquire", {"lock_name": "x", "client_id": "a"})
        arguments = ("release", "x", "--client_id=a", f"--url={','.join(cluster.urls)}")
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "lock_manager", *arguments, cwd=new_main_file.parent
        )
        assert await process.wait() == 0

    new_main_file = ROOT / MAIN_FILES["lock"]
    old_main_file = extract_release(RELEASES["0.3.0"], MAIN_FILES["lock"], tmp_path)
    async with service_cluster("lock", old_main_file, tmp_path) as cluster:
        for index, node in enumerate(cluster.nodes):
            await release_as_operator(index)
            assert (await send(cluster, index, "/keepalive", {"client_id": "a"}))["locks"] == 0
            assert await node.terminate() == 0
            node.argv[1] = str(new_main_file)
            node.start()
            await cluster.ready(index)
        await release_as_operator(0)
        with pytest.raises(AssertionError, match="Lease lost"):
            await send(cluster, 0, "/keepalive", {"client_id": "a"})


async def test_new_topic_filters_are_stored_only_once_all_nodes_support_them(
    tmp_path: Path,
) -> None:
    topics = "abcdefgh"  # Several topics, so that nodes of both releases own one.
    filters = ({"$body": {"matches": {"n": [1]}}}, {"ip": {"cidr": "10.0.0.0/8"}})

    async def subscribe(node_index: int, topic: str, document: object) -> int | None:
        async with cluster.client(node_index) as client:
            path = f"/topics/{topic}/subscriptions/q"
            reply = await client.request(
                "PUT", path, body=json.dumps({"filter": document}).encode()
            )
        return reply.status if isinstance(reply, Reply) else None

    async def subscribe_all(document: object) -> bool:
        return {await subscribe(0, topic, document) for topic in topics} == {200}

    old_main_file = extract_release(RELEASES["0.3.0"], MAIN_FILES["queue"], tmp_path)
    async with service_cluster("queue", old_main_file, tmp_path) as cluster:
        for index, node in enumerate(cluster.nodes):
            await until(partial(subscribe_all, {"kind": "a"}), "ordinary subscriptions")
            for node_index, topic, document in product(range(cluster.size), topics, filters):
                expected = 503 if node_index < index else 400
                assert await subscribe(node_index, topic, document) == expected
            assert await node.terminate() == 0
            node.argv[1] = str(ROOT / MAIN_FILES["queue"])
            node.start()
            await cluster.ready(index)
        await until(partial(subscribe_all, filters[0]), "subscriptions with a body filter")
        messages = [{"body": {"n": number}} for number in range(2)]
        await send(cluster, 1, "/publish", {"topic": "a", "messages": messages})
        assert (await send(cluster, 2, "/consume?queue=q&wait_ms=9000"))["body"] == {"n": 1}


async def test_web_counters_stay_exact_during_an_upgrade(tmp_path: Path) -> None:
    keys = [f"k{number}" for number in range(8)]  # Enough keys to cover every home.

    def increment_through(url: str, expected: int) -> None:
        cache = WebCache(url, {"route_to_home": False}, "", lambda: ("s", ()), is_embedded=False)
        for key in keys:
            cache.add(key, 0, None)
            assert cache.increment_existing(key, 1) == expected
            with pytest.raises(KeyError):
                cache.increment_existing(f"absent {key}", 1)
        cache.cache.close()

    old_main_file = extract_release(RELEASES["0.3.0"], MAIN_FILES["cache"], tmp_path)
    counts = count(1)
    async with service_cluster("cache", old_main_file, tmp_path) as cluster:
        for index, node in enumerate(cluster.nodes):
            assert await node.terminate() == 0
            node.argv[1] = str(ROOT / MAIN_FILES["cache"])
            node.start()
            await cluster.ready(index)
            for url in cluster.urls:
                await asyncio.to_thread(increment_through, url, next(counts))
        assert (await send(cluster, 0, "/incr", {"key": "k0", "create": False}))["value"] == 10
