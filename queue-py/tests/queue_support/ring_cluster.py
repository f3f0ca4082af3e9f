"""Helpers for clusters whose membership changes: three initial nodes, plus spare ones."""

import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from queue_support.nodes import MAIN, has_preferred_owners, proxy_launcher_args
from testkit.cluster import Cluster, NodeView, Reply, until

INITIAL_NODES = 3


def argv(view: NodeView) -> list[str]:
    """Return a node's command. The first three bootstrap the cluster, and the others join it."""
    initial_addresses = view.real_addresses()[:INITIAL_NODES]
    ring_flag = (
        f"--peers={','.join(initial_addresses)}"
        if view.index < INITIAL_NODES
        else f"--join={initial_addresses[1]}"
    )
    return [
        sys.executable,
        *proxy_launcher_args(view),
        str(MAIN),
        f"--id=node{view.index}",
        f"--addr={view.bind()}",
        ring_flag,
        f"--dataDir={view.data_dir}",
    ]


@asynccontextmanager
async def bootstrapped(
    root: Path,
    size: int = 4,
    *,
    proxied: bool = False,
    starting: Sequence[int] = range(INITIAL_NODES),
) -> AsyncIterator[Cluster]:
    """Run the nodes in `starting`, keeping any data already in `root`. The others stay stopped."""
    channels = ("http",) if proxied else ()
    cluster = Cluster(argv, size, root=root, cwd=root, proxied=channels, env={"CLUSTER_SECRET": ""})
    cluster.prepare()
    try:
        for index in starting:
            cluster.start(index)
        for index in starting:
            await cluster.ready(index)
        yield cluster
    finally:
        cluster.close()


def configure_to_join(cluster: Cluster, index: int, members: Sequence[int]) -> None:
    """Make a node use `--join` from its next start on."""
    addresses = ",".join(cluster.views[member].bind() for member in members)
    ring_flag = [f"--join={addresses}"]
    node = cluster.nodes[index]
    node.argv = [
        *(arg for arg in node.argv if not arg.startswith(("--peers", "--join"))),
        *ring_flag,
    ]


async def post_with_retry(cluster: Cluster, index: int, path: str, body: object) -> Reply:
    """Send a POST request to node `index`, and retry it while the status is 503."""
    replies: list[Reply] = []

    async def is_available() -> bool:
        # A 503 means that a partition is changing leaders, so try again.
        async with cluster.client(index) as client:
            reply = await client.post(path, body)
        assert isinstance(reply, Reply), reply
        replies.append(reply)
        return reply.status != 503

    await until(is_available, f"{path} is available")
    return replies[-1]


async def get_ring(cluster: Cluster, index: int) -> dict[str, Any]:
    async with cluster.client(index) as client:
        reply = await client.get("/ring")
    assert isinstance(reply, Reply), reply
    assert reply.status == 200, reply
    body: dict[str, Any] = reply.json
    return body


async def wait_for_members(cluster: Cluster, index: int, version: int, members: set[int]) -> None:
    """Wait until node `index` reports a completed ring change with exactly these members."""

    async def is_complete() -> bool:
        try:
            ring = await get_ring(cluster, index)
        except AssertionError:
            return False
        positions = {node["position"] for node in ring["nodes"]}
        return ring["version"] >= version and ring["change"] is None and positions == members

    await until(is_complete, f"the ring has version {version} and members {members}")


async def wait_for_preferred_owners(cluster: Cluster, index: int) -> dict[int, str]:
    """Wait until each partition is led by its first replica, and return the owners."""
    owners: dict[int, str] = {}

    async def is_balanced() -> bool:
        partitions = (await get_ring(cluster, index))["partitions"]
        owners.update({p["partition"]: p["owner"] for p in partitions})
        return has_preferred_owners(partitions)

    await until(is_balanced, "every partition has its preferred owner")
    return owners
