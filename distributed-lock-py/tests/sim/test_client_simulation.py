"""Randomized simulation of `LockClient` with failing nodes and misbehaving applications."""

import pytest

from lock_support.client_simulation import run_client_simulation
from testkit.sim import seeds
from testkit.sim.coverage import Coverage

pytestmark = [pytest.mark.sim, pytest.mark.full]


def test_blocks_are_mutually_exclusive_and_all_locks_are_released(tmp_path) -> None:
    """A "block" is the body of an `async with client.locks(...)` statement."""
    seed_values = seeds(4)
    coverage = Coverage()
    for seed in seed_values:
        (root := tmp_path / str(seed)).mkdir()
        coverage.update(run_client_simulation(seed, root))
    for event in (
        "blocks",
        "cancelled",
        "application timeouts",
        "blocked loops",
        "elections",
        "closed while in use",
        "LeaseLost",
        "LockTimeout",
        "applications killed",
    ):
        coverage.require(event, len(seed_values) // 2)
