"""The primary's lease, and the rule for continuing without the replica.

While failover is *armed*, the witness may list the replica as in step, so the replica may take
over. The primary must then observe two rules:

* It serves requests only while it holds a *lease* from the replica or from the witness. Each of
  them promises not to take part in a failover until its lease has expired.
* It acknowledges no write alone until the witness has withdrawn the replica, which disarms
  failover.

Acknowledged writes are safe whatever the clocks do, because they need the replica's disk or the
witness's consent. The lease only keeps a replaced primary from serving outdated reads. If a
clock stops, as when a machine is suspended, that primary may return stale values for up to 1.5 s
after it resumes.

A primary that is continuing alone cannot be replaced, so it needs no lease and survives the loss of
the witness too.
"""

from secure_store.core.replication.effects import Effects
from secure_store.core.replication.messages import LeaseGrant, LeaseRequest
from secure_store.core.replication.pair import PairState, save_state, send, send_after
from secure_store.core.replication.witness import LEASE_MS

NO_LEASE = "The primary has no lease"
RENEWAL_INTERVAL_MS = 250
# The primary counts a lease from the time of its request, and gives it up 10% early. This covers
# clocks whose rates differ by up to that much.
HELD_LEASE_MS = LEASE_MS * 9 // 10
WITNESS_WAIT_MS = 500  # How much longer a write waits if the witness must withdraw the replica.


def holds_lease(state: PairState, now_ms: int) -> bool:
    """Return whether the primary can be sure that no failover has replaced it."""
    if state.desired.witness_pending and (state.handing_over or not state.confirmed):
        return False  # A replica that has stored no witness takes over without any election.
    if not (state.durable.failover_armed or state.desired.failover_armed):
        return True
    failover = state.failover
    # After a handover, the replica takes over without waiting for the leases to expire.
    return not state.handing_over and (
        now_ms < failover.replica_lease_until_ms or now_ms < failover.witness_lease_until_ms
    )


def continue_alone(state: PairState, effects: Effects) -> bool:
    """Clear the in-step flag and return True, or return False if the witness must consent first."""
    if state.desired.failover_armed:
        withdraw_replica(state, effects)
        return False
    save_state(state, effects, in_step=False)
    return True


def withdraw_replica(state: PairState, effects: Effects) -> None:
    """Start reporting to the witness that the replica must not take over."""
    if state.desired.witness_replica:
        report_replica(state, effects, "")


def report_replica(state: PairState, effects: Effects, replica_id: str, **changes: object) -> None:
    """Store a new report for the witness, together with other `changes` of the durable state.

    The report is sent once it is durable. Its revision keeps a delayed earlier report from
    overwriting it.
    """
    revision = state.desired.witness_revision + 1
    save_state(state, effects, witness_replica=replica_id, witness_revision=revision, **changes)


def request_replica_lease(state: PairState, effects: Effects, now_ms: int) -> None:
    """Request a lease from the replica, unless this pair has no witness."""
    if state.uses_witness:
        state.failover.lease_requested_ms = now_ms
        send(state, effects, LeaseRequest(now_ms, state.durable.witness_id), now_ms)


def on_lease_request(
    state: PairState, effects: Effects, request: LeaseRequest, now_ms: int
) -> None:
    """Grant a lease as the replica, after storing which witness the primary uses."""
    failover = state.failover
    failover.promised_until_ms = now_ms + LEASE_MS
    if request.witness_id:
        failover.is_adding_witness = False
    if state.desired.witness_id != request.witness_id:
        save_state(state, effects, witness_id=request.witness_id)
    verdict = failover.recent_verdict(now_ms)
    reachable_witness_id = verdict.record.witness_id if verdict is not None else ""
    grant = LeaseGrant(request.sent_ms, request.witness_id, reachable_witness_id)
    if state.durable.witness_id == request.witness_id:
        send(state, effects, grant, now_ms)
    else:
        send_after(state, state.last_op_number, grant)
