"""Randomized simulation of lost disks (guarantee 10)."""

from __future__ import annotations

import pytest

from lock_support.wipe_harness import EMPTIED, WIPE
from testkit.sim import run_many, seeds

pytestmark = pytest.mark.sim


def test_a_node_without_its_disk_counts_for_nothing_until_it_was_added_again() -> None:
    count = seeds(20)
    coverage = run_many(WIPE, count)
    coverage.require("wiped disks", len(count))
    coverage.require("disks replaced", len(count))
    coverage.require("strangers refused", 10 * len(count))
    coverage.require("operations", 50 * len(count))
    coverage.require("elections", 2 * len(count))


def test_a_majority_of_emptied_disks_is_no_new_cluster() -> None:
    count = seeds(25)
    coverage = run_many(EMPTIED, count)
    coverage.require("disks that the survivor misses: 2", len(count) // 2)
    coverage.require("disks that the survivor misses: 0", 1)
