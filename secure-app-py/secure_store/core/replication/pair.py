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
`failover.py` adds automatic promotion with a witness, `step_down.py` replaces a primary whose disk
is faulty, and `tests/store_support/invariants.py` lists the invariants. The state machine is
deterministic, and it receives the monotonic time as `now_ms`.
"""

from collections import deque
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

import msgspec

from secure_store.core.replication.effects import (
    AppendLog,
    DiskCondition,
    DurableState,
    Effects,
    InstallSnapshot,
    PersistOp,
    Rejected,
    SaveState,
    StageRows,
    Standing,
)
from secure_store.core.replication.messages import Message, Mode, Role, SnapshotBegin
from secure_store.core.replication.records import Position, Record
from secure_store.core.replication.witness import Verdict, WitnessRequest

REPLICA_WAIT_MS = 1_000  # How long a write waits for the replica, counted from its arrival.
MAX_REPLICA_WAIT_MS = 2_500  # The limit on all extensions of that wait, if this disk is fast.
HEARTBEAT_INTERVAL_MS = 250
LINK_TIMEOUT_MS = 1_500  # A link is closed after this long without a message.
HANDOVER_TIMEOUT_MS = 2_000  # How long a promotion waits for the old primary to hand over.
# How long a replica that has not caught up stays unready without its primary. Only the primary
# dials, so this must outlast a cached DNS record, which Kubernetes keeps for 30 s by default.
REJOIN_WAIT_MS = 60_000
WINDOW_RECORDS = 4_096  # Maximum number of records that are sent but not acknowledged.
WINDOW_BYTES = 16 << 20
BATCH_RECORDS = 256
BATCH_BYTES = 1 << 20
# The in-step flag may be set if the replica lags by at most this many records.
MAX_IN_STEP_LAG = 256
MAX_WAITING_WRITES = 10_000  # Maximum number of held and undecided writes.
REPLICA_TIMED_OUT = "Replica did not confirm in time"  # An `error` of the HTTP API.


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


class DiskProbe(NamedTuple):
    """A commit that a replica times before it accepts a `TakeoverOffer`."""

    op_number: int
    started_ms: int
    reason: str  # From the offer.


@dataclass(slots=True)
class Session:
    """The protocol state of one link to the peer. It is discarded when the link closes."""

    # The number of the link. An event that carries another number is about an earlier link.
    link: int
    # Whether this node opened the link. Only a primary dials, so this is also the node's side of
    # the session.
    dialed: bool
    # When the last message arrived. The link is closed `LINK_TIMEOUT_MS` later.
    received_ms: int
    # When the last message was sent. A `Ping` follows `HEARTBEAT_INTERVAL_MS` later.
    sent_ms: int
    # Invariant: the phase is `LIVE` only while `PairState.in_step` is true.
    phase: Phase = Phase.GREETING

    # On both nodes

    # The last record that is durable on the replica. The primary takes it from the handshake and
    # from each `Ack`, and resets it to 0 after sending a snapshot. The replica stores the value of
    # its latest `Ack`, or -1 to force a new `Ack` after a snapshot.
    acked_seq: int = 0
    # The last record that the replica knows to be on both disks, and therefore serves. It has the
    # same special values. While the in-step flag is set, this position decides records.
    acked_visible_seq: int = 0

    # On the primary

    # The end of the replica's log, as its `Welcome` reported it. It does not advance afterward.
    peer_last: Position = field(default_factory=Position)
    # The next record to send, or 0 before the catch-up starts.
    # Invariant: it exceeds `PairState.durable_seq + 1` only while the in-step flag is durable.
    next_seq: int = 0
    # The (last sequence number, payload bytes) of each unacknowledged batch, oldest first.
    unacked: deque[tuple[int, int]] = field(default_factory=deque)
    # The sum of the sizes in `unacked`. Sending pauses while it exceeds `WINDOW_BYTES`.
    unacked_bytes: int = 0
    # When the catch-up started or the replica last acknowledged something new. Pending writes time
    # out no sooner than `REPLICA_WAIT_MS` later, so a slow replica is not taken for a dead one.
    progress_ms: int = 0
    # Whether a `Fetch` is reading records for the replica from disk. At most one is outstanding.
    fetching: bool = False
    # Whether `HandoverReady` has been sent. It is sent at most once on a link.
    handover_sent: bool = False
    # The earliest time for the next `TakeoverOffer`, or 0 before the first.
    next_offer_ms: int = 0

    # On the replica

    # The last record that is durable on the primary, or 0 until the primary has verified that this
    # log is a prefix of its own. The replica makes no later record visible.
    primary_durable_seq: int = 0
    # Whether `InStep` has arrived on this link. The primary then acknowledges no write alone until
    # it has closed the link.
    is_live: bool = False
    # The snapshot that is being received. It is None unless the phase is `INSTALLING`.
    staging: SnapshotBegin | None = None
    # The number of rows received for `staging`. It must match the count in `SnapshotEnd`.
    rows_staged: int = 0
    # The commit that is being timed, or None. Further offers are ignored until it is durable.
    probe: DiskProbe | None = None


class PendingWrite(msgspec.Struct):
    """A write that has been appended but is not decided yet."""

    request: int
    seq: int  # The write's record.
    arrived_ms: int  # The write's timeout counts from here, so it includes the time spent held.


class PendingPromotion(NamedTuple):
    """A promotion request that waits for the primary to hand over, or for the witness."""

    request: int | None  # The operator's request, or None after a `TakeoverOffer`.
    force: bool  # Whether to promote this node even if acknowledged writes may be lost.
    deadline_ms: int  # When to stop waiting, and either force or reject the promotion.


class PersistingPromotion(NamedTuple):
    """A promotion whose new epoch is being written to disk."""

    request: int | None  # The operator's request. An automatic failover has none.
    forced: bool  # Whether the epoch started without the consent of the peer or the witness.


class Greeting(Enum):
    """A handshake message. It reports the durable state, so it is built only when it is sent."""

    HELLO = auto()
    WELCOME = auto()


class DeferredMessage(NamedTuple):
    """A message that must not be sent until a persist operation is durable."""

    op_number: int
    message: Message | Greeting


@dataclass(slots=True)
class FailoverState:
    """The volatile state of leases and of the exchange with the witness.

    `DurableState` has the stored part, and `failover.py` describes the protocol. All times are
    readings of this node's own monotonic clock.
    """

    # Whether the node was started with --witness. A pair can still rely on a witness without that
    # flag, until it has agreed to use none. See `PairState.uses_witness`.
    has_witness: bool = False
    # Whether the node was started with --witness, and knows of no witness that the pair had before.
    is_adding_witness: bool = False
    # The latest response from the witness, or None before the first. It may be old, or come from a
    # witness that the pair has not agreed on. `recent_verdict` checks its age.
    verdict: Verdict | None = None
    # When the latest request was sent to the witness.
    witness_requested_ms: int = 0
    # The (type, epoch, revision) of that request, or None before the first. A request that differs
    # in any of them is sent without waiting for the next interval.
    last_subject: tuple[type[WitnessRequest], int, int] | None = None

    # On the primary

    # When the lease from the replica expires, or 0 before the first grant. It is counted from the
    # time of the request, so it ends before the replica's `promised_until_ms`.
    replica_lease_until_ms: int = 0
    # The same for the lease from the witness. It is reset to 0 when the primary proposes another
    # witness. Either lease is enough to serve requests.
    witness_lease_until_ms: int = 0
    # When the latest `LeaseRequest` was sent to the replica.
    lease_requested_ms: int = 0
    # The witness that the replica reached at its latest `LeaseGrant`, or "" if it reached none.
    # The primary proposes a witness only if both nodes reach it.
    replica_witness_id: str = ""
    # When a primary that has restarted or begun a handover stops waiting for its replica, and
    # claims the next epoch itself. It has no meaning in other states.
    claim_after_ms: int = 0
    # Until when overdue writes wait for the witness to withdraw the replica, or 0 before the first.
    withdrawal_deadline_ms: int = 0

    # On the replica

    # When the lease that this node has granted expires. The replica claims no epoch before then,
    # unless the primary has handed over. A node starts with a full lease, because its previous run
    # may have granted one.
    promised_until_ms: int = 0
    # When a primary last connected, or 0 if none has. An election that was requested before then
    # is ignored, because that primary may have resumed.
    followed_ms: int = 0
    # Whether the primary has stopped at this node's last record for a promotion request. The next
    # `Hello` clears it. `DurableState.handover_position` is the equivalent for a shutdown.
    handed_over: bool = False

    def recent_verdict(self, now_ms: int) -> Verdict | None:
        """Return the latest verdict, or None if the witness has stopped responding."""
        if self.verdict is None or now_ms - self.verdict.sent_ms >= LINK_TIMEOUT_MS:
            return None
        return self.verdict


@dataclass(slots=True)
class PairState:
    """The complete state of one node's replication state machine.

    Only `durable` and the log survive a restart. `machine.start` derives the other fields from
    them and from the node's flags.
    """

    # Configuration

    node_id: str
    # The URL that this node advertises in the handshake.
    url: str
    # Whether the node is part of a pair: it has --replica, or a peer was known at its start or at
    # its promotion. If false, a primary decides records alone and is never degraded.
    wants_replica: bool
    # Whether the flags let an empty node start a cluster: it has --replica, or only itself in
    # --peers.
    may_bootstrap: bool
    # The value of --replication, or None. See `target_mode`.
    requested_mode: Mode | None
    # The ID and the first payload of the cluster that this node would bootstrap. Both are random,
    # so the node draws them in advance.
    fresh_cluster_id: str
    genesis: bytes

    # The stored state and the log

    # The state that is known to be on disk.
    durable: DurableState
    # The latest state submitted to the disk. It equals `durable` unless a change is in flight. A
    # crash may leave either one, so a rule that needs a stored value checks both.
    desired: DurableState
    # The last appended record, which may not be durable yet.
    # Invariant: `last.epoch <= desired.epoch`.
    last: Position
    # The last record on this node's disk. It is 0 while a snapshot is being installed.
    # Invariant: `visible_seq <= durable_seq <= last.seq`.
    durable_seq: int
    # The last record that reads may see. It falls only when a snapshot replaces the log, and is 0
    # while that snapshot is being installed.
    visible_seq: int

    # Recovery after a restart

    # False on a primary that has restarted with the in-step flag set, because the replica may have
    # records that the primary has lost. Such a primary admits no write. The field becomes true
    # when the replica follows again, or when the node starts a new epoch or is demoted.
    confirmed: bool = True
    # The end of the log at the start, if the node cannot know whether that record was decided, and
    # 0 otherwise. It has no effect once `visible_seq` has reached it. See `has_unconfirmed_tail`.
    restart_seq: int = 0
    # Whether the data directory is a copy that the other node has not confirmed yet. A primary
    # then starts with `confirmed` false, whatever its flag is. See `unverified_copy.py`.
    is_unverified_copy: bool = False
    # The latest state of the data directory. See `standing.py`.
    standing: Standing = field(default_factory=Standing)
    # The ID of this node's audit log. It distinguishes two directories that have had the same node
    # name, and unlike the directory's ID, it stays the same through a repair.
    log_id: str = ""

    # The readiness of a replica. No decision of the protocol depends on these fields.

    # Whether `InStep` has arrived in this run. A demotion clears it, and so does a `Hello` which
    # shows that the primary has continued alone. Unlike `DurableState.confirmed_in_step`, it does
    # not survive a restart, during which the primary may have continued alone.
    has_caught_up: bool = False
    # When a replica that has not caught up stops waiting for its primary. It is `REJOIN_WAIT_MS`
    # after the start, or after the last tick at which the node was no replica or was copying.
    rejoin_deadline_ms: int = 0

    # On the primary

    # While the in-step flag is clear, writes are held until this time, so that a replica that is
    # about to connect receives them. A start, a new link and a requested promotion extend it.
    connect_deadline_ms: int = 0
    # The last record appended before this run set the in-step flag, or 0 if it has not. Records up
    # to here need only the primary's disk, and the replica must have them before it is in step.
    barrier_seq: int = 0
    # Whether the primary has stopped admitting writes for a handover. Losing the link does not
    # clear it, because the replica may have taken over. The events that set `confirmed` clear it.
    handing_over: bool = False
    # The shutdown request that waits for `HandoverAck`, or None.
    shutdown_request: int | None = None
    # Why the two nodes are incompatible, or "" if they are not. Writes fail with this reason until
    # a replica follows this primary, or the primary is demoted.
    conflict_reason: str = ""

    # The link

    # The reason in the last `Reject` that this node sent, or "" once it follows a primary. It only
    # keeps a repeated rejection out of the log.
    last_hello_rejection: str = ""
    # The state of the current link, or None while the nodes are disconnected.
    session: Session | None = None
    # When the peer's last message arrived on any link, or None if none has in this run. It is only
    # reported, and no decision depends on it.
    last_contact_ms: int | None = None

    # Disk operations

    # The latest condition that the node has reported. It affects who serves, but never whether a
    # write is decided.
    disk: DiskCondition = field(default_factory=DiskCondition)
    # The number of the latest persist operation. Each run counts from 1.
    last_op_number: int = 0
    # The operations that are submitted but not durable yet, in the order of their numbers.
    in_flight: deque[PersistOp] = field(default_factory=deque)
    # The messages that wait for one of those operations. They are discarded with the session.
    after_persist: list[DeferredMessage] = field(default_factory=list)
    # The records that may not be on both disks yet, by sequence number. The primary sends these
    # from memory, and fetches older ones from disk.
    recent: dict[int, Record] = field(default_factory=dict)
    # The lowest sequence number that `recent` may contain.
    recent_from: int = 1

    # Client writes. Each moves from `held` through `admitted` to `pending`, and the three together
    # contain at most `MAX_WAITING_WRITES`.

    # The (request, arrived_ms) of writes that wait for admission, oldest first. They have not
    # started, so a client can safely retry one that is rejected.
    held: deque[tuple[int, int]] = field(default_factory=deque)
    # The arrival times of writes that the node is planning, by request.
    # Invariant: it is empty except between the `admit` effect and the `WritesPlanned` event.
    admitted: dict[int, int] = field(default_factory=dict)
    # The writes that wait for their record to be decided. A write that times out is removed, but
    # its record stays in the log. Invariant: the records are in order, and after `visible_seq`.
    pending: deque[PendingWrite] = field(default_factory=deque)

    # Promotion

    # The promotion while it waits for consent, or None.
    promoting: PendingPromotion | None = None
    # The promotion that waits for the disk, or None. A new request is rejected while either field
    # is set.
    persisting_promotion: PersistingPromotion | None = None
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
    def can_bootstrap(self) -> bool:
        """Whether this node is empty, and neither its flags nor its peer show another cluster."""
        return self.desired.role is Role.UNJOINED and self.may_bootstrap and self.standing.is_new

    @property
    def target_mode(self) -> Mode:
        """The mode in which this node runs the pair while it is the primary.

        Without a witness, nothing would keep a replica that has missed writes from taking over, so
        only the flag selects `available`. A pair that gains a witness switches to that mode, and
        one that already has a witness keeps its stored mode.
        """
        if self.requested_mode is not None:
            return self.requested_mode
        if not self.failover.has_witness:
            return Mode.STRICT
        return Mode.AVAILABLE if self.failover.is_adding_witness else self.desired.mode

    @property
    def in_step(self) -> bool:
        """Whether the in-step flag is durable and is not being cleared."""
        return self.durable.in_step and self.desired.in_step

    @property
    def degraded(self) -> bool:
        """Whether this is a primary whose replica should be in step but is not."""
        live = self.session is not None and self.session.phase is Phase.LIVE
        return self.is_primary and self.wants_replica and not live

    @property
    def needs_link(self) -> bool:
        """Whether this node dials the other one."""
        desired = self.desired
        return (desired.role is Role.PRIMARY and self.wants_replica) or desired.is_resigning

    @property
    def replica_wait_ms(self) -> int:
        """How long a write waits for the replica.

        An empty replica gets a snapshot only if the log is large or was trimmed. Such a copy takes
        seconds, so a primary that may continue alone does not wait for it.
        """
        session = self.session
        is_copying = (
            session is not None and session.phase is Phase.SNAPSHOT and session.peer_last.seq == 0
        )
        return 0 if is_copying and self.durable.mode is Mode.AVAILABLE else REPLICA_WAIT_MS

    def has_overdue_held_write(self, now_ms: int) -> bool:
        """Return whether the oldest held write has waited for `replica_wait_ms`."""
        if not self.held:
            return False
        _, arrived_ms = self.held[0]
        return arrived_ms + self.replica_wait_ms <= now_ms

    def has_unconfirmed_tail(self) -> bool:
        """Return whether the node has records from before a restart that may not be decided.

        This happens on a primary that had set the in-step flag, and on a replica with a witness.
        These records may have been visible before the restart. Reads of the keys that they touch
        must wait, because they could otherwise return older data.
        """
        return self.visible_seq < self.restart_seq

    def has_all_writes(self, now_ms: int) -> bool:
        """Return whether this replica can show every write that the primary has acknowledged.

        In `available` mode, the primary continues alone once a write has waited for
        `REPLICA_WAIT_MS`, which may be before this node has noticed a broken link.
        """
        desired, session = self.desired, self.session
        if self.is_unverified_copy or self.visible_seq < max(1, desired.first_copy_seq):
            return False
        if desired.mode is Mode.STRICT:
            return desired.confirmed_in_step
        is_live = session is not None and session.is_live
        return is_live and now_ms - (self.last_contact_ms or 0) < REPLICA_WAIT_MS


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


def send_after(state: PairState, number: int, message: Message | Greeting) -> None:
    """Send a message on the current link once operation `number` is durable."""
    if state.session is not None:
        state.after_persist.append(DeferredMessage(number, message))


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


def end_session(state: PairState, effects: Effects, reason: str) -> None:
    """Close the current link, if there is one, and discard its session."""
    if state.session is not None:
        effects.close.append((state.session.link, reason))
        discard_session(state)


def discard_session(state: PairState) -> None:
    """Discard the session of a closed link, and the messages that were deferred for it."""
    state.after_persist.clear()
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
    state.handing_over = state.has_caught_up = False
    state.confirmed = True
    state.conflict_reason = ""
    reject_held(state, effects, "Not the primary", not_primary=True)
    abandon_pending(state, effects, "This node is no longer the primary")
