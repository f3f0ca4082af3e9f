"""Events (inputs) and effects (outputs) of the replication state machine.

The node must carry out effects in this order:

1. `persist`: Submit the operations to the single writer, in order. Feed back `Persisted(number)`
   once an operation and all earlier ones are durable, and never before.
2. `send`, `witness` and `close`: Perform these immediately. The state machine itself withholds any
   message that depends on a disk write until the matching `Persisted` event.
3. `visible`, `admit`, `done`, `unknown`, `reject` and `promotions`: Update reads and respond to
   clients.

A `link` identifies a peer connection, and a `request` identifies a pending call by a client or an
operator.
"""

import msgspec

from secure_store.core.replication.messages import Message, Mode, Role, SnapshotBegin
from secure_store.core.replication.records import Position, Record
from secure_store.core.replication.witness import Verdict, WitnessRequest

MAX_PROMOTION_GRACE_MS = 20_000


class Repair(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A repair in progress: the node has set its database aside, and copies the other node's."""

    directory: str  # The directory that contains the damaged database, or "" if it was missing.
    resigned_epoch: int  # The epoch of which this node was the primary, or 0 if it was the replica.


class DurableState(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The replication state that a node stores on disk. It is always written atomically.

    Default values are not stored.
    """

    # `UNJOINED` until the node bootstraps a cluster or follows a primary, and never again after.
    role: Role = Role.UNJOINED
    # The cluster's random ID, or "" while the node is `UNJOINED`. Nodes whose IDs differ reject
    # each other.
    cluster_id: str = ""
    # The epoch that this node leads or follows, or 0 while it is `UNJOINED`.
    # Invariant: it never falls, and the two nodes are never the primary of the same epoch.
    epoch: int = 0
    # The last record that the primary had at its promotion. The replica stores it from each
    # `Hello`, so that a quarantined copy shows where the histories have diverged. It is None if the
    # primary was never promoted, was promoted by release 0.5.0 or earlier, or has accepted a loss.
    epoch_start: Position | None = None
    # The replica stores the mode from each `Hello`. The primary stores `STRICT` before it sends
    # that mode, and `AVAILABLE` only after the replica has stored it. A replica that has stored
    # `STRICT` can therefore rely on it for a promotion.
    mode: Mode = Mode.AVAILABLE
    # On the primary: the in-step flag, which selects the commit rule that `pair.py` describes.
    # Every epoch starts with the flag clear.
    in_step: bool = False
    # On the replica: the primary has sent `InStep`, so this node had every acknowledged write at
    # that time. In `available` mode, the primary may have continued alone since. A `Hello` clears
    # the field if it has another epoch or a cleared in-step flag.
    confirmed_in_step: bool = msgspec.field(default=False, name="told_in_step")
    # On the replica: the final position of a primary that shut down cleanly, or None. While it
    # equals the end of this log, a promotion loses no write. The next `Hello` clears it.
    handover_position: Position | None = msgspec.field(default=None, name="sealed")
    # On the replica: the last record that may become visible at a start, or None for no limit. It
    # is set at a demotion, and when a replica with a witness follows a new epoch, because later
    # records may have diverged. It is cleared once the primary has verified or replaced the log.
    visible_limit: int | None = msgspec.field(default=None, name="shown_limit")
    # The peer's URL and name from the latest handshake, or "" before the first. A promoted
    # replica dials this URL.
    peer_url: str = ""
    peer_id: str = ""
    # On a primary with a witness: the replica's `PairState.log_id`, or "" if that is unknown.
    peer_log_id: str = ""
    # On a replica that joined with an empty log: the record that completes its first copy of the
    # data. The replica serves no reads until that record is visible, and then resets this to 0.
    first_copy_seq: int = 0
    # On a replica that has set a damaged database aside: the repair, until `first_copy_seq` is
    # reset. Not even a forced promotion succeeds during that time. Otherwise None.
    repair: Repair | None = None

    # Automatic failover. See `failover.py` and `lease.py`.

    # The witness whose verdicts count, or "" for none. The primary proposes it, and the replica
    # stores it from a `LeaseRequest`. A demotion, a forced promotion and a `Hello` of a new epoch
    # clear it, so the nodes must then agree again.
    witness_id: str = ""
    # On the primary: the replica has not confirmed that it has stored `witness_id`. Until it does,
    # the primary neither renews a lease nor claims an epoch at any witness. It can therefore
    # continue alone only if `failover_armed` was clear at the proposal.
    witness_pending: bool = False
    # On the primary: a witness may list the replica as in step, so the primary needs a lease. It
    # is set before the replica is reported, and cleared only after the witness has withdrawn it.
    # Invariant: it implies `in_step`.
    failover_armed: bool = False
    # On the primary: the replica to report to the witness as in step, or "" to withdraw it.
    # Invariant: it is "" unless `failover_armed` is set.
    witness_replica: str = ""
    # On the primary: the revision of that report. It increases with each new report in an epoch,
    # so that the witness can reject a delayed earlier one.
    witness_revision: int = 0

    @property
    def is_resigning(self) -> bool:
        """Whether this node was a primary until its repair, and knows of no successor yet."""
        return self.repair is not None and self.repair.resigned_epoch == self.epoch


class DiskCondition(msgspec.Struct, frozen=True):
    """The health of a node's own disk. The defaults describe a healthy one."""

    # Why the node cannot serve properly at this moment, or "". A primary then offers its role.
    fault: str = ""
    # The duration of the longest recent sync, or 0 if none was slow. It grows while a sync hangs.
    sync_delay_ms: int = 0
    # Whether the free space clearly exceeds a primary's reserve. The margin keeps two equally full
    # nodes from passing the primary role back and forth.
    has_spare_space: bool = True
    # Whether some stored rows are unreadable. The node then claims no epoch from the witness.
    is_damaged: bool = False
    # When a slow sync was last observed, or 0 if none has been.
    slow_at_ms: int = 0

    @property
    def patience_ms(self) -> int:
        """The extra time to wait for a peer that a sync may have frozen."""
        return 2 * self.sync_delay_ms

    @property
    def commit_grace_ms(self) -> int:
        """The extra time to wait for a commit of the peer, whose disk may be just as slow.

        The peer's writer may first have to sync an earlier commit, its marker, a checkpoint and
        the periodic marker.
        """
        return 5 * self.sync_delay_ms

    @property
    def promotion_grace_ms(self) -> int:
        """The extra time to wait for the primary's last commit and for the witness's approval.

        The limit ends the wait if this disk hangs, because `sync_delay_ms` then keeps growing.
        """
        return min(2 * self.commit_grace_ms, MAX_PROMOTION_GRACE_MS)


class Standing(msgspec.Struct, frozen=True):
    """The state of this node's data directory, given the reports of the peer and the witness."""

    # Why the node must not use the directory, or "". Writes fail with this reason.
    suspension: str = ""
    # Whether this member has had later data. Unless the node is suspended, the peer has that data.
    is_outdated: bool = False
    # Whether no cluster is known, so that an empty node may bootstrap one.
    is_new: bool = True


# Persist operations


class AppendLog(msgspec.Struct, frozen=True):
    """Append records to the log."""

    number: int
    records: tuple[Record, ...]


class SaveState(msgspec.Struct, frozen=True):
    """Replace the durable state."""

    number: int
    state: DurableState


class StageRows(msgspec.Struct, frozen=True):
    """Add rows of an incoming snapshot to the staging table."""

    number: int
    rows: tuple[bytes, ...]
    first: bool  # Whether to discard previously staged rows.


class InstallSnapshot(msgspec.Struct, frozen=True):
    """Atomically replace the log and data with the staged rows, and save `state`.

    If `begin.set_aside` is true, the old database is quarantined first.
    """

    number: int
    begin: SnapshotBegin
    state: DurableState


type PersistOp = AppendLog | SaveState | StageRows | InstallSnapshot


# Events


class WritesArrived(msgspec.Struct, frozen=True):
    """Client writes have arrived. The node plans them only after they are admitted."""

    requests: tuple[int, ...]
    now_ms: int


class WritesPlanned(msgspec.Struct, frozen=True):
    """Admitted writes have been planned. `entries` contains (request, payload) pairs, in order."""

    entries: tuple[tuple[int, bytes], ...]
    now_ms: int


class Persisted(msgspec.Struct, frozen=True):
    """All persist operations up to `number` are durable."""

    number: int
    now_ms: int


class LinkUp(msgspec.Struct, frozen=True):
    """A peer connection is open. If `dialed`, this node opened it and sends the first message."""

    link: int
    dialed: bool
    now_ms: int


class LinkDown(msgspec.Struct, frozen=True):
    """A peer connection has closed."""

    link: int
    now_ms: int


class Received(msgspec.Struct, frozen=True):
    """A message has arrived from the peer."""

    link: int
    message: Message
    now_ms: int


class VerdictReceived(msgspec.Struct, frozen=True):
    """The witness has responded to a request from this run of the node."""

    verdict: Verdict
    now_ms: int


class Tick(msgspec.Struct, frozen=True):
    """A periodic timer has fired."""

    now_ms: int


class DiskChanged(msgspec.Struct, frozen=True):
    """The condition of the node's disk has changed."""

    condition: DiskCondition


class StandingChanged(msgspec.Struct, frozen=True):
    """The state of the node's data directory has changed."""

    standing: Standing


class Fetched(msgspec.Struct, frozen=True):
    """The result of a `Fetch`. `records` is None if they have been trimmed from the log."""

    link: int
    after_seq: int
    records: tuple[Record, ...] | None
    now_ms: int


class LookedUp(msgspec.Struct, frozen=True):
    """The result of a `LookUp`. `position` is None if the record has been trimmed from the log."""

    link: int
    seq: int
    position: Position | None
    now_ms: int


class SnapshotSent(msgspec.Struct, frozen=True):
    """The node has sent a complete snapshot of the state at `position`."""

    link: int
    position: Position
    now_ms: int


class Promote(msgspec.Struct, frozen=True):
    """An operator has requested the promotion of this node."""

    request: int
    force: bool
    now_ms: int


class Shutdown(msgspec.Struct, frozen=True):
    """The node is stopping. A primary first hands over to its replica, if that is in step."""

    request: int
    now_ms: int


type Event = (
    WritesArrived
    | WritesPlanned
    | Persisted
    | LinkUp
    | LinkDown
    | Received
    | VerdictReceived
    | Tick
    | DiskChanged
    | StandingChanged
    | Fetched
    | LookedUp
    | SnapshotSent
    | Promote
    | Shutdown
)


# Effects


class Fetch(msgspec.Struct, frozen=True):
    """Read a range of durable records from the log, then feed back `Fetched`."""

    link: int
    after_seq: int
    up_to_seq: int


class LookUp(msgspec.Struct, frozen=True):
    """Read the position of record `seq` from the log, then feed back `LookedUp`."""

    link: int
    seq: int


class SendSnapshot(msgspec.Struct, frozen=True):
    """Stream a snapshot to the peer, then feed back `SnapshotSent`.

    The stream consists of `SnapshotBegin`, any number of `SnapshotRows`, and `SnapshotEnd`. If
    `set_aside` is true, the peer keeps a quarantined copy of its old database.
    """

    link: int
    set_aside: bool


class Rejected(msgspec.Struct, frozen=True):
    """A write that was rejected before it started, so a retry is safe.

    The HTTP status is 421 if `not_primary` is true, and 503 otherwise.
    """

    request: int
    reason: str
    not_primary: bool = False


class Decided(msgspec.Struct, frozen=True):
    """A write that has been decided. If `degraded`, only this node has stored it."""

    request: int
    seq: int
    degraded: bool


class PromotionResult(msgspec.Struct, frozen=True):
    """The outcome of a promotion request."""

    request: int
    ok: bool
    reason: str
    epoch: int
    last_seq: int
    last_contact_ms: int | None  # Time since the last message from the primary.
    forced: bool


class Effects(msgspec.Struct):
    """Everything that the node must do after one step of the state machine."""

    # msgspec gives each instance its own lists.
    persist: list[PersistOp] = []
    send: list[tuple[int, Message]] = []  # (link, message)
    close: list[tuple[int, str]] = []  # (link, reason)
    witness: list[WitnessRequest] = []  # These may be lost.
    fetch: list[Fetch] = []
    look_up: list[LookUp] = []
    snapshot: list[SendSnapshot] = []
    visible: int | None = None  # Reads may now see all records up to this sequence number.
    reset: bool = False  # A snapshot has replaced the data, so all caches must be cleared.
    admit: list[int] = []
    reject: list[Rejected] = []
    done: list[Decided] = []
    # Started writes whose outcome is unknown, as (request, reason).
    unknown: list[tuple[int, str]] = []
    promotions: list[PromotionResult] = []
    # Shutdown requests that may now proceed.
    shutdown_ready: list[int] = []
    # (event, details) pairs for the log and the audit log.
    notes: list[tuple[str, str]] = []
