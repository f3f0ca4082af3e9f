"""Tests of lost, corrupt and full disks with real node processes."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from lock_support.cluster import LockCluster, make_cluster, until
from testkit.cluster import NoReply, Reply
from testkit.cluster.files import CAN_LIMIT_FILE_SIZE, cut_tail, flip_bit, limit_file_size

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


async def test_wiped_node_does_not_count_until_added_again(tmp_path: Path) -> None:
    async with make_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        wiped_node, other_node = (index for index in range(3) if index != leader)
        token = (await cluster.request(leader, "/acquire", ACQUIRE_BODY)).json["fencing_token"]
        await until(lambda: is_fully_replicated(cluster, leader))
        cluster.kill(wiped_node)
        shutil.rmtree(cluster.views[wiped_node].data_dir)
        cluster.start(wiped_node)
        await until(lambda: "its disk was lost" in cluster.nodes[wiped_node].output())
        # The leader and the wiped node are two of three, but must not form a majority.
        cluster.kill(other_node)
        await until(lambda: has_stepped_down(cluster, leader))
        assert not await try_acquire(
            cluster, {"lock_name": "x", "client_id": "c"}, (leader, wiped_node)
        )
        cluster.start(other_node)
        leader = await cluster.leader((leader, other_node))
        granted = await cluster.request(leader, "/acquire", {"lock_name": "x", "client_id": "c"})
        assert granted.status == 200, granted
        # After it is removed and added again, the node catches up and becomes a voter.
        name, node_view = f"node{wiped_node + 1}", cluster.views[wiped_node]
        members_path = "/admin/members"
        removed = await cluster.request(leader, members_path, {"action": "remove", "id": name})
        assert removed.status == 200, removed
        addresses = {"raft_addr": node_view.bind("raft"), "http_addr": node_view.bind("http")}
        added = await cluster.request(
            leader, members_path, {"action": "add", "id": name, **addresses}
        )
        assert added.status == 200, added
        await until(lambda: is_voter(cluster, leader, wiped_node))
        other_node = next(index for index in range(3) if index not in (leader, wiped_node))
        cluster.kill(other_node)
        assert await until(
            lambda: try_acquire(cluster, {"lock_name": "y", "client_id": "c"}, (leader, wiped_node))
        )
        leader = await cluster.leader((leader, wiped_node))
        lock_view = (await cluster.request(leader, "/locks/kept")).json
        assert [holder["fencing_token"] for holder in lock_view["holders"]] == [token]
        # A leader that removes itself must respond before it stops.
        for index in (
            other_node,
            leader,
        ):
            removal = await cluster.request(
                leader, members_path, {"action": "remove", "id": f"node{index + 1}"}
            )
            assert removal.status == 200, removal


async def test_corrupt_store_prevents_startup_with_one_line_error(tmp_path: Path) -> None:
    async with make_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        await cluster.request(leader, "/acquire", ACQUIRE_BODY)
        # A node may lose a write that it has not acknowledged, so none must be in progress.
        await until(lambda: is_fully_replicated(cluster, leader))
        victim = (leader + 1) % 3
        store = cluster.views[victim].data_dir / "raft.sqlite3"
        wal = store.with_name(store.name + "-wal")
        cluster.kill(victim)
        intact_files = {path: path.read_bytes() for path in (store, wal)}
        used_bytes = len(intact_files[wal].rstrip(b"\0"))  # Ignore the zero padding at the end.
        for damage in (
            lambda: cut_tail(wal, len(intact_files[wal]) - used_bytes * 2 // 3),
            lambda: wal.write_bytes(b""),
            lambda: flip_bit(wal, 1, start=used_bytes // 2, end=used_bytes - 4_000),
            lambda: store.write_bytes(b""),
            lambda: store.unlink(),
        ):
            for path, content in intact_files.items():
                path.write_bytes(content)
            damage()
            log = cluster.root / f"node{victim}.log"
            log_size = log.stat().st_size
            cluster.start(victim)
            assert await cluster.nodes[victim].wait() == 2
            output = log.read_bytes()[log_size:].decode().strip()
            assert len(output.splitlines()) == 1, output
            assert "raft.sqlite3" in output
            assert "corrupt" in output
        for path, content in intact_files.items():
            path.write_bytes(content)
        cluster.start(victim)
        await cluster.ready(victim)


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


async def has_stepped_down(cluster: LockCluster, index: int) -> bool:
    return (await cluster.status(index)).get("state") != "LEADER"


async def is_voter(cluster: LockCluster, leader: int, index: int) -> bool:
    peers = (await cluster.status(leader)).get("peers", [])
    return any(peer["position"] == index + 1 and peer["voter"] for peer in peers)


async def is_fully_replicated(cluster: LockCluster, leader: int) -> bool:
    """Return whether all nodes are connected and have stored and committed the leader's log."""
    statuses = [await cluster.status(index) for index in range(cluster.size)]
    last_index = statuses[leader].get("last_index")
    return all(status.get("commit_index", 0) == last_index for status in statuses) and all(
        peer["connected"] and peer.get("match_index") == last_index
        for peer in statuses[leader]["peers"]
        if peer["position"] != leader + 1
    )
