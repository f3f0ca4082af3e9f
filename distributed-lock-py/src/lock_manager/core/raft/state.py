"""The Raft state of one node. The other modules in this package are functions that modify it.

State that only one role needs is kept in a separate object. In particular, `leader_state` is set if
and only if the node is the leader.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from lock_manager.core.raft.effects import Notification, ReadReady, Role
from lock_manager.core.raft.log import RaftLog
from lock_manager.core.raft.membership import ConfigurationHistory
from lock_manager.core.raft.messages import (
    BootstrapStatus,
    Configuration,
    EntryKind,
    HardState,
    InstallSnapshot,
    Member,
    Message,
    Snapshot,
)
from lock_manager.core.raft.settings import RaftConfig, RestoredState
from lock_manager.core.raft.tracker import Progress


class DiskState(NamedTuple):
    """The node's latest report on its own disk. A latency of 0 means that it is negligible."""

    current_ms: int = 0  # How long the running or the last write has taken.
    recent_ms: int = 0  # The highest latency since the disk last recovered.
    is_full: bool = False


class ReadRound(msgspec.Struct, frozen=True):
    """The reads that one quorum round confirms, and the commit index that they must observe."""

    number: int  # The round is confirmed once a majority has echoed this number or a higher one.
    index: int  # The commit index when the round started.
    read_ids: list[int]  # All these reads arrived before the round started.


class LeaderState(msgspec.Struct, eq=False):
    """The volatile state of a leader (figure 2), which is created after each election win."""

    # The first entry of this term. Reads and membership changes wait until it is committed.
    noop_index: int
    heartbeat_deadline: int  # When the next heartbeat is due.
    # By node ID: all other members, including learners, and the peers in `leaving`.
    peers: dict[int, Progress] = {}
    # When the entries that pacing has delayed must be sent, or None if none are delayed.
    pacing_deadline: int | None = None
    # When the commit index last advanced, or fell behind the end of the log.
    commit_wait_start_ms: int = 0
    ack_count: int = 0  # The number of replies that have advanced a peer's match index.
    read_round: int = 0  # The number of the latest round. It restarts with each leadership.
    reads_waiting: list[int] = []  # The IDs of the reads that have no round yet.
    # The unconfirmed rounds, oldest first. There are at most `max_read_rounds`.
    rounds: deque[ReadRound] = msgspec.field(default_factory=deque)
    # The voter that is to become the leader, or None. While it is set, proposals are rejected.
    transfer_target: int | None = None
    transfer_deadline: int = 0  # When the transfer is aborted. Unused without a target.
    # The payload size of this term's uncommitted commands. Above a limit, proposals fail.
    uncommitted_bytes: int = 0
    # Removed peers that do not know yet that their removal is committed, each with the time at
    # which the leader stops trying to notify that peer.
    leaving: dict[int, int] = {}
    resigning: bool = False  # Whether this node's own removal is committed.


class IncomingSnapshot(msgspec.Struct, eq=False):
    """A partially received snapshot."""

    first_chunk: InstallSnapshot  # Identifies the snapshot that later chunks must belong to.
    chunks: list[bytes] = []  # In order and without gaps.
    received_bytes: int = 0  # The total size of `chunks`, which is the next expected offset.


class FollowerState(msgspec.Struct, eq=False):
    """The state of a node that is not the leader, which is reset whenever the leader changes."""

    # The log matches the leader's up to this index. Committed entries always match (§5.4).
    matched_index: int
    # When the last message from the leader arrived. None if there has been none in this term, or if
    # the connection has broken since.
    last_contact_ms: int | None = None
    ack_due: bool = False  # Whether an acknowledgment is waiting for the disk.
    latest_read_round: int = 0  # The leader's latest ReadIndex round, echoed in replies.
    incoming: IncomingSnapshot | None = None  # None unless a snapshot is arriving.
    has_yielded: bool = False  # Whether this node has postponed its election for another node.


class BootstrapState:
    """The state of a node that does not yet know whether the cluster has been bootstrapped."""

    __slots__ = ("coordinator", "deadline", "me", "others", "statuses", "term", "voters")

    def __init__(self, me: Member, configuration: Configuration, term: int, now_ms: int) -> None:
        self.me = me
        self.term = term  # Any higher term shows that an election has started.
        self.voters = configuration.voters  # The nodes that the flags list.
        self.others = self.voters - {me.node_id}
        self.coordinator = min(self.voters)  # The only node that may create the first entry.
        self.deadline = now_ms  # When the bootstrap messages are repeated.
        # On the coordinator: the latest status from each node, with its arrival time.
        self.statuses: dict[int, tuple[int, BootstrapStatus]] = {}


def _is_bootstrapping(config: RaftConfig, restored: RestoredState) -> bool:
    """Return whether the stored state is consistent with an unfinished bootstrap."""
    if config.me is None or not config.bootstrap.members:
        return False
    if restored.snapshot.index or len(restored.entries) > 1:
        return False
    return not restored.entries or (
        restored.entries[0].kind is EntryKind.CONFIGURATION and restored.hard_state.term <= 1
    )


class RaftState:
    """The complete Raft state of one node. `safety.py` checks its main invariants."""

    __slots__ = (
        "bootstrap_state",
        "commit_index",
        "config",
        "deferred",
        "delivered_index",
        "disk",
        "election_deadline",
        "follower_state",
        "hard_state_seq",
        "hard_state_unsaved",
        "leader_id",
        "leader_state",
        "log",
        "me",
        "members",
        "messages",
        "notifications",
        "now_ms",
        "randrange",
        "reads_ready",
        "reads_rejected",
        "role",
        "snapshot_to_restore",
        "stamp_ms",
        "stamp_term",
        "term",
        "voted_for",
        "votes",
        "was_member",
    )

    def __init__(
        self,
        config: RaftConfig,
        restored: RestoredState,
        randrange: Callable[[int], int],
        now_ms: int,
    ) -> None:
        self.config = config
        self.me = config.node_id  # This node's ID.
        self.randrange = randrange
        self.now_ms = (
            now_ms  # The monotonic time of the latest input. All deadlines use this clock.
        )
        self.log = RaftLog(restored.snapshot, restored.entries)
        # Cleared on the first contact with a leader or a candidate.
        self.bootstrap_state: BootstrapState | None = None
        bootstrap = config.bootstrap
        if config.me is not None and _is_bootstrapping(config, restored):
            self.bootstrap_state = BootstrapState(
                config.me, bootstrap, max(1, restored.hard_state.term), now_ms
            )
            bootstrap = Configuration()
        self.members = ConfigurationHistory(bootstrap, restored.snapshot, self.log.entries)

        # Whether this node belongs to the last committed configuration.
        self.was_member = self.is_recorded(self.members.configuration)
        self.disk = DiskState()

        # The highest term that this node has seen (`currentTerm`). It never decreases.
        self.term = restored.hard_state.term
        # The candidate that has this node's vote in `term`, or None. Within a term, it changes only
        # from None. Together with `term`, it forms the hard state.
        self.voted_for = restored.hard_state.voted_for
        self.hard_state_unsaved = False  # Whether the next write must contain the hard state.
        self.hard_state_seq = 0  # The `seq` of the write that contains the current term and vote.

        self.role = Role.FOLLOWER  # Only `roles.transition` changes it.
        # The leader of `term`, which may be this node. None if it is unknown or during a campaign.
        self.leader_id: int | None = None
        # The last entry that is known to be on the disks of a majority. It never decreases and
        # never exceeds `log.last_index`. It is not stored, so a restart begins at the snapshot.
        self.commit_index = restored.snapshot.index
        # The last entry that was handed to the state machine. It never exceeds `commit_index`.
        self.delivered_index = restored.snapshot.index
        self.stamp_ms = 0  # The latest cluster time (the lease clock) that a leader has reported.
        self.stamp_term = 0  # The term of the leader that reported stamp_ms.
        # By node ID, whether the vote was granted in the current election or pre-vote. In an
        # election, this node's own vote is added only once it is durable.
        self.votes: dict[int, bool] = {}
        self.leader_state: LeaderState | None = None  # Set if and only if `role` is LEADER.
        self.follower_state = FollowerState(self.commit_index)  # Unused on a leader.
        self.election_deadline = 0  # When the election timer fires. Unused on a leader.
        self.reset_election_timer()

        # Effects collected for the next drain.
        self.messages: list[Message] = []
        self.notifications: list[Notification] = []
        self.reads_ready: list[ReadReady] = []
        self.reads_rejected: list[int] = []
        self.snapshot_to_restore: Snapshot | None = (
            restored.snapshot if restored.snapshot.index else None
        )
        # Messages that depend on the term and vote, each with the `seq` of the write that must be
        # durable before the message is sent.
        self.deferred: deque[tuple[int, Message]] = deque()

    # Basic updates

    def update_stamp(self, stamp_ms: int) -> None:
        """Record the cluster time reported by the current term's leader.

        The new value replaces a value from an earlier term, even if the old value was higher. A
        partitioned leader, possibly this node, keeps advancing its clock without its successor's
        knowledge. Continuing from that time would expire the successor's leases early.
        """
        known_ms = self.stamp_ms if self.stamp_term == self.term else 0
        self.stamp_ms, self.stamp_term = max(known_ms, stamp_ms), self.term

    def send(self, message: Message) -> None:
        """Queue a message for the next drain."""
        self.messages.append(message)

    def send_when_durable(self, message: Message) -> None:
        """Queue a message to be sent once the current term and vote are on disk.

        Figure 2 requires them to be "updated on stable storage before responding".
        """
        seq = self.log.seq + 1 if self.hard_state_unsaved else self.hard_state_seq
        if seq <= self.log.durable_seq and message.to != self.me:
            self.messages.append(message)
        else:
            self.deferred.append((seq, message))

    def set_hard_state(self, term: int, voted_for: int | None) -> None:
        """Set the term and the vote, and include them in the next write."""
        self.term = term
        self.voted_for = voted_for
        self.hard_state_unsaved = True

    def take_hard_state(self) -> HardState | None:
        """Return the hard state if it has changed since the last write, or else `None`."""
        if not self.hard_state_unsaved:
            return None
        self.hard_state_unsaved = False
        self.hard_state_seq = self.log.seq + 1
        return HardState(term=self.term, voted_for=self.voted_for)

    def reset_election_timer(self) -> None:
        """Restart the election timer with a new random timeout (§5.2)."""
        timeout_ms = self.config.election_timeout_ms
        self.election_deadline = self.now_ms + timeout_ms + self.randrange(timeout_ms)

    # Queries

    def is_member(self, configuration: Configuration) -> bool:
        """Return whether the configuration includes this node with its current store."""
        member = configuration.get(self.me)
        me = self.config.me
        return member is not None and (me is None or member.store_id in ("", me.store_id))

    def is_recorded(self, configuration: Configuration) -> bool:
        """Like `is_member`, but false if the configuration has no store ID for this node yet.

        A node that replays the log finds such configurations from the time of an earlier store.
        """
        member = configuration.get(self.me)
        me = self.config.me
        return member is not None and (me is None or member.store_id == me.store_id)

    @property
    def is_voter(self) -> bool:
        """Whether this node, with its current store, is a voter in the current configuration."""
        return self.me in self.members.voters and self.is_member(self.members.configuration)

    @property
    def campaign_deadline(self) -> int:
        """When the next campaign starts: `election_deadline`, postponed if the disk is slow.

        An election needs a sync on the candidate and then one on each voter, and each may have to
        wait for an earlier sync. Without the delay, every election on slow disks would be
        interrupted by the next one. The delay also keeps a node with a hung disk from campaigning,
        and a node whose sync has blocked its event loop from blaming the leader for the silence.
        """
        sync_count = 4 if self.role is Role.CANDIDATE else 2
        return self.election_deadline + sync_count * self.disk.current_ms

    @property
    def committed_in_term(self) -> bool:
        """Whether this node is the leader and has committed an entry in its own term.

        Only then does it know the true commit index (§8), and only then may it change the
        configuration (Ongaro 2015).
        """
        return self.leader_state is not None and self.commit_index >= self.leader_state.noop_index

    @property
    def is_leader_suspected(self) -> bool:
        """Whether this follower's leader has disconnected or has been removed from the cluster."""
        return self.leader_id is not None and self.follower_state.last_contact_ms is None

    @property
    def has_active_leader(self) -> bool:
        """Whether this node is the leader or has heard from one within the election timeout.

        An election would only disrupt such a leader (end of §6, and thesis §9.6).
        """
        if self.leader_state is not None:
            return True
        last_contact_ms = self.follower_state.last_contact_ms
        return (
            last_contact_ms is not None
            and self.now_ms - last_contact_ms < self.config.election_timeout_ms
        )
