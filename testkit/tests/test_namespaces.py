"""Tests for clusters in which each node has its own network namespace."""

import os
import socket
import sys
import time
from pathlib import Path

import pytest

from testkit.cluster import CLIENTS, Cluster, NodeView, NoReply, Reply, namespaces_unavailable
from testkit.cluster.namespaces import CURRENT_NAMESPACE

UNAVAILABLE = namespaces_unavailable()
pytestmark = [
    pytest.mark.cluster,
    pytest.mark.full,
    pytest.mark.skipif(UNAVAILABLE is not None, reason=str(UNAVAILABLE)),
]
ECHO_NODE = Path(__file__).with_name("echo_node.py")


def make_cluster(root: Path, size: int, *, namespaces: bool = True) -> Cluster:
    def argv(view: NodeView) -> list[str]:
        return [sys.executable, str(ECHO_NODE), f"--addr={view.bind()}", f"--data_dir={root}"]

    return Cluster(argv, size, root=root, namespaces=namespaces)


async def probe(cluster: Cluster, source: int, target: int, timeout_ms: int = 8000) -> str:
    """Return "ok", "silent" or "reset" for a request from one node, or the clients, to a node."""
    if source == CLIENTS:
        async with cluster.client(target) as client:
            outcome = await client.get("/readyz", timeout_s=timeout_ms / 1000)
        if isinstance(outcome, NoReply):
            return "reset" if outcome.kind == "reset" else "silent"
        return "ok"
    async with cluster.client(source) as client:
        peer = cluster.views[source].dial(target)
        reply = await client.get("/probe", peer=peer, timeout_ms=timeout_ms)
    assert isinstance(reply, Reply), reply
    if reply.json["reached"]:
        return "ok"
    return "silent" if "Timeout" in reply.json["reason"] else "reset"


async def is_silent(cluster: Cluster, source: int, target: int) -> bool:
    """Return whether a request gets neither a response nor a reset within a short time."""
    return await probe(cluster, source, target, timeout_ms=500) == "silent"


async def test_faults_affect_only_the_given_links(tmp_path: Path) -> None:
    async with make_cluster(tmp_path, 3) as cluster:
        cluster.blackhole(0, 1, one_way=True)
        cluster.cut(1, 2)
        assert await is_silent(cluster, 0, 1)
        outcomes = [await probe(cluster, *pair) for pair in [(1, 0), (0, 2), (1, 2), (2, 1)]]
        assert outcomes == ["ok", "ok", "reset", "reset"]
        cluster.heal()
        cluster.blackhole(CLIENTS, 0)
        assert await is_silent(cluster, CLIENTS, 0)
        assert await probe(cluster, 1, 0) == "ok"
        cluster.heal()
        cluster.blackhole(2)
        assert await is_silent(cluster, CLIENTS, 2)
        assert await is_silent(cluster, 0, 2)
        assert await probe(cluster, 0, 1) == "ok"
        cluster.heal()
        cluster.partition({0}, {1, 2}, silent=True)
        assert await probe(cluster, CLIENTS, 0) == "ok"
        assert await is_silent(cluster, 1, 0)
        assert await probe(cluster, 1, 2) == "ok"


async def test_delay_applies_in_both_directions_and_keeps_data_intact(tmp_path: Path) -> None:
    async with make_cluster(tmp_path, 1) as cluster, cluster.client(0) as client:
        assert isinstance(await client.get("/readyz"), Reply)
        cluster.delay(CLIENTS, 0, 50)
        started_s = time.monotonic()
        assert isinstance(await client.get("/readyz"), Reply)
        assert time.monotonic() - started_s >= 0.1
        body = {"text": "x" * 200_000}
        reply = await client.post("/echo", body)
        assert isinstance(reply, Reply)
        assert reply.json == body


@pytest.mark.parametrize(("percent", "expected"), [(30, range(600, 800)), (100, range(1))])
def test_packet_loss_has_the_given_rate_and_direction(tmp_path: Path, percent, expected) -> None:
    cluster = make_cluster(tmp_path, 1)
    cluster.prepare()
    try:
        cluster.lose_packets(CLIENTS, 0, percent=percent, one_way=True)
        with cluster.nodes[0].namespace.entered():  # type: ignore[union-attr]
            receiver = socket.socket(type=socket.SOCK_DGRAM)
        with receiver, socket.socket(type=socket.SOCK_DGRAM) as sender:
            receiver.setsockopt(socket.SOL_SOCKET, 33, 8 << 20)  # 33 is SO_RCVBUFFORCE.
            receiver.bind((cluster.views[0].bind().partition(":")[0], 0))
            receiver.settimeout(20)
            for _ in range(1000):
                sender.sendto(b"counted", receiver.getsockname())
            cluster.heal()
            sender.sendto(b"end", receiver.getsockname())
            assert len(list(iter(lambda: receiver.recv(16), b"end"))) in expected
    finally:
        cluster.close()


async def test_clusters_are_independent_and_leave_the_host_unchanged(tmp_path: Path) -> None:
    def host_state() -> tuple[object, ...]:
        return os.stat(CURRENT_NAMESPACE).st_ino, socket.if_nameindex()

    before = host_state()
    async with make_cluster(tmp_path / "a", 1) as first:
        async with make_cluster(tmp_path / "b", 1) as second:
            first.blackhole(0)
            assert await is_silent(first, CLIENTS, 0)
            assert await probe(second, CLIENTS, 0) == "ok"
        first.heal()
        await first.nodes[0].restart(first.url(0, "/readyz"))
    assert host_state() == before
    async with make_cluster(tmp_path / "c", 1, namespaces=False) as on_loopback:
        assert await probe(on_loopback, CLIENTS, 0) == "ok"
