"""Randomized simulation of real nodes. `node_simulation.py` lists what it checks."""

from pathlib import Path

import pytest

from cache_support.node_simulation import FAULTS, PROCEDURES, run_node_simulation
from cache_support.simulated_load import READER_FAULTS
from testkit.sim import seeds
from testkit.sim.coverage import Coverage

pytestmark = [pytest.mark.sim, pytest.mark.full]

REQUIRED_EVENTS = (
    *FAULTS,
    *PROCEDURES,
    *READER_FAULTS,
    *("near hits", "clear"),
    *("read", "write", "cas", "mismatches", "incr", "delete"),
    *("definite failures", "unknown outcomes", "expiries", "evictions"),
    *("failovers", "outdated directories", "lost disks detected"),
    *("unsynced bytes lost", "deletions undone", "writes during a recovery"),
)
MAX_EXTRA_SEEDS = 30


@pytest.mark.timeout(600)  # Each seed takes up to 15 s on a busy machine.
def test_guarantees_hold_through_faults_and_procedures(tmp_path: Path) -> None:
    coverage, seed_range = Coverage(), seeds(6)
    for seed in range(seed_range.start, seed_range.stop + MAX_EXTRA_SEEDS):
        if seed >= seed_range.stop and all(coverage[event] for event in REQUIRED_EVENTS):
            break
        coverage.update(run_node_simulation(seed, tmp_path / str(seed)).coverage)
    for event in REQUIRED_EVENTS:
        coverage.require(event)


def test_seed_determines_the_run(tmp_path: Path) -> None:
    first, second = (
        [str(operation) for operation in run_node_simulation(9, tmp_path / name).load.history]
        for name in ("first", "second")
    )
    assert first == second
