"""Automatic failover: the nodes' side of the protocol with the witness.

`witness.py` has the witness's side, and `lease.py` the rules that bind the primary.

**Enrollment.** The nodes rely only on the witness whose ID both have stored. The primary proposes a
witness when both nodes reach it, the replica is in step, and the witness is known to list no
replica. A proposal therefore does not arm failover. Until the replica has stored the ID, the
primary uses no witness at all. A witness that has lost its data has a new ID, so its verdicts count
only after a new enrollment. DESIGN.md has the safety argument.

**Arming.** When the replica is in step, the primary reports that to the witness.

**Failover.** When the lease that the replica has granted expires, the replica *claims* the next
epoch. The witness elects it if the witness's own lease has expired too, and the primary has not
withdrawn the replica.

The witness starts every epoch except a forced one, so two nodes never start the same epoch. A
replica claims its epoch after a planned handover too. So does a primary that has restarted or
handed over and then cannot reach its replica. Otherwise, a primary that restarted during a handover
could start the same epoch as its successor. The price is that `promote` needs the witness.

**Directories.** The witness lists only a directory that it has seen. If the replica connects with
another directory, the primary first has the witness withdraw the replica, and lists it again once
it reaches the witness. An empty replica therefore cannot join while the witness that lists its
predecessor is down.
"""

from secure_store.core.replication import handover, lease, primary, replica
from secure_store.core.replication.effects import Effects
from secure_store.core.replication.messages import LeaseGrant, Role
from secure_store.core.replication.pair import PairState, Phase, demote, end_session, save_state
from secure_store.core.replication.witness import (
    UNWRITABLE,
    Claim,
    Inquire,
    Outcome,
    Renew,
    Verdict,
    WitnessRecord,
    WitnessRequest,
)

CLAIM_INTERVAL_MS = 100


def tick(state: PairState, effects: Effects, now_ms: int) -> None:
    """Update the primary's report, and send the requests that are due."""
    if not state.uses_witness:
        return
    session = state.session
    if state.is_primary and session is not None and session.phase is not Phase.GREETING:
        if session.phase is Phase.LIVE:
            _update_report(state, effects, now_ms)
        if now_ms - state.failover.lease_requested_ms >= lease.RENEWAL_INTERVAL_MS:
            lease.request_replica_lease(state, effects, now_ms)
    contact_witness(state, effects, now_ms)


def contact_witness(state: PairState, effects: Effects, now_ms: int) -> None:
    """Send a request to the witness if one is due, or if the node has something new to report."""
    failover = state.failover
    if not failover.has_witness:
        return
    request = _build_request(state, now_ms)
    subject = (type(request), state.durable.epoch, state.durable.witness_revision)
    interval_ms = CLAIM_INTERVAL_MS if isinstance(request, Claim) else lease.RENEWAL_INTERVAL_MS
    if subject != failover.last_subject or now_ms - failover.witness_requested_ms >= interval_ms:
        failover.last_subject, failover.witness_requested_ms = subject, now_ms
        effects.witness.append(request)


def _build_request(state: PairState, now_ms: int) -> WitnessRequest:
    durable = state.durable
    if state.standing.suspension:
        return Inquire(now_ms)
    if _replica_may_claim(state, now_ms) or _primary_may_claim(state, now_ms):
        return Claim(
            now_ms,
            durable.witness_id,
            durable.cluster_id,
            durable.epoch,
            state.node_id,
            durable.witness_revision,
            is_primary=state.is_primary,
            handed_over=_has_been_handed_over(state),
            last_seq=state.last.seq,
        )
    # A restarted primary may have handed over in its previous run, so it must not take a lease
    # from the witness until the replica has confirmed that it still follows.
    if state.is_primary and state.confirmed and not durable.witness_pending:
        return Renew(
            now_ms,
            durable.witness_id,
            durable.cluster_id,
            durable.epoch,
            state.node_id,
            durable.witness_revision,
            durable.witness_replica,
            state.visible_seq,
        )
    return Inquire(now_ms)


# Enrollment and arming


def _update_report(state: PairState, effects: Effects, now_ms: int) -> None:
    """Propose another witness or arm failover. The replica must be in step."""
    desired, failover = state.desired, state.failover
    # The witness identifies the nodes by name, so nodes with the same name cannot use it.
    if desired.witness_pending or desired.peer_id == state.node_id:
        return
    witness_id = _usable_witness_id(state, now_ms)
    do_both_reach_it = bool(witness_id) and witness_id == failover.replica_witness_id
    if witness_id and (revision := _forgotten_revision(state)):
        save_state(state, effects, witness_revision=revision + 1)
    elif witness_id == desired.witness_id:
        if do_both_reach_it and desired.witness_replica != desired.peer_id:
            # The witness has now seen this replica's directory, and recognizes any earlier one.
            lease.report_replica(state, effects, desired.peer_id, failover_armed=True)
    # A primary without --witness proposes to use none. A witness that is merely unreachable stays.
    elif (do_both_reach_it and _lists_no_replica(state)) or not failover.has_witness:
        failover.witness_lease_until_ms = 0
        lease.report_replica(state, effects, "", witness_id=witness_id, witness_pending=True)


def _lists_no_replica(state: PairState) -> bool:
    """Return whether the witness has stored this primary's latest report, without a replica.

    Such a witness rejects every earlier report, so it elects no replica until the next report.
    """
    verdict, desired = state.failover.verdict, state.desired
    return verdict is not None and verdict.record == WitnessRecord(
        verdict.record.witness_id,
        desired.cluster_id,
        desired.epoch,
        state.node_id,
        desired.witness_revision,
    )


def _forgotten_revision(state: PairState) -> int:
    """Return the revision of a report that this primary has lost in a rollback, or 0.

    The witness rejects every report until the primary's revision exceeds it.
    """
    verdict, desired = state.failover.verdict, state.desired
    if verdict is None or verdict.record.epoch != desired.epoch:
        return 0
    return verdict.record.revision if verdict.record.revision > desired.witness_revision else 0


def _usable_witness_id(state: PairState, now_ms: int) -> str:
    """Return the ID of the witness, or "" if it does not respond or serves another cluster."""
    verdict = state.failover.recent_verdict(now_ms)
    if verdict is None or verdict.record.cluster_id not in ("", state.desired.cluster_id):
        return ""
    return verdict.record.witness_id


def on_lease_grant(state: PairState, effects: Effects, grant: LeaseGrant) -> None:
    """Extend the primary's lease, and complete an enrollment that the replica has stored."""
    failover, desired = state.failover, state.desired
    failover.replica_lease_until_ms = grant.sent_ms + lease.HELD_LEASE_MS
    failover.replica_witness_id = grant.reachable_witness_id
    if desired.witness_pending and grant.witness_id == desired.witness_id:
        # Release 0.8.0 proposed witnesses that could list the replica. An armed primary therefore
        # stays armed until the new witness has withdrawn the replica.
        is_armed = desired.failover_armed and bool(desired.witness_id)
        save_state(state, effects, witness_pending=False, failover_armed=is_armed)
        details = desired.witness_id or "none"
        effects.notes.append(("witness_agreed", f"the pair's witness is now {details}"))


# Verdicts


def on_verdict(state: PairState, effects: Effects, verdict: Verdict, now_ms: int) -> None:
    """Handle a response from the witness."""
    state.failover.verdict = verdict
    record, desired = verdict.record, state.desired
    if state.standing.suspension:
        return
    if desired.role is Role.UNJOINED:
        # If the witness already serves a cluster, this node has lost its data and must join that
        # cluster as a replica.
        if state.can_bootstrap and not record.cluster_id:
            primary.bootstrap(state, effects)
    elif (record.witness_id, record.cluster_id) != (desired.witness_id, desired.cluster_id):
        return
    elif state.is_primary:
        _on_verdict_as_primary(state, effects, verdict, now_ms)
    elif (
        verdict.outcome is Outcome.ELECTED
        and record.epoch == desired.epoch + 1
        # A primary that has reconnected since the claim may have resumed after a handover.
        and verdict.sent_ms > state.failover.followed_ms
        and _replica_may_claim(state, now_ms)
    ):
        if state.promoting is None:
            cause = "has stopped" if _has_been_handed_over(state) else "has lost its lease"
            effects.notes.append(("failover", f"the primary {desired.peer_id} {cause}"))
        replica.begin_promotion(state, effects, forced=False, revision=record.revision)


def _on_verdict_as_primary(
    state: PairState, effects: Effects, verdict: Verdict, now_ms: int
) -> None:
    record, desired = verdict.record, state.desired
    if state.persisting_promotion is not None:
        return
    is_elected = record.epoch == desired.epoch + 1 and record.primary_id == state.node_id
    if record.epoch > desired.epoch and not is_elected:  # The other node has taken over.
        demote(state, effects, record.epoch)
        end_session(state, effects, "replaced")
        handover.on_link_lost(state, effects)
    elif desired.witness_pending:
        return  # The primary relies on a witness only after the replica has stored its ID.
    elif is_elected:
        effects.notes.append(("failover", f"the replica {desired.peer_id} is unreachable"))
        replica.begin_promotion(state, effects, forced=False, revision=record.revision)
    elif verdict.outcome is Outcome.LEASED and record.epoch == desired.epoch:
        state.failover.witness_lease_until_ms = verdict.sent_ms + lease.HELD_LEASE_MS
        # The replica is withdrawn only if the witness has stored the latest report, and that
        # report names no replica. A verdict on an earlier report proves nothing.
        is_withdrawn = record.revision == desired.witness_revision and not desired.witness_replica
        if desired.failover_armed and is_withdrawn:
            save_state(state, effects, failover_armed=False)
            primary.tick(state, effects, now_ms)  # Let the waiting writes continue alone.


# Claims


def _has_been_handed_over(state: PairState) -> bool:
    """Return whether the primary has stopped serving in favor of this replica."""
    position = state.last
    return state.failover.handed_over or (
        state.durable.handover_position == position and state.desired.handover_position == position
    )


def _has_stored_witness(state: PairState) -> bool:
    """Return whether a witness's ID is durable and is not being changed."""
    witness_id = state.durable.witness_id
    return bool(witness_id) and witness_id == state.desired.witness_id


def _replica_may_claim(state: PairState, now_ms: int) -> bool:
    """Return whether this is a replica that is in step and has no outstanding lease."""
    durable, desired = state.durable, state.desired
    is_replica = durable.role is Role.REPLICA and desired.role is Role.REPLICA
    # The witness cannot know that a replica has lost its disk since it was listed.
    is_in_step = durable.confirmed_in_step and desired.confirmed_in_step
    # A slow sync can freeze the primary for longer than its lease. If this disk is slow too, a
    # failover would not help.
    claim_at_ms = state.failover.promised_until_ms + state.disk.patience_ms
    is_lease_over = now_ms >= claim_at_ms or _has_been_handed_over(state)
    return (
        is_replica
        and is_in_step
        and is_lease_over
        and _has_stored_witness(state)
        and not state.disk.is_damaged
    )


def _primary_may_claim(state: PairState, now_ms: int) -> bool:
    """Return whether this is a primary that has waited long enough for a silent replica.

    The replica may have records that this node lost in a restart, or may be about to take over, so
    the primary cannot continue alone in its current epoch.
    """
    return (
        state.is_primary
        and (state.handing_over or not state.confirmed)
        and now_ms >= state.failover.claim_after_ms
        and _has_stored_witness(state)
        and not state.is_unverified_copy
        and not (state.durable.witness_pending or state.conflict_reason or state.disk.is_damaged)
    )


# Status


def unready_reason(state: PairState, now_ms: int) -> str:
    """Return why the loss of the primary would not cause a failover now, or "" if it would."""
    desired = state.desired
    verdict = state.failover.recent_verdict(now_ms)
    if verdict is None:
        return "the witness does not respond"
    if verdict.reason == UNWRITABLE:
        return "the witness cannot write to its disk"
    record = verdict.record
    if desired.role is Role.UNJOINED:
        return "this node has no data, and waits for a primary that has it as its --replica"
    if record.cluster_id not in ("", desired.cluster_id):
        return f"the witness belongs to the cluster {record.cluster_id}"
    if desired.peer_id == state.node_id:
        return "both nodes have the same --id"
    session = state.session
    if state.is_primary:
        replica_id = desired.peer_id
        is_in_step = session is not None and session.phase is Phase.LIVE
    else:
        replica_id, is_in_step = state.node_id, desired.confirmed_in_step
    if not is_in_step:
        return "the replica is not in step"
    if record.witness_id != desired.witness_id and verdict.outcome is Outcome.REJECTED:
        return "the witness has an outdated record of this pair: start it with an empty directory"
    if record.witness_id != desired.witness_id or (
        state.is_primary and record.witness_id != state.failover.replica_witness_id
    ):
        return "the nodes do not both reach this witness"
    if (record.epoch, record.replica_id) != (desired.epoch, replica_id):
        return "the witness does not list the replica as in step"
    return ""
