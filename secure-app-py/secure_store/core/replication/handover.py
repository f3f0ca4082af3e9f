"""Orderly handover from the primary to its replica, for a promotion or a shutdown.

The primary stops admitting writes, waits until the started ones are decided, and then reports its
final log position. A handover requires a replica that is in step.
"""

from secure_store.core.replication.effects import Effects
from secure_store.core.replication.messages import HandoverReady, HandoverRejected
from secure_store.core.replication.pair import (
    HANDOVER_TIMEOUT_MS,
    REPLICA_WAIT_MS,
    PairState,
    Phase,
    reject_held,
    send,
)


def on_handover_request(state: PairState, effects: Effects, now_ms: int) -> None:
    """Start a handover at the replica's request, provided that the replica is in step."""
    if state.session is None or state.session.phase is not Phase.LIVE or not state.is_primary:
        send(state, effects, HandoverRejected("The replica is not in step"), now_ms)
        return
    begin_handover(state, effects, now_ms)


def begin_handover(state: PairState, effects: Effects, now_ms: int) -> None:
    """Stop admitting writes, and report the final position once all started writes are decided."""
    state.handing_over = True
    state.failover.claim_after_ms = now_ms + HANDOVER_TIMEOUT_MS + REPLICA_WAIT_MS
    reject_held(state, effects, "The primary is handing over", not_primary=False)
    finish_handover(state, effects, now_ms)


def finish_handover(state: PairState, effects: Effects, now_ms: int) -> None:
    """Send the final position, once the replica has acknowledged the whole log.

    A faulty disk may never complete the started writes, so it is then enough to have sent them. The
    replica stores them before its new epoch, and their outcome is reported as unknown.
    """
    session = state.session
    if session is None or session.phase is not Phase.LIVE or session.handover_sent:
        return
    is_decided = state.visible_seq == state.last.seq and session.acked_visible_seq == state.last.seq
    if is_decided or (state.disk.fault and session.next_seq > state.last.seq):
        session.handover_sent = True
        send(state, effects, HandoverReady(state.last, state.shutdown_request is not None), now_ms)


def on_shutdown(state: PairState, effects: Effects, request: int, now_ms: int) -> None:
    """Hand over before stopping if the replica is in step. Otherwise stop immediately."""
    session = state.session
    if state.is_primary and session is not None and session.phase is Phase.LIVE:
        state.shutdown_request = request
        begin_handover(state, effects, now_ms)
    else:
        effects.shutdown_ready.append(request)


def on_handover_ack(state: PairState, effects: Effects) -> None:
    """Let a pending shutdown proceed, because the replica has stored the final position."""
    if state.shutdown_request is not None and state.handing_over:
        effects.shutdown_ready.append(state.shutdown_request)
        state.shutdown_request = None


def on_link_lost(state: PairState, effects: Effects) -> None:
    """Let a pending shutdown proceed, because no replica is left to hand over to."""
    if state.shutdown_request is not None:
        effects.shutdown_ready.append(state.shutdown_request)
        state.shutdown_request = None
