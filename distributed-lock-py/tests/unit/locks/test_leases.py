"""Tests that leases expire at exactly the right cluster time (guarantee 8)."""

from __future__ import annotations

from lock_manager.core.locks.replies import (
    LockBusy,
    Renewed,
)
from lock_support.machine_driver import Driver


def test_a_lease_ends_when_its_time_has_passed_and_the_next_is_let_in(locks: Driver) -> None:
    locks.token("ann", "a", ttl=2_000)
    ticket = locks.ticket("bob", "a", ttl=1_000)
    locks.advance_ms(1_999)
    assert locks.holders("a") == ["ann"]
    locks.advance_ms(1)
    assert locks.resolved[ticket].expires_in_ms == 1_000  # The lease starts at the grant.
    assert [(e.client_id, e.reaped) for e in locks.outcomes.expired] == [("ann", False)]


def test_keepalive_counts_leases_anew_and_leaves_other_holds_alone(locks: Driver) -> None:
    locks.token("ann", "a", ttl=2_000)
    locks.token("ann", "b")
    locks.advance_ms(1_500)
    assert locks.keepalive("ann") == Renewed(1)
    locks.advance_ms(1_500)
    assert locks.keepalive("ann", ttl=9_000) == Renewed(1)
    locks.advance_ms(8_999)
    assert locks.holders("a") == ["ann"]
    locks.advance_ms(1)
    assert (locks.holders("a"), locks.holders("b")) == ([], ["ann"])
    assert locks.keepalive("nobody") == Renewed(0)


def test_a_keepalive_may_make_leases_end_sooner(locks: Driver) -> None:
    locks.token("ann", "a", ttl=5_000)
    ticket = locks.ticket("bob", "a")
    assert locks.keepalive("ann", ttl=700) == Renewed(1)
    assert locks.machine.next_due_ms() == locks.machine.now_ms + 700
    locks.advance_ms(699)
    assert ticket not in locks.resolved
    locks.advance_ms(1)
    assert locks.resolved[ticket].client_id == "bob"


def test_a_keepalive_that_comes_too_late_does_not_revive_a_lease(locks: Driver) -> None:
    locks.token("ann", "a", ttl=1_000)
    locks.token("ann", "b", ttl=9_000)
    locks.now += 1_000  # Time advances in the same batch as the keepalive.
    assert locks.keepalive("ann") == Renewed(1, ("a",))
    assert locks.keepalive("ann") == Renewed(1, ("a",))
    locks.token("ann", "c")
    assert locks.keepalive("ann") == Renewed(1)


def test_who_names_its_tokens_learns_of_a_loss_whatever_came_between(locks: Driver) -> None:
    gone = locks.token("ann", "a", ttl=1_000)
    kept = locks.token("ann", "b")
    locks.force_release("a")
    locks.token("ann", "c", ttl=1_000)
    assert locks.keepalive("ann") == Renewed(1)  # The acquire cleared the record of the loss.
    assert locks.keepalive("ann", a=gone, b=kept) == Renewed(0, ("a",))
    again = locks.token("ann", "a")
    assert locks.keepalive("ann", a=gone) == Renewed(0, ("a",))
    assert locks.keepalive("ann", a=again) == Renewed(0)
    locks.release_all("ann")
    locks.advance_ms(700_000)
    assert locks.keepalive("ann", a=again) == Renewed(0, ("a",))


def test_a_keepalive_renews_only_what_it_names(locks: Driver) -> None:
    locks.token("ann", "forgotten", ttl=1_000)
    token = locks.token("ann", "a", ttl=1_000)
    locks.advance_ms(900)
    assert locks.keepalive("ann", a=token) == Renewed(1)
    locks.advance_ms(100)
    assert (locks.holders("a"), locks.holders("forgotten")) == (["ann"], [])


def test_a_conversion_is_still_the_hold_that_the_first_token_names(locks: Driver) -> None:
    shared = locks.token("ann", "a:s", ttl=1_000)
    locks.token("bob", "b")
    exclusive = locks.token("ann", "a", ttl=1_000)
    assert exclusive > shared + 1
    assert locks.keepalive("ann", a=shared) == locks.keepalive("ann", a=exclusive) == Renewed(1)


def test_who_names_a_token_has_been_told_of_it(locks: Driver) -> None:
    grant = locks.acquire("ann", "a")
    locks.undelivered(grant)  # The connection broke, but the response did arrive.
    locks.advance_ms(9_000)
    assert locks.keepalive("ann", a=grant.fencing_token) == Renewed(0)
    locks.advance_ms(9_000)
    assert locks.holders("a") == ["ann"]


def test_time_in_the_log_never_goes_back(locks: Driver) -> None:
    locks.token("ann", "a", ttl=1_000)
    locks.advance_ms(900)
    locks.now -= 500
    locks.advance_ms(0)
    assert locks.machine.now_ms == 900
    locks.now = 1_000
    locks.advance_ms(0)
    assert locks.holders("a") == []


def test_a_lock_whose_lease_expired_stays_free_for_the_lock_delay(locks: Driver) -> None:
    locks.delay_ms = 500
    locks.token("ann", "a", ttl=1_000)
    ticket = locks.ticket("bob", "a")
    locks.advance_ms(1_000)
    assert (locks.holders("a"), locks.queue("a")) == ([], ["bob"])
    assert isinstance(locks.acquire("cyd", "a", wait=0), LockBusy)
    locks.advance_ms(499)
    assert ticket not in locks.resolved
    locks.advance_ms(1)
    assert locks.holders("a") == ["bob"]


def test_a_release_is_not_delayed(locks: Driver) -> None:
    locks.delay_ms = 500
    locks.token("ann", "a", ttl=1_000)
    locks.release("ann", "a")
    locks.token("bob", "a")
