"""Randomized simulation of lost disks (guarantee 10 in docs/guarantees.md).

The harness checks the guarantee. The coverage requirements confirm that the faults actually
occurred.
"""

import pytest

from lock_support.wipe_harness import EMPTIED, WIPE
from testkit.sim import run_many, seeds

pytestmark = [pytest.mark.sim, pytest.mark.full]


def test_wiped_node_is_rejected_until_added_again() -> None:
    seed_values = seeds(20)
    coverage = run_many(WIPE, seed_values)
    coverage.require("wiped disks", len(seed_values))
    coverage.require("disks replaced", len(seed_values))
    coverage.require("automatic steps", len(seed_values) // 2)
    coverage.require("rejected peers", 10 * len(seed_values))
    coverage.require("operations", 50 * len(seed_values))
    coverage.require("elections", 2 * len(seed_values))


def test_wiped_majority_does_not_form_new_cluster() -> None:
    seed_values = seeds(25)
    coverage = run_many(EMPTIED, seed_values)
    coverage.require("lost disks known to the survivor: 2", len(seed_values) // 2)
    coverage.require("lost disks known to the survivor: 0", 1)
