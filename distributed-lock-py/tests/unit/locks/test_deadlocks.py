"""Tests of deadlock detection (guarantee 7 in docs/guarantees.md).

In lock arguments, `a` is exclusive, `a:s` is shared, and `s:1/2` is one of two permits.
"""

import json

import pytest

from lock_manager.api import listing
from lock_manager.core.locks.commands import (
    Acquire,
    Batch,
    CallerAcquire,
    EnableGrantCounts,
    LockRequest,
)
from lock_manager.core.locks.replies import (
    Deadlock,
    LockBusy,
    Queued,
)
from lock_support.machine_driver import MachineDriver


@pytest.mark.parametrize(
    ("held", "waiting", "last_request", "cycle"),
    [
        # Two clients, two locks.
        ("ann a, bob b", "ann b", "bob a", "bob ann"),
        # A ring of three.
        ("ann a, bob b, cyd c", "ann b, bob c", "cyd a", "cyd ann bob"),
        # Two shared holders that both upgrade to exclusive.
        ("ann a:s, bob a:s", "ann a", "bob a", "bob ann"),
        # Shared requests that queue behind an exclusive waiter, with and without a cycle.
        ("ann a:s, bob b", "cyd a, cyd2 b", "bob a:s", ""),
        ("ann a:s, cyd b", "cyd a, bob a:s", "ann b", "ann cyd"),
        ("ann a:s, bob b, eve c", "eve a, ann b", "bob c", "bob eve ann"),
        # The requester holds nothing, but another client is queued behind it.
        ("xen a, bob b", "ann a, bob a", "ann b", "ann bob"),
        # Cycles through multi-lock requests.
        ("ann a, bob b", "bob a c:s, cyd c", "ann b", "ann bob"),
        ("ann a, bob c", "cyd a b, bob b", "ann c", "ann bob cyd"),
        # The semaphore is full, and all its holders are waiting.
        ("ann s:1/2, bob s:1/2, cyd a, dan b", "ann a, bob b, cyd s:1/2", "dan s:1/2", "dan bob"),
        # One holder of the semaphore can make progress, so there is no deadlock.
        ("ann s:1/2, bob s:1/2, cyd a", "ann a", "cyd s:1/2", ""),
        # Waiting for a client that is not itself waiting is not a deadlock.
        ("ann a, bob b", "", "ann b", ""),
    ],
)
def test_acquire_that_closes_cycle_is_rejected(
    locks: MachineDriver, held: str, waiting: str, last_request: str, cycle: str
) -> None:
    """Each string lists requests as a client followed by its locks, in `parse_lock` syntax.

    `held` is granted and `waiting` is queued before `last_request` is sent. `cycle` is the expected
    deadlock, or empty if the last request should wait.
    """
    for client, *requested in map(str.split, held.split(", ")):
        locks.acquire_token(client, *requested)
    for client, *requested in map(str.split, filter(None, waiting.split(", "))):
        locks.acquire_ticket(client, *requested)
    client, *requested = last_request.split()
    queues_before = {lock: locks.queue(lock) for lock in "abcs"}
    reply = locks.acquire(client, *requested)
    if cycle:
        assert reply == Deadlock(tuple(cycle.split()))
        assert {lock: locks.queue(lock) for lock in "abcs"} == queues_before
    else:
        assert isinstance(reply, Queued)


def test_acquire_without_wait_never_deadlocks(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a")
    locks.acquire_token("bob", "b")
    locks.acquire_ticket("ann", "b")
    assert isinstance(locks.acquire("bob", "a", wait_ms=0), LockBusy)


def test_upgrade_does_not_hide_a_listed_hold(locks: MachineDriver) -> None:
    locks.apply(EnableGrantCounts())
    holding = {"a": locks.acquire_token("ann", "a:s")}
    locks.acquire_token("bob", "b")
    locks.apply(CallerAcquire("ann", (LockRequest("b"),), 10_000, holding=holding))
    locks.acquire_token("ann", "a")
    assert locks.acquire("bob", "a") == Deadlock(("bob", "ann"))


def test_wait_graph_lists_holders_and_conflicting_earlier_waiters(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a:s")
    locks.acquire_ticket("bob", "a")
    locks.acquire_ticket("cyd", "a:s")
    graph = json.loads(b"".join(listing.encode_wait_graph(locks.machine, 100)))
    assert [(edge["waiter"], edge["blocker"]) for edge in graph["edges"]] == [
        ("bob", "ann"),
        ("cyd", "bob"),
    ]
    truncated_graph = json.loads(b"".join(listing.encode_wait_graph(locks.machine, 1)))
    assert truncated_graph == {"edges": graph["edges"][:1], "truncated": True}


def test_long_cycle_is_detected(locks: MachineDriver) -> None:
    locks.acquire_token("c0", "l0")
    for i in range(1, 300):
        locks.machine.apply(0, _acquire_batch(f"c{i}", f"l{i}"))
        assert locks.machine.apply(0, _acquire_batch(f"c{i}", f"l{i - 1}")).replies
    reply = locks.acquire("c0", "l299")
    assert isinstance(reply, Deadlock)
    assert len(reply.cycle) == 300


def _acquire_batch(client: str, lock: str) -> Batch:
    return Batch(1, [Acquire(client, (LockRequest(lock),), 10_000)])
