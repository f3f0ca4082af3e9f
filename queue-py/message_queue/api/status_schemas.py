"""Schemas of `GET /status` and `GET /metrics`, used only to generate `/openapi.json`."""

from msgspec import Struct

from message_queue.metrics import Counters
from message_queue.vendor.nodekit.lifecycle.facts import DirectoryStatus


class StorageStatus(Struct):
    """Statistics of a node's log, since its start.

    Attributes:
        segments: The number of log files. Example: 2
        log_bytes: The total size of the log files. Example: 1048576
        stored_records: The number of messages and deduplication marks on this node's disk. Example:
            950
        syncs: The number of syncs to disk. Example: 410
        compactions: The number of times that the log was compacted. Example: 0
        snapshots: The number of snapshots written. Example: 0
        index_bytes: The memory that the index uses. Example: 28500
    """

    segments: int
    log_bytes: int
    stored_records: int
    syncs: int
    compactions: int
    snapshots: int
    index_bytes: int


class NodeStatus(Struct):
    """The state of one node.

    Attributes:
        id: The node's `--id`. Example: "nodeA"
        addr: The node's address. Example: "127.0.0.1:8000"
        position: The number that identifies the node in the ring. Example: 0
        ring_version: The latest ring version that the node knows. Example: 1
        left: Whether the node has left the cluster.
        ready: Whether `/readyz` responds with 200.
        incarnation: A number that increases with each start of the node. Example: 1
        cluster_ms: The cluster's shared clock, which measures delays and leases. Example: 86400000
        owned_partitions: The number of partitions that the node leads. Example: 21
        peers_connected: The number of connected peers. Example: 2
        messages: The number of messages in the queues that the node leads. Example: 14
        traffic: The sums of `arrived`, `acked` and `failed` over those queues. Example: {"arrived":
            950, "acked": 936, "failed": 3}
        changes: A counter that increases whenever one of those queues may have changed. Example:
            980
        message_memory_bytes: The memory that counts toward `--memory_bytes`. Example: 65536
        disk: `ok`, `Disk full`, `Disk failing` or `Disk stalled`. Example: "ok"
        storage: Statistics of the node's log.
        directory: The state of the node's data directory.
        lagging: The positions of the nodes that this node knows to be catching up. Example: [2]
    """

    id: str
    addr: str
    position: int
    ring_version: int
    left: bool
    ready: bool
    incarnation: int
    cluster_ms: int
    owned_partitions: int
    peers_connected: int
    messages: int
    traffic: dict[str, int]
    changes: int
    message_memory_bytes: int
    disk: str
    storage: StorageStatus
    directory: DirectoryStatus
    lagging: list[int]


class NodeMetrics(Counters):
    """The counters of one node, since its start.

    Attributes:
        replication: The number of replication events of each kind. Example: {"elected": 21}
        latency_ms: Percentiles of the time from the arrival of a write to its commit. Example:
            {"stored": {"p50": 1.2, "p95": 2.5, "p99": 4.0}}
    """

    replication: dict[str, int]
    latency_ms: dict[str, dict[str, float]]
