"""Simulation tests of the pair under crashes, pauses, partitions, power failures and promotions.

`harness.py` defines the scenarios, whose harnesses check the safety properties. Each test here also
requires that certain events occurred, so that a run cannot pass without reaching them.

Set SIM_SEEDS=2000 for a longer run. A failure prints its seed.
"""

import pytest

from testkit.sim import run_many, scenarios, seeds

pytestmark = pytest.mark.sim


def test_available_mode_loses_no_acknowledged_write() -> None:
    coverage = run_many(scenarios("secure")["available"], seeds(30))
    for event in ("ack", "degraded_ack", "went_alone", "in_step", "took_over", "sent_snapshot"):
        coverage.require(event)
    for event in ("fault_crash", "fault_power_cut", "fault_pause", "fault_partition"):
        coverage.require(event)


@pytest.mark.full
def test_strict_mode_never_acknowledges_alone() -> None:
    coverage = run_many(scenarios("secure")["strict"], seeds(30))
    for event in ("ack", "write_rejected", "write_unknown", "took_over"):
        coverage.require(event)


@pytest.mark.full
def test_unforced_promotion_causes_no_loss_or_split() -> None:
    coverage = run_many(scenarios("secure")["promoting"], seeds(30))
    for event in ("promoted", "promotion_refused", "demoted", "turned_away"):
        coverage.require(event)


@pytest.mark.full
def test_strict_pair_survives_promotion_without_primary() -> None:
    coverage = run_many(scenarios("secure")["strict_promoting"], seeds(30))
    for event in ("promoted", "demoted", "quarantined"):
        coverage.require(event)


@pytest.mark.full
def test_forced_promotion_quarantines_lost_writes() -> None:
    coverage = run_many(scenarios("secure")["forced"], seeds(30))
    for event in ("promoted", "demoted", "quarantined", "quarantined_ack"):
        coverage.require(event)


@pytest.mark.full
def test_wiped_replica_is_refilled() -> None:
    coverage = run_many(scenarios("secure")["wiped_replica"], seeds(15))
    for event in ("ack", "degraded_ack", "wiped_replica", "sent_snapshot", "in_step"):
        coverage.require(event)


@pytest.mark.full
def test_wiped_primary_does_not_overwrite_replica() -> None:
    coverage = run_many(scenarios("secure")["wiped_primary"], seeds(15))
    for event in ("ack", "refused", "turned_away", "promoted", "replaced_primary"):
        coverage.require(event)
