"""Randomized simulation of real nodes. `node_simulation.py` lists what it checks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from lock_support.node_simulation import NodeSimulation, run_node_simulation
from testkit.sim import seeds
from testkit.sim.coverage import Coverage

pytestmark = [pytest.mark.sim, pytest.mark.full]


def run(seed: int, root: Path) -> NodeSimulation:
    root.mkdir()
    return run_node_simulation(seed, root)


def summarize(simulation: NodeSimulation) -> list[tuple[str, int, object]]:
    return [(each.process, each.invoked_us, each.result) for each in simulation.history]


def test_guarantees_hold_through_faults_and_procedures(tmp_path: Path) -> None:
    seed_values = seeds(3)
    coverage = Coverage()
    for seed in seed_values:
        simulation = run(seed, tmp_path / str(seed))
        coverage.update(simulation.coverage)
    for event in (
        *("grants", "LockHeld", "abandoned leases", "observations", "restores", "retries"),
        *("timeout", "deadlock", "renewed", "released too late", "minimum holds", "watches"),
    ):
        coverage.require(event, len(seed_values) // 2)
    replay = run(seed_values[-1], tmp_path / "replay")
    assert summarize(replay) == summarize(simulation), "the seed does not determine the run"


START_CLUSTER = """
from pathlib import Path
from random import Random
from unittest import mock
from lock_support.node_simulation import TOKEN, NodeSimulation, simulate

async def script(cluster):
    simulation = NodeSimulation(cluster, rng)
    cluster.write_tokens({TOKEN: "write"})
    for machine in simulation.members:
        machine.start()
    loop = simulation.loop
    with mock.patch.object(loop, "create_connection", wraps=loop.create_connection) as connect:
        await simulation.until_all_vote()
    print(loop.time(), [call.args[1:] for call in connect.call_args_list])

rng = Random(1)
simulate(Path.cwd(), rng, script)
"""


def test_start_is_independent_of_string_hashes(tmp_path: Path) -> None:
    outputs = set()
    for hash_seed in ("1", "2"):
        (root := tmp_path / hash_seed).mkdir()
        env = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": os.pathsep.join(sys.path)}
        command = [sys.executable, "-c", START_CLUSTER]
        outputs.add(subprocess.check_output(command, cwd=root, env=env))
    assert len(outputs) == 1
