"""Tests of lock compatibility, fencing tokens and snapshots.

They cover guarantees 1, 2 and 4 in docs/guarantees.md. In lock arguments, `a` is exclusive, `a:s`
is shared, and `a:2/3` is two of three permits.
"""

import pytest

from lock_manager.core.locks import snapshot, views
from lock_manager.core.locks.replies import (
    Acquired,
    KindMismatch,
    LeaseLost,
    LockBusy,
    Malformed,
    NotHeld,
    Released,
    ReleasedMany,
    Renewed,
)
from lock_support import snapshot_codec
from lock_support.machine_driver import MachineDriver

# Mutual exclusion


@pytest.mark.parametrize(
    ("first", "second", "compatible"),
    [
        ("a", "a", False),
        ("a", "a:s", False),
        ("a:s", "a", False),
        ("a:s", "a:s", True),
        ("a:2/3", "a:1/3", True),
        ("a:2/3", "a:2/3", False),
        ("a", "b", True),
    ],
)
def test_only_compatible_requests_are_held_together(
    locks: MachineDriver, first: str, second: str, compatible: bool
) -> None:
    locks.acquire_token("ann", first)
    reply = locks.acquire("bob", second, wait_ms=0)
    assert isinstance(reply, Acquired if compatible else LockBusy)


@pytest.mark.parametrize("requests", [(), ("a", "a"), ("a:s", "b", "a"), ("a:4/3",), ("a:0/3",)])
def test_invalid_acquire_in_the_log_changes_nothing(locks: MachineDriver, requests) -> None:
    """The HTTP API rejects these requests first, but the state machine must not rely on that."""
    assert isinstance(locks.acquire("ann", *requests), Malformed)
    assert locks.holders("a") == locks.holders("b") == locks.queue("a") == []


def test_busy_reply_lists_holders(locks: MachineDriver) -> None:
    token = locks.acquire_token("ann", "a", ttl_ms=5_000)
    locks.advance_ms(1_000)
    reply = locks.acquire("bob", "a", wait_ms=0)
    assert [
        (holder.client_id, holder.lock_type, holder.fencing_token, holder.expires_in_ms)
        for holder in reply.holders
    ] == [("ann", "exclusive", token, 4_000)]
    assert locks.queue("a") == []


@pytest.mark.parametrize("other_kind", ["a", "a:s", "a:1/4"])
def test_kind_and_limit_are_fixed_while_held(locks: MachineDriver, other_kind: str) -> None:
    locks.acquire_token("ann", "a:1/3")
    assert locks.acquire("bob", other_kind) == KindMismatch("a", 3)
    locks.release("ann", "a")
    locks.acquire_token("bob", other_kind)


# Fencing tokens


def test_tokens_increase_with_every_grant(locks: MachineDriver) -> None:
    tokens = [
        locks.acquire_token("ann", "a"),
        locks.acquire_token("bob", "b:s"),
        locks.acquire_token("cyd", "b:s"),
    ]
    locks.release("ann", "a")
    tokens.append(locks.acquire_token("ann", "a"))
    assert tokens == sorted(set(tokens))


def test_only_upgrade_changes_token(locks: MachineDriver) -> None:
    shared_token = locks.acquire_token("ann", "a:s", ttl_ms=1_000)
    assert locks.acquire_token("ann", "a:s", ttl_ms=1_000) == shared_token
    locks.keepalive("ann")
    assert locks.acquire_token("ann", "a:s") == shared_token
    exclusive_token = locks.acquire_token("ann", "a")
    assert exclusive_token > shared_token
    assert locks.acquire_token("ann", "a:s") == exclusive_token


def test_token_is_valid_only_while_held(locks: MachineDriver) -> None:
    def is_valid(token: int) -> bool:
        return views.validate(locks.machine, "a", token)

    shared_token = locks.acquire_token("ann", "a:s")
    exclusive_token = locks.acquire_token("ann", "a")
    assert (is_valid(shared_token), is_valid(exclusive_token), is_valid(exclusive_token + 1)) == (
        False,
        True,
        False,
    )
    locks.release("ann", "a")
    assert not is_valid(exclusive_token)


# Conversions


def test_upgrade_waits_for_other_holders_ahead_of_queue(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a:s")
    locks.acquire_token("bob", "a:s")
    locks.acquire_ticket("cyd", "a")
    ticket = locks.acquire_ticket("ann", "a")
    assert locks.queue("a") == ["ann", "cyd"]
    locks.release("bob", "a")
    assert isinstance(locks.resolved[ticket], Acquired)
    assert (locks.holders("a"), locks.queue("a")) == (["ann"], ["cyd"])


def test_downgrade_is_immediate_and_grants_shared_waiters(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a")
    locks.acquire_ticket("bob", "a:s")
    locks.acquire_token("ann", "a:s")
    assert locks.holders("a") == ["ann", "bob"]


def test_upgrade_fails_when_its_hold_expires(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a:s", ttl_ms=1_000)
    locks.acquire_token("bob", "a:s")
    ticket = locks.acquire_ticket("ann", "a")
    locks.advance_ms(1_000)
    assert locks.resolved[ticket] == LeaseLost(("a",))
    assert locks.queue("a") == []


# Multi-lock requests


def test_multiple_locks_are_granted_atomically(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "b")
    assert isinstance(locks.acquire("bob", "a", "b", wait_ms=0), LockBusy)
    ticket = locks.acquire_ticket("bob", "a", "b")
    assert locks.holders("a") == []
    # Lock "a" has no holder, but cyd cannot overtake bob, who is queued for both locks.
    assert isinstance(locks.acquire("cyd", "a", wait_ms=0), LockBusy)
    locks.release("ann", "b")
    grant = locks.resolved[ticket]
    assert [granted.lock_name for granted in grant.locks] == ["a", "b"]
    assert {granted.fencing_token for granted in grant.locks} == {grant.fencing_token}


# Releases and views


def test_release_fails_if_not_held(locks: MachineDriver) -> None:
    token = locks.acquire_token("ann", "a")
    for reply in (
        locks.release("bob", "a"),
        locks.release("ann", "b"),
        locks.release("ann", "a", token=token + 1),
    ):
        assert isinstance(reply, NotHeld)
    assert locks.release("ann", "a", token=token) == Released("a", "ann")


def test_release_all_returns_count_and_keeps_waits(locks: MachineDriver) -> None:
    for lock in ("a", "b:s", "c:1/2"):
        locks.acquire_token("ann", lock)
    locks.acquire_token("bob", "d")
    locks.acquire_ticket("ann", "d")
    assert locks.release_all("ann") == ReleasedMany(3)
    assert locks.release_all("ann") == ReleasedMany(0)
    assert locks.queue("d") == ["ann"]


def test_force_release_revokes_one_or_all_holders(locks: MachineDriver) -> None:
    for client in ("ann", "bob", "cyd"):
        locks.acquire_token(client, "a:s", ttl_ms=9_000)
    assert locks.force_release("a", "bob") == ReleasedMany(1)
    assert locks.holders("a") == ["ann", "cyd"]
    assert locks.force_release("a") == ReleasedMany(2)
    assert locks.force_release("nowhere") == ReleasedMany(0)
    assert locks.keepalive("ann") == Renewed(0, ("a",))


def test_view_shows_unknown_lock_as_free_and_lists_waiters(locks: MachineDriver) -> None:
    assert views.lock_view(locks.machine, "x", 0) == views.LockView("x", [], [])
    locks.acquire_token("ann", "a:2/3")
    locks.acquire_ticket("bob", "a:2/3")
    locks.advance_ms(250)
    view = views.lock_view(locks.machine, "a", locks.now_ms)
    waiter = view.waiters[0]
    assert (waiter.client_id, waiter.position, waiter.waiting_ms, waiter.permits) == (
        "bob",
        1,
        250,
        2,
    )
    assert view.limit == 3


# Snapshots


def test_restored_machine_keeps_tokens_queues_leases_and_replies(locks: MachineDriver) -> None:
    token = locks.acquire_token("ann", "a", ttl_ms=3_000, request_id="r1")
    ticket = locks.acquire_ticket("bob", "a")
    locks.machine = snapshot_codec.restore(snapshot_codec.encode(locks.machine))
    retried = locks.acquire("ann", "a", ttl_ms=3_000, request_id="r1")
    assert (retried.fencing_token, retried.expires_in_ms) == (token, 3_000)
    locks.advance_ms(3_000)
    assert locks.resolved[ticket].fencing_token == token + 1


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x90", b"\x93\x01\x02\x03"])
def test_corrupt_snapshot_is_rejected(data: bytes) -> None:
    with pytest.raises(snapshot.SnapshotError):
        snapshot_codec.restore(data)


@pytest.mark.parametrize("next_action", ["nothing", "renew again", "shorter", "release", "expire"])
def test_snapshot_in_progress_is_unaffected_by_renewals(
    locks: MachineDriver, next_action: str
) -> None:
    for name in ("a", "b", "c:s", "d:2/3"):
        locks.acquire_token("ann", name, ttl_ms=3_000)
    locks.acquire_token("bob", "e", ttl_ms=9_000)
    expected = snapshot_codec.encode(locks.machine)
    writer = snapshot.SnapshotWriter(locks.machine)
    locks.advance_ms(1_000)
    assert locks.keepalive("ann").locks == 4
    match next_action:
        case "renew again":
            locks.advance_ms(500)
            assert locks.keepalive("ann").locks == 4
        case "shorter":
            assert locks.keepalive("ann", ttl_ms=700).locks == 4
        case "release":
            assert isinstance(locks.release("ann", "b"), Released)
            locks.acquire_token("bob", "b", ttl_ms=100)
        case "expire":
            locks.advance_ms(5_000)
    while writer.step():
        pass
    assert b"".join(writer.parts()) == expected
    assert locks.machine.table.preserved is None
