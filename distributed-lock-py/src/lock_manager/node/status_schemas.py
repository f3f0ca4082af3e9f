"""The bodies of `GET /status` and `GET /metrics`, from which the OpenAPI document is generated."""

from typing import Literal

import msgspec

from lock_manager.vendor.nodekit.lifecycle.facts import DirectoryStatus


class MemberStatus(msgspec.Struct):
    """One member of the cluster. Only the leader reports the progress of replication.

    Attributes:
        id: The member's ID, or null before its first contact. Example: "node2"
        position: Its position in `--peers`, starting at 1. Example: 2
        voter: False for a new member that is still catching up.
        raft_addr: The address at which other nodes reach it. Example: "127.0.0.1:7001"
        http_addr: The address at which clients reach it. Example: "127.0.0.1:8001"
        connected: Whether the responding node has a connection to it.
        match_index: The last log entry that it is known to have stored. Example: 120
        next_index: The next log entry to send to it. Example: 121
        replication: Whether the leader is sending entries, is searching for the point where the
            logs match, or is sending a snapshot.
        silent_ms: The time since its last reply. Example: 12
    """

    id: str | None
    position: int
    voter: bool
    raft_addr: str
    http_addr: str
    connected: bool
    # A field that is set to `UNSET` is omitted, whereas 0 is sent.
    match_index: int | msgspec.UnsetType = 0
    next_index: int | msgspec.UnsetType = 0
    replication: Literal["replicate", "probe", "snapshot"] | msgspec.UnsetType = "replicate"
    silent_ms: int | msgspec.UnsetType = 0


class NodeStatus(msgspec.Struct):
    """The state of one node.

    Attributes:
        id: The node's ID. Example: "node1"
        state: The node's role in Raft.
        term: The latest Raft term that the node has seen. Example: 2
        leader_id: The ID of the leader, or null if the node knows of none. Example: "node1"
        leader: The URL of the leader, or null. Example: "http://127.0.0.1:8000"
        commit_index: The last log entry that the node knows to be committed. Example: 120
        last_index: The last entry in the node's log. Example: 120
        snapshot_index: The last log entry that its snapshot includes, or 0. Example: 0
        applied_index: The last log entry that the node has applied. Example: 120
        cluster_time_ms: The clock that measures leases. Example: 61000
        locks: The number of locks in use. Example: 3
        waiters: The number of waiting clients. Example: 1
        peers: All members of the cluster, including this node.
        classroom: Whether the node runs with `--classroom`.
        directory: The state of the data directory.
        repair: The progress of the repair, or null unless the node has lost its data.
            Example: "The node has lost its data and is being repaired: copying the leader's log"
        disk_warnings: The current problems of the node's disk.
            Example: ["The disk that holds data/node1 is full"]
        stalled_seconds: How long clients have kept waiting behind the same holder, by lock name.
            Unlike in `/metrics`, followers report it too.
            Example: {"jobs": 95}
    """

    state: Literal["LEADER", "FOLLOWER", "CANDIDATE"]
    term: int
    commit_index: int
    last_index: int
    snapshot_index: int
    id: str
    leader_id: str | None
    leader: str | None
    applied_index: int
    cluster_time_ms: int
    locks: int
    waiters: int
    peers: list[MemberStatus]
    classroom: bool
    directory: DirectoryStatus | None = None
    repair: str | None = None
    disk_warnings: list[str] = []
    stalled_seconds: dict[str, int] = {}


class NodeMetrics(msgspec.Struct):
    """The metrics of one node. Counters start at 0 when the node starts.

    Attributes:
        requests: HTTP requests that the node has responded to. Example: 1200
        errors: Responses with a status of 400 or higher. Example: 3
        commands: Commands applied to the state machine. Example: 1000
        batches: Log entries with commands that were applied. Example: 400
        grants: Successful acquires. Example: 500
        waits: Acquires that had to wait. Example: 40
        releases: Holds that were released. Example: 497
        timeouts: Acquires that timed out. Example: 2
        deadlocks: Acquires that were rejected to prevent a deadlock. Example: 1
        leases_expired: Holds that ended because their lease expired. Example: 0
        grants_reaped: Grants that were revoked because they were never sent. Example: 0
        elections_won: Elections that this node has won. Example: 1
        leaderships_lost: How often this node has stepped down. Example: 0
        snapshots: Snapshots that this node has taken. Example: 0
        peer_frames_sent: Network frames sent to other nodes. Example: 900
        peer_messages_sent: Raft messages sent to other nodes. Example: 950
        peer_messages_dropped: Raft messages dropped because a link was down or full. Example: 0
        disk_scans: Completed passes of the background scan of the store. Example: 12
        disk_damage_found: How often the store was found damaged, at startup or later. Example: 0
        is_leader: 1 if this node is the leader, and otherwise 0. Example: 1
        term: The current Raft term. Example: 2
        applied_index: The last log entry that was applied. Example: 402
        locks: The number of locks in use. Example: 3
        waiters: The number of waiting clients. Example: 1
        peers_connected: The number of other nodes that this node can send to. Example: 2
        disk_slow: 1 if the disk is hung or slow, and otherwise 0. Example: 0
        disk_full: 1 if the disk is full, and otherwise 0. Example: 0
        repairing: 1 while the node's data is being repaired, and otherwise 0. Example: 0
        stalled_seconds: How long clients have kept waiting behind the same holder, by lock name.
            The leader lists the five longest stalls of 15 s or more. Requests with a `value`, or
            with a `wait_ms` of 24 hours, are standbys and do not count.
            Example: {"jobs": 95}
        latency_ms: Percentiles of the time from proposing a batch to applying it, on the leader.
            Example: {"commit": {"p50": 0.8, "p95": 1.4, "p99": 3.1}}
    """

    requests: int
    errors: int
    commands: int
    batches: int
    grants: int
    waits: int
    releases: int
    timeouts: int
    deadlocks: int
    leases_expired: int
    grants_reaped: int
    elections_won: int
    leaderships_lost: int
    snapshots: int
    peer_frames_sent: int
    peer_messages_sent: int
    peer_messages_dropped: int
    disk_scans: int
    disk_damage_found: int
    is_leader: int
    term: int
    applied_index: int
    locks: int
    waiters: int
    peers_connected: int
    disk_slow: int
    disk_full: int
    repairing: int
    stalled_seconds: dict[str, int]
    latency_ms: dict[str, dict[str, float]]
