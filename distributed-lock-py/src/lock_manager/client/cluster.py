"""Requests to the cluster's leader.

Every request may be sent more than once. Request IDs make that safe: a request takes effect at most
once, and all copies of a waiting request share one position in the queue.
"""

import logging
import math
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from lock_manager.vendor.nodekit.client import errors, review
from lock_manager.vendor.nodekit.client.failover import Limits, limits_for
from lock_manager.vendor.nodekit.client.group import NodeGroup
from lock_manager.vendor.nodekit.client.messages import (
    Lane,
    Request,
    Response,
    Safety,
    build_target,
)
from lock_manager.vendor.nodekit.client.review import Verdict
from lock_manager.vendor.nodekit.client.settings import Settings
from lock_manager.vendor.nodekit.client.transport.transport import Transport

log = logging.getLogger(__name__)

DISCOVERY_TIMEOUT_S = 3.0
# If a failover restarts a shorter wait, the client lets the new leader finish it.
MIN_ENFORCED_WAIT_S = 2.0
_LANES = {"/acquire": Lane.CALL, "/keepalive": Lane.RENEWAL}


class Reply(msgspec.Struct, frozen=True):
    """A lock node's final decision, either a success or a rejection."""

    status: int
    body: dict[str, Any]
    sent_s: float  # When the request was sent, on the clock that measures leases.
    definite: bool = True  # False if another attempt of the request may have taken effect.


class Cluster(NodeGroup):
    """The nodes of a lock cluster. Members that the application did not list are discovered.

    Args:
        settings: How to reach the nodes.
        transport: The transport for the requests.
        discover: A replacement for `start_discovery`.

    Attributes:
        has_responded: Whether any node has given a final response.
    """

    def __init__(
        self, settings: Settings, transport: Transport, discover: Callable[[], None] | None = None
    ) -> None:
        super().__init__(settings, transport, discover or self.start_discovery)
        self.has_responded = False

    def review(self, response: Response) -> Verdict:
        """Retry after any server error, because the lock manager's commands are idempotent."""
        verdict = super().review(response)
        if verdict is None and response.status >= 500:
            is_from_node = review.sending_service(response) is not None
            return review.retry_later(response, is_from_node=is_from_node)
        return verdict

    async def post(
        self,
        path: str,
        body: Mapping[str, Any],
        *,
        timeout_s: float,
        wait_s: float = 0.0,
        check_canceled: Callable[[], None] | None = None,
        on_send: Callable[[], None] | None = None,
    ) -> Reply:
        """Send a command, and retry it until there is a final decision.

        Args:
            path: The path of the endpoint.
            body: The JSON body.
            timeout_s: How long to keep retrying, in addition to `wait_s`.
            wait_s: How long the server may legitimately delay its response.
            check_canceled: See `Limits`.
            on_send: See `Request`.

        Raises:
            Unavailable: No node gave a final response in time.
            WaitElapsedError: `wait_s` has passed, and a failover has made the server restart it.
        """
        lane = _LANES.get(path, Lane.URGENT)  # The other commands release or withdraw something.
        request = Request(
            "POST",
            path,
            Safety.IDEMPOTENT,
            msgspec.json.encode(body),
            wait_s=wait_s,
            on_send=on_send,
            lane=lane,
        )
        return await self._request(request, limits_for(timeout_s, check_canceled))

    async def get(
        self,
        path: str,
        query: Mapping[str, object],
        *,
        timeout_s: float,
        wait_s: float = 0.0,
        check_canceled: Callable[[], None] | None = None,
    ) -> Reply:
        """Send a read. The arguments and errors are those of `post`."""
        request = Request("GET", build_target(path, query), Safety.READ, wait_s=wait_s)
        return await self._request(request, limits_for(timeout_s, check_canceled))

    async def _request(self, request: Request, limits: Limits) -> Reply:
        if request.wait_s >= MIN_ENFORCED_WAIT_S:
            limits = msgspec.structs.replace(limits, ends_wait=True)
        if request.wait_s and not self.has_responded:  # The node may fail before it responds.
            self.monitor.refresh_if_due(self.transport.now())
        try:
            response = await self.send(request, limits)
        except errors.WaitElapsedError:
            raise
        except errors.MisconfiguredError as error:
            raise errors.to_unavailable(error) from None
        except errors.NodeError as error:
            path = request.target.partition("?")[0]
            raise errors.to_unavailable(error, f"no node responded to {path} ({error})") from None
        self.has_responded = True
        return Reply(response.status, response.fields(), response.sent_s, response.definite)

    def start_discovery(self) -> None:
        """Update the list of nodes without waiting for the result."""
        self.transport.spawn(self._discover_members())

    async def _discover_members(self) -> None:
        """Learn the addresses of the current members, in case the known nodes go down or leave."""
        request = Request("GET", "/status", Safety.READ, prefer=self.nodes.preferred.url)
        try:
            response = await self.send(request, Limits(DISCOVERY_TIMEOUT_S, retry_s=0))
        except errors.NodeError as error:
            log.debug("cannot fetch the list of members: %s", error)
            self.nodes.refresh_at_s = -math.inf  # Try again after the next response.
            return
        if response.is_external():
            return
        status, scheme = response.fields(), response.url.partition("://")[0]
        addresses = [peer["http_addr"] for peer in status.get("peers", ())]
        self.nodes.update(
            (f"{scheme}://{address}" for address in addresses if address),
            is_complete=status.get("state") == "LEADER" and all(addresses),
        )
