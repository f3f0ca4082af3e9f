"""The replication state of one node, and the operations that both roles use.

The primary appends records to a log, and the replica stores a copy. A record is *decided* when the
primary may acknowledge it, and only decided records are *visible* to reads. The primary stores a
durable *in-step flag* that determines the commit rule:

* **Flag set.** A record is decided when it is on both disks. The primary may send a record before
  its own fsync, so that both fsyncs run in parallel. If the primary restarts with the flag set, it
  accepts no write until it has reached the replica and recovered the records that only the replica
  has.
* **Flag clear.** A record is decided when it is on the primary's disk. The primary sends only
  durable records, so the replica is never ahead of it.

A change of the flag is durable before anything relies on it. The cleared flag is durable before the
primary first acknowledges alone, and the set flag before it first sends a record early. This rule
prevents the log from forking within an epoch.

Each promotion starts a new *epoch*. A primary that sees a higher epoch becomes a replica, and
quarantines any data beyond the common history.

The entry point is `machine.step()`. `primary.py` and `replica.py` implement the two roles,
`failover.py` adds automatic promotion with a witness, and `invariants.py` lists the invariants. The
state machine is deterministic, and it receives the monotonic time as `now_ms`.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

import msgspec

from secure_store.core.effects import (
    AppendLog,
    DurableState,
    Effects,
    InstallSnapshot,
    PersistOp,
    Rejected,
    SaveState,
    StageRows,
)
from secure_store.core.messages import Message, Mode, Role, SnapshotBegin
from secure_store.core.records import Position, Record
from secure_store.core.witness import Verdict

REPLICA_WAIT_MS = 1_000  # How long a write waits for the replica, counted from its arrival.
HEARTBEAT_INTERVAL_MS = 250
LINK_TIMEOUT_MS = 1_500  # A link is closed after this long without a message.
HANDOVER_TIMEOUT_MS = 2_000  # How long a promotion waits for the old primary to hand over.
WINDOW_RECORDS = 4_096  # Maximum number of records that are sent but not acknowledged.
WINDOW_BYTES = 16 << 20
BATCH_RECORDS = 256
BATCH_BYTES = 1 << 20
# The in-step flag may be set if the replica lags by at most this many records.
MAX_IN_STEP_LAG = 256
MAX_WAITING_WRITES = 10_000  # Maximum number of held and undecided writes.


class Phase(Enum):
    """The phase of a session.

    `FOLLOWING` and `INSTALLING` apply to the replica, and the others to the primary. The values
    appear as `link` in `GET /status`.
    """

    GREETING = "greeting"  # Waiting for the handshake to complete.
    LOOKING = "looking"  # Reading a log position from disk to compare the logs.
    TAIL = "tail"  # Recovering records that only the replica has.
    SNAPSHOT = "snapshot"  # Sending a snapshot.
    CATCHUP = "catchup"  # Sending the records that the replica is missing.
    LIVE = "live"  # The replica is in step.
    FOLLOWING = "following"  # Receiving records.
    INSTALLING = "installing"  # Receiving a snapshot.


@dataclass(slots=True)
class Session:
    """The protocol state of one link to the peer."""

    link: int
    dialed: bool  # Whether this node opened the link.
    received_ms: int
    sent_ms: int
    phase: Phase = Phase.GREETING
    peer_last: Position = field(default_factory=Position)
    next_seq: int = 0  # On the primary: the next record to send.
    acked_seq: int = 0  # The last record that is durable on the replica.
    acked_visible_seq: int = 0  # The last record that the replica knows to be on both disks.
    # (last sequence number, size in bytes) of each unacknowledged batch.
    unacked: deque[tuple[int, int]] = field(default_factory=deque)
    unacked_bytes: int = 0
    progress_ms: int = 0  # When the replica last acknowledged something new.
    fetching: bool = False  # Whether records for the replica are being read from disk.
    handover_sent: bool = False
    primary_durable_seq: int = 0  # On the replica: the last record that is durable on the primary.
    # On a replica that has fallen behind: the end of the primary's log when the link opened.
    catch_up_seq: int = 0
    rows_staged: int = 0
    staging: SnapshotBegin | None = None  # On the replica: the snapshot being received.


@dataclass(slots=True)
class PendingWrite:
    """A write that has been appended but is not decided yet."""

    request: int
    seq: int
    arrived_ms: int


class PendingPromotion(NamedTuple):
    """A promotion request that waits for the primary to hand over."""

    request: int
    force: bool
    deadline_ms: int


@dataclass(slots=True)
class FailoverState:
    """The volatile state of leases and of the exchange with the witness. See `failover.py`."""

    has_witness: bool = False  # True with --witness.
    verdict: Verdict | None = None  # The latest response from the witness.
    witness_requested_ms: int = 0
    last_subject: object = None  # What the latest request to the witness was about.
    # On the primary:
    replica_lease_until_ms: int = 0
    witness_lease_until_ms: int = 0
    lease_requested_ms: int = 0
    replica_witness_id: str = ""  # The witness that the replica reaches.
    claim_after_ms: int = 0  # When to stop waiting for the replica after a restart or a handover.
    # On the replica:
    promised_until_ms: int = 0  # When the lease that this node has granted expires.
    followed_ms: int = 0  # When a primary last connected.
    handed_over: bool = False  # The primary has stopped for a promotion request.

    def recent_verdict(self, now_ms: int) -> Verdict | None:
        """Return the latest verdict, or None if the witness has stopped responding."""
        if self.verdict is None or now_ms - self.verdict.sent_ms >= LINK_TIMEOUT_MS:
            return None
        return self.verdict


@dataclass(slots=True)
class PairState:
    """The complete state of one node's replication state machine.

    `visible_seq <= durable_seq <= last.seq` always holds. `pending` is ordered by sequence number
    and contains only records after `visible_seq`.
    """

    node_id: str
    url: str
    wants_replica: bool  # True with --replica, or if a peer is known from an earlier run.
    may_bootstrap: bool  # Whether a new node may start a cluster alone. False with --primary.
    requested_mode: Mode | None  # From --replication. None keeps the current mode.
    fresh_cluster_id: str  # Used only if this node bootstraps a cluster.
    genesis: bytes  # The payload of such a cluster's first record.
    durable: DurableState
    desired: DurableState  # The latest state submitted to the disk, which may not be durable yet.
    last: Position  # The last appended record.
    durable_seq: int
    visible_seq: int
    # False from a restart with the in-step flag set until the replica is reached.
    confirmed: bool = True
    restart_seq: int = 0  # The end of the log at a restart, if it may not be decided.
    connect_deadline_ms: int = 0  # Until this time, writes wait for a link to be established.
    barrier_seq: int = 0  # The last record appended before the in-step flag was set.
    handing_over: bool = False  # Whether the primary has stopped admitting writes for a handover.
    shutdown_request: int | None = None
    # If set, the nodes are incompatible and writes fail with this reason.
    conflict_reason: str = ""
    # The last reason sent in a `Reject`, to avoid logging it repeatedly.
    last_hello_rejection: str = ""
    session: Session | None = None
    last_contact_ms: int | None = None
    last_op_number: int = 0  # The number of the latest persist operation.
    in_flight: deque[PersistOp] = field(default_factory=deque)
    # Messages that wait for the disk, as (operation number, link, message). See `send_after`.
    after_persist: list[tuple[int, int, Message | None]] = field(default_factory=list)
    # Records that may not be on both disks yet.
    recent: dict[int, Record] = field(default_factory=dict)
    recent_from: int = 1  # The lowest sequence number that `recent` may contain.
    # Writes that wait for admission, as (request, arrived_ms).
    held: deque[tuple[int, int]] = field(default_factory=deque)
    # Arrival times of writes that are admitted but not yet appended.
    admitted: dict[int, int] = field(default_factory=dict)
    pending: deque[PendingWrite] = field(default_factory=deque)
    promoting: PendingPromotion | None = None
    # A promotion that waits for the disk, as (request, forced). A failover has no request.
    persisting_promotion: tuple[int | None, bool] | None = None
    failover: FailoverState = field(default_factory=FailoverState)

    @property
    def uses_witness(self) -> bool:
        """Whether a witness is configured, or the pair still relies on one from an earlier run."""
        desired = self.desired
        return self.failover.has_witness or bool(desired.witness_id) or desired.witness_pending

    @property
    def is_primary(self) -> bool:
        """Whether the primary role is durable and no role change is in flight."""
        return self.durable.role is Role.PRIMARY and self.desired.role is Role.PRIMARY

    @property
    def in_step(self) -> bool:
        """Whether the in-step flag is durable and is not being cleared."""
        return self.durable.in_step and self.desired.in_step

    @property
    def degraded(self) -> bool:
        """Whether this is a primary whose replica should be in step but is not."""
        live = self.session is not None and self.session.phase is Phase.LIVE
        return self.is_primary and self.wants_replica and not live

    def has_overdue_held_write(self, now_ms: int) -> bool:
        """Return whether the oldest held write has waited for `REPLICA_WAIT_MS`."""
        if not self.held:
            return False
        _, arrived_ms = self.held[0]
        return arrived_ms + REPLICA_WAIT_MS <= now_ms

    def has_unconfirmed_tail(self) -> bool:
        """Return whether the node has records from before a restart that may not be decided.

        This happens on a primary that had set the in-step flag, and on a replica with a witness.
        These records may have been visible before the restart. Reads of the keys that they touch
        must wait, because they could otherwise return older data.
        """
        return self.visible_seq < self.restart_seq

    def is_catching_up(self) -> bool:
        """Return whether this is a replica that knows that it lacks acknowledged writes."""
        desired, session = self.desired, self.session
        if desired.role is not Role.REPLICA:
            return False
        catch_up_seq = session.catch_up_seq if session is not None else 0
        return self.visible_seq < max(1, desired.first_copy_seq, catch_up_seq)


def persist(state: PairState, effects: Effects, op: PersistOp) -> int:
    """Submit a persist operation and return its number."""
    state.in_flight.append(op)
    effects.persist.append(op)
    return op.number


def next_op_number(state: PairState) -> int:
    """Allocate the number of the next persist operation."""
    state.last_op_number += 1
    return state.last_op_number


def save_state(state: PairState, effects: Effects, **changes: object) -> int:
    """Change fields of the durable state, and return the number of the persist operation."""
    state.desired = msgspec.structs.replace(state.desired, **changes)
    return persist(state, effects, SaveState(next_op_number(state), state.desired))


def append_records(state: PairState, effects: Effects, records: tuple[Record, ...]) -> int:
    """Append records that are known to follow `state.last`, and return the operation number."""
    for record in records:
        state.recent[record.seq] = record
    state.last = records[-1].position
    return persist(state, effects, AppendLog(next_op_number(state), records))


def send(state: PairState, effects: Effects, message: Message, now_ms: int) -> None:
    """Send a message on the current link, if there is one."""
    if state.session is not None:
        state.session.sent_ms = now_ms
        effects.send.append((state.session.link, message))


def send_after(state: PairState, number: int, message: Message | None) -> None:
    """Send a message on the current link once operation `number` is durable.

    None stands for the handshake message, which is built from the state at that time.
    """
    if state.session is not None:
        state.after_persist.append((number, state.session.link, message))


def complete_ops(state: PairState, number: int) -> list[PersistOp]:
    """Mark all persist operations up to `number` as durable, and return them."""
    completed: list[PersistOp] = []
    while state.in_flight and state.in_flight[0].number <= number:
        op = state.in_flight.popleft()
        completed.append(op)
        match op:
            case AppendLog(_, records):
                state.durable_seq = max(state.durable_seq, records[-1].seq)
            case SaveState(_, saved):
                state.durable = saved
            case InstallSnapshot(_, begin, saved):
                state.durable = saved
                state.durable_seq = begin.position.seq
            case StageRows():
                pass
    return completed


def end_session(state: PairState, effects: Effects, reason: str | None) -> None:
    """End the session. Close its link, unless `reason` is None because it is already closed."""
    if state.session is None:
        return
    if reason is not None:
        effects.close.append((state.session.link, reason))
    state.after_persist = [entry for entry in state.after_persist if entry[1] != state.session.link]
    state.session = None


def trim_recent(state: PairState, up_to_seq: int) -> None:
    """Drop records that are no longer needed from the in-memory cache."""
    while state.recent_from <= up_to_seq:
        state.recent.pop(state.recent_from, None)
        state.recent_from += 1


def reject_held(state: PairState, effects: Effects, reason: str, *, not_primary: bool) -> None:
    """Reject all held writes. They have not started, so clients can retry safely."""
    for request, _ in state.held:
        effects.reject.append(Rejected(request, reason, not_primary))
    state.held.clear()


def abandon_pending(state: PairState, effects: Effects, reason: str) -> None:
    """Report the outcome of all pending writes as unknown."""
    for write in state.pending:
        effects.unknown.append((write.request, reason))
    state.pending.clear()


def demote(state: PairState, effects: Effects, epoch: int) -> None:
    """Become a replica, because another node is the primary of a higher epoch.

    The undecided end of the log may have diverged, so it stays invisible.
    """
    effects.notes.append(("demoted", f"epoch {epoch} has another primary"))
    save_state(
        state,
        effects,
        role=Role.REPLICA,
        epoch=epoch,
        in_step=False,
        confirmed_in_step=False,
        handover_position=None,
        visible_limit=state.visible_seq,
        witness_id="",
        witness_pending=False,
        failover_armed=False,
        witness_replica="",
        witness_revision=0,
    )
    state.restart_seq = 0
    state.handing_over = False
    state.confirmed = True
    state.conflict_reason = ""
    reject_held(state, effects, "Not the primary", not_primary=True)
    abandon_pending(state, effects, "This node is no longer the primary")
