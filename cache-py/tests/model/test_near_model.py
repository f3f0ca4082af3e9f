"""Model checking of near caches (guarantees 1 to 3)."""

import pytest

from cache_support.failover_model import explore_failover
from cache_support.near_model import CASES, explore_near
from mesi_cache.core.near.lender import Lender

pytestmark = pytest.mark.full


@pytest.mark.parametrize("case", CASES)
def test_no_copy_is_stale_and_every_write_completes(case):
    assert explore_near(case) > 20


def test_search_detects_a_write_that_does_not_wait_for_clients(monkeypatch):
    def release_immediately(lender, step, key, *_):
        lender._directory.release(step, "(clients)", key)

    monkeypatch.setattr(Lender, "_revoke", release_immediately)
    with pytest.raises(AssertionError, match="does not track"):
        explore_near("near_two_writes")


@pytest.mark.parametrize("case", ["near_home_restarts", "near_handover_with_frozen_client"])
def test_search_detects_a_new_home_that_does_not_wait_for_clients(monkeypatch, case):
    monkeypatch.setattr(Lender, "is_recalling", False)
    with pytest.raises(AssertionError, match="was acknowledged"):
        explore_failover(case, deviations=0)
