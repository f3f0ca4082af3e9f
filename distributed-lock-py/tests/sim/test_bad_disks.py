"""Scenarios with hung, slow and full disks, with exact bounds on virtual time.

By default, a fixed sample of each matrix runs. `DISK_MATRIX=all` runs every case.
"""

import asyncio
from itertools import product

import pytest

from lock_manager.core.locks import dedup
from lock_manager.node import compaction
from lock_manager.storage import disk_reserve, store
from lock_support.disk_faults import (
    Ledger,
    client_waits,
    followers,
    readiness,
    simulated,
    time_until,
    until_all_vote,
)
from testkit.damage import sample_matrix
from testkit.sim.machines import Machine

pytestmark = [pytest.mark.sim, pytest.mark.full]

MAX_WAIT_S = 3.0
COMMITTERS = ("loop", "thread")


def break_disk(machine: Machine, fault: str) -> None:
    if fault == "hung":
        machine.hang_disk()
    elif fault == "slow":
        machine.sync_s = 5.0
    else:
        machine.fill_disk()


def mend_disk(machine: Machine) -> None:
    machine.resume_disk()
    machine.free_disk()
    machine.sync_s = 0.0002


def use_writer_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "MAX_INLINE_COMMIT_BYTES", -1)


@pytest.mark.parametrize(
    ("fault", "committer", "role"),
    sample_matrix(list(product(("hung", "slow", "full"), COMMITTERS, ("leader", "follower"))), 6),
)
@simulated()
async def test_one_bad_disk_costs_at_most_three_seconds(
    service, monkeypatch, caplog, fault, committer, role
):
    if committer == "thread":
        use_writer_thread(monkeypatch)
    victim, term = service.leader if role == "leader" else followers(service)[0], service.term
    async with client_waits(service) as waits_s:
        break_disk(victim, fault)
        await asyncio.sleep(7)
        assert service.leader not in (None, victim)
        status, reason = await readiness(service, victim)
        if (fault, committer) == ("hung", "loop"):
            assert (
                status == 0
            )  # `test_repair_steps.py` checks the log line of a blocked event loop.
        else:
            assert (status, "disk" in reason) == (200 if fault == "full" else 503, True)
            assert f"disk that holds {victim.directory}" in caplog.text
            metrics = service.cluster.nodes[victim].monitor.metrics_json()
            assert metrics["disk_full" if fault == "full" else "disk_slow"] == 1
        mend_disk(victim)
    assert max(waits_s) < MAX_WAIT_S
    await time_until(service, lambda: not service.cluster.nodes[victim].monitor.warnings(), 12)
    await until_all_vote(service)
    assert service.term == term + (role == "leader")
    # The disk monitor reports the cause once, and the health log reports the outage once.
    loggers = [name for name, _, text in caplog.record_tuples if "is hung or slow" in text]
    assert len(loggers) == len(set(loggers))
    next(machine for machine in followers(service) if machine is not victim).kill()
    await Ledger(service).check()


@pytest.mark.parametrize(
    ("sync_s", "committer"), sample_matrix(list(product((0.05, 1.0, 3.0), COMMITTERS)), 3)
)
@simulated()
async def test_uniformly_slow_disks_cause_no_failover(service, monkeypatch, sync_s, committer):
    if committer == "thread":
        use_writer_thread(monkeypatch)
    leader, term = service.leader, service.term
    async with client_waits(service):
        for factor, machine in zip((1.1, 1, 0.95), (leader, *followers(service)), strict=True):
            machine.sync_s = sync_s * (factor if committer == "thread" else 1)
        await asyncio.sleep(2 + 4 * sync_s)
        assert (await readiness(service, leader))[0] == 200
        for machine in service.machines:
            mend_disk(machine)
        await asyncio.sleep(1 + 2 * sync_s)
    assert (service.leader, service.term) == (leader, term)


@simulated()
async def test_uniformly_slow_disks_can_elect_a_leader(service):
    ledger = Ledger(service)
    for machine in service.machines:
        machine.sync_s = 1.0
    await ledger.acquire(1)
    service.leader.kill()
    assert await time_until(service, lambda: service.leader is not None) < 8
    await ledger.check()


@simulated()
async def test_full_leader_hands_over_to_the_only_node_with_space(service):
    leader, (full, spacious), term = service.leader, followers(service), service.term
    for machine in (full, leader):
        machine.fill_disk()
        await time_until(service, service.cluster.nodes[machine].monitor.warnings)
    await asyncio.sleep(0.2)
    assert (service.leader, service.term) == (spacious, term + 1)


@pytest.mark.parametrize("releases_most", [False, True])
@simulated()
async def test_releases_free_disks_that_the_service_has_filled(service, monkeypatch, releases_most):
    cluster = service.cluster
    if releases_most:  # The snapshots then count as so large that the usual pause is too long.
        monkeypatch.setattr(compaction, "SECONDS_PER_BYTE", 1.0)
    # The simulation restores this. `monkeypatch` would later put the simulation's value back.
    disk_reserve.LOW_SPACE_BYTES = 32 << 20
    monkeypatch.setattr(dedup, "RETAIN_MS", 6_000)  # The cached responses take as much space.
    for machine in service.machines:
        machine.kill()
        machine.capacity_bytes = 6 << 20
        machine.start()

    async def acquire(number: int) -> bool:
        locks = [{"lock_name": f"{number} {index} {'x' * 230}"} for index in range(64)]
        body = {"locks": locks, "client_id": f"client {number}", "request_id": "acquire"}
        return "error" not in await cluster.call("/acquire", body, also="Disk full")

    client_count = 0
    while await acquire(client_count):
        client_count += 1
    assert client_count > 50
    await asyncio.sleep(3)
    term = service.term
    for number in range(client_count if releases_most else client_count // 2):
        await cluster.call("/release_all", {"client_id": f"client {number}"})
    nodes = cluster.nodes.values()
    await time_until(service, lambda: not any(node.monitor.warnings() for node in nodes), 15)
    assert await acquire(client_count)
    assert service.term <= term + 1
