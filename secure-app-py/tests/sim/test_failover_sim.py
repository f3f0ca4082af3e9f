"""Simulation tests of automatic failover, with clocks that drift by up to 4%.

`store_support/sim_failover.py` checks that no acknowledged write is lost, and that at most one node
serves as the primary. Set SIM_SEEDS=2000 for a longer run. A failure prints its seed.
"""

import pytest

from testkit.sim import run_many, scenarios, seeds

pytestmark = [pytest.mark.sim, pytest.mark.full]

REQUIRED_EVENTS = {
    "witness": (
        "failover",
        "demoted",
        "degraded_ack",
        "quarantined",
        "witness: The primary still holds a lease from the witness",
        "witness: The witness does not list this replica as in step",
        "witness: The witness has a newer report from this primary",
    ),
    "witness_strict": ("failover", "demoted", "write_rejected"),
    "witness_handover": ("failover", "promoted", "promotion_refused"),
    "witness_wiped": (
        "failover",
        "wiped_witness",
        "witness: The witness is not the one that the pair has agreed on",
    ),
    "witness_wiped_node": ("failover", "wiped_primary", "wiped_replica"),
    "witness_recovery": (
        "lost_primary",
        "lost_replica",
        "lost_witness",
        "lost_link",
        "lost_frozen",
    ),
}


@pytest.mark.parametrize("scenario", REQUIRED_EVENTS)
def test_failover_loses_no_write_and_leaves_one_primary(scenario: str) -> None:
    coverage = run_many(scenarios("secure")[scenario], seeds(20))
    for event in REQUIRED_EVENTS[scenario]:
        coverage.require(event)
