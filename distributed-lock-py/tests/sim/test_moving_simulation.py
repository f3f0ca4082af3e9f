"""Randomized simulation of nodes that change their addresses."""

from __future__ import annotations

import pytest

from lock_support.moving_harness import MOVING
from testkit.sim import run_many, seeds

pytestmark = pytest.mark.sim


def test_moved_nodes_rejoin_cluster() -> None:
    seed_values = seeds(8)
    coverage = run_many(MOVING, seed_values)
    coverage.require("one moved", 3 * len(seed_values))
    coverage.require("all moved at once", len(seed_values) // 3)
    coverage.require("looked for in vain", 10 * len(seed_values))
    coverage.require("operations", 50 * len(seed_values))
