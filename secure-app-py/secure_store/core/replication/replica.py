"""The replica role: joining a primary, following its log and being promoted.

The reasons and notes below reach the audit log and HTTP error responses, so they keep their
released wording. "Out of turn" means that a message arrived in the wrong phase.

A former primary whose log has diverged saves its whole database as `quarantine-*.db`. It cannot
save only the difference, because the log may have been trimmed. Each `Hello` carries the primary's
last record at its promotion, so the copy shows which of its records the other node never had.
"""

from msgspec.structs import replace

from secure_store.core.replication.effects import (
    Effects,
    InstallSnapshot,
    PromotionResult,
    StageRows,
)
from secure_store.core.replication.messages import (
    Ack,
    Conflict,
    HandoverAck,
    HandoverReady,
    HandoverRequest,
    Hello,
    Mode,
    Promoted,
    Records,
    Reject,
    Role,
    SnapshotBegin,
    SnapshotRows,
    Tail,
    Welcome,
)
from secure_store.core.replication.pair import (
    BATCH_BYTES,
    BATCH_RECORDS,
    HANDOVER_TIMEOUT_MS,
    REPLICA_TIMED_OUT,
    REPLICA_WAIT_MS,
    Greeting,
    PairState,
    PendingPromotion,
    PersistingPromotion,
    Phase,
    Session,
    abandon_pending,
    append_records,
    demote,
    end_session,
    next_op_number,
    persist,
    reject_held,
    save_state,
    send,
    send_after,
    trim_recent,
)
from secure_store.core.replication.records import Record, follows

# Joining


def on_hello(state: PairState, effects: Effects, link: int, hello: Hello, now_ms: int) -> None:
    """Handle a `Hello`: follow the primary that sent it, or reject it with a reason."""
    desired = state.desired
    if desired.role is not state.durable.role:
        effects.close.append((link, "busy changing roles"))  # The peer reconnects shortly.
        return
    if desired.cluster_id not in ("", hello.cluster_id) or not hello.cluster_id:
        reject_hello(state, effects, link, Conflict.FOREIGN_CLUSTER)
    elif hello.epoch < desired.epoch:
        reject_hello(state, effects, link, Conflict.REPLACED)
    elif desired.role is Role.PRIMARY and hello.epoch == desired.epoch:
        reject_hello(state, effects, link, Conflict.TWO_PRIMARIES)
    else:
        follow(state, effects, link, hello, now_ms)


def reject_hello(state: PairState, effects: Effects, link: int, reason: Conflict) -> None:
    """Send a `Reject` and close the link."""
    effects.send.append((link, Reject(reason, state.desired.epoch)))
    effects.close.append((link, reason))
    # The peer retries five times per second, so log a reason only when it changes.
    if state.last_hello_rejection != reason:
        state.last_hello_rejection = reason
        # `turned_away` is the released audit action for a rejected primary.
        effects.notes.append(("turned_away", reason))


def follow(state: PairState, effects: Effects, link: int, hello: Hello, now_ms: int) -> None:
    """Become the replica of the primary that sent `hello`.

    `Welcome` is sent only after all state changes are durable, because the primary relies on them.
    """
    end_session(state, effects, "a newer link has replaced this one")
    state.last_hello_rejection = ""
    if state.promoting is not None:
        finish_promotion_request(state, effects, False, "The primary is back; ask again", now_ms)
    if state.desired.role is Role.PRIMARY:
        demote(state, effects, hello.epoch)
    reject_held(state, effects, "Not the primary", not_primary=True)
    desired = state.desired
    still_in_step = desired.confirmed_in_step and hello.in_step and hello.epoch == desired.epoch
    changes: dict[str, object] = {
        "role": Role.REPLICA,
        "cluster_id": hello.cluster_id,
        "epoch": hello.epoch,
        "epoch_start": hello.epoch_start,
        "mode": hello.mode,
        "confirmed_in_step": still_in_step,
        "handover_position": None,
        "peer_url": hello.url,
        "peer_id": hello.node_id,
    }
    if desired.first_copy_seq or (state.last.seq == 0 and hello.last.seq > 1):
        changes["first_copy_seq"] = hello.last.seq
    if desired.witness_id and hello.epoch != desired.epoch:
        # The new epoch may not continue the undecided end of this log, or use the same witness.
        changes |= {"visible_limit": state.visible_seq, "witness_id": ""}
    if any(getattr(state.desired, name) != value for name, value in changes.items()):
        save_state(state, effects, **changes)
    state.session = Session(link, False, now_ms, now_ms)
    state.has_caught_up &= still_in_step
    state.last_contact_ms = state.failover.followed_ms = now_ms
    state.failover.handed_over = False
    if state.in_flight:
        send_after(state, state.last_op_number, Greeting.WELCOME)
    else:
        send_welcome(state, effects, now_ms)


def send_welcome(state: PairState, effects: Effects, now_ms: int) -> None:
    """Complete the handshake and start following."""
    session = state.session
    if session is None:
        return
    session.phase = Phase.FOLLOWING
    desired = state.desired
    message = Welcome(
        state.node_id, desired.cluster_id, desired.epoch, state.last, state.url, state.log_id
    )
    send(state, effects, message, now_ms)


# Following


def on_records(state: PairState, effects: Effects, message: Records, now_ms: int) -> None:
    """Append records from the primary, or close the link if they do not continue the log."""
    session = state.session
    if session is None or session.phase is not Phase.FOLLOWING:
        end_session(state, effects, "Records out of turn")
        return
    records = message.records
    is_valid_epoch = message.epoch == state.desired.epoch and bool(records)
    is_valid_epoch = is_valid_epoch and records[-1].epoch <= message.epoch
    if not is_valid_epoch or not follows(state.desired.cluster_id, state.last, records):
        end_session(state, effects, "Records do not follow this node's log")
        return
    append_records(state, effects, records)
    on_primary_durable(state, effects, message.durable_seq, now_ms)


def on_primary_durable(state: PairState, effects: Effects, seq: int, now_ms: int) -> None:
    """Handle a report that the primary's log is durable up to `seq`.

    The primary sends this only after it has verified that our log is a prefix of its own.
    """
    session = state.session
    if session is None or session.phase is not Phase.FOLLOWING:
        return
    if state.desired.visible_limit is not None:
        save_state(state, effects, visible_limit=None)
    session.primary_durable_seq = max(session.primary_durable_seq, seq)
    advance_visible(state, effects)
    acknowledge(state, effects, now_ms)


def advance_visible(state: PairState, effects: Effects) -> None:
    """Make the records that are durable on both nodes visible to reads."""
    if state.session is None:
        return
    replicated_seq = min(state.durable_seq, state.session.primary_durable_seq)
    if replicated_seq > state.visible_seq:
        state.visible_seq = replicated_seq
        effects.visible = replicated_seq
        trim_recent(state, replicated_seq)
    if 0 < state.desired.first_copy_seq <= state.visible_seq:
        if state.desired.repair is not None:
            directory = state.desired.repair.directory
            details = f"the damaged database remains in {directory}"
            effects.notes.append(("repaired", details if directory else "all data has been copied"))
        save_state(state, effects, first_copy_seq=0, repair=None)


def acknowledge(state: PairState, effects: Effects, now_ms: int) -> None:
    """Send an `Ack` if it would let the primary make progress.

    The primary cannot decide records that are not yet on its own disk. The `Ack` for those is
    deferred until the primary reports its fsync.
    """
    session = state.session
    if session is None or session.phase is not Phase.FOLLOWING:
        return
    is_ahead = state.durable_seq > session.primary_durable_seq
    if is_ahead and state.visible_seq == session.acked_visible_seq:
        return
    if (state.durable_seq, state.visible_seq) != (session.acked_seq, session.acked_visible_seq):
        session.acked_seq, session.acked_visible_seq = state.durable_seq, state.visible_seq
        visible_seq = min(state.visible_seq, state.durable_seq)
        send(state, effects, Ack(state.durable_seq, visible_seq), now_ms)


def on_durable(state: PairState, effects: Effects, now_ms: int) -> None:
    """Handle a completed fsync."""
    advance_visible(state, effects)
    acknowledge(state, effects, now_ms)


def on_snapshot_begin(state: PairState, effects: Effects, message: SnapshotBegin) -> None:
    """Start receiving a snapshot."""
    session = state.session
    if session is None or session.phase is not Phase.FOLLOWING:
        end_session(state, effects, "Snapshot out of turn")
        return
    session.phase = Phase.INSTALLING
    session.staging = message
    session.rows_staged = 0
    persist(state, effects, StageRows(next_op_number(state), (), first=True))


def on_snapshot_rows(state: PairState, effects: Effects, message: SnapshotRows) -> None:
    """Stage the next rows of a snapshot."""
    session = state.session
    if session is None or session.phase is not Phase.INSTALLING:
        end_session(state, effects, "Snapshot out of turn")
        return
    session.rows_staged += len(message.rows)
    persist(state, effects, StageRows(next_op_number(state), message.rows, first=False))


def on_snapshot_end(state: PairState, effects: Effects, row_count: int) -> None:
    """Install a snapshot, provided that all of its rows have arrived."""
    session = state.session
    if session is None or session.staging is None or session.rows_staged != row_count:
        # Released text: some rows are missing.
        end_session(state, effects, "Snapshot is not whole")
        return
    begin = session.staging
    session.phase = Phase.FOLLOWING
    session.staging = None
    session.acked_seq = session.acked_visible_seq = -1  # -1 forces a new `Ack`.
    session.primary_durable_seq = begin.position.seq
    state.desired = replace(state.desired, visible_limit=None)
    state.last = begin.position
    state.durable_seq = state.visible_seq = state.restart_seq = 0
    state.recent.clear()
    state.recent_from = begin.position.seq + 1
    persist(state, effects, InstallSnapshot(next_op_number(state), begin, state.desired))
    effects.notes.append(("snapshot", f"installing the state at {begin.position.seq}"))


def send_tail(
    state: PairState, effects: Effects, records: tuple[Record, ...] | None, now_ms: int
) -> None:
    """Send the records that a restarted primary lacks, or close the link if they were trimmed."""
    if not records:
        # Only a rollback loses that many records. The rejection keeps the primary from claiming an
        # epoch.
        send(state, effects, Reject(Conflict.PRIMARY_BEHIND, state.desired.epoch), now_ms)
        end_session(state, effects, "The tail that was asked for is not kept")
        return
    size, count = 0, 0
    for record in records[:BATCH_RECORDS]:
        size += len(record.payload)
        if count and size > BATCH_BYTES:
            break
        count += 1
    send(state, effects, Tail(records[:count]), now_ms)


# Promotion


def promote(state: PairState, effects: Effects, request: int, force: bool, now_ms: int) -> None:
    """Handle a promotion request.

    Without `force`, the promotion succeeds only if this node has every write that the old primary
    may have acknowledged. With `force`, a primary that has lost both its replica and its witness
    stops waiting for them, and so does a primary whose data directory is an unverified copy.
    """
    reason = None
    desired = state.desired
    is_waiting = desired.failover_armed or desired.witness_pending or state.is_unverified_copy
    is_stranded = force and is_waiting and state.degraded
    if state.promoting is not None or state.persisting_promotion is not None:
        reason = "A promotion is already under way"
    elif desired.role is Role.PRIMARY and not is_stranded:
        reason = "This node is the primary"
    elif desired.role is Role.UNJOINED:
        reason = "This node has never had a primary"
    elif desired.repair is not None:
        reason = "This node is being repaired"
    elif state.standing.suspension and not force:
        reason = state.standing.suspension
    if reason is not None:
        effects.promotions.append(
            build_promotion_result(state, request, False, reason, now_ms, forced=force)
        )
        return
    state.promoting = PendingPromotion(request, force, now_ms + HANDOVER_TIMEOUT_MS)
    if is_stranded:
        begin_promotion(state, effects, forced=True)
    elif state.session is not None and state.session.phase is Phase.FOLLOWING:
        send(state, effects, HandoverRequest(), now_ms)
        if desired.witness_id:
            # An idle replica has timed no recent sync, which `promotion_grace_ms` needs.
            save_state(state, effects)
    else:
        promote_without_primary(state, effects, now_ms)


def promote_without_primary(state: PairState, effects: Effects, now_ms: int) -> None:
    """Accept or reject a pending promotion when the old primary does not hand over.

    The promotion is safe if the primary shut down cleanly at this node's last position. It is also
    safe in `strict` mode if the primary has confirmed that this node is in step (has every
    acknowledged write). In a pair with a witness, only the witness can approve the promotion.

    Because a promotion relies on `strict` mode, the replica must store a change of that mode before
    the primary leaves it. A rejected promotion closes the link, so that a primary that had stopped
    for it resumes.
    """
    if state.promoting is None:
        return
    _, force, deadline_ms = state.promoting
    desired = state.desired
    if desired.witness_id:
        # Until this time, `failover.py` may complete the promotion.
        if now_ms >= deadline_ms + state.disk.promotion_grace_ms:
            _promote_without_witness(state, effects, now_ms, force=force)
    elif (desired.handover_position is not None and desired.handover_position == state.last) or (
        desired.mode is Mode.STRICT and desired.confirmed_in_step
    ):
        begin_promotion(state, effects, forced=False)
    elif force:
        begin_promotion(state, effects, forced=True)
    else:
        reason = "The old primary may have acknowledged writes that this node lacks"
        finish_promotion_request(state, effects, False, reason, now_ms)


def _promote_without_witness(
    state: PairState, effects: Effects, now_ms: int, *, force: bool
) -> None:
    """Force or reject a pending promotion that the witness has not approved in time."""
    if force:
        begin_promotion(state, effects, forced=True)
        return
    verdict = state.failover.recent_verdict(now_ms)
    if verdict is None:
        reason = "Witness is not reached"
    else:
        reason = (
            verdict.reason or "The old primary may have acknowledged writes that this node lacks"
        )
    finish_promotion_request(state, effects, False, reason, now_ms)


def begin_promotion(
    state: PairState,
    effects: Effects,
    *,
    forced: bool,
    revision: int = 0,
    bypasses_witness: bool = False,
) -> None:
    """Persist the primary role and the next epoch.

    `revision` is that of the witness's record, if the witness has started the epoch. A forced
    promotion always bypasses the witness.
    """
    bypasses_witness = bypasses_witness or forced
    request = state.promoting.request if state.promoting is not None else None
    state.promoting = None
    state.persisting_promotion = PersistingPromotion(request, forced)
    if state.desired.role is Role.PRIMARY:
        end_session(state, effects, "this node starts a new epoch")
        abandon_pending(state, effects, REPLICA_TIMED_OUT)
    # Without the witness, skip an epoch, which the witness may have started for the other node.
    epoch = state.desired.epoch + (2 if bypasses_witness and state.uses_witness else 1)
    save_state(
        state,
        effects,
        role=Role.PRIMARY,
        epoch=epoch,
        epoch_start=state.last,
        mode=Mode.STRICT if state.target_mode is Mode.STRICT else state.desired.mode,
        in_step=False,
        confirmed_in_step=False,
        handover_position=None,
        visible_limit=None,
        first_copy_seq=0,
        witness_id="" if bypasses_witness else state.desired.witness_id,
        witness_pending=False,
        failover_armed=False,
        witness_replica="",
        witness_revision=revision,
    )


def on_promotion_durable(state: PairState, effects: Effects, now_ms: int) -> None:
    """Complete a promotion after the new epoch has become durable."""
    if state.persisting_promotion is None or state.durable.epoch != state.desired.epoch:
        return
    request, forced = state.persisting_promotion
    state.persisting_promotion = None
    state.wants_replica = bool(state.desired.peer_url)
    state.confirmed = True
    state.is_unverified_copy = False
    state.handing_over = state.failover.handed_over = False
    # After a failover, the other node is known to be unavailable, so writes do not wait for it.
    state.connect_deadline_ms = now_ms + (0 if request is None else REPLICA_WAIT_MS)
    send(state, effects, Promoted(state.desired.epoch), now_ms)
    end_session(state, effects, "this node has been promoted")
    effects.notes.append(("promoted", f"epoch {state.desired.epoch}, forced={forced}"))
    if request is not None:
        effects.promotions.append(
            build_promotion_result(state, request, True, "Promoted", now_ms, forced=forced)
        )


def finish_promotion_request(
    state: PairState, effects: Effects, ok: bool, reason: str, now_ms: int
) -> None:
    """Report the result of the pending promotion request, if there is one."""
    if state.promoting is not None:
        request, force, _ = state.promoting
        state.promoting = None
        if request is not None:
            effects.promotions.append(
                build_promotion_result(state, request, ok, reason, now_ms, forced=force)
            )


def build_promotion_result(
    state: PairState, request: int, ok: bool, reason: str, now_ms: int, *, forced: bool
) -> PromotionResult:
    """Build the result of a promotion request."""
    last_contact_ago_ms = None if state.last_contact_ms is None else now_ms - state.last_contact_ms
    return PromotionResult(
        request, ok, reason, state.desired.epoch, state.last.seq, last_contact_ago_ms, forced and ok
    )


def on_handover_ready(
    state: PairState, effects: Effects, message: HandoverReady, now_ms: int
) -> None:
    """Handle the primary's final position: promote this node, or store the position for later."""
    if state.session is None or state.session.phase is not Phase.FOLLOWING:
        return
    if message.last != state.last:
        # "Sealed" is the released term for a primary that has stopped for a handover.
        end_session(state, effects, "Sealed at a position that is not this node's")
    elif state.promoting is not None and state.desired.witness_id:
        state.failover.handed_over = True  # `failover.py` now claims the epoch from the witness.
    elif state.promoting is not None:
        begin_promotion(state, effects, forced=False)
    elif message.leaving:
        number = save_state(state, effects, handover_position=message.last)
        send_after(state, number, HandoverAck())
