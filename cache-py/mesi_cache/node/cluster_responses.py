"""Response bodies that describe the cluster's members and their copies of keys."""

from typing import Literal

import msgspec

from mesi_cache.core.cache.table import MesiState
from mesi_cache.vendor.nodekit.lifecycle.facts import DirectoryStatus

# "off": Each key is stored once. "copying": Some keys are getting a new backup or home.
# "in_sync": Every key has a running home and backup. "incomplete": A member that holds the only
# copy of some keys is down or damaged. "unknown": This node holds no lease, so its view may be
# outdated.
type ClusterState = Literal["off", "copying", "in_sync", "incomplete", "unknown"]
type MemberState = Literal["in_sync", "catching_up", "down"]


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
    state: MemberState | None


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

    state: ClusterState
    view: int
    copies: int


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
        ready: Whether `/readyz` succeeds.
        version: The version of the software. Example: "0.9.0"
        directory: The state of the data directory.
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
    ready: bool
    version: str
    directory: DirectoryStatus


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


# The HTTP status and body for a join or leave request. The body is a dictionary if it is an error,
# or if it was received from the coordinator.
type MembershipResult = tuple[int, MembershipResponse | dict[str, object]]
