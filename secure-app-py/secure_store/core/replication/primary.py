"""The primary role: bootstrapping a cluster, appending writes and timing out the replica.

The rest of the role is in `admission.py`, `handshake.py`, `log_shipping.py`, `commit.py` and
`handover.py`. `pair.py` describes the protocol and defines its terms.

An empty node may have lost the data of a pair, so it bootstraps only in these cases:

* It is the initial primary, and its replica has reported that it is empty too. If the pair has a
  witness, that must report no cluster either.
* It is the only node in `--peers`.
"""

from itertools import takewhile

from secure_store.core.replication.admission import drain_held
from secure_store.core.replication.commit import advance_commit
from secure_store.core.replication.effects import Effects
from secure_store.core.replication.lease import WITNESS_WAIT_MS, continue_alone
from secure_store.core.replication.log_shipping import send_records, update_in_step
from secure_store.core.replication.messages import Mode, PrimaryDurable, Role
from secure_store.core.replication.pair import (
    MAX_REPLICA_WAIT_MS,
    REPLICA_TIMED_OUT,
    REPLICA_WAIT_MS,
    PairState,
    PendingWrite,
    Phase,
    append_records,
    end_session,
    save_state,
    send,
)
from secure_store.core.replication.records import Record, next_record


def bootstrap(state: PairState, effects: Effects) -> None:
    """Create a new cluster with this node as its primary, and append the genesis record."""
    save_state(
        state,
        effects,
        role=Role.PRIMARY,
        cluster_id=state.fresh_cluster_id,
        epoch=1,
        mode=state.target_mode,
    )
    record = next_record(state.fresh_cluster_id, state.last, 1, state.genesis)
    append_records(state, effects, (record,))
    # `founded` is the released audit action for a bootstrap.
    effects.notes.append(("founded", f"cluster {state.fresh_cluster_id}"))


def append(
    state: PairState, effects: Effects, entries: tuple[tuple[int, bytes], ...], now_ms: int
) -> None:
    """Append one record for each (request, payload) pair of the admitted writes.

    `entries` may omit admitted writes, because a plan without changes needs no record.
    """
    last = state.last
    records: list[Record] = []
    for request, payload in entries:
        record = next_record(state.desired.cluster_id, last, state.desired.epoch, payload)
        last = record.position
        records.append(record)
        arrived_ms = state.admitted.pop(request, now_ms)
        state.pending.append(PendingWrite(request, record.seq, arrived_ms))
    state.admitted.clear()
    if records:
        append_records(state, effects, tuple(records))
        send_records(state, effects, now_ms)


def on_durable(state: PairState, effects: Effects, now_ms: int) -> None:
    """Handle a completed fsync: notify the replica, then decide, send and admit writes."""
    session = state.session
    if session is not None and session.phase in (Phase.CATCHUP, Phase.LIVE):
        send(state, effects, PrimaryDurable(state.durable_seq), now_ms)
    update_in_step(state, effects, now_ms)
    advance_commit(state, effects, now_ms)
    send_records(state, effects, now_ms)
    drain_held(state, effects, now_ms)


def tick(state: PairState, effects: Effects, now_ms: int) -> None:
    """Handle a timer tick, and time out writes that the replica has not acknowledged.

    In `available` mode, the primary continues alone. In `strict` mode, it reports the outcome of
    overdue writes as unknown.
    """
    # An overdue write may have postponed this at the last `Ack`. If that write has produced no
    # record, no other event would let the replica become ready.
    update_in_step(state, effects, now_ms)
    drain_held(state, effects, now_ms)
    send_records(state, effects, now_ms)
    if not (state.pending and state.in_step):
        return
    session = state.session
    if _replica_deadline_ms(state, state.pending[0]) > now_ms:
        return
    if session is not None and session.phase in (Phase.CATCHUP, Phase.LIVE):
        end_session(state, effects, "the replica does not answer")
    wait_ms = REPLICA_WAIT_MS
    if state.durable.mode is Mode.AVAILABLE and state.confirmed and not state.handing_over:
        if state.desired.witness_replica:
            state.failover.withdrawal_deadline_ms = now_ms + WITNESS_WAIT_MS
        if continue_alone(state, effects):
            return  # The pending writes are acknowledged once the cleared in-step flag is durable.
        if now_ms < state.failover.withdrawal_deadline_ms:
            return
        wait_ms += WITNESS_WAIT_MS
    overdue = list(takewhile(lambda w: w.arrived_ms + wait_ms <= now_ms, state.pending))
    for write in overdue:
        state.pending.popleft()
        effects.unknown.append((write.request, REPLICA_TIMED_OUT))


def _replica_deadline_ms(state: PairState, write: PendingWrite) -> int:
    """Return when a write stops waiting for the replica."""
    session = state.session
    if session is None:
        return write.arrived_ms + state.replica_wait_ms
    # The replica cannot acknowledge a record before this node's own sync has completed.
    wait_ms = state.replica_wait_ms + state.disk.commit_grace_ms
    deadline_ms = max(write.arrived_ms, session.progress_ms) + wait_ms
    was_stored_quickly = write.seq <= state.durable_seq and state.disk.slow_at_ms < write.arrived_ms
    if was_stored_quickly and state.durable.mode is Mode.AVAILABLE:
        return min(deadline_ms, write.arrived_ms + MAX_REPLICA_WAIT_MS)
    return deadline_ms
