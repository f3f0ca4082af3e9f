"""The HTTP routes of the lock manager, with their descriptions for the OpenAPI document."""

from lock_manager.api.backup import (
    Backup,
    RestoreBody,
    RestoreResult,
)
from lock_manager.api.handlers import Handlers
from lock_manager.api.leader_routing import LeaderRouter, WaiterLimit
from lock_manager.api.overview import Overview
from lock_manager.api.response_schemas import (
    AcquiredLock,
    AcquiredLocks,
    KeepaliveResult,
    LockPage,
    MembersResult,
    RaiseTokensResult,
    RecoverResult,
    ReleaseCount,
    ReleaseResult,
    TransferResult,
    Validity,
    WaitGraph,
    WithdrawResult,
)
from lock_manager.api.schemas import (
    AcquireBody,
    ConsistencyQuery,
    ForceReleaseBody,
    ForwardQuery,
    KeepaliveBody,
    LocksQuery,
    MembersBody,
    OverviewQuery,
    RaiseTokensBody,
    RecoverBody,
    ReleaseAllBody,
    ReleaseBody,
    TransferBody,
    ValidateQuery,
    WaitGraphQuery,
    WatchQuery,
    WithdrawBody,
)
from lock_manager.core.locks.views import HoldersView, LockView
from lock_manager.node.service import NodeService
from lock_manager.vendor.nodekit.config.nat import NO_NAT, Nat
from lock_manager.vendor.nodekit.http.routes import Route
from lock_manager.vendor.nodekit.peers.forwarding import Forwarder

_EMPTY_BACKUP = {
    "format": 1,
    "created_at": "2025-01-01T00:00:00Z",
    "last_fencing_token": 42,
    "holds": [],
    "checksum": "73475cb40a568e8da8a045ced110137e159f890ac4da883b6b17dc651b3a8049",
}

_ACQUIRE_DESCRIPTION = (
    "Waits in the lock's queue for up to `wait_ms`.\n\n"
    "If the client already holds the lock, `ttl_ms` renews the lease, and `value` replaces the "
    "hold's value. `min_hold_ms` can extend the minimum hold time, but not shorten it.\n\n"
    "A different `lock_type` converts the hold. A downgrade takes effect immediately. An "
    "upgrade waits at the front of the queue until the other shared holders have released the "
    "lock. If two holders try to upgrade at the same time, the second is rejected as a "
    "deadlock.\n\n"
    "With `X-Forward: true`, a follower also forwards a request that waits. If the client "
    "disconnects, the leader cancels the wait. If the leader stops responding, the client "
    "receives 503 within about 1.5 s.\n\n"
    "The cluster remembers up to 4,000,000 request IDs for 10 minutes each, which allows 6,600 "
    "per second. The sessions of numbered requests have a separate limit of 2,000,000. Beyond its "
    "limit, a new ID or session gets 503 `Too many request ids to remember`, and has no effect. "
    "Retries and the release of a held lock are still accepted."
)
_RELEASE_DESCRIPTION = (
    "Grants the lock to the next waiters.\n\n"
    "A release during a minimum hold time succeeds, and the fencing token becomes invalid "
    "immediately, but waiters are granted the lock only when that time ends. Until then, "
    "`/locks` and `Lock is held` list the former holder with `released` set to true, and with "
    "the remaining time in `expires_in_ms`. For a semaphore, only the holder's permits stay "
    "unavailable."
)
_WITHDRAW_DESCRIPTION = (
    "Ends the request's wait, or undoes its grant. A hold ends when all requests that were "
    "granted it have been withdrawn, in any order. Withdrawing the first request therefore "
    "keeps a hold that a later one has renewed.\n\n"
    "If the request acquired a new hold, the hold ends. As after a release, a minimum hold "
    "time still applies, and a waiting conversion fails with `Lease lost`. If the request "
    "repeated an acquire or renewed the lease, the client keeps the same hold.\n\n"
    "If the request upgraded the hold or added permits, the hold returns to its previous type "
    "or permits, and to its previous fencing token. A hold can return only to one of its last "
    "16 tokens. If the request downgraded the hold or returned permits, the client keeps at "
    "least the smaller share, with the same token. A granted downgrade stays, because other "
    "clients may hold the difference.\n\n"
    "A hold keeps the lease, the `value` and the minimum hold time that a withdrawn request "
    "has set. If that request could have shortened the lease, send a keepalive with `ttl_ms`.\n\n"
    "The cluster forgets a request 10 minutes after its result. `found` is then false, as for "
    "a request that has not arrived. For 10 minutes after the request, or after the withdrawal "
    "if that came first, a copy of the request has no effect, and gets `Request was withdrawn` "
    "or `Lease lost`."
)
_KEEPALIVE_DESCRIPTION = (
    "Each lease starts again with its full duration. A lease that has expired cannot be "
    "renewed. Send `fencing_tokens`, so that the response reports every lock that the client "
    "no longer holds.\n\n"
    "Without `fencing_tokens`, the request renews all leases of the client. It then reports "
    "only two kinds of loss, for 10 minutes or until the client's next acquire. In the first, "
    "the lease has expired, or an operator has used `lock-manager release` or "
    "`/admin/force_release`. In the second, the cluster was restored or recovered, or its "
    "tokens were raised, and it knows of no hold of the client. `lost` is then empty, because "
    "the names are unknown. A client that has released its own locks receives 200, and `locks` "
    "is 0."
)


def _with_common_responses(extra: dict[int, str]) -> dict[int, str]:
    """Add the responses that most routes share to a route's OpenAPI description."""
    return {
        200: "Success",
        307: "This node is not the leader. The Location header points to the leader. "
        "With the request header `X-Forward: true`, the node forwards the request instead, and "
        "names the leader in the response header `X-Forwarded-To`.",
        400: "Invalid request",
        **extra,
        503: "There is no leader, or leadership was lost. If `definite` is false, the request "
        "may still take effect.",
    }


def routes(
    service: NodeService,
    max_waiting: int,
    forwarder: Forwarder | None = None,
    nat: Nat = NO_NAT,
) -> tuple[Route, ...]:
    """Return the lock manager's routes. The server adds the routes common to all services.

    At most `max_waiting` connections may be used by waiting acquires and watches.
    """
    waiter_limit = WaiterLimit(max_waiting)
    router = LeaderRouter(forwarder, waiter_limit, nat)
    handlers = Handlers(service, router, waiter_limit, forwarder)
    return (
        Route(
            "POST",
            "/acquire",
            handlers.acquire,
            "Acquire one lock, or several atomically",
            "write",
            waits=True,
            body=AcquireBody,
            description=_ACQUIRE_DESCRIPTION,
            response_types=(
                AcquiredLock,
                AcquiredLocks,
            ),
            body_example={"client_id": "job-7f3a", "lock_name": "jobs", "ttl_ms": 60_000},
            responses=_with_common_responses(
                {
                    409: "The lock is held or in use as another kind, the wait timed out, was "
                    "withdrawn or would deadlock, the lease was lost, or not all nodes support "
                    "the request",
                    422: "The request ID was already used with a different body",
                }
            ),
        ),
        Route(
            "POST",
            "/release",
            handlers.release,
            "Release a lock",
            "write",
            body=ReleaseBody,
            description=_RELEASE_DESCRIPTION,
            response_types=(ReleaseResult,),
            responses=_with_common_responses(
                {409: "The client does not hold the lock, or not with this token"}
            ),
        ),
        Route(
            "POST",
            "/withdraw",
            handlers.withdraw,
            "Withdraw an acquire",
            "write",
            body=WithdrawBody,
            description=_WITHDRAW_DESCRIPTION,
            response_types=(WithdrawResult,),
            responses=_with_common_responses({}),
        ),
        Route(
            "POST",
            "/release_all",
            handlers.release_all,
            "Release all locks of a client",
            "write",
            body=ReleaseAllBody,
            description="The client's waiting requests are not canceled.",
            response_types=(ReleaseCount,),
            responses=_with_common_responses({}),
        ),
        Route(
            "POST",
            "/keepalive",
            handlers.keepalive,
            "Renew a client's leases",
            "write",
            body=KeepaliveBody,
            description=_KEEPALIVE_DESCRIPTION,
            response_types=(KeepaliveResult,),
            responses=_with_common_responses(
                {409: "At least one lease was lost. The others were renewed."}
            ),
        ),
        Route(
            "GET",
            "/validate",
            handlers.validate,
            "Check whether a fencing token belongs to a current hold",
            query=ValidateQuery,
            description="A protected resource can call this linearizable read before it accepts a "
            "write.",
            response_types=(Validity,),
            responses=_with_common_responses({}),
        ),
        Route(
            "GET",
            "/locks",
            router.wrap(handlers.locks),
            "List the locks in use, with pagination",
            query=LocksQuery,
            description="Lists the locks that have a holder or a waiter. Two locks in one "
            "response may reflect different moments.",
            response_types=(LockPage,),
            responses=_with_common_responses({}),
        ),
        Route(
            "GET",
            "/locks/{lock_name}",
            handlers.lock,
            "Get the holders and waiters of a lock",
            query=ConsistencyQuery,
            description="A name that is not in use is returned as a free lock.",
            response_types=(LockView,),
            path_params={"lock_name": 'The name of the lock. Example: "jobs"'},
            responses=_with_common_responses({}),
        ),
        Route(
            "GET",
            "/watch",
            router.wrap(handlers.watch),
            "Get the holders of a lock, optionally waiting until they change",
            waits=True,
            query=WatchQuery,
            response_types=(HoldersView,),
            description="To follow a leader election, repeat this request with the last "
            "`version`. It responds as soon as the holders differ from that version, or after "
            "`wait_ms`. A version stays valid across failovers, and can be compared only for "
            "equality. Lease renewals and waiters do not change it.",
            responses=_with_common_responses({}),
        ),
        Route(
            "GET",
            "/wait-graph",
            router.wrap(handlers.wait_graph),
            "Get the wait-for graph",
            query=WaitGraphQuery,
            description="Shows which client is blocked by which. An acquire that would cause a "
            "deadlock is rejected.",
            response_types=(WaitGraph,),
            responses=_with_common_responses({}),
        ),
        Route(
            "GET",
            "/overview",
            handlers.overview,
            "Summarize the locks from this node's local state, most contended first",
            query=OverviewQuery,
            response_types=(Overview,),
            description="The dashboard uses this route. The result may be out of date on any node "
            "but the leader.",
            responses={200: "Success", 400: "Invalid request"},
        ),
        Route(
            "POST",
            "/admin/force_release",
            handlers.force_release,
            "Release a lock on behalf of its holders",
            "admin",
            body=ForceReleaseBody,
            query=ForwardQuery,
            description="Also ends any minimum hold time. A holder learns of the loss from its "
            "next keepalive or watch, so it may still be using the resource.",
            response_types=(ReleaseCount,),
            responses=_with_common_responses({}),
        ),
        Route(
            "POST",
            "/admin/transfer",
            router.wrap(handlers.transfer),
            "Transfer leadership",
            "admin",
            body=TransferBody,
            description="Responds once the other node has won its election. Locks and leases are "
            "not affected.",
            response_types=(TransferResult,),
            responses=_with_common_responses({409: "The transfer is not possible now"}),
        ),
        Route(
            "POST",
            "/admin/members",
            router.wrap(handlers.members),
            "Add or remove a node",
            "admin",
            body=MembersBody,
            description="Responds once the change is committed. A new node votes only after it "
            "has caught up. A removed node exits.",
            response_types=(MembersResult,),
            body_example={
                "action": "add",
                "id": "node4",
                "raft_addr": "127.0.0.1:7003",
                "http_addr": "127.0.0.1:8003",
            },
            responses=_with_common_responses({409: "The change is not possible now"}),
        ),
        Route(
            "POST",
            "/admin/recover",
            router.wrap(handlers.recover),
            "Recover from the permanent loss of a majority",
            "admin",
            body=RecoverBody,
            description="Drops the lost nodes, makes this node the leader and raises the fencing "
            "tokens. Recent grants may be lost. **Never name a node that could come back with its "
            "disk**, because there would then be two clusters.",
            response_types=(RecoverResult,),
            responses={
                200: "This node is the leader of the remaining members",
                400: "Invalid request",
                409: "The cluster has a leader, one of the named nodes is reachable, or the clock "
                "is wrong",
                503: "This node was not elected. Try another remaining node.",
            },
        ),
        Route(
            "POST",
            "/admin/raise_tokens",
            router.wrap(handlers.raise_tokens),
            "Raise the fencing tokens above all that were ever issued",
            "admin",
            body=RaiseTokensBody,
            response_types=(RaiseTokensResult,),
            description="Use this if the cluster has started from copies of its disks, or from "
            "empty disks without a backup. Current holders keep their locks and tokens.",
            body_example={},
            responses=_with_common_responses({409: "The clock is wrong"}),
        ),
        Route(
            "GET",
            "/admin/backup",
            router.wrap(handlers.backup),
            "Get a consistent backup of all holds",
            "admin",
            response_types=(Backup,),
            description="The cluster keeps serving clients. The response can be sent to "
            "`/admin/restore` unchanged.",
            responses=_with_common_responses({}),
        ),
        Route(
            "POST",
            "/admin/restore",
            handlers.restore,
            "Load a backup into a new cluster and raise the fencing tokens",
            "admin",
            body=RestoreBody,
            response_types=(RestoreResult,),
            description="The cluster must have no locks in use. Later tokens are higher than all "
            "that the old cluster issued, even after the backup was taken.",
            body_example=_EMPTY_BACKUP,
            responses=_with_common_responses(
                {
                    409: "Locks are in use, or the clock is wrong",
                    422: "The request ID was already used with a different backup",
                }
            ),
        ),
    )
