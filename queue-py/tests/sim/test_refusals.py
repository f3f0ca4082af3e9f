"""Tests that a node with wrong flags names the true reason, and that its advice works."""

import asyncio
from pathlib import Path

import pytest

from message_queue.node.lifecycle.directory import Obstacle
from message_queue.vendor.nodekit.lifecycle.facts import Reason
from queue_support.sim.servers import Server, ServerCluster, simulate

pytestmark = [pytest.mark.sim, pytest.mark.full]

FRESH_START = "To discard everything and start again"


async def start_in_vain(cluster: ServerCluster, machine: Server) -> str:
    """Restart a node, and return the reason why it has exited or is not ready."""
    cluster.expected_refusal = FRESH_START
    machine.kill()
    machine.start()
    await asyncio.sleep(2)
    reason = machine.refusal or (await cluster.request(machine, "GET", "/readyz"))[1]["reason"]
    assert reason.count(FRESH_START) == 1
    return reason


def join_addresses(cluster: ServerCluster, *numbers: int) -> str:
    return ",".join(cluster.servers[number].addr for number in numbers)


@pytest.mark.parametrize("size", [1, 3])
def test_longer_peer_list_leads_to_a_join(tmp_path: Path, size: int) -> None:
    async def script(cluster: ServerCluster) -> None:
        old, new = cluster.servers[0], cluster.servers[size]
        old.peers = new.peers = join_addresses(cluster, *range(size + 1))
        assert f"--join={old.addr}" in await start_in_vain(cluster, old)
        old.peers, new.joins = "", False
        await cluster.start(old)
        assert f"--join={old.addr}" in await start_in_vain(cluster, new)
        assert new.node.lifecycle.reason is Obstacle.NOT_A_MEMBER
        new.erase()
        new.joins = True
        new.start()
        await cluster.call("GET", "/readyz", via=new)

    simulate(1, tmp_path, script, size=size)


@pytest.mark.parametrize("size", [1, 3])
def test_equal_lists_add_a_listed_node_to_a_running_cluster(tmp_path: Path, size: int) -> None:
    async def script(cluster: ServerCluster) -> None:
        new = cluster.servers[size]
        new.peers = join_addresses(cluster, *range(size + 1))
        new.joins, new.has_both_flags = False, True
        for _ in ("join", "restart"):
            new.start()
            await cluster.call("GET", "/readyz", via=new)
            assert new.node.replicator.ring.founders == size
            assert len(new.node.replicator.ring.members) == size + 1
            new.kill()

    simulate(1, tmp_path, script, size=size)


def test_equal_lists_add_a_node_in_place_of_a_removed_one(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        member, _, old, new = cluster.servers[:4]
        await cluster.call("POST", "/admin/leave", {"addr": old.addr}, member)
        await cluster.until(lambda: member.node.replicator.ring.version == 3)
        old.kill()
        new.peers = join_addresses(cluster, 0, 1, 3)
        new.joins, new.has_both_flags = False, True
        new.start()
        await cluster.call("GET", "/readyz", via=new)
        assert list(dict(new.node.replicator.ring.members)) == [0, 1, 3]

    simulate(1, tmp_path, script, size=3)


def test_equal_lists_bootstrap_one_cluster(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        founders = cluster.servers[:3]
        for erased in (founders, founders[:1]):
            for machine in erased:
                machine.kill()
                machine.erase()
                machine.has_both_flags = True
            for machine in erased:
                machine.start()
            for machine in founders:
                await cluster.call("GET", "/readyz", via=machine)
            assert len({machine.node.lifecycle.record.cluster_id for machine in founders}) == 1
            assert {machine.node.replicator.ring.version for machine in founders} == {1}

    simulate(1, tmp_path, script, size=3)


@pytest.mark.parametrize(
    ("node_id", "peers", "advice"),
    [
        ("renamed", (), "--id=node0"),
        ("", (0, 1), "--peers=127.0.0.1:8000,HOST:PORT,HOST:PORT"),
        ("", (1, 0, 2), "--peers=127.0.0.1:8000,HOST:PORT,HOST:PORT"),
        ("", (0, 1, 2, 3), "original --peers"),
    ],
)
def test_member_with_changed_flags_is_refused_with_or_without_its_data(
    tmp_path: Path, node_id: str, peers: tuple[int, ...], advice: str
) -> None:
    async def script(cluster: ServerCluster) -> None:
        machine = cluster.servers[0]
        machine.node_id, machine.peers = node_id, join_addresses(cluster, *peers)
        assert advice in await start_in_vain(cluster, machine)
        machine.erase()
        remedy = await start_in_vain(cluster, machine)
        if len(peers) in (2, 4):
            assert f"--peers={join_addresses(cluster, 0, 1, 2)} " in remedy
        else:
            assert machine.node.lifecycle.reason is Obstacle.REJECTED
        machine.erase()
        machine.node_id = machine.peers = ""
        machine.start()
        await cluster.call("GET", "/readyz", via=machine)

    simulate(1, tmp_path, script)


def test_node_reports_copying_only_while_it_fetches(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        owner, other, replaced = cluster.roles("jobs")
        await cluster.call("POST", "/produce", {"queue": "jobs", "body": 1})
        replaced.erase()
        owner.are_reads_hung = other.are_reads_hung = True
        replaced.start()
        await asyncio.sleep(0.9)
        assert replaced.node.lifecycle.reason is Reason.COPYING
        cluster.isolate(replaced)
        owner.are_reads_hung = other.are_reads_hung = False
        await cluster.until(lambda: len(replaced.node.peers.silent) == 2)
        assert replaced.node.lifecycle.reason not in (None, Reason.COPYING)

    simulate(1, tmp_path, script)
