"""Moved members with real processes. `tests/members` has more cases on virtual time."""

import asyncio
import json
import shutil
import sys
from pathlib import Path

import pytest

from cache_support.processes import LEASE_MS, MAIN, until
from testkit.cluster import Cluster, NodeView, Reply

pytestmark = pytest.mark.cluster
# Data directories written by the first release. In the archive, `told.json` lists the expected
# [version, value, has TTL] of each key.
FIRST_FORMAT = Path(__file__).parents[1] / "fixtures" / "first_format.tar.xz"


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
        f"--peers={','.join(others) or view.real(view.index)}",
        f"--lease_ms={LEASE_MS}",
    ]


async def test_first_release_data_works_after_nodes_move(tmp_path: Path) -> None:
    """Move all nodes at once, and then one more node on its own."""
    shutil.unpack_archive(FIRST_FORMAT, tmp_path)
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
