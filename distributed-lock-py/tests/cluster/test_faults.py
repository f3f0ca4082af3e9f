"""Tests that kill real node processes, or exhaust their file descriptors."""

import asyncio
import sys
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path

import pytest

from lock_support.cluster import LockCluster, RecordingClient, make_cluster
from testkit.checkers import locks as lock_checker
from testkit.cluster import NoReply, Reply, until
from testkit.history import History

pytestmark = pytest.mark.cluster


async def run_workload(client: RecordingClient, stop: asyncio.Event, names: tuple[str, ...]) -> int:
    """Acquire and release locks until `stop` is set, and return the number of releases."""
    releases = 0
    while not stop.is_set():
        for name in names:
            lock_type = "shared" if releases % 3 == 2 else "exclusive"
            if await client.acquire(name, lock_type=lock_type) is not None:
                releases += await client.release(name)
    client.close()
    return releases


async def test_leader_crash_preserves_locks_and_token_order(tmp_path: Path) -> None:
    history = History()
    async with make_cluster(tmp_path) as cluster:
        stop = asyncio.Event()
        clients = [RecordingClient(cluster, f"c{i}", history) for i in range(6)]
        holder = RecordingClient(cluster, "keeper", history)
        token = await holder.acquire("kept")
        tasks = [
            asyncio.create_task(run_workload(client, stop, ("a", "b") if i % 2 else ("b",)))
            for i, client in enumerate(clients)
        ]
        for _ in range(2):
            history_size = len(history)
            await until(lambda history_size=history_size: len(history) > history_size + 60)
            leader = await cluster.leader()
            cluster.kill(leader)
            history_size = len(history)
            await until(lambda history_size=history_size: len(history) > history_size + 60)
            cluster.start(leader)
            await cluster.ready(leader)
        stop.set()
        assert sum(await asyncio.gather(*tasks)) > 50
        reply = await cluster.request(await cluster.leader(), "/locks/kept")
        assert [h["fencing_token"] for h in reply.json["holders"]] == [token]
        holder.close()
    history.save(tmp_path / "history.jsonl")
    lock_checker.check(history).require()


@pytest.mark.full
async def test_killing_all_nodes_preserves_holders_tokens_and_leases(tmp_path: Path) -> None:
    async with make_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        token = (await cluster.request(leader, "/acquire", _body("a", "ann"))).json["fencing_token"]
        leased_grant = await cluster.request(leader, "/acquire", _body("b", "bob", ttl_ms=60_000))
        released_grant = await cluster.request(leader, "/acquire", _body("c", "cyd"))
        await cluster.request(leader, "/release", {"lock_name": "c", "client_id": "cyd"})
        dan_acquire = asyncio.create_task(
            _post_acquire(cluster, leader, _body("a", "dan", request_id="r1"))
        )
        await until(lambda: _has_waiters(cluster, leader, 1))
        eve_acquire = asyncio.create_task(
            _post_acquire(cluster, leader, _body("a", "eve", request_id="r1"))
        )
        await until(lambda: _has_waiters(cluster, leader, 2))
        # Wait until the idle leader has written the cluster time (the clock for leases) to the log.
        last_index = (await cluster.request(leader, "/status")).json["last_index"]
        await until(lambda: _has_committed(cluster, leader, last_index + 1))
        cluster.power_cut()
        assert all(isinstance(reply, NoReply) for reply in (await dan_acquire, await eve_acquire))
        await cluster.start_all()
        leader = await cluster.leader()
        lock_view = (await cluster.request(leader, "/locks/a")).json
        assert [holder["fencing_token"] for holder in lock_view["holders"]] == [token]
        assert [waiter["client_id"] for waiter in lock_view["waiters"]] == ["dan", "eve"]
        lease = (await cluster.request(leader, "/locks/b")).json["holders"][0]
        assert lease["fencing_token"] == leased_grant.json["fencing_token"]
        # The lease continues from the cluster time in the log, which the leader wrote at least one
        # second after the grant.
        assert 40_000 < lease["expires_in_ms"] <= 59_000
        # A waiter that retries keeps its position, even if the waiter behind it retries first.
        eve_acquire = asyncio.create_task(
            _post_acquire(cluster, leader, _body("a", "eve", request_id="r1"))
        )
        dan_acquire = asyncio.create_task(
            _post_acquire(cluster, leader, _body("a", "dan", request_id="r1"))
        )
        await cluster.request(leader, "/release", {"lock_name": "a", "client_id": "ann"})
        reply = await dan_acquire
        assert isinstance(reply, Reply)
        assert reply.json["fencing_token"] > released_grant.json["fencing_token"]
        assert not eve_acquire.done()
        await cluster.request(leader, "/release", {"lock_name": "a", "client_id": "dan"})
        assert (await eve_acquire).status == 200


@pytest.mark.full
async def test_lagging_and_restarted_nodes_recover_from_snapshot(tmp_path: Path) -> None:
    async with make_cluster(tmp_path, extra_flags=("--snapshot_entries=40",)) as cluster:
        leader = await cluster.leader()
        lagging_node = (leader + 1) % 3
        cluster.kill(lagging_node)
        token = (await cluster.request(leader, "/acquire", _body("a", "ann"))).json["fencing_token"]
        for i in range(60):
            await cluster.request(leader, "/acquire", _body(f"lock-{i}", "ann", ttl_ms=600_000))
            await cluster.request(
                leader, "/release", {"lock_name": f"lock-{i}", "client_id": "ann"}
            )
        assert (await cluster.status(leader))["snapshot_index"] >= 40
        cluster.start(lagging_node)
        await cluster.ready(lagging_node)
        await until(lambda: _local_holder_token(cluster, lagging_node))
        assert (await cluster.status(lagging_node))["snapshot_index"] >= 40
        cluster.power_cut()
        await cluster.start_all()
        reply = await cluster.request(await cluster.leader(), "/acquire", _body("b", "bob"))
        assert reply.json["fencing_token"] == token + 61
        for index in range(3):
            assert await until(lambda index=index: _local_holder_token(cluster, index)) == token


def _body(lock: str, client: str, **fields: object) -> dict[str, object]:
    return {"lock_name": lock, "client_id": client, **fields}


async def _post_acquire(
    cluster: LockCluster, index: int, body: dict[str, object]
) -> Reply | NoReply:
    async with cluster.client(index) as client:
        return await client.post("/acquire", body, timeout_s=15)


async def _has_waiters(cluster: LockCluster, index: int, count: int) -> bool:
    """Return whether exactly `count` clients are waiting for lock `a`."""
    return len((await cluster.request(index, "/locks/a")).json["waiters"]) == count


async def _has_committed(cluster: LockCluster, index: int, log_index: int) -> bool:
    return (await cluster.status(index)).get("commit_index", 0) >= log_index


async def _local_holder_token(cluster: LockCluster, index: int) -> int | None:
    """Return the token of lock `a`'s holder according to a stale read from one node."""
    holders = (await cluster.request(index, "/locks/a?consistency=stale")).json["holders"]
    return holders[0]["fencing_token"] if holders else None


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no limit on open files")
@pytest.mark.full
async def test_idle_connections_to_peer_port_do_not_exhaust_descriptors(tmp_path: Path) -> None:
    async with make_cluster(tmp_path, size=1, open_files=128) as cluster, AsyncExitStack() as idle:
        await cluster.leader()
        address = cluster.views[0].real(0, "raft").split(":")
        for _ in range(150):
            reader, writer = await asyncio.open_connection(*address)
            idle.enter_context(closing(writer))
            writer.write(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
            with suppress(ConnectionError):
                # Wait until the node has responded or closed the connection.
                await reader.readline()
        reply = await cluster.request(0, "/acquire", {"lock_name": "a", "client_id": "ann"})
        assert reply.status == 200
