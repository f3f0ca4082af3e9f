"""Tests of lost, corrupt and full disks with real node processes."""

from pathlib import Path

import pytest

from lock_support.cluster import LockCluster, make_cluster
from testkit.cluster import NoReply, Reply, until
from testkit.cluster.files import CAN_LIMIT_FILE_SIZE, flip_bit, limit_file_size

pytestmark = [pytest.mark.cluster, pytest.mark.full]

ACQUIRE_BODY = {"lock_name": "kept", "client_id": "keeper"}


async def try_acquire(
    cluster: LockCluster, body: dict[str, object], among: tuple[int, ...]
) -> bool:
    """Return whether any of the given nodes grants the lock within a second."""
    for index in among:
        async with cluster.client(index) as client:
            match await client.post("/acquire", body, timeout_s=1.0):
                case Reply(status=200):
                    return True
                case Reply() | NoReply():
                    pass
    return False


async def test_damaged_node_is_repaired_and_votes_again(tmp_path: Path) -> None:
    async with make_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        victim = (leader + 1) % 3
        token = (await cluster.request(leader, "/acquire", ACQUIRE_BODY)).json["fencing_token"]
        await until(lambda: is_fully_replicated(cluster, leader))
        cluster.kill(victim)
        wal = cluster.views[victim].data_dir / "raft.sqlite3-wal"
        flip_bit(wal, 1, start=100, end=4_000)
        damaged_content = wal.read_bytes()
        cluster.start(victim)
        await until(lambda: "the repair is complete" in cluster.nodes[victim].output())
        assert (wal.parent / "damaged-1" / wal.name).read_bytes() == damaged_content
        assert (await cluster.request(victim, "/metrics")).json["disk_damage_found"] == 1
        await until(lambda: is_fully_replicated(cluster, leader))
        other_node = next(index for index in range(3) if index not in (leader, victim))
        cluster.kill(other_node)
        assert await until(
            lambda: try_acquire(cluster, {"lock_name": "y", "client_id": "c"}, (leader, victim))
        )
        leader = await cluster.leader((leader, victim))
        lock_view = (await cluster.request(leader, "/locks/kept")).json
        assert [holder["fencing_token"] for holder in lock_view["holders"]] == [token]
        # A leader that removes itself must respond before it stops.
        for index in (
            other_node,
            leader,
        ):
            removal = await cluster.request(
                leader, "/admin/members", {"action": "remove", "id": f"node{index + 1}"}
            )
            assert removal.status == 200, removal


async def test_single_node_without_identity_refuses_and_keeps_its_locks(tmp_path: Path) -> None:
    async with make_cluster(tmp_path, size=1) as cluster:
        await cluster.request(await cluster.leader(), "/acquire", ACQUIRE_BODY)
        cluster.kill(0)
        identity, log = cluster.views[0].data_dir / "identity.json", cluster.root / "node0.log"
        identity.unlink()
        log_size = log.stat().st_size
        cluster.start(0)
        assert await cluster.nodes[0].wait() == 2
        (message,) = log.read_bytes()[log_size:].decode().strip().splitlines()
        assert "'identity.json' is missing" in message
        content = message.partition("a file that contains ")[2].partition(". To discard")[0]
        identity.write_text(content, "utf-8")
        cluster.start(0)
        await cluster.ready(0)
        assert (await cluster.request(0, "/locks/kept")).json["holders"]


@pytest.mark.skipif(not CAN_LIMIT_FILE_SIZE, reason="needs Linux's prlimit")
async def test_node_survives_full_disk_and_recovers(tmp_path: Path) -> None:
    async with make_cluster(tmp_path) as cluster:
        full_node = await cluster.leader()
        others = tuple(index for index in range(3) if index != full_node)
        token = (await cluster.request(full_node, "/acquire", ACQUIRE_BODY)).json["fencing_token"]
        # Simulate a full disk. The limit leaves enough space for the node's log output.
        limit_file_size(cluster.nodes[full_node].pid, 16_000)
        body = {"lock_name": "more", "client_id": "c", "request_id": "r"}
        await until(lambda: try_acquire(cluster, body, (full_node, *others)))
        await until(lambda: "is full: rejecting new locks" in cluster.nodes[full_node].output())
        assert await cluster.leader(others) in others  # Leadership moves to a node with free space.
        limit_file_size(cluster.nodes[full_node].pid, None)
        await until(lambda: "disk space is available again" in cluster.nodes[full_node].output())
        leader = await cluster.leader()
        # The majority now depends on the recovered node.
        cluster.kill(next(index for index in others if index != leader))
        body["lock_name"], body["request_id"] = "again", "r2"
        await until(lambda: try_acquire(cluster, body, (full_node, *others)))
        lock_view = (await cluster.request(await cluster.leader(), "/locks/kept")).json
        assert [holder["fencing_token"] for holder in lock_view["holders"]] == [token]


# Conditions


async def is_fully_replicated(cluster: LockCluster, leader: int) -> bool:
    """Return whether all nodes are connected and have stored and committed the leader's log."""
    statuses = [await cluster.status(index) for index in range(cluster.size)]
    last_index = statuses[leader].get("last_index")
    return all(status.get("commit_index", 0) == last_index for status in statuses) and all(
        peer["connected"] and peer.get("match_index") == last_index
        for peer in statuses[leader]["peers"]
        if peer["position"] != leader + 1
    )
