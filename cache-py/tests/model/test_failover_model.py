"""Bounded model checking of failover (guarantees 3, 4 and 8).

These tests try a sample of the schedules with one deviation. `run.py` explores all of them.
"""

import pytest

from cache_support.failover_model import CASES, explore_failover
from mesi_cache.core.replication.shipping import LogShipper

pytestmark = pytest.mark.full
STRIDE = 47  # Coprime to the number of deviations, so that the sample includes every kind.


@pytest.mark.parametrize("case", CASES)
def test_failover_is_safe_and_recovers(case: str) -> None:
    assert explore_failover(case, stride=STRIDE).schedules > 3


def test_search_detects_a_write_that_does_not_wait_for_its_backup(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(LogShipper, "_hold_revealing_messages", lambda *_: None)
    with pytest.raises(AssertionError, match="was acknowledged"):
        explore_failover("failover_none")
