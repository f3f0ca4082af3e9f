"""Randomized simulation of real nodes. `node_simulation.py` lists what it checks."""

import shutil
from pathlib import Path

import pytest

from store_support.node_simulation import run_node_simulation
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.sim import Coverage, seeds

pytestmark = [pytest.mark.sim, pytest.mark.full]

SEEDS = seeds(3)
REQUIRED_EVENTS = (
    "Conflict",
    "canceled calls",
    "degraded writes",
    "files cut by power loss",
    "handovers",
    "pair.failover",
    "pair.repaired",
    "pair.resealed",
    "pair.snapshot",
    "replaced replicas",
    "restores",
    "revocations",
    "snapshots for a running replica",
    "unknown outcomes",
)


@pytest.mark.timeout(60 * len(SEEDS) * TIMEOUT_SCALE)
def test_guarantees_hold_through_faults_and_procedures(tmp_path: Path) -> None:
    coverage = Coverage()
    for seed in SEEDS:
        (root := tmp_path / str(seed)).mkdir()
        coverage.update(run_node_simulation(seed, root).coverage)
        shutil.rmtree(root)
    for event in REQUIRED_EVENTS:
        coverage.require(event)


def test_seed_determines_the_run(tmp_path: Path) -> None:
    runs = []
    for name in ("first", "second"):
        (root := tmp_path / name).mkdir()
        simulation = run_node_simulation(1, root, step_count=4)
        runs.append((list(map(str, simulation.workload.history)), simulation.pair.loop.time()))
    assert runs[0] == runs[1]
