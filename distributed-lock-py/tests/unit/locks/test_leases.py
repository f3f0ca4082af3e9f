"""Tests that leases expire at exactly the right time (guarantee 8 in docs/guarantees.md).

`Renewed(count, lost)` gives the number of renewed leases and the names of the lost locks. The lock
delay keeps a lock unavailable for a while after a lease on it expires.
"""

from lock_manager.core.locks.replies import (
    LockBusy,
    Renewed,
)
from lock_support.machine_driver import MachineDriver


def test_lease_expires_on_time_and_next_waiter_is_granted(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a", ttl_ms=2_000)
    ticket = locks.acquire_ticket("bob", "a", ttl_ms=1_000)
    locks.advance_ms(1_999)
    assert locks.holders("a") == ["ann"]
    locks.advance_ms(1)
    assert locks.resolved[ticket].expires_in_ms == 1_000  # The lease starts at the grant.
    assert [(expiry.client_id, expiry.reaped) for expiry in locks.outcomes.expired] == [
        ("ann", False)
    ]


def test_keepalive_renews_only_holds_with_leases(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a", ttl_ms=2_000)
    locks.acquire_token("ann", "b")
    locks.advance_ms(1_500)
    assert locks.keepalive("ann") == Renewed(1)
    locks.advance_ms(1_500)
    assert locks.keepalive("ann", ttl_ms=9_000) == Renewed(1)
    locks.advance_ms(8_999)
    assert locks.holders("a") == ["ann"]
    locks.advance_ms(1)
    assert (locks.holders("a"), locks.holders("b")) == ([], ["ann"])
    assert locks.keepalive("nobody") == Renewed(0)


def test_keepalive_can_shorten_lease(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a", ttl_ms=5_000)
    ticket = locks.acquire_ticket("bob", "a")
    assert locks.keepalive("ann", ttl_ms=700) == Renewed(1)
    assert locks.machine.next_due_ms() == locks.machine.now_ms + 700
    locks.advance_ms(699)
    assert ticket not in locks.resolved
    locks.advance_ms(1)
    assert locks.resolved[ticket].client_id == "bob"


def test_late_keepalive_does_not_revive_lease(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a", ttl_ms=1_000)
    locks.acquire_token("ann", "b", ttl_ms=9_000)
    locks.now_ms += 1_000  # Time advances in the same batch as the keepalive.
    assert locks.keepalive("ann") == Renewed(1, ("a",))
    assert locks.keepalive("ann") == Renewed(1, ("a",))
    locks.acquire_token("ann", "c")
    assert locks.keepalive("ann") == Renewed(1)


def test_keepalive_with_tokens_always_reports_loss(locks: MachineDriver) -> None:
    lost_token = locks.acquire_token("ann", "a", ttl_ms=1_000)
    held_token = locks.acquire_token("ann", "b")
    locks.force_release("a")
    locks.acquire_token("ann", "c", ttl_ms=1_000)
    assert locks.keepalive("ann") == Renewed(1)  # The acquire cleared the record of the loss.
    assert locks.keepalive("ann", a=lost_token, b=held_token) == Renewed(0, ("a",))
    new_token = locks.acquire_token("ann", "a")
    assert locks.keepalive("ann", a=lost_token) == Renewed(0, ("a",))
    assert locks.keepalive("ann", a=new_token) == Renewed(0)
    locks.release_all("ann")
    locks.advance_ms(700_000)
    assert locks.keepalive("ann", a=new_token) == Renewed(0, ("a",))


def test_keepalive_with_tokens_renews_only_listed_holds(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "forgotten", ttl_ms=1_000)
    token = locks.acquire_token("ann", "a", ttl_ms=1_000)
    locks.advance_ms(900)
    assert locks.keepalive("ann", a=token) == Renewed(1)
    locks.advance_ms(100)
    assert (locks.holders("a"), locks.holders("forgotten")) == (["ann"], [])


def test_keepalive_accepts_token_from_before_upgrade(locks: MachineDriver) -> None:
    shared_token = locks.acquire_token("ann", "a:s", ttl_ms=1_000)
    locks.acquire_token("bob", "b")
    exclusive_token = locks.acquire_token("ann", "a", ttl_ms=1_000)
    assert exclusive_token > shared_token + 1
    assert (
        locks.keepalive("ann", a=shared_token)
        == locks.keepalive("ann", a=exclusive_token)
        == Renewed(1)
    )


def test_keepalive_with_token_claims_undelivered_grant(locks: MachineDriver) -> None:
    grant = locks.acquire("ann", "a")
    locks.report_undelivered(grant)  # As a leader of release 0.7.0 does after a timeout.
    locks.advance_ms(9_000)
    assert locks.keepalive("ann", a=grant.fencing_token) == Renewed(0)
    locks.advance_ms(9_000)
    assert locks.holders("a") == ["ann"]


def test_earlier_timestamp_does_not_move_time_back(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a", ttl_ms=1_000)
    locks.advance_ms(900)
    locks.now_ms -= 500
    locks.advance_ms(0)
    assert locks.machine.now_ms == 900
    locks.now_ms = 1_000
    locks.advance_ms(0)
    assert locks.holders("a") == []


def test_lock_delay_blocks_grants_after_expiry(locks: MachineDriver) -> None:
    locks.lock_delay_ms = 500
    locks.acquire_token("ann", "a", ttl_ms=1_000)
    ticket = locks.acquire_ticket("bob", "a")
    locks.advance_ms(1_000)
    assert (locks.holders("a"), locks.queue("a")) == ([], ["bob"])
    assert isinstance(locks.acquire("cyd", "a", wait_ms=0), LockBusy)
    locks.advance_ms(499)
    assert ticket not in locks.resolved
    locks.advance_ms(1)
    assert locks.holders("a") == ["bob"]


def test_lock_delay_does_not_apply_to_release(locks: MachineDriver) -> None:
    locks.lock_delay_ms = 500
    locks.acquire_token("ann", "a", ttl_ms=1_000)
    locks.release("ann", "a")
    locks.acquire_token("bob", "a")
