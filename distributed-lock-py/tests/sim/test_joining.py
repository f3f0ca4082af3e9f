"""Nodes with one port and `--join=ADDR`, beside nodes with two ports, in virtual time."""

import asyncio

import pytest

from lock_support.disk_faults import Ledger, followers, readiness, simulated
from lock_support.simulated_service import SimulatedService
from testkit.sim.machines import Machine

pytestmark = [pytest.mark.sim, pytest.mark.full]


def join(service: SimulatedService, member: Machine, *flags: str) -> Machine:
    cluster = service.cluster
    cluster.peer_counts = {f"node{number}": 3 for number in (1, 2, 3)}
    machine = cluster.add_machine()
    cluster.one_port_flags[machine.name] = [f"--join={cluster.url(member)}", *flags]
    machine.start()
    return machine


async def until_voters(service: SimulatedService, count: int) -> None:
    """Wait until each running node is ready, and connected to that many voters."""
    async with asyncio.timeout(20):
        for machine in [each for each in service.cluster.machines if each.process]:
            while True:
                peers = (await service.cluster.request(machine, "/status"))[1].get("peers", ())
                voters = [peer["voter"] and peer["connected"] for peer in peers]
                if voters == [True] * count and (await readiness(service, machine))[0] == 200:
                    break
                await asyncio.sleep(0.1)


@simulated()
async def test_joined_nodes_restart_and_repair_without_a_peer_list(service):
    ledger, follower = Ledger(service), followers(service)[0]
    await ledger.acquire(2)
    first, second = join(service, follower), join(service, follower)
    await until_voters(service, 5)
    follower.erase()  # The restart must not depend on the member in --join.
    first.kill()
    first.start()
    await service.cluster.call("/admin/transfer", {"target": first.name})
    follower.start()
    await until_voters(service, 5)
    second.erase()
    second.start()
    await until_voters(service, 5)
    await ledger.check()


@simulated()
async def test_new_node_reuses_the_position_of_a_removed_one(service):
    removed = join(service, service.leader)
    await until_voters(service, 4)
    await service.cluster.call("/admin/members", {"action": "remove", "id": removed.name})
    await asyncio.sleep(1)
    assert removed.process is None
    removed.start()
    await asyncio.sleep(1)
    reason = (await readiness(service, removed))[1]
    assert ("was removed" in reason, "copying" in reason) == (True, False)
    removed.kill()
    successor = join(service, service.leader)
    await until_voters(service, 4)
    assert service.cluster.nodes[successor].hello.position == 4


@simulated()
async def test_unsuitable_nodes_do_not_change_the_cluster(service):
    secret = service.cluster.root / "secret"
    secret.write_text("another secret")
    join(service, service.leader, "--require_prepared_dir")
    namesake = join(service, service.leader, "--id=node2")
    stranger = join(service, service.leader, f"--cluster_secret_file={secret}")
    await asyncio.sleep(2)
    assert "not prepared" in service.cluster.refusals[0]
    assert "also has the ID node2" in (await readiness(service, namesake))[1]
    assert "secrets differ" in (await readiness(service, stranger))[1]
    assert len((await service.cluster.call("/status"))["peers"]) == 3


@simulated()
async def test_initial_nodes_warn_only_once_they_are_no_majority(service):
    for size in (4, 5, 6):
        join(service, service.leader)
        await until_voters(service, size)
        warnings = (await readiness(service, service.machines[0]))[1]
        assert ("--peers" in warnings) == (size == 6)


@simulated()
async def test_nodes_switch_to_one_port_in_turn(service):
    ledger, cluster = Ledger(service), service.cluster
    for machine in service.machines:
        await ledger.acquire(1)
        machine.kill()
        peers = ",".join(map(cluster.url, service.machines))
        cluster.one_port_flags[machine.name] = [f"--peers={peers}"]
        machine.start()
        await until_voters(service, 3)
    await ledger.check()


@pytest.mark.parametrize("flags", [[], ["--join=10.0.0.2:8000"]])
@simulated()
async def test_initial_node_needs_peers_until_its_log_has_their_addresses(service, flags):
    machine = service.machines[0]
    machine.kill()
    service.cluster.one_port_flags[machine.name] = flags
    machine.start()
    await asyncio.sleep(1)
    assert "--peers is required" in service.cluster.refusals[0]
