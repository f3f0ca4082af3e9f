"""Randomized simulation of the lock service that checks exclusion, fencing and leases."""

from __future__ import annotations

import pytest

from lock_support.lock_harness import LOCK, VANISHING
from testkit.sim import run_many, seeds

pytestmark = pytest.mark.sim


def test_locks_exclude_and_tokens_grow_under_every_fault() -> None:
    count = seeds(50)
    coverage = run_many(LOCK, count)
    for happening, per_seed in (
        ("grants", 15),
        ("elections", 1),
        ("retries", 3),
        ("expired leases", 2),
        ("renewals", 2),
        ("hung up", 1),
        ("LockBusy", 1),
        ("TimedOut", 1),
        ("Deadlock", 0.05),
        ("released too late", 0.1),
        ("stamps", 2),
        ("leases that must wait for their end", 0.1),
        ("snapshots restored", 0.5),
    ):
        coverage.require(happening, int(per_seed * len(count)))


def test_a_grant_that_never_reached_its_client_is_free_again() -> None:
    count = seeds(8)
    coverage = run_many(VANISHING, count)
    coverage.require("never heard: Acquired", len(count))
    coverage.require("reaped grants", len(count))
