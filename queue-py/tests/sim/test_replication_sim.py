"""Simulations of clusters of replication cores under faults.

`SIM_SEEDS` sets the number of seeds. The coverage requirements make sure that each simulation
exercises the paths that it is meant to test. In the names of the coverage counters, "owner" means a
partition's leader.
"""

import pytest

from queue_support.sim.delivery import DELIVERY
from queue_support.sim.phases import FAULT_KINDS, PHASED, PHASES
from queue_support.sim.replication import CALM, DAMAGE, FAULTS, FIVE, WIPES
from queue_support.sim.ring_changes import CALM_MOVES, MOVES, MOVES_WIPES
from testkit.sim import run, run_many, seeds

pytestmark = pytest.mark.sim


def test_calm_cluster_loses_nothing() -> None:
    coverage = run_many(CALM, seeds(2))
    coverage.require("acked", 50)
    assert coverage["in_doubt"] == coverage["clean_in_doubt"] == 0


@pytest.mark.full
def test_faults_lose_no_message_and_undo_no_ack() -> None:
    coverage = run_many(FAULTS, seeds(12))
    # The minimums are for 120 seeds, and are scaled to the number of seeds that ran.
    for name, minimum in {
        "owner_elected": 150,
        "owner_lost": 20,
        "fault_crash": 20,
        "fault_pause": 10,
        "fault_one_way": 10,
        "fault_power_cut": 5,
        "failed_syncs": 2,
        "ack_unknown": 10,
        "produce_unknown": 10,
        "void_dropped": 1,
        "copies_read": 20,
        "redelivered": 50,
        "yielded": 5,
    }.items():
        coverage.require(name, minimum * len(seeds(12)) // 120)


@pytest.mark.full
def test_wiped_node_votes_only_after_copying() -> None:
    coverage = run_many(WIPES, seeds(8))
    coverage.require("fault_wipe", len(seeds(8)) // 4)
    coverage.require("disk_lost", 1)
    coverage.require("fault_stop", 1)


@pytest.mark.full
def test_five_replicas_survive_two_failures() -> None:
    run_many(FIVE, seeds(3)).require("owner_elected", 6)


@pytest.mark.full
def test_damaged_records_are_withdrawn_and_fetched_again() -> None:
    coverage = run_many(DAMAGE, seeds(6))
    coverage.require("damaged_records", 4)
    coverage.require("copied", 4)


def test_same_seed_gives_same_run() -> None:
    first = run(FAULTS, 3, fingerprint=True)
    assert run(FAULTS, 3, fingerprint=True).fingerprint == first.fingerprint


@pytest.mark.full
def test_delivery_machine_under_faults() -> None:
    coverage = run_many(DELIVERY, seeds(6))
    # The minimums are for 12 seeds, and are scaled to the number of seeds that ran.
    for name, minimum in {
        "acked": 200,
        "redelivered": 50,
        "granted_to_a_waiter": 20,
        "nacked": 20,
        "leases_passed_on": 3,
        "deduped_retry": 1,
    }.items():
        coverage.require(name, minimum * len(seeds(6)) // 12)


@pytest.mark.full
def test_nodes_join_and_leave_while_serving() -> None:
    coverage = run_many(CALM_MOVES, seeds(2))
    for name, minimum in {"join_finished": 2, "leave_finished": 1, "dismissed": 3}.items():
        coverage.require(name, minimum * len(seeds(2)))


@pytest.mark.full
def test_ring_changes_under_faults_lose_nothing() -> None:
    coverage = run_many(MOVES, seeds(4))
    # The minimums are for 140 seeds, and are scaled to the number of seeds that ran.
    for name, minimum in {
        "join_finished": 200,
        "leave_finished": 120,
        "join_reversed_started": 1,
        "leave_reversed_started": 4,
        "owner_killed_in_a_move": 50,
        "coordinator_elected_during_a_change": 200,
        "elected_during_a_change": 800,
        "fault_crash": 60,
        "fault_pause": 20,
        "machine_reused": 50,
        "settled": 800,
    }.items():
        coverage.require(name, minimum * len(seeds(4)) // 140)


@pytest.mark.full
def test_ring_changes_survive_a_lost_disk() -> None:
    coverage = run_many(MOVES_WIPES, seeds(3))
    coverage.require("fault_wipe", len(seeds(3)) // 3)
    coverage.require("join_finished", len(seeds(3)))


@pytest.mark.full
def test_fault_in_any_phase_of_ring_change_loses_nothing() -> None:
    coverage = run_many(PHASED, seeds(4))
    for name in ("join_finished", "leave_finished", "leaver_erased", "machine_reused"):
        coverage.require(name, len(seeds(4)) // 3)
    if len(seeds(4)) >= 100:
        missed = [
            (kind, phase)
            for kind in FAULT_KINDS
            for phase in PHASES
            if not coverage[f"{kind}_in_{phase}"]
        ]
        assert len(missed) < 8, f"no fault of these kinds in these phases: {missed}"
