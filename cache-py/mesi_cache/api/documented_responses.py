"""Response bodies that exist only for the OpenAPI document.

The node builds these bodies as dictionaries. The contract tests compare them with the schemas.
"""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from mesi_cache.vendor.nodekit.lifecycle.facts import DirectoryStatus

MesiState = Literal["M", "E", "S"]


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


class CachedLine(msgspec.Struct):
    """This node's copy of one key.

    Attributes:
        key: The key, in its stored form. Example: "city"
        state: The MESI state of the copy.
        version: The version of the value. Example: 1
        lease_left_ms: How long the copy can be served without a renewal. Example: 1800
    """

    key: str
    state: MesiState
    version: int
    lease_left_ms: int


class LinesResponse(msgspec.Struct):
    """A page of this node's cached lines.

    Attributes:
        lines: The lines, in the order in which they would be evicted.
        next: The `after` parameter of the next page. Absent on the last page. Example: 100
    """

    lines: list[CachedLine]
    next: int = 0


class Transaction(msgspec.Struct):
    """The request that a home is processing for a key.

    Attributes:
        by: The ID of the requesting node. Example: "nodeB"
        request: `GetS` for a read, or `GetM` for a write. Example: "GetM"
        epoch: The home's epoch. Example: 2204000000
        number: The number of the home's decision within that epoch. Example: 42
        waits_for: The nodes that have not yet given up their copies. Example: ["nodeC"]
        queued: The number of further requests for the key. Example: 0
    """

    by: str
    request: str
    epoch: int
    number: int
    waits_for: list[str]
    queued: int


class DirectoryResponse(msgspec.Struct):
    """The home's record of the copies of a key.

    Attributes:
        key: The key, in its stored form. Example: "city"
        home: The ID of the node that stores the key. Example: "nodeA"
        state: `U` for no copy, `S` for shared copies, `EM` for one owner, or a `BUSY_` state during
            a transaction. Example: "S"
        owner: The ID of the node that holds the only copy, if any. Example: null
        sharers: The IDs of the nodes that hold shared copies. Example: ["nodeA", "nodeB"]
        version: The version of the value, or 0 if the key is absent. Example: 1
        transaction: The request in progress, if any.
    """

    key: str
    home: str
    state: str
    owner: str | None
    sharers: list[str]
    version: int
    transaction: Transaction | None


class KeyCopies(msgspec.Struct):
    """The copies of one key.

    Attributes:
        key: The key, in its stored form. Example: "city"
        home: The ID of the node that stores the key. Example: "nodeA"
        copies: The MESI state of each copy, by node ID. Example: {"nodeA": "S", "nodeB": "S"}
    """

    key: str
    home: str | None
    copies: dict[str, str]


class CopiesResponse(msgspec.Struct):
    """A page of the keys that are cached on any node.

    Attributes:
        keys: Up to 100 keys, in alphabetical order.
        next: The `after` parameter of the next page, or null on the last page. Example: null
        total: The number of matching keys. Example: 1
        answered: The IDs of the nodes that responded in time. Example: ["nodeA", "nodeB", "nodeC"]
    """

    keys: list[KeyCopies]
    next: str | None
    total: int
    answered: list[str]


class Member(msgspec.Struct):
    """A member of the cluster.

    Attributes:
        id: The node's ID, or null if it has not connected yet. Example: "nodeA"
        url: The member's current address. Example: "http://127.0.0.1:8000"
        connected: Whether the responding node is connected to the member.
        name: The permanent name by which keys are hashed. Example: "http://127.0.0.1:8000"
        serving: Whether the member is currently the home of some keys.
        state: The state of the member's data, or null without backups. Example: "in_sync"
    """

    id: str | None
    url: str
    connected: bool
    name: str
    serving: bool
    state: Literal["in_sync", "catching_up", "down"] | None


class MembershipChange(msgspec.Struct):
    """A change of the member list that is in progress.

    Attributes:
        joining: The URLs of the new members. Example: ["http://127.0.0.1:8003"]
        leaving: The URLs of the members that are being removed. Example: []
        leaving_members: Those members, in the format of `members`.
        waits_for: The URLs of the members from which this node still expects keys. Example: []
    """

    joining: list[str]
    leaving: list[str]
    leaving_members: list[Member]
    waits_for: list[str]


class Backups(msgspec.Struct):
    """The state of the backups, as the responding node knows it.

    Attributes:
        state: `in_sync` if every key has a running home and a running backup. Example: "in_sync"
        view: A number that increases with every failure and recovery. Example: 3
        copies: The number of nodes that store each key. Example: 2
    """

    state: Literal["off", "copying", "in_sync", "incomplete", "unknown"]
    view: int
    copies: int


class MembersResponse(msgspec.Struct):
    """The member list.

    Attributes:
        version: A number that increases with every change of the list. Example: 1
        members: The current members.
        change: The change in progress, if any. Example: null
        backups: The state of the backups.
        warnings: One text for each process that serves several members. Example: []
    """

    version: int
    members: list[Member]
    change: MembershipChange | None
    backups: Backups
    warnings: list[str]


class MembershipResponse(msgspec.Struct):
    """The response to a request to add or remove a member.

    Attributes:
        status: `joining`, `joined` or `leaving`. Example: "joining"
        addr: The URL of the affected node. Example: "http://127.0.0.1:8003"
        version: The version of the member list that contains the change. Example: 2
    """

    status: str
    addr: str
    version: int


class Status(msgspec.Struct):
    """The state and the settings of this node.

    Attributes:
        id: The node's ID. Example: "nodeA"
        url: The address at which peers reach the node. Example: "http://127.0.0.1:8000"
        members: The URLs of the homes. Example: ["http://127.0.0.1:8000", "http://127.0.0.1:8001"]
        list_version: The version of the member list. Example: 1
        peers_connected: The URLs of the connected members. Example: ["http://127.0.0.1:8001"]
        epoch: A number that increases with every restart and membership change. Example: 2204000000
        lines: The number of cached lines. Example: 7
        bytes: The total size of the cached values. Example: 420
        capacity: The value of `--capacity`. Example: 1024
        capacity_bytes: The value of `--capacity_bytes`. Example: 268435456
        keys_in_directory: The number of keys whose copies this node tracks as a home. Example: 5
        backups: The state of the backups.
        store_bytes: The value of `--store_bytes`, or null for no limit. Example: null
        lease_ms: The value of `--lease_ms`. Example: 2000
        policy: The eviction policy. Example: "lru"
        write_policy: When writes reach the store. Example: "back"
        store_trouble: Why the backing store is unavailable, or null. Example: null
        store_warnings: Conditions that weaken the store's durability. Example: []
        directory: The state of the data directory.
        ready: Whether `/readyz` succeeds.
        version: The version of the software. Example: "0.4.0"
    """

    id: str
    url: str
    members: list[str]
    list_version: int = msgspec.field(name="list")
    peers_connected: list[str]
    epoch: int
    lines: int
    bytes: int
    capacity: int
    capacity_bytes: int
    keys_in_directory: int
    backups: Backups
    store_bytes: int | None
    lease_ms: int
    policy: str
    write_policy: str
    store_trouble: str | None
    store_warnings: list[str]
    directory: DirectoryStatus
    ready: bool
    version: str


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
        latency: The same as `latency_ms`.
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
        store_evictions: Values deleted to stay within `--store_bytes`. Example: 0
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
    latency: Latencies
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
