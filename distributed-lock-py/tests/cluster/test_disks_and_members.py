"""Tests of lost, corrupt and full disks with real node processes."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from lock_support.cluster import LockCluster, make_cluster, until
from testkit.cluster import NoReply, Reply
from testkit.cluster.files import CAN_LIMIT_FILE_SIZE, cut_tail, flip_bit, limit_file_size

pytestmark = pytest.mark.cluster

LOCK = {"lock_name": "kept", "client_id": "keeper"}


async def acquired(cluster: LockCluster, body: dict[str, object], among: tuple[int, ...]) -> bool:
    """Return whether any of the given nodes grants the lock within a second."""
    for index in among:
        async with cluster.client(index) as client:
            match await client.post("/acquire", body, timeout_s=1.0):
                case Reply(status=200):
                    return True
                case Reply() | NoReply():
                    pass
    return False


async def test_a_node_that_lost_its_disk_counts_for_nothing_until_it_was_added_again(
    tmp_path: Path,
) -> None:
    async with make_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        wiped, other = (index for index in range(3) if index != leader)
        token = (await cluster.ask(leader, "/acquire", LOCK)).json["fencing_token"]
        await until(lambda: knows_its_members(cluster, leader))
        cluster.kill(wiped)
        shutil.rmtree(cluster.views[wiped].data_dir)
        cluster.start(wiped)
        await until(lambda: "its disk was lost" in cluster.nodes[wiped].output())
        # The leader and the wiped node are two of three, but must not form a majority.
        cluster.kill(other)
        await until(lambda: leads_no_more(cluster, leader))
        assert not await acquired(cluster, {"lock_name": "x", "client_id": "c"}, (leader, wiped))
        cluster.start(other)
        leader = await cluster.leader((leader, other))
        assert await acquired(cluster, {"lock_name": "x", "client_id": "c"}, (leader,))
        # After it is removed and added again, the node catches up and becomes a voter.
        name, view = f"node{wiped + 1}", cluster.views[wiped]
        members = "/admin/members"
        removed = await cluster.ask(leader, members, {"action": "remove", "id": name})
        assert removed.status == 200, removed
        addresses = {"raft_addr": view.bind("raft"), "http_addr": view.bind("http")}
        added = await cluster.ask(leader, members, {"action": "add", "id": name, **addresses})
        assert added.status == 200, added
        await until(lambda: is_voter(cluster, leader, wiped))
        other = next(index for index in range(3) if index not in (leader, wiped))
        cluster.kill(other)
        assert await until(
            lambda: acquired(cluster, {"lock_name": "y", "client_id": "c"}, (leader, wiped))
        )
        leader = await cluster.leader((leader, wiped))
        kept = (await cluster.ask(leader, "/locks/kept")).json
        assert [holder["fencing_token"] for holder in kept["holders"]] == [token]
        for index in (other, leader):  # A leader that removes itself must respond before it stops.
            gone = await cluster.ask(
                leader, members, {"action": "remove", "id": f"node{index + 1}"}
            )
            assert gone.status == 200, gone


async def test_a_damaged_store_stops_its_node_in_one_line_and_nobody_else(tmp_path: Path) -> None:
    async with make_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        await cluster.ask(leader, "/acquire", LOCK)
        victim = (leader + 1) % 3
        store = cluster.views[victim].data_dir / "raft.sqlite3"
        wal = store.with_name(store.name + "-wal")
        cluster.kill(victim)
        sound = {path: path.read_bytes() for path in (store, wal)}
        used = len(sound[wal].rstrip(b"\0"))  # Ignore the zero padding at the end.
        for damage in (
            lambda: cut_tail(wal, len(sound[wal]) - used * 2 // 3),
            lambda: wal.write_bytes(b""),
            lambda: flip_bit(wal, 1, start=used // 2, end=used - 4_000),
            lambda: store.write_bytes(b""),
            lambda: store.unlink(),
        ):
            for path, content in sound.items():
                path.write_bytes(content)
            damage()
            log = cluster.root / f"node{victim}.log"
            before = log.stat().st_size
            cluster.start(victim)
            assert await cluster.nodes[victim].wait() == 2
            said = log.read_bytes()[before:].decode().strip()
            assert len(said.splitlines()) == 1, said
            assert "raft.sqlite3" in said
            assert "corrupt" in said
        for path, content in sound.items():
            path.write_bytes(content)
        cluster.start(victim)
        await cluster.ready(victim)


@pytest.mark.skipif(not CAN_LIMIT_FILE_SIZE, reason="needs Linux's prlimit")
async def test_a_full_disk_stops_nobody_and_is_over_when_there_is_room(tmp_path: Path) -> None:
    async with make_cluster(tmp_path) as cluster:
        full = await cluster.leader()
        others = tuple(index for index in range(3) if index != full)
        token = (await cluster.ask(full, "/acquire", LOCK)).json["fencing_token"]
        limit_file_size(cluster.nodes[full].pid, 16_000)  # Leave enough for the node's log output.
        attempt = {"lock_name": "more", "client_id": "c", "request_id": "r"}
        await until(lambda: acquired(cluster, attempt, (full, *others)))
        await until(lambda: "is full: rejecting new locks" in cluster.nodes[full].output())
        assert await cluster.leader(others) in others  # Leadership moves to a node with free space.
        limit_file_size(cluster.nodes[full].pid, None)
        await until(lambda: "disk space is available again" in cluster.nodes[full].output())
        leader = await cluster.leader()
        # The majority now depends on the recovered node.
        cluster.kill(next(index for index in others if index != leader))
        attempt["lock_name"], attempt["request_id"] = "again", "r2"
        await until(lambda: acquired(cluster, attempt, (full, *others)))
        kept = (await cluster.ask(await cluster.leader(), "/locks/kept")).json
        assert [holder["fencing_token"] for holder in kept["holders"]] == [token]


# Conditions


async def leads_no_more(cluster: LockCluster, index: int) -> bool:
    return (await cluster.status(index)).get("state") != "LEADER"


async def is_voter(cluster: LockCluster, leader: int, index: int) -> bool:
    peers = (await cluster.status(leader)).get("peers", [])
    return any(peer["position"] == index + 1 and peer["voter"] for peer in peers)


async def knows_its_members(cluster: LockCluster, leader: int) -> bool:
    """Return whether all nodes are connected and have committed the leader's whole log."""
    states = [await cluster.status(index) for index in range(cluster.size)]
    return all(
        state.get("commit_index", 0) == states[leader].get("last_index") for state in states
    ) and all(peer["connected"] for peer in states[leader].get("peers", [])[:3])
