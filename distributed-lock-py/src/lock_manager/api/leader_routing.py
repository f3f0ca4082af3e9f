"""Redirection and forwarding of the requests that only the leader can handle.

A follower normally redirects. That costs one round trip, after which the client sends its requests
directly to the leader.

For a client that cannot reach the leader, the follower acts as an HTTP proxy instead. The leader
thus checks the client's own token, and detects its disconnect like any other. Forwarding does not
use the Raft links, because client traffic would then delay heartbeats.
"""

from collections.abc import Callable, Coroutine
from functools import partial, wraps
from typing import Any

import msgspec

from lock_manager.node.results import NotLeaderError
from lock_manager.vendor.nodekit.config.nat import Nat
from lock_manager.vendor.nodekit.http.application import run_handler
from lock_manager.vendor.nodekit.http.errors import ApiError
from lock_manager.vendor.nodekit.http.request import Request
from lock_manager.vendor.nodekit.peers.forwarding import Forwarder, wants_forwarding

type AsyncHandler = Callable[[Request], Coroutine[Any, Any, None]]
_WAITING_PATHS = ("/acquire", "/watch")
_CONNECTIONS_PER_FORWARD = 2  # One from the client and one to the leader.


class WaiterLimit(msgspec.Struct, eq=False):
    """A limit on the connections that are used by waiting acquires and watches.

    Waiters must not use up all connections, because holders need one to release their locks. If the
    node has one port, its peers need connections too.
    """

    limit: int
    waiting: int = 0

    def check(self) -> None:
        """Raise `ApiError` (503) if no further request may wait."""
        if self.waiting >= self.limit:
            raise ApiError(503, "Too many clients are waiting", headers={"Retry-After": "1"})


class LeaderRouter:
    """A handler for `NotLeaderError`, which redirects the request or forwards it to the leader."""

    def __init__(self, forwarder: Forwarder | None, waiter_limit: WaiterLimit, nat: Nat) -> None:
        self._nat = nat
        self._forwarder = forwarder
        self._waiter_limit = waiter_limit

    def respond_with_error(self, request: Request, error: BaseException) -> None:
        """Respond to a request that failed with `NotLeaderError` or `ApiError`.

        Any other error is raised again. An async handler must use `wrap` instead of this method.
        """
        if isinstance(error, NotLeaderError):
            if wants_forwarding(request, self._nat):
                run_handler(partial(self._route, error=error), request)
            else:
                request.reject(_redirect_to_leader(request.target, error))
        elif isinstance(error, ApiError):
            request.reject(error)
        else:
            raise error

    def wrap(self, handler: AsyncHandler) -> AsyncHandler:
        """Wrap an async handler, so that its `NotLeaderError` leads to a redirect or a forward."""

        @wraps(handler)
        async def handle(request: Request) -> None:
            try:
                await handler(request)
            except NotLeaderError as error:
                await self._route(request, error)

        return handle

    async def _route(self, request: Request, error: NotLeaderError) -> None:
        """Forward the request if its client needs that, or else redirect it."""
        if (
            self._forwarder is None
            or error.leader is None
            or not wants_forwarding(request, self._nat)
        ):
            raise _redirect_to_leader(request.target, error)
        connections = _CONNECTIONS_PER_FORWARD if request.target.startswith(_WAITING_PATHS) else 0
        self._waiter_limit.waiting += connections
        try:
            await self._forwarder.forward(request, error.leader)
        finally:
            self._waiter_limit.waiting -= connections


def _redirect_to_leader(target: str, error: NotLeaderError) -> ApiError:
    """Build a 307 redirect to the leader, or a 503 if there is no leader.

    `target` is the path and query string of the original request.
    """
    if error.leader is None:
        reason = {"reason": error.reason} if error.reason else {}
        return ApiError(503, "No leader", headers={"Retry-After": "1"}, **reason)
    return ApiError(
        307,
        "Not the leader",
        headers={"Location": error.leader + target},
        leader_id=error.leader_id,
        leader=error.leader,
    )
