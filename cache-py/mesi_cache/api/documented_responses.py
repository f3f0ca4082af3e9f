"""Response bodies that exist only for the OpenAPI document.

The contract tests compare these schemas with the real bodies, which are built differently:

* A batch reuses the single-key structs. `KeyResult` cannot produce the same JSON, because a read
  starts with `key` and a write with `status`.
* `GET /lines` is encoded in pieces, so that a long page does not block the event loop.
* The metrics are a dictionary to which several parts of the node add their values.
"""

from typing import Any

import msgspec

from mesi_cache.node.cluster_responses import CachedLine
from mesi_cache.vendor.nodekit.http import openapi


class Error(openapi.Error):
    """The body of an error response. It may have further fields with details.

    Attributes:
        key: The key that the error concerns. Example: "city"
        version: After a conflict, the key's current version. Example: 3
    """

    key: str | msgspec.UnsetType = msgspec.UNSET
    version: int | msgspec.UnsetType = msgspec.UNSET


class KeyResult(msgspec.Struct):
    """One key's result in a batch: the fields of the single-key response, or an `error`.

    Attributes:
        key: The key. Example: "city"
        status: `ok` after a write or a delete. Example: "ok"
        value: The value that was read or written. Example: "Balikpapan"
        version: The version of the value. Example: 1
        state: The MESI state of this node's copy. Example: "S"
        hit: Whether a read was served from this node's cache.
        source: `cache` for a hit, or `memory` if the key's home was contacted. Example: "cache"
        ttl_ms: The remaining time to live of a value that was read. Example: 59000
        deleted: Whether a deleted key existed.
        error: Why the key has no result. Absent on success. Example: "Key not found"
        reason: Why the key is unavailable. Example: "The key's home is not responding"
        definite: For an unavailable key, whether the request certainly had no effect.
    """

    key: str
    status: str = ""
    value: Any = None
    version: int = 0
    state: str = ""
    hit: bool = False
    source: str = ""
    ttl_ms: int | None = None
    deleted: bool = False
    error: str = ""
    reason: str = ""
    definite: bool = True


class BatchResponse(msgspec.Struct):
    """The results of a batch.

    Attributes:
        results: One result for each key, in the order of the request.
            Example: [{"key": "city", "value": "Balikpapan", "version": 1}]
    """

    results: list[KeyResult]


class LinesResponse(msgspec.Struct):
    """A page of this node's cached lines.

    Attributes:
        lines: The lines, in the order in which they would be evicted.
        next: The `after` parameter of the next page. Absent on the last page. Example: 100
    """

    lines: list[CachedLine]
    next: int = 0


class Percentiles(msgspec.Struct):
    """The latencies of recent requests of one kind, in milliseconds.

    Attributes:
        p50: The median. Example: 0.2
        p95: The 95th percentile. Example: 0.6
        p99: The 99th percentile. Example: 1.1
    """

    p50: float
    p95: float
    p99: float


class Latencies(msgspec.Struct):
    """The latencies of each kind of request.

    Attributes:
        hit: Reads that were served from this node's cache.
        miss: Reads that needed the key's home.
        write: All writes.
    """

    hit: Percentiles
    miss: Percentiles
    write: Percentiles


class NodeMetrics(msgspec.Struct):
    """The counters of this node since it started, and its current gauges.

    Attributes:
        hits: Reads that were served from the cache. Example: 90
        misses: Reads that needed the key's home. Example: 10
        hit_ratio: The share of reads that were hits. Example: 0.9
        reads: All reads. Example: 100
        writes: All writes. Example: 20
        invalidations_sent: Invalidations that this node sent as a home. Example: 4
        invalidations_received: Copies that this node dropped for another node. Example: 3
        writebacks: Modified lines that were evicted or downgraded. Example: 2
        evictions: Lines that were evicted to make room. Example: 1
        upgrades: Writes to a shared line. Example: 2
        coherence_messages: Messages sent to peers, except for backups. Example: 140
        replication_messages: Messages sent to peers for backups. Example: 60
        lines: The number of cached lines. Example: 7
        capacity: The maximum number of cached lines. Example: 1024
        states: The number of lines in each MESI state. Example: {"M": 2, "E": 1, "S": 4}
        latency_ms: The latencies of recent requests.
        use_once: Values that arrived too late to be cached. Example: 0
        refetches: Writes that were sent again because their line was lost. Example: 0
        lease_waits: Times that this node waited for an unresponsive node's lease. Example: 0
        near_clients: The clients whose near caches have a session with this node. Example: 8
        near_copies: The copies of this node's keys in those near caches. Example: 2400
        near_hits: Reads that clients have served from those copies. Example: 91000
        near_invalidations: Copies that this node has revoked from clients. Example: 310
        near_lease_waits: Times that writes waited for an unresponsive client's lease. Example: 0
        near_slow_releases: Revoked copies that a client kept for over 100 ms. Example: 0
        protocol_ignored: Late or duplicate messages that were ignored. Example: 0
        peer_frames_sent: Batches of messages sent to peers. Example: 150
        peer_messages_dropped: Messages dropped because a peer was down or slow. Example: 0
        peers_connected: The number of connected members. Example: 2
        store_failures: Failed reads from the backing store. Example: 0
        store_evictions: Values deleted because of `--store_bytes` or disk space. Example: 0
        disk_evictions: The part of `store_evictions` that was for lack of disk space. Example: 0
        requests: HTTP requests. Example: 130
        errors: HTTP responses with a status of 400 or above. Example: 5
        bytes: The total size of the cached values. Example: 420
        view: A number that increases with every failure and recovery. Example: 3
        backups_in_sync: 1 if every key has a running home and backup, or else 0. Example: 1
        has_majority: 0 if this node cannot reach a majority of the members, or else 1. Example: 1
        disk_slow: 1 while a sync hangs or takes at least 800 ms, or else 0. Example: 0
        disk_full: 1 while the disk has space only for deletes, or else 0. Example: 0
        disk_damaged: 1 while damaged data has not been replaced, or else 0. Example: 0
        disk_repairs: The number of files that were repaired since the start. Example: 0
        stored_bytes: The size of the stored data. Present only with `--store_bytes`. Example: 4096
    """

    hits: int
    misses: int
    hit_ratio: float
    reads: int
    writes: int
    invalidations_sent: int
    invalidations_received: int
    writebacks: int
    evictions: int
    upgrades: int
    coherence_messages: int
    replication_messages: int
    lines: int
    capacity: int
    states: dict[str, int]
    latency_ms: Latencies
    use_once: int
    refetches: int
    lease_waits: int
    near_clients: int
    near_copies: int
    near_hits: int
    near_invalidations: int
    near_lease_waits: int
    near_slow_releases: int
    protocol_ignored: int
    peer_frames_sent: int
    peer_messages_dropped: int
    peers_connected: int
    store_failures: int
    store_evictions: int
    disk_evictions: int
    requests: int
    errors: int
    bytes: int
    view: int
    backups_in_sync: int
    has_majority: int
    disk_slow: int
    disk_full: int
    disk_damaged: int
    disk_repairs: int
    stored_bytes: int = 0
