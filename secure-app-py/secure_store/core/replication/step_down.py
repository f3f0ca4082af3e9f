"""The ways in which a primary with a faulty disk passes its role to the replica.

Neither needs a witness, because the primary itself gives up the role.

**An offer.** While its disk is stalled, full or damaged, a primary sends `TakeoverOffer` to a
replica that is in step, and keeps serving as well as it can. The replica times one commit of its
own. If that is fast, the replica requests an ordinary handover (see `handover.py`). If both disks
are slow or full, the offer therefore has no effect.

**A resignation.** A primary that has found its database unusable has set it aside, and restarts as
an empty replica (see `storage/integrity/repair.py`). It does so only if the replica has every
acknowledged write. It sends `Resign` until the other node has started a new epoch.
"""

from secure_store.core.replication import failover, handover, replica
from secure_store.core.replication.effects import Effects
from secure_store.core.replication.messages import HandoverRequest, Resign, Role, TakeoverOffer
from secure_store.core.replication.pair import (
    HANDOVER_TIMEOUT_MS,
    DiskProbe,
    PairState,
    PendingPromotion,
    Phase,
    save_state,
    send,
)

OFFER_INTERVAL_MS = 500
MAX_PROBE_MS = 500  # A replica whose commit takes longer declines an offer.

# Offers


def offer_takeover(state: PairState, effects: Effects, now_ms: int) -> None:
    """Offer the primary role to the replica, if this disk is faulty and an offer is due."""
    session = state.session
    if not state.disk.fault or session is None or session.phase is not Phase.LIVE:
        return
    if state.handing_over:
        handover.finish_handover(state, effects, now_ms)
    elif now_ms >= session.next_offer_ms:
        session.next_offer_ms = now_ms + OFFER_INTERVAL_MS
        send(state, effects, TakeoverOffer(state.disk.fault), now_ms)


def on_offer(state: PairState, effects: Effects, offer: TakeoverOffer, now_ms: int) -> None:
    """Start timing a commit, if this replica could serve in place of the primary."""
    session = state.session
    if session is not None and session.probe is None and _can_take_over(state, now_ms):
        session.probe = DiskProbe(save_state(state, effects), now_ms, offer.reason)


def finish_probe(state: PairState, effects: Effects, number: int, now_ms: int) -> None:
    """Request the handover if the timed commit is among those up to `number`, and was fast."""
    session = state.session
    if session is None or session.probe is None or session.probe.op_number > number:
        return
    probe, session.probe = session.probe, None
    if now_ms - probe.started_ms <= MAX_PROBE_MS and _can_take_over(state, now_ms):
        state.promoting = PendingPromotion(None, False, now_ms + HANDOVER_TIMEOUT_MS)
        details = f"the primary {state.desired.peer_id} reports: {probe.reason}"
        effects.notes.append(("failover", details))
        send(state, effects, HandoverRequest(), now_ms)


def _can_take_over(state: PairState, now_ms: int) -> bool:
    disk = state.disk
    return (
        state.desired.confirmed_in_step
        and state.promoting is None
        and disk.has_spare_space
        and not disk.fault
        and disk.sync_delay_ms < MAX_PROBE_MS
        # Without the witness's consent, the handover would only stop the primary for a while.
        and not (state.desired.witness_id and failover.unready_reason(state, now_ms))
    )


# Resignations


def send_resignation(state: PairState, effects: Effects, link: int) -> None:
    """Send `Resign` on a link that this node has dialed, and close the link."""
    effects.send.append((link, Resign(state.desired.cluster_id, state.desired.epoch)))
    effects.close.append((link, "the former primary is damaged, and waits for a new one"))


def on_resign(state: PairState, effects: Effects, link: int, message: Resign) -> None:
    """Take over from a primary that has resigned, if this replica is in step with it."""
    effects.close.append((link, "the former primary is damaged, and waits for a new one"))
    desired = state.desired
    if (
        desired.role is Role.REPLICA
        and (desired.cluster_id, desired.epoch) == (message.cluster_id, message.epoch)
        and desired.confirmed_in_step
    ):
        effects.notes.append(("failover", f"the primary {desired.peer_id} is damaged"))
        # The former primary has durably forgotten its role and its witness, so it cannot compete
        # for an epoch, and the witness has nothing to decide.
        replica.begin_promotion(state, effects, forced=False, bypasses_witness=True)
