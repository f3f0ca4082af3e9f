"""Each kind of damage to each file of one node, in virtual time.

By default, a fixed sample of each matrix runs. `DISK_MATRIX=all` runs every case.
"""

import asyncio
import os
from itertools import product
from random import Random

import pytest

from lock_manager.storage import store
from lock_support.disk_faults import (
    DAMAGE_ERROR,
    STORE_FILES,
    Ledger,
    followers,
    readiness,
    simulated,
    time_until,
    until_all_vote,
)
from lock_support.simulated_service import SimulatedService
from testkit.damage import Damage, apply_damage, sample_matrix
from testkit.sim.machines import Machine

pytestmark = [pytest.mark.sim, pytest.mark.full]

FILES = (*STORE_FILES, "raft.sqlite3-shm", "reserve", "lock")
ROLES = ("leader", "follower")
STOPS = ("kill", "terminate")
ORDERS = ("others keep running", "damaged first", "damaged last")
FLAGS = ("--snapshot_entries=12",)


def read_files(machine: Machine) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in machine.directory.iterdir() if path.is_file()}


async def stop(service: SimulatedService, machines: list[Machine], method: str) -> None:
    for machine in machines:
        getattr(machine, method)()
    await time_until(service, lambda: not any(machine.process for machine in machines))


def damage_file(
    machine: Machine, name: str, damage: Damage, older_files: dict[str, bytes], seed: str
) -> None:
    path = machine.directory / name
    if not path.exists():
        path.touch()  # A clean stop deletes the WAL, but an older copy could reappear.
    apply_damage(path, damage, Random(seed), older_content=older_files.get(name))


def assert_nothing_destroyed(machine: Machine, files: dict[str, bytes]) -> None:
    """Check that a store that was set aside is exactly what the node found at startup."""
    for damaged_directory in machine.directory.glob("damaged-*"):
        is_stray_wal = [path.name for path in damaged_directory.iterdir()] == ["raft.sqlite3-wal"]
        for name in ["raft.sqlite3-wal"] if is_stray_wal else files.keys() & STORE_FILES:
            assert (damaged_directory / name).read_bytes() == files[name], name


@pytest.mark.parametrize(
    ("name", "damage", "role", "order", "method"),
    [
        *sample_matrix(list(product(FILES, Damage, ROLES, ORDERS, STOPS)), 8),
        ("raft.sqlite3-wal", Damage.TRUNCATED, "follower", "damaged first", "kill"),
    ],
)
@simulated(flags=FLAGS)
async def test_damaged_node_is_repaired(service, name, damage, role, order, method):
    cluster, ledger = service.cluster, Ledger(service)
    cluster.expected_error = DAMAGE_ERROR
    lagging, follower = followers(service)
    victim, intact = (service.leader, follower)[:: 1 if role == "leader" else -1]
    await ledger.acquire(5)
    older_files = read_files(victim)
    await ledger.acquire(12)
    if order != "others keep running":
        await stop(service, [lagging], method)  # Only two nodes have the remaining writes.
    await ledger.acquire(4)
    await ledger.release("lock-0")
    await stop(service, [victim] if order == "others keep running" else [victim, intact], method)
    damage_file(victim, name, damage, older_files, f"{name} {role} {order} {method}")
    damaged_files = read_files(victim)

    first, last = (
        ([victim, lagging], intact) if order == "damaged first" else ([lagging, intact], victim)
    )
    for machine in first:
        machine.start()
    await asyncio.sleep(1.5)
    if service.leader is not None:
        await ledger.check()
    last.start()
    await asyncio.sleep(0.1)
    if (name, damage) == ("lock", Damage.UNREADABLE):
        assert f"{os.sep}lock: " in cluster.refusals[0]
        (victim.directory / "lock").rmdir()
        victim.start()
    await until_all_vote(service)
    assert_nothing_destroyed(victim, damaged_files)
    await ledger.check()
    intact.kill()
    await ledger.check()


@pytest.mark.parametrize(
    ("name", "damage", "method"), sample_matrix(list(product(STORE_FILES, Damage, STOPS)), 4)
)
@simulated(size=1, flags=FLAGS)
async def test_damaged_single_node_refuses_with_a_remedy(service, name, damage, method):
    cluster, ledger, (machine,) = service.cluster, Ledger(service), service.machines
    await ledger.acquire(5)
    older_files = read_files(machine)
    await ledger.acquire(12)
    backup = await cluster.call("/admin/backup")
    await stop(service, [machine], method)
    damage_file(machine, name, damage, older_files, f"{name} {method}")
    damaged_files = read_files(machine)
    machine.start()
    await asyncio.sleep(0.1)
    if cluster.refusals:
        (message,) = cluster.refusals
        assert name.removesuffix("-wal") in message
        assert "\n" not in message
        files = read_files(machine)
        assert all(
            files[each] == damaged_files[each] for each in damaged_files.keys() & STORE_FILES
        )
        if name == "identity.json":
            path = machine.directory / name
            if path.is_dir():
                path.rmdir()
            path.write_text(message.partition("a file that contains ")[2], "utf-8")
            machine.start()
        else:
            assert "--await_restore" in message
            machine.erase()
            cluster.flags.append("--await_restore")
            machine.start()
            await cluster.call("/admin/restore", {**backup, "request_id": "restore"})
    await ledger.check()


@pytest.fixture
def frequent_scans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "SCAN_PASS_INTERVAL_S", 1.0)


@pytest.mark.usefixtures("frequent_scans")
@pytest.mark.parametrize(
    ("name", "damage", "role", "is_busy"),
    sample_matrix(list(product(STORE_FILES, Damage, ROLES, (False, True))), 4),
)
@simulated(flags=FLAGS)
async def test_scan_repairs_a_running_node(service, name, damage, role, is_busy):
    cluster, ledger, term = service.cluster, Ledger(service), service.term
    cluster.expected_error = "from memory"
    victim = service.leader if role == "leader" else followers(service)[0]
    node = cluster.nodes[victim]
    await ledger.acquire(5)
    older_files = read_files(victim)
    await ledger.acquire(12, value="v" * 900)
    await scan(service, victim)  # Its checkpoint moves these writes into the database file.
    await ledger.acquire(3)
    await asyncio.sleep(0.05)
    damage_file(victim, name, damage, older_files, f"{name} {role} {is_busy}")
    if is_busy:
        await ledger.acquire(15)
    await scan(service, victim)
    await scan(service, victim)
    if node.monitor.metrics_json()["disk_damage_found"]:
        status, warning = await readiness(service, victim)
        assert (status, "has been rewritten" in warning) == (200, True)
    else:
        assert damage not in (Damage.MISSING, Damage.UNREADABLE)
    assert service.term == term

    # Damage that the scan has missed would make the node log an error when it starts.
    await stop(service, service.machines, "kill")
    victim.start()
    next(machine for machine in service.machines if machine is not victim).start()
    await ledger.check()


async def scan(service: SimulatedService, machine: Machine) -> None:
    """Wait until the node has completed another pass of its scan."""
    node = service.cluster.nodes[machine]
    pass_count = node.monitor.metrics_json()["disk_scans"]
    await time_until(service, lambda: node.monitor.metrics_json()["disk_scans"] > pass_count, 10)
