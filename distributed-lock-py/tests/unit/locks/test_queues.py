"""Tests of fair queuing and the removal of dead waiters (guarantees 6 and 9).

The guarantees are in docs/guarantees.md. In lock arguments, `a` is exclusive, `a:s` is shared, and
`a:2/3` is two of three permits. A grant is reaped (released by the service) if its response was not
sent and the client does not claim it by retrying.
"""

from lock_manager.core.locks import views
from lock_manager.core.locks.replies import (
    Acquired,
    AlreadyWaiting,
    LockBusy,
    Queued,
    TimedOut,
)
from lock_support.machine_driver import MachineDriver

# Fairness


def test_locks_are_granted_in_request_order(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a")
    tickets = [locks.acquire_ticket(client, "a") for client in ("bob", "cyd", "dan")]
    for holder, ticket in zip(("ann", "bob", "cyd"), tickets, strict=True):
        assert ticket not in locks.resolved
        locks.release(holder, "a")
        assert isinstance(locks.resolved[ticket], Acquired)


def test_adjacent_shared_requests_are_granted_together_without_overtaking(
    locks: MachineDriver,
) -> None:
    locks.acquire_token("ann", "a")
    for client, lock in (("b", "a:s"), ("c", "a:s"), ("d", "a"), ("e", "a:s")):
        locks.acquire_ticket(client, lock)
    locks.release("ann", "a")
    assert (locks.holders("a"), locks.queue("a")) == (["b", "c"], ["d", "e"])
    assert isinstance(locks.acquire("f", "a:s", wait_ms=0), LockBusy)
    locks.release("b", "a")
    locks.release("c", "a")
    assert locks.holders("a") == ["d"]


def test_small_semaphore_request_does_not_overtake_large_one(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a:2/3")
    locks.acquire_ticket("bob", "a:3/3")
    locks.acquire_ticket("cyd", "a:1/3")
    locks.release("ann", "a")
    assert (locks.holders("a"), locks.queue("a")) == (["bob"], ["cyd"])


def test_canceling_waiter_unblocks_those_behind_it(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a:s")
    ticket = locks.acquire_ticket("bob", "a")
    locks.acquire_ticket("cyd", "a:s")
    locks.cancel(ticket)
    assert locks.holders("a") == ["ann", "cyd"]


def test_identical_requests_share_one_queue_entry(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a")
    tickets = [locks.acquire_ticket("bob", "a"), locks.acquire_ticket("bob", "a")]
    locks.acquire_ticket("cyd", "a")
    assert locks.queue("a") == ["bob", "cyd"]
    locks.release("ann", "a")
    assert locks.resolved[tickets[0]] == locks.resolved[tickets[1]]
    locks.release("bob", "a")
    assert locks.holders("a") == ["cyd"]


def test_different_request_for_awaited_lock_is_rejected(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a")
    locks.acquire_ticket("bob", "a")
    assert locks.acquire("bob", "a:s") == AlreadyWaiting("a")
    assert locks.acquire("bob", "a", "b") == AlreadyWaiting("a")


# Dead waiters and undelivered grants


def test_overdue_waiter_times_out_instead_of_being_granted(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a", ttl_ms=1_000)
    ticket = locks.acquire_ticket("bob", "a", wait_ms=900)
    locks.advance_ms(5_000)  # One batch passes both deadlines. The wait times out first.
    assert locks.resolved[ticket] == TimedOut("a")
    assert locks.holders("a") == []


def test_waiter_times_out_exactly_at_its_deadline(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a", ttl_ms=1_000)
    ticket = locks.acquire_ticket("bob", "a", wait_ms=1_000)
    locks.advance_ms(999)
    assert ticket not in locks.resolved
    locks.advance_ms(1)  # The lease expires too, so a waiter that remained would get the lock.
    assert locks.resolved[ticket] == TimedOut("a")
    assert locks.holders("a") == []


def test_cancel_removes_waiter_and_forgets_request_id(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a")
    ticket = locks.acquire_ticket("bob", "a", request_id="r1")
    locks.cancel(ticket)
    assert locks.queue("a") == []
    locks.release("ann", "a")
    assert isinstance(locks.acquire("bob", "a", wait_ms=7, request_id="r1"), Acquired)


def test_waiters_have_ten_seconds_to_retry_after_leader_change(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a")
    ticket = locks.acquire_ticket("bob", "a", wait_ms=60_000, request_id="r1")
    locks.acquire_ticket("cyd", "a", wait_ms=60_000)
    locks.change_leader()
    locks.advance_ms(9_999)
    assert locks.queue("a") == ["bob", "cyd"]
    assert locks.acquire("bob", "a", wait_ms=60_000, request_id="r1") == Queued(ticket)
    locks.advance_ms(1)
    assert locks.queue("a") == ["bob"]
    locks.advance_ms(20_000)
    assert locks.queue("a") == ["bob"]


def test_grant_to_waiter_of_previous_leader_is_reaped_unless_claimed(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a")
    locks.acquire_token("ann", "b")
    locks.acquire_ticket("bob", "a", wait_ms=60_000, request_id="r1")
    locks.acquire_ticket("cyd", "b", wait_ms=60_000, request_id="r1")
    locks.change_leader()
    locks.release_all("ann")
    assert isinstance(locks.acquire("bob", "a", wait_ms=60_000, request_id="r1"), Acquired)
    locks.advance_ms(10_000)
    assert (locks.holders("a"), locks.holders("b")) == (["bob"], [])
    assert [(expiry.client_id, expiry.reaped) for expiry in locks.outcomes.expired] == [
        ("cyd", True)
    ]


def test_undelivered_grant_is_reaped_unless_claimed(locks: MachineDriver) -> None:
    undelivered_grant = locks.acquire("ann", "a", request_id="r1")
    locks.report_undelivered(undelivered_grant)
    locks.advance_ms(9_999)
    assert locks.holders("a") == ["ann"]
    claimed_grant = locks.acquire("ann", "a", request_id="r1")
    assert claimed_grant.fencing_token == undelivered_grant.fencing_token
    locks.advance_ms(60_000)
    assert locks.holders("a") == ["ann"]
    locks.report_undelivered(claimed_grant)  # The response to the retry is not sent either.
    locks.advance_ms(10_000)
    assert locks.holders("a") == []


def test_delivered_grant_is_never_reaped(locks: MachineDriver) -> None:
    delivered = locks.acquire("ann", "a")
    locks.report_undelivered(locks.acquire("ann", "a"))  # Only the first response is sent.
    locks.advance_ms(3_600_000)
    assert locks.holders("a") == ["ann"]
    assert views.validate(locks.machine, "a", delivered.fencing_token)
