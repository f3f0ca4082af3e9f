"""The node's readiness, replication status and gauges.

deploy/runbook.md gives the remedy for each message that does not state its own.
"""

from secure_store.clock import monotonic_ms
from secure_store.config import Config
from secure_store.core.replication.admission import NO_REPLICA, rejection_reason
from secure_store.core.replication.lease import holds_lease
from secure_store.core.replication.messages import Role
from secure_store.core.replication.pair import PairState, Phase
from secure_store.node.results import Availability

NOT_IN_STEP = "The replica is not in step, so new writes are stored on one disk only."
MISSING_REPLICA_FLAG = (
    "This node is a primary without a replica, although it was started with --primary. Restart it "
    "with --replica instead, and start the other node with --primary and an empty data directory."
)
AWAITING_PRIMARY = "waiting for the primary to connect and bring this replica up to date"
AWAITING_IN_STEP = "catching up with the primary: this replica is not in step yet"
# The texts that an ordinary restart causes in `/readyz`.
RESTART_EFFECTS = (
    NOT_IN_STEP,
    Availability.CATCHING_UP.value,
    Availability.WAITING.value,
    AWAITING_IN_STEP,
)
_FORCE = ("promote", "--force")


def availability(state: PairState, now_ms: int) -> Availability:
    """Return whether the node's data can be served."""
    if state.standing.suspension or state.conflict_reason:
        return Availability.CONFLICT
    role = state.desired.role
    if role is Role.PRIMARY:
        if state.is_unverified_copy:
            return Availability.UNVERIFIED
        if state.durable.role is Role.REPLICA and state.visible_seq < state.last.seq:
            return Availability.CATCHING_UP  # The promotion will make the whole log visible.
        return Availability.SERVING if holds_lease(state, now_ms) else Availability.NO_LEASE
    if role is Role.UNJOINED:
        return Availability.EMPTY
    if state.has_all_writes(now_ms):
        return Availability.SERVING
    is_catching_up = state.session is not None and not state.session.is_live
    return Availability.CATCHING_UP if is_catching_up else Availability.WAITING


def describe_availability(state: PairState, config: Config, now_ms: int) -> str:
    """Return the reason for a 503 from a node whose data cannot be served."""
    current = availability(state, now_ms)
    reason: str = current.value
    if state.can_bootstrap:
        return "waiting for the witness, which must confirm that the cluster is new"
    if current is Availability.EMPTY and config.initial_role is Role.UNJOINED:
        address = config.url.removeprefix("https://")
        return f"{reason}. If it is a new single node, restart it with --peers={address}"
    cause = explain_witness_change(state, config, now_ms)
    return f"{reason}. {cause}" if cause and current is Availability.NO_LEASE else reason


def explain_witness_change(state: PairState, config: Config, now_ms: int) -> str:
    """Return the cause and the remedy if a change of the witness blocks this primary, or ""."""
    if not state.degraded:
        return ""
    failover, desired = state.failover, state.desired
    if desired.witness_pending and not holds_lease(state, now_ms):
        return (
            "The replica was lost while the pair was changing its witness, so it may still take "
            f"over. Start the replica at {config.replica or desired.peer_url}. If that node is "
            f"lost, make sure that it is stopped, and run {config.online_command(*_FORCE)}"
        )
    verdict = failover.recent_verdict(now_ms)
    is_replaced = verdict is not None and verdict.record.witness_id != desired.witness_id
    if desired.failover_armed and (is_replaced or not failover.has_witness):
        return (
            "This primary needs its previous replica or its previous witness. If both of their "
            f"directories are lost, run {config.online_command(*_FORCE)}"
        )
    return ""


def explain_missing_replica(state: PairState, config: Config) -> str:
    """Return the remedy for a primary that rejects writes because it lacks its replica."""
    advice = "" if config.witness else ". To keep writing while a node is down, add a witness"
    return (
        "This primary accepts no write or revocation without its replica. Start the replica at "
        f"{config.replica or state.desired.peer_url}. If that node's data is lost, an empty "
        f"replacement restores writes{advice}"
    )


def not_ready_reason(state: PairState, config: Config, audit_failure: str | None) -> str | None:
    """Return the reason why the node cannot serve requests, or None if it is ready."""
    now_ms = monotonic_ms()
    if audit_failure is not None:
        return f"audit log: {audit_failure}"
    match state.desired.role:
        case Role.PRIMARY:
            if not state.is_primary:
                return "starting"
            if state.is_unverified_copy:
                return state.conflict_reason or Availability.UNVERIFIED.value
            if reason := rejection_reason(state, now_ms):
                return reason
            if state.degraded and now_ms < state.connect_deadline_ms:
                return "connecting to the replica"
        case Role.REPLICA if state.visible_seq == 0:
            return "no data has been received from the primary yet"
        case _:
            return describe_availability(state, config, now_ms) or None
    return None


def rejoin_reason(state: PairState, config: Config, now_ms: int) -> str | None:
    """Return why a replica that serves reads should not receive a load balancer's clients yet.

    The primary would not hand over to this replica. Even in strict mode, it may have continued with
    a replacement for this replica.

    A node that listens on a loopback address does not wait for its primary to connect, so a local
    script can start the replica first and wait for it. A refused connection to the primary would
    not justify that on a network, because an outdated DNS record can lead to another machine.
    """
    if state.desired.role is not Role.REPLICA or state.has_caught_up:
        return None
    if state.session is not None:
        return AWAITING_IN_STEP
    if config.addr.is_loopback or now_ms >= state.rejoin_deadline_ms:
        return None
    remaining_s = (state.rejoin_deadline_ms - now_ms + 999) // 1000
    return f"{AWAITING_PRIMARY}, for at most {remaining_s} s more"


def readiness_warnings(
    state: PairState, config: Config, now_ms: int, *, rejects_links: bool
) -> list[str]:
    """Return the problems of the pair that do not stop this node from serving requests.

    `rejects_links` means that this node stays disconnected because of its own disk.
    """
    if state.desired.role is Role.REPLICA and state.session is None:
        if rejects_links:
            return ["This replica stays disconnected from the primary until its own disk recovers."]
        return [
            f"This replica cannot reach the primary {state.desired.peer_id}, so writes fail. "
            "Start the primary, or promote this node if the primary is lost: "
            f"run {config.online_command(*_FORCE)}."
        ]
    if state.degraded and not rejection_reason(state, now_ms):
        return [NOT_IN_STEP]
    if cause := explain_witness_change(state, config, now_ms):
        return [f"{cause}."]
    if state.degraded and rejection_reason(state, now_ms).startswith(NO_REPLICA):
        return [f"{explain_missing_replica(state, config)}."]
    if lacks_replica_flag(state, config):
        return [MISSING_REPLICA_FLAG]
    return []


def lacks_replica_flag(state: PairState, config: Config) -> bool:
    """Return whether a primary without a peer has a replica's flags, as after a restore."""
    is_alone = state.desired.role is Role.PRIMARY and not state.wants_replica
    return is_alone and config.primary is not None


def replication(state: PairState, config: Config, disconnect_reason: str) -> dict[str, object]:
    """Return the body of `GET /replication`. `disconnect_reason` is "" while connected.

    `api.reference.responses.Replication` describes the fields.
    """
    session = state.session
    desired = state.desired
    last_contact_ms = state.last_contact_ms
    body: dict[str, object] = {
        "role": desired.role.value,
        "cluster_id": desired.cluster_id,
        "epoch": desired.epoch,
        "mode": desired.mode.value,
        "in_step": desired.in_step if desired.role is Role.PRIMARY else desired.confirmed_in_step,
        "degraded": state.degraded,
        "last_seq": state.last.seq,
        "durable_seq": state.durable_seq,
        "shown_seq": state.visible_seq,
        "link": session.phase.value if session is not None else "down",
        "last_contact_ms_ago": (
            None if last_contact_ms is None else monotonic_ms() - last_contact_ms
        ),
        "peer": {"id": desired.peer_id, "url": desired.peer_url or config.replica or ""},
        "refused": state.standing.suspension or state.conflict_reason or None,
        "apart": disconnect_reason or None,
        "sealed": state.handing_over or desired.handover_position is not None,
    }
    if desired.role is Role.PRIMARY and session is not None:
        is_sending_records = session.phase in (Phase.CATCHUP, Phase.LIVE)
        body["replica_lag"] = state.last.seq - session.acked_seq if is_sending_records else None
    return body


def gauges(state: PairState, now_ms: int) -> dict[str, int]:
    """Return the gauges that describe the replication state."""
    return {
        "last_seq": state.last.seq,
        "shown_seq": state.visible_seq,
        "epoch": state.desired.epoch,
        # A primary without a lease serves no requests, and may have been replaced.
        "is_primary": int(state.is_primary and holds_lease(state, now_ms)),
        "degraded": int(state.degraded),
        "link_up": int(state.session is not None),
        "waiting_writes": len(state.held) + len(state.pending),
    }
