"""The HTTP routes of the lock manager, with their descriptions for the OpenAPI document."""

from __future__ import annotations

from lock_manager.api.backup import (
    Backup,
    RestoreBody,
    RestoreResult,
)
from lock_manager.api.handlers import Handlers, LockService
from lock_manager.api.leader_routing import LeaderRouter, WaiterLimit
from lock_manager.api.overview import Overview
from lock_manager.api.schemas import (
    AcquireBody,
    ConsistencyQuery,
    ForceReleaseBody,
    ForwardQuery,
    KeepaliveBody,
    LocksQuery,
    MembersBody,
    OverviewQuery,
    RecoverBody,
    ReleaseAllBody,
    ReleaseBody,
    TransferBody,
    ValidateQuery,
    WaitGraphQuery,
    WatchQuery,
)
from lock_manager.core.locks.views import HoldersView
from lock_manager.vendor.nodekit.http.routes import Route
from lock_manager.vendor.nodekit.peers.forwarding import Forwarder
from lock_manager.vendor.nodekit.peers.proxy import PeerProxy


def _with_common_responses(extra: dict[int, str]) -> dict[int, str]:
    """Add the responses that most routes share to a route's OpenAPI description."""
    return {
        200: "Success",
        307: "This node is not the leader. The Location header points to the leader. "
        "With the request header `X-Forward: true`, the node forwards the request instead.",
        400: "Invalid request",
        **extra,
        503: "There is no leader, or leadership was lost. If `definite` is false, the request "
        "may still take effect.",
    }


def routes(
    service: LockService,
    max_waiting: int,
    peer_proxy: PeerProxy | None = None,
    forwarder: Forwarder | None = None,
) -> tuple[Route, ...]:
    """Return the lock manager's routes. The server adds the routes common to all services.

    At most `max_waiting` connections may be used by waiting acquires and watches.
    """
    waiter_limit = WaiterLimit(max_waiting)
    router = LeaderRouter(forwarder, waiter_limit)
    handlers = Handlers(service, router, waiter_limit, peer_proxy)
    return (
        Route(
            "POST",
            "/acquire",
            handlers.acquire,
            "Acquire one lock, or several atomically",
            "write",
            body=AcquireBody,
            responses=_with_common_responses(
                {
                    409: "The lock is held or in use as another kind, the wait timed out or "
                    "would deadlock, the lease was lost, or not all nodes support the request",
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
            responses=_with_common_responses(
                {409: "The client does not hold the lock, or not with this token"}
            ),
        ),
        Route(
            "POST",
            "/release_all",
            handlers.release_all,
            "Release all locks of a client",
            "write",
            body=ReleaseAllBody,
            responses=_with_common_responses({}),
        ),
        Route(
            "POST",
            "/keepalive",
            handlers.keepalive,
            "Renew a client's leases",
            "write",
            body=KeepaliveBody,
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
            responses=_with_common_responses({}),
        ),
        Route(
            "GET",
            "/locks",
            router.wrap(handlers.locks),
            "List the locks in use, with pagination",
            query=LocksQuery,
            responses=_with_common_responses({}),
        ),
        Route(
            "GET",
            "/locks/{lock_name}",
            handlers.lock,
            "Get the holders and waiters of a lock",
            query=ConsistencyQuery,
            responses=_with_common_responses({}),
        ),
        Route(
            "GET",
            "/watch",
            router.wrap(handlers.watch),
            "Get the holders of a lock, optionally waiting until they change",
            query=WatchQuery,
            response_types=(HoldersView,),
            responses=_with_common_responses({}),
        ),
        Route(
            "GET",
            "/wait-graph",
            router.wrap(handlers.wait_graph),
            "Get the wait-for graph",
            query=WaitGraphQuery,
            responses=_with_common_responses({}),
        ),
        Route(
            "GET",
            "/overview",
            handlers.overview,
            "Summarize the locks from this node's local state, most contended first",
            query=OverviewQuery,
            response_types=(Overview,),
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
            responses=_with_common_responses({}),
        ),
        Route(
            "POST",
            "/admin/transfer",
            router.wrap(handlers.transfer),
            "Transfer leadership",
            "admin",
            body=TransferBody,
            responses=_with_common_responses({409: "The transfer is not possible now"}),
        ),
        Route(
            "POST",
            "/admin/members",
            router.wrap(handlers.members),
            "Add or remove a node",
            "admin",
            body=MembersBody,
            responses=_with_common_responses({409: "The change is not possible now"}),
        ),
        Route(
            "POST",
            "/admin/recover",
            router.wrap(handlers.recover),
            "Recover from the permanent loss of a majority",
            "admin",
            body=RecoverBody,
            responses={
                200: "This node is the leader of the remaining members",
                400: "Invalid request",
                409: "The cluster has a leader, one of the named nodes is reachable, the clock is "
                "wrong, or a remaining node runs an earlier release",
                503: "This node was not elected. Try another remaining node.",
            },
        ),
        Route(
            "GET",
            "/admin/backup",
            router.wrap(handlers.backup),
            "Get a consistent backup of all holds",
            "admin",
            response_types=(Backup,),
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
            responses=_with_common_responses(
                {
                    409: "Locks are in use, the clock is wrong, or a node runs an earlier release",
                    422: "The request ID was already used with a different backup",
                }
            ),
        ),
    )
