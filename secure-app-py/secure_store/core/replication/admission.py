"""Admission control for writes on the primary.

A new write is admitted, rejected, or held for up to one second while the primary connects to its
replica. The node plans and appends an admitted write immediately.

The rejection reasons are the `error` values of the HTTP API, so they must not be reworded.
"""

from secure_store.core.replication.effects import Effects, Rejected
from secure_store.core.replication.lease import (
    NO_LEASE,
    WITNESS_WAIT_MS,
    continue_alone,
    holds_lease,
)
from secure_store.core.replication.messages import Mode
from secure_store.core.replication.pair import (
    MAX_WAITING_WRITES,
    PairState,
    Phase,
    reject_held,
)

NO_REPLICA = "Replica is not reached"


def on_writes_arrived(
    state: PairState, effects: Effects, requests: tuple[int, ...], now_ms: int
) -> None:
    """Queue new writes for admission, and reject those that exceed the limit."""
    for request in requests:
        if len(state.held) + len(state.pending) + len(state.admitted) >= MAX_WAITING_WRITES:
            effects.reject.append(Rejected(request, "Too many writes are waiting"))
        else:
            state.held.append((request, now_ms))
    drain_held(state, effects, now_ms)


def drain_held(state: PairState, effects: Effects, now_ms: int) -> None:
    """Admit or reject held writes where possible, and keep holding the rest."""
    if not state.held:
        return
    if state.handing_over or state.conflict_reason or state.standing.suspension:
        reject_held(state, effects, rejection_reason(state, now_ms), not_primary=False)
        return
    if can_admit(state, now_ms):
        while state.held:
            admit(state, effects)
        return
    if not state.has_overdue_held_write(now_ms):
        return
    if reason := rejection_reason(state, now_ms):
        _reject_overdue(state, effects, reason, now_ms)
    elif state.in_step:
        # Clear the flag, so that the overdue writes can proceed without the replica. A catch-up in
        # progress continues.
        if not continue_alone(state, effects):
            _reject_overdue(state, effects, "Witness is not reached", now_ms - WITNESS_WAIT_MS)
    elif not (state.durable.in_step or state.desired.in_step):
        while state.has_overdue_held_write(now_ms):
            admit(state, effects)


def _reject_overdue(state: PairState, effects: Effects, reason: str, as_of_ms: int) -> None:
    while state.has_overdue_held_write(as_of_ms):
        effects.reject.append(Rejected(state.held.popleft()[0], reason))


def can_admit(state: PairState, now_ms: int) -> bool:
    """Return whether a write may start now."""
    if state.is_unverified_copy or not (state.is_primary and holds_lease(state, now_ms)):
        return False
    if not state.wants_replica:
        return True
    if state.in_step:
        return state.session is not None and state.session.phase is Phase.LIVE
    if state.durable.in_step or state.desired.in_step:
        return False  # The in-step flag is being changed on disk.
    return state.durable.mode is Mode.AVAILABLE and now_ms >= state.connect_deadline_ms


def rejection_reason(state: PairState, now_ms: int) -> str:
    """Return the reason why a new write would be rejected, or "" if it would be admitted."""
    if state.standing.suspension:
        return state.standing.suspension
    if state.conflict_reason or state.handing_over:
        return state.conflict_reason or "The primary is handing over"
    if not holds_lease(state, now_ms):
        return NO_LEASE
    if can_admit(state, now_ms) or (state.durable.mode is Mode.AVAILABLE and state.confirmed):
        return ""
    suffix = "" if state.confirmed else " since this primary restarted"
    return NO_REPLICA + suffix


def admit(state: PairState, effects: Effects) -> None:
    """Admit the oldest held write."""
    request, arrived_ms = state.held.popleft()
    state.admitted[request] = arrived_ms
    effects.admit.append(request)
