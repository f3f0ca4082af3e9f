"""Scenarios in which nodes lose their data, with real nodes in virtual time."""

import asyncio

import pytest

from lock_manager.node import node
from lock_support.disk_faults import (
    DAMAGE_ERROR,
    Ledger,
    client_waits,
    followers,
    readiness,
    simulated,
    time_until,
    until_all_vote,
)
from lock_support.mistakes import add_member
from lock_support.simulated_service import SimulatedService
from testkit.sim.machines import Machine

pytestmark = pytest.mark.sim


def replace_disk(machine: Machine) -> None:
    machine.erase()
    machine.start()


def damage_store(service: SimulatedService, machine: Machine) -> None:
    service.cluster.expected_error = DAMAGE_ERROR
    machine.kill()
    (machine.directory / "commits").unlink()
    machine.start()


def is_learner(service: SimulatedService, machine: Machine, view: Machine) -> bool:
    peers = service.cluster.nodes[view].monitor.status().peers
    return any(peer.id == machine.name and not peer.voter for peer in peers)


async def assert_unavailable(service: SimulatedService) -> None:
    await asyncio.sleep(3)
    for machine in service.machines:
        assert (await service.cluster.request(machine, "/locks"))[0] in (0, 503)


@simulated(flags=("--snapshot_entries=5",))
async def test_each_empty_node_is_repaired_in_turn(service, caplog):
    ledger = Ledger(service)
    await ledger.acquire(8)
    async with client_waits(service) as waits_s:
        for machine in service.machines:
            replace_disk(machine)
            start_s = service.loop.time()
            await until_all_vote(service)
            assert service.loop.time() - start_s < 1
    assert max(waits_s) < 0.5
    assert caplog.text.count("the repair is complete") == 3
    await ledger.check()


@simulated()
async def test_empty_node_and_lagging_node_do_not_form_a_majority(service):
    ledger, leader, (empty, lagging) = Ledger(service), service.leader, followers(service)
    lagging.kill()
    await ledger.acquire(2)
    leader.kill()
    replace_disk(empty)
    lagging.start()
    await assert_unavailable(service)
    status, reason = await readiness(service, empty)
    assert (status, "waiting for the leader" in reason) == (503, True)
    assert service.cluster.nodes[empty].monitor.metrics_json()["repairing"] == 1
    leader.start()
    await until_all_vote(service)
    await ledger.check()


@pytest.mark.full
@pytest.mark.parametrize("crashing", ["leader", "empty node", "all"])
@pytest.mark.parametrize("step", ["no longer votes", "as a learner", "copying the leader's"])
@simulated()
async def test_repair_continues_after_a_crash(service, caplog, crashing, step):
    ledger, leader, (empty, _) = Ledger(service), service.leader, followers(service)
    await ledger.acquire(3)
    for machine in service.machines:
        machine.sync_s = 0.02
    damage_store(service, empty)
    await time_until(service, lambda: step in caplog.text)
    machines = {"leader": [leader], "empty node": [empty], "all": service.machines}[crashing]
    for machine in machines:
        machine.kill(loses_power=True)
    await asyncio.sleep(0.5)
    for machine in machines:
        machine.start()
    await until_all_vote(service)
    leader.kill()
    await ledger.check()


@pytest.mark.full
@simulated(size=5)
async def test_two_of_five_nodes_are_repaired_one_at_a_time(service):
    ledger, leader, (first, second, *intact) = Ledger(service), service.leader, followers(service)
    await ledger.acquire(3)
    replace_disk(first)
    damage_store(service, second)
    repair = asyncio.ensure_future(until_all_vote(service))

    def is_done() -> bool:
        assert not (is_learner(service, first, leader) and is_learner(service, second, leader))
        return repair.done()

    await time_until(service, is_done)
    for machine in (leader, intact[0]):
        machine.kill()
    await ledger.check()


@pytest.mark.full
@pytest.mark.parametrize("lose_data", [lambda _, machine: replace_disk(machine), damage_store])
@simulated()
async def test_lost_majority_waits_for_the_operator(service, lose_data):
    ledger, survivor, lost = Ledger(service), service.leader, followers(service)
    await ledger.acquire(3)
    for machine in lost:
        lose_data(service, machine)
    await assert_unavailable(service)
    assert "advice of an intact node" in (await readiness(service, lost[0]))[1]
    names = " ".join(sorted(machine.name for machine in lost))
    assert f"recover {names} --url" in (await readiness(service, survivor))[1]
    body = {"lost": [machine.name for machine in lost]}
    assert (await service.cluster.request(survivor, "/admin/recover", body))[0] == 200
    for machine in lost:
        await add_member(service.cluster, machine)
    await until_all_vote(service)
    survivor.kill()
    await ledger.check()


@pytest.mark.full
@simulated(size=2)
async def test_cluster_of_two_waits_for_the_operator(service):
    ledger, survivor, (lost,) = Ledger(service), service.leader, followers(service)
    await ledger.acquire(3)
    damage_store(service, lost)
    await assert_unavailable(service)
    status, _ = await service.cluster.request(survivor, "/admin/recover", {"lost": [lost.name]})
    assert status == 200
    await add_member(service.cluster, lost)
    await until_all_vote(service)
    await ledger.check()


@simulated()
async def test_damaged_nodes_never_bootstrap_a_new_cluster(service):
    await Ledger(service).acquire(1)
    for machine in service.machines:
        damage_store(service, machine)
    await asyncio.sleep(0.1)
    for machine in service.machines:
        machine.kill()
        machine.start()
    await assert_unavailable(service)


@simulated(size=4)
async def test_empty_node_is_repaired_by_a_leader_that_its_flags_do_not_list(service):
    cluster, ledger, (empty, *_, unlisted) = service.cluster, Ledger(service), service.machines
    await ledger.acquire(1)
    await cluster.call("/admin/transfer", {"target": unlisted.name})
    cluster.peer_counts[empty.name] = 3
    replace_disk(empty)
    await until_all_vote(service)
    assert service.leader is unlisted
    await ledger.check()


@pytest.mark.full
@simulated()
async def test_operator_can_still_remove_and_add_a_repaired_node(service, monkeypatch):
    monkeypatch.setattr(node, "REMOVAL_GRACE_S", 3.0)
    cluster, (machine, _) = service.cluster, followers(service)
    removal = {"action": "remove", "id": machine.name}
    replace_disk(machine)
    await until_all_vote(service)
    await cluster.call("/admin/members", removal)
    await asyncio.sleep(1)
    await add_member(service.cluster, machine)
    await until_all_vote(service)
    await cluster.call("/admin/members", removal)
    await time_until(service, lambda: machine.exit_codes == [0], 4)


@simulated(size=4)
async def test_member_that_missed_the_repair_of_the_leader_catches_up(service):
    repaired, absent, _ = followers(service)
    replace_disk(repaired)
    await time_until(service, lambda: is_learner(service, repaired, service.leader))
    absent.kill()
    await time_until(service, lambda: not is_learner(service, repaired, service.leader))
    await service.cluster.call("/admin/transfer", {"target": repaired.name})
    absent.start()
    await until_all_vote(service)
    await Ledger(service).check()
