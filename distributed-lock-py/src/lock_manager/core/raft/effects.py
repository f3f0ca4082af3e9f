"""The outputs of the Raft core.

An input such as a message, a tick or a proposal changes the core's state immediately, but its side
effects are only collected. `RaftCore.drain()` returns them as one `Effects` object. Because several
inputs can precede a drain, one event loop iteration results in one disk write and one message per
peer.
"""

from enum import StrEnum

import msgspec

from lock_manager.core.raft.messages import Configuration, HardState, LogEntry, Message, Snapshot


class Role(StrEnum):
    """The role of a node in its current term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Persist(msgspec.Struct, frozen=True, kw_only=True):
    """One atomic write to the store.

    Apply the fields in the order in which they are declared, sync, and then call
    `RaftCore.persisted(seq)`.

    Writes must be applied in `seq` order. Several writes may share one transaction and one fsync,
    in which case a single call with the highest `seq` covers them all. If a write fails, the node
    must halt without retrying it or calling `persisted`.
    """

    seq: int
    hard_state: HardState | None = None
    # Replaces the stored snapshot; stored entries up to `snapshot.index` may be deleted.
    snapshot: Snapshot | None = None
    # Delete stored entries with index >= truncate_from; applied before `entries`.
    truncate_from: int | None = None
    # Delete stored entries with index <= compact_to (never above the stored snapshot's index).
    compact_to: int | None = None
    # Entries to append. They are contiguous, and the first follows the last stored entry.
    entries: tuple[LogEntry, ...] = ()


class ReadReady(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A read that a quorum has confirmed. It can be served once `index` is applied."""

    read_id: int
    index: int


# Notifications, which the node uses for logging, for events and to complete waiting requests.


class ElectionStarted(msgspec.Struct, frozen=True, tag=True):
    """This node started an election or a pre-vote.

    Attributes:
        term: The new term, or the proposed term in a pre-vote.
        pre_vote: Whether this is a pre-vote.
        leader_id: The leader that this node followed until now.
        silent_ms: The time since that leader's last message, or `None` if its connection broke.
        transfer: Whether that leader requested the election to transfer its leadership.
        waits_for_timeout: Whether the node is configured not to campaign early when a connection
            breaks.
    """

    term: int
    pre_vote: bool
    leader_id: int | None = None
    silent_ms: int | None = None
    transfer: bool = False
    waits_for_timeout: bool = False


class VoteReason(StrEnum):
    """The reason for granting or denying a vote (§5.2, §5.4.1)."""

    GRANTED = "granted"
    LEADER_ACTIVE = "leader_lives"  # An election would disrupt an active leader (§6).
    STALE_TERM = "term_is_over"
    ALREADY_VOTED = "voted"  # The vote for this term went to another candidate.
    LOG_IS_BEHIND = "log_is_behind"


class VoteDecided(msgspec.Struct, frozen=True, tag=True):
    """This node granted or denied a vote. Each log is given as (last term, last index)."""

    term: int
    candidate: int
    pre_vote: bool
    reason: VoteReason
    candidate_log: tuple[int, int]
    own_log: tuple[int, int]
    other_node: int | None  # The active leader, or the candidate that already has the vote.


class VoteCounted(msgspec.Struct, frozen=True, tag=True):
    """This candidate received a vote reply. It now has `votes` out of `voters`."""

    term: int
    candidate: int
    voter: int
    granted: bool
    pre_vote: bool
    votes: int
    voters: int


class WonElection(msgspec.Struct, frozen=True, tag=True):
    """This node became the leader of `term`.

    The node logs `WON election` and `starting heartbeats`. Once the no-op at `noop_index` is
    applied, the state machine is up to date and reads can be served.
    """

    term: int
    votes: int
    noop_index: int


class SteppedDown(msgspec.Struct, frozen=True, tag=True):
    """This node stopped being the leader of `term`.

    The outcome of its uncommitted proposals is unknown. This notification precedes `LeaderChanged`.
    """

    term: int
    reason: str
    is_transfer: bool = False  # Whether the node was transferring its leadership.


class LeaderChanged(msgspec.Struct, frozen=True, tag=True):
    """The leader changed. `leader_id` is `None` if no leader is known."""

    term: int
    leader_id: int | None
    is_self: bool = False  # Whether this node is the new leader.


class ConfigurationChanged(msgspec.Struct, frozen=True, tag=True):
    """A configuration was appended or rolled back, so peer connections must be updated.

    The configuration is in effect but not necessarily committed.
    """

    index: int
    configuration: Configuration


class ConfigurationCommitted(msgspec.Struct, frozen=True, tag=True):
    """A configuration was committed.

    `included` is false if this node was removed and should stop. A configuration that was committed
    before this node was added does not count as a removal.
    """

    index: int
    configuration: Configuration
    included: bool


class TransferAborted(msgspec.Struct, frozen=True, tag=True):
    """A leadership transfer was abandoned, and this node accepts proposals again.

    A successful transfer results in `SteppedDown` instead.
    """

    target: int


class InvalidMessage(msgspec.Struct, frozen=True, tag=True):
    """A message that violates the protocol was ignored. This should be logged as an error."""

    sender: int
    problem: str


class PeerLostEntries(msgspec.Struct, frozen=True, tag=True):
    """A peer lacks entries that it acknowledged as durable. This should be logged as an error.

    Either the peer's disk lost the entries, or the network duplicated an old message.
    """

    sender: int
    acknowledged: int  # The index of the last entry that the peer had acknowledged.
    remaining: int  # An upper bound on the last entry that the peer still has.


class CommitAdvanced(msgspec.Struct, frozen=True, tag=True):
    """The entries up to `index` were committed. Emitted only with `RaftConfig.explain`.

    On the leader, `stored_by` lists the voters known to have the entries on disk. On a follower it
    is empty.
    """

    index: int
    stored_by: tuple[int, ...]


class EntriesAppended(msgspec.Struct, frozen=True, tag=True):
    """This follower appended the leader's entries. Emitted only with `RaftConfig.explain`.

    The logs matched at `after`, and `last` is the index of the last appended entry. `replaced` is
    the first conflicting index that was overwritten, or `None` if there was no conflict.
    """

    leader_id: int
    after: tuple[int, int]  # (term, index)
    last: int
    replaced: int | None


class EntriesRejected(msgspec.Struct, frozen=True, tag=True):
    """This follower lacks the entry `after`, so the leader must send earlier entries (§5.3).

    Emitted only with `RaftConfig.explain`.
    """

    leader_id: int
    after: tuple[int, int]  # (term, index)


type Notification = (
    ElectionStarted
    | VoteDecided
    | VoteCounted
    | CommitAdvanced
    | EntriesAppended
    | EntriesRejected
    | WonElection
    | SteppedDown
    | LeaderChanged
    | ConfigurationChanged
    | ConfigurationCommitted
    | TransferAborted
    | InvalidMessage
    | PeerLostEntries
)


class Effects(msgspec.Struct, kw_only=True):
    """The result of one drain.

    Handle the fields in the order in which they are declared. Only `persist` may complete
    asynchronously.

    Messages that depend on durable state, such as votes, vote requests and acknowledgments, are
    held back until the drain after `persisted(seq)`. The caller therefore cannot send them too
    early, and never has to delay one field for another.
    """

    # Send these immediately, in any order, and each at most once. A leader's AppendEntries appear
    # in the same drain as the write of those entries, so its fsync runs in parallel with
    # replication. The leader counts itself toward the majority only after the fsync.
    messages: list[Message] = []
    # Submit this before the next drain's write. The core keeps running in the meantime.
    persist: Persist | None = None
    # Replace the whole state machine with this snapshot before applying `committed`.
    restore: Snapshot | None = None
    # Entries to apply in order. Each index is delivered exactly once per run of the node, including
    # NOOP and CONFIGURATION entries, which the state machine skips. One drain returns at most
    # `max_apply_entries`, and `has_effects` stays true while there are more.
    committed: list[LogEntry] = []
    # Serve each read once its index is applied. That is normally the case after this drain's
    # `committed`, unless `max_apply_entries` cut the list short.
    reads_ready: list[ReadReady] = []
    # The IDs of reads that failed because this node is not the leader.
    reads_rejected: list[int] = []
    notifications: list[Notification] = []


class Accepted(msgspec.Struct, frozen=True, gc=False):
    """The log positions that a proposal received.

    The proposal succeeds if these indexes are committed with the same term. If an entry of another
    term is committed at one of them, the proposal has definitely failed.
    """

    term: int
    first_index: int
    last_index: int


class RejectReason(StrEnum):
    """The reason for rejecting a proposal, a transfer or a membership change."""

    NOT_LEADER = "not_leader"
    TRANSFERRING = "transferring"  # Retry on the new leader.
    OVERLOADED = "overloaded"  # Too many entries are uncommitted.
    NOT_READY = "not_ready"  # A membership change must wait for this term's no-op to commit.
    IN_PROGRESS = "in_progress"  # Another membership change is not committed yet.
    UNKNOWN_MEMBER = "unknown_member"
    ALREADY_MEMBER = "already_member"
    LAST_VOTER = "last_voter"
    NO_MAJORITY = "no_majority"  # Too few other voters are responsive to repair a member.
    HAS_LEADER = "has_leader"  # Recovery is unnecessary because a majority exists.


class Rejected(msgspec.Struct, frozen=True):
    """The result of a request that the core did not accept."""

    reason: RejectReason
