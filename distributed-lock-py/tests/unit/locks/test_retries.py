"""Tests that a retry gets the original reply and changes nothing (guarantee 5)."""

import pytest

from lock_manager.core.locks.replies import (
    Acquired,
    LeaseLost,
    LockBusy,
    Released,
    RequestReused,
    TimedOut,
    TooManyRequests,
)
from lock_support.machine_driver import MachineDriver


def test_retry_returns_original_grant(locks: MachineDriver) -> None:
    first = locks.acquire("ann", "a", request_id="r1", ttl_ms=10_000)
    locks.advance_ms(4_000)
    retry = locks.acquire("ann", "a", request_id="r1", ttl_ms=10_000)
    assert retry.fencing_token == first.fencing_token
    assert retry.expires_in_ms == 6_000  # The retry did not renew the lease.


@pytest.mark.parametrize("cause", ["release", "expiry", "force", "regained"])
def test_retry_of_ended_grant_returns_lease_lost(locks: MachineDriver, cause: str) -> None:
    locks.acquire("ann", "a", request_id="r1", ttl_ms=1_000)
    if cause == "expiry":
        locks.advance_ms(1_000)
    elif cause == "force":
        locks.force_release("a")
    else:
        locks.release("ann", "a")
    if cause == "regained":
        locks.acquire_token("ann", "a")
    assert locks.acquire("ann", "a", request_id="r1", ttl_ms=1_000) == LeaseLost(("a",))


def test_retry_returns_lease_lost_if_another_client_holds_lock(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a", request_id="r1", ttl_ms=1_000)
    locks.advance_ms(1_000)
    locks.acquire_token("bob", "a")
    assert locks.acquire("ann", "a", request_id="r1", ttl_ms=1_000) == LeaseLost(("a",))
    assert locks.holders("a") == ["bob"]


def test_retry_of_shared_grant_succeeds_after_upgrade(locks: MachineDriver) -> None:
    first = locks.acquire("ann", "a:s", request_id="r1")
    locks.acquire_token("ann", "a")
    assert locks.acquire("ann", "a:s", request_id="r1") == first
    assert locks.acquire("bob", "a:s", wait_ms=0).holders[0].lock_type == "exclusive"


def test_reused_request_id_is_rejected(locks: MachineDriver) -> None:
    locks.acquire("ann", "a", request_id="r1")
    for reply in (
        locks.acquire("ann", "b", request_id="r1"),
        locks.acquire("ann", "a", request_id="r1", wait_ms=1),
        locks.release("ann", "a", request_id="r1"),
    ):
        assert reply == RequestReused("r1")
    assert isinstance(locks.acquire("bob", "b", request_id="r1"), Acquired)


def test_retried_release_does_not_affect_next_holder(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a")
    assert locks.release("ann", "a", request_id="r1") == Released("a", "ann")
    locks.acquire_token("bob", "a")
    assert locks.release("ann", "a", request_id="r1") == Released("a", "ann")
    assert locks.holders("a") == ["bob"]


def test_retry_of_busy_acquire_stays_busy(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a")
    assert isinstance(locks.acquire("bob", "a", wait_ms=0, request_id="r1"), LockBusy)
    locks.release("ann", "a")
    assert isinstance(locks.acquire("bob", "a", wait_ms=0, request_id="r1"), LockBusy)
    assert locks.holders("a") == []


def test_retry_of_timed_out_acquire_stays_timed_out(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a")
    locks.acquire_ticket("bob", "a", wait_ms=500, request_id="r1")
    locks.advance_ms(500)
    locks.release("ann", "a")
    assert locks.acquire("bob", "a", wait_ms=500, request_id="r1") == TimedOut("a")


def test_replies_expire_after_ten_minutes(locks: MachineDriver) -> None:
    locks.acquire("ann", "a", request_id="r1")
    locks.release("ann", "a")
    locks.advance_ms(599_999)
    assert locks.acquire("ann", "a", request_id="r1") == LeaseLost(("a",))
    locks.advance_ms(1)
    assert isinstance(locks.acquire("ann", "a", request_id="r1"), Acquired)
    assert len(locks.machine.reply_cache) == 1


def test_full_cache_rejects_new_request_ids_only(
    locks: MachineDriver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lock_manager.core.locks.dedup.MAX_CACHED_REPLIES", 1)
    first = locks.acquire("ann", "a", request_id="r1")
    assert locks.acquire("ann", "b", request_id="r2") == TooManyRequests()
    assert locks.release("ann", "a", request_id="r3") == TooManyRequests()
    assert locks.acquire("ann", "a", request_id="r1") == first
    assert isinstance(locks.acquire("ann", "b"), Acquired)
