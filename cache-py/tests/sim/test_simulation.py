"""Simulated clusters under faults, with invariant and linearizability checks.

Each test also requires coverage of the races that it is meant to exercise, because a simulation
that never reaches them proves nothing. The coverage names `line STATE EVENT` and
`entry STATE EVENT` refer to rows of the transition tables in `core/cache/table.py` and
`core/directory/table.py`, which define the states and events.
"""

import importlib.util
import sys
from pathlib import Path
from types import ModuleType

import pytest

from testkit.sim import run, run_many, seeds


def _load_harness() -> ModuleType:
    path = Path(__file__).with_name("harness.py")
    spec = importlib.util.spec_from_file_location("cache_sim_harness", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


harness = _load_harness()
pytestmark = pytest.mark.sim


def test_no_stale_reads_under_partitions_pauses_and_kills() -> None:
    coverage = run_many(harness.RACES, seeds(50))
    for event in (
        "line IS_D inv",  # An invalidation overtakes a grant.
        "line IS_D_I data_dead",  # The overtaken grant is served only once.
        "line IS_D_I data_s",  # A grant that is newer than the invalidation is installed.
        "line SM_D inv",  # An upgrade loses to another writer.
        "line SM_D evict",
        "line IM_D fetch_keep",  # A fetch overtakes a grant of ownership.
        "line MI_A fetch_keep",  # An eviction notice (Put) crosses a fetch.
        "line SI_A inv",  # An eviction notice crosses an invalidation.
        "line II_A put_ack",
        "line M fetch_drop",
        "line M erased",
        "line SM_D data_none",
        "entry EM return",
        "entry BUSY_FETCH shared",
        "entry BUSY_FETCH free",
        "count lease_waits",  # A home (the node that stores a key) waits for a lease to expire.
        "count refetches",  # An owner loses its line during a write.
        "count use_once",
        "line M lost",  # The home of an owned line restarts.
        "line IM_D lost",
        "kills",
        "fault_pause",
        "fault_one_way",
        "hits",
        "line M ask_home",  # An owner sends an idempotent write to the home.
        "retried",  # An idempotent write is retried on another node.
        "replayed_done",
        "replayed_mismatch",  # An outcome without effect is replayed too.
        "replayed_absent",
        "loads_failed",
        "net_reordered",
        "net_duplicated",
        "net_dropped",
    ):
        coverage.require(event, 1)


@pytest.mark.full
def test_power_failure_loses_no_acknowledged_write() -> None:
    coverage = run_many(harness.POWER, seeds(30))
    for event in ("fault_crash", "fault_power_cut", "fault_stop", "line M commit"):
        coverage.require(event, 10)


@pytest.mark.full
def test_membership_changes_preserve_consistency() -> None:
    coverage = run_many(harness.MEMBERS, seeds(30))
    for event in (
        "join_begun",
        "leave_begun",
        "leave_busy",
        "members_changed",
        "adopted",
        "handed_over",
        "fetched_from_the_old_home",  # A key is requested before the handover has transferred it.
        "kills",
        "fault_pause",
        "fault_isolate",
        "replayed_done",  # Outcomes move to the new home with their key.
    ):
        coverage.require(event, 3)


@pytest.mark.full
def test_write_rejected_for_full_disk_has_no_effect() -> None:
    run_many(harness.FULL_DISKS, seeds(15)).require("rejected_disk_full", 10)


@pytest.mark.full
def test_invariants_hold_with_ttls_and_clock_jumps() -> None:
    coverage = run_many(harness.DEADLINES, seeds(30))
    for event in ("entry S expired", "entry EM expired", "entry U expired", "line S ttl_reached"):
        coverage.require(event, 1)


@pytest.mark.full
def test_failover_loses_no_write_and_serves_no_stale_value() -> None:
    coverage = run_many(harness.FAILOVER, seeds(4))
    for event in (
        "failovers",
        "both_holders_failed",
        "homes_returned",
        "records_copied",
        "relayed",
        "shared_frames",
        "replayed_done",
        "hits",
    ):
        coverage.require(event, 3)


@pytest.mark.full
def test_canceled_write_never_takes_effect() -> None:
    coverage = run_many(harness.CANCELED_WRITES, seeds(2))
    for event in ("found_applied", "canceled", "failovers"):
        coverage.require(event, 3)


@pytest.mark.full
def test_failover_with_five_members() -> None:
    run_many(harness.FAILOVER_OF_FIVE, seeds(1)).require("failovers", 2)


@pytest.mark.full
def test_members_join_and_leave_a_cluster_with_backups() -> None:
    run_many(harness.REPLICATED_MEMBERS, seeds(2)).require("last_views", 3)


@pytest.mark.full
def test_simulation_is_deterministic() -> None:
    first, second = (run(harness.RACES, 7, fingerprint=True) for _ in range(2))
    assert first.fingerprint == second.fingerprint
    assert first.events == second.events
