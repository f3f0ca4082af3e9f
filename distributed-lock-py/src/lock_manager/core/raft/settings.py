"""The settings and the stored state with which a Raft core is created."""

import msgspec

from lock_manager.core.raft.messages import Configuration, HardState, LogEntry, Member, Snapshot


class RaftConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The limits and timeouts of a Raft core.

    Times use the same unit as the core's `now_ms`. In the scenario tests, that unit is a tick.
    """

    node_id: int
    # The members listed in the flags, used only while the store has no configuration. This
    # configuration is empty on a node that is waiting to be added (--join), so that such a node
    # never campaigns.
    bootstrap: Configuration
    # This node's name and store ID. If set, a node with an empty store runs the protocol in
    # bootstrap.py with the members above. If None, `bootstrap` takes effect immediately.
    me: Member | None = None
    election_timeout_ms: int = 300  # Each timeout is random, between one and two times this value.
    heartbeat_ms: int = 50
    pre_vote: bool = True
    check_quorum: bool = True
    # A killed process resets its connections, so followers campaign early when the connection to
    # the leader breaks. The voter with the lowest ID goes first, and each further voter waits this
    # much longer to avoid a split vote. If None, a follower campaigns only after its normal
    # timeout, but grants votes as soon as the connection breaks.
    reset_campaign_ms: int | None = 40
    # Flow control for each peer: limits on unacknowledged appends and on the size of one message.
    max_inflight_messages: int = 64
    max_inflight_bytes: int = 8 << 20
    max_message_bytes: int = 256 << 10
    max_message_entries: int = 1024
    snapshot_chunk_bytes: int = 256 << 10
    # Proposals are rejected as OVERLOADED while the uncommitted payloads exceed this size.
    max_uncommitted_bytes: int = 64 << 20
    # Maximum number of committed entries returned by one `drain()` call.
    max_apply_entries: int = 1024
    max_snapshot_bytes: int = 2 << 30  # Larger snapshots from a peer are ignored.
    # Whether to send a new commit index immediately. Otherwise it goes with the next entries or
    # heartbeat. That halves the messages in a lightly loaded cluster, at the cost of followers
    # applying entries later.
    eager_commit: bool = False
    # The minimum time between two appends to a follower that commits do not need, and the time
    # without a commit after which it gets the entries anyway. See pacing.py.
    spare_interval_ms: int = 0
    commit_stall_ms: int = 5
    # Whether to emit notifications for individual appends and commits, for teaching.
    explain: bool = False
    # Maximum number of ReadIndex rounds in flight. Reads that arrive at the limit share the next
    # round.
    max_read_rounds: int = 2

    @property
    def campaigns_early(self) -> bool:
        """Whether a follower starts an election as soon as the connection to its leader breaks."""
        return self.reset_campaign_ms is not None

    def __post_init__(self) -> None:
        if self.node_id < 1:
            raise ValueError("node_id must be positive")
        if not 0 < self.heartbeat_ms < self.election_timeout_ms:
            raise ValueError("heartbeat_ms must be positive and below election_timeout_ms")


class RestoredState(msgspec.Struct, frozen=True, kw_only=True):
    """The state loaded from the store at startup. The defaults describe an empty store."""

    hard_state: HardState = HardState()
    snapshot: Snapshot = Snapshot()
    # Contiguous entries that start at or before snapshot.index + 1. Entries that the snapshot
    # covers are ignored.
    entries: tuple[LogEntry, ...] = ()
