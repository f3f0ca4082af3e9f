"""Operators' mistakes with data directories, and the tools against them, in virtual time."""

import asyncio
import shutil
import sqlite3
from contextlib import closing

import pytest

from lock_support.disk_faults import (
    Ledger,
    followers,
    readiness,
    simulated,
    time_until,
    until_all_vote,
)
from lock_support.mistakes import LockAdapter, add_member, doctor, is_safe_to_stop
from testkit.mistakes.runner import run_scenario, run_seed
from testkit.mistakes.steps import (
    Clone,
    Harm,
    HarmFiles,
    Kill,
    Mount,
    NewCluster,
    ReplaceDisks,
    Scenario,
    Source,
    Special,
    Start,
    Stop,
    Undo,
    Write,
)
from testkit.sim.machines import Machine

pytestmark = [pytest.mark.sim, pytest.mark.full]

ALL = (0, 1, 2)
SCENARIOS = {
    "removed member of another cluster": Scenario(
        "three",
        (
            Special((2,), "removed member"),
            NewCluster(),
            Mount((2,), Source.OTHER_CLUSTER),
            Start((2,)),
            Special((2,), "new leader"),
            Write(),
        ),
    ),
    "empty founder": Scenario("grown", (Mount((0,), Source.EMPTY), Start((0,), 0.1), Write())),
    "clone": Scenario("three", (Clone(2),)),
    "compressed everywhere": Scenario(
        "three",
        (
            Stop(ALL),
            HarmFiles(ALL, Harm.COMPRESS, "raft.sqlite3"),
            Start(ALL),
            Undo(ALL),
            Start(ALL),
            Write(),
        ),
    ),
    "old WAL is put back": Scenario(
        "three", (HarmFiles(ALL, Harm.COMPRESS, "*-wal"), Write(), Undo(ALL), Start(ALL), Write())
    ),
    "identities are deleted": Scenario(
        "three", (HarmFiles(ALL, Harm.DELETE, "*.json"), Kill(ALL), Start(ALL), Write())
    ),
    "no volumes": Scenario("three", (Mount(ALL, Source.EMPTY), Start(ALL)), is_prepared=True),
    "new disks": Scenario("three", (ReplaceDisks(ALL), Kill((0,)), Write()), is_prepared=True),
}


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(tmp_path, name):
    run_scenario(LockAdapter, SCENARIOS[name], tmp_path)


# Seed 13061 undoes a rollback one node at a time, after an election on the snapshots.
@pytest.mark.parametrize("seed", [*range(4), 13061])
def test_generated_scenario(tmp_path, seed):
    run_seed(LockAdapter, seed, tmp_path)


def contents(machine: Machine) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in machine.directory.iterdir()}


def restart_on(machine: Machine, directory) -> None:
    machine.erase()
    shutil.copytree(directory, machine.directory)
    machine.start()


def damage_entry(machine: Machine, lock_name: str) -> None:
    with closing(sqlite3.connect(machine.directory / "raft.sqlite3")) as connection, connection:
        statement = "UPDATE entries SET crc = crc + 1 WHERE instr(payload, ?)"
        assert connection.execute(statement, (lock_name.encode(),)).rowcount == 1


@pytest.mark.parametrize("pause_s", [0.05, 2])  # Before and after the peers record its position.
@simulated()
async def test_restored_snapshot_is_repaired(service, pause_s):
    ledger, (restored, other) = Ledger(service), followers(service)
    service.cluster.expected_error = "its peers"
    copy = shutil.copytree(restored.directory, service.cluster.root / "copy")
    await ledger.acquire(5)
    await asyncio.sleep(pause_s)
    restart_on(restored, copy)
    await time_until(service, (restored.directory / "damaged-1").exists, 2)
    await until_all_vote(service)
    other.kill()
    await ledger.check()


@simulated()
async def test_snapshot_stays_outdated_after_the_leader_has_stepped_down(service):
    ledger, (restored, other) = Ledger(service), followers(service)
    service.cluster.expected_error = "its peers"
    other.kill()
    copy = shutil.copytree(restored.directory, service.cluster.root / "copy")
    await ledger.acquire(5)
    restart_on(restored, copy)  # No peer has recorded its new position yet.
    await asyncio.sleep(5)
    assert (await service.cluster.request(restored, "/readyz"))[0] == 503
    other.start()
    await until_all_vote(service)
    await ledger.check()


@simulated()
async def test_forgotten_volumes_rejoin(service):
    ledger, volumes = Ledger(service), {}
    service.cluster.expected_error = "The store was moved"
    for machine in followers(service):
        machine.kill()
        volumes[machine] = machine.directory
        machine.erase()
        machine.start()
        await until_all_vote(service)
        await ledger.acquire(1)
    for machine, volume in volumes.items():
        restart_on(machine, volume)
        await until_all_vote(service)
    service.leader.kill()
    await ledger.check()


@simulated(size=5)
async def test_member_that_missed_two_repairs_completes_a_majority(service):
    ledger, (first, second, *repaired, absent) = Ledger(service), service.machines
    absent.kill()
    for machine in repaired:
        machine.erase()
        machine.start()
        await asyncio.sleep(1.5)
    await ledger.acquire(1)
    first.kill()
    second.kill()
    absent.start()
    await ledger.check()


@pytest.mark.parametrize("is_added", [False, True])
@simulated()
async def test_log_of_an_unknown_cluster_is_set_aside(service, is_added):
    """A directory of 0.4.0 has no cluster ID, and that of a removed member accepts any leader."""
    cluster, removed = service.cluster, service.machines[2]
    cluster.expected_error = "The store was moved"
    removal = {"action": "remove", "id": removed.name}
    await cluster.call("/acquire", {"lock_name": "lock-old", "client_id": "old"})
    await cluster.call("/admin/members", removal)
    await time_until(service, lambda: removed.process is None)
    old_directory = removed.directory
    for name in ("directory.json", "sightings.json"):
        (old_directory / name).unlink()
    for action in (Machine.erase, Machine.start):
        for machine in service.machines:
            action(machine)
    ledger = Ledger(service)
    await ledger.acquire(8)
    if is_added:
        await cluster.call("/admin/members", removal)
        removed.kill()
        await add_member(cluster, removed)
    restart_on(removed, old_directory)
    await until_all_vote(service)
    await cluster.call("/admin/transfer", {"target": removed.name})
    await ledger.check()


@simulated()
async def test_waiting_node_uses_files_that_are_put_back(service):
    ledger = Ledger(service)
    await ledger.acquire(2)
    for machine in service.machines:
        machine.kill()
        (machine.directory / "commits").rename(machine.directory / "elsewhere")
        machine.start()
    await asyncio.sleep(2)
    for machine in service.machines:
        status, reason = await readiness(service, machine)
        assert (status, "commits" in reason) == (503, True)
    for machine in service.machines:
        (machine.directory / "elsewhere").rename(machine.directory / "commits")
    await until_all_vote(service)
    await ledger.check()


@simulated(size=1)
async def test_doctor_salvages_all_intact_entries_of_a_single_node(service):
    cluster, ledger, (machine,) = service.cluster, Ledger(service), service.machines
    await ledger.acquire(5)
    assert doctor(machine).exit_code == 2
    machine.kill()
    files, cluster_id = (
        contents(machine),
        cluster.nodes[machine].monitor.status().directory.cluster_id,
    )
    result = doctor(machine)
    assert (result.exit_code, cluster_id in result.output, contents(machine)) == (0, True, files)
    damage_entry(machine, "lock-1")
    files = contents(machine)
    assert (doctor(machine).exit_code, contents(machine)) == (1, files)
    assert doctor(machine, "--accept_data_loss").exit_code == 0
    assert (machine.directory / "damaged-1/raft.sqlite3").read_bytes() == files["raft.sqlite3"]
    machine.start()
    await ledger.acquire(1)  # This checks that no token is issued twice.
    names = {lock["lock_name"] for lock in (await cluster.call("/locks"))["locks"]}
    assert names == ledger.tokens.keys() - {"lock-1"}


@pytest.mark.parametrize("damaged_count", [1, 2, 3])
@simulated()
async def test_salvaged_cluster_keeps_the_longest_log(service, damaged_count):
    ledger = Ledger(service)
    await ledger.acquire(5)
    await asyncio.sleep(2)
    for machine in service.machines:
        machine.kill()
    for number, machine in enumerate(service.machines[:damaged_count], 2):
        damage_entry(machine, f"lock-{number}")
        assert doctor(machine, "--accept_data_loss").exit_code == 0
    for machine in service.machines:  # The longest log starts last.
        machine.start()
        await asyncio.sleep(2)
    if damaged_count == 3:
        del ledger.tokens["lock-4"]
    await until_all_vote(service)
    await ledger.check()
    for machine in service.machines:
        machine.kill()
    for machine in service.machines[:2]:
        machine.start()
    await ledger.check()


@simulated()
async def test_node_is_safe_to_stop_only_beside_a_connected_majority(service):
    cluster, leader, (first, second) = service.cluster, service.leader, followers(service)
    assert await is_safe_to_stop(cluster, leader)
    service.loop.net.blackhole_between(first.name, second.name)
    await asyncio.sleep(2)
    assert not await is_safe_to_stop(cluster, leader)
    service.loop.net.heal()
    first.erase()
    assert not await is_safe_to_stop(cluster, second)
    first.sync_s = 0.05
    first.start()
    while not await is_safe_to_stop(cluster, second):  # noqa: ASYNC110 - virtual time
        await asyncio.sleep(0.02)
    second.kill()
    await Ledger(service).check()
