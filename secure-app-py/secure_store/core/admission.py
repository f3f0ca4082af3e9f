"""Admission control for writes on the primary.

A new write is admitted, rejected, or held for up to one second while the primary connects to its
replica. The node plans and appends an admitted write immediately.
"""

from __future__ import annotations

from secure_store.core.effects import Effects, Rejected
from secure_store.core.messages import Mode
from secure_store.core.pair import (
    MAX_WAITING,
    WAIT_MS,
    PairState,
    Phase,
    reject_waiting,
    save,
)


def arrive(state: PairState, fx: Effects, requests: tuple[int, ...], now_ms: int) -> None:
    """Queue new writes for admission, and reject those that exceed the limit."""
    for request in requests:
        if len(state.held) + len(state.pending) + len(state.admitted) >= MAX_WAITING:
            fx.reject.append(Rejected(request, "Too many writes are waiting"))
        else:
            state.held.append((request, now_ms))
    drain_held(state, fx, now_ms)


def drain_held(state: PairState, fx: Effects, now_ms: int) -> None:
    """Admit or reject held writes where possible, and keep holding the rest."""
    if not state.held:
        return
    if state.sealed or state.refused:
        reject_waiting(state, fx, refusal(state, now_ms), not_primary=False)
        return
    if is_open(state, now_ms):
        while state.held:
            admit(state, fx)
        return
    if state.held[0][1] + WAIT_MS > now_ms:
        return
    if reason := refusal(state, now_ms):
        while state.held and state.held[0][1] + WAIT_MS <= now_ms:
            fx.reject.append(Rejected(state.held.popleft()[0], reason))
    elif state.in_step:
        # Stop waiting for the replica. A catch-up in progress continues.
        save(state, fx, in_step=False)
    elif not (state.durable.in_step or state.wished.in_step):
        while state.held and state.held[0][1] + WAIT_MS <= now_ms:
            admit(state, fx)


def is_open(state: PairState, now_ms: int) -> bool:
    """Return whether a write may start now."""
    if not state.is_primary:
        return False
    if not state.wants_replica:
        return True
    if state.in_step:
        return state.session is not None and state.session.phase is Phase.LIVE
    if state.durable.in_step or state.wished.in_step:
        return False  # The in-step flag is being changed on disk.
    return state.durable.mode is Mode.AVAILABLE and now_ms >= state.making_until_ms


def refusal(state: PairState, now_ms: int) -> str:
    """Return the reason why a new write would be rejected, or "" if it would be admitted."""
    if state.refused or state.sealed:
        return state.refused or "The primary is handing over"
    if is_open(state, now_ms) or (state.durable.mode is Mode.AVAILABLE and state.confirmed):
        return ""
    since = "" if state.confirmed else " since this primary restarted"
    return f"Replica is not reached{since}"


def admit(state: PairState, fx: Effects) -> None:
    """Admit the oldest held write."""
    request, arrived_ms = state.held.popleft()
    state.admitted[request] = arrived_ms
    fx.admit.append(request)
