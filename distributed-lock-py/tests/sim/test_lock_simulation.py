"""Randomized simulation of the lock service that checks exclusion, fencing and leases.

The harness checks the guarantees. The tests here require a minimum count of each coverage event, to
confirm that the interesting cases actually occurred.
"""

from __future__ import annotations

import pytest

from lock_support.election_harness import ELECTION
from lock_support.lock_harness import LOCK, VANISHING
from testkit.sim import run_many, seeds

pytestmark = [pytest.mark.sim, pytest.mark.full]


def test_exclusion_and_fencing_hold_under_all_faults() -> None:
    seed_values = seeds(50)
    coverage = run_many(LOCK, seed_values)
    for event, min_per_seed in (
        ("grants", 15),
        ("elections", 1),
        ("retries", 3),
        ("expired leases", 2),
        ("renewals", 2),
        ("disconnects", 1),
        ("LockBusy", 1),
        ("TimedOut", 1),
        ("Deadlock", 0.05),
        ("released too late", 0.1),
        ("stamps", 2),
        ("deferred expirations", 0.1),
        ("snapshots restored", 0.5),
    ):
        coverage.require(event, int(min_per_seed * len(seed_values)))


def test_undelivered_grant_is_reclaimed() -> None:
    seed_values = seeds(8)
    coverage = run_many(VANISHING, seed_values)
    coverage.require("undelivered: Acquired", len(seed_values))
    coverage.require("reaped grants", len(seed_values))


def test_minimum_holds_and_watches_hold_under_all_faults() -> None:
    seed_values = seeds(16)
    coverage = run_many(ELECTION, seed_values)
    for event, min_per_seed in (("minimum holds", 5), ("watches", 20), ("waiting watches", 20)):
        coverage.require(event, min_per_seed * len(seed_values))
