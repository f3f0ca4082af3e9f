"""A Raft implementation without I/O, clocks, logging or its own source of randomness.

The caller creates a `RaftCore`, passes events to it, and carries out the `Effects` that it returns:

    core = RaftCore(config, restored, randrange, now_ms)

`config` holds limits and timeouts. `restored` holds the hard state, snapshot and entries loaded
from the store. `randrange(n)` must return a random integer in [0, n). `now_ms` is the time in whole
milliseconds, and every later call must use the same monotonic clock.

The input methods return immediately, and no message from a peer makes them raise:

* `step` handles a message from a peer.
* `tick` handles timers. Call it at `next_deadline_ms`. Calling it earlier is harmless.
* `propose` appends commands to the log.
* `read_index` starts a linearizable read.
* `persisted` reports that writes have been synced to disk.
* `peer_disconnected` reports a broken peer connection.
* `campaign` fires the election timer.
* `transfer` starts a leadership transfer.
* `add`, `update` and `remove` change the membership, one change at a time.
* `force_remove` recovers from the permanent loss of a majority.
* `advance_stamp` sets the cluster time (the lease clock) that the leader sends to its followers.
* `snapshot_taken` allows the log to be compacted.

After any input, the caller schedules one flush for the current event loop iteration:

    while core.has_effects:
        effects = core.drain()
        transport.send(effects.messages)
        if effects.persist:
            store.submit(effects.persist)  # When done: core.persisted(), then flush.
        if effects.restore:
            machine.restore(effects.restore)
        machine.apply(effects.committed)
        ...  # Respond to reads_ready and reads_rejected, and log the notifications.

To restart a node, create a core from the stored state and use an empty state machine. If there is a
snapshot, the first drain returns it in `restore`. The entries after it are delivered again once the
leader reports that they are committed.
"""

from lock_manager.core.raft.core import RaftCore
from lock_manager.core.raft.effects import (
    Accepted,
    CommitAdvanced,
    ConfigurationChanged,
    ConfigurationCommitted,
    Effects,
    ElectionStarted,
    EntriesAppended,
    EntriesRejected,
    InvalidMessage,
    LeaderChanged,
    Notification,
    PeerLostEntries,
    Persist,
    ReadReady,
    Rejected,
    RejectReason,
    Role,
    SteppedDown,
    TransferAborted,
    VoteCounted,
    VoteDecided,
    VoteReason,
    WonElection,
)
from lock_manager.core.raft.messages import (
    AppendEntries,
    AppendReply,
    BootstrapOffer,
    BootstrapStatus,
    Configuration,
    EntryKind,
    HardState,
    InstallSnapshot,
    LogEntry,
    Member,
    Message,
    RequestVote,
    Snapshot,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)
from lock_manager.core.raft.settings import RaftConfig, RestoredState
from lock_manager.core.raft.tracker import PeerProgress, PeerState

__all__ = [
    "Accepted",
    "AppendEntries",
    "AppendReply",
    "BootstrapOffer",
    "BootstrapStatus",
    "CommitAdvanced",
    "Configuration",
    "ConfigurationChanged",
    "ConfigurationCommitted",
    "Effects",
    "ElectionStarted",
    "EntriesAppended",
    "EntriesRejected",
    "EntryKind",
    "HardState",
    "InstallSnapshot",
    "InvalidMessage",
    "LeaderChanged",
    "LogEntry",
    "Member",
    "Message",
    "Notification",
    "PeerLostEntries",
    "PeerProgress",
    "PeerState",
    "Persist",
    "RaftConfig",
    "RaftCore",
    "ReadReady",
    "RejectReason",
    "Rejected",
    "RequestVote",
    "RestoredState",
    "Role",
    "Snapshot",
    "SnapshotReply",
    "SteppedDown",
    "TimeoutNow",
    "TransferAborted",
    "VoteCounted",
    "VoteDecided",
    "VoteReason",
    "VoteReply",
    "WonElection",
]
