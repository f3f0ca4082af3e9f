"""The opening of links to the nodes that the application has listed.

Links are opened on demand, one at a time. If an attempt is late, the next node is tried in
parallel. The client never connects to an address that it only learned from a node, because NAT or a
load balancer may make that address unreachable or give it to another cluster.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Callable, Sequence

from message_queue.client.errors import (
    QueueError,
    Refused,
    Unavailable,
    WrongService,
    from_node_error,
)
from message_queue.client.link import HandshakeRejected, Link, LinkListener, NotHttp
from message_queue.vendor.nodekit.client import review
from message_queue.vendor.nodekit.client.errors import as_misconfiguration, describe_error
from message_queue.vendor.nodekit.client.group import NodeGroup
from message_queue.vendor.nodekit.client.messages import Response
from message_queue.vendor.nodekit.client.nodes import Health, Node

log = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 2.5
MIN_BACKOFF_S = 0.02
MAX_BACKOFF_S = 1.0
AUTH_ERRORS = {401: "Authorization token required or invalid", 403: "Insufficient permissions"}
_NOT_A_NODE_STATUSES = (200, 400, 404, 405)
"""Statuses for `GET /stream` which indicate that the URL does not lead to a queue node."""


class _Endpoint:
    """One of the client's URLs, and the state of the attempts to connect to it."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.link: Link | None = None
        self.address: str | None = None
        """The address by which the cluster knows the node, as far as the client has learned it."""
        self.attempt: asyncio.Task[None] | None = None
        self.started_s = self.retry_at_s = 0.0
        self.backoff_s = MIN_BACKOFF_S
        self.failure = ""
        """Why the last attempt failed."""
        self.permanent_error: QueueError | None = None

    @property
    def needs_link(self) -> bool:
        """Whether the endpoint has no responsive link."""
        return self.link is None or self.link.is_late or self.link.is_lost

    def is_at(self, address: str) -> bool:
        """Return whether this is known to be the node that the cluster calls `address`."""
        return address == (self.address or self.node.headers["Host"])


class Dialer:
    """The component that opens links.

    Args:
        group: The nodes and their health, which the client's HTTP requests share.
        listener: The listener of each new link.
        on_link: Receives each new link, and the late link to the same URL that it replaces.
        on_failure: Called after a failed attempt. It receives an error if every URL has failed in a
            way that a retry cannot fix, and otherwise None.
    """

    def __init__(
        self,
        group: NodeGroup,
        listener: LinkListener,
        on_link: Callable[[Link, Link | None], None],
        on_failure: Callable[[QueueError | None], None],
    ) -> None:
        self._group = group
        self._listener = listener
        self._on_link = on_link
        self._on_failure = on_failure
        self._loop = asyncio.get_running_loop()
        self._endpoints = [_Endpoint(node) for node in group.monitor.candidates()]
        random.shuffle(self._endpoints)  # Spread clients over the nodes.
        self._has_connected = False

    def dial_any(self) -> None:
        """Make progress toward one more responsive link."""
        self._dial([endpoint for endpoint in self._endpoints if endpoint.needs_link])

    def dial(self, address: str) -> bool:
        """Make progress toward a link to the node at `address`, and return whether one is imminent.

        If no URL is known to lead there, the URLs whose nodes have not identified themselves are
        tried. A URL may spell a node's address differently, such as `localhost` for `127.0.0.1`.
        """
        candidates = [endpoint for endpoint in self._endpoints if endpoint.is_at(address)] or [
            endpoint for endpoint in self._endpoints if endpoint.address is None
        ]
        candidates = [endpoint for endpoint in candidates if endpoint.needs_link]
        self._dial(candidates)
        return any(
            self._is_connecting_promptly(endpoint) and endpoint.node.health is Health.UP
            for endpoint in candidates
        )

    def describe_failures(self) -> str:
        """Return why each URL has no responsive link."""
        return "; ".join(
            f"{endpoint.node.url}: {endpoint.failure or 'no response'}"
            for endpoint in self._endpoints
            if endpoint.needs_link
        )

    async def close(self) -> None:
        """Cancel the attempts in progress."""
        attempts = [endpoint.attempt for endpoint in self._endpoints if endpoint.attempt]
        for attempt in attempts:
            attempt.cancel()
        if attempts:
            await asyncio.wait(attempts)

    def _dial(self, candidates: Sequence[_Endpoint]) -> None:
        """Start connecting to the best of `candidates`, unless an attempt has just started."""
        if any(map(self._is_connecting_promptly, candidates)):
            return
        now_s = self._loop.time()
        due = [item for item in candidates if item.attempt is None and item.retry_at_s <= now_s]
        if due:
            endpoint = min(
                due, key=lambda item: (item.node.health is not Health.UP, item.started_s)
            )
            endpoint.started_s = now_s
            endpoint.attempt = self._loop.create_task(self._connect(endpoint), name="queue-client")

    def _is_connecting_promptly(self, endpoint: _Endpoint) -> bool:
        elapsed_s = self._loop.time() - endpoint.started_s
        return endpoint.attempt is not None and elapsed_s < endpoint.node.late_s

    async def _connect(self, endpoint: _Endpoint) -> None:
        link = Link(endpoint.node, self._listener)
        try:
            # Allow for the round trips of TCP, TLS and the WebSocket handshake on a slow network.
            async with asyncio.timeout(CONNECT_TIMEOUT_S + endpoint.node.late_s):
                await link.open()
        except (OSError, HandshakeRejected) as error:
            if _may_require_tls(endpoint.node, error) and endpoint.node.requires_tls is None:
                await self._group.monitor.detect_tls(endpoint.node)
            endpoint.attempt = None
            self._record_failure(endpoint, error)
            return
        now_s = self._loop.time()
        endpoint.attempt = endpoint.permanent_error = None
        endpoint.failure, endpoint.address = "", link.address
        # The pause keeps the client from spinning if the node closes each new connection.
        endpoint.backoff_s, endpoint.retry_at_s = MIN_BACKOFF_S, now_s + MIN_BACKOFF_S
        endpoint.node.record_response(now_s)
        self._has_connected = True
        if endpoint.needs_link:
            previous, endpoint.link = endpoint.link, link
            self._on_link(link, previous)
        else:  # The late link has recovered in the meantime.
            link.close()

    def _record_failure(self, endpoint: _Endpoint, error: OSError | HandshakeRejected) -> None:
        node = endpoint.node
        is_timeout = isinstance(error, TimeoutError)
        permanent_error: QueueError | None = None
        if isinstance(error, HandshakeRejected):
            permanent_error = self._review_rejection(node.url, error.response)
            failure = str(error.response.fields().get("error", error))
        else:
            if (misconfiguration := as_misconfiguration(node.url, error)) is not None:
                permanent_error = from_node_error(misconfiguration)
            elif _may_require_tls(node, error) and node.requires_tls:
                permanent_error = Unavailable(
                    f"{node.url}: the server uses TLS. Use an https:// URL"
                )
            elif isinstance(error, NotHttp) and not self._has_connected:
                permanent_error = WrongService(
                    f"{node.url} is not a message queue node: {describe_error(error)}"
                )
            failure = "timed out" if is_timeout else describe_error(error)
        failure = str(permanent_error or failure).removeprefix(f"{node.url}: ")
        if failure != endpoint.failure:  # Log each error once, not at every attempt.
            log.info("cannot connect to %s: %s", node.url, failure)
        endpoint.failure, endpoint.permanent_error = failure, permanent_error
        pause_s = endpoint.backoff_s * random.uniform(0.5, 1.0)  # noqa: S311 - jitter
        endpoint.retry_at_s = self._loop.time() + pause_s
        endpoint.backoff_s = min(2 * endpoint.backoff_s, MAX_BACKOFF_S)
        self._group.monitor.mark(node, Health.SILENT if is_timeout else Health.FAILING)
        if not all(item.permanent_error and item.needs_link for item in self._endpoints):
            self._on_failure(None)
            return
        for item in self._endpoints:  # A later request finds out for itself.
            item.permanent_error, item.backoff_s = None, MIN_BACKOFF_S
        self._on_failure(permanent_error)

    def _review_rejection(self, url: str, response: Response) -> QueueError | None:
        """Return the error for a rejected handshake, or None if a later attempt may succeed."""
        sender, status = review.sending_service(response), response.status
        verdict = self._group.review(response)
        if sender is not None and isinstance(verdict, review.WrongService):
            return WrongService(f"{url}: {verdict.reason}")
        if status in AUTH_ERRORS:
            return Refused(status, {"error": AUTH_ERRORS[status]})
        if status == 426:
            return WrongService(f"{url}: a proxy in front of the node does not pass on WebSockets")
        # After an earlier successful connection, these responses more likely come from a load
        # balancer without backends, so the client keeps retrying in that case.
        if not self._has_connected and (status in _NOT_A_NODE_STATUSES or 300 <= status < 400):
            return WrongService(
                f"{url} is not a message queue node: it responded to GET /stream with {status}"
            )
        return None


def _may_require_tls(node: Node, error: Exception) -> bool:
    """Return whether a plain connection was cut off by a node that has never responded."""
    is_cut_off = isinstance(error, ConnectionResetError | ConnectionAbortedError)
    return is_cut_off and not node.is_secure and node.last_response_s == -math.inf
