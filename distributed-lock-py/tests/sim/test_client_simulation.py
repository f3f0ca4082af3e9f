"""Randomized simulation of `LockClient` with failing nodes and misbehaving applications."""

from __future__ import annotations

import pytest

from lock_support.client_simulation import run_client_simulation
from testkit.sim import seeds
from testkit.sim.coverage import Coverage

pytestmark = [pytest.mark.sim, pytest.mark.full]


def test_blocks_are_mutually_exclusive_and_all_locks_are_released() -> None:
    """A "block" is the body of an `async with client.locks(...)` statement."""
    seed_values = seeds(5)
    coverage = Coverage()
    for seed in seed_values:
        coverage.update(run_client_simulation(seed))
    for event in (
        "blocks",
        "cancelled",
        "application timeouts",
        "blocked loops",
        "disconnects",
        "elections",
        "closed while in use",
        "LeaseLost",
        "LockTimeout",
        "applications killed",
    ):
        coverage.require(event, len(seed_values) // 2)
