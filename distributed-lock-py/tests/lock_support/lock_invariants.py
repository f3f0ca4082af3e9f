"""Executable invariants of the lock state machine, which must hold after every batch.

`check` inspects the entire state, so only tests and simulations call it.

Holds, waiters, tickets and weights are defined in `core/locks/state.py`. Guarantee numbers refer to
docs/guarantees.md.
"""

from lock_manager.core.locks.deadlock import find_cycle
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.state import Lock, weight_of


def check(machine: LockMachine, *, allow_overdue: bool = False) -> None:
    """Raise `AssertionError` for the first invariant that is violated.

    Set `allow_overdue` if the last batch hit the limit on expirations, which leaves overdue holds.
    """
    for name, lock in machine.table.locks.items():
        assert lock.name == name
        _check_exclusion(lock)
        _check_queue(machine, lock)
    _check_holds(machine, allow_overdue=allow_overdue)
    _check_tickets(machine)
    _check_no_grantable_waiters(machine)
    _check_no_deadlock(machine)


def _check_exclusion(lock: Lock) -> None:
    """Check guarantee 1: one exclusive holder, only shared holders, or permits within the limit."""
    holds = list(lock.iter_holds())
    assert not lock.is_idle, f"{lock.name}: an idle lock was not deleted"
    assert len({hold.client_id for hold in holds}) == len(holds)
    assert all(hold.weight > 0 and hold.lock_name == lock.name for hold in holds)
    assert lock.load == sum(hold.weight for hold in holds), f"{lock.name}: load is wrong"
    assert lock.load <= lock.capacity, f"{lock.name}: mutual exclusion is broken"
    if not lock.limit:
        exclusive_holds = [hold for hold in holds if hold.weight > 1]
        assert len(holds) == 1 or not exclusive_holds, f"{lock.name}: exclusive and shared at once"
    assert not (isinstance(lock.holders, dict) and len(holds) < 2)


def _check_queue(machine: LockMachine, lock: Lock) -> None:
    """Check that a waiter is queued as a conversion exactly if it already holds the lock."""
    for entry in (lock.conversions or {}).values():
        assert lock.hold_of(entry.waiter.client_id) is not None, (
            f"{lock.name}: conversion without a hold"
        )
    for entry in (lock.queue or {}).values():
        assert lock.hold_of(entry.waiter.client_id) is None, (
            f"{lock.name}: a holder is in the normal queue"
        )
    for entry in lock.queue_entries():
        waiter = entry.waiter
        assert machine.table.waiters.get(waiter.waiter_id) is waiter
        request = next(
            request for request in waiter.lock_requests if request.lock_name == lock.name
        )
        assert entry.weight == weight_of(request)
        assert request.limit == lock.limit
        assert machine.table.waiter_of(waiter.client_id, lock.name) is waiter


def _check_holds(machine: LockMachine, *, allow_overdue: bool) -> None:
    """Check that locks and clients index the same holds, with valid tokens (guarantee 2)."""
    table = machine.table
    by_lock = {
        (hold.lock_name, hold.client_id): hold
        for lock in table.locks.values()
        for hold in lock.iter_holds()
    }
    by_client = {
        (hold.lock_name, hold.client_id): hold
        for client in table.clients.values()
        for hold in client.iter_holds()
    }
    assert by_lock.keys() == by_client.keys()
    assert all(by_client[key] is hold for key, hold in by_lock.items())
    for client in table.clients.values():
        assert not client.is_idle, f"{client.client_id}: an idle client was not deleted"
        for name, waiter in (client.waits or {}).items():
            assert table.waiters[waiter.waiter_id] is waiter
            assert any(request.lock_name == name for request in waiter.lock_requests)
    for hold in by_lock.values():
        assert 0 < hold.first_token <= hold.token <= table.last_token, (
            f"{hold.lock_name}: a hold has a token that was never issued"
        )
        assert max(hold.copy_grants()) == hold.token, f"{hold.lock_name}: a token is uncounted"
        has_lease, awaits_reaping = hold.expires_ms > 0, hold.reap_ms > 0
        deadlines = [deadline_ms for deadline_ms in (hold.expires_ms, hold.reap_ms) if deadline_ms]
        assert hold.due_ms == min(deadlines, default=0), (
            f"{hold.lock_name}: a hold's timer is not set to its first deadline"
        )
        assert allow_overdue or not table.is_overdue(hold), (
            f"{hold.lock_name}: a hold outlived its lease"
        )
        assert has_lease == (hold.ttl_ms > 0), f"{hold.lock_name}: a TTL and its expiry disagree"
        if hold.is_reservation:
            assert has_lease, f"{hold.lock_name}: a reservation never ends"
            assert not table.clients[hold.client_id].waits, "a placeholder client is waiting"
        assert awaits_reaping == (hold.deliveries == 0), (
            "exactly the undelivered grants must be scheduled for reaping"
        )


def _check_tickets(machine: LockMachine) -> None:
    """Check that waiters and tickets match and that no ticket is overdue (guarantee 9)."""
    waiters = machine.table.waiters.values()
    assert {
        ticket_id for waiter in waiters for ticket_id in waiter.tickets
    } == machine.tickets.keys()
    for ticket_id, ticket in machine.tickets.items():
        assert ticket.ticket_id == ticket_id < machine.next_ticket
        assert ticket.due_ms > machine.now_ms, "a waiter outlived its wait_ms"
        assert ticket_id in machine.table.waiters[ticket.waiter_id].tickets
        assert ticket.epoch <= machine.epoch
        if ticket.request_key:
            cached = machine.reply_cache.get(ticket.request_key)
            assert cached is not None
            assert cached.ticket == ticket_id
    waiting_keys = {ticket.request_key for ticket in machine.tickets.values()}
    for row in machine.reply_cache.sessions.rows():
        assert row.is_waiting == (row.session_id in waiting_keys)
    epochs = [ticket.epoch for ticket in machine.tickets.values()]
    assert epochs == sorted(epochs), "tickets are not ordered by epoch"


def _check_no_grantable_waiters(machine: LockMachine) -> None:
    """Check guarantee 6: no waiter that could be granted its locks is still waiting."""
    table = machine.table
    for lock in table.locks.values():
        waiter = table.first_grantable(lock)
        assert waiter is None, (
            f"{lock.name}: {waiter.client_id} is waiting although its request fits"
        )


def _check_no_deadlock(machine: LockMachine) -> None:
    """Check guarantee 7: no waiter is part of a deadlock."""
    for waiter in machine.table.waiters.values():
        cycle = find_cycle(machine.table, waiter)
        assert not cycle, f"deadlock: {cycle}"
