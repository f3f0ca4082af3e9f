"""Log shipping from the primary to the replica.

A window limits the amount of unacknowledged data. When the replica has nearly caught up, the
primary sets the in-step flag (see `pair.py`).

The primary sets the in-step flag when the replica has almost caught up. It reports the replica as
in step once all earlier decided records are visible there. A replica that is behind the trimmed log
receives a snapshot.
"""

from secure_store.core.replication.admission import drain_held
from secure_store.core.replication.commit import advance_commit
from secure_store.core.replication.effects import Effects, Fetch, SendSnapshot
from secure_store.core.replication.messages import Ack, InStep, PrimaryDurable, Records
from secure_store.core.replication.pair import (
    BATCH_BYTES,
    BATCH_RECORDS,
    MAX_IN_STEP_LAG,
    WINDOW_BYTES,
    WINDOW_RECORDS,
    PairState,
    Phase,
    Session,
    end_session,
    save_state,
    send,
)
from secure_store.core.replication.records import Position, Record


def on_replica_confirmed(state: PairState, effects: Effects) -> None:
    """Resume after a restart, conflict or handover, because the replica follows this primary."""
    state.conflict_reason = ""
    state.confirmed = True
    state.handing_over = False


def start_catchup(
    state: PairState, effects: Effects, position: Position, now_ms: int, *, is_stored: bool = True
) -> None:
    """Start sending the records that follow `position`.

    `is_stored` is false after a snapshot. Nothing then counts as replicated until the replica has
    installed and acknowledged it, so writes do not wait for the installation.
    """
    session = state.session
    if session is None:
        return
    on_replica_confirmed(state, effects)
    session.phase = Phase.CATCHUP
    session.next_seq = position.seq + 1
    session.acked_seq = session.acked_visible_seq = position.seq if is_stored else 0
    session.progress_ms = now_ms
    # Send our durable position right away. The replica responds with its visible position.
    send(state, effects, PrimaryDurable(state.durable_seq), now_ms)
    update_in_step(state, effects, now_ms)
    send_records(state, effects, now_ms)


def start_snapshot(state: PairState, effects: Effects, *, set_aside: bool) -> None:
    """Start sending a snapshot.

    If `set_aside` is true, the replica first saves a quarantined copy of its database, because its
    log may have diverged in an older epoch.
    """
    session = state.session
    if session is not None:
        on_replica_confirmed(state, effects)
        session.phase = Phase.SNAPSHOT
        effects.snapshot.append(SendSnapshot(session.link, set_aside))


def on_snapshot_sent(state: PairState, effects: Effects, position: Position, now_ms: int) -> None:
    """Continue with the records that follow the snapshot."""
    if state.session is not None and state.session.phase is Phase.SNAPSHOT:
        start_catchup(state, effects, position, now_ms, is_stored=False)


def send_records(state: PairState, effects: Effects, now_ms: int) -> None:
    """Send as many records as the window allows.

    Records that are not yet durable are sent only while the in-step flag is set.
    """
    session = state.session
    if session is None or session.phase not in (Phase.CATCHUP, Phase.LIVE):
        return
    up_to_seq = state.last.seq if state.in_step else state.durable_seq
    while session.next_seq <= up_to_seq and window_is_open(session):
        batch = build_batch(state.recent, session.next_seq, up_to_seq)
        if not batch:
            if not session.fetching:
                session.fetching = True
                effects.fetch.append(Fetch(session.link, session.next_seq - 1, up_to_seq))
            return
        send_batch(state, effects, session, batch, now_ms)


def window_is_open(session: Session) -> bool:
    """Return whether more records may be sent. The window bounds memory if the replica is slow."""
    count = session.next_seq - session.acked_seq
    return count <= WINDOW_RECORDS and session.unacked_bytes <= WINDOW_BYTES


def send_batch(
    state: PairState, effects: Effects, session: Session, batch: tuple[Record, ...], now_ms: int
) -> None:
    """Send one batch and count it against the window."""
    size = sum(len(r.payload) for r in batch)
    session.unacked.append((batch[-1].seq, size))
    session.unacked_bytes += size
    session.next_seq = batch[-1].seq + 1
    send(state, effects, Records(state.desired.epoch, batch, state.durable_seq), now_ms)


def build_batch(recent: dict[int, Record], first_seq: int, limit: int) -> tuple[Record, ...]:
    """Return consecutive records from memory, or an empty tuple if `first_seq` is only on disk."""
    batch: list[Record] = []
    size = 0
    for seq in range(first_seq, min(limit, first_seq + BATCH_RECORDS - 1) + 1):
        record = recent.get(seq)
        if record is None or size > BATCH_BYTES:
            break
        batch.append(record)
        size += len(record.payload)
    return tuple(batch)


def on_fetched(
    state: PairState,
    effects: Effects,
    after_seq: int,
    records: tuple[Record, ...] | None,
    now_ms: int,
) -> None:
    """Send records that were read from disk."""
    session = state.session
    if session is None or session.phase not in (Phase.CATCHUP, Phase.LIVE):
        return
    session.fetching = False
    if after_seq + 1 != session.next_seq:
        return
    if records is None:  # The records were trimmed in the meantime.
        start_snapshot(state, effects, set_aside=False)
        return
    if records:  # If the result is empty, the next tick fetches again.
        send_batch(state, effects, session, records, now_ms)
        send_records(state, effects, now_ms)


def on_ack(state: PairState, effects: Effects, message: Ack, now_ms: int) -> None:
    """Handle an acknowledgment: advance the window and decide writes."""
    session = state.session
    if session is None or session.phase not in (Phase.CATCHUP, Phase.LIVE):
        return
    if message.durable_seq >= session.next_seq or message.visible_seq > message.durable_seq:
        # Released audit text: the replica has acknowledged records that it cannot have.
        end_session(state, effects, "Ack of what was never sent")
        return
    if message.durable_seq > session.acked_seq or message.visible_seq > session.acked_visible_seq:
        session.progress_ms = now_ms
    session.acked_seq = max(session.acked_seq, message.durable_seq)
    while session.unacked and session.unacked[0][0] <= session.acked_seq:
        session.unacked_bytes -= session.unacked.popleft()[1]
    session.acked_visible_seq = max(session.acked_visible_seq, message.visible_seq)
    update_in_step(state, effects, now_ms)
    advance_commit(state, effects, now_ms)
    send_records(state, effects, now_ms)


def update_in_step(state: PairState, effects: Effects, now_ms: int) -> None:
    """Set the in-step flag when the replica is close, and go live once the flag is durable."""
    session = state.session
    if session is None or session.phase not in (Phase.CATCHUP, Phase.LIVE):
        return
    is_near = state.last.seq - session.acked_seq <= MAX_IN_STEP_LAG
    # An overdue write must be admitted first. Otherwise it would clear the flag again.
    is_flag_clear = not (state.desired.in_step or state.durable.in_step)
    if is_flag_clear and is_near and not state.has_overdue_held_write(now_ms):
        state.barrier_seq = state.last.seq
        save_state(state, effects, in_step=True)
    # Every write that may have been acknowledged must be durable and visible on the replica before
    # the session goes live. The replica lacks writes that the primary acknowledged alone, and all
    # writes if it has lost its disk.
    acknowledged_seq = max(state.barrier_seq, state.visible_seq, state.restart_seq)
    is_caught_up = is_near and session.acked_visible_seq >= acknowledged_seq
    if state.in_step and session.phase is Phase.CATCHUP and is_caught_up:
        session.phase = Phase.LIVE
        effects.notes.append(("in_step", f"replica {state.desired.peer_id} is in step"))
        send(state, effects, InStep(), now_ms)
        drain_held(state, effects, now_ms)
