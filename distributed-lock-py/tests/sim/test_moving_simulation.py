"""Randomized simulation of nodes that change their addresses.

The harness checks that the cluster recovers. The coverage requirements confirm that the moves
actually occurred.
"""

import pytest

from lock_support.moving_harness import MOVING
from testkit.sim import run_many, seeds

pytestmark = pytest.mark.sim


def test_moved_nodes_rejoin_cluster() -> None:
    seed_values = seeds(8)
    coverage = run_many(MOVING, seed_values)
    coverage.require("single moves", 3 * len(seed_values))
    coverage.require("simultaneous moves", len(seed_values) // 3)
    coverage.require("messages sent to an old address", 10 * len(seed_values))
    coverage.require("operations", 50 * len(seed_values))
