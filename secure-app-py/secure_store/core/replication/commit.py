"""The commit rule, which determines when a write is decided (may be acknowledged and read)."""

from secure_store.core.replication.effects import Decided, Effects
from secure_store.core.replication.handover import finish_handover
from secure_store.core.replication.pair import PairState, trim_recent


def advance_commit(state: PairState, effects: Effects, now_ms: int) -> None:
    """Advance `visible_seq` and complete the writes that are now decided.

    While the in-step flag (see `pair.py`) is set or being changed, a write must be on both disks.
    Otherwise the primary's disk is enough.
    """
    if not state.is_primary:
        return
    replicated_seq = state.session.acked_visible_seq if state.session is not None else 0
    if not state.wants_replica or not (state.durable.in_step or state.desired.in_step):
        decided_seq = state.durable_seq
    else:
        # Records that were appended before the flag was set need only the primary's disk.
        unreplicated_limit = state.barrier_seq if state.desired.in_step else 0
        decided_seq = min(state.durable_seq, max(replicated_seq, unreplicated_limit))
    if decided_seq > state.visible_seq:
        state.visible_seq = decided_seq
        effects.visible = decided_seq
    while state.pending and state.pending[0].seq <= state.visible_seq:
        write = state.pending.popleft()
        degraded = state.wants_replica and write.seq > replicated_seq
        effects.done.append(Decided(write.request, write.seq, degraded))
    trim_recent(
        state, min(state.durable_seq, replicated_seq if state.in_step else state.durable_seq)
    )
    if state.handing_over:
        finish_handover(state, effects, now_ms)
