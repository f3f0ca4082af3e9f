"""The bodies of responses, from which the OpenAPI document is generated.

Responses are built from these structs, so the order of the fields is their order in the JSON. The
following structs only describe a response, and the contract tests compare the two:

* `Error`, whose fields are the details of an `ApiError`.
* `LockPage` and `WaitGraph`, which `listing.py` encodes incrementally.
"""

from typing import Literal

import msgspec
from msgspec import UNSET, UnsetType

from lock_manager.core.locks.commands import LockType
from lock_manager.core.locks.replies import HolderView
from lock_manager.core.locks.views import Edge, LockView
from lock_manager.vendor.nodekit.http import openapi


class Error(openapi.Error):
    """The body of an error response. It may have further fields with details.

    In the format of RFC 9457, `status` is renamed to `code`, and `detail` to `hint`.

    Attributes:
        status: Why an acquire or a renewal has failed with 409.
        lock_name: The lock that the error concerns. Example: "jobs"
        holders: With the status `held`, the holders of the lock.
        cycle: With the status `deadlock`, the clients that wait for each other. Example: ["a", "b"]
        lost: With the status `lost`, the locks that the client no longer holds. Example: ["jobs"]
        leader: In a redirect, the URL of the leader. Example: "http://127.0.0.1:8001"
    """

    status: (
        Literal["held", "timeout", "deadlock", "withdrawn", "lost", "kind", "waiting"] | UnsetType
    ) = UNSET
    lock_name: str | UnsetType = UNSET
    holders: list[HolderView] | UnsetType = UNSET
    cycle: list[str] | UnsetType = UNSET
    lost: list[str] | UnsetType = UNSET
    leader: str | UnsetType = UNSET


class Grant(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One lock that was granted.

    Attributes:
        lock_name: The name of the lock. Example: "jobs"
        lock_type: The mode in which the lock is held.
        fencing_token: The token to pass to the protected resource. Example: 42
        permits: The permits that the client holds. Present only for a semaphore. Example: 1
        limit: The total number of permits. Present only for a semaphore. Example: 3
    """

    lock_name: str
    lock_type: LockType
    fencing_token: int
    permits: int = 0
    limit: int = 0


class AcquiredLock(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The response to an acquire of one lock.

    Attributes:
        status: Always `acquired`.
        lock_name: The name of the lock. Example: "jobs"
        lock_type: The mode in which the lock is held.
        fencing_token: The token to pass to the protected resource. Example: 42
        permits: The permits that the client holds. Present only for a semaphore. Example: 1
        limit: The total number of permits. Present only for a semaphore. Example: 3
        client_id: The client that holds the locks. Example: "job-7f3a"
        expires_in_ms: The time until the first lease expires, or null without a lease.
            Example: 10000
    """

    status: Literal["acquired"]
    lock_name: str
    lock_type: LockType
    fencing_token: int
    permits: int = 0
    limit: int = 0
    client_id: str
    expires_in_ms: int | None


class AcquiredLocks(msgspec.Struct, kw_only=True):
    """The response to an acquire of several locks.

    Attributes:
        status: Always `acquired`.
        locks: The locks, in the order of the request.
        fencing_token: The highest token among the locks. Example: 42
        client_id: The client that holds the locks. Example: "job-7f3a"
        expires_in_ms: The time until the first lease expires, or null without a lease.
            Example: 10000
    """

    status: Literal["acquired"]
    locks: list[Grant]
    client_id: str
    fencing_token: int
    expires_in_ms: int | None


class ReleaseResult(msgspec.Struct):
    """The response to `POST /release`.

    Attributes:
        status: Always `released`.
        lock_name: The name of the lock. Example: "jobs"
        client_id: The client that held the lock. Example: "job-7f3a"
    """

    status: Literal["released"]
    lock_name: str
    client_id: str


class WithdrawResult(msgspec.Struct):
    """The response to `POST /withdraw`.

    Attributes:
        status: Always `withdrawn`.
        found: Whether the request was waiting, or had finished within the last 10 minutes.
    """

    status: Literal["withdrawn"]
    found: bool


class ReleaseCount(msgspec.Struct):
    """The response to a request that releases any number of holds.

    Attributes:
        status: Always `released`.
        count: The number of holds that were released, which may be 0. Example: 1
    """

    status: Literal["released"]
    count: int


class KeepaliveResult(msgspec.Struct):
    """The response to `POST /keepalive` if no lease was lost.

    Attributes:
        status: Always `renewed`.
        locks: The number of leases that were renewed. Example: 1
    """

    status: Literal["renewed"]
    locks: int


class Validity(msgspec.Struct):
    """The response to `GET /validate`.

    Attributes:
        valid: Whether a current holder of the lock has the fencing token.
    """

    valid: bool


class LockPage(msgspec.Struct):
    """One page of the locks in use.

    Attributes:
        locks: The locks, sorted by name.
        truncated: Present and true if another page follows.
        next: The value of `after` for the next page. Omitted on the last page. Example: "jobs"
    """

    locks: list[LockView]
    truncated: bool = False
    next: str = ""


class WaitGraph(msgspec.Struct):
    """The wait-for graph.

    Attributes:
        edges: One edge for each waiter and each client that blocks it.
        truncated: Present and true if there are more edges than `most`.
    """

    edges: list[Edge]
    truncated: bool = False


class TransferResult(msgspec.Struct):
    """The response to `POST /admin/transfer`.

    Attributes:
        status: Always `transferred`.
        leader_id: The ID of the new leader. Example: "node2"
    """

    status: Literal["transferred"]
    leader_id: str


class MembersResult(msgspec.Struct):
    """The response to `POST /admin/members`.

    Attributes:
        status: The change that was committed.
        id: The ID of the node. Example: "node4"
        position: The node's position in `--peers`, starting at 1. Example: 4
    """

    status: Literal["added", "removed"]
    id: str
    position: int


class RecoverResult(msgspec.Struct):
    """The response to `POST /admin/recover`.

    Attributes:
        status: Always `recovered`.
        members: The IDs of the remaining nodes. Example: ["node1"]
        min_fencing_token: No later fencing token is lower. Example: 1798279235373045
    """

    status: Literal["recovered"]
    members: list[str]
    min_fencing_token: int


class RaiseTokensResult(msgspec.Struct):
    """The response to `POST /admin/raise_tokens`.

    Attributes:
        status: Always `raised`.
        min_fencing_token: No later fencing token is lower. Example: 1798279235373045
    """

    status: Literal["raised"]
    min_fencing_token: int
