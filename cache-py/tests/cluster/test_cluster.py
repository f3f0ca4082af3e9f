"""Tests with real processes: the walkthrough, startup, kill -9 and large request bodies."""

import itertools
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cache_support.processes import (
    LONG_LEASE,
    argv,
    until,
    wait_connected,
    wait_in_sync,
)
from testkit.cluster import Cluster, NodeView, Reply

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A three-node cluster that is shared by the tests. `cluster` repairs it before each one."""
    flags = argv("--lease_ms=2000")
    cluster = Cluster(flags, 3, root=tmp_path_factory.mktemp("shared"), proxied=("http",))
    cluster.prepare()
    try:
        yield cluster
    finally:
        cluster.close()


@pytest.fixture
async def cluster(shared_cluster: Cluster) -> Cluster:
    """The shared cluster, with all nodes running and in sync."""
    shared_cluster.heal()
    await shared_cluster.start_all()
    await wait_in_sync(shared_cluster)
    return shared_cluster


async def expect_ok(reply: object) -> Reply:
    assert isinstance(reply, Reply), reply
    assert reply.status == 200, reply
    return reply


async def test_walkthrough(tmp_path: Path) -> None:
    async with Cluster(argv(LONG_LEASE), 3, root=tmp_path) as cluster:
        await wait_in_sync(cluster)
        async with cluster.client(0) as a, cluster.client(1) as b:
            written = await expect_ok(
                await a.post("/write", {"key": "nama-kota", "value": "Balikpapan"})
            )
            assert written.json == {
                "status": "ok",
                "key": "nama-kota",
                "value": "Balikpapan",
                "state": "M",
                "version": 1,
            }
            hit = await expect_ok(await a.get("/read?key=nama-kota"))
            assert hit.json == {
                "key": "nama-kota",
                "value": "Balikpapan",
                "state": "M",
                "hit": True,
                "source": "cache",
                "version": 1,
            }
            miss = await expect_ok(await b.get("/read?key=nama-kota"))
            assert miss.json == {
                "key": "nama-kota",
                "value": "Balikpapan",
                "state": "S",
                "hit": False,
                "source": "memory",
                "version": 1,
            }
            rewritten = await expect_ok(
                await a.post("/write", {"key": "nama-kota", "value": "Samarinda"})
            )
            assert (rewritten.json["state"], rewritten.json["version"]) == ("M", 2)
            await cluster.nodes[1].wait_log("INVALIDATE key=nama-kota S->I from=nodeA")
            metrics = (await expect_ok(await b.get("/metrics"))).json
            assert metrics["misses"] == 1
            assert metrics["invalidations_received"] == 1
            reread = await expect_ok(await b.get("/read?key=nama-kota"))
            assert reread.json["value"] == "Samarinda"
        assert await cluster.terminate_all() == [0, 0, 0]


@pytest.mark.full
async def test_nodes_can_start_one_at_a_time(tmp_path: Path) -> None:
    cluster = Cluster(argv(LONG_LEASE), 3, root=tmp_path)
    cluster.prepare()
    try:
        cluster.start(0)
        await cluster.ready(0)
        async with cluster.client(0) as client:
            body = {"key": "early", "value": 1}
            reply = await client.post("/write", body)
            assert (reply.status, reply.json["definite"]) == (503, True)
            assert "no connection to http://" in reply.json["reason"]
            cluster.start(1)
            await cluster.ready(1)
            cluster.start(2)
            await cluster.ready(2)
            await wait_connected(cluster)
            await expect_ok(await client.post("/write", body))
    finally:
        cluster.close()


@pytest.mark.full
async def test_killing_all_nodes_loses_no_acknowledged_write(cluster: Cluster) -> None:
    async with cluster.client(0) as a, cluster.client(1) as b:
        for number in range(40):
            writer = (a, b)[number % 2]
            await expect_ok(
                await writer.post("/write", {"key": f"k{number % 13}", "value": number})
            )
        await expect_ok(await a.post("/incr", {"key": "n", "by": 7}))
        await expect_ok(await b.post("/write", {"key": "gone", "value": 1}))
        await expect_ok(await a.post("/delete", {"key": "gone"}))
    cluster.power_cut()
    await cluster.start_all()
    await wait_in_sync(cluster)
    async with cluster.client(2) as c:
        for number in range(27, 40):
            reply = await expect_ok(await c.get(f"/read?key=k{number % 13}"))
            assert reply.json["value"] == number
        assert (await expect_ok(await c.get("/read?key=n"))).json["value"] == 7
        deleted = await c.get("/read?key=gone")
        assert isinstance(deleted, Reply)
        assert deleted.status == 404
        recreated = await expect_ok(await c.post("/write", {"key": "gone", "value": 2}))
        assert recreated.json["version"] > 1  # Versions are not reused.


@pytest.mark.full
async def test_lru_line_is_evicted_and_reloaded(tmp_path: Path) -> None:
    # Use a long lease, so that no copy expires on a slow machine.
    long_lease = Cluster(argv("--lease_ms=60000"), 3, root=tmp_path, proxied=("http",))
    async with long_lease as cluster, cluster.client(1) as b:
        await wait_in_sync(cluster)
        before = (await expect_ok(await b.get("/metrics"))).json

        async def lines() -> list[str]:
            listed = (await expect_ok(await b.get("/lines"))).json["lines"]
            return [line["key"] for line in listed]

        for number in range(10):
            await expect_ok(await b.post("/write", {"key": f"slot{number}", "value": number}))
        await expect_ok(await b.get("/read?key=slot0"))
        async with cluster.client(2) as c:  # Another node's read does not affect b's LRU order.
            await expect_ok(await c.get("/read?key=slot1"))
        for number in range(10, 13):
            await expect_ok(await b.post("/write", {"key": f"slot{number}", "value": number}))
        assert await lines() == [f"slot{n}" for n in (4, 5, 6, 7, 8, 9, 0, 10, 11, 12)]
        reloaded = (await expect_ok(await b.get("/read?key=slot2"))).json
        assert (reloaded["value"], reloaded["hit"], reloaded["source"]) == (2, False, "memory")
        assert (await lines())[-1] == "slot2"
        after = (await expect_ok(await b.get("/metrics"))).json
        assert after["lines"] == after["capacity"] == 10
        assert after["evictions"] - before["evictions"] >= 4
        assert after["writebacks"] - before["writebacks"] >= 3


@pytest.mark.full
async def test_node_with_wrong_peers_is_rejected(tmp_path: Path) -> None:
    def argv_with_wrong_peers(view: NodeView) -> list[str]:
        command = argv(LONG_LEASE)(view)
        if view.index == 2:
            command = [flag for flag in command if not flag.startswith("--dial")]
            peers = next(flag for flag in command if flag.startswith("--peers"))
            command[command.index(peers)] = peers.split(",")[0]  # Keep only the first peer.
        return command

    cluster = Cluster(argv_with_wrong_peers, 3, root=tmp_path)
    cluster.prepare()
    try:
        for index in range(2):
            cluster.start(index)

        async def connected(index: int) -> bool:
            async with cluster.client(index) as client:
                reply = await client.get("/status")
                return isinstance(reply, Reply) and len(reply.json["peers_connected"]) == 1

        for index in range(2):
            await until(lambda i=index: connected(i), "the first two nodes are connected")
            await cluster.ready(index)
        async with cluster.client(0) as client:
            for number in itertools.count():
                local_key = f"here{number}"
                entry = await client.get(f"/directory?key={local_key}")
                if isinstance(entry, Reply) and entry.json.get("home") == "nodeA":
                    break
        cluster.start(2)

        async def rejected() -> bool:
            async with cluster.client(2) as client:
                reply = await client.get("/readyz")
                return isinstance(reply, Reply) and reply.status == 503 and "--peers" in reply.text

        await until(rejected, "/readyz of the third node reports the mismatch")
        await cluster.nodes[0].wait_log("was started with other --peers than this node")
        for index in range(2):
            async with cluster.client(index) as client:
                assert (await expect_ok(await client.get("/readyz"))).json["status"] == "ready"
                await expect_ok(await client.post("/write", {"key": local_key, "value": index}))
        async with cluster.client(2) as client:
            reply = await client.get(f"/read?key={local_key}")
            assert isinstance(reply, Reply)
            assert reply.status == 503
    finally:
        cluster.close()


@pytest.mark.full
async def test_offloaded_parsing_gives_same_results(cluster: Cluster) -> None:
    """Large bodies take a separate parsing path, which must accept and reject the same input."""
    item = {"key": "parts", "value": [{"n": n << 60} for n in range(5_000)]}
    async with cluster.client(0) as a, cluster.client(1) as b:
        for path, body, status in (
            ("/write", item, 200),
            ("/mwrite", {"items": [item]}, 200),
            ("/cas", {**item, "expected_version": 0}, 409),
            ("/write", {**item, "ttl_ms": 0}, 400),
        ):
            assert (await a.post(path, body, timeout_s=60)).status == status
        assert (await expect_ok(await b.get("/read?key=parts"))).json["value"] == item["value"]
        invalid = b'{"key": "parts", "value": [%s%s]}' % (b"0," * 5_000, b"9" * 5_000)
        assert (await a.request("POST", "/write", body=invalid)).status == 400


@pytest.mark.skipif(sys.platform == "win32", reason="SQLite has no such mode on Windows")
@pytest.mark.full
async def test_node_maps_no_file(tmp_path: Path) -> None:
    """On a full copy-on-write volume, a change of a mapped page would kill it with SIGBUS."""
    async with Cluster(argv(LONG_LEASE), 1, root=tmp_path / "a b?c#d%20") as cluster:
        for version in (1, 2):
            async with cluster.client(0) as client:
                reply = await expect_ok(await client.post("/write", {"key": "a", "value": 1}))
            assert reply.json["version"] == version
            paths = tmp_path.rglob("*.db*")  # noqa: ASYNC240 - a small directory
            assert {path.name for path in paths} == {"memory.db", "memory.db-wal"}
            cluster.kill(0)
            await cluster.start_all()
