"""Tests of many leases that expire at once.

Each log entry expires only a limited number of leases. The remaining holds are overdue until a
later entry expires them, and no client may observe an overdue hold.
"""

import pytest

from lock_manager.core.locks import machine, views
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
from lock_support import lock_invariants, snapshot_codec

LOCK_COUNT = 40
MAX_EXPIRATIONS = 4


@pytest.fixture
def locks(monkeypatch: pytest.MonkeyPatch) -> ExpiringLocks:
    monkeypatch.setattr(machine, "MAX_EXPIRATIONS_PER_BATCH", MAX_EXPIRATIONS)
    return ExpiringLocks()


class ExpiringLocks:
    """A machine with many locks whose leases all end at time 1000.

    Lock "l0" is held by client "c0" and awaited by client "w0", and so on.
    """

    def __init__(self) -> None:
        self.machine = LockMachine()
        self.rules = RULES_VERSION
        self.index = 0
        self.apply(0, *(self.acquire_with_lease(i) for i in range(LOCK_COUNT)))
        outcomes = self.apply(
            1, *(Acquire(f"w{i}", (LockRequest(f"l{i}"),), 60_000) for i in range(LOCK_COUNT))
        )
        self.tickets = [item.ticket for item in outcomes.replies if isinstance(item, Queued)]

    @staticmethod
    def acquire_with_lease(i: int) -> Acquire:
        return Acquire(f"c{i}", (LockRequest(f"l{i}"),), 0, 1_000, "r1", b"f")

    def apply(self, at_ms: int, *commands: Command, lock_delay_ms: int = 0) -> Outcomes:
        self.index += 1
        batch = Batch(at_ms, list(commands), lock_delay_ms, self.rules)
        outcomes = self.machine.apply(self.index, batch)
        lock_invariants.check(self.machine, allow_overdue=len(outcomes.expired) >= MAX_EXPIRATIONS)
        return outcomes


def test_each_entry_expires_limited_number_in_order(locks: ExpiringLocks) -> None:
    expired_locks, resolved_tickets = [], []
    while (due_ms := locks.machine.next_due_ms()) is not None and due_ms <= 1_000:
        outcomes = locks.apply(1_000)
        assert len(outcomes.expired) == MAX_EXPIRATIONS
        expired_locks += [item.lock_name for item in outcomes.expired]
        resolved_tickets += [ticket for item in outcomes.resolutions for ticket in item.tickets]
        assert all(isinstance(item.reply, Acquired) for item in outcomes.resolutions)
    assert expired_locks == [f"l{i}" for i in range(LOCK_COUNT)]
    assert resolved_tickets == locks.tickets


def test_overdue_hold_expires_before_command_that_touches_it(locks: ExpiringLocks) -> None:
    last = LOCK_COUNT - 1
    tokens = [hold.token for hold in locks.machine.table.locks[f"l{last}"].iter_holds()]
    assert views.validate(locks.machine, f"l{last}", tokens[0])
    outcomes = locks.apply(
        1_000,
        Keepalive(f"c{last}"),
        Release(f"c{last - 1}", f"l{last - 1}"),
        ReleaseAll(f"c{last - 2}"),
        locks.acquire_with_lease(last - 3),
        Acquire(f"c{last - 4}", (LockRequest(f"l{last - 4}"),), 5_000),
        Acquire("newcomer", (LockRequest(f"l{last - 5}"),), 5_000),
    )
    renewed, released, all_released, retried, reacquired, newcomer = outcomes.replies
    assert renewed == Renewed(0, (f"l{last}",))
    assert isinstance(released, NotHeld)
    assert all_released == ReleasedMany(0)
    assert retried == LeaseLost((f"l{last - 3}",))
    # The earlier waiters are served first.
    assert isinstance(reacquired, Queued)
    assert isinstance(newcomer, Queued)
    granted = [item.reply.client_id for item in outcomes.resolutions]
    assert granted == [f"w{i}" for i in (0, 1, 2, 3, *range(last, last - 6, -1))]


def test_token_of_overdue_hold_is_invalid(locks: ExpiringLocks) -> None:
    last_lock = locks.machine.table.locks[f"l{LOCK_COUNT - 1}"]
    (token,) = (hold.token for hold in last_lock.iter_holds())
    locks.apply(1_000)
    assert not views.validate(locks.machine, last_lock.name, token)


def test_overdue_hold_does_not_cause_deadlock(locks: ExpiringLocks) -> None:
    last = LOCK_COUNT - 1
    locks.apply(2, Acquire("ann", (LockRequest("own"),)), Acquire("bob", (LockRequest("x"),)))
    locks.apply(3, Acquire(f"c{last}", (LockRequest("own"),), 60_000))
    locks.apply(4, Acquire("bob", (LockRequest(f"l{last}"),), 60_000))
    # The cycle would be ann -> bob -> c39 -> ann, but the lease of c39 is overdue.
    outcomes = locks.apply(1_000, Acquire("ann", (LockRequest("x"),), 5_000))
    assert isinstance(outcomes.replies[0], Queued)


def test_conversion_of_overdue_hold_fails(locks: ExpiringLocks) -> None:
    shared = LockRequest("mine", LockType.SHARED)
    locks.apply(2, Acquire("ann", (shared,), 0, 998), Acquire("bob", (LockRequest("his"),), 0, 100))
    requests = (LockRequest("mine"), LockRequest("his"))
    (queued,) = locks.apply(3, Acquire("ann", requests, 60_000)).replies
    assert isinstance(queued, Queued)
    # The first entry expires bob's lease, but would leave ann's for a later entry.
    outcomes = locks.apply(1_000)
    replies = {ticket: item.reply for item in outcomes.resolutions for ticket in item.tickets}
    assert replies[queued.ticket] == LeaseLost(("mine",))


def test_all_due_lock_delays_end_in_one_entry(locks: ExpiringLocks) -> None:
    while (due_ms := locks.machine.next_due_ms()) is not None and due_ms <= 1_000:
        locks.apply(1_000, lock_delay_ms=500)
    outcomes = locks.apply(1_500)
    granted = {item.reply.client_id for item in outcomes.resolutions}
    assert granted == {f"w{i}" for i in range(LOCK_COUNT)}
    assert locks.machine.next_due_ms() != 1_500


def test_batches_from_first_release_keep_old_behavior(locks: ExpiringLocks) -> None:
    """Under rules version 0, only a limited number of lock delays end in one entry."""
    locks.rules = 0
    while (due_ms := locks.machine.next_due_ms()) is not None and due_ms <= 1_000:
        locks.apply(1_000, lock_delay_ms=500)
    assert len(locks.apply(1_500).resolutions) == MAX_EXPIRATIONS


def test_machine_restored_during_mass_expiry_behaves_identically(locks: ExpiringLocks) -> None:
    locks.apply(1_000)
    restored = snapshot_codec.restore(snapshot_codec.encode(locks.machine))
    for at_ms in (1_000, 1_000, 1_005, 1_005):
        locks.index += 1
        batch = Batch(at_ms, [Keepalive(f"c{LOCK_COUNT - 1}")])
        assert locks.machine.apply(locks.index, batch) == restored.apply(locks.index, batch)
    assert snapshot_codec.encode(locks.machine) == snapshot_codec.encode(restored)
