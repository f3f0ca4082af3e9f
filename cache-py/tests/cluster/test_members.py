"""Membership changes with real processes. `tests/members` has more cases on virtual time."""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
import tarfile
from pathlib import Path
from typing import Any

import pytest

from cache_support.load import START_TIMEOUT_S, running_load
from cache_support.processes import LEASE_MS, MAIN, argv, until, wait_in_sync
from testkit.cluster import Cluster, NodeView, Reply

pytestmark = pytest.mark.cluster
# Data directories written by the first release. In the archive, `told.json` lists the expected
# [version, value, has TTL] of each key.
FIRST_FORMAT = Path(__file__).parents[1] / "fixtures" / "first_format.tar.xz"


def with_initial_members(count: int) -> Any:
    """Return a command builder in which all but the first `count` nodes use `--join`."""

    def command(view: NodeView) -> list[str]:
        flags = argv()(view)
        if view.index >= count:
            return [
                *(flag for flag in flags if not flag.startswith(("--peers", "--dial"))),
                f"--join=http://{view.real(0)},http://{view.real(1)}",
            ]
        peers = [f"http://{view.real(peer)}" for peer in range(count) if peer != view.index]
        return [
            *(flag for flag in flags if not flag.startswith(("--peers", "--dial"))),
            f"--peers={','.join(peers)}",
        ]

    return command


async def members(cluster: Cluster, node: int) -> dict[str, Any]:
    """Return the body of `/members` on `node`, or an empty dict if the request fails."""
    async with cluster.client(node) as client:
        reply = await client.get("/members")
        return reply.json if isinstance(reply, Reply) and reply.status == 200 else {}


async def wait_settled(cluster: Cluster, node: int, count: int) -> None:
    """Wait until `node` lists `count` members and no membership change is in progress."""

    async def is_settled() -> bool:
        body = await members(cluster, node)
        return bool(body) and body["change"] is None and len(body["members"]) == count

    await until(is_settled, f"node {node} lists {count} members and no change", START_TIMEOUT_S)


async def leave(cluster: Cluster, node: int, via: int, **fields: object) -> Reply:
    """Send node `via` a request to remove `node` from the cluster."""
    async with cluster.client(via) as client:
        addr = cluster.url(node).removeprefix("http://")
        reply = await client.post("/admin/leave", {"addr": addr, **fields})
        assert isinstance(reply, Reply), reply
        return reply


async def test_join_and_leave_under_load_with_kills(tmp_path: Path) -> None:
    cluster = Cluster(with_initial_members(3), 4, root=tmp_path)
    cluster.prepare()
    try:
        for index in range(3):
            cluster.start(index)
        for index in range(3):
            await cluster.ready(index)
        async with running_load(cluster, 11) as load:
            await load.wait_for_requests(100)
            cluster.start(3)

            async def joining() -> bool:
                return (await members(cluster, 0)).get("version", 1) > 1

            await until(joining, "the join has started", START_TIMEOUT_S)
            cluster.kill(1)  # The kill happens while keys move to the new node, or just afterward.
            cluster.start(1)
            await wait_settled(cluster, 3, 4)
            await load.wait_for_requests(100)
            await wait_in_sync(cluster)  # A change is rejected while a member is catching up.
            assert (await leave(cluster, 0, 2)).status == 202
            cluster.kill(0)
            cluster.start(0)
            await wait_settled(cluster, 2, 3)
            await load.wait_for_requests(100)

        async def has_left() -> bool:
            async with cluster.client(0) as departed:
                reply = await departed.get("/readyz")
            return isinstance(reply, Reply) and "has left the cluster" in reply.text

        # Node 0 can still be starting if it had handed over its keys before it was killed.
        await until(has_left, "node 0 reports that it has left")
    finally:
        cluster.close()


async def _has_peers(cluster: Cluster, node: int, count: int) -> bool:
    async with cluster.client(node) as client:
        reply = await client.get("/status")
        return isinstance(reply, Reply) and len(reply.json["peers_connected"]) == count


def moved_argv(view: NodeView) -> list[str]:
    """Build command lines in which nodes 3 to 5 are nodes 0 to 2 at new addresses."""
    group_start = view.index // 3 * 3
    node_index = view.index - group_start
    others = [f"http://{view.real(group_start + peer)}" for peer in range(3) if peer != node_index]
    return [
        sys.executable,
        str(MAIN),
        f"--addr={view.bind()}",
        f"--id=node{'ABC'[node_index]}",
        f"--data_dir={view.data_dir.parent / f'node{node_index}'}",
        f"--peers={','.join(others)}",
        f"--lease_ms={LEASE_MS}",
    ]


async def test_first_release_data_works_after_nodes_move(tmp_path: Path) -> None:
    """Move all nodes at once, and then one more node on its own."""
    with tarfile.open(FIRST_FORMAT) as archive:
        archive.extractall(tmp_path, filter="data")
    for node_index in range(3):
        shutil.move(tmp_path / f"node{'ABC'[node_index]}", tmp_path / f"node{node_index}")
    expected = json.loads((tmp_path / "told.json").read_text("utf-8"))["keys"]
    cluster = Cluster(moved_argv, 6, root=tmp_path)
    cluster.prepare()

    async def assert_expected_data(node: int) -> None:
        async with cluster.client(node) as client:
            keys = list(expected)
            reply = await client.post("/mread", {"keys": keys})
            assert isinstance(reply, Reply)
            for key, result in zip(keys, reply.json["results"], strict=True):
                version, value, _ = expected[key]
                if value is None:
                    assert result["error"] == "Key not found", result
                else:
                    assert (result["value"], result["version"]) == (value, version)

    try:
        for index in (3, 4, 5):
            cluster.start(index)
        for index in (3, 4, 5):
            await cluster.ready(index)
            await until(lambda i=index: _has_peers(cluster, i, 2), "the nodes are connected")  # type: ignore[misc]
        await asyncio.gather(*(assert_expected_data(node) for node in (3, 4, 5)))
        cluster.kill(5)
        cluster.start(2)
        await cluster.ready(2)
        for index in (2, 3, 4):
            await until(lambda i=index: _has_peers(cluster, i, 2), "the nodes are reconnected")  # type: ignore[misc]
        await assert_expected_data(3)
        await assert_expected_data(2)
    finally:
        cluster.close()
