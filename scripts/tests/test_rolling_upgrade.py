"""A cluster keeps working while its nodes are upgraded from the last release, one at a time.

After each upgrade, requests go to every node, so old and new nodes must exchange peer messages.
"""

from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from scripts.tests.released_data import wait_for_replica
from scripts.tests.releases import MAIN_FILES, install, main_file_of, send, service_cluster
from testkit.cluster import Cluster
from testkit.releases import LAST_RELEASE, LAST_VERSION

pytestmark = [pytest.mark.cluster, pytest.mark.full]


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
    await wait_for_replica(cluster)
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


@pytest.mark.parametrize("version", [pytest.param(LAST_VERSION, id=LAST_RELEASE)])
@pytest.mark.parametrize("service", MAIN_FILES)
async def test_rolling_upgrade(service: str, version: str, tmp_path: Path) -> None:
    async with service_cluster(service, main_file_of(service, version), tmp_path) as cluster:
        install(cluster, main_file_of(service))
        for index, node in enumerate(cluster.nodes):
            assert await node.terminate() == 0
            node.start()
            await cluster.ready(index)
            await WORKLOADS[service](cluster, index)
