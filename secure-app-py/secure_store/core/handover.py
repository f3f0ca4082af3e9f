"""Orderly handover from the primary to its replica, for a promotion or a shutdown.

The primary stops admitting writes, waits until the started ones are decided, and then reports its
final log position.
"""

from __future__ import annotations

from secure_store.core.effects import Effects
from secure_store.core.messages import Sealed, SealRefused
from secure_store.core.pair import PairState, Phase, reject_waiting, send


def on_seal_request(state: PairState, fx: Effects, now_ms: int) -> None:
    """Start a handover at the replica's request, provided that the replica is in step."""
    if state.session is None or state.session.phase is not Phase.LIVE or not state.is_primary:
        send(state, fx, SealRefused("The replica is not in step"), now_ms)
        return
    begin_seal(state, fx, now_ms)


def begin_seal(state: PairState, fx: Effects, now_ms: int) -> None:
    """Stop admitting writes, and report the final position once all started writes are decided."""
    state.sealed = True
    reject_waiting(state, fx, "The primary is handing over", not_primary=False)
    answer_seal(state, fx, now_ms)


def answer_seal(state: PairState, fx: Effects, now_ms: int) -> None:
    """Send the final position, once the replica has acknowledged the whole log."""
    session = state.session
    if session is None or session.phase is not Phase.LIVE or session.told_sealed:
        return
    if state.shown_seq == state.last.seq and session.acked_shown_seq == state.last.seq:
        session.told_sealed = True
        send(state, fx, Sealed(state.last, state.leaving is not None), now_ms)


def leave(state: PairState, fx: Effects, request: int, now_ms: int) -> None:
    """Hand over before stopping if the replica is in step. Otherwise stop immediately."""
    session = state.session
    if state.is_primary and session is not None and session.phase is Phase.LIVE:
        state.leaving = request
        begin_seal(state, fx, now_ms)
    else:
        fx.left.append(request)


def on_seal_noted(state: PairState, fx: Effects) -> None:
    """Let a pending shutdown proceed, because the replica has stored the final position."""
    if state.leaving is not None and state.sealed:
        fx.left.append(state.leaving)
        state.leaving = None


def link_lost(state: PairState, fx: Effects) -> None:
    """Let a pending shutdown proceed, because no replica is left to hand over to."""
    if state.leaving is not None:
        fx.left.append(state.leaving)
        state.leaving = None
