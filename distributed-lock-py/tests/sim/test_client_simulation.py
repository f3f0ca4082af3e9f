"""Randomized simulation of `LockClient` with failing nodes and misbehaving applications."""

from __future__ import annotations

import pytest

from lock_support.lock_programs import play
from testkit.sim import seeds
from testkit.sim.coverage import Coverage

pytestmark = pytest.mark.sim


def test_nobody_is_inside_with_another_that_was_not_told_and_nothing_is_left_behind() -> None:
    numbers = seeds(5)
    coverage = Coverage()
    for seed in numbers:
        coverage.update(play(seed))
    for happening in (
        "bodies",
        "cancelled",
        "timed out by the program",
        "blocked loops",
        "hung up",
        "elections",
        "closed while in use",
        "LeaseLost",
        "LockTimeout",
        "programs killed",
    ):
        coverage.require(happening, len(numbers) // 2)
