"""Randomized simulation of Raft.

Invariants are checked after every event, and histories must be linearizable. The coverage
requirements confirm that the faults actually occurred.
"""

import pytest

from lock_support.register_harness import FIVE, MEMBERSHIP, RAFT
from testkit.sim import run_many, seeds

pytestmark = [pytest.mark.sim, pytest.mark.full]


def test_three_nodes_are_safe_under_all_faults() -> None:
    seed_values = seeds(40)
    coverage = run_many(RAFT, seed_values)
    for event, min_per_seed in (
        ("operations", 40),
        ("reads", 15),
        ("elections", 1),
        ("unknown outcomes", 1),
        ("snapshots taken", 2),
        ("snapshots restored", 0.5),
        ("truncations", 0.3),
        ("pre-votes", 2),
        ("step downs", 0.1),
        ("lost quorums", 0.05),
        ("failed_syncs", 0.03),
    ):
        coverage.require(event, int(min_per_seed * len(seed_values)))


def test_membership_changes_and_transfers_are_safe() -> None:
    seed_values = seeds(25)
    coverage = run_many(MEMBERSHIP, seed_values)
    for event, min_per_seed in (
        ("operations", 30),
        ("add: accepted", 1),
        ("remove: accepted", 1),
        ("transfer: accepted", 1),
        ("configurations", 3),
        ("snapshots restored", 0.5),
    ):
        coverage.require(event, int(min_per_seed * len(seed_values)))


def test_five_nodes_are_safe_under_all_faults() -> None:
    seed_values = seeds(10)
    coverage = run_many(FIVE, seed_values)
    coverage.require("operations", 60 * len(seed_values))
    coverage.require("elections", len(seed_values))
