"""Tests of many leases that expire at once.

Each log entry expires only a limited number of them, but no client may observe an overdue hold.
"""

from __future__ import annotations

import pytest

from lock_manager.core.locks import invariants, machine, snapshot, views
from lock_manager.core.locks.commands import (
    RULES_VERSION,
    Acquire,
    Batch,
    Command,
    Keepalive,
    LockRequest,
    LockType,
    Release,
    ReleaseAll,
)
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import (
    Acquired,
    LeaseLost,
    NotHeld,
    Outcomes,
    Queued,
    ReleasedMany,
    Renewed,
)

MANY = 40
AT_ONCE = 4


@pytest.fixture
def crowd(monkeypatch: pytest.MonkeyPatch) -> Crowd:
    monkeypatch.setattr(machine, "MAX_EXPIRATIONS_PER_BATCH", AT_ONCE)
    return Crowd()


class Crowd:
    """Locks l0, l1, ..., held by c0, c1, ... until time 1000 and awaited by w0, w1, and so on."""

    def __init__(self) -> None:
        self.machine = LockMachine()
        self.rules = RULES_VERSION
        self.index = 0
        self.apply(0, *(self.leased(i) for i in range(MANY)))
        outcomes = self.apply(
            1, *(Acquire(f"w{i}", (LockRequest(f"l{i}"),), 60_000) for i in range(MANY))
        )
        self.tickets = [one.ticket for one in outcomes.replies if isinstance(one, Queued)]

    @staticmethod
    def leased(i: int) -> Acquire:
        return Acquire(f"c{i}", (LockRequest(f"l{i}"),), 0, 1_000, "r1", b"f")

    def apply(self, at_ms: int, *commands: Command, lock_delay_ms: int = 0) -> Outcomes:
        self.index += 1
        batch = Batch(at_ms, list(commands), lock_delay_ms, self.rules)
        outcomes = self.machine.apply(self.index, batch)
        invariants.check(self.machine, lagging=len(outcomes.expired) >= AT_ONCE)
        return outcomes


def test_an_entry_ends_a_bounded_number_in_order_and_hands_those_over(crowd: Crowd) -> None:
    ended, told = [], []
    while (due := crowd.machine.next_due_ms()) is not None and due <= 1_000:
        outcomes = crowd.apply(1_000)
        assert len(outcomes.expired) == AT_ONCE
        ended += [one.lock_name for one in outcomes.expired]
        told += [ticket for one in outcomes.resolutions for ticket in one.tickets]
        assert all(isinstance(one.reply, Acquired) for one in outcomes.resolutions)
    assert ended == [f"l{i}" for i in range(MANY)]
    assert told == crowd.tickets


def test_who_is_named_by_a_command_is_ended_before_it(crowd: Crowd) -> None:
    last = MANY - 1
    tokens = [hold.token for hold in crowd.machine.table.locks[f"l{last}"].iter_holds()]
    assert views.validate(crowd.machine, f"l{last}", tokens[0])
    outcomes = crowd.apply(
        1_000,
        Keepalive(f"c{last}"),
        Release(f"c{last - 1}", f"l{last - 1}"),
        ReleaseAll(f"c{last - 2}"),
        crowd.leased(last - 3),
        Acquire(f"c{last - 4}", (LockRequest(f"l{last - 4}"),), 5_000),
        Acquire("somebody", (LockRequest(f"l{last - 5}"),), 5_000),
    )
    renewed, released, all_released, retried, again, behind = outcomes.replies
    assert renewed == Renewed(0, (f"l{last}",))
    assert isinstance(released, NotHeld)
    assert all_released == ReleasedMany(0)
    assert retried == LeaseLost((f"l{last - 3}",))
    # The earlier waiters are served first.
    assert isinstance(again, Queued)
    assert isinstance(behind, Queued)
    granted = [one.reply.client_id for one in outcomes.resolutions]
    assert granted == [f"w{i}" for i in (0, 1, 2, 3, *range(last, last - 6, -1))]


def test_a_token_whose_time_is_over_is_not_valid(crowd: Crowd) -> None:
    last = crowd.machine.table.locks[f"l{MANY - 1}"]
    (token,) = (hold.token for hold in last.iter_holds())
    crowd.apply(1_000)
    assert not views.validate(crowd.machine, last.name, token)


def test_a_deadlock_is_not_named_through_a_hold_that_is_over(crowd: Crowd) -> None:
    last = MANY - 1
    crowd.apply(2, Acquire("ann", (LockRequest("own"),)), Acquire("bob", (LockRequest("x"),)))
    crowd.apply(3, Acquire(f"c{last}", (LockRequest("own"),), 60_000))
    crowd.apply(4, Acquire("bob", (LockRequest(f"l{last}"),), 60_000))
    # The cycle would be ann -> bob -> c39 -> ann, but the lease of c39 is overdue.
    outcomes = crowd.apply(1_000, Acquire("ann", (LockRequest("x"),), 5_000))
    assert isinstance(outcomes.replies[0], Queued)


def test_who_waits_to_convert_a_hold_that_is_over_has_lost_it(crowd: Crowd) -> None:
    shared = LockRequest("mine", LockType.SHARED)
    crowd.apply(2, Acquire("ann", (shared,), 0, 998), Acquire("bob", (LockRequest("his"),), 0, 100))
    wanted = (LockRequest("mine"), LockRequest("his"))
    (queued,) = crowd.apply(3, Acquire("ann", wanted, 60_000)).replies
    assert isinstance(queued, Queued)
    # The first entry expires bob's lease, but would leave ann's for a later entry.
    outcomes = crowd.apply(1_000)
    answers = {ticket: one.reply for one in outcomes.resolutions for ticket in one.tickets}
    assert answers[queued.ticket] == LeaseLost(("mine",))


def test_every_delay_that_is_over_ends_with_one_entry(crowd: Crowd) -> None:
    while (due := crowd.machine.next_due_ms()) is not None and due <= 1_000:
        crowd.apply(1_000, lock_delay_ms=500)
    outcomes = crowd.apply(1_500)
    granted = {one.reply.client_id for one in outcomes.resolutions}
    assert granted == {f"w{i}" for i in range(MANY)}
    assert crowd.machine.next_due_ms() != 1_500


def test_a_log_of_the_first_release_is_applied_by_its_rules(crowd: Crowd) -> None:
    crowd.rules = 0
    while (due := crowd.machine.next_due_ms()) is not None and due <= 1_000:
        crowd.apply(1_000, lock_delay_ms=500)
    assert len(crowd.apply(1_500).resolutions) == AT_ONCE


def test_a_machine_restored_in_between_goes_on_alike(crowd: Crowd) -> None:
    crowd.apply(1_000)
    twin = snapshot.restore(snapshot.encode(crowd.machine))
    for at_ms in (1_000, 1_000, 1_005, 1_005):
        crowd.index += 1
        batch = Batch(at_ms, [Keepalive(f"c{MANY - 1}")])
        assert crowd.machine.apply(crowd.index, batch) == twin.apply(crowd.index, batch)
    assert snapshot.encode(crowd.machine) == snapshot.encode(twin)
