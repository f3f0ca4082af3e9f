"""Randomized simulation of nodes that change their addresses."""

from __future__ import annotations

import pytest

from lock_support.moving_harness import MOVING
from testkit.sim import run_many, seeds

pytestmark = pytest.mark.sim


def test_nodes_that_move_rejoin_one_after_the_other_and_all_at_once() -> None:
    count = seeds(8)
    coverage = run_many(MOVING, count)
    coverage.require("one moved", 3 * len(count))
    coverage.require("all moved at once", len(count) // 3)
    coverage.require("looked for in vain", 10 * len(count))
    coverage.require("operations", 50 * len(count))
