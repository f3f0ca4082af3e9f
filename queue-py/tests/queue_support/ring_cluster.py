"""Helpers for clusters whose membership changes: three initial nodes, plus spare ones."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from queue_support.nodes import MAIN, rerouted, until
from testkit.cluster import Cluster, NodeView, Reply

FOUNDERS = 3


def argv(view: NodeView) -> list[str]:
    """Return the command of a node.

    The first three bootstrap the cluster, and the others join it.
    """
    founders = view.real_addresses()[:FOUNDERS]
    place = f"--peers={','.join(founders)}" if view.index < FOUNDERS else f"--join={founders[1]}"
    return [
        sys.executable,
        *rerouted(view),
        str(MAIN),
        f"--id=node{view.index}",
        f"--addr={view.bind()}",
        place,
        f"--dataDir={view.data_dir}",
    ]


@asynccontextmanager
async def founded(
    root: Path, size: int = 4, *, proxied: bool = False, starting: Sequence[int] = range(FOUNDERS)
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


def joins(cluster: Cluster, index: int, members: Sequence[int]) -> None:
    """Make a node use `--join` from its next start on."""
    asked = ",".join(cluster.views[member].bind() for member in members)
    place = [f"--join={asked}"]
    node = cluster.nodes[index]
    node.argv = [*(arg for arg in node.argv if not arg.startswith(("--peers", "--join"))), *place]


async def ask(cluster: Cluster, index: int, path: str, body: object) -> Reply:
    found: list[Reply] = []

    async def answered() -> bool:
        # A 503 means that a partition is changing leaders, so try again.
        async with cluster.client(index) as client:
            reply = await client.post(path, body)
        assert isinstance(reply, Reply), reply
        found.append(reply)
        return reply.status != 503

    await until(f"{path} is available", answered)
    return found[-1]


async def ring(cluster: Cluster, index: int) -> dict[str, Any]:
    async with cluster.client(index) as client:
        reply = await client.get("/ring")
    assert isinstance(reply, Reply), reply
    assert reply.status == 200, reply
    found: dict[str, Any] = reply.json
    return found


async def changed(cluster: Cluster, index: int, version: int, members: set[int]) -> None:
    """Wait until node `index` reports a completed ring change with exactly these members."""

    async def over() -> bool:
        try:
            found = await ring(cluster, index)
        except AssertionError:
            return False
        positions = {node["position"] for node in found["nodes"]}
        return found["version"] >= version and found["change"] is None and positions == members

    await until(f"the ring has version {version} and members {members}", over)


async def at_rest(cluster: Cluster, index: int) -> dict[int, str]:
    """Wait until each partition is led by its first replica, and return the owners."""
    found: dict[int, str] = {}

    async def best() -> bool:
        partitions = (await ring(cluster, index))["partitions"]
        found.update({p["partition"]: p["owner"] for p in partitions})
        return all(p["owner"] == p["replicas"][0] for p in partitions)

    await until("every partition has its preferred owner", best)
    return found
