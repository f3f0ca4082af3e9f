"""Randomized simulation of real nodes. `node_simulation.py` lists what it checks."""

from __future__ import annotations

from pathlib import Path

import pytest

from lock_support.node_simulation import run_node_simulation
from testkit.sim import seeds
from testkit.sim.coverage import Coverage

pytestmark = [pytest.mark.sim, pytest.mark.full]


def test_guarantees_hold_through_faults_and_procedures(tmp_path: Path) -> None:
    seed_values = seeds(3)
    coverage = Coverage()
    for seed in seed_values:
        (root := tmp_path / str(seed)).mkdir()
        coverage.update(run_node_simulation(seed, root).coverage)
    for event in (
        *("grants", "LockHeld", "abandoned leases", "observations", "restores", "retries"),
        *("timeout", "deadlock", "renewed", "released too late", "minimum holds", "watches"),
    ):
        coverage.require(event, len(seed_values) // 2)


def test_seed_determines_the_run(tmp_path: Path) -> None:
    histories = []
    for name in ("first", "second"):
        (root := tmp_path / name).mkdir()
        history = run_node_simulation(1, root).history
        histories.append([(each.process, each.invoked_us, each.result) for each in history])
    assert histories[0] == histories[1]
