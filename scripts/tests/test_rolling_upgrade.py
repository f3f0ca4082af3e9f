"""A cluster keeps working while its nodes are upgraded one at a time.

After each upgrade, requests go to every node, so old and new nodes must exchange peer messages.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from scripts.tests.releases import MAIN, unpacked
from scripts.tests.sandbox import ROOT
from testkit.cluster import Cluster, NodeView, Reply, until
from testkit.fixtures.services import LAYOUTS, TOKEN

pytestmark = [pytest.mark.cluster, pytest.mark.full]

# For each service, the oldest commit whose nodes can be mixed with current ones, and the last release.
RELEASES = [
    ("lock", "8ff807f"),
    ("queue", "3fbfeb0"),
    ("cache", "8ff807f"),
    ("secure", "5eb4ce0"),
    *((service, "0cb3cf2") for service in MAIN),
]


async def asked(cluster: Cluster, node: int, path: str, body: object = None) -> Any:
    """Send a request and return the JSON response, following redirects and retrying on 503."""

    async def answered() -> tuple[Any] | None:
        index = node
        for _ in range(3):
            async with cluster.client(index) as client:
                reply = await (client.get(path) if body is None else client.post(path, body))
            if not isinstance(reply, Reply) or reply.status == 503:
                return None
            elsewhere = (
                reply.json["primary"] if reply.status == 421 else reply.headers.get("location")
            )
            if not elsewhere:
                assert reply.status < 300, reply
                return (reply.json,)
            index = next(i for i, url in enumerate(cluster.urls) if str(elsewhere).startswith(url))
        return None

    return (await until(answered, f"a response to {path}"))[0]


async def lock(cluster: Cluster, number: int) -> None:
    mine = {"lock_name": "upgrade", "client_id": f"c{number}"}
    for node in range(cluster.size):
        token = (await asked(cluster, node, "/acquire", mine))["fencing_token"]
        assert token > number
        await asked(cluster, node, "/release", mine)


async def queue(cluster: Cluster, number: int) -> None:
    for node in range(cluster.size):
        for name in ("a", "b", "c", "d"):  # Several queues, so that nodes of both releases own one.
            await asked(cluster, node, "/produce", {"queue": name, "body": [number, node]})
            got = await asked(
                cluster, (node + 1) % cluster.size, f"/consume?queue={name}&wait_ms=9000"
            )
            assert got["body"] == [number, node]
            await asked(cluster, node, "/ack", {"message_id": got["id"], "receipt": got["receipt"]})


async def cache(cluster: Cluster, number: int) -> None:
    for node in range(cluster.size):
        for key in ("a", "b", "c", "d"):
            await asked(cluster, node, "/write", {"key": key, "value": [number, node]})
            for reader in range(cluster.size):
                got = await asked(cluster, reader, f"/read?key={key}")
                assert got["value"] == [number, node]


async def secure(cluster: Cluster, number: int) -> None:
    for node in range(cluster.size):
        await asked(cluster, node, "/set", {"key": "upgrade", "value": [number, node]})
        for reader in range(cluster.size):
            assert (await asked(cluster, reader, "/get?key=upgrade"))["value"] == [number, node]


WORK: dict[str, Callable[[Cluster, int], Awaitable[None]]] = {
    "lock": lock,
    "queue": queue,
    "cache": cache,
    "secure": secure,
}


@pytest.mark.parametrize(("service", "commit"), RELEASES)
async def test_a_cluster_is_upgraded_node_by_node(
    service: str, commit: str, tmp_path: Path
) -> None:
    released, today, layout = (
        unpacked(commit, MAIN[service], tmp_path),
        ROOT / MAIN[service],
        LAYOUTS[service],
    )

    def argv(view: NodeView) -> list[str]:
        flags = layout.flags(layout.nodes[view.index], view)
        return [sys.executable, str(released), *flags]

    async with Cluster(
        argv,
        len(layout.nodes),
        root=tmp_path,
        channels=layout.channels,
        cwd=tmp_path,
        scheme=layout.scheme,
        headers={"Authorization": f"Bearer {TOKEN}"} if layout.scheme == "https" else None,
    ) as cluster:
        for index, node in enumerate(cluster.nodes):
            assert await node.terminate() == 0
            node.argv[1] = str(today)
            node.start()
            await cluster.ready(index)
            await WORK[service](cluster, index)
