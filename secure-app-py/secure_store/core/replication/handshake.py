"""The primary's side of the handshake on a new peer connection.

The primary compares the two logs and recovers any records that it lost in a restart. It then starts
a catch-up or a snapshot, or concludes that the two nodes are incompatible.

The reasons and notes below reach the audit log and HTTP error responses, so they keep their
released wording. "Out of turn" means that a message arrived in the wrong phase.
"""

from secure_store.core.replication.effects import Effects, LookUp
from secure_store.core.replication.lease import request_replica_lease, withdraw_replica
from secure_store.core.replication.log_shipping import start_catchup, start_snapshot
from secure_store.core.replication.messages import (
    Conflict,
    Hello,
    TailRequest,
    Welcome,
)
from secure_store.core.replication.pair import (
    PairState,
    Phase,
    append_records,
    demote,
    end_session,
    reject_held,
    save_state,
    send,
)
from secure_store.core.replication.records import Position, Record, follows


def send_hello(state: PairState, effects: Effects, now_ms: int) -> None:
    """Start the handshake. The caller must wait until pending state changes are durable."""
    hello = Hello(
        state.node_id,
        state.durable.cluster_id,
        state.durable.epoch,
        state.last,
        state.target_mode,
        state.desired.in_step,
        state.url,
        state.durable.epoch_start,
    )
    send(state, effects, hello, now_ms)


def on_welcome(state: PairState, effects: Effects, message: Welcome, now_ms: int) -> None:
    """Handle the replica's response to `Hello`, and choose how to synchronize the replica."""
    session = state.session
    if session is None or session.phase is not Phase.GREETING:
        end_session(state, effects, "Welcome out of turn")
        return
    if message.epoch > state.desired.epoch:
        demote(state, effects, message.epoch)
        end_session(state, effects, "the peer is of a higher epoch")
        return
    if message.cluster_id not in ("", state.desired.cluster_id):
        mark_incompatible(state, effects, Conflict.FOREIGN_CLUSTER)
        return
    if state.desired.failover_armed and _is_another_replica(state, message):
        # The previous replica could still take over, and would lack what only this one receives.
        withdraw_replica(state, effects)
        end_session(state, effects, "the witness has not withdrawn the previous replica yet")
        return
    # This request precedes all records, so the replica knows the witness before it stores any.
    request_replica_lease(state, effects, now_ms)
    state.failover.replica_witness_id = ""
    session.peer_last = message.last
    changes: dict[str, object] = {}
    if message.url and message.url != state.desired.peer_url:
        changes["peer_url"] = message.url
    if message.node_id != state.desired.peer_id:
        changes["peer_id"] = message.node_id
    if state.uses_witness and message.log_id != state.desired.peer_log_id:
        changes["peer_log_id"] = message.log_id
    if state.desired.mode is not state.target_mode:
        changes["mode"] = state.target_mode  # The replica has already stored this mode.
    if changes:
        save_state(state, effects, **changes)
    replica_last = message.last
    if replica_last.seq > state.last.seq:
        if replica_last.epoch < state.desired.epoch:
            # The replica's extra records are from an older epoch, so it must quarantine them.
            start_snapshot(state, effects, set_aside=True)
        elif (state.in_step or state.is_unverified_copy) and not state.confirmed:
            # This primary has restarted, and may have lost records that it had already sent.
            session.phase = Phase.TAIL
            send(state, effects, TailRequest(state.last), now_ms)
        else:
            # The replica has records of this epoch that the primary lacks.
            mark_incompatible(state, effects, Conflict.PRIMARY_BEHIND)
    elif replica_last.seq == 0:
        start_catchup(state, effects, replica_last, now_ms)
    elif replica_last.seq in state.recent:
        compare_logs(state, effects, state.recent[replica_last.seq].position, now_ms)
    elif replica_last.seq == state.last.seq:
        compare_logs(state, effects, state.last, now_ms)
    else:
        session.phase = Phase.LOOKING
        effects.look_up.append(LookUp(session.link, replica_last.seq))


def _is_another_replica(state: PairState, message: Welcome) -> bool:
    """Return whether the sender is not the previous replica, or runs on another directory."""
    desired = state.desired
    return message.node_id != desired.peer_id or desired.peer_log_id not in ("", message.log_id)


def mark_incompatible(state: PairState, effects: Effects, reason: str) -> None:
    """Close the connection and reject writes until an operator resolves the conflict."""
    if state.conflict_reason != reason:
        effects.notes.append(("refused", reason))
    state.conflict_reason = reason
    end_session(state, effects, reason)
    reject_held(state, effects, reason, not_primary=False)


def compare_logs(
    state: PairState, effects: Effects, our_position: Position | None, now_ms: int
) -> None:
    """Compare the replica's last position with our record of the same sequence number.

    `our_position` is None if that record has been trimmed from the log.
    """
    session = state.session
    if session is None:
        return
    peer_position = session.peer_last
    if our_position == peer_position:
        start_catchup(state, effects, peer_position, now_ms)
    elif peer_position.epoch < state.desired.epoch:
        # A log that ends where this epoch has started is a prefix of ours, even if ours is trimmed.
        start_snapshot(state, effects, set_aside=peer_position != state.desired.epoch_start)
    elif our_position is None:
        start_snapshot(state, effects, set_aside=False)
    else:
        mark_incompatible(state, effects, "Histories of primary and replica differ")


def on_tail(state: PairState, effects: Effects, records: tuple[Record, ...], now_ms: int) -> None:
    """Append records that this primary sent to the replica but lost in a restart."""
    session = state.session
    if session is None or session.phase is not Phase.TAIL:
        end_session(state, effects, "Tail out of turn")
        return
    same_epoch = all(record.epoch == state.desired.epoch for record in records)
    if not records or not same_epoch or not follows(state.desired.cluster_id, state.last, records):
        mark_incompatible(state, effects, "Histories of primary and replica differ")
        return
    append_records(state, effects, records)
    # `took_over` is the released audit action for recovering records from the replica.
    effects.notes.append(("took_over", f"{len(records)} records that only the replica had"))
    if state.last.seq < session.peer_last.seq:
        send(state, effects, TailRequest(state.last), now_ms)
    else:
        start_catchup(state, effects, state.last, now_ms)
