"""Requests to the cluster's leader.

Every request may be sent more than once. Request IDs make that safe: a request takes effect at most
once, and all copies of a waiting request share one position in the queue.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from lock_manager.client.errors import Misconfigured, Unavailable, Untrusted, WrongService
from lock_manager.vendor.nodekit.client import errors, review
from lock_manager.vendor.nodekit.client.arguments import Settings
from lock_manager.vendor.nodekit.client.failover import Limits, limits_for
from lock_manager.vendor.nodekit.client.group import NodeGroup
from lock_manager.vendor.nodekit.client.messages import Request, Response, Safety, build_target
from lock_manager.vendor.nodekit.client.transport import Transport

DISCOVERY_TIMEOUT_S = 3.0
# Every successful response that the client expects has one of these fields.
_SUCCESS_FIELDS = ("status", "holders", "peers")
_ERROR_CLASSES: dict[type[errors.NodeError], type[Misconfigured]] = {
    errors.UntrustedError: Untrusted,
    errors.WrongServiceError: WrongService,
    errors.MisconfiguredError: Misconfigured,
}

_encode = msgspec.json.Encoder().encode


class Reply(msgspec.Struct, frozen=True):
    """A lock node's final decision, either a success or a rejection."""

    status: int
    body: dict[str, Any]
    sent_s: float  # When the request was sent, on the clock that measures leases.


class Cluster(NodeGroup):
    """The nodes of a lock cluster. Members that the application did not list are discovered.

    Attributes:
        has_responded: Whether any node has given a final response.
    """

    def __init__(self, settings: Settings, transport: Transport) -> None:
        super().__init__(settings, transport)
        self.has_responded = False
        self._needs_discovery = True

    def review(self, response: Response) -> review.Verdict:
        """Accept only a lock node's final decision. Gateways also return JSON errors."""
        verdict = super().review(response)
        if verdict is not None:
            return verdict
        is_from_node = review.sending_service(response) is not None
        if response.status >= 500:
            return review.retry_later(response, is_from_node=is_from_node)
        if is_from_node:
            return None
        fields = response.fields()
        if response.status == 200:
            is_decision = any(name in fields for name in _SUCCESS_FIELDS)
        else:
            node = self.monitor.find(response.url)
            is_configured = node is not None and node.is_configured
            is_decision = "error" in fields and (is_configured or response.status not in (404, 405))
        return None if is_decision else review.not_a_node(self.settings.service, response)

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
        """
        request = Request(
            "POST", path, Safety.IDEMPOTENT, _encode(body), wait_s=wait_s, on_send=on_send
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

    def start_at(self, url: str) -> None:
        """Send the first request to `url`, which another connection has found to be the leader."""
        node = self.monitor.find(url)
        if node is not None and not self.has_responded:
            self.monitor.preferred = node

    async def _request(self, request: Request, limits: Limits) -> Reply:
        try:
            response = await self.send(request, limits)
        except errors.NodeError as error:
            if (error_class := _ERROR_CLASSES.get(type(error))) is not None:
                raise error_class(str(error), definite=error.definite) from None
            path = request.target.partition("?")[0]
            message = f"no node responded to {path} ({error})"
            raise Unavailable(message, definite=error.definite) from None
        if self._needs_discovery:
            self.has_responded, self._needs_discovery = True, False
            self.transport.spawn(self._discover_members(response.url))
        return Reply(response.status, response.fields(), response.sent_s)

    async def _discover_members(self, url: str) -> None:
        """Learn the addresses of all members, in case the configured nodes go down."""
        request = Request("GET", "/status", Safety.READ, prefer=url)
        try:
            response = await self.send(request, Limits(DISCOVERY_TIMEOUT_S, retry_s=0))
        except errors.NodeError:
            self._needs_discovery = True  # Try again after the next reply.
            return
        scheme = url.partition("://")[0]
        addresses = [peer["http_addr"] for peer in response.fields().get("peers", ())]
        self.monitor.add(f"{scheme}://{address}" for address in addresses if address)
