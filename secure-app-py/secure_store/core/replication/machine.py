"""Entry points of the replication state machine: `start` and `step`.

See `pair.py` for a description of the protocol. The reasons for closing a link are sent to the peer
and written to the audit log, so they keep their released wording.
"""

from typing import assert_never

from secure_store.core.replication import (
    admission,
    failover,
    handover,
    handshake,
    lease,
    log_shipping,
    primary,
    replica,
    standing,
    step_down,
    unverified_copy,
)
from secure_store.core.replication.effects import (
    DiskChanged,
    DurableState,
    Effects,
    Event,
    Fetch,
    Fetched,
    InstallSnapshot,
    LinkDown,
    LinkUp,
    LookedUp,
    Persisted,
    Promote,
    Received,
    Rejected,
    Shutdown,
    SnapshotSent,
    Standing,
    StandingChanged,
    Tick,
    VerdictReceived,
    WritesArrived,
    WritesPlanned,
)
from secure_store.core.replication.messages import (
    Ack,
    Conflict,
    HandoverAck,
    HandoverReady,
    HandoverRejected,
    HandoverRequest,
    Hello,
    InStep,
    LeaseGrant,
    LeaseRequest,
    Message,
    Mode,
    Ping,
    PrimaryDurable,
    Promoted,
    Records,
    Reject,
    Resign,
    Role,
    SnapshotBegin,
    SnapshotEnd,
    SnapshotRows,
    Tail,
    TailRequest,
    TakeoverOffer,
    Welcome,
)
from secure_store.core.replication.pair import (
    BATCH_RECORDS,
    HEARTBEAT_INTERVAL_MS,
    LINK_TIMEOUT_MS,
    REJOIN_WAIT_MS,
    REPLICA_WAIT_MS,
    FailoverState,
    Greeting,
    PairState,
    Phase,
    Session,
    complete_ops,
    demote,
    discard_session,
    end_session,
    save_state,
    send,
    send_after,
)
from secure_store.core.replication.records import Position
from secure_store.core.replication.witness import LEASE_MS


def start(
    *,
    node_id: str,
    url: str,
    durable: DurableState,
    last: Position,
    visible_seq: int,
    has_replica_flag: bool,
    may_bootstrap: bool,
    requested_mode: Mode | None,
    fresh_cluster_id: str,
    genesis: bytes,
    now_ms: int,
    has_witness: bool = False,
    is_copy: bool = False,
    initial_standing: Standing | None = None,
    log_id: str = "",
) -> tuple[PairState, Effects]:
    """Build a node's initial state from its stored data, and return it with the startup effects.

    `visible_seq` is the last record that the database knows to be decided. `may_bootstrap` lets an
    empty node start a cluster without a replica. `is_copy` is true if the data directory is a copy.
    """
    state = PairState(
        node_id=node_id,
        url=url,
        wants_replica=has_replica_flag or bool(durable.peer_url),
        may_bootstrap=may_bootstrap or has_replica_flag,
        requested_mode=requested_mode,
        fresh_cluster_id=fresh_cluster_id,
        genesis=genesis,
        durable=durable,
        desired=durable,
        last=last,
        durable_seq=last.seq,
        visible_seq=visible_seq,
        log_id=log_id,
        recent_from=last.seq + 1,
        rejoin_deadline_ms=now_ms + REJOIN_WAIT_MS,
        # The previous run may have granted a lease a moment ago.
        failover=FailoverState(
            has_witness,
            is_adding_witness=has_witness and not durable.witness_id,
            promised_until_ms=now_ms + LEASE_MS,
            claim_after_ms=now_ms + LEASE_MS,
        ),
    )
    effects = Effects()
    if durable.role is not Role.UNJOINED:
        _restore_visibility(state)
        if is_copy and durable.peer_id:
            unverified_copy.start(state, effects)
    standing.on_change(state, effects, initial_standing or Standing())
    is_becoming_strict = state.target_mode is Mode.STRICT and durable.mode is not Mode.STRICT
    if durable.role is Role.PRIMARY and is_becoming_strict:
        # The mode must be durable before the replica learns of it.
        save_state(state, effects, mode=Mode.STRICT)
    if state.desired.role is Role.PRIMARY and state.wants_replica:
        state.connect_deadline_ms = now_ms + REPLICA_WAIT_MS
    effects.visible = state.visible_seq
    return state, effects


def _restore_visibility(state: PairState) -> None:
    """Make the stored log visible after a restart, unless its end may be undecided."""
    durable, last = state.durable, state.last
    if durable.role is Role.PRIMARY and durable.in_step:
        # The replica may lack the last records, or may have records that this node has lost.
        state.confirmed = False
        state.restart_seq = last.seq
    elif durable.role is Role.REPLICA and durable.witness_id and durable.visible_limit is None:
        # The primary may have started a new epoch without the last records.
        state.restart_seq = last.seq
    else:
        limit = last.seq if durable.visible_limit is None else durable.visible_limit
        state.visible_seq = max(state.visible_seq, min(last.seq, limit))


def step(state: PairState, event: Event) -> Effects:
    """Apply one event to `state`, and return the effects that the node must carry out."""
    effects = Effects()
    match event:  # The events of a write come first, because the cases are tried in order.
        case Received(link, message, now_ms):
            _on_message(state, effects, link, message, now_ms)
        case WritesArrived(requests, now_ms):
            _on_writes_arrived(state, effects, requests, now_ms)
        case WritesPlanned(entries, now_ms):
            primary.append(state, effects, entries, now_ms)
        case Persisted(number, now_ms):
            _on_persisted(state, effects, number, now_ms)
        case LinkUp(link, dialed, now_ms):
            _on_link_up(state, effects, link, dialed, now_ms)
        case LinkDown(link, now_ms):
            _on_link_down(state, effects, link, now_ms)
        case VerdictReceived(verdict, now_ms):
            failover.on_verdict(state, effects, verdict, now_ms)
        case Tick(now_ms):
            _on_tick(state, effects, now_ms)
        case DiskChanged(condition):
            state.disk = condition
        case StandingChanged():
            standing.on_change(state, effects, event.standing)
        case Fetched(link, after_seq, records, now_ms):
            if _is_current_link(state, link):
                if state.desired.role is Role.PRIMARY:
                    log_shipping.on_fetched(state, effects, after_seq, records, now_ms)
                else:
                    replica.send_tail(state, effects, records, now_ms)
        case LookedUp(link, _, position, now_ms):
            session = state.session
            if session and session.link == link and session.phase is Phase.LOOKING:
                handshake.compare_logs(state, effects, position, now_ms)
        case SnapshotSent(link, position, now_ms):
            if _is_current_link(state, link):
                log_shipping.on_snapshot_sent(state, effects, position, now_ms)
        case Promote(request, force, now_ms):
            replica.promote(state, effects, request, force, now_ms)
        case Shutdown(request, now_ms):
            handover.on_shutdown(state, effects, request, now_ms)
        case _:
            assert_never(event)
    if state.is_unverified_copy:
        unverified_copy.update(state)
    return effects


def _is_current_link(state: PairState, link: int) -> bool:
    return state.session is not None and state.session.link == link


def _on_writes_arrived(
    state: PairState, effects: Effects, requests: tuple[int, ...], now_ms: int
) -> None:
    if state.desired.role is not Role.PRIMARY:
        effects.reject += [Rejected(r, "Not the primary", not_primary=True) for r in requests]
        return
    admission.on_writes_arrived(state, effects, requests, now_ms)


def _on_persisted(state: PairState, effects: Effects, number: int, now_ms: int) -> None:
    previous = state.durable
    completed = complete_ops(state, number)
    if previous.in_step and not state.durable.in_step and state.is_primary:
        # Released audit text: the primary now acknowledges writes without its replica.
        effects.notes.append(("went_alone", f"after record {state.last.seq}: the replica is away"))
    for op in completed:
        if isinstance(op, InstallSnapshot):
            state.visible_seq = op.begin.position.seq
            effects.visible = state.visible_seq
            effects.reset = True
    if state.is_primary:
        replica.on_promotion_durable(state, effects, now_ms)
        primary.on_durable(state, effects, now_ms)
    elif state.desired.role is Role.REPLICA:
        replica.on_durable(state, effects, now_ms)
        step_down.finish_probe(state, effects, number, now_ms)
    if state.after_persist:
        _send_deferred(state, effects, number, now_ms)
    if state.durable is not previous:
        failover.contact_witness(state, effects, now_ms)


def _send_deferred(state: PairState, effects: Effects, number: int, now_ms: int) -> None:
    """Send the messages that waited for the persist operations up to `number`."""
    ready = [entry for entry in state.after_persist if entry.op_number <= number]
    state.after_persist = [entry for entry in state.after_persist if entry.op_number > number]
    for _, message in ready:
        if message is Greeting.HELLO:
            handshake.send_hello(state, effects, now_ms)
        elif message is Greeting.WELCOME:
            replica.send_welcome(state, effects, now_ms)
        else:
            send(state, effects, message, now_ms)


def _on_link_up(state: PairState, effects: Effects, link: int, dialed: bool, now_ms: int) -> None:
    if not dialed:
        return  # The dialing node sends Hello, which determines whether this link is used.
    if state.standing.suspension:
        effects.close.append((link, state.standing.suspension))
        return
    if state.desired.is_resigning:
        step_down.send_resignation(state, effects, link)
        return
    if state.desired.role is not Role.PRIMARY:
        effects.close.append((link, "this node is not the primary"))
        return
    end_session(state, effects, "a newer link has replaced this one")
    state.session = Session(link, True, now_ms, now_ms)
    state.connect_deadline_ms = max(state.connect_deadline_ms, now_ms + REPLICA_WAIT_MS)
    if state.in_flight:
        send_after(state, state.last_op_number, Greeting.HELLO)
    else:
        handshake.send_hello(state, effects, now_ms)


def _on_link_down(state: PairState, effects: Effects, link: int, now_ms: int) -> None:
    if not _is_current_link(state, link):
        return
    discard_session(state)
    if state.desired.role is Role.PRIMARY:
        handover.on_link_lost(state, effects)
    elif state.promoting is not None:
        replica.promote_without_primary(state, effects, now_ms)


def _on_tick(state: PairState, effects: Effects, now_ms: int) -> None:
    session = state.session
    # A handshake alone does not extend the wait, because a conflicting primary repeats it.
    is_receiving = session is not None and (session.primary_durable_seq or session.staging)
    if state.desired.role is not Role.REPLICA or (is_receiving and not state.has_caught_up):
        state.rejoin_deadline_ms = now_ms + REJOIN_WAIT_MS
    if session is not None:
        # During the greeting, the peer sends nothing until its state is durable.
        if now_ms - session.received_ms >= LINK_TIMEOUT_MS + state.disk.commit_grace_ms:
            end_session(state, effects, "nothing was heard on this link")
            if state.desired.role is Role.PRIMARY:
                handover.on_link_lost(state, effects)
        elif (
            now_ms - session.sent_ms >= HEARTBEAT_INTERVAL_MS
            and session.phase is not Phase.GREETING
        ):
            send(state, effects, Ping(), now_ms)
    if state.promoting is not None and (
        now_ms >= state.promoting.deadline_ms or state.session is None
    ):
        _retry_promotion(state, effects, now_ms)
    if state.desired.role is Role.PRIMARY:
        primary.tick(state, effects, now_ms)
        step_down.offer_takeover(state, effects, now_ms)
    failover.tick(state, effects, now_ms)


def _retry_promotion(state: PairState, effects: Effects, now_ms: int) -> None:
    replica.promote_without_primary(state, effects, now_ms)
    if state.promoting is None and state.persisting_promotion is None:
        # The promotion was rejected. Closing the link lets the primary resume.
        end_session(state, effects, "the promotion was given up")


def _on_message(
    state: PairState, effects: Effects, link: int, message: Message, now_ms: int
) -> None:
    if state.standing.suspension:
        effects.close.append((link, state.standing.suspension))
        return
    if isinstance(message, Hello):
        replica.on_hello(state, effects, link, message, now_ms)
        return
    if isinstance(message, Resign):
        step_down.on_resign(state, effects, link, message)
        return
    session = state.session
    if session is None or session.link != link:
        effects.close.append((link, "this link is not in use"))
        return
    session.received_ms = now_ms
    state.last_contact_ms = now_ms
    if state.desired.role is Role.PRIMARY and session.dialed:
        _on_message_as_primary(state, effects, message, now_ms)
    elif state.desired.role is Role.REPLICA and not session.dialed:
        _on_message_as_replica(state, effects, session, message, now_ms)


def _on_message_as_primary(
    state: PairState, effects: Effects, message: Message, now_ms: int
) -> None:
    match message:
        case Ack():
            log_shipping.on_ack(state, effects, message, now_ms)
        case Welcome():
            handshake.on_welcome(state, effects, message, now_ms)
        case Reject(reason, epoch):
            if epoch > state.desired.epoch and reason is not Conflict.FOREIGN_CLUSTER:
                demote(state, effects, epoch)
                end_session(state, effects, "replaced")
            else:
                handshake.mark_incompatible(state, effects, reason)
        case LeaseGrant():
            failover.on_lease_grant(state, effects, message)
        case Tail(records):
            handshake.on_tail(state, effects, records, now_ms)
        case HandoverRequest():
            handover.on_handover_request(state, effects, now_ms)
        case HandoverAck():
            handover.on_handover_ack(state, effects)
        case Promoted(epoch):
            if epoch > state.desired.epoch:
                demote(state, effects, epoch)
            end_session(state, effects, "replaced")
        case Ping():
            pass
        case _:
            end_session(state, effects, "not for a primary")


def _on_message_as_replica(
    state: PairState, effects: Effects, session: Session, message: Message, now_ms: int
) -> None:
    match message:
        case Records():
            replica.on_records(state, effects, message, now_ms)
        case PrimaryDurable(seq):
            replica.on_primary_durable(state, effects, seq, now_ms)
        case InStep():
            state.has_caught_up = session.is_live = True
            save_state(state, effects, confirmed_in_step=True)
        case LeaseRequest():
            lease.on_lease_request(state, effects, message, now_ms)
        case TailRequest(after):
            effects.fetch.append(Fetch(session.link, after.seq, after.seq + BATCH_RECORDS))
        case SnapshotBegin():
            replica.on_snapshot_begin(state, effects, message)
        case SnapshotRows():
            replica.on_snapshot_rows(state, effects, message)
        case SnapshotEnd(row_count):
            replica.on_snapshot_end(state, effects, row_count)
        case TakeoverOffer():
            step_down.on_offer(state, effects, message, now_ms)
        case HandoverReady():
            replica.on_handover_ready(state, effects, message, now_ms)
            failover.contact_witness(state, effects, now_ms)
        case HandoverRejected():
            replica.promote_without_primary(state, effects, now_ms)
        case Ping():
            pass
        case _:
            end_session(state, effects, "not for a replica")
