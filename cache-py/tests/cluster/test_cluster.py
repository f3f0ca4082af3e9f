"""Tests with real processes: the walkthrough, kill -9, SIGSTOP and partitions.

A key's *home* is the node that stores it. Other nodes cache copies (*lines*) under a lease. A
*sharer* holds a read-only copy, in state S.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from cache_support.processes import (
    LONG_LEASE,
    argv,
    key_at,
    until,
    wait_connected,
    wait_in_sync,
)
from testkit.cluster import Cluster, NodeView, Reply

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A three-node cluster that is shared by the tests. `cluster` repairs it before each one."""
    # A write must be able to wait for one lease without timing out.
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


async def test_paused_sharer_does_not_block_a_write(cluster: Cluster) -> None:
    key = await key_at(cluster, 0)
    async with cluster.client(1) as b, cluster.client(2) as c:
        await expect_ok(await b.post("/write", {"key": key, "value": "old"}))
        assert (await expect_ok(await c.get(f"/read?key={key}"))).json["state"] == "S"
        cluster.pause(2)
        try:
            await expect_ok(await b.post("/write", {"key": key, "value": "new"}))
        finally:
            cluster.resume(2)
        # The paused node missed the invalidation, but its lease has expired.
        reply = await c.get(f"/read?key={key}")
        assert isinstance(reply, Reply)
        assert reply.status == 503 or reply.json["value"] == "new", reply


class LatencyMonitor:
    """A client that records its slowest request in `slowest_s`.

    `lag_s` is the longest round of `/healthz` polls, which estimates the delay due to machine load.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.slowest_s = self.lag_s = 0.0

    async def call(self, node: int, path: str, body: object, idempotency_key: str) -> Reply:
        """Send one request on a new connection, and record its latency."""
        started = time.monotonic()
        async with self._cluster.client(node) as client:
            reply = await client.request(
                "POST" if body is not None else "GET",
                path,
                timeout_s=30,
                body=None if body is None else json.dumps(body).encode(),
                headers={"Idempotency-Key": idempotency_key} if idempotency_key else {},
            )
        assert isinstance(reply, Reply), reply
        self.slowest_s = max(self.slowest_s, time.monotonic() - started)
        return reply

    async def measure_lag(self, *nodes: int) -> None:
        """Poll `/healthz` on `nodes` until canceled."""
        while True:
            started = time.monotonic()
            await asyncio.sleep(0.05)  # This is measured too, because the test itself can stall.
            for node in nodes:
                async with self._cluster.client(node) as client:
                    await client.get("/healthz", timeout_s=30)
            self.lag_s = max(self.lag_s, time.monotonic() - started)


@pytest.fixture
async def cluster_without_backups(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with Cluster(argv("--copies=1"), 3, root=tmp_path, proxied=("http",)) as cluster:
        await wait_connected(cluster)
        yield cluster


async def test_every_request_gets_result_or_503_within_five_seconds(
    cluster_without_backups: Cluster,
) -> None:
    """Node 1 is killed, and messages from node 0 to node 2 are dropped."""
    cluster = cluster_without_backups
    partitioned_key = await key_at(cluster, 0)
    dead_home_keys = [await key_at(cluster, 1) for _ in range(6)]
    async with cluster.client(0) as a, cluster.client(2) as c:
        for key in (partitioned_key, dead_home_keys[0]):
            await expect_ok(await a.post("/write", {"key": key, "value": "old"}))
            await expect_ok(await c.get(f"/read?key={key}"))
        cluster.blackhole(0, 2, one_way=True)
        cluster.kill(1)
        await expect_ok(await a.post("/write", {"key": partitioned_key, "value": "new"}))

        async def copies_have_expired() -> bool:
            replies = [await client.get(f"/read?key={dead_home_keys[0]}") for client in (a, c)]
            return all(isinstance(reply, Reply) and reply.status == 503 for reply in replies)

        await until(copies_have_expired, "the copies from the killed home have expired")
        # Each call is (node, path, body or None for a GET, idempotency key or "").
        calls: list[tuple[int, str, object, str]] = [(2, f"/read?key={partitioned_key}", None, "")]
        writes = {
            "/write": {"key": dead_home_keys[1], "value": 1},
            "/incr": {"key": dead_home_keys[2]},
            "/delete": {"key": dead_home_keys[3]},
            "/cas": {"key": dead_home_keys[4], "expected_version": 0, "value": 1},
        }
        for node, is_idempotent in ((0, False), (0, True), (2, False)):
            for path, body in writes.items():
                calls.append((node, path, body, f"retry{path}" if is_idempotent else ""))
            if not is_idempotent:
                calls += [
                    (node, f"/read?key={key}", None, "") for key in (*dead_home_keys, "other")
                ]
                calls += [(node, f"/directory?key={dead_home_keys[5]}", None, "")]
        monitor = LatencyMonitor(cluster)
        lag_task = asyncio.create_task(monitor.measure_lag(0, 2))
        *replies, read, written = await asyncio.gather(
            *(monitor.call(*call) for call in calls),
            monitor.call(0, "/mread", {"keys": [partitioned_key, *dead_home_keys]}, ""),
            monitor.call(0, "/mwrite", {"items": [{"key": dead_home_keys[1], "value": 1}]}, ""),
        )
        lag_task.cancel()
        assert monitor.slowest_s < 5.0 + monitor.lag_s
        for (node, path, body, _), reply in zip(calls, replies, strict=True):
            if "other" in path:  # The home of the key "other" may be available.
                assert reply.status in (404, 503), reply
                continue
            assert reply.status == 503, (node, path, reply)
            assert reply.json["error"] == "Unavailable"
            assert reply.json["reason"]
            # A failed read is definite: it had no effect. A failed write may still be applied when
            # its home returns.
            assert reply.json["definite"] in ((True,) if body is None else (True, False)), reply
        batch = [*read.json["results"], *written.json["results"]]
        assert [result.get("value", result.get("error")) for result in batch] == [
            "new",
            *["Unavailable"] * 7,
        ]
        cluster.heal()
        await cluster.start_all()

        async def value_of(key: str) -> object:
            reply = await c.get(f"/read?key={key}", timeout_s=8.0)
            return reply.json["value"] if isinstance(reply, Reply) and reply.status == 200 else None

        assert (
            await until(lambda: value_of(partitioned_key), "the healed node serves reads") == "new"
        )
        assert await until(lambda: value_of(dead_home_keys[0]), "the killed home is back") == "old"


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
